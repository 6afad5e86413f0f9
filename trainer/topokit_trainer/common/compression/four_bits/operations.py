"""The 4-bit codec in PyTorch's operations, for devices without its kernels. Each operation covers many tiles."""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

from topokit_trainer.common.compression.four_bits.tile_layout import (
    FIRST_SOURCE_COLUMN,
    MAX_LEVEL,
    MIN_COLUMN_SCALE,
    POSITION_COLUMN,
    SCALES,
    TILE_SIDE,
    UNIT_BYTES,
    ZERO_CODE,
    PaddedIndices,
    TileBatch,
)


def encode(values: Tensor, errors: Tensor, messages: Tensor, batch: TileBatch) -> None:
    """Write the message of the sum of each tile's values and sources, and update the tile's errors."""
    for padding in batch.paddings:
        _encode_part(values, errors, messages, padding)


def _encode_part(values: Tensor, errors: Tensor, messages: Tensor, padding: PaddedIndices) -> None:
    places = _value_indices(padding)
    x = values[places].float()
    sources = padding.table.T[FIRST_SOURCE_COLUMN:, :, None]
    if len(sources):
        for source in _decode_messages(messages, sources, padding, 1.0).masked_fill_(sources[..., None] < 0, 0):
            x += source  # sum() would leave the order to the device
    units, scales = _compute_scales(x.abs())
    steps = _quantization_steps(units, scales)
    last_errors = errors[places]
    x += last_errors.masked_fill_(last_errors.abs() > steps, 0)
    levels = (x / steps).nan_to_num_().clamp_(-MAX_LEVEL, MAX_LEVEL).round_()
    errors[places] = x.sub_(steps.mul_(levels)).nan_to_num_(0, 0, 0)
    codes = levels.add_(ZERO_CODE).byte()
    positions = padding.table[:, POSITION_COLUMN, None]
    messages[positions + padding.header] = torch.cat([units.view(torch.uint8), scales.byte()], dim=1)
    messages[_code_indices(positions, padding)] = codes[..., ::2].addcmul(codes[..., 1::2], padding.high)


def decode(values: Tensor, messages: Tensor, batch: TileBatch, factor: float) -> None:
    """Replace each tile's values by `factor` times those of its message."""
    for padding in batch.paddings:
        decoded = _decode_messages(messages, padding.table[:, POSITION_COLUMN, None], padding, factor)
        values[_value_indices(padding)] = decoded.to(values.dtype)


def _compute_scales(sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Return the unit and the indices of the scales of each tile of magnitudes, which are overwritten."""
    columns = sizes.amax(1)
    rows = sizes.amax(2)
    largest = rows.amax(1, keepdim=True).nan_to_num_(torch.nan, posinf=torch.nan)
    factors = sizes.mul_(columns.clamp(min=MIN_COLUMN_SCALE).reciprocal_()[:, None]).amax(2)
    ratios = torch.cat([columns, rows, factors * largest], dim=1).div_(largest).nan_to_num_()
    return largest * (1 / MAX_LEVEL), torch.bucketize(ratios, _scale_table_on(sizes.device)[:-1])


def _quantization_steps(units: Tensor, scales: Tensor) -> Tensor:
    sizes = _scale_table_on(units.device)[scales]
    sizes[..., : 2 * TILE_SIDE].mul_(units)
    columns, rows, factors = sizes.split(TILE_SIDE, dim=-1)
    return torch.minimum(rows[..., None], factors[..., None] * columns[..., None, :])


def _decode_messages(messages: Tensor, positions: Tensor, padding: PaddedIndices, factor: float) -> Tensor:
    header = messages[positions + padding.header]
    units = header[..., :UNIT_BYTES].view(torch.float32) * factor
    codes = (messages[_code_indices(positions, padding)][..., None] >> padding.shifts).bitwise_and_(15)
    levels = codes.flatten(-2).view(torch.int8).sub_(ZERO_CODE)
    return _quantization_steps(units, header[..., UNIT_BYTES:].long()).mul_(levels)


def _value_indices(padding: PaddedIndices) -> Tensor:
    starts, strides = padding.table.T[:2, :, None, None]
    return torch.addcmul(starts, strides, padding.rows) + padding.columns


def _code_indices(positions: Tensor, padding: PaddedIndices) -> Tensor:
    return (positions[..., None] + padding.first_code).addcmul(padding.rows, padding.row_bytes) + padding.pairs


@cache
def _scale_table_on(device: torch.device) -> Tensor:
    return torch.from_numpy(SCALES).to(device)  # a blocking copy, because several streams will read it
