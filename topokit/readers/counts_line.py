"""Recognise the counts of nodes and edges that many formats put above a list of edges."""

from __future__ import annotations

from collections.abc import Sequence

from topokit.errors import GraphError, count
from topokit.node_names import canonical_name, name_as_integer
from topokit.text.cells import Row

COUNTS_OR_EDGE_ADVICE = (
    "if it holds counts, delete it; if it is an edge, add a header with the columns source and target"
)


def drop_counts_line(rows: list[Row], notes: list[str]) -> list[Row]:
    """Remove a first line such as ``nodes``, ``nodes edges`` or ``nodes nodes edges`` that counts the rows below.

    Raise `GraphError` if it may as well be an edge.

    Examples
    --------
    >>> drop_counts_line([(1, ["3", "2"]), (2, ["a", "b"]), (3, ["b", "c"])], notes=[])
    [(2, ['a', 'b']), (3, ['b', 'c'])]
    """
    (line, cells), *edges = rows
    numbers = [number for number in map(name_as_integer, cells) if number is not None and number >= 0]
    if not edges or len(numbers) != len(cells) or len(cells) > 3:
        return rows
    pairs = {frozenset(map(canonical_name, pair)) for pair in {tuple(row[:2]) for _, row in edges}}
    names = frozenset().union(*pairs)
    if len(numbers) == 1:  # as DecentralizePy writes it
        if numbers[0] != len(names):
            raise GraphError(f"line {line}: {cells[0]} is not an edge, nor the number of nodes, which is {len(names)}")
        return edges
    repeats_nodes = len(numbers) == 3 and numbers[0] == numbers[1]  # rows, columns and entries, as in MatrixMarket
    counts = numbers[1:] if repeats_nodes else numbers[:2]
    # A file may list both directions of an edge.
    if all(sorted(counts) != sorted((len(names), size)) for size in (len(edges), len(pairs))):
        return rows
    if _may_be_edge(numbers, edges, names):
        raise GraphError(
            f"line {line}: {' '.join(cells)} may count the nodes and edges, or be an edge; {COUNTS_OR_EDGE_ADVICE}"
        )
    notes.append(
        f"line {line} was read as the counts of {count(len(names), 'node')} and "
        f"{count(sum(counts) - len(names), 'edge')}, not as an edge; if it is an edge, add a header with the "
        "columns source and target"
    )
    return edges


def _may_be_edge(numbers: Sequence[int], edges: list[Row], names: frozenset[str]) -> bool:
    """Return whether a row is as long as an edge, is not the only loop, and leaves no gap in the nodes' numbers."""
    u, v = numbers[:2]
    if all(len(row) != len(numbers) for _, row in edges):
        return False
    if u == v and all(len(set(row[:2])) > 1 for _, row in edges):
        return False
    new_nodes = {node for node in (u, v) if str(node) not in names}
    return len(new_nodes) < 2 and all(str(node - 1) in names for node in new_nodes)
