"""How gradients are cut into tiles, and where a tile's bytes are.

A table of tiles has four columns: the index of a tile's first value, the distance between its rows, its height and its
width. The message of a tile has these parts, without padding between them:

- the unit, a float32: a seventh of the largest magnitude, or NaN if a value is not finite;
- a byte for each c_j, then for each r_i, then for each f_i: the index of the next larger of `SCALES`, where c_j and r_i
  are relative to the largest magnitude;
- each row's multiples plus `ZERO_CODE`, two in a byte, with the first in the low bits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from topokit.matrix import IntArray
from topokit_trainer.common.batches import to_device

MatrixShape: TypeAlias = tuple[int, int]  # rows and columns

TILE_SIDE = 64
MAX_LEVEL = 7
ZERO_CODE = 8
UNIT_BYTES = 4
# The further columns of a batch's table.
POSITION_COLUMN = 4
FIRST_SOURCE_COLUMN = 5
MIN_COLUMN_SCALE = 2.0**-120  # replaces a smaller c_j, whose inverse could overflow
# A matrix is reshaped if it is thinner than the first limit, and larger than the second; see `_split_into_matrices`.
MIN_MATRIX_SIDE = 8
MAX_THIN_MATRIX_VALUES = 1 << 16
MAX_PADDED_TILES = 12_000  # tiles at a time in `operations`, where even a thin one takes 130 kB of temporary memory

# Zero, and the 255 largest numbers up to 1 that have three bits of mantissa. They span a factor of 4e9.
MAX_SCALE_INDEX = 255
SCALE_SHIFT = 20
SCALE_BASE = 0x3F800000 - (MAX_SCALE_INDEX << SCALE_SHIFT)
SCALES = np.array([0, *(SCALE_BASE + (k << SCALE_SHIFT) for k in range(1, MAX_SCALE_INDEX + 1))], np.int32).view(
    np.float32
)


def matrices_of(parameter: Tensor) -> list[MatrixShape]:
    """Return the matrices that a real parameter's gradient consists of, in the order of its memory.

    Examples
    --------
    >>> [matrices_of(torch.empty(shape)) for shape in [(10,), (32, 16, 3, 3), (8, 100, 200), (30_001, 3)]]
    [[(1, 10)], [(32, 144)], [(800, 200)], [(1428, 63), (1, 39)]]
    """
    size = parameter.numel()
    by_stride = sorted(zip(parameter.stride(), parameter.shape, strict=True))
    sides = [side for _, side in by_stride if side > 1]
    columns = sides[0] if sides else 1
    for side in sides[1:-1]:
        if columns < TILE_SIDE:
            columns *= side
    return _split_into_matrices(size, columns)


def _split_into_matrices(size: int, columns: int) -> list[MatrixShape]:
    """Return `size` values as whole rows of `columns` values, and the rest."""
    # A vector has a scale for each value, which triples its bytes. Large, thin tensors therefore get other rows.
    if size > MAX_THIN_MATRIX_VALUES and min(columns, size // columns) < MIN_MATRIX_SIDE:
        if columns < MIN_MATRIX_SIDE:
            columns = TILE_SIDE // columns * columns
        else:
            columns = TILE_SIDE
    whole_rows = (size // columns, columns)
    rest = (1, size % columns)
    return [matrix for matrix in (whole_rows, rest) if all(matrix)]


def matrices_within(tensors: Iterable[tuple[int, Tensor]], width: int) -> Iterator[MatrixShape]:
    """Yield matrices that fill a vector, given the start of each tensor in it. Tensors may reach beyond both ends.

    Examples
    --------
    >>> list(matrices_within([(-7, torch.empty(4, 10)), (35, torch.empty(9, 2))], 41))
    [(1, 3), (3, 10), (1, 2), (3, 2)]
    """
    covered = 0
    for start, tensor in tensors:
        yield from _split_into_matrices(max(start - covered, 0), TILE_SIDE)  # padding
        covered = max(start, covered)
        end = start
        for rows, columns in matrices_of(tensor):
            end += rows * columns
            size = max(min(end, width) - covered, 0)
            rest_of_row = min((end - covered) % columns, size)
            yield from _split_into_matrices(rest_of_row, columns) + _split_into_matrices(size - rest_of_row, columns)
            covered += size
    yield from _split_into_matrices(width - covered, TILE_SIDE)


def group_matrices_into_blocks(matrices: Sequence[MatrixShape], size: int) -> Iterator[list[MatrixShape]]:
    """Group matrices into equal blocks of up to about `size` values. A block may end after any row of tiles."""
    total = sum(rows * columns for rows, columns in matrices)
    count = -(-total // size)
    blocks: list[list[MatrixShape]] = [[] for _ in range(count)]
    start = 0
    for rows, columns in matrices:
        for row in range(0, rows, TILE_SIDE):
            block_index = (start + row * columns) * count // total
            height = min(TILE_SIDE, rows - row)
            blocks[block_index].append((height, columns))
        start += rows * columns
    return filter(None, blocks)


def tiles_of(matrices: Iterable[MatrixShape]) -> IntArray:
    """Return the table of the tiles of matrices that follow each other in memory."""
    tiles = []
    start = 0
    for rows, columns in matrices:
        for row in range(0, rows, TILE_SIDE):
            height = min(TILE_SIDE, rows - row)
            for column in range(0, columns, TILE_SIDE):
                width = min(TILE_SIDE, columns - column)
                tiles.append((start + row * columns + column, columns, height, width))
        start += rows * columns
    return np.array(tiles, dtype=np.int64)


def shift_tiles(tiles: IntArray, offset: int) -> IntArray:
    """Return the same tiles, `offset` values further on."""
    return tiles + np.array([offset, 0, 0, 0], dtype=np.int64)


def message_bytes(tiles: IntArray) -> IntArray:
    """Return the size of each tile's message."""
    _, _, heights, widths = tiles.T
    sizes: IntArray = UNIT_BYTES + widths + heights * (2 + (widths + 1) // 2)
    return sizes


def split_tiles(tiles: IntArray, bounds: Sequence[int]) -> list[IntArray]:
    """Split tiles near the given offsets in their messages. Cutting between rows keeps small shares even."""
    _, _, heights, _ = tiles.T
    sizes = message_bytes(tiles)
    first_bytes = sizes.cumsum() - sizes
    first_rows = heights.cumsum() - heights
    cut_tiles = first_bytes.searchsorted(bounds, side="right") - 1
    cuts = (
        first_rows[cut_tiles]
        + (np.array(bounds, dtype=np.int64) - first_bytes[cut_tiles]) * heights[cut_tiles] // sizes[cut_tiles]
    )
    rows = np.union1d(first_rows, cuts)
    origins = first_rows.searchsorted(rows, side="right") - 1
    starts, strides, _, widths = tiles[origins].T
    starts = starts + (rows - first_rows[origins]) * strides
    parts = np.column_stack([starts, strides, np.diff(rows, append=heights.sum()), widths])
    return np.split(parts, rows.searchsorted(cuts))


class TileRun(NamedTuple):
    """Tiles whose messages follow each other from `position`. The messages from `sources` are added to their values."""

    tiles: IntArray
    position: int
    sources: Sequence[int] = ()


class PaddedIndices(NamedTuple):
    """Indices with which PyTorch's operations treat all tiles as whole ones, by repeating their last row and column."""

    table: Tensor  # a part of `TileBatch.table`
    rows: Tensor
    columns: Tensor
    header: Tensor  # the offsets of the unit and the scales in the message
    first_code: Tensor
    row_bytes: Tensor
    pairs: Tensor  # the offset of each byte in a row of codes
    high: Tensor  # the factor of each byte's second code: 16, or 0 if there is none
    shifts: Tensor  # from its byte to the first and the second code


class TileBatch:
    """The tiles of one call of `encode` or `decode`.

    Attributes
    ----------
    table : Tensor
        The tiles, each followed by the position of its message, and by those of its sources or -1.
    """

    def __init__(self, runs: Sequence[TileRun], device: torch.device) -> None:
        max_sources = max(len(run.sources) for run in runs)
        tables = []
        for tiles, position, sources in runs:
            sizes = message_bytes(tiles)
            positions = np.add.outer(sizes.cumsum() - sizes, [position, *sources])
            missing_sources = np.full((len(tiles), max_sources - len(sources)), -1)
            tables.append(np.hstack([tiles, positions, missing_sources]))
        self.table = to_device(torch.from_numpy(np.vstack(tables)).contiguous(), device)

    @cached_property
    def paddings(self) -> list[PaddedIndices]:
        """The indices for `operations`, in parts. As bytes, they take 3 % of the memory of whole tiles."""
        sources = max(self.table.shape[1] - FIRST_SOURCE_COLUMN, 1)
        return [_build_padded_indices(part) for part in torch.split(self.table, max(MAX_PADDED_TILES // sources, 1))]


def _build_padded_indices(table: Tensor) -> PaddedIndices:
    heights, widths = table[:, 2:POSITION_COLUMN].byte().split(1, dim=1)
    steps = torch.arange(TILE_SIDE, dtype=torch.uint8, device=table.device)
    rows = steps.minimum(heights - 1)
    row_bytes = (widths + 1) // 2
    pairs = steps[: TILE_SIDE // 2].minimum(row_bytes - 1)
    has_second = (2 * pairs + 1 < widths).byte()
    columns = torch.stack([2 * pairs, 2 * pairs + has_second], dim=2).flatten(1)
    scales = torch.cat([columns, widths + rows, widths + heights + rows], dim=1)
    return PaddedIndices(
        table=table,
        rows=rows[:, :, None],
        columns=columns[:, None],
        header=torch.cat([steps[:UNIT_BYTES].expand(len(rows), -1), UNIT_BYTES + scales], dim=1),
        first_code=(UNIT_BYTES + widths + 2 * heights)[:, None],
        row_bytes=row_bytes[:, None],
        pairs=pairs[:, None],
        high=16 * has_second[:, None],
        shifts=(columns % 2 * 4).view(-1, 1, TILE_SIDE // 2, 2),
    )
