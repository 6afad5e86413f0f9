"""The 4-bit codec as a `Compressor`, for the messages of outer steps that are not summed along trees."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from topokit_trainer.common.compression.codec import Codec, Piece
from topokit_trainer.common.compression.compressor import Compressor
from topokit_trainer.common.compression.four_bits import kernels_for
from topokit_trainer.common.compression.four_bits.tile_layout import (
    MatrixShape,
    TileBatch,
    TileRun,
    message_bytes,
    shift_tiles,
    tiles_of,
)


class FourBitCompressor(Compressor):
    """Compresses matrices in tiles, without error feedback."""

    contraction = 0.0  # rounding to the nearest level never errs by more than the value; no better bound is needed

    def __init__(self, shape: Sequence[int], dtype: torch.dtype) -> None:
        super().__init__(shape, dtype)
        self._tiles = tiles_of([(shape[0], shape[1])])
        self.size = int(message_bytes(self._tiles).sum())

    def encode(self, x: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the messages of each row's tiles."""
        values = x.float().contiguous().view(-1)
        packed = x.new_empty((len(x), self.size), dtype=torch.uint8)
        kernels = kernels_for(x.device, values.dtype)
        kernels.encode(values, torch.zeros_like(values), packed.view(-1), self._tile_batch_for(x))
        return packed

    def decode(self, packed: Tensor, draws: Sequence[int]) -> Tensor:
        """Return the values of each row's tiles."""
        x = packed.new_empty((len(packed), self.columns), dtype=torch.float32)
        kernels = kernels_for(x.device, x.dtype)
        kernels.decode(x.view(-1), packed.contiguous().view(-1), self._tile_batch_for(x), 1.0)
        return x.to(self.dtype)

    def _tile_batch_for(self, x: Tensor) -> TileBatch:
        runs = []
        for row in range(len(x)):
            tiles = shift_tiles(self._tiles, row * self.columns)
            runs.append(TileRun(tiles, position=row * self.size))
        return TileBatch(runs, x.device)


def four_bit_codec(matrices: Sequence[Sequence[MatrixShape]], dtypes: Sequence[torch.dtype]) -> Codec:
    """Return the codec for stacks that consist of these matrices, and have these dtypes."""
    pieces = []
    for stack, dtype in enumerate(dtypes):
        start = 0
        for shape in map(torch.Size, matrices[stack]):
            pieces.append(Piece(stack, slice(start, start + shape.numel()), shape, dtype))
            start += shape.numel()
    return Codec(pieces, FourBitCompressor, seed=0)
