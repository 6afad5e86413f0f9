"""Find a weighting by its name, which may be a user's function, or its ``package.module:function``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from inspect import signature
from typing import Any, cast

import networkx as nx
from scipy import sparse

import topokit.weights  # noqa: F401  # fills the registry
from topokit.building.find_topology import IMPORT_PATH_PATTERN, name_of
from topokit.errors import GraphError, InputError, prefixing_errors
from topokit.kinds import Mixing
from topokit.kinds.kind import found_value, is_matrix, rounds_of
from topokit.kinds.rounding import detect_mixing, undo_rounding
from topokit.matrix import Graph, MixingMatrix
from topokit.registry import WEIGHTS, Weighting, WeightsLike
from topokit.schedule.arguments import is_weighting_name
from topokit.system.own_code import import_object, is_function

ROUNDING_TOLERANCE = 1e-12
EXPECTED_MATRIX_MESSAGE = (
    "expected an n x n matrix, in which W[i, j] is the weight that node i gives to the value from node j"
)


def find_weighting(weights: WeightsLike) -> Weighting:
    """Return the weighting that a user passed. This may import a module, so `weights` must not come from a file.

    Examples
    --------
    >>> import numpy as np
    >>> def lazy(graph):
    ...     return np.eye(len(graph)) - nx.laplacian_matrix(graph) / 4
    >>> find_weighting("metropolis").name, find_weighting(lazy).name
    ('metropolis-hastings', 'lazy')
    >>> print(*find_weighting(lazy).build(nx.path_graph(2)).fractions())
    3/4 1/4 1/4 3/4
    """
    if isinstance(weights, Weighting):
        return weights
    if isinstance(weights, str) and ":" not in weights:
        return WEIGHTS[weights]
    if isinstance(weights, str):
        if not IMPORT_PATH_PATTERN.fullmatch(weights):
            raise InputError(
                f"unknown weighting {weights!r}; a weighting takes no parameters, and a function of your own is named "
                "package.module:function"
            )
        name = weights
        function = import_object(weights, "the weighting")
    elif is_function(weights):
        name = _name_of_function(weights)
        function = weights
    else:
        advice = ""
        if is_matrix(weights):
            advice = "; a matrix is a schedule, so pass it instead of the graph"
        raise InputError(
            f"weights must be the name of a weighting, or a function from a networkx graph to a matrix; got "
            f"{type(weights).__name__}{advice}"
        )
    registered = next((entry for entry in WEIGHTS.values() if entry.build is function), None)
    return registered or _weighting_from_function(name, function)


def as_weighting_list(weights: WeightsLike | Iterable[WeightsLike | None] | None) -> list[WeightsLike | None]:
    """Return one or several weightings as a list. Different functions of the same name get numbers.

    Examples
    --------
    >>> first, second, third = as_weighting_list(["sdp", lambda graph: None, lambda graph: None])
    >>> first, second.name, third.name
    ('sdp', 'lambda 1', 'lambda 2')
    """
    if isinstance(weights, str) or not isinstance(weights, Iterable):
        return [weights]
    if sparse.issparse(weights) or getattr(weights, "ndim", 1) > 1:  # `find_weighting` refuses a matrix
        return [cast(WeightsLike, weights)]
    given = list(weights)
    functions = {id(each): find_weighting(each) for each in given if each is not None and is_function(each)}
    totals = Counter(weighting.name for weighting in functions.values())
    numbers: Counter[str] = Counter()
    for key, weighting in functions.items():
        if totals[weighting.name] > 1:
            numbers[weighting.name] += 1
            functions[key] = replace(weighting, name=f"{weighting.name} {numbers[weighting.name]}")
    return [functions.get(id(each), each) for each in given]


def name_of_weighting(weights: WeightsLike) -> str:
    """Return a name as the user typed it, or the name of a function."""
    if isinstance(weights, str):
        return weights
    return find_weighting(weights).name


def _name_of_function(function: Callable[..., Any]) -> str:
    """Return the name that a schedule records. It differs from all registered names, which imply known weights."""
    name = name_of(function)
    return f"own {name}" if is_weighting_name(name) else name


def _weighting_from_function(name: str, function: Callable[..., Any]) -> Weighting:
    _check_signature(name, function)

    def build(graph: Graph) -> MixingMatrix:
        return _validate_user_matrix(name, function(_copy_with_sorted_nodes(graph)), graph)

    return Weighting(name, summary="", source=name, build=build, exact=False, is_own=True)


def _check_signature(name: str, function: Callable[..., Any]) -> None:
    try:
        with suppress(ValueError):  # a compiled function may have no signature
            signature(function).bind("graph")
    except TypeError:
        raise InputError(
            f"the weighting {name} must be a function whose only required argument is a networkx graph; give other "
            "parameters a default, or set them with functools.partial"
        ) from None


def _copy_with_sorted_nodes(graph: Graph) -> Graph:
    """Copy a graph with its nodes in the order 0 to n - 1, because networkx's matrices follow a graph's order."""
    copy: Graph = nx.DiGraph() if graph.is_directed() else nx.Graph()
    copy.add_nodes_from(sorted(graph.nodes(data=True), key=lambda node: node[0]))
    copy.add_edges_from((u, v, data) for u, v, data in graph.edges(data=True) if u != v)
    return copy


def _repair_rounding_errors(computed: MixingMatrix, mixing: Mixing) -> MixingMatrix:
    """Repair the sums. Unlike typed numbers, computed ones always have rounding errors, which need no note."""
    repaired = undo_rounding(computed, mixing)
    change = abs(repaired.to_csr() - computed.to_csr()).max()
    if change < ROUNDING_TOLERANCE:
        return replace(repaired, note="")
    return repaired


def _validate_user_matrix(name: str, result: Any, graph: Graph) -> MixingMatrix:
    """Read a function's result like a given matrix, and check that it has weights only on the graph's edges."""
    if result is None or isinstance(result, nx.Graph) or not is_matrix(result):
        raise InputError(f"the weighting {name} returned {found_value(result)}; {EXPECTED_MATRIX_MESSAGE}")
    with prefixing_errors(f"the weighting {name}"):
        (matrix,) = rounds_of([result])
    if matrix.nodes != len(graph):
        raise GraphError(f"the weighting {name} returned a matrix for {matrix.nodes} nodes, but got {len(graph)} nodes")
    mixing = detect_mixing([matrix])
    if mixing is None:
        sums = matrix.to_csr().sum(axis=1)
        worst = int(abs(sums - 1).argmax())
        raise GraphError(
            f"the weighting {name} returned a matrix in which neither the rows nor the columns sum to 1: the row of "
            f"node {worst} sums to {sums[worst]:.6g}; the diagonal must hold the weight that each node keeps"
        )
    # This also drops the tiny weights that solvers leave where there is no edge.
    matrix = _repair_rounding_errors(matrix, mixing)
    for target, source, weight in zip(matrix.target.tolist(), matrix.source.tolist(), matrix.weight, strict=True):
        if target != source and not graph.has_edge(source, target):
            advice = ""
            if graph.has_edge(target, source):
                advice = "; W[i, j] belongs to the edge from j to i, so transpose the matrix"
            raise GraphError(
                f"the weighting {name} returned W[{target}, {source}] = {weight:.6g}, but the graph has no edge from "
                f"node {source} to node {target}{advice}"
            )
    return matrix
