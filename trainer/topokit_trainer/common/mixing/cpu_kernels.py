"""Compiled CPU kernels for mixing (float32 and float64) and for QSGD (float32).

PyTorch's CSR and dense products move several times more bytes than mixing needs. This kernel reads and writes each row
once: it copies a block of columns of all rows into a scratch buffer that stays in the L2 cache, and computes the new
rows from there.

For QSGD, NumPy and PyTorch make a dozen passes over the values, one bit plane at a time. These kernels make one pass
and give identical bytes. They pack and unpack eight values at a time, using one byte of a 64-bit word per value.

This module imports numba, so `topokit_trainer.common.mixing.operators.cpu_kernels` loads the module only on first use.
"""

from __future__ import annotations

import os
import zlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import lru_cache
from types import FunctionType
from typing import Any

import numba
import numpy as np
from llvmlite import binding as llvm
from numpy.typing import NDArray

Values = NDArray[Any]
Unsigned = NDArray[np.uint64]
Rows = tuple[Values, int]  # a one-dimensional array, and the stride between two rows in that array

# The scratch buffer and the output rows, together twice this size, must fit into the L2 cache.
SCRATCH_BYTES = 1 << 18
# Rows of the scratch buffer must not all start at the same offset within a page: they would share cache sets, and
# stores would delay unrelated loads.
PADDING = 16
LINE = 64  # bytes in a cache line
# Another thread is worth waking if it has at least this many values to read.
VALUES_PER_THREAD = 1 << 17
# Each thread takes one range of columns at a time, so a delayed thread simply does less of the work. Delays occur
# because PyTorch's idle threads spin for a while.
PIECES_PER_THREAD = 8

# Indices in compiled code are unsigned: a signed index could be negative and count from the end, and handling that case
# keeps LLVM from using vector instructions.
ONE, TWO, THREE, FOUR = np.uint64(1), np.uint64(2), np.uint64(3), np.uint64(4)

# Neighbours are added strictly in order and without fast-math. With reassociation or fused multiply-adds, results would
# depend on the processor and on block boundaries, and would differ from PyTorch's. Handling four neighbours at a time
# only saves loads and stores. The sum starts at -0.0, because adding -0.0 preserves every value, including the sign of
# a zero.


@numba.njit(nogil=True)
def _four(
    total: Any, s: Any, k: Any, i: Any, a: Any, wa: Any, b: Any, wb: Any, c: Any, wc: Any, d: Any, wd: Any, first: Any
) -> None:
    for q in range(k):
        own, before = s[i + q], total.dtype.type(-0.0) if first else total[q]
        two = (before + wa * (s[a + q] - own)) + wb * (s[b + q] - own)
        total[q] = (two + wc * (s[c + q] - own)) + wd * (s[d + q] - own)


@numba.njit(nogil=True)
def _two(total: Any, s: Any, k: Any, i: Any, a: Any, wa: Any, b: Any, wb: Any, first: Any) -> None:
    for q in range(k):
        own, before = s[i + q], total.dtype.type(-0.0) if first else total[q]
        total[q] = (before + wa * (s[a + q] - own)) + wb * (s[b + q] - own)


@numba.njit(nogil=True)
def _one(total: Any, x: Any, k: Any, i: Any, others: Any, a: Any, wa: Any, first: Any) -> None:
    for q in range(k):
        before = total.dtype.type(-0.0) if first else total[q]
        total[q] = before + wa * (others[a + q] - x[i + q])


@numba.njit(nogil=True)
def _copy(to: Any, i: Any, values: Any, j: Any, k: Any) -> None:
    for q in range(k):
        to[i + q] = values[j + q]


@numba.njit(nogil=True)
def _add(to: Any, i: Any, total: Any, k: Any) -> None:
    for q in range(k):
        to[i + q] = to[i + q] + total[q]


