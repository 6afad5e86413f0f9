"""Compress whole models: each tensor separately, each stack as one vector, or all stacks as one vector."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.common.batches import (
    MAX_CPU_BATCH_VALUES,
    batches_of,
    cat_or_single,
    group_by,
    stack_column_ranges,
    unstack_column_ranges_,
)
from topokit_trainer.common.compression.compressor import Compressor, CompressorFactory
from topokit_trainer.common.seeding import keyed_generator

SeedKey = tuple[int, ...]


class Piece(NamedTuple):
    """A range of columns in a stack of parameters that is compressed as one tensor of the given shape."""

    stack: int
    columns: slice
    shape: torch.Size
    dtype: torch.dtype
    strides: tuple[int, ...] | None = None  # unless the tensor is contiguous


class Segment(NamedTuple):
    """A `Piece` together with its compressor, and the range of its compressed bytes within a message."""

    stack: int
    columns: slice
    packed: slice
    compressor: Compressor


class Codec:
    """Compresses each node's values, one row of every stack, into one row of bytes.

    Each piece is compressed separately, but small pieces of one shape share the calls of their compressor. Empty pieces
    are skipped.

    Attributes
    ----------
    size : int
        The number of bytes in a compressed row.
    contraction : float
        The smallest `Compressor.contraction` of all pieces.
    counted_sizes : ndarray
        The bytes that count as traffic, for each row of the last `encode`: `size`, or what a user's function declares.
    """

    def __init__(self, pieces: Sequence[Piece], make: CompressorFactory, seed: int) -> None:
        self.make = make
        self.seed = seed
        self.segments: list[Segment] = []
        self.size = 0
        self.counted_sizes = np.zeros(0, dtype=np.int64)
        self._workspace = torch.empty(0, device="cpu")
        for stack, columns, shape, dtype, strides in pieces:
            if not shape.numel():
                continue
            compressor = make(shape, dtype)
            compressor.strides = strides
            packed = slice(self.size, self.size + compressor.size)
            self.segments.append(Segment(stack, columns, packed, compressor))
            self.size += compressor.size
        self.contraction = min((segment.compressor.contraction for segment in self.segments), default=1.0)
        self.seeds_of_row: Callable[..., list[int]] = partial(draw_segment_seeds, seed, len(self.segments))
        self._last_draws: tuple[list[SeedKey], list[list[int]]] = [], []  # a sender also decodes its messages
        self._batchable_groups = group_by(range(len(self.segments)), self._batch_key)

    def _batch_key(self, number: int) -> Hashable:
        segment = self.segments[number]
        return segment.stack, segment.compressor.shape, segment.compressor.strides

    @torch.no_grad()
    def encode(
        self, values: Sequence[Tensor], keys: Sequence[SeedKey], minus: Sequence[Tensor] | None = None
    ) -> Tensor:
        """Compress rows of all stacks. Each row's key seeds its random draws, so pass new keys in every call.

        With `minus`, compress the differences from those stacks, which are computed one batch at a time.
        """
        self.counted_sizes = np.full(len(keys), self.size)
        if not keys or not self.segments:
            return values[0].new_empty((len(keys), self.size), dtype=torch.uint8)
        if minus is not None and sum(map(Tensor.numel, values)) <= MAX_CPU_BATCH_VALUES:  # this saves calls
            values = [x - other for x, other in zip(values, minus, strict=True)]
            minus = None
        parts: dict[int, Tensor] = {}
        for segments, draws in self._segment_batches(values, keys):
            first = segments[0]
            ranges = [segment.columns for segment in segments]
            batch = stack_column_ranges(values[first.stack], ranges)
            if minus is not None:
                batch = self._subtract(batch, stack_column_ranges(minus[first.stack], ranges))
            packed = first.compressor.encode(batch, draws)
            if first.compressor.declared_sizes is not None:
                declared = np.reshape(first.compressor.declared_sizes, (len(segments), len(keys)))
                self.counted_sizes += (declared - first.compressor.size).sum(axis=0)
            starts = [segment.packed.start for segment in segments]
            parts.update(zip(starts, packed.tensor_split(len(segments)), strict=True))
        return cat_or_single([parts[segment.packed.start] for segment in self.segments], dim=1).contiguous()

    def _subtract(self, x: Tensor, other: Tensor) -> Tensor:
        """Return the difference, which is valid until the next call."""
        if len(x) > 1 or not x.is_cpu or x.dtype != other.dtype:
            return x - other
        # New memory for a large tensor would take longer than compressing it. A GPU's allocator reuses memory itself.
        if self._workspace.nbytes < x.nbytes:
            with torch.inference_mode(False):
                self._workspace = x.new_empty(x.nbytes, dtype=torch.uint8)
        return torch.sub(x, other, out=self._workspace[: x.nbytes].view(x.dtype).view(x.shape))

    def decode(self, packed: Tensor, keys: Sequence[SeedKey], like: Sequence[Tensor]) -> list[Tensor]:
        """Decompress rows into new stacks with the widths and dtypes of `like`."""
        stacks = [x.new_zeros((len(packed), x.shape[1])) for x in like]
        self.add_(stacks, None, packed, keys)
        return stacks

    @torch.no_grad()
    def add_(self, targets: Sequence[Tensor], rows: Tensor | None, packed: Tensor, keys: Sequence[SeedKey]) -> None:
        """Decompress rows, and add them to the given `rows` of all stacks; None selects all rows in order."""
        if not keys:
            return
        for segments, draws in self._segment_batches(targets, keys):
            first = segments[0]
            stack = targets[first.stack]
            ranges = [segment.columns for segment in segments]
            target = stack_column_ranges(stack, ranges)
            messages = stack_column_ranges(packed, [segment.packed for segment in segments])
            first.compressor.add_(target, _rows_in_batch(rows, len(stack), len(segments)), messages, draws)
            unstack_column_ranges_(stack, ranges, target)

    def _segment_batches(
        self, stacks: Sequence[Tensor], keys: Sequence[SeedKey]
    ) -> Iterator[tuple[list[Segment], list[int]]]:
        """Yield segments of one stack and shape that are compressed together, and the seeds of all their rows."""
        draws = self.draws(keys)
        for group in self._batchable_groups:
            first = self.segments[group[0]]
            for numbers in batches_of(group, first.compressor.columns, stacks[first.stack]):
                segments = [self.segments[k] for k in numbers]
                seeds = [draw for k in numbers for draw in draws[k]]
                yield segments, seeds

    def draws(self, keys: Sequence[SeedKey]) -> list[list[int]]:
        """Return a seed for each segment of each row."""
        if not any(segment.compressor.random for segment in self.segments):
            return [[0] * len(keys)] * len(self.segments)
        last_keys, draws = self._last_draws
        if keys != last_keys:
            seeds = [self.seeds_of_row(*key) for key in keys]
            draws = [list(of_segment) for of_segment in zip(*seeds, strict=True)]
            self._last_draws = list(keys), draws
        return draws


def _rows_in_batch(rows: Tensor | None, height: int, count: int) -> Tensor | None:
    """Return where `rows` of a stack with `height` rows are in a batch of `count` segments."""
    if rows is None or count == 1:
        return rows
    first_rows = torch.arange(0, count * height, height, device=rows.device)
    return (first_rows.unsqueeze(1) + rows).flatten()


def one_piece_per_stack(stacks: Sequence[Tensor]) -> list[Piece]:
    """Return one piece per stack, so that each whole row is compressed as a single vector."""
    return [Piece(k, slice(0, x.shape[1]), x.shape[1:], x.dtype) for k, x in enumerate(stacks)]


def draw_segment_seeds(seed: int, segments: int, *key: int) -> list[int]:
    """Return one seed per segment of a row. All seeds come from one generator, because creating a generator is slow."""
    words = keyed_generator(seed, "compression", *key).bit_generator.random_raw(segments)
    return [word * (2**63 - 1) >> 64 for word in words.tolist()]  # as `integers` does, whose call takes much longer


class WholeModelCodec(Codec):
    """Concatenates the `pieces` of all stacks in their order, and compresses them as one vector for each dtype."""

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
