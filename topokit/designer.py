"""Create a mixing schedule, with its provenance, from a topology name, a graph or a matrix."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse

from topokit import __version__
from topokit.compat import moved_names
from topokit.errors import GraphError, InputError, by_name
from topokit.graphs.adjacency import GraphLike, asymmetric_pair, pattern_of
from topokit.graphs.edge_weights import is_weighted, warn
from topokit.graphs.files import relabel
from topokit.kinds import Cyclic, Kind, Trees
from topokit.matrix import MatrixLike, MixingMatrix
from topokit.network import Network
from topokit.registry import WEIGHTS, Weighting
from topokit.schedule import Schedule
from topokit.search import in_words
from topokit.topologies.own import find_topology
from topokit.weights.optimal.period import period_weights
from topokit.weights.smallest_slem import check_option_names, refuse_unknown_options

__all__ = ["ScheduleLike", "as_schedule", "design", "design_graph", "design_matrix"]  # noqa: F822

Seed = int | np.random.Generator

__getattr__ = moved_names(__name__, {"ScheduleLike": "topokit.names", "as_schedule": "topokit.names"})


def design(
    topology: str | GraphLike,
    nodes: int | None = None,
    *,
    weights: str | None = None,
    weight_options: Mapping[str, Any] | None = None,
    seed: Seed | None = None,
    **parameters: Any,
) -> Schedule:
    """Create the schedule of a named topology, including all claims that can be computed within seconds.

    Parameters
    ----------
    topology : str or graph
        A name from `topokit.registry.TOPOLOGIES`, one with a number such as ``"base-3"``, or your own
        ``"package.module:function"``. A registered name may include parameters, as in ``"ring-lattice:degree=4"``. A
        graph is passed to `design_graph`.
    nodes : int
        Number of nodes. It is optional for a graph.
    weights : str, optional
        A name from `topokit.registry.WEIGHTS`, for topologies that are graphs; each topology has its own default.
    weight_options : mapping, optional
        Options for optimal weights: ``time_limit``, ``width``, ``upper``, ``self_loops``, ``method`` and ``progress``;
        see `topokit.weights.optimal.optimal_weights`. With the options ``network`` and ``message_bytes``, the weights
        minimise the time to consensus on that network; see `topokit.weights.optimal.network_weights`.
    seed : int or numpy.random.Generator, optional
        Seed for random topologies; other topologies ignore it. Only an integer seed is recorded in the file, so that
        the graph can be reproduced. Schedules with random rounds require an integer.
    **parameters
        Parameters of the topology.

    Raises
    ------
    InputError
        If a name or a parameter is unknown or missing, or `weights` is passed for a topology that defines its own.
    GraphError
        If the topology does not exist for this number of nodes, or the graph cannot be given these weights.

    Examples
    --------
    >>> schedule = design("one-peer-exponential", 8)
    >>> schedule.period, schedule.claims.exact_averaging
    (3, True)
    >>> design("ring", 5, weights="uniform").round(0).fractions()[0]
    Fraction(1, 3)
    """
    if not isinstance(topology, str):
        _check_graph(topology, nodes, parameters)
        return design_graph(topology, weights, weight_options=weight_options)
    entry, preset = find_topology(topology)
    if nodes is None:
        raise InputError(f"{topology} is a topology: specify the number of nodes, for instance nodes=8")
    try:
        size = operator.index(nodes)
    except TypeError:
        raise InputError(f"the number of nodes must be an integer, got {nodes!r}") from None
    if twice := sorted(set(preset) & set(parameters)):
        raise InputError(
            f"the name {topology} already sets {twice[0]} = {preset[twice[0]]}: omit the parameter, or use the "
            f"topology {entry.name}"
        )
    # Defaults are included, so that the schedule file records them.
    arguments = entry.arguments({**preset, **parameters}, seed)
    entry.require(size, **arguments)
    provenance: dict[str, Any] = {"topology": entry.label(arguments), "parameters": _recorded(arguments)}
    if "seed" in arguments:
        provenance["seed"] = None if isinstance(arguments["seed"], np.random.Generator) else arguments["seed"]
    provenance |= _labels(arguments.get("graph"))
    built = entry.build(size, **arguments) if entry.edges is None else entry.adjacency(size, **arguments)
    if isinstance(built, (nx.Graph, sparse.sparray)):
        default = entry.weights or "metropolis-hastings"
        if default == "metropolis-hastings" and isinstance(built, nx.DiGraph):
            default = "balanced"
        rule = WEIGHTS[weights or default]
        provenance |= _notes(built, rule.name, is_chosen=weights is not None)
        return _weighted(built, rule, weight_options, provenance)
    if entry.takes_graph:
        provenance |= _notes(arguments["graph"], entry.name, is_chosen=False)
    if isinstance(built, MixingMatrix | np.ndarray):
        built = [built]
    kind = built if isinstance(built, Kind) else Cyclic(built)
    if weights is not None:
        kind = _reweighted(kind, topology, WEIGHTS[weights], weight_options, provenance)
    return Schedule.of(kind, provenance=_signed({**provenance, **kind.remarks}))


def _check_graph(graph: Any, nodes: int | None, parameters: Mapping[str, Any]) -> None:
    """Check the arguments of `design` if the first one is not a name."""
    if not isinstance(graph, nx.Graph) and not isinstance(graph, sparse.sparray | sparse.spmatrix):
        raise InputError(
            f"expected the name of a topology or a graph, as in design('ring', 8), got {type(graph).__name__}; "
            "topokit.as_schedule converts matrices and files, and topokit.recommend chooses a topology"
        )
    if parameters:
        raise InputError(f"a graph has no parameters, got {next(iter(parameters))!r}")
    size = len(graph) if isinstance(graph, nx.Graph) else pattern_of(graph).shape[0]
    if nodes not in (None, size):
        raise InputError(f"the graph has {size} nodes, but the argument nodes is {nodes!r}; omit it")


def _reweighted(
    kind: Kind, topology: str, rule: Weighting, options: Mapping[str, Any] | None, provenance: dict[str, Any]
) -> Cyclic:
    """Optimise the weights of all rounds in a period, keeping their edges. Raise if the topology forbids that."""
    refusal = f"{topology} does not accept weights (got {rule.name}): its construction fixes the weights"
    if isinstance(kind, Trees) or not isinstance(kind, Cyclic) or kind.copies > 1 or kind.mixing != "doubly-stochastic":
        raise InputError(refusal)
    if rule.optimise is None or rule.name == "sdp":  # the weights of a period are not a semidefinite program
        raise InputError(
            f"{refusal}; only the weights 'fmmc' and 'fdla' can be used, which keep the edges and optimise the whole "
            "period"
        )
    wanted = dict(options or {})
    check_option_names(wanted)
    refuse_unknown_options(wanted, {"time_limit", "progress"}, f"the weights of a period such as {topology}")
    found = period_weights(
        kind.rounds,
        nonnegative=rule.name != "fdla",
        time_limit=wanted.get("time_limit"),
        progress=in_words(wanted.get("progress"), "contraction per period {:.6g}"),
    )
    provenance["weights"] = rule.name
    provenance["optimality"] = found.provenance()
    return Cyclic(found.rounds)


def design_graph(
    graph: GraphLike,
    weights: str | None = None,
    *,
    weight_options: Mapping[str, Any] | None = None,
    name: str | None = None,
) -> Schedule:
    """Create a schedule that repeats one round on a graph. Raises the same errors as `design`.

    Parameters
    ----------
    graph : networkx.Graph, networkx.DiGraph or SciPy sparse array, shape (n, n)
        A connected graph, whose nodes may have any names. In a directed graph, an edge u -> v means that u sends to v.
        An adjacency matrix describes an undirected graph if its sparsity pattern is symmetric; otherwise a nonzero A[u,
        v] means that u sends to v. Its values are ignored. With an adjacency matrix, a graph of a million nodes takes
        only seconds. The node attribute ``label`` is stored in the provenance as ``labels``.
    weights : str, optional
        A name from `topokit.registry.WEIGHTS`; by default ``"metropolis-hastings"``, and for directed graphs
        ``"balanced"``. Only ``"given"`` uses the graph's own edge weights. Otherwise `Schedule.notes` says that they
        were ignored, and the default also issues an `EdgeWeightsWarning`.
    weight_options : mapping, optional
        Options for optimal weights; see `design`.
    name : str, optional
        Name of the topology. Default: the name of the graph, or ``"graph"``.

    Examples
    --------
    >>> design_graph(nx.petersen_graph()).name
    'Petersen Graph-10'
    >>> triangle = sparse.csr_array(np.ones((3, 3)) - np.eye(3))
    >>> design_graph(triangle, "uniform", name="triangle").claims.exact_averaging
    True
    """
    rule = WEIGHTS[weights or ("balanced" if _is_directed(graph) else "metropolis-hastings")]
    title = graph.name if isinstance(graph, nx.Graph) else ""
    provenance = {"topology": name or str(title or "graph"), **_notes(graph, rule.name, is_chosen=weights is not None)}
    if isinstance(graph, nx.Graph) and set(graph) != set(range(len(graph))):
        graph = relabel(graph)
    return _weighted(graph, rule, weight_options, provenance | _labels(graph))


def _weighted(
    graph: GraphLike, rule: Weighting, options: Mapping[str, Any] | None, provenance: dict[str, Any]
) -> Schedule:
    """Apply a weighting to a graph, and return the schedule. An optimality proof is stored in the provenance."""
    provenance["weights"] = rule.name
    if not rule.sparse and not isinstance(graph, nx.Graph):
        graph = nx.from_scipy_sparse_array(graph, create_using=nx.DiGraph if _is_directed(graph) else nx.Graph)
    check_option_names(options or {})
    if rule.optimise is None and options:
        raise InputError(
            f"{next(iter(options))} applies only to optimal weights ('fdla', 'fmmc', 'auto', 'sdp'), not to {rule.name}"
        )
    try:
        if rule.optimise is None:
            matrix = rule.build(graph)
        else:
            found = rule.optimise(graph, **(options or {}))
            matrix = found.matrix
            provenance["optimality"] = found.provenance()
    except GraphError as error:
        raise GraphError(by_name(str(error), provenance.get("labels"))) from None
    schedule = Schedule.cyclic([matrix], mixing=rule.mixing, provenance=_signed(provenance))
    if schedule.claims.symmetric and (schedule.claims.period_contraction or 0) > 1 + 1e-9:
        raise GraphError(
            f"with the weights {rule.name}, every round multiplies errors by "
            f"{schedule.claims.period_contraction:.4g}; mixing weights must be fractions of 1; latencies and "
            "bandwidths belong in a links file (--links)"
        )
    return schedule


def design_matrix(matrix: MatrixLike, *, name: str = "matrix") -> Schedule:
    """Create a schedule that repeats a mixing matrix of your own.

    Parameters
    ----------
    matrix : MixingMatrix, ndarray or SciPy sparse array, shape (n, n)
        Rows and columns sum to one; W[i, j] is the weight node i gives to what it receives from j.

    Raises
    ------
    InputError
        If the matrix is not square or not finite.
    ScheduleError
        If it is not doubly stochastic or not connected.

    Examples
    --------
    >>> design_matrix(np.full((4, 4), 0.25)).claims.exact_averaging
    True
    """
    provenance = _signed({"topology": name, "weights": "given"})
    return Schedule.cyclic([matrix], provenance=provenance)


def was_interrupted(schedule: Schedule) -> bool:
    """Return whether Ctrl-C interrupted the search or optimisation that produced a schedule."""
    return "interrupt" in (schedule.provenance.get(part, {}).get("stopped") for part in ("optimality", "search"))


def finished(schedule: Schedule) -> Schedule:
    """Return a schedule, or raise `KeyboardInterrupt` if Ctrl-C cut its design short."""
    if was_interrupted(schedule):
        raise KeyboardInterrupt
    return schedule


def _is_directed(graph: GraphLike) -> bool:
    if isinstance(graph, nx.Graph):
        return graph.is_directed()
    return asymmetric_pair(pattern_of(graph)) is not None


def _labels(graph: object) -> dict[str, Any]:
    """Return the node names of a user's graph as a provenance entry, so that they survive the numbering."""
    labels: dict[Any, Any] = dict(graph.nodes(data="label")) if isinstance(graph, nx.Graph) else {}
    if all(label is None for label in labels.values()):
        return {}
    given = [node if label is None else label for node, label in sorted(labels.items())]
    return {"labels": [label if isinstance(label, int) else str(label) for label in given]}


