"""Compress whole models: each tensor separately, or each stack as one vector."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from topokit_trainer.common.compression.compressor import Compressor, CompressorFactory
from topokit_trainer.common.seeding import keyed_generator

Key = tuple[int, ...]


class Piece(NamedTuple):
    """A range of columns in a stack of parameters that is compressed as one tensor of the given shape."""

    stack: int
    columns: slice
    shape: torch.Size
    dtype: torch.dtype


class Segment(NamedTuple):
    """A `Piece` together with its compressor, and the range of its compressed bytes within a message."""

    stack: int
    columns: slice
    packed: slice
    compressor: Compressor


class Codec:
    """Compresses each node's values, one row of every stack, into one row of bytes.

    Each piece is compressed separately. Empty pieces are skipped.

    Attributes
    ----------
    size : int
        The number of bytes in a compressed row.
    contraction : float
        The smallest `Compressor.contraction` of all pieces.
    """

    def __init__(self, pieces: Sequence[Piece], make: CompressorFactory, seed: int) -> None:
        self.make = make
        self.seed = seed
        self.segments: list[Segment] = []
        self.size = 0
        for stack, columns, shape, dtype in pieces:
            if not shape.numel():
                continue
            compressor = make(shape, dtype)
            packed = slice(self.size, self.size + compressor.size)
            self.segments.append(Segment(stack, columns, packed, compressor))
            self.size += compressor.size
        self.contraction = min((segment.compressor.contraction for segment in self.segments), default=1.0)

    @torch.no_grad()
    def encode(self, values: Sequence[Tensor], keys: Sequence[Key]) -> Tensor:
        """Compress rows of all stacks. Each row's key seeds its random draws, so pass new keys in every call."""
        if not keys or not self.segments:
            return values[0].new_empty((len(keys), self.size), dtype=torch.uint8)
        drawn = zip(self.segments, self._draws(keys), strict=True)
        parts = [s.compressor.encode(values[s.stack][:, s.columns], draws) for s, draws in drawn]
        return torch.cat(parts, dim=1) if len(parts) > 1 else parts[0].contiguous()

    def decode(self, packed: Tensor, keys: Sequence[Key], like: Sequence[Tensor]) -> list[Tensor]:
        """Decompress rows into new stacks with the widths and dtypes of `like`."""
        stacks = [x.new_zeros((len(packed), x.shape[1])) for x in like]
        self.add_(stacks, None, packed, keys)
        return stacks

    @torch.no_grad()
    def add_(self, targets: Sequence[Tensor], rows: Tensor | None, packed: Tensor, keys: Sequence[Key]) -> None:
        """Decompress rows, and add them to the given `rows` of all stacks; None selects all rows in order."""
        if not keys:
            return
        for segment, draws in zip(self.segments, self._draws(keys), strict=True):
            target = targets[segment.stack][:, segment.columns]
            segment.compressor.add_(target, rows, packed[:, segment.packed], draws)

    def _draws(self, keys: Sequence[Key]) -> list[list[int]]:
        """Return a seed for each segment of each row."""
        if not any(segment.compressor.random for segment in self.segments):
            return [[0] * len(keys)] * len(self.segments)
        seeds = [drawn_seeds(self.seed, len(self.segments), *key) for key in keys]
        return [list(of_segment) for of_segment in zip(*seeds, strict=True)]


def whole_rows(stacks: Sequence[Tensor]) -> list[Piece]:
    """Return one piece per stack, so that each whole row is compressed as a single vector."""
    return [Piece(k, slice(0, x.shape[1]), x.shape[1:], x.dtype) for k, x in enumerate(stacks)]


def drawn_seeds(seed: int, segments: int, *key: int) -> list[int]:
    """Return one seed per segment of a row. All seeds come from one generator, because creating a generator is slow."""
    seeds: list[int] = keyed_generator(seed, "compression", *key).integers(2**63 - 1, size=segments).tolist()
    return seeds
