"""The 4-bit codec in Triton. One program handles one tile, and reads and writes each value and error at most once."""

# mypy: disable-error-code="no-untyped-def, untyped-decorator"

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from topokit_trainer.common import fused
from topokit_trainer.common.compression.four_bits import operations, tile_layout

# A kernel can read only those global names that are marked as constants.
TILE_SIDE = tl.constexpr(tile_layout.TILE_SIDE)
MAX_LEVEL = tl.constexpr(float(tile_layout.MAX_LEVEL))
ZERO_CODE = tl.constexpr(tile_layout.ZERO_CODE)
UNIT_BYTES = tl.constexpr(tile_layout.UNIT_BYTES)
POSITION_COLUMN = tl.constexpr(tile_layout.POSITION_COLUMN)
FIRST_SOURCE_COLUMN = tl.constexpr(tile_layout.FIRST_SOURCE_COLUMN)
MIN_COLUMN_SCALE = tl.constexpr(tile_layout.MIN_COLUMN_SCALE)
MAX_SCALE_INDEX = tl.constexpr(tile_layout.MAX_SCALE_INDEX)
SCALE_SHIFT = tl.constexpr(tile_layout.SCALE_SHIFT)
SCALE_BASE = tl.constexpr(tile_layout.SCALE_BASE)
ROUNDING_OFFSET = tl.constexpr(fused.ROUNDING_OFFSET)
NUM_WARPS = 8  # 16 values for each thread
# With 128 registers per thread, two blocks fit on a multiprocessor. Triton has this option only for NVIDIA's GPUs.
REGISTER_LIMIT_OPTION = {} if torch.version.hip else {"maxnreg": 128}


@triton.jit
def _locate_values(tile):
    """Return the indices of a tile's values, their mask, and the tile's height and width."""
    height = tl.load(tile + 2).to(tl.int32)
    width = tl.load(tile + 3).to(tl.int32)
    row = tl.arange(0, TILE_SIDE)[:, None]
    column = tl.arange(0, TILE_SIDE)[None, :]
    return tl.load(tile) + row * tl.load(tile + 1) + column, (row < height) & (column < width), height, width


