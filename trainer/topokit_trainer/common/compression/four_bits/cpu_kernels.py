"""The 4-bit codec in numba, for float32 values. A tile stays in the cache from its first pass to its last."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy import float32, int32, uint64
from torch import Tensor

from topokit_trainer.common.compression.four_bits import tile_layout
from topokit_trainer.common.compression.four_bits.tile_layout import (
    FIRST_SOURCE_COLUMN,
    POSITION_COLUMN,
    SCALES,
    ZERO_CODE,
)
from topokit_trainer.common.mixing.cpu_kernels import ONE, TWO, ZERO, compile_kernel, magnitude_bits, njit_inline

TILE_SIDE = uint64(tile_layout.TILE_SIDE)
UNIT_BYTES = uint64(tile_layout.UNIT_BYTES)
MAX_LEVEL = float32(tile_layout.MAX_LEVEL)


@njit_inline
def _read_header(messages: Any, at: Any, height: Any, width: Any, factor: Any, scales: Any) -> Any:
    """Fill `scales` with c_j / 7, r_i / 7 and f_i, and return the position of the codes."""
    bits = int32(0)
    for byte in range(UNIT_BYTES):
        bits |= int32(messages[at + byte]) << 8 * int32(byte)
    unit = int32(bits).view(float32) * factor
    for k in range(width + TWO * height):
        scales[k] = SCALES[messages[at + UNIT_BYTES + k]]
    for k in range(width + height):
        scales[k] *= unit
    return at + UNIT_BYTES + width + TWO * height


@njit_inline
def _decode_tile(
    messages: Any, at: Any, factor: Any, target: Any, tile: Any, adds: bool, scales: Any, codes: Any
) -> None:
    start, stride, height, width = tile
    at = _read_header(messages, at, height, width, factor, scales)
    row_bytes = (width + ONE) // TWO
    for k in range(height * row_bytes):
        pair = messages[at + k]
        codes[TWO * k] = pair & 15
        codes[TWO * k + ONE] = pair >> 4
    for i in range(height):
        row = scales[width + i]
        row_factor = scales[width + height + i]
        for j in range(width):
            level = float32(int32(codes[TWO * i * row_bytes + j] - ZERO_CODE))
            value = min(row, row_factor * scales[j]) * level
            place = start + i * stride + j
            target[place] = target[place] + value if adds else value


@njit_inline
def _compute_scales(x: Any, height: Any, width: Any, sizes: Any, inverses: Any) -> Any:
    """Return the largest magnitude, and fill `sizes` with the bits of c_j, of r_i, and of f_i times that magnitude."""
    for j in range(width):
        sizes[j] = 0
    for i in range(height):
        for j in range(width):
            sizes[j] = max(sizes[j], magnitude_bits(x[i * TILE_SIDE + j]))
    top = int32(0)
    for j in range(width):
        top = max(top, sizes[j])
        inverses[j] = float32(1) / max(int32(sizes[j]).view(float32), float32(tile_layout.MIN_COLUMN_SCALE))
    largest = int32(top).view(float32) if top < magnitude_bits(np.inf) else float32(np.nan)
    for i in range(height):
        row = row_factor = int32(0)
        for j in range(width):
            row = max(row, magnitude_bits(x[i * TILE_SIDE + j]))
            row_factor = max(row_factor, magnitude_bits(x[i * TILE_SIDE + j] * inverses[j]))
        sizes[width + i] = row
        sizes[width + height + i] = magnitude_bits(int32(row_factor).view(float32) * largest)
    return largest


@njit_inline
def _write_header(messages: Any, at: Any, sizes: Any, count: Any, largest: Any) -> None:
    unit = magnitude_bits(largest * float32(1 / tile_layout.MAX_LEVEL))
    for byte in range(UNIT_BYTES):
        messages[at + byte] = unit >> 8 * int32(byte)
    for k in range(count):
        ratio = int32(sizes[k]).view(float32) / largest
        index = ((magnitude_bits(ratio) - tile_layout.SCALE_BASE - 1) >> tile_layout.SCALE_SHIFT) + 1
        messages[at + UNIT_BYTES + k] = min(max(index, 1), tile_layout.MAX_SCALE_INDEX) if ratio > 0 else 0


@njit_inline
def _write_codes(messages: Any, at: Any, x: Any, errors: Any, tile: Any, scales: Any, codes: Any) -> None:
    start, stride, height, width = tile
    at = _read_header(messages, at, height, width, float32(1), scales)
    row_bytes = (width + ONE) // TWO
    for i in range(height):
        row = scales[width + i]
        row_factor = scales[width + height + i]
        codes[TWO * (i + ONE) * row_bytes - ONE] = 0  # stays if the width is odd
        for j in range(width):
            step = min(row, row_factor * scales[j])
            last_error = errors[start + i * stride + j]
            value = x[i * TILE_SIDE + j] + (float32(0) if abs(last_error) > step else last_error)
            ratio = value / step
            level = np.rint(min(max(ratio if ratio == ratio else float32(0), -MAX_LEVEL), MAX_LEVEL))
            error = value - step * level
            errors[start + i * stride + j] = error if abs(error) < float32(np.inf) else float32(0)
            codes[TWO * i * row_bytes + j] = int32(level) + ZERO_CODE
    for k in range(height * row_bytes):
        messages[at + k] = codes[TWO * k] | codes[TWO * k + ONE] << 4


@njit_inline
def _tile_from_entry(entry: Any) -> Any:
    return uint64(entry[0]), uint64(entry[1]), uint64(entry[2]), uint64(entry[3])


def _encode_tiles(values: Any, errors: Any, messages: Any, table: Any) -> None:
    x = np.empty(tile_layout.TILE_SIDE**2, float32)
    codes = np.empty(tile_layout.TILE_SIDE**2, np.uint8)
    sizes = np.empty(3 * tile_layout.TILE_SIDE, int32)
    scales = np.empty(3 * tile_layout.TILE_SIDE, float32)
    for entry in table:
        start, stride, height, width = tile = _tile_from_entry(entry)
        for i in range(height):
            for j in range(width):
                x[i * TILE_SIDE + j] = values[start + i * stride + j]
        for source in entry[FIRST_SOURCE_COLUMN:]:
            if source >= 0:
                _decode_tile(
                    messages, uint64(source), float32(1), x, (ZERO, TILE_SIDE, height, width), True, scales, codes
                )
        largest = _compute_scales(x, height, width, sizes, scales)
        _write_header(messages, uint64(entry[POSITION_COLUMN]), sizes, width + TWO * height, largest)
        _write_codes(messages, uint64(entry[POSITION_COLUMN]), x, errors, tile, scales, codes)


def _decode_tiles(values: Any, messages: Any, table: Any, factor: Any) -> None:
    codes = np.empty(tile_layout.TILE_SIDE**2, np.uint8)
    scales = np.empty(3 * tile_layout.TILE_SIDE, float32)
    for entry in table:
        _decode_tile(
            messages, uint64(entry[POSITION_COLUMN]), factor, values, _tile_from_entry(entry), False, scales, codes
        )


_encode_kernel = compile_kernel(
    _encode_tiles, "void(float32[::1], float32[::1], uint8[::1], int64[:, ::1])", "encode_tiles"
)
_decode_kernel = compile_kernel(_decode_tiles, "void(float32[::1], uint8[::1], int64[:, ::1], float32)", "decode_tiles")


def encode(values: Tensor, errors: Tensor, messages: Tensor, batch: tile_layout.TileBatch) -> None:
    """Do what `operations.encode` does."""
    _encode_kernel(values.numpy(), errors.numpy(), messages.numpy(), batch.table.numpy())


def decode(values: Tensor, messages: Tensor, batch: tile_layout.TileBatch, factor: float) -> None:
    """Do what `operations.decode` does."""
    _decode_kernel(values.numpy(), messages.numpy(), batch.table.numpy(), factor)
