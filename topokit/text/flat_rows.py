"""Keep all cells of a long table in one array, so that it can be read by column without a list for each row."""

from __future__ import annotations

import csv
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, repeat
from typing import NamedTuple, TypeAlias, overload

import numpy as np
from numpy.typing import NDArray

from topokit.text.cells import Row, Table, TableLines, clean_table_lines

Cells: TypeAlias = NDArray[np.object_]  # strings


@dataclass(frozen=True, eq=False)
class FlatRows(Sequence[Row]):
    """Rows, of which the k-th begins in line ``lines[k]``, and has ``sizes[k]`` of the `cells` from ``starts[k]`` on.

    Examples
    --------
    >>> rows = FlatRows.of([(1, ["a", "b", "7"]), (3, ["b", "c"])])
    >>> rows[1], rows.column(2).tolist()
    ((3, ['b', 'c']), ['7', ''])
    """

    cells: Cells
    lines: NDArray[np.int64]
    starts: NDArray[np.int64]
    sizes: NDArray[np.int64]

    @classmethod
    def of(cls, rows: Sequence[Row]) -> FlatRows:
        """Convert a list of rows."""
        cells = np.fromiter(chain.from_iterable([cells for _, cells in rows]), object)
        lines = np.array([line for line, _ in rows], dtype=np.int64)
        sizes = np.array([len(cells) for _, cells in rows], dtype=np.int64)
        return cls(cells, lines, np.cumsum(sizes) - sizes, sizes)

    def __len__(self) -> int:
        """Return the number of rows."""
        return len(self.lines)

    @overload
    def __getitem__(self, which: int) -> Row: ...

    @overload
    def __getitem__(self, which: slice | NDArray[np.bool_]) -> FlatRows: ...

    def __getitem__(self, which: int | slice | NDArray[np.bool_]) -> Row | FlatRows:
        """Return one row, or several."""
        if isinstance(which, slice | np.ndarray):
            return FlatRows(self.cells, self.lines[which], self.starts[which], self.sizes[which])
        start = self.starts[which]
        return int(self.lines[which]), self.cells[start : start + self.sizes[which]].tolist()

    def column(self, position: int) -> Cells:
        """Return the cell at one position of each row. It is empty in a row that is too short."""
        cells = self.cells.take(self.starts + position, mode="clip")
        cells[self.sizes <= position] = ""
        return cells

    def last_cells(self) -> Cells:
        """Return the last cell of each row."""
        return self.cells[self.starts + self.sizes - 1]


class FlatTable(NamedTuple):
    """A `Table` with `FlatRows`."""

    rows: FlatRows
    separator: str
    notes: list[str]
    header_rows: int | None = None

    @classmethod
    def of(cls, table: Table) -> FlatTable:
        """Convert a table."""
        return cls(FlatRows.of(table.rows), table.separator, table.notes, table.header_rows)

    def as_table(self) -> Table:
        """Convert the rows to lists."""
        cells = self.rows.cells.tolist()
        places = zip(self.rows.lines.tolist(), self.rows.starts.tolist(), self.rows.sizes.tolist(), strict=True)
        rows = [(line, cells[start : start + size]) for line, start, size in places]
        return Table(rows, self.separator, self.notes, self.header_rows)


def read_flat_table(text: str) -> FlatTable:
    """Read the same rows as `read_table`."""
    cleaned = clean_table_lines(text)
    if not _can_split_at_once(cleaned):
        return FlatTable.of(cleaned.split())
    separator = cleaned.separator
    lines = list(map(str.rstrip, cleaned.lines, repeat(separator + " ")))
    joined = separator.join(lines)
    cells = joined.split(separator)
    if " " in joined:
        cells = list(map(str.strip, cells))
    sizes = np.fromiter(map(str.count, lines, repeat(separator)), np.int64) + 1
    rows = FlatRows(np.fromiter(cells, object), np.arange(len(lines)) + 1, np.cumsum(sizes) - sizes, sizes)
    return FlatTable(rows[np.fromiter(map(bool, lines), bool)], separator, cleaned.notes)


def _can_split_at_once(table: TableLines) -> bool:
    """Return whether each separator ends a cell, and no other white space than spaces can surround one."""
    text = "".join(table.lines).replace(table.separator, ",")
    is_short = max(map(len, table.lines)) <= csv.field_size_limit()
    return table.separator != " " and '"' not in text and text.isprintable() and is_short


def is_among(cells: Cells, words: set[str]) -> NDArray[np.bool_]:
    """Return for each cell whether it is one of the words. `numpy.isin` would compare it with each of them."""
    if not words:
        return np.zeros(len(cells), dtype=bool)
    return np.fromiter(map(words.__contains__, cells), bool)
