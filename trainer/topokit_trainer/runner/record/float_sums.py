"""A few numbers that show whether the floats of a variable have changed by more than rounding.

Processors round ``A.T @ A`` differently, so an unchanged script may compute arrays with other hashes on another host.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
import torch

from topokit.matrix import FloatArray

CHUNK_SIZE = 1 << 16  # values that are converted to float64 at a time
# Relative errors that count as rounding. That of a single float is small, so that two times of day differ.
FLOAT32_TOLERANCE = 1e-5
FLOAT64_TOLERANCE = 1e-9
FLOAT64_SCALAR_TOLERANCE = 1e-13
# These replace values that are not finite. They fit into float32, and are unlikely as settings.
NAN_SUBSTITUTE = 1_303 / 4_096
INFINITY_SUBSTITUTE = 2_749 / 4_096


def float_checksums(outline: str, arrays: Sequence[Any]) -> list[Any]:
    """Return `outline`, the number of arrays, and two sums that rounding changes by less than 1 for each array.

    `outline` is the hash of everything else in the variable. Run folders store the result, so it must not change.

    Examples
    --------
    >>> x = np.linspace(0, 1, 7)
    >>> before = float_checksums("", [x])
    >>> [differ_by_rounding(before, float_checksums("", [y])) for y in (x + 0.3 - 0.3, x + 1e-6)]
    [True, False]
    """
    factors = np.resize(_projection_weights(), len(arrays))  # so that the order of the arrays counts
    sums = factors @ np.array([_projection_and_log_norm(each) for each in arrays])
    return [outline, len(arrays), *sums.tolist()]


def differ_by_rounding(then: Sequence[Any], now: Sequence[Any]) -> bool:
    """Compare two results of `float_checksums`."""
    if then[:2] != now[:2]:  # the outline or the number of arrays
        return False
    _, num_arrays, *sums = now
    return math.dist(then[2:], sums) <= math.sqrt(num_arrays)


def _projection_and_log_norm(array: Any) -> tuple[float, float]:
    """Return the direction and the size of an array, in units of its precision. A small array counts as a large one."""
    is_tensor = isinstance(array, torch.Tensor)
    flat: Any = array.detach().reshape(-1) if is_tensor else np.ravel(array)
    total = 0.0
    squares = 0.0
    fits_float32 = True
    with np.errstate(all="ignore"):
        for number, start in enumerate(range(0, len(flat), CHUNK_SIZE)):
            piece = flat[start : start + CHUNK_SIZE]
            if is_tensor:
                values = piece.cpu().double().numpy(force=True)
            else:
                values = piece.astype(np.float64)
            values = np.nan_to_num(values, nan=NAN_SUBSTITUTE, posinf=INFINITY_SUBSTITUTE, neginf=-INFINITY_SUBSTITUTE)
            total += _projection_weights()[number % CHUNK_SIZE] * (values @ _projection_weights()[: len(values)])
            squares += float(values @ values)
            fits_float32 &= np.array_equal(values.astype(np.float32), values)  # it may have been computed in float32
    if not 0 < squares < math.inf:
        return 0.0, 0.0
    if fits_float32:
        precision = FLOAT32_TOLERANCE
    elif len(flat) > 1:
        precision = FLOAT64_TOLERANCE
    else:
        precision = FLOAT64_SCALAR_TOLERANCE
    finfo = torch.finfo if is_tensor else np.finfo
    precision = max(precision, 2 * float(finfo(flat.dtype).eps))
    return total / math.sqrt(squares) / precision, math.log(squares) / 2 / precision


@cache
def _projection_weights() -> FloatArray:
    """Return irregular numbers with both signs and sizes from 0.5 to 1, which are equal on all processors."""
    numbers = np.arange(1, CHUNK_SIZE + 1, dtype=np.int64) ** 3 * 7919 % 1_000_003
    return np.where(numbers % 2, 1, -1) * (1 + numbers / 1_000_003) / 2
