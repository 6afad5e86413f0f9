"""Whether weights have changed by more than rounding.

A script may change the last bits of its weights without meaning to: SAM adds a step and subtracts it again, and a
checkpoint may be saved in half precision. A hash would take that for other weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from topokit_trainer.common.parameters.rows import real_values

# The relative precision that is assumed of float32 and float64, which allows for a few operations.
MIN_RELATIVE_PRECISION = 4e-6
TEMPORARY_STEP_LENGTH = 0.1  # a small weight gets the rounding error of a temporary step of this length
VALUES_PER_SUM = 1024  # values per sum; in a longer block, a change of one row of an embedding would look like rounding
VALUES_PER_CPU_COPY = 1024 * VALUES_PER_SUM  # values that are copied to the CPU at a time
VALUES_PER_CPU_PIECE = 64 * VALUES_PER_SUM  # and that are summarized at a time if they are there already


def equal_up_to_rounding(before: Tensor | Sequence[float], now: Tensor | Sequence[float]) -> bool:
    """Return whether two samples of weights differ only by rounding, to half precision where `now` fits into that.

    Examples
    --------
    >>> x = torch.tensor([0.3, -1.7])
    >>> equal_up_to_rounding(x, x + 0.05 - 0.05), equal_up_to_rounding(x, x.bfloat16())
    (True, True)
    >>> equal_up_to_rounding(x, x + 1e-4)
    False
    """
    old = torch.as_tensor(before, dtype=torch.float32, device="cpu").nan_to_num()
    new = torch.as_tensor(now, dtype=torch.float32, device="cpu").nan_to_num()
    precision = torch.full_like(new, MIN_RELATIVE_PRECISION)
    for dtype in (torch.float16, torch.bfloat16):
        precision[new.to(dtype) == new] = torch.finfo(dtype).eps
    return old.shape == new.shape and _within_rounding_error(new - old, old.abs(), precision)


class BlockSums(NamedTuple):
    """A weighted sum and the norm of each block of a tensor. Unlike a sample, they depend on every value.

    Examples
    --------
    >>> x = torch.linspace(-1, 1, 5000)
    >>> sums = BlockSums.of(x)
    >>> sums.match(x + 0.05 - 0.05), sums.match(x.index_fill(0, torch.tensor(7), 0.0))
    (True, False)
    """

    sums: Tensor
    norms: Tensor

    @classmethod
    def of(cls, tensor: Tensor) -> BlockSums:
        """Summarize a tensor, or this rank's shard of it, on the CPU."""
        values = real_values(tensor).reshape(-1)
        factors = torch.arange(VALUES_PER_SUM, dtype=torch.float32, device="cpu").cos()  # so that the order counts
        # Small results that were allocated between large temporary tensors would keep those from being released.
        sums, norms = factors.new_empty((2, -(-len(values) // VALUES_PER_SUM)))
        length = VALUES_PER_CPU_PIECE if values.is_cpu else VALUES_PER_CPU_COPY
        for first in range(0, len(values), length):
            finite = values[first : first + length].cpu().float().nan_to_num(0, 0, 0)
            blocks = functional.pad(finite, (0, -len(finite) % VALUES_PER_SUM)).view(-1, VALUES_PER_SUM)
            places = slice(first // VALUES_PER_SUM, (first + length) // VALUES_PER_SUM)
            sums[places] = (blocks * factors).sum(1)
            norms[places] = torch.linalg.vector_norm(blocks, dim=1)
        return cls(sums, norms)

    def match(self, tensor: Tensor) -> bool:
        """Return whether `tensor` differs from the summarized one only by the rounding of its dtype."""
        sums = self.of(tensor).sums
        precision = max(torch.finfo(tensor.dtype).eps, MIN_RELATIVE_PRECISION)
        return sums.shape == self.sums.shape and _within_rounding_error(sums - self.sums, self.norms, precision)


def _within_rounding_error(changes: Tensor, sizes: Tensor, precision: Tensor | float) -> bool:
    return bool((changes.abs() <= precision * (2 * sizes + TEMPORARY_STEP_LENGTH)).all())
