"""Compiled CPU kernels of the quantizers, for float32. They give the same bytes and values as PyTorch's operations.

PyTorch makes a dozen passes over the values, one bit plane at a time. These kernels read and write each value once. In
between, a value is a code of one byte: its level, and above that its sign.

This module imports numba, so it is loaded only on first use.
"""

from __future__ import annotations

from typing import Any

import numba
import numpy as np
from llvmlite import ir
from numba.extending import intrinsic
from numpy.typing import NDArray

from topokit_trainer.common.mixing.cpu_kernels import ONE, ZERO, compile_kernel, magnitude_bits, njit_inline

Float32Array = NDArray[np.float32]
ByteArray = NDArray[np.uint8]

CODES_PER_BLOCK = 4096  # the number of values quantized at a time, small enough to stay in the L1 cache
NEAREST_ROUNDING_OFFSETS = np.full(CODES_PER_BLOCK, 0.5, dtype=np.float32)
EIGHT = np.uint64(8)
CODES_PER_WORD = np.uint64(64)  # the number of codes whose bits of one plane fill a word
WORDS_PER_BLOCK = CODES_PER_BLOCK // int(CODES_PER_WORD)
CODE_VECTOR_TYPE = ir.VectorType(ir.IntType(8), int(CODES_PER_WORD))


def _vector_pointer_and_mask(context: Any, builder: Any, signature: Any, arguments: Any) -> tuple[Any, Any]:
    """Return a pointer to `CODES_PER_WORD` codes, and their mask as a vector, from an intrinsic's arguments."""
    codes, start, mask = arguments[:3]
    data = context.make_array(signature.args[0])(context, builder, codes).data
    pointer = builder.bitcast(builder.gep(data, [start]), CODE_VECTOR_TYPE.as_pointer())
    first = builder.insert_element(CODE_VECTOR_TYPE(None), mask, ir.IntType(32)(0))
    return pointer, builder.shuffle_vector(first, first, ir.VectorType(ir.IntType(32), int(CODES_PER_WORD))(None))


# Processors convert between bytes and bits with a few vector instructions, which LLVM does not find in a loop.


@intrinsic  # type: ignore[untyped-decorator]
def _get_bits(typing: Any, codes: Any, start: Any, mask: Any) -> Any:
    """Return a word whose bit k tells whether ``codes[start + k]`` has the bit `mask`."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer, masks = _vector_pointer_and_mask(context, builder, signature, arguments)
        is_set = builder.icmp_unsigned("==", builder.and_(builder.load(pointer, align=1), masks), masks)
        return builder.bitcast(is_set, ir.IntType(int(CODES_PER_WORD)))

    return numba.uint64(codes, numba.uint64, numba.uint8), generate


@intrinsic  # type: ignore[untyped-decorator]
def _set_bits(typing: Any, codes: Any, start: Any, mask: Any, word: Any) -> Any:
    """Set the bit `mask` of ``codes[start + k]`` if `word` has bit k."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        pointer, masks = _vector_pointer_and_mask(context, builder, signature, arguments)
        is_set = builder.bitcast(arguments[3], ir.VectorType(ir.IntType(1), int(CODES_PER_WORD)))
        bits = builder.select(is_set, masks, CODE_VECTOR_TYPE(None))
        builder.store(builder.or_(builder.load(pointer, align=1), bits), pointer, align=1)

    return numba.void(codes, numba.uint64, numba.uint8, numba.uint64), generate


@njit_inline
def _add_decoded_group(target: Any, at: Any, codes: Any, first: Any, count: Any, top: Any, unit: Any) -> None:
    for q in range(count):
        code = codes[first + q]
        level = np.float32(np.int32(code & top))
        target[at + q] += (-level if code > top else level) * unit


