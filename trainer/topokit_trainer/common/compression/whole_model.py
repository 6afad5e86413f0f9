"""Compress a model as one vector, although its parameters lie in several stacks."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from topokit_trainer.common.batches import group_by
from topokit_trainer.common.compression.codec import Codec, Piece, SeedKey
from topokit_trainer.common.compression.compressor import CompressorFactory


class WholeModelCodec(Codec):
    """Concatenates the `pieces` in their order, and compresses them as one vector for each dtype."""

    def __init__(self, pieces: Sequence[Piece], make: CompressorFactory, seed: int) -> None:
        self._pieces_by_vector = group_by(pieces, lambda piece: piece.dtype)
        vectors = []
        for number, members in enumerate(self._pieces_by_vector):
            length = sum(piece.shape.numel() for piece in members)
            vectors.append(Piece(number, slice(0, length), torch.Size([length]), members[0].dtype))
        super().__init__(vectors, make, seed)

    @torch.no_grad()
    def encode(
        self, values: Sequence[Tensor], keys: Sequence[SeedKey], minus: Sequence[Tensor] | None = None
    ) -> Tensor:
        """Compress rows of all stacks, or their differences from `minus`."""
        if minus is not None:
            values = [x - other for x, other in zip(values, minus, strict=True)]
        return super().encode([torch.cat(views, dim=1) for views in self._views_by_vector(values)], keys)

    @torch.no_grad()
    def add_(self, targets: Sequence[Tensor], rows: Tensor | None, packed: Tensor, keys: Sequence[SeedKey]) -> None:
        """Decompress rows, and add them to the given `rows` of all stacks."""
        views_by_vector = self._views_by_vector(targets)
        vectors = [torch.cat(views, dim=1) for views in views_by_vector]
        super().add_(vectors, rows, packed, keys)
        for vector, views in zip(vectors, views_by_vector, strict=True):
            widths = [view.shape[1] for view in views]
            for view, updated in zip(views, vector.split_with_sizes(widths, dim=1), strict=True):
                view.copy_(updated)

    def _views_by_vector(self, stacks: Sequence[Tensor]) -> list[list[Tensor]]:
        return [[stacks[piece.stack][:, piece.columns] for piece in members] for members in self._pieces_by_vector]
