"""The messages of sparse outer steps: top-k in tiles, values in a few bits, and positions by Elias-Fano coding.

A matrix is cut into tiles of 64 x 64, and a vector into tiles of 4,096 entries. Tiles at the edges are smaller. Every
tile selects the same fraction of its entries, rounded up to a whole entry. A tensor with more than two dimensions is
viewed as a matrix with one row per index of its first dimension.

The quantizer works on the selected values v of one tensor, with mean m and standard deviation s. With L = 2^bits bins,

    bin = round((v - m) / (6 s / L) + L / 2),  clamped to 0 ... L - 1,

and each bin is decoded as its level: the mean of the values in that bin. Two values lie 0.71 s from their mean, so with
2 bits they would share a bin, and opposite signs would cancel in every round. For two values, s is therefore half their
distance, which sends both exactly. For each stack, a message holds

    L levels per tensor, in the stack's dtype | the positions, ascending | the bins, one bit plane after another

The size of a message depends only on the tensors' shapes. Zeros are not sent, so a message can have unused slots, which
get positions past the last column. Only the top-k selection runs on the model's device. The few selected entries are
encoded on the CPU.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fractions import Fraction
from functools import lru_cache
from itertools import pairwise
from math import ceil, prod
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from topokit.errors import TopokitError
from topokit.matrix import FloatArray, IntArray
from topokit_trainer.common.batches import batches_of, group_by, stack_column_ranges, unstack_column_ranges_
from topokit_trainer.common.compression.bits import (
    bits_for_positions,
    bytes_of,
    pack_integers,
    pack_positions,
    unpack_integers,
    unpack_positions,
    view_bytes_as,
)
from topokit_trainer.common.compression.codec import Piece
from topokit_trainer.common.compression.compressor import on_cpu

BIN_RANGE_IN_DEVIATIONS = 6  # the total width of all bins, in standard deviations

TILE_SIDE = 64
# The number of entries searched at once; this bounds the temporary memory for a large matrix.
MAX_SEARCHED_ENTRIES = 1 << 20


class SparseEntries(NamedTuple):
    """The decoded nonzero entries of one stack of parameters, from one message. The tensors are on the CPU."""

    stack: int
    columns: Tensor
    values: Tensor


class SparseCodec:
    """Encodes the largest entries of the given tensors in one message of `size` bytes per node. See `quantize`."""

    def __init__(self, pieces: Sequence[Piece], density: float, bits: int) -> None:
        by_stack = group_by((piece for piece in pieces if piece.shape.numel()), lambda piece: piece.stack)
        self._stack_codecs: dict[int, _StackCodec] = {}
        for tensors in by_stack:
            self._stack_codecs[tensors[0].stack] = _StackCodec(tensors, density, bits)
        self.size = sum(code.size for code in self._stack_codecs.values())

    @torch.no_grad()
    def encode(self, stacks: Sequence[Tensor]) -> Tensor:
        """Return one message per row, as bytes of shape (rows, size) on the CPU. All values must be finite."""
        if not self._stack_codecs:
            return torch.empty((len(stacks[0]), 0), dtype=torch.uint8, device="cpu")
        return torch.cat([code.encode(stacks[stack]) for stack, code in self._stack_codecs.items()], dim=1)

    def decode(self, message: Tensor) -> Iterator[SparseEntries]:
        """Yield the entries of one message, stack by stack."""
        start = 0
        for stack, code in self._stack_codecs.items():
            yield SparseEntries(stack, *code.decode(message[start : start + code.size]))
            start += code.size


class _StackCodec:
    """Encodes and decodes the part of a message that belongs to one stack. `tensors` must be sorted by column."""

    def __init__(self, tensors: Sequence[Piece], density: float, bits: int) -> None:
        self._tensors = tensors
        self._density = density
        self._bits = bits
        self._dtype = tensors[0].dtype
        self._ends = np.array([tensor.columns.stop for tensor in tensors])
        self._width = tensors[-1].columns.stop
        self._slots = sum(tiling_of(tuple(tensor.shape), density).capacity for tensor in tensors)
        self._positions = self._width + self._slots  # positions past the last column mark unused slots
        level_bytes = (len(tensors) << bits) * self._dtype.itemsize
        position_bytes = -(-bits_for_positions(self._slots, self._positions) // 8)
        bin_bytes = bits * -(-self._slots // 8)
        self._section_bytes = [level_bytes, position_bytes, bin_bytes]
        self.size = sum(self._section_bytes)

    def encode(self, stack: Tensor) -> Tensor:
        selected = torch.zeros(stack.shape, dtype=torch.bool, device=stack.device)
        for group in group_by(self._tensors, lambda tensor: tensor.shape):
            tiling = tiling_of(tuple(group[0].shape), self._density)
            for tensors in batches_of(group, group[0].shape.numel(), stack):
                ranges = [tensor.columns for tensor in tensors]
                masks = stack_column_ranges(selected, ranges)
                tiling.select_(stack_column_ranges(stack, ranges), masks)
                unstack_column_ranges_(selected, ranges, masks)
        return torch.stack([self._pack_entries(*entries) for entries in _selected_entries(stack, selected)])

    def _pack_entries(self, columns: IntArray, values: FloatArray) -> Tensor:
        bins, levels = quantize(values, self._tensor_indices_of(columns), len(self._tensors), self._bits)
        unused = self._slots - len(columns)
        positions = np.concatenate([columns, self._width + np.arange(unused)])
        parts = [
            bytes_of(torch.from_numpy(levels).to(self._dtype)),
            pack_positions(torch.from_numpy(positions)[None], self._positions),
            pack_integers(torch.from_numpy(np.pad(bins, (0, unused)))[None], self._bits),
        ]
        return torch.cat([part.flatten() for part in parts])

    def decode(self, message: Tensor) -> tuple[Tensor, Tensor]:
        level_bytes, position_bytes, bin_bytes = message.split_with_sizes(self._section_bytes)
        levels = view_bytes_as(level_bytes, self._dtype).nan_to_num_(0.0, 0.0, 0.0).numpy()
        positions = unpack_positions(position_bytes[None], self._slots, self._positions)[0].numpy()
        bins = unpack_integers(bin_bytes.view(1, self._bits, -1), self._slots)[0].numpy()
        used = int(np.searchsorted(positions, self._width))
        columns = positions[:used]
        if (columns[1:] <= columns[:-1]).any() or (columns[-1:] >= self._width).any():
            raise TopokitError("a sparse message is damaged: its positions are not in ascending order")
        values = levels[(self._tensor_indices_of(columns) << self._bits) + bins[:used]]
        if not values.all():  # a level is zero if the values in its bin cancel out
            columns = columns[values != 0]
            values = values[values != 0]
        return torch.from_numpy(columns), torch.from_numpy(values)

    def _tensor_indices_of(self, columns: IntArray) -> IntArray:
        """Return, for each column in `columns` (ascending), the index of the tensor that contains the column."""
        counts = np.diff(np.searchsorted(columns, self._ends), prepend=0)
        return np.repeat(np.arange(len(counts)), counts)


def _selected_entries(stack: Tensor, selected: Tensor) -> Iterator[tuple[IntArray, FloatArray]]:
    """Yield the columns and the values that each row selects. A GPU is waited for twice, however many rows it has."""
    if on_cpu(stack):
        for row, mask in zip(stack.numpy(), selected.numpy(), strict=True):
            columns = np.flatnonzero(mask)  # several times faster than PyTorch
            yield columns, row[columns].astype(np.float64)
        return
    places = selected.nonzero().T
    rows, columns, values = torch.cat([places.double(), stack[places[0], places[1]].double()[None]]).cpu().numpy()
    for first, last in pairwise(np.searchsorted(rows, np.arange(len(stack) + 1))):
        yield columns[first:last].astype(np.int64), values[first:last]


def quantize(values: FloatArray, tensor_of: IntArray, tensors: int, bits: int) -> tuple[IntArray, FloatArray]:
    """Return the bin of each value, and the ``2**bits`` levels of each tensor, one tensor after another.

    Examples
    --------
    >>> bins, levels = quantize(np.array([-4.0, -3.0, 3.0, 5.0]), np.zeros(4, dtype=int), tensors=1, bits=2)
    >>> bins.tolist(), levels.tolist()
    ([1, 2, 2, 3], [0.0, -4.0, 0.0, 5.0])
    """
    count = 1 << bits
    sizes = np.bincount(tensor_of, minlength=tensors)
    divisors = np.maximum(sizes - 1, 2)  # the deviation of two values is then half their distance
    with np.errstate(over="ignore", invalid="ignore"):  # diverging float64 weights can overflow here
        centered = values - _group_means(values, tensor_of, tensors)[tensor_of]
        deviations = np.sqrt(np.bincount(tensor_of, centered**2, tensors) / divisors)
        widths = np.where(deviations > 0, BIN_RANGE_IN_DEVIATIONS * deviations / count, 1.0)
        bins = np.rint(centered / widths[tensor_of] + count // 2).astype(np.int64).clip(0, count - 1)
        return bins, _group_means(values, tensor_of * count + bins, tensors * count)


def _group_means(values: FloatArray, group_of: IntArray, groups: int) -> FloatArray:
    """Return the mean of the values in each group, or 0 for an empty group."""
    sums = np.bincount(group_of, values, groups)
    means: FloatArray = sums / np.maximum(np.bincount(group_of, minlength=groups), 1)
    return means


class TileRegion(NamedTuple):
    """A rectangle of a matrix that consists of equal tiles; each tile selects the same number of entries."""

    rows: slice
    columns: slice
    height: int
    width: int
    selected_per_tile: int

    def tiles_of(self, matrices: Tensor) -> Tensor:
        """Return a view of a batch of matrices with shape (batch, tile row, tile column, height, width)."""
        part = matrices[:, self.rows, self.columns]
        grid: Tensor = part.unflatten(2, (-1, self.width)).unflatten(1, (-1, self.height))
        return grid.transpose(2, 3)

    @property
    def tile_count(self) -> int:
        """The number of tiles."""
        entries: int = (self.rows.stop - self.rows.start) * (self.columns.stop - self.columns.start)
        return entries // (self.height * self.width)


class Tiling(NamedTuple):
    """The division of a tensor into tiles.

    Attributes
    ----------
    shape : tuple of int
        The shape of the tensor viewed as a matrix.
    regions : tuple of Region
        The rectangles of equal tiles that cover the matrix.
    capacity : int
        The maximum number of entries selected from the whole tensor.
    """

    shape: tuple[int, int]
    regions: tuple[TileRegion, ...]
    capacity: int

    def select_(self, x: Tensor, selected: Tensor) -> None:
        """Write into the mask `selected` which entries of `x` are sent; both have shape (rows, entries).

        Zeros are never selected, and ties go to the first entries of a tile. `x` must be finite.
        """
        matrices = x.unflatten(1, self.shape)
        masks = selected.unflatten(1, self.shape)
        for region in self.regions:
            tiles = region.tiles_of(matrices)
            magnitudes = tiles.reshape(-1, region.height * region.width).abs()
            region.tiles_of(masks).copy_(_top_k_mask(magnitudes, region.selected_per_tile).view(tiles.shape))


@lru_cache(maxsize=4096)
def tiling_of(shape: tuple[int, ...], density: float) -> Tiling:
    """Return the tiling of a tensor with the given shape. The tensor must not be empty.

    Examples
    --------
    >>> tiling_of((128, 128), 0.03125).capacity, tiling_of((8, 768), 0.03125).capacity, tiling_of((), 0.03125).capacity
    (512, 192, 1)
    """
    sides = [side for side in shape if side > 1]
    is_matrix = len(sides) > 1
    if is_matrix:
        rows = sides[0]
        tile_width = TILE_SIDE
    else:
        rows = 1
        tile_width = TILE_SIDE**2
    columns = prod(sides) // rows
    exact_density = Fraction(str(density))  # in floating point, 0.07 * 100 is slightly more than 7
    regions = []
    for row_span, height in _split_axis(
        rows, TILE_SIDE, max_tiles=max(1, MAX_SEARCHED_ENTRIES // (TILE_SIDE * columns))
    ):
        for column_span, width in _split_axis(columns, tile_width, max_tiles=MAX_SEARCHED_ENTRIES // TILE_SIDE**2):
            regions.append(TileRegion(row_span, column_span, height, width, ceil(exact_density * height * width)))
    capacity = sum(region.tile_count * region.selected_per_tile for region in regions)
    return Tiling((rows, columns), tuple(regions), capacity)


def _split_axis(length: int, side: int, max_tiles: int) -> Iterator[tuple[slice, int]]:
    """Split one axis into ranges, and yield each with its tile length: first the full tiles, then the remainder."""
    full = length - length % side
    for start in range(0, full, side * max_tiles):
        yield slice(start, min(start + side * max_tiles, full)), side
    if full < length:
        yield slice(full, length), length - full


def _top_k_mask(magnitudes: Tensor, k: int) -> Tensor:
    """Return a mask of the k largest entries of each row, without zeros."""
    tiny = torch.finfo(magnitudes.dtype).tiny
    if not on_cpu(magnitudes):  # finding the rows with ties would wait for a GPU
        kth_largest = magnitudes.topk(k, dim=1, sorted=False).values.amin(1, keepdim=True)
        return _top_k_mask_with_ties(magnitudes, kth_largest.clamp_(min=tiny), k)
    # NumPy's selection and comparison are vectorised, and several times faster than PyTorch's.
    values = magnitudes.numpy()
    dropped = values.shape[1] - k
    partitioned = np.partition(values, dropped, axis=1)
    thresholds = np.maximum(partitioned[:, dropped : dropped + 1], tiny)
    mask = torch.from_numpy(values >= thresholds)
    tied_rows = np.flatnonzero(partitioned[:, :dropped].max(1, initial=0) >= thresholds[:, 0])
    if len(tied_rows):  # ties are common with bfloat16 weights, whose differences have few distinct values
        mask[tied_rows] = _top_k_mask_with_ties(magnitudes[tied_rows], torch.from_numpy(thresholds[tied_rows]), k)
    return mask


def _top_k_mask_with_ties(magnitudes: Tensor, thresholds: Tensor, k: int) -> Tensor:
    """Return a mask of each row's entries above its threshold, filled up to k with the first entries that equal it."""
    above = magnitudes > thresholds
    equal = magnitudes == thresholds
    missing = k - above.sum(1, keepdim=True, dtype=torch.int16)
    return above | (equal & (equal.cumsum(1, dtype=torch.int16) <= missing))
