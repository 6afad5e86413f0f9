"""Recognise the counts of nodes and edges that many formats put above a list of edges."""

from __future__ import annotations

from collections.abc import Sequence

from topokit.errors import GraphError, count
from topokit.node_names import name_as_integer
from topokit.text.files import Row

COUNTS_OR_EDGE_ADVICE = (
    "if it holds counts, delete it; if it is an edge, add a header with the columns source and target"
)


def drop_counts_line(rows: list[Row], notes: list[str]) -> list[Row]:
    """Remove a first line such as ``nodes``, ``nodes edges`` or ``nodes nodes edges``, and add a note on it.

    A line that may equally well be an edge is kept with a note, or refused if it would add a node.

    Examples
    --------
    >>> drop_counts_line([(1, ["3", "2"]), (2, ["a", "b"]), (3, ["b", "c"])], notes=[])
    [(2, ['a', 'b']), (3, ['b', 'c'])]
    """
    (line, cells), *edges = rows
    numbers = [number for number in map(name_as_integer, cells) if number is not None and number >= 0]
    if not edges or len(numbers) != len(cells) or len(cells) > 3:
        return rows
    names = {name for _, row in edges for name in _endpoint_names(row)}
    if len(numbers) == 1:  # as DecentralizePy writes it
        if numbers[0] != len(names):
            raise GraphError(f"line {line}: {cells[0]} is not an edge, nor the number of nodes, which is {len(names)}")
        return edges
    repeats_nodes = len(numbers) == 3 and numbers[0] == numbers[1]  # rows, columns and entries, as in MatrixMarket
    counts = numbers[1:] if repeats_nodes else numbers[:2]
    edge_counts = (len(edges), _count_distinct_edges(edges))
    counts_match = any(sorted(counts) == sorted((len(names), size)) for size in edge_counts)
    if counts_match and _cannot_be_edge(cells, edges, names):
        notes.append(
            f"line {line} was read as the counts of {count(len(names), 'node')} and "
            f"{count(sum(counts) - len(names), 'edge')}, not as an edge; if it is an edge, add a header with the "
            "columns source and target"
        )
        return edges
    adds_a_node = not names.issuperset(_endpoint_names(cells))
    if counts_match and adds_a_node:  # the two readings differ even in the number of nodes
        raise GraphError(
            f"line {line}: {' '.join(cells)} may count the nodes and edges, or be an edge; {COUNTS_OR_EDGE_ADVICE}"
        )
    _refuse_matrix_size_line(line, numbers, edges)
    if counts_match or _counts_nearly_match(counts, len(names), edge_counts):
        notes.append(
            f"line {line}: {' '.join(cells)} was read as an edge, but may count the nodes and edges; "
            f"{COUNTS_OR_EDGE_ADVICE}"
        )
    return rows


def _count_distinct_edges(edges: list[Row]) -> int:
    """Count the edges without their direction, because a file may list both directions of an edge."""
    return len({frozenset(_endpoint_names(row)) for _, row in edges})


def _refuse_matrix_size_line(line: int, numbers: list[int], rows: list[Row]) -> None:
    size = len(rows)
    if numbers == [size, size] and size > 2 and all(len(row) == size for _, row in rows):
        raise GraphError(f"line {line} gives the size of the matrix below it; delete that line")


def _counts_nearly_match(counts: list[int], nodes: int, edge_counts: tuple[int, int]) -> bool:
    """Return whether the counts would fit, but for nodes without edges, or edges that were added or deleted since."""
    stated_nodes, stated_edges = counts
    if stated_nodes == nodes:
        return stated_edges >= nodes - 1  # enough to connect the nodes
    return stated_nodes > nodes and stated_edges in edge_counts


def _endpoint_names(cells: Sequence[str]) -> list[str]:
    """Return the two nodes of an edge, with one spelling for each number."""
    names = []
    for cell in cells[:2]:
        number = name_as_integer(cell)
        names.append(cell if number is None else str(number))
    return names


def _cannot_be_edge(cells: Sequence[str], edges: list[Row], names: set[str]) -> bool:
    """Return whether a row differs from all edges in its width or as a loop, or leaves a gap in the nodes' numbers."""
    u, v = _endpoint_names(cells)
    if all(len(row) != len(cells) for _, row in edges):
        return True
    if u == v and all(len(set(row[:2])) > 1 for _, row in edges):  # it would be the only self-loop
        return True
    new_nodes = {u, v} - names
    return len(new_nodes) == 2 or any(str(int(name) - 1) not in names for name in new_nodes)
