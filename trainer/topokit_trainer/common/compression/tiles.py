"""Top-k in tiles: the entries of largest absolute value in each tile of a tensor.

A matrix is cut into tiles of 64 x 64, and a vector into tiles of 4,096 entries. Tiles at the edges are smaller. Every
tile selects the same fraction of its entries, rounded up to a whole entry. A tensor with more than two dimensions is
viewed as a matrix with one row per index of its first dimension.
"""

from __future__ import annotations

from collections.abc import Iterator
from fractions import Fraction
from functools import lru_cache
from math import ceil, prod
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.common.compression.compressor import on_cpu

TILE_SIDE = 64
# The number of entries searched at once; this bounds the temporary memory for a large matrix.
MAX_SEARCHED_ENTRIES = 1 << 20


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