def _mix(  # compiled by _compiled
    x: Any,
    received: Any,
    out: Any,
    strides: Any,
    counts: Any,
    indptr: Any,
    index: Any,
    weight: Any,
    add: Any,
    piece: Any,
    s: Any,
    total: Any,
) -> None:
    rows, sources, block = counts
    first, last = piece
    pitch = block + np.uint64(PADDING)
    for start in range(first, last, block):
        k = min(block, last - start)
        # With a single local row, each input is read only once, so the scratch buffer would not help.
        if rows == ONE and indptr[1] > indptr[0]:
            for e in range(indptr[0], indptr[1]):
                source = (index[e] - ONE) * strides[1] + start
                _one(total, x, k, start, received, source, weight[e], e == indptr[0])
            if add:
                _add(out, start, total, k)
            else:
                _copy(out, start, total, np.uint64(0), k)
            continue
        for i in range(rows):
            _copy(s, i * pitch, x, i * strides[0] + start, k)
        for i in range(rows, sources):
            _copy(s, i * pitch, received, (i - rows) * strides[1] + start, k)
        for i in range(rows):
            own, e, end = i * pitch, indptr[i], indptr[i + ONE]
            if e == end:
                for q in range(k):
                    total[q] = 0
            while end - e >= FOUR:
                a, b, c, d = index[e] * pitch, index[e + ONE] * pitch, index[e + TWO] * pitch, index[e + THREE] * pitch
                wa, wb, wc, wd = weight[e], weight[e + ONE], weight[e + TWO], weight[e + THREE]
                _four(total, s, k, own, a, wa, b, wb, c, wc, d, wd, e == indptr[i])
                e += FOUR
            if end - e >= TWO:
                a, b = index[e] * pitch, index[e + ONE] * pitch
                _two(total, s, k, own, a, weight[e], b, weight[e + ONE], e == indptr[i])
                e += TWO
            if end > e:
                _one(total, s, k, own, s, index[e] * pitch, weight[e], e == indptr[i])
            if add:
                _add(out, i * strides[2] + start, total, k)
            else:
                _copy(out, i * strides[2] + start, total, np.uint64(0), k)


@lru_cache
def _compiled(dtype: str) -> Callable[..., None]:
    """Compile the kernel for ``"float32"`` or ``"float64"``, or load it from numba's cache on disk."""
    real, ints = f"{dtype}[::1]", "uint64[::1]"
    signature = (
        f"void({real}, {real}, {real}, UniTuple(uint64, 3), UniTuple(uint64, 3), {ints}, {ints}, {real}, boolean, "
        f"UniTuple(uint64, 2), {real}, {real})"
    )
    return _compile(_mix, signature, f"mix_{dtype}")


def _copy_finite(to: Any, values: Any, infinity: Any) -> Any:  # compiled by _compiled_copy
    kind = values.dtype.type  # without casts to this type, numba would compute in 64 bits, which takes twice as long
    largest, without_sign = kind(0), kind(infinity | (infinity - 1))
    for q in range(np.uint64(values.size)):
        to[q] = values[q]
        largest = max(largest, kind(values[q] & without_sign))
    return largest < infinity


@lru_cache
def _compiled_copy(kind: str) -> Callable[..., Any]:
    """Compile `_copy_finite` for floats viewed as ``"uint32"`` or ``"uint64"``, or load it from numba's cache."""
    return _compile(_copy_finite, f"boolean({kind}[::1], {kind}[::1], {kind})", f"copy_{kind}")


def copy_finite(to: Values, values: Values) -> bool:
    """Copy floating-point values and return whether all are finite, in a single pass over memory.

    Examples
    --------
    >>> copy = np.empty(2)
    >>> copy_finite(copy, np.array([-1e308, 0.0])), copy_finite(copy, np.array([-np.inf, 0.0])), copy
    (True, False, array([-inf,   0.]))
    """
    kind = f"uint{8 * values.itemsize}"  # viewed as integers, magnitudes keep their order, and NaN is above infinity
    infinity = np.array(np.inf, values.dtype).view(kind)[()]
    return bool(_compiled_copy(kind)(to.view(kind), values.view(kind), infinity))