@njit_inline
def _add_decoded_block(
    target: Any, start: Any, count: Any, codes: Any, top: Any, norms: Any, step: Any, group_size: Any
) -> None:
    first = ZERO
    for number in range(start // group_size, (start + count - ONE) // group_size + ONE):
        length = min(count, (number + ONE) * group_size - start) - first
        _add_decoded_group(target, start + first, codes, first, length, top, norms[number] * step)
        first += length


def _add_codes(target: Any, planes: Any, norms: Any, step: Any, group_size: Any, overwrite: Any) -> None:
    codes = np.empty(CODES_PER_BLOCK, np.uint8)
    words = np.empty(WORDS_PER_BLOCK, np.uint64)
    octets = words.view(np.uint8)
    top = np.uint8((1 << (len(planes) - 1)) - 1)
    for start in range(ZERO, np.uint64(target.size), np.uint64(CODES_PER_BLOCK)):
        count = min(np.uint64(CODES_PER_BLOCK), np.uint64(target.size) - start)
        codes[:] = 0
        for plane in range(len(planes)):
            for k in range((count + EIGHT - ONE) // EIGHT):
                octets[k] = planes[plane, start // EIGHT + k]
            for k in range(words.size):
                _set_bits(codes, np.uint64(k) * CODES_PER_WORD, np.uint8(1 << plane), words[k])
        if overwrite:
            for q in range(count):
                target[start + q] = 0
        _add_decoded_block(target, start, count, codes, top, norms, step, group_size)


@njit_inline
def _quantize_group(
    x: Any, uniform: Any, codes: Any, first: Any, count: Any, norm: Any, max_level: Any, sign: Any
) -> None:
    for q in range(count):
        value = x[first + q]
        level = min(abs(value) / norm * max_level + uniform[first + q], max_level)
        codes[first + q] = np.int32(level) | (sign if value < 0 else np.int32(0))


def _pack_codes(
    x: Any, uniform: Any, norms: Any, levels: Any, planes: Any, group_size: Any, error: Any, step: Any
) -> None:
    codes = np.empty(CODES_PER_BLOCK, np.uint8)
    words = np.empty(WORDS_PER_BLOCK, np.uint64)
    octets = words.view(np.uint8)
    max_level = np.float32(levels)
    sign = np.int32(1 << (len(planes) - 1))
    for start in range(ZERO, np.uint64(x.size), np.uint64(CODES_PER_BLOCK)):
        count = min(np.uint64(CODES_PER_BLOCK), np.uint64(x.size) - start)
        values = x[start:]
        # `NEAREST_ROUNDING_OFFSETS` serves every block.
        offsets = uniform[start:] if uniform.size == x.size else uniform
        codes[count:] = 0
        first = ZERO
        for number in range(start // group_size, (start + count - ONE) // group_size + ONE):
            length = min(count, (number + ONE) * group_size - start) - first
            norm = norms[number] if norms[number] != 0 else np.float32(1)
            _quantize_group(values, offsets, codes, first, length, norm, max_level, sign)
            first += length
        for plane in range(len(planes)):
            for k in range(words.size):
                words[k] = _get_bits(codes, np.uint64(k) * CODES_PER_WORD, np.uint8(1 << plane))
            for k in range((count + EIGHT - ONE) // EIGHT):
                planes[plane, start // EIGHT + k] = octets[k]
        if error.size:
            for q in range(count):
                error[start + q] = values[q]
            _add_decoded_block(error, start, count, codes, np.uint8(sign - 1), norms, -step, group_size)


def _max_abs_per_group(x: Any, group_size: Any, maxima: Any) -> None:
    count = np.uint64(x.size)
    for number in range(np.uint64(maxima.size)):
        largest = np.int32(0)
        for q in range(number * group_size, min(count, (number + ONE) * group_size)):
            largest = max(largest, magnitude_bits(x[q]))
        maxima[number] = largest


ROW_TYPE = "float32[::1]"
PLANES_TYPE = "uint8[:, ::1]"
_add_codes_kernel = compile_kernel(
    _add_codes, f"void({ROW_TYPE}, {PLANES_TYPE}, {ROW_TYPE}, float32, uint64, boolean)", "add_levels"
)
_pack_codes_kernel = compile_kernel(
    _pack_codes,
    f"void({ROW_TYPE}, {ROW_TYPE}, {ROW_TYPE}, int64, {PLANES_TYPE}, uint64, {ROW_TYPE}, float32)",
    "pack_codes",
)
_max_abs_kernel = compile_kernel(_max_abs_per_group, f"void({ROW_TYPE}, uint64, int32[::1])", "largest_values")


def add_levels(
    target: Float32Array, planes: ByteArray, norms: Float32Array, step: float, group_size: int, *, overwrite: bool
) -> None:
    """Decode quantized values, and add them to `target` or overwrite it. A level is worth `step` of its group's norm.

    `planes` holds the bit planes of the levels, followed by the sign bits.
    """
    _add_codes_kernel(target, planes, norms, np.float32(step), np.uint64(group_size), overwrite)


def pack_levels(
    x: Float32Array,
    uniform: Float32Array | None,
    norms: Float32Array,
    levels: int,
    planes: ByteArray,
    group_size: int,
    error: Float32Array | None,
    step: float,
) -> None:
    """Quantize `x` relative to each group's norm, and write the bit planes of levels and signs into `planes`.

    `uniform` holds the random offsets for stochastic rounding. With None, values are rounded to the nearest level.
    `error` gets the difference between `x` and what `add_levels` decodes with `step`.
    """
    if uniform is None:
        uniform = NEAREST_ROUNDING_OFFSETS
    if error is None:
        error = x[:0]  # the kernel skips an empty array
    _pack_codes_kernel(x, uniform, norms, levels, planes, np.uint64(group_size), error, np.float32(step))


def largest_values(x: Float32Array, group_size: int) -> Float32Array:
    """Return the largest absolute value of each group."""
    maxima = np.empty(-(-x.size // group_size), dtype=np.float32)
    _max_abs_kernel(x, group_size, maxima.view(np.int32))
    return maxima
