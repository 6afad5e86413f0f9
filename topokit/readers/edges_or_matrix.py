"""Tell a table of edges from a matrix. Without headings for the nodes or names for the rows, its shape decides."""

from __future__ import annotations

import numpy as np

from topokit.errors import GraphError
from topokit.readers.edge_rows import TIME_ROLES, has_attribute_dict
from topokit.readers.edge_tables import find_edge_headings, is_one_simulator_trace
from topokit.readers.link_lines import has_signs_between_nodes
from topokit.readers.matrix_files import find_named_matrix_rows, split_matrix_table
from topokit.text.cells import Row, Table
from topokit.text.columns import find_header, format_header_option
from topokit.text.files import read_number
from topokit.text.pairs import ENDPOINT_ROLES, UNAMBIGUOUS_SOURCE_HEADINGS, is_edge_header

EDGES_OR_MATRIX_ADVICE = (
    "for edges, pass --header source,target,weight; for a matrix, name its rows and columns, or save it as .npy"
)


def has_edge_header(table: Table) -> bool:
    """Return whether headings, arrows or the ONE simulator's events show that a table has edges."""
    if is_one_simulator_trace(table.rows) or has_signs_between_nodes(table.rows):
        return True
    columns = find_edge_headings(table)
    if any(column.heading.lower() in UNAMBIGUOUS_SOURCE_HEADINGS or column.role in TIME_ROLES for column in columns):
        return True
    # Other headings, such as u and v, may also be the names of the nodes above a mixing matrix.
    ends = [k for k, column in enumerate(columns) if column.role in ENDPOINT_ROLES]
    _, _, rows = find_header(table, is_edge_header)
    return bool(ends) and not _begins_with_weights([(line, cells[min(ends) :]) for line, cells in rows[:1000]])


def is_clearly_edge_list(table: Table) -> bool:
    """Return whether the first rows of a table can only be edges, and not matrices."""
    if find_named_matrix_rows(table.rows):
        return _may_be_frame_of_edges(table.rows)
    if has_edge_header(table):
        return True
    _, _, rows = split_matrix_table(table)
    body = rows or table.rows
    if any(len(cells) > 3 and not has_attribute_dict(cells) for _, cells in body):
        return _has_column_of_names(body)
    # With no other nodes than 0 and 1, the rows may be small matrices.
    ends = {read_number(cell) for _, cells in body for cell in cells[:2]}
    return not (ends <= {0, 1} or _begins_with_weights(body) or _has_percent_or_negative_weights(body))


def _may_be_frame_of_edges(rows: list[Row]) -> bool:
    """Return whether a square that pandas has numbered may be two edges, or three with weights."""
    (_, header), *below = rows
    if header not in (["", "0", "1"], ["", "0", "1", "2"]) or any(len(cells) != len(header) for _, cells in below):
        return False
    square = [cells[1:] for _, cells in below]
    ends = {cell for row in square for cell in row[:2]}
    are_names = all(cell.isdecimal() or cell[:1].isalpha() for cell in ends) and not ends <= {"0", "1"}
    has_zero_diagonal = all(read_number(row[k]) == 0 for k, row in enumerate(square))
    is_symmetric = len(square) == 3 and square == list(map(list, zip(*square, strict=True)))
    return are_names and all(row[0] != row[1] for row in square) and not (has_zero_diagonal or is_symmetric)


def _has_column_of_names(rows: list[Row]) -> bool:
    """Return whether a table has too many rows for a matrix, and words beside the first column in all of them."""
    width = max(len(cells) for _, cells in rows)
    return len(rows) > width and all(None in map(read_number, cells[1:]) for _, cells in rows)


def is_matrix(table: Table) -> bool:
    """Return whether a table is a matrix and not a list of edges. Raise `GraphError` if it could be either."""
    if find_named_matrix_rows(table.rows):
        if _may_be_frame_of_edges(table.rows):
            roles = ["-", "source", "target", "weight"][: len(table.rows)]
            raise GraphError(
                f"the rows could be a matrix or edges; for edges, pass {format_header_option(roles)}, and for a "
                "matrix, save it as .npy"
            )
        return True
    if has_edge_header(table):
        return False
    _, header, rows = split_matrix_table(table)
    return _begins_with_weights(rows) or _is_adjacency_matrix(rows, has_header=header is not None)


def _begins_with_weights(rows: list[Row]) -> bool:
    """Return whether the first two columns hold weights, where a list of edges has the names of nodes."""
    ends = [read_number(cell) for cell in {cell for _, cells in rows for cell in cells[:2]}]
    numbers = [end for end in ends if end is not None]
    return any(0 < end < 1 for end in numbers) and 2 * len(numbers) > len(ends)


def _has_percent_or_negative_weights(rows: list[Row]) -> bool:
    """Return whether the first two columns hold percentages, or negative numbers in rows that sum to 1."""
    ends = [cell for _, cells in rows for cell in cells[:2]]
    if any(cell.endswith("%") for cell in ends):
        return True
    sums = (sum(read_number(cell) or 0 for cell in cells) for _, cells in rows)
    return any(cell.startswith("-") for cell in ends) and all(0.98 < total < 1.02 for total in sums)


def _is_adjacency_matrix(rows: list[Row], has_header: bool) -> bool:
    """Return whether the rows are an adjacency matrix. Raise `GraphError` if they could also be three edges."""
    if len(rows) < 3 or any(len(cells) != len(rows) for _, cells in rows):
        return False
    matrix = np.array([[read_number(cell) for cell in cells] for _, cells in rows], dtype=np.float64)
    is_symmetric = (matrix == matrix.T).all()
    has_zero_diagonal = not matrix.diagonal().any()
    if not (is_symmetric or has_zero_diagonal or np.isin(matrix, (0, 1)).all()):
        return False
    if has_header and len(rows) == 3 and not has_zero_diagonal:
        return False
    if len(rows) == 3 and not (is_symmetric and has_zero_diagonal):
        raise GraphError(f"these numbers could be a 3 x 3 matrix or three edges; {EDGES_OR_MATRIX_ADVICE}")
    return True
