"""CPU kernels for 8-bit messages. Each makes one pass over the parameters, and gives the bits of `int8_grids`.

This module imports numba, so it is loaded only on first use.
"""

from __future__ import annotations

from typing import Any

import numba
import numpy as np
from numpy import float32, int32

from topokit_trainer.common.mixing.cpu_kernels import compile_kernel, magnitude_bits
from topokit_trainer.common.mixing.int8_grids import (
    FINE_STEP_RATIO,
    FINE_ZERO_CODE,
    GROUP_SIZE,
    MAX_SMALL_FRACTION,
    MIN_STEP,
    MIN_STEP_PER_MAGNITUDE,
    OUTLIER_STEP_RATIO,
    OUTLIER_ZERO_CODE,
    SMALL_VALUE_RATIO,
    STEP_PER_RANGE,
)

MAGNITUDE_MASK = int32(0x7FFFFFFF)


@numba.njit(nogil=True)
def _to_sortable_bits(bits: Any) -> Any:
    """Map a float's bits to an integer in the order of the floats, or back. Only comparisons of integers vectorize."""
    return int32(bits ^ ((bits >> 31) & MAGNITUDE_MASK))


@numba.njit(nogil=True)
def _min_and_max(bits: Any, start: Any, stop: Any) -> Any:
    """Return the smallest and the largest float of a range. If the range has a NaN, one of them is NaN."""
    low = high = _to_sortable_bits(bits[start])
    for q in range(start, stop):
        key = _to_sortable_bits(bits[q])
        low = min(low, key)
        high = max(high, key)
    return int32(_to_sortable_bits(low)).view(float32), int32(_to_sortable_bits(high)).view(float32)


@numba.njit(nogil=True)
def _fine_step_or_zero(x: Any, start: Any, stop: Any, largest: Any) -> Any:
    """Return the fine step of a group, or zero if the group is not split."""
    limit = float32(largest * float32(SMALL_VALUE_RATIO)).view(int32)
    zeros = below = largest_below = int32(0)
    for q in range(start, stop):
        size = magnitude_bits(x[q])
        zeros = int32(zeros + (size == 0))
        below = int32(below + (size < limit))
        largest_below = max(largest_below, size if size < limit else int32(0))
    small = below - zeros
    largest_small = int32(largest_below).view(float32)
    if small > 0 and (
        small > MAX_SMALL_FRACTION * (stop - start - zeros) or largest_small < largest * float32(OUTLIER_STEP_RATIO)
    ):
        return max(largest_small * float32(FINE_STEP_RATIO), float32(MIN_STEP))
    return float32(0)


@numba.njit(nogil=True)
def _encode_row(x: Any, bounds: Any, grids: Any, codes: Any) -> None:
    """Write the grids and the codes of the groups of `x`, which lie between `bounds`."""
    bits = x.view(int32)
    for group in range(len(bounds) - 1):
        start, stop = bounds[group], bounds[group + 1]
        low, high = _min_and_max(bits, start, stop)
        largest = np.maximum(high, -low)
        fine_step = _fine_step_or_zero(x, start, stop, largest)
        step = np.maximum((high - low) * float32(STEP_PER_RANGE), largest * float32(MIN_STEP_PER_MAGNITUDE))
        step = np.maximum(largest * float32(OUTLIER_STEP_RATIO) if fine_step else step, float32(MIN_STEP))
        step += float32(0) * step  # Inf becomes NaN
        inverse = float32(1) / step
        if fine_step:
            grids[group, 0] = -step
            grids[group, 1] = fine_step
            fine_inverse = float32(1) / fine_step
            for q in range(start, stop):
                root = np.rint(np.sqrt(np.rint(abs(x[q]) * fine_inverse)))
                fine = np.copysign(root, x[q]) + float32(FINE_ZERO_CODE)
                outlier = np.rint(x[q] * inverse) + float32(OUTLIER_ZERO_CODE)
                codes[q] = np.uint8(int32(fine if abs(x[q]) < largest * float32(SMALL_VALUE_RATIO) else outlier))
        else:
            lowest = np.rint(low * inverse) + float32(0)  # turns -0 into 0
            grids[group, 0] = step
            grids[group, 1] = lowest
            for q in range(start, stop):
                codes[q] = np.uint8(int32(np.rint(x[q] * inverse) - lowest))


