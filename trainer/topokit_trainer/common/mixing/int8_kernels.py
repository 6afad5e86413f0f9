"""Compiled CPU kernels for 8-bit messages. Each makes one pass over the parameters, and matches `Int8` bit for bit.

This module imports numba, so it is loaded only on first use.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numba
import numpy as np

from topokit_trainer.common.mixing.cpu_kernels import compile_kernel

MAGNITUDE = np.int32(0x7FFFFFFF)


@numba.njit(nogil=True)
def _ordered(bits: Any) -> Any:
    """Map a float's bits to an integer in the order of the floats, or back. Only comparisons of integers vectorize."""
    return np.int32(bits ^ ((bits >> 31) & MAGNITUDE))


@numba.njit(nogil=True)
def _ends(bits: Any, start: Any, stop: Any) -> Any:
    """Return the smallest and the largest float of a range. If the range has a NaN, one of them is NaN."""
    low = high = _ordered(bits[start])
    for q in range(start, stop):
        key = _ordered(bits[q])
        low = min(low, key)
        high = max(high, key)
    return np.int32(_ordered(low)).view(np.float32), np.int32(_ordered(high)).view(np.float32)


def _encode(x: Any, bounds: Any, limits: Any, grids: Any, codes: Any) -> None:
    of_range, of_magnitude, smallest = limits
    bits = x.view(np.int32)
    for bucket in range(len(bounds) - 1):
        start, stop = bounds[bucket], bounds[bucket + 1]
        low, high = _ends(bits, start, stop)
        step = np.maximum((high - low) * of_range, max(high * of_magnitude, -low * of_magnitude, smallest))
        inverse = np.float32(1) / step
        lowest = np.rint(low * inverse)
        grids[bucket, 0] = step
        grids[bucket, 1] = lowest
        for q in range(start, stop):
            codes[q] = np.uint8(np.int32(np.rint(x[q] * inverse) - lowest))


def _mix(x: Any, row: Any, own: Any, received: Any, index: Any, weight: Any, bounds: Any, at: Any, total: Any) -> None:
    first_grid, first_code = at
    own_codes = own.view(np.uint8)
    received_codes = received.view(np.uint8)
    for bucket in range(len(bounds) - 1):
        start = bounds[bucket]
        count = bounds[bucket + 1] - start
        grid = first_grid + 2 * bucket
        code = first_code + start
        own_step, own_lowest = own[row, grid], own[row, grid + 1]
        for edge in range(len(index)):
            source = index[edge]
            if source < len(own):
                grids, codes = own, own_codes
            else:
                grids, codes = received, received_codes
                source -= len(own)
            step, lowest, factor = grids[source, grid], grids[source, grid + 1], weight[edge]
            for q in range(count):
                mine = (np.float32(own_codes[row, code + q]) + own_lowest) * own_step
                theirs = (np.float32(codes[source, code + q]) + lowest) * step
                total[q] = (total[q] if edge else np.float32(0)) + factor * (theirs - mine)
        for q in range(count):
            x[start + q] += total[q]


@lru_cache
def encode() -> Callable[..., None]:
    """Return the kernel that writes the grids and the codes of the buckets of `x`, which lie between `bounds`."""
    signature = "void(float32[::1], uint64[::1], UniTuple(float32, 3), float32[:, ::1], uint8[::1])"
    return compile_kernel(_encode, signature, "encode_int8")


@lru_cache
def mix() -> Callable[..., None]:
    """Return the kernel that adds the change of one local `row` to `x`, which is a block of that row.

    `own` and `received` are whole messages, and `at` has the positions of the block's first grid and code in them. The
    row must have a neighbour. `total` is scratch space for a bucket.
    """
    values = "float32[::1]"
    messages = "float32[:, ::1]"
    edges = f"int64[::1], {values}"
    signature = f"void({values}, int64, {messages}, {messages}, {edges}, uint64[::1], Tuple((int64, uint64)), {values})"
    return compile_kernel(_mix, signature, "mix_int8")
