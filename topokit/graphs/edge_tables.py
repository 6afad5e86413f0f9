"""Tell a table of edges from a matrix, and find the meaning of its columns."""

from __future__ import annotations

import re
from typing import NamedTuple

import numpy as np

from topokit.errors import GraphError
from topokit.files import MISSING, Row, Table, read_number
from topokit.graphs import matrix_files
from topokit.graphs.matrix_files import NUMBER

SOURCE_NAMES = {"source", "from", "src"}
TARGET_NAMES = {"target", "to", "dst"}
ONE_WAY = [("sender", "receiver"), ("sender", "recipient")]
# A row with such a pair is a header, unless an edge uses one of the names as a node.
HEADERS = [*ONE_WAY, ("host", "peer"), ("node1", "node2"), ("u", "v")]
CLOCKS = {  # the names of the column that says when an edge exists; a unit may follow, as in "time (s)"
    "round": re.compile(r"(round|step|iteration|slot|snapshot|time[ _]?(step|slot))s?([ _](id|index|number))?"),
    "time": re.compile(r"(t|times?|time[ _]?stamp|date([ _]?time)?|day|epoch)([ _](m?s|sec|utc)| ?[(\[].*)?"),
}
INTERVAL = (re.compile(r"(t_?|time_)?(start|begin|onset).*"), re.compile(r"(t_?|time_)?(end|stop|terminus|duration).*"))
MEASURED = {"bandwidth", "capacity", "delay", "latency", "rtt"}  # edge attributes that are not mixing weights
CHOOSE = "for edges, add the header source,target,weight; for a matrix, name its rows and columns, or save it as .npy"


class Header(NamedTuple):
    """The columns of a table of edges."""

    first: int  # the index of the first row that holds an edge
    columns: list[str]  # in lower case; those with a meaning are "source", "target", and a key of `CLOCKS`
    one_way: bool = False  # whether the names of the columns imply a direction

    @property
    def clock(self) -> str | None:
        """The column that says when an edge exists, if there is one."""
        return next((name for name in CLOCKS if name in self.columns), None)


def find_header(rows: list[Row]) -> Header | None:
    """Find the header among the first five rows.

    Examples
    --------
    >>> find_header([(1, ["Step", "receiver", "sender"]), (2, ["0", "a", "b"])])
    Header(first=1, columns=['round', 'target', 'source'], one_way=True)
    """
    for first, (_, cells) in enumerate(rows[:5], 1):
        names = [cell.lower() for cell in cells]
        if ends := _ends(names, rows[: first - 1] + rows[first:]):
            meanings = dict(zip(ends, ("source", "target"), strict=True))
            names = [meanings.get(name) or _clock(name) or name for name in names]
            columns = [name if names.index(name) == k else f"column {k + 1}" for k, name in enumerate(names)]
            return Header(first, columns, ends in ONE_WAY)
    return None


def table_with_header(text: str) -> Table:
    """Read a table. NumPy writes a header as a comment, which counts if it names rounds or a direction."""
    table = matrix_files.table_of(text)
    if not text.startswith("#") or not table.rows or find_header(table.rows):
        return table
    names = re.findall(r"\w+", text.partition("\n")[0])
    rows = [(1, names), *table.rows]
    header = find_header(rows)
    # A title such as "# round robin pairs" also has three words, so the nodes' columns need known names.
    is_known = any(name.lower() in (*SOURCE_NAMES, "sender", "i", "u") for name in names)
    if header and (header.clock or header.one_way) and is_known and len(names) == len(table.rows[0][1]):
        return table._replace(rows=rows)
    return table


def _clock(name: str) -> str | None:
    return next((clock for clock, pattern in CLOCKS.items() if pattern.fullmatch(name)), None)


def _ends(names: list[str], other_rows: list[Row]) -> tuple[str, ...] | None:
    """Return the names of the source and target columns, or None if the row is not a header."""
    ends = tuple(next((name for name in names if name in known), "") for known in (SOURCE_NAMES, TARGET_NAMES))
    if all(ends):
        return ends
    pairs: list[tuple[str, ...]] = [pair for pair in HEADERS if set(pair) <= set(names)]
    others = tuple(name for name in names if not _clock(name))
    if len(names) == 3 and len(set(others)) == len(others) == 2 and not _clock(names[1]):  # t,i,j, but not s,t,w
        pairs.append(others)
    if not pairs or not other_rows or any(map(NUMBER.fullmatch, names)):
        return None
    are_nodes = any(cell.lower() in pairs[0] for _, cells in other_rows for cell in cells)
    return None if are_nodes else pairs[0]


def header_of(table: Table, notes: list[str]) -> Header:
    """Return the columns of a table of edges, with or without a header. Doubts are appended to `notes`."""
    header = find_header(table.rows)
    if header is None:
        return Header(0, _unnamed_columns(table, notes))
    if header.first > 1:
        notes.append(f"the lines above the header in line {table.rows[header.first - 1][0]} were skipped")
    return header


def _unnamed_columns(table: Table, notes: list[str]) -> list[str]:
    """Return the meaning of the columns of a table without a header."""
    line, cells = table.rows[0]
    nodes = {cell for _, row in table.rows[1:] for cell in row[:2]}
    if nodes and len(cells) > 1 and nodes.isdisjoint(cells[:2]) and not any(map(NUMBER.fullmatch, cells)):
        if len(cells) > 2:
            raise GraphError(
                f"line {line}: the columns are {', '.join(cells)}; name the two node columns 'source' and 'target'"
            )
        notes.append(
            f"line {line}: if {' and '.join(cells)} are column headers and not nodes, rename them to source and target"
        )
    if table.separator == "|":  # in CAIDA's files, the further columns (relationship and data source) are not weights
        return ["source", "target"]
    if len(cells) > 3 and not cells[2].startswith("{"):
        raise GraphError(f"line {line}: {len(cells)} columns without a header; {CHOOSE}")
    if all(row[2:] and row[2][:1].isalpha() and row[2].lower() not in MISSING for _, row in table.rows):
        raise GraphError(
            f"column 3 holds text, such as {cells[2][:40]!r}; remove it, or add the header source,target "
            "or round,source,target"
        )
    return ["source", "target", "weight"]