@numba.njit(nogil=True)
def _decode_value(code: Any, step: Any, second: Any) -> Any:
    """Return the value of a code, given its group's header."""
    if step < 0:
        root = float32(code) - float32(FINE_ZERO_CODE)
        return (
            root * abs(root) * second
            if code > 2 * OUTLIER_ZERO_CODE
            else (float32(code) - float32(OUTLIER_ZERO_CODE)) * -step
        )
    return (float32(code) + second) * step


@numba.njit(nogil=True)
def _mix_row(
    x: Any, row: Any, own: Any, received: Any, index: Any, weight: Any, bounds: Any, at: Any, total: Any
) -> None:
    """Add the change of one local `row` to `x`, which is a block of that row.

    `own` and `received` are whole messages, and `at` has the positions of the block's first grid and code in them.
    `total` is scratch space for a group.
    """
    first_grid, first_code = at
    own_codes = own.view(np.uint8)
    received_codes = received.view(np.uint8)
    for group in range(len(bounds) - 1):
        start = bounds[group]
        count = bounds[group + 1] - start
        grid = first_grid + 2 * group
        code = first_code + start
        own_step, own_second = own[row, grid], own[row, grid + 1]
        for edge in range(len(index)):
            source = index[edge]
            if source < len(own):
                grids, codes = own, own_codes
            else:
                grids, codes = received, received_codes
                source -= len(own)
            step, second, factor = grids[source, grid], grids[source, grid + 1], weight[edge]
            is_last = edge == len(index) - 1
            if own_step < 0 or step < 0:
                for q in range(count):
                    mine = _decode_value(own_codes[row, code + q], own_step, own_second)
                    theirs = _decode_value(codes[source, code + q], step, second)
                    change = (total[q] if edge else float32(0)) + factor * (theirs - mine)
                    if is_last:
                        x[start + q] += change
                    else:
                        total[q] = change
                continue
            for q in range(count):  # the same for groups that are not split, in half the time
                mine = (float32(own_codes[row, code + q]) + own_second) * own_step
                theirs = (float32(codes[source, code + q]) + second) * step
                change = (total[q] if edge else float32(0)) + factor * (theirs - mine)
                if is_last:
                    x[start + q] += change
                else:
                    total[q] = change


def _encode_rows(x: Any, messages: Any, bounds: Any, at: Any) -> None:
    """Apply `_encode_row` to a block of several rows. With small models, a call for each would dominate."""
    for row in range(len(x)):
        grids = messages[row, at[0] : at[0] + 2 * (len(bounds) - 1)].reshape(-1, 2)
        _encode_row(x[row], bounds, grids, messages[row].view(np.uint8)[at[1] :])


def _mix_rows(x: Any, first: Any, own: Any, received: Any, neighbours: Any, bounds: Any, at: Any) -> None:
    """Apply `_mix_row` to a block of several rows, which begin with the local row `first`."""
    pointers, index, weight = neighbours
    total = np.empty(GROUP_SIZE, float32)
    for row in range(first, first + len(x)):
        start, stop = pointers[row], pointers[row + 1]
        _mix_row(x[row - first], row, own, received, index[start:stop], weight[start:stop], bounds, at, total)


ROWS_SIGNATURE = "float32[:, ::1]"
BLOCK_SIGNATURE = "uint64[::1], Tuple((int64, uint64))"
NEIGHBOURS_SIGNATURE = "Tuple((int64[::1], int64[::1], float32[::1]))"
encode = compile_kernel(_encode_rows, f"void({ROWS_SIGNATURE}, {ROWS_SIGNATURE}, {BLOCK_SIGNATURE})", "encode_int8")
mix = compile_kernel(
    _mix_rows,
    f"void({ROWS_SIGNATURE}, int64, {ROWS_SIGNATURE}, {ROWS_SIGNATURE}, {NEIGHBOURS_SIGNATURE}, {BLOCK_SIGNATURE})",
    "mix_int8",
)