@triton.jit
def _locate_codes(message, height, width):
    row = tl.arange(0, TILE_SIDE)[:, None]
    pair = tl.arange(0, TILE_SIDE // 2)[None, :]
    row_bytes = (width + 1) // 2
    return message + UNIT_BYTES + width + 2 * height + row * row_bytes + pair, (row < height) & (pair < row_bytes)


@triton.jit
def _scale_from_index(index):
    return tl.where(index > 0, (index << SCALE_SHIFT) + SCALE_BASE, 0).to(tl.float32, bitcast=True)


@triton.jit
def _read_scales(first, count):
    k = tl.arange(0, TILE_SIDE)
    return _scale_from_index(tl.load(first + k, mask=k < count, other=0).to(tl.int32))


@triton.jit
def _write_scales(first, count, sizes, largest):
    ratio = tl.div_rn(sizes, largest)
    index = ((ratio.to(tl.int32, bitcast=True) - SCALE_BASE - 1) >> SCALE_SHIFT) + 1
    index = tl.where(ratio > 0, tl.minimum(tl.maximum(index, 1), MAX_SCALE_INDEX), 0)
    k = tl.arange(0, TILE_SIDE)
    tl.store(first + k, index.to(tl.uint8), mask=k < count)
    return _scale_from_index(index)


@triton.jit
def _quantization_steps(unit, columns, rows, factors):
    return tl.minimum((rows * unit)[:, None], factors[:, None] * (columns * unit)[None, :])


@triton.jit
def _decode_tile(message, height, width, factor):
    byte = tl.arange(0, UNIT_BYTES)
    unit = tl.sum(tl.load(message + byte).to(tl.int32) << (byte * 8)).to(tl.float32, bitcast=True)
    columns = _read_scales(message + UNIT_BYTES, width)
    rows = _read_scales(message + UNIT_BYTES + width, height)
    factors = _read_scales(message + UNIT_BYTES + width + height, height)
    places, inside = _locate_codes(message, height, width)
    pairs = tl.load(places, mask=inside, other=0).to(tl.int32)
    levels = tl.reshape(tl.join(pairs & 15, pairs >> 4), (TILE_SIDE, TILE_SIDE)) - ZERO_CODE
    return _quantization_steps(unit * factor, columns, rows, factors) * levels.to(tl.float32)


@triton.jit
def _write_header(message, height, width, sizes):
    """Write the unit and the scales of a tile of magnitudes, and return the steps."""
    bits = sizes.to(tl.int32, bitcast=True) & 0x7FFFFFFF  # the maximum of floats would ignore NaN
    columns = tl.max(bits, 0).to(tl.float32, bitcast=True)
    rows = tl.max(bits, 1)
    top = tl.max(rows)
    largest = tl.where(top < 0x7F800000, top, 0x7FC00000).to(tl.float32, bitcast=True)  # infinity becomes NaN
    factors = tl.max(sizes * tl.div_rn(1.0, tl.maximum(columns, MIN_COLUMN_SCALE))[None, :], 1)
    unit = largest * (1 / MAX_LEVEL)
    byte = tl.arange(0, UNIT_BYTES)
    tl.store(message + byte, (unit.to(tl.int32, bitcast=True) >> (byte * 8)).to(tl.uint8))
    return _quantization_steps(
        unit,
        _write_scales(message + UNIT_BYTES, width, columns, largest),
        _write_scales(message + UNIT_BYTES + width, height, rows.to(tl.float32, bitcast=True), largest),
        _write_scales(message + UNIT_BYTES + width + height, height, factors * largest, largest),
    )


@triton.jit
def _encode_tiles(values, errors, messages, table, entries):
    tile = table + tl.program_id(0) * entries
    places, inside, height, width = _locate_values(tile)
    x = tl.load(values + places, mask=inside, other=0.0).to(tl.float32)
    for entry in range(FIRST_SOURCE_COLUMN, entries):
        source = tl.load(tile + entry)
        if source >= 0:
            x += _decode_tile(messages + source, height, width, 1.0)
    message = messages + tl.load(tile + POSITION_COLUMN)
    steps = _write_header(message, height, width, tl.abs(x))
    places, inside, height, width = _locate_values(tile)  # keeping the indices until here would spill registers
    last_errors = tl.load(errors + places, mask=inside, other=0.0)
    x += tl.where(tl.abs(last_errors) > steps, 0.0, last_errors)
    ratio = tl.div_rn(x, steps)
    levels = (
        tl.minimum(tl.maximum(tl.where(ratio == ratio, ratio, 0.0), -MAX_LEVEL), MAX_LEVEL)
        + ROUNDING_OFFSET
        - ROUNDING_OFFSET
    )
    error = x - steps * levels
    tl.store(errors + places, tl.where(tl.abs(error) < float("inf"), error, 0.0), mask=inside)
    codes = tl.where(inside, levels.to(tl.int32) + ZERO_CODE, 0)
    low, high = tl.split(tl.reshape(codes, (TILE_SIDE, TILE_SIDE // 2, 2)))
    pairs, has_pair = _locate_codes(message, height, width)
    tl.store(pairs, (low | high << 4).to(tl.uint8), mask=has_pair)


@triton.jit
def _decode_tiles(values, messages, table, entries, factor):
    tile = table + tl.program_id(0) * entries
    places, inside, height, width = _locate_values(tile)
    tl.store(
        values + places, _decode_tile(messages + tl.load(tile + POSITION_COLUMN), height, width, factor), mask=inside
    )


def encode(values: Tensor, errors: Tensor, messages: Tensor, batch: tile_layout.TileBatch) -> None:
    """Do what `operations.encode` does, in one launch."""
    tiles, entries = batch.table.shape
    arguments = (values, errors, messages, batch.table, entries)
    if not fused.launch(_encode_tiles, tiles, *arguments, num_warps=NUM_WARPS, **REGISTER_LIMIT_OPTION):
        operations.encode(values, errors, messages, batch)


def decode(values: Tensor, messages: Tensor, batch: tile_layout.TileBatch, factor: float) -> None:
    """Do what `operations.decode` does, in one launch."""
    tiles, entries = batch.table.shape
    if not fused.launch(_decode_tiles, tiles, values, messages, batch.table, entries, factor, num_warps=NUM_WARPS):
        operations.decode(values, messages, batch, factor)