def has_one_way_links(rows: list[Row], header: Header) -> bool:
    """Return whether some link lacks its reverse, with the same weight and in the same round."""
    edges = (dict(zip(header.columns, cells, strict=False)) for _, cells in rows)
    links = {tuple(map(edge.get, ("source", "target", "weight", header.clock or "round"))) for edge in edges}
    return any((v, u, weight, when) not in links for u, v, weight, when in links)


def doubt_about_rounds(rows: list[Row], header: Header) -> str | None:
    """Describe a column that may say when the edges exist but was not read so, if there is one."""
    if not header.clock and all(any(map(bound.fullmatch, header.columns)) for bound in INTERVAL):
        return "intervals are not read; give each link one row for each round, with a column 'round'"
    if header.first or "weight" not in header.columns:
        return None
    if len(rows) < 4 or any(len(cells) != 3 for _, cells in rows):
        return None
    first, second, third = zip(*(cells for _, cells in rows), strict=True)
    # Weights would seldom have the same values as nodes, and yet never equal the node beside them.
    are_nodes = 2 * len(set(second) & set(third)) >= len(set(third)) > 2 and all(map(str.__ne__, second, third))
    if are_nodes and _counts_up(first):
        return "column 1 may hold rounds; if so, add the header round,source,target"
    if _counts_up(third):
        return "column 3 may hold rounds; if so, add the header source,target,round"
    return None


def _counts_up(cells: tuple[str, ...]) -> bool:
    numbers = [number for number in map(read_number, cells) if number is not None and number % 1 == 0]
    return len(numbers) == len(cells) and numbers[0] < numbers[-1] and numbers == sorted(numbers)


def lists_edges(rows: list[Row]) -> bool:
    """Return whether the first rows of a table can only be edges, and neither matrices nor measured links."""
    if matrix_files.named_rows(rows):
        return False
    header = find_header(rows)
    if header is not None and not _may_be_weights(rows, header):
        return header.clock is not None or not MEASURED & set(header.columns)
    body = matrix_files.split_header(rows)[1] or rows
    is_narrow = all(len(cells) <= 3 or cells[2].startswith("{") for _, cells in body)
    # With no other nodes than 0 and 1, the rows may be small matrices.
    ends = {read_number(cell) for _, cells in body for cell in cells[:2]}
    return is_narrow and not ends <= {0, 1} and not _begins_with_weights(body) and not _has_unusual_weights(body)


def _has_unusual_weights(rows: list[Row]) -> bool:
    """Return whether the first two columns hold percentages, or negative numbers in rows that sum to 1."""
    ends = [cell for _, cells in rows for cell in cells[:2]]
    if any(cell.endswith("%") for cell in ends):
        return True
    sums = (sum(read_number(cell) or 0 for cell in cells) for _, cells in rows)
    return any(cell.startswith("-") for cell in ends) and all(0.98 < total < 1.02 for total in sums)


def _may_be_weights(rows: list[Row], header: Header) -> bool:
    """Return whether the columns of nodes hold weights, as in a matrix whose nodes are named u and v."""
    if SOURCE_NAMES & {cell.lower() for cell in rows[header.first - 1][1]}:
        return False
    ends = [header.columns.index(name) for name in ("source", "target")]
    return _begins_with_weights(
        [(line, [cells[k] for k in ends if k < len(cells)]) for line, cells in rows[header.first :]]
    )


def is_matrix(table: Table) -> bool:
    """Return whether a table is a matrix and not a list of edges. Raise `GraphError` if it could be either."""
    if matrix_files.named_rows(table.rows):
        return True
    header = find_header(table.rows)
    if header is not None and header.clock and not _may_be_weights(table.rows[:20], header):
        return False
    above, rows = matrix_files.split_header(table.rows)
    if not rows or any(SOURCE_NAMES & {cell.lower() for cell in cells} for _, cells in above):
        return False
    return _begins_with_weights(rows) or _is_adjacency_matrix(rows, has_header=bool(above))


def _begins_with_weights(rows: list[Row]) -> bool:
    """Return whether the first two columns hold weights, where a list of edges has the names of nodes."""
    ends = [read_number(cell) for cell in {cell for _, cells in rows for cell in cells[:2]}]
    numbers = [end for end in ends if end is not None]
    return any(0 < end < 1 for end in numbers) and 2 * len(numbers) > len(ends)


def _is_adjacency_matrix(rows: list[Row], has_header: bool) -> bool:
    """Return whether the rows are an adjacency matrix. Raise `GraphError` if they could also be three edges."""
    if len(rows) < 3 or any(len(cells) != len(rows) for _, cells in rows):
        return False
    matrix = np.array([[read_number(cell) for cell in cells] for _, cells in rows], dtype=np.float64)
    symmetric, hollow = (matrix == matrix.T).all(), not matrix.diagonal().any()
    if not (symmetric or hollow or np.isin(matrix, (0, 1)).all()) or (has_header and len(rows) == 3 and not hollow):
        return False
    if len(rows) == 3 and not (symmetric and hollow):
        raise GraphError(f"these numbers could be a 3 x 3 matrix or three edges; {CHOOSE}")
    return True