def _compile(function: Callable[..., Any], signature: str, name: str) -> Callable[..., Any]:
    """Compile a kernel that releases the GIL, or load the kernel from numba's cache on disk."""
    # Use one cache file per kernel, dtype and processor. numba's index of several kernels in one file is not safe when
    # ranks, or hosts that share a home directory, compile at the same time.
    processor = llvm.get_host_cpu_name()
    with suppress(RuntimeError):  # LLVM cannot list the features of every processor
        processor += f" {llvm.get_host_cpu_features().flatten()}"
    kernel = FunctionType(function.__code__, function.__globals__, function.__name__)
    kernel.__qualname__ = f"{name}_{zlib.crc32(processor.encode()):08x}"
    try:
        return numba.njit(signature, nogil=True, cache=True)(kernel)
    except Exception:  # the cache is unwritable, full or unreadable; compiling without it takes a second or two
        return numba.njit(signature, nogil=True)(kernel)


def block_columns(sources: int, itemsize: int) -> int:
    """Return the columns per block for which all rows fit the scratch buffer: a multiple of 64 in [128, 1024]."""
    return min(1024, max(128, SCRATCH_BYTES // (max(sources, 1) * itemsize) // 64 * 64))


def _aligned(size: int, dtype: np.dtype[Any]) -> Values:
    """Allocate an array aligned to a cache line. Vector accesses that span two lines reduce the speed by a fifth."""
    memory = np.empty(size * dtype.itemsize + LINE, np.uint8)
    start = -memory.ctypes.data % LINE
    values: Values = memory[start : start + size * dtype.itemsize].view(dtype)
    return values


@lru_cache(maxsize=1)
def _pool(workers: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(workers, thread_name_prefix="topokit-mixing")


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_pool.cache_clear)  # a forked child does not inherit the pool's threads


def mix_rows(
    x: Rows,
    received: Rows,
    out: Rows,
    shape: tuple[int, int, int],
    edges: tuple[Unsigned, Unsigned, Values],
    *,
    add: bool,
    threads: int,
) -> None:
    """Compute ``sum_j w_ij (x_j - x_i)``, and write it to `out`, or add it if `add` is true. `out` may be `x`.

    Parameters
    ----------
    shape : tuple of int
        The numbers of local rows, received rows and columns.
    edges : tuple of ndarray
        The row pointers, neighbour indices and weights, in the format of `MixingOperator`.
    """
    rows, others, columns = shape
    sources = rows + others
    dtype = x[0].dtype
    kernel = _compiled(dtype.name)
    block = min(block_columns(sources, dtype.itemsize), -(-columns // 64) * 64)
    threads = max(1, min(threads, sources * columns // VALUES_PER_THREAD))
    size = -(-columns // (block * threads * PIECES_PER_THREAD)) * block if threads > 1 else columns
    pieces = deque(range(0, columns, max(size, 1)))
    strides, counts = (x[1], received[1], out[1]), (rows, sources, block)

    def work() -> None:
        scratch, total = _aligned(sources * (block + PADDING), dtype), _aligned(block, dtype)
        while True:
            try:
                first = pieces.popleft()
            except IndexError:
                return
            piece = (first, min(first + size, columns))
            kernel(x[0], received[0], out[0], strides, counts, *edges, add, piece, scratch, total)

    others_at_work = [_pool(threads - 1).submit(work) for _ in range(threads - 1)] if threads > 1 else []
    try:
        work()
    finally:
        wait(others_at_work)
    for done in others_at_work:
        done.result()


Floats = NDArray[np.float32]
Octets = NDArray[np.uint8]

CODES = 8192  # the number of values quantized at a time, small enough to stay in the L1 cache
EIGHT = np.uint64(8)
HALVES = np.full(CODES, 0.5, dtype=np.float32)
MAGNITUDE = np.uint32(0x7FFFFFFF)
# A lookup table from a byte to a 64-bit word: bit k of the byte becomes the lowest bit of the word's byte k.
SPREAD = np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1, bitorder="little").view(np.uint64)[:, 0].copy()
LOWEST, GATHER, TOP_BYTE = np.uint64(0x0101010101010101), np.uint64(0x0102040810204080), np.uint64(56)


def _add_codes(target: Any, planes: Any, units: Any, bits: Any, bucket: Any, spread: Any, words: Any) -> None:
    codes = words.view(np.uint8)
    count, block = np.uint64(target.size), np.uint64(codes.size)
    top = np.uint8((1 << bits) - 1)
    for start in range(np.uint64(0), count, block):
        n = min(block, count - start)
        first, octets = start // EIGHT, (n + EIGHT - ONE) // EIGHT
        for b in range(octets):
            words[b] = spread[planes[0, first + b]]
        for plane in range(1, bits + 1):
            for b in range(octets):
                words[b] |= spread[planes[plane, first + b]] << np.uint64(plane)
        j = np.uint64(0)
        while j < n:
            number = (start + j) // bucket
            end = min(n, (number + ONE) * bucket - start)
            unit = units[number]
            for q in range(j, end):
                level = np.float32(np.int32(codes[q] & top))
                target[start + q] += (-level if codes[q] > top else level) * unit
            j = end


def _pack_codes(x: Any, uniform: Any, norms: Any, levels: Any, planes: Any, bits: Any, bucket: Any, words: Any) -> None:
    codes = words.view(np.uint8)
    count, block, most = np.uint64(x.size), np.uint64(codes.size), np.float32(levels)
    for start in range(np.uint64(0), count, block):
        n = min(block, count - start)
        first, octets = start // EIGHT, (n + EIGHT - ONE) // EIGHT
        words[octets - ONE] = 0
        # A shorter `uniform` is reused for every block of values.
        offset = start if uniform.size == x.size else np.uint64(0)
        j = np.uint64(0)
        while j < n:
            number = (start + j) // bucket
            end = min(n, (number + ONE) * bucket - start)
            norm = norms[number] if norms[number] != 0 else np.float32(1)
            for q in range(j, end):
                value = x[start + q]
                level = min(abs(value) / norm * most + uniform[offset + q], most)
                codes[q] = np.uint8(np.int32(level)) | np.uint8(np.uint8(value < 0) << bits)
            j = end
        for plane in range(bits + 1):
            for b in range(octets):
                lowest = (words[b] >> np.uint64(plane)) & LOWEST
                planes[plane, first + b] = np.uint8((lowest * GATHER) >> TOP_BYTE)


def _largest(bits: Any, bucket: Any, found: Any) -> None:
    # Compare floats as integers without the sign bit, which vectorizes. The order is by magnitude, with NaN on top.
    count = np.uint64(bits.size)
    for number in range(np.uint64(found.size)):
        most = np.uint32(0)
        for q in range(number * bucket, min(count, (number + ONE) * bucket)):
            most = max(most, np.uint32(bits[q] & MAGNITUDE))
        found[number] = most


@lru_cache
def _qsgd() -> tuple[Callable[..., None], ...]:
    real, octets, words = "float32[::1]", "uint8[:, ::1]", "uint64[::1]"
    add = _compile(_add_codes, f"void({real}, {octets}, {real}, int64, uint64, {words}, {words})", "add_levels")
    pack = _compile(
        _pack_codes, f"void({real}, {real}, {real}, int64, {octets}, int64, uint64, {words})", "pack_levels"
    )
    return add, pack, _compile(_largest, "void(uint32[::1], uint64, uint32[::1])", "largest_values")


def add_levels(target: Floats, planes: Octets, units: Floats, bucket: int) -> None:
    """Decode quantized values, and add them to `target`: each level times its bucket's step size in `units`.

    `planes` holds the bit planes of the levels, followed by the sign bits.
    """
    _qsgd()[0](target, planes, units, len(planes) - 1, bucket, SPREAD, np.empty(CODES // 8, dtype=np.uint64))


def pack_levels(x: Floats, uniform: Floats | None, norms: Floats, levels: int, planes: Octets, bucket: int) -> None:
    """Quantize `x` relative to each bucket's norm, and write the bit planes of levels and signs into `planes`.

    `uniform` holds the random offsets for stochastic rounding. With None, values are rounded to the nearest level.
    """
    words = np.empty(CODES // 8, dtype=np.uint64)
    _qsgd()[1](x, HALVES if uniform is None else uniform, norms, levels, planes, len(planes) - 1, bucket, words)


def largest_values(x: Floats, bucket: int) -> Floats:
    """Return the largest absolute value of each bucket."""
    found = np.empty(-(-x.size // bucket), dtype=np.float32)
    _qsgd()[2](x.view(np.uint32), bucket, found.view(np.uint32))
    return found
