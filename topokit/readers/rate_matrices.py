"""Read a matrix of rates, with one row for each sender, as the list of its cells."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from topokit.errors import InputError, count
from topokit.readers.matrix_files import (
    BINARY_READERS,
    find_named_matrix_rows,
    read_matrices,
    read_table_or_nested_list,
    split_matrix_table,
)
from topokit.readers.rates import RateCell
from topokit.text.cells import Table
from topokit.text.columns import PERCENT_PATTERN, RATE_ROLES, parse_heading
from topokit.text.files import MISSING_VALUE_WORDS, decode_text
from topokit.text.frames import is_default_index, is_frame, table_of_frame

SQUARE_MATRIX_ADVICE = (
    "one role in --header needs a square matrix, with the same names for its rows and columns, or with none; for a "
    "list of links, name every column, as in source,target,delivery"
)


class RateMatrix(NamedTuple):
    """The nodes, which are a range if they have no names, and the filled cells outside the diagonal."""

    nodes: list[str] | range
    cells: list[RateCell]


def is_rate_matrix_header(header: str | None) -> bool:
    """Return whether ``--header`` has only one role, delivery or loss, which then applies to all cells."""
    if header is None or "," in header or "=" in header:
        return False
    return parse_heading(header.strip(), RATE_ROLES).role in RATE_ROLES


def read_rate_matrix(what: Any, header: str, suffix: str = "") -> RateMatrix:
    """Read an array, a frame, or the bytes of a file with this `suffix`."""
    table = _matrix_to_table(what, suffix)
    nodes: list[str] | range
    named = find_named_matrix_rows(table.rows)
    if named:
        nodes = [cells[0] for _, cells in named]
        rows = [cells[1:] for _, cells in named]
    else:
        _, header_row, below = split_matrix_table(table)
        rows = [cells for _, cells in below]
        nodes = header_row[1] if header_row else range(len(rows))
    width = max(map(len, rows), default=0)
    has_one_node_per_row = len(set(nodes) - {""}) == len(rows)
    # Rows with names may all end in empty cells, which were dropped.
    if not has_one_node_per_row or width > len(rows) or (width < len(rows) and not named):
        raise InputError(f"found {count(len(rows), 'row')} of {count(width, 'cell')}; {SQUARE_MATRIX_ADVICE}")
    column = parse_heading(header.strip(), RATE_ROLES)
    if named:
        _, header_cells = table.rows[-len(rows) - 1]
        if PERCENT_PATTERN.search(header_cells[0]):  # the corner of the table may give the unit
            column = column._replace(unit="%")
    rate_cells = []
    for u, row in zip(nodes, rows, strict=True):
        for k, v in enumerate(nodes[: len(row)]):
            if u != v and row[k] and row[k].lower() not in MISSING_VALUE_WORDS:
                rate_cells.append(RateCell(u, v, [column._replace(cells=row)], k, f"row {u}, column {v}"))
    return RateMatrix(nodes, rate_cells)


def _matrix_to_table(what: Any, suffix: str) -> Table:
    if isinstance(what, bytes):
        if suffix not in BINARY_READERS:
            return read_table_or_nested_list(decode_text(what))
        rounds = read_matrices(what, suffix).rounds
        what = rounds[0] if len(rounds) == 1 else rounds
    if is_frame(what) and not (is_default_index(what.index) and is_default_index(what.columns)):
        return table_of_frame(what)
    cells: Any = what
    if sparse.issparse(what):
        cells = cells.toarray()
    matrix = np.asarray(cells, dtype=np.object_)
    if matrix.ndim != 2:
        raise InputError(SQUARE_MATRIX_ADVICE)
    rows = [(line, list(map(str, row))) for line, row in enumerate(matrix, 1)]
    return Table(rows, ",", [], header_rows=0)
