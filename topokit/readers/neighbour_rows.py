"""Recognise files with one row of neighbours per node, as METIS writes them. Their rows can pass for edges."""

from __future__ import annotations

from collections.abc import Sequence

import networkx as nx

from topokit.text.files import Row

MAX_ROWS_ALIKE_BY_CHANCE = 5  # so few edges with integer weights can also be valid rows of neighbours
MAX_CELLS_OF_COUNTS = 3  # nodes, edges, and METIS' code of the format


def diagnose_neighbour_rows(rows: Sequence[Row]) -> str | None:
    """Describe a table whose k-th row has the neighbours of node k, unless it also makes sense as a list of edges.

    Such rows list each link at both ends, or agree with the counts of nodes and edges in a line above them.

    Examples
    --------
    >>> diagnose_neighbour_rows([(1, ["2"]), (2, ["1", "3"]), (3, ["2"])])[:49]
    'each line lists the neighbours of one node (1 to '
    """
    if len(rows) < 3:
        return None
    line, counts = rows[0]
    if len(counts) <= MAX_CELLS_OF_COUNTS and counts[0] == str(len(rows) - 1):
        cause = _describe_rows(rows[1:], counts[1:2], f"delete the counts in line {line}, ")
        if cause is not None:
            return cause
    return _describe_rows(rows, [], "")


def _describe_rows(rows: Sequence[Row], stated_edges: list[str], first_advice: str) -> str | None:
    table = [cells for _, cells in rows]
    nodes = len(table)
    entries = sum(map(len, table))
    for first in (0, 1):
        has_own_numbers = all(cells[0] == str(node) for node, cells in enumerate(table, first))
        links = entries - nodes if has_own_numbers else entries
        is_symmetric = _lists_links_at_both_ends(table, first)
        has_stated_size = links > nodes and stated_edges == [str(links)]
        if not (is_symmetric or has_stated_size) or not _has_distinct_nodes(table, first):
            continue
        if entries == nodes**2 or _may_be_edges(table, has_stated_size):
            return None
        advice = first_advice
        if not has_own_numbers:
            example = " ".join([str(first), *table[0][:8]])
            if len(table[0]) > 8:
                example += " ..."
            advice += f"begin each line with its node, as in {example!r}, "
        advice += "use spaces, and save the file as .adjlist"
        if not is_symmetric:
            advice += " (for one-way links, pass --directed)"
        return (
            f"each line lists the neighbours of one node ({first} to {first + nodes - 1}), and not an edge; {advice}; "
            "if the lines are edges after all, name their columns with --header"
        )
    return None


def _is_node(cell: str, first: int, nodes: int) -> bool:
    return cell.isdecimal() and first <= float(cell) < first + nodes  # `int` refuses thousands of digits


def _lists_links_at_both_ends(table: list[list[str]], first: int) -> bool:
    return all(
        _is_node(cell, first, len(table)) and str(node) in table[int(cell) - first]
        for node, cells in enumerate(table, first)
        for cell in cells
    )


def _has_distinct_nodes(table: list[list[str]], first: int) -> bool:
    return all(len({cell for cell in cells if _is_node(cell, first, len(table))}) == len(cells) for cells in table)


def _may_be_edges(table: list[list[str]], has_stated_size: bool) -> bool:
    """Return whether the rows are also the edges of a connected graph, as those of a triangle are."""
    widths = set(map(len, table))
    if len(table) <= MAX_ROWS_ALIKE_BY_CHANCE:
        has_width_of_edges = widths <= {2, 3}
    else:
        has_width_of_edges = widths == {2} and not has_stated_size
    return has_width_of_edges and nx.is_connected(nx.Graph([(cells[0], cells[1]) for cells in table]))
