"""Find a weighting by its name, or wrap a user's function: prepare its graphs, and check its result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from inspect import signature
from numbers import Integral
from typing import Any, cast

import networkx as nx
import numpy as np
from scipy import sparse

import topokit.weights  # noqa: F401  # fills the registry
from topokit.building.find_topology import IMPORT_PATH_PATTERN, name_of
from topokit.errors import GraphError, InputError, prefixing_errors, warn_user
from topokit.graphs.attributes import all_attributes, graph_attributes, is_weighted, keep_edge_attributes
from topokit.graphs.links import Links, WeightedEdges, as_networkx
from topokit.kinds import Mixing
from topokit.kinds.kind import found_value, is_matrix, rounds_of
from topokit.kinds.rounding import detect_mixing, undo_rounding
from topokit.matrix import Graph, MixingMatrix
from topokit.node_names import name_as_integer
from topokit.registry import WEIGHTS, Weighting, WeightsLike
from topokit.schedule.origin import BLEND_SUFFIX
from topokit.system.integers import to_python_number
from topokit.system.own_code import diverting_prints, import_object, is_function
from topokit.weights.given import matrix_of_edges

ROUNDING_TOLERANCE = 1e-12
EXPECTED_MATRIX_MESSAGE = (
    "expected an n x n matrix, in which W[i, j] is the weight that node i gives to the value from node j, a "
    "dictionary {(u, v): weight}, or a graph with mixing weights in the edge attribute 'weight'"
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
        _refuse_name_of_blend(weights)
        return _with_spelling(WEIGHTS[weights], weights)
    if isinstance(weights, str):
        if not IMPORT_PATH_PATTERN.fullmatch(weights):
            raise InputError(
                f"unknown weighting {weights!r}; a weighting takes no parameters, and a function of your own is named "
                "package.module:function"
            )
        name = weights
        with diverting_prints():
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
    if registered is None:
        return _weighting_from_function(name, function)
    return _with_spelling(registered, weights) if isinstance(weights, str) else registered


def _refuse_name_of_blend(name: str) -> None:
    """Refuse a name such as laplacian+metropolis, which reports print for the result of `add_edges`."""
    if name.endswith(BLEND_SUFFIX) and not WEIGHTS.knows(name):
        raise InputError(
            f"the weights {name!r} cannot be chosen by name; such a blend is the default of --add-edges, so omit "
            "--weights there (in Python, weights=), and save the schedule to use it again; otherwise, pass one "
            "weighting, such as laplacian, fmmc or metropolis"
        )


def _with_spelling(rule: Weighting, text: str) -> Weighting:
    return rule if text == rule.name else replace(rule, spelling=text)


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


def choose_weighting(
    weights: WeightsLike | None, seed: int | np.random.Generator | None = None, all_seeds: Collection[int] = ()
) -> Weighting | None:
    """Turn the argument ``weights`` into the object that is passed on. None stands for the default.

    A user's function gets the `seed`, which later calls do not change. Callers pass 0 if the user has chosen no seed,
    so 0 leaves the function's own default. If that default is among `all_seeds` of a comparison, 0 replaces it, or one
    draw would count twice.

    Examples
    --------
    >>> choose_weighting(lambda graph, seed: None, 3).seed, choose_weighting("sdp", 3).seed
    (3, None)
    """
    if weights is None:
        return None
    rule = find_weighting(weights)
    if seed is None or not rule.takes_seed:
        return rule
    chosen = to_python_number(seed)
    if not chosen and rule.seed not in all_seeds:
        chosen = rule.seed
    return replace(rule, build=partial(rule.build, seed=chosen), takes_seed=False, seed=chosen)


def record_weighting(provenance: dict[str, Any], rule: Weighting) -> None:
    """Add a weighting's name to a provenance, and the seed of a user's function."""
    provenance["weights"] = rule.name
    seed = rule.seed if isinstance(rule.seed, int) else None
    if rule.is_own:
        provenance["weights_seed"] = seed
    if rule.seed is not None:  # the schedule is one of several draws, even if its graph is fixed
        provenance.setdefault("seed", seed)


def _name_of_function(function: Callable[..., Any]) -> str:
    """Return the name that a schedule records. It differs from all registered names, which imply known weights."""
    name = name_of(function)
    return f"own {name}" if WEIGHTS.knows(name) else name


def _weighting_from_function(name: str, function: Callable[..., Any]) -> Weighting:
    default_seed = _default_seed(function)
    defaults = {} if default_seed is None else {"seed": default_seed}
    _check_signature(name, function, defaults)

    def build(graph: Graph, **keywords: Any) -> MixingMatrix:
        with diverting_prints():
            result = function(graph_for_function(graph), **(defaults | keywords))
        return _validate_user_matrix(name, result, graph)

    return Weighting(
        name,
        summary="",
        source=name,
        build=build,
        exact=False,
        is_own=True,
        takes_seed=bool(defaults),
        seed=default_seed,
    )


def _default_seed(function: Callable[..., Any]) -> Any:
    """Return the seed that a function gets unless the user chooses one, or None if it takes none."""
    if isinstance(function, partial) and "seed" in function.keywords:  # the user has fixed the draw
        return None
    try:
        parameter = signature(function).parameters["seed"]
    except (KeyError, TypeError, ValueError):
        return None
    if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
        return None
    if parameter.default is None or parameter.default is parameter.empty:
        return 0  # all ranks must draw the same weights
    return parameter.default


def _check_signature(name: str, function: Callable[..., Any], keywords: Mapping[str, Any]) -> None:
    try:
        with suppress(ValueError):  # a compiled function may have no signature
            signature(function).bind("graph", **keywords)
    except TypeError:
        raise InputError(
            f"the weighting {name} must be a function whose only required argument is a networkx graph; give other "
            "parameters a default, or set them with functools.partial"
        ) from None


def _read_result(name: str, result: Any, graph: Graph) -> MixingMatrix:
    """Convert a matrix, a dictionary by edge or a weighted graph."""
    with prefixing_errors(f"the weighting {name}"):
        if isinstance(result, nx.Graph):
            if is_weighted(result) or nx.is_empty(result):
                edges: WeightedEdges = list(result.edges(data="weight"))
                return _matrix_of_returned_edges(edges, len(graph), result.is_directed())
        elif isinstance(result, Mapping) and not sparse.issparse(result):  # SciPy's DOK arrays are dictionaries
            if all(isinstance(edge, tuple) and len(edge) == 2 for edge in result):
                if not graph.is_directed():
                    result = {(v, u): weight for (u, v), weight in result.items()} | dict(result)
                edges = [(u, v, weight) for (u, v), weight in result.items()]
                return _matrix_of_returned_edges(edges, len(graph), directed=True)
        elif result is not None and is_matrix(result):
            (matrix,) = rounds_of([result])
            return matrix
    raise InputError(f"the weighting {name} returned {found_value(result)}; {EXPECTED_MATRIX_MESSAGE}")


def _matrix_of_returned_edges(edges: WeightedEdges, nodes: int, directed: bool) -> MixingMatrix:
    for edge in edges:
        for node in edge[:2]:
            if not isinstance(node, Integral) or not 0 <= int(node) < nodes:
                raise GraphError(f"its result has the node {node!r}; use the numbers 0 to {nodes - 1}, not the labels")
    return matrix_of_edges(nodes, edges, directed)


def _repair_rounding_errors(computed: MixingMatrix, mixing: Mixing) -> MixingMatrix:
    """Repair the sums. Unlike typed numbers, computed ones always have rounding errors, which need no note."""
    repaired = undo_rounding(computed, mixing)
    change = abs(repaired.to_csr() - computed.to_csr()).max()
    if change < ROUNDING_TOLERANCE:
        return replace(repaired, note="")
    return repaired


def _validate_user_matrix(name: str, result: Any, graph: Graph) -> MixingMatrix:
    """Read a function's result like a given matrix, and check that it has weights only on the graph's edges."""
    matrix = _read_result(name, result, graph)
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
                if isinstance(result, Mapping | nx.Graph) and not sparse.issparse(result):
                    advice = "; the edge (u, v) goes from u to v, so reverse it"
            raise GraphError(
                f"the weighting {name} returned W[{target}, {source}] = {weight:.6g}, but the graph has no edge from "
                f"node {source} to node {target}{advice}"
            )
    return matrix


def graph_for_function(graph: Graph) -> Graph:
    """Copy a graph with all its attributes, with a ``label`` for each node, and without self-loops.

    Examples
    --------
    >>> list(graph_for_function(nx.Graph([(1, 0)])).nodes(data="label"))
    [(0, 0), (1, 1)]
    """
    copy: Graph = nx.DiGraph() if graph.is_directed() else nx.Graph()
    copy.graph.update(graph_attributes(graph))
    # The nodes are sorted, because networkx's matrices follow a graph's order.
    copy.add_nodes_from((node, {"label": node} | all_attributes(graph.nodes[node])) for node in sorted(graph))
    copy.add_edges_from((u, v, all_attributes(data)) for u, v, data in graph.edges(data=True) if u != v)
    return copy


def graphs_of_rounds(links: Links) -> Iterator[Graph]:
    """Yield the graph of each round, which has all nodes, and may be disconnected."""
    assert isinstance(links.graph, nx.Graph)
    attributes = links.round_attributes
    originals = iter(attributes.graphs() if attributes else ())
    for edges in links.rounds:
        graph: Graph = nx.DiGraph() if links.directed else nx.Graph()
        graph.add_nodes_from(links.graph.nodes(data=True))
        for u, v, weight in edges:
            if weight is None:
                graph.add_edge(u, v)
            else:
                graph.add_edge(u, v, weight=weight)
        if attributes:
            _copy_attributes(next(originals), graph, attributes.number)
        yield graph


def _copy_attributes(original: Graph, graph: Graph, number: Mapping[Hashable, int]) -> None:
    graph.graph.update(original.graph)
    for name, data in original.nodes(data=True):
        if name in number:  # a node has the same label in all rounds
            graph.nodes[number[name]].update({key: value for key, value in data.items() if key != "label"})
    if graph.is_directed() and not original.is_directed():
        original = original.to_directed(as_view=True)
    keep_edge_attributes(graph, ((number.get(u), number.get(v), data) for u, v, data in original.edges(data=True)))


def with_attributes_of_links(subgraph: Graph, links: Links) -> Graph:
    """Copy a graph that has some of the links, and give it their attributes and those of their nodes."""
    given = graph_for_function(as_networkx(links.graph))
    graph = subgraph.copy()
    graph.graph.update(given.graph)
    graph.add_nodes_from(given.nodes(data=True))
    graph.add_edges_from((u, v, given.edges[u, v]) for u, v in subgraph.edges)
    if links.round_attributes:  # the links of all rounds were merged
        number = links.round_attributes.number
        listed = (edge for original in links.round_attributes.graphs() for edge in original.edges(data=True))
        keep_edge_attributes(graph, ((number.get(u), number.get(v), data) for u, v, data in listed))
    return graph


def warn_of_changes(weighting: str, graph: Graph) -> None:
    """Warn if a function gets other node numbers than the user's, or loses self-loops.

    The texts name no node, so that they are shown once, even if the function gets several graphs.
    """
    for node, data in graph.nodes(data=True):
        attribute = "alias" if name_as_integer(data.get("label", node)) is None else "label"
        if name_as_integer(data.get(attribute, node)) not in (None, node):
            warn_user(
                f"the weighting {weighting} gets the nodes renumbered from 0 to n - 1; to look up a node by your own "
                f"number, use graph.nodes[node][{attribute!r}]"
            )
            break
    if nx.number_of_selfloops(graph):
        warn_of_self_loops(weighting)


def warn_of_self_loops(weighting: str) -> None:
    """Say that a function does not get the self-loops of the user's graph."""
    warn_user(f"the weighting {weighting} gets the graph without its self-loops, so degrees do not count them")