def _notes(graph: object, rule: str, *, is_chosen: bool) -> dict[str, Any]:
    """Return a provenance entry if `rule` replaces a graph's edge weights. Also warn, unless the caller chose it."""
    if rule == "given" or not is_weighted(graph):
        return {}
    note = f"the values on the graph's edges were ignored, and {rule} weights were computed"
    if not isinstance(graph, nx.Graph):
        note += "; to use the values as mixing weights, pass the matrix to topokit.design_matrix"
    elif rule in WEIGHTS:
        note += (
            '; pass --weights given (in Python, weights="given") to use the values as mixing weights, or --links if '
            "they are latencies or bandwidths"
        )
    if not is_chosen:
        warn(note)
    return {"notes": [note]}


def _recorded(arguments: Mapping[str, Any]) -> dict[str, Any]:
    def plain(value: Any) -> Any:
        if isinstance(value, nx.Graph):
            return str(value.name or "graph")
        if isinstance(value, Network | Path):
            return "network"  # the trees' certificate stores the full network
        return list(value) if isinstance(value, tuple) else value

    return {name: plain(value) for name, value in arguments.items() if name != "seed" and value is not None}


def _signed(provenance: dict[str, Any]) -> dict[str, Any]:
    return {**provenance, "topokit": __version__}
