"""Read and validate the weights on the edges of a user's graph."""

from __future__ import annotations

from contextlib import suppress
from fractions import Fraction
from math import isfinite
from typing import Any

import networkx as nx

from topokit.errors import GraphError
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.links import WeightedEdges
from topokit.graphs.message_lists import messages_of
from topokit.kinds.kind import matrix_of_entries
from topokit.kinds.rounding import detect_mixing, repair_if_sums_differ
from topokit.matrix import MixingMatrix
from topokit.registry import weighting

MatrixEntries = dict[tuple[int, int], Fraction | float]  # weights by receiver and sender

FLOAT_TOLERANCE = 1e-9  # tolerance for the row and column sums of float weights
MAX_EXACT_DENOMINATOR = 1 << 20  # floats that are multiples of 1 / MAX_EXACT_DENOMINATOR are treated as exact


def _parse_weight(value: Any, source: int, target: int) -> Fraction | float:
    """Parse one weight. Fractions, integers and multiples of 1 / MAX_EXACT_DENOMINATOR are exact; others are floats."""
    if isinstance(value, tuple):  # see `GraphBuilder`
        raise GraphError(
            f"the edge {source} -> {target} has several weights; keep one, or choose a rule such as metropolis"
        )
    with suppress(TypeError, ValueError, ZeroDivisionError, OverflowError):
        exact = isinstance(value, Fraction | int) or (isinstance(value, str) and "/" in value)
        number = Fraction(value) if exact else float(value)
        if isfinite(number):
            if number * MAX_EXACT_DENOMINATOR % 1 == 0:
                return Fraction(number)
            return number
    raise GraphError(f"the weight of the edge {source} -> {target} is {value!r}, which is not a finite number")


@weighting(
    "given",
    summary="the weights stored on the graph's edges, after validation",
    source="the user's graph",
    sparse=True,
    scope="round",
)
def given_weights(graph: GraphLike, attribute: str = "weight") -> MixingMatrix:
    """Read the weights from an edge attribute and check their sums.

    A self-loop holds the self weight. For a node without a self-loop, the self weight fills the row up to 1. Sums
    that are off by rounding are repaired, and the `note` of the result says so. If only the columns sum to 1, as in
    push-sum, or only the rows, the graph must include its self weights.

    Parameters
    ----------
    graph : networkx.Graph or networkx.DiGraph
        Connected, nodes 0 to n - 1. The weight of an edge u -> v is the weight of u's value in the next value of v.
    attribute : str, default "weight"
        Name of the attribute: numbers, or fractions as text (``"1/3"``).

    Returns
    -------
    MixingMatrix
        The matrix is exact if every weight is a fraction, an integer, or a float that is a multiple of 2^-20, such as
        0.25.

    Raises
    ------
    GraphError
        If a weight is missing, not a number or not finite; if the weights do not sum to 1; or if the graph is not
        connected or not simple. Also if the graph is a sparse matrix: pass that to `topokit.design_matrix` instead.

    Examples
    --------
    >>> import networkx as nx
    >>> graph = nx.Graph([(0, 1, {"weight": "1/3"})])
    >>> print(*given_weights(graph).fractions())
    2/3 1/3 1/3 2/3
    """
    if not isinstance(graph, nx.Graph):
        raise GraphError(
            f"given weights are read from the edge attribute {attribute!r} of a networkx graph, but this graph is "
            "a sparse array; pass a sparse array of weights to topokit.design_matrix instead"
        )
    nodes = messages_of(graph, "given", directed=True, loops=True).nodes
    return matrix_of_edges(nodes, list(graph.edges(data=attribute)), graph.is_directed(), attribute)


def matrix_of_edges(nodes: int, edges: WeightedEdges, directed: bool, attribute: str = "weight") -> MixingMatrix:
    """Build the matrix of `given_weights` from edges that need not connect the nodes."""
    entries: MatrixEntries = {}
    for u, v, value in edges:
        if value is None:
            raise GraphError(f"the edge from node {u} to node {v} has no {attribute!r}; every edge needs one")
        weight = _parse_weight(value, u, v)
        if entries.setdefault((v, u), weight) != weight:
            raise GraphError(f"the edge from node {u} to node {v} is given twice, with different weights")
        if not directed:
            entries[u, v] = entries[v, u]
    tolerance: float = 0
    if not all(isinstance(w, Fraction) for w in entries.values()):
        tolerance = FLOAT_TOLERANCE
        entries = {key: float(w) for key, w in entries.items()}
    row_sums = _sum_along_axis(nodes, entries, axis=0)
    self_weights = {(i, i): 1 - total for i, total in enumerate(row_sums) if abs(1 - total) > tolerance}
    all_entries = self_weights | entries  # a given self weight takes precedence
    matrix = _matrix_without_zeros(nodes, all_entries)
    repaired_matrix = repair_if_sums_differ(matrix, "doubly-stochastic")
    if repaired_matrix is not matrix:
        return repaired_matrix
    fault = _describe_wrong_sum(nodes, all_entries, tolerance)
    if fault is None:
        return matrix
    if not directed:
        raise GraphError(fault)
    one_sided = _row_or_column_stochastic_matrix(nodes, entries)
    if one_sided is None:
        raise GraphError(f"{fault}; if only the columns should (push-sum) or only the rows, list all self weights too")
    return one_sided


def _row_or_column_stochastic_matrix(nodes: int, entries: MatrixEntries) -> MixingMatrix | None:
    """Return the matrix if its rows or its columns sum to 1. Filling up the rows would make any values pass."""
    idle_nodes = set(range(nodes)).difference(*entries)
    matrix = _matrix_without_zeros(nodes, entries | {(i, i): Fraction(1) for i in idle_nodes})
    mixing = detect_mixing([matrix])
    if mixing is None:
        return None
    return repair_if_sums_differ(matrix, mixing)


def _matrix_without_zeros(nodes: int, entries: MatrixEntries) -> MixingMatrix:
    return matrix_of_entries(nodes, {key: w for key, w in entries.items() if w != 0})


def _describe_wrong_sum(nodes: int, entries: MatrixEntries, tolerance: float) -> str | None:
    for axis, (line, meaning) in enumerate((("row", "what it receives"), ("column", "what it sends"))):
        for i, total in enumerate(_sum_along_axis(nodes, entries, axis)):
            if abs(float(total - 1)) > tolerance:
                return f"the {line} of node {i} ({meaning}) sums to {total}; every row and column must sum to 1"
    return None


def _sum_along_axis(nodes: int, entries: MatrixEntries, axis: int) -> list[Fraction | float]:
    """Sum the entries of every row (axis 0) or column (axis 1)."""
    sums: list[Fraction | float] = [Fraction(0)] * nodes
    for key, w in entries.items():
        sums[key[axis]] += w
    return sums
