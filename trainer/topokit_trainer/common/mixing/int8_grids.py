"""The format of 8-bit messages, in PyTorch's operations. The kernels for CPUs and GPUs give the same bits.

A group of values has a header of two float32, and one byte per value. Zeros stay exact.

- Usually, one grid of 256 consecutive multiples of a step spans the group's range, so that values near one, such as
  LayerNorm's weights, get a fine step. The header has the step and the lowest multiple.
- A group with outliers, such as a CRF's scores of -10000, is split. One grid would round its small values to zero, and
  they would never mix. The outliers take the codes up to 128, for the multiples from -64 to 64 of a step. The other
  codes stand for k |k| times a fine step, with k from -63 to 63; squares also resolve small values of unequal size.
  The header has the negated step and the fine step.

The step of a group with NaN or Inf is NaN.
"""

from __future__ import annotations

import torch
from torch import Tensor

GROUP_SIZE = 256  # values that share a header; its 8 bytes add 3 % to the message
# The step of a single grid is the largest of these three.
STEP_PER_RANGE = 1 / 254  # both ends of the group's range may be rounded outwards, which needs the last of 256 codes
MIN_STEP_PER_MAGNITUDE = 2.0**-20  # float32 then holds the number of steps from zero with a few bits to spare
MIN_STEP = 2.0**-126  # its inverse is finite
# A group is split if most of its nonzero values are small, or if all its small values are within the outliers' step.
SMALL_VALUE_RATIO = 1 / 16  # of the largest magnitude
MAX_SMALL_FRACTION = 3 / 4
OUTLIER_ZERO_CODE = 64  # the code of zero on the outliers' grid
FINE_ZERO_CODE = 192
OUTLIER_STEP_RATIO = 1 / OUTLIER_ZERO_CODE  # the outliers' step; a power of two keeps the largest exact
FINE_STEP_RATIO = 1 / 63**2  # the fine step


def encode_groups(x: Tensor, is_padding: Tensor) -> tuple[Tensor, Tensor]:
    """Return the headers and the codes of float32 groups along the last axis. Padding repeats a group's value."""
    low, high = x.aminmax(dim=-1, keepdim=True)
    largest = torch.maximum(high, -low)
    step = torch.maximum((high - low) * STEP_PER_RANGE, largest * MIN_STEP_PER_MAGNITUDE)
    magnitudes = x.abs().masked_fill_(is_padding, 0)
    is_large = magnitudes >= largest * SMALL_VALUE_RATIO
    nonzero_count = (magnitudes > 0).sum(-1, keepdim=True, dtype=torch.int16)
    small_count = nonzero_count - is_large.sum(-1, keepdim=True, dtype=torch.int16)
    largest_small = magnitudes.masked_fill_(is_large, 0).amax(-1, keepdim=True)
    outlier_step = largest * OUTLIER_STEP_RATIO
    is_split = (small_count > 0) & ((small_count > MAX_SMALL_FRACTION * nonzero_count) | (largest_small < outlier_step))

    step = torch.where(is_split, outlier_step, step).clamp_(min=MIN_STEP)
    step += 0 * step  # Inf becomes NaN
    inverse = step.reciprocal()
    lowest = (low * inverse).round_().add_(0).masked_fill_(is_split, -OUTLIER_ZERO_CODE)  # adding zero turns -0 into 0
    codes = (x * inverse).round_().sub_(lowest)

    fine_step = (largest_small * FINE_STEP_RATIO).clamp_(min=MIN_STEP)
    # The root of an integer is never near a tie, so its last bit does not matter.
    fine_codes = magnitudes.mul_(fine_step.reciprocal()).round_().sqrt_().round_().copysign_(x).add_(FINE_ZERO_CODE)
    headers = torch.where(is_split, torch.cat((-step, fine_step), -1), torch.cat((step, lowest), -1))
    return headers, torch.where(is_large | ~is_split, codes.byte(), fine_codes.byte())


def values_of_codes(headers: Tensor) -> Tensor:
    """Return the values of all 256 codes for each header along the last axis."""
    step, second = headers.chunk(2, dim=-1)
    is_split = step < 0
    codes = torch.arange(256, dtype=torch.float32, device=headers.device)
    values = (codes + second.masked_fill(is_split, -OUTLIER_ZERO_CODE)).mul_(step.abs())
    fine = values[..., 2 * OUTLIER_ZERO_CODE + 1 :]
    roots = codes[2 * OUTLIER_ZERO_CODE + 1 :] - FINE_ZERO_CODE
    torch.where(is_split, roots * roots.abs() * second, fine, out=fine)
    return values
