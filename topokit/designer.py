"""Create a mixing schedule, with its provenance, from a topology name, a graph or a matrix."""

from __future__ import annotations

import operator
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeGuard, Unpack

import networkx as nx
import numpy as np
from scipy import sparse

from topokit import __version__
from topokit.compat import moved_names
from topokit.convergence.failures import warning_on_weights
from topokit.errors import GraphError, InputError, by_name, count, warn_of
from topokit.facts import Facts, read_facts
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.edge_weights import is_weighted, warn
from topokit.graphs.links import Links
from topokit.graphs.messages import require_connected
from topokit.graphs.sketch import graph_provenance, positions_of
from topokit.graphs.strays import advice_on_strays
from topokit.inputs import Inputs, Keywords
from topokit.kinds import Cyclic, Kind, Mixing, Trees
from topokit.kinds.failing import Failing
from topokit.kinds.faults import first_fault
from topokit.kinds.kind import rounds_of
from topokit.kinds.link_losses import LinkLosses
from topokit.kinds.rounding import mixing_of, notes_on_sums
from topokit.matrix import Graph, MatrixLike, MixingMatrix
from topokit.network import Network
from topokit.readers.files import relabel
from topokit.readers.objects import needs_conversion
from topokit.readers.rates import has_rates
from topokit.registry import TOPOLOGIES, WEIGHTS, Topology, Weighting
from topokit.schedule import Schedule
from topokit.schedule.arguments import checks_positions
from topokit.schedule.given import is_plain
from topokit.system.own_code import is_function
from topokit.system.search import in_words
from topokit.text.frames import Frame, is_frame, matrix_names
from topokit.topologies.own import Named, find_topology, is_name, name_of
from topokit.weights.by_round import weighted_rounds
from topokit.weights.optimal.period import period_weights
from topokit.weights.smallest_slem import check_option_names, refuse_unknown_options

__all__ = ["ScheduleLike", "as_schedule", "design", "design_graph", "design_matrix"]  # noqa: F822

Seed = int | np.random.Generator

TWO_WAY = (
    "all links go both ways, but the graph is directed and so got balanced weights; for the default of undirected "
    'graphs, pass --weights metropolis (in Python, weights="metropolis")'
)

__getattr__ = moved_names(__name__, {"ScheduleLike": "topokit.names", "as_schedule": "topokit.names"})


@checks_positions
def design(
    topology: Named | Path | GraphLike | MatrixLike | Frame | Collection[Any],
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
    topology : str, function or graph
        A name from `topokit.registry.TOPOLOGIES`, or one with a number such as ``"base-3"``. It may include parameters,
        as in ``"ring-lattice:degree=4"``. Or your own links, in any form that `topokit.as_schedule` accepts. Or your
        own function, or its ``"package.module:function"``: ``f(nodes)`` returns a graph, a matrix or a list of them,
        and ``f(nodes, round)`` returns one, for each round from 0 to ``period - 1``. Pass ``period=``, or give the
        function a parameter of that name. A random function needs a parameter ``seed``, which is 0 by default.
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
        the graph can be reproduced. Schedules with random rounds require an integer. A seed in the name, as in
        ``"erdos-renyi:seed=3"``, takes precedence.
    **parameters
        Parameters of the topology, and the keywords of `topokit.as_schedule` for the input, such as ``without``.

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
    own = find_topology(topology)[0].parameters if is_name(topology) else {}
    inputs = Inputs.of(
        {name: parameters.pop(name) for name in (Keywords.__optional_keys__ - set(own)) & set(parameters)}
    )
    if is_name(topology):
        schedule = _design_named(topology, nodes, weights, weight_options, seed, parameters, inputs)
        facts = read_facts(schedule, inputs)
    else:
        facts = read_facts(_links(topology, nodes, weights, inputs), inputs)
        if parameters:
            raise InputError(f"a graph has no parameters, got {next(iter(parameters))!r}")
        schedule = design_facts(facts, weights, weight_options)
    return facts.unmeasured().failing(schedule, seed if isinstance(seed, int) else 0)[0]


def _design_named(
    topology: Named,
    nodes: int | None,
    weights: str | None,
    weight_options: Mapping[str, Any] | None,
    seed: Seed | None,
    parameters: Mapping[str, Any],
    inputs: Inputs,
) -> Schedule:
    entry, preset = find_topology(topology)
    if nodes is None:
        raise InputError(f"{name_of(topology)} is a topology: specify the number of nodes, for instance nodes=8")
    size = operator.index(nodes)
    if twice := sorted(set(preset) & set(parameters)):
        raise InputError(
            f"the name {topology} already sets {twice[0]} = {preset[twice[0]]}: omit the parameter, or use the "
            f"topology {entry.name}"
        )
    # Defaults are included, so that the schedule file records them.
    arguments = entry.arguments({**preset, **parameters}, seed)
    removed: Sequence[int | str] = ()
    if entry.takes_graph and not isinstance(arguments["graph"], str | int | None):
        arguments["graph"], removed = _as_graph(arguments["graph"], size, inputs)
    else:
        inputs.require_use([], name_of(topology))
    entry.require(size, **arguments)
    provenance: dict[str, Any] = {"topology": entry.label(arguments), "parameters": _recorded(arguments)}
    if "seed" in arguments:
        provenance["seed"] = None if isinstance(arguments["seed"], np.random.Generator) else arguments["seed"]
    provenance |= graph_provenance(arguments.get("graph"), with_links=True) | ({"removed": removed} if removed else {})
    built = entry.build(size, **arguments) if entry.edges is None else entry.adjacency(size, **arguments)
    return _of_built(built, entry, arguments, weights, weight_options, provenance)


def _of_built(
    built: Any,
    entry: Topology,
    arguments: Mapping[str, Any],
    weights: str | None,
    weight_options: Mapping[str, Any] | None,
    provenance: dict[str, Any],
) -> Schedule:
    """Create the schedule of what a topology's function returned: links, a graph, matrices or a kind of rounds."""
    if isinstance(built, Links):
        schedule = design_links(built, weights, weight_options)
        return schedule.recording(**provenance)
    if isinstance(built, (nx.Graph, sparse.sparray)):
        default = entry.weights or "metropolis-hastings"
        if default == "metropolis-hastings" and isinstance(built, nx.DiGraph):
            default = "balanced"
        rule = WEIGHTS[weights or default]
        provenance |= _notes(built, rule.name, is_chosen=weights is not None)
        if isinstance(built, nx.Graph) and entry not in TOPOLOGIES.values():  # the user's own function
            provenance |= positions_of(built)
        return _weighted(built, rule, weight_options, provenance | _names(built))
    if entry.takes_graph:
        provenance |= _notes(arguments["graph"], entry.name, is_chosen=False)
    if isinstance(built, MixingMatrix | np.ndarray):
        built = [built]
    kind = built if isinstance(built, Kind) else Cyclic(built)
    if weights is not None:
        kind = _reweighted(kind, provenance["topology"], WEIGHTS[weights], weight_options, provenance)
    return Schedule.of(kind, provenance=_signed({**provenance, **kind.remarks}))


def _names(built: GraphLike) -> dict[str, Any]:
    """Keep the names that a user's function gave its nodes. Numbers and tuples, as in a grid, are only positions."""
    labels = [label for _, label in sorted(built.nodes(data="label"))] if isinstance(built, nx.Graph) else []
    return {"labels": labels} if labels and all(isinstance(label, str) for label in labels) else {}


def _as_graph(what: Any, nodes: int, inputs: Inputs) -> tuple[Graph, Sequence[int | str]]:
    """Read the parameter ``graph`` of a topology such as MATCHA. Also return the nodes that were removed."""
    if is_function(what):
        entry, _ = find_topology(what)
        what = entry.build(nodes, **entry.arguments({}))
    if isinstance(what, nx.Graph) and set(what) == set(range(len(what))) and not (has_rates(what) or inputs.without):
        return what, ()
    # With a rule, an adjacency matrix may have any values.
    facts = read_facts(_links(what, None, "metropolis-hastings", inputs), inputs).unmeasured()
    links = facts.links
    assert links is not None
    if isinstance(links.graph, nx.Graph):
        return links.merged(), facts.names.removed
    return nx.from_scipy_sparse_array(links.graph, create_using=nx.DiGraph if links.directed else nx.Graph), ()


def _links(what: Any, nodes: int | None, weights: str | None, inputs: Inputs) -> Links:
    """Read the arguments of `design` if the first one is not a name."""
    links: Links | Schedule | None = None
    if isinstance(what, sparse.sparray | sparse.spmatrix) and is_weighted(what):  # as in `design_graph`
        links = Links(what)
    elif not isinstance(what, int | None):
        links = inputs.read(what, weights)
    if not isinstance(links, Links):
        raise InputError(
            f"expected the name of a topology or a graph, as in design('ring', 8), got {type(what).__name__}; "
            "topokit.as_schedule converts mixing matrices and their files, and topokit.recommend chooses a topology"
        )
    inputs.require_use([links])
    if nodes not in (None, links.nodes):
        raise InputError(f"the graph has {links.nodes} nodes, but the argument nodes is {nodes!r}; omit it")
    return links


def design_facts(facts: Facts, weights: str | None = None, options: Mapping[str, Any] | None = None) -> Schedule:
    """Give the user's links their weights, and judge the chosen `weights` at the links' own loss rates."""
    assert facts.links is not None
    schedule = design_links(facts.links, weights, options)
    return schedule if weights is None else judged(schedule, facts.links, facts.link_failures[-1])


def judged(schedule: Schedule, links: Links, rates: float | LinkLosses) -> Schedule:
    """Warn if the weights diverge at the links' own rates, or are much slower than the default. Record the warning."""
    if not isinstance(rates, LinkLosses) or schedule.mixing != "doubly-stochastic" or was_interrupted(schedule):
        return schedule
    rules = (str(schedule.origin.weights), "balanced" if links.directed else "metropolis-hastings")
    if rules[0] == rules[1]:
        return schedule
    chosen, default = (Failing(each.rule, rates, 0, 0) for each in (schedule, design_links(links, rules[1])))
    warn_of(warning := warning_on_weights(chosen, default, *rules))
    return schedule.recording(warning=warning) if warning else schedule


def design_links(links: Links, weights: str | None = None, weight_options: Mapping[str, Any] | None = None) -> Schedule:
    """Give a user's links their weights. The schedule's first note says how they were read, and names the rule."""
    try:
        if links.rounds:
            schedule = _design_rounds(links, weights, weight_options)
        else:
            schedule = _design_plain_graph(links.graph, weights, weight_options, links.name)
    except GraphError as error:  # how the input was read may be the cause
        advice = advice_on_strays(links) if links.form else []
        raise GraphError("; ".join([str(error), *advice, *links.notes])) from None
    if not links.form:
        return schedule.recording(**links.provenance)
    form = f"a directed {links.form}" if links.directed else f"an undirected {links.form}"
    rounds = f" and {count(len(links.rounds), 'round')}" if links.rounds else ""
    reading = f"read as {form} of {count(links.nodes, 'node')}{rounds}, with {schedule.origin.weights} weights"
    if form in ("an undirected edge list", "an undirected adjacency list") and not links.losses:
        reading += "; for one-way links, pass --directed"
    notes = [reading, *links.notes, *schedule.notes]
    return schedule.recording(**links.provenance, notes=notes)


def _design_rounds(links: Links, weights: str | None, options: Mapping[str, Any] | None) -> Schedule:
    """Create the schedule that repeats the rounds of links that change."""
    provenance = {"topology": links.name, **graph_provenance(links.graph), **links.provenance}
    chosen = None if weights is None else WEIGHTS[weights]
    # Optimal weights start from the default ones.
    optimal = chosen if chosen is not None and chosen.name in ("fmmc", "fdla", "auto") else None
    try:
        require_connected(links.graph)
        rule, rounds = _rule_and_rounds(links, None if optimal else chosen)
    except GraphError as error:
        raise GraphError(by_name(str(error), provenance.get("labels"))) from None
    provenance["weights"] = rule
    kind = Cyclic(rounds, mixing=_mixing(rule, rounds))
    if optimal:
        kind = _reweighted(kind, links.name, optimal, options, provenance)
    elif options:
        raise InputError(f"{next(iter(options))} applies only to optimal weights ('fdla', 'fmmc'), not to {rule}")
    if rule != "given" and any(weight not in (None, 1) for edges in links.rounds for _, _, weight in edges):
        provenance |= _ignored(links.graph, provenance["weights"], is_chosen=chosen is not None)
    return _repeated(kind.rounds, kind.mixing, provenance)


def _rule_and_rounds(links: Links, chosen: Weighting | None) -> tuple[str, Sequence[MixingMatrix]]:
    """Apply the chosen rule to each round, or else the default rule."""
    directed = links.directed
    if chosen is None and directed:
        with suppress(GraphError):  # these weights exist only if every link lies on a cycle within its round
            return "balanced", weighted_rounds(links.nodes, links.rounds, "balanced", directed=True)
    default = "push-sum" if directed else "metropolis-hastings"
    rule = default if chosen is None else chosen.name
    return rule, weighted_rounds(links.nodes, links.rounds, rule, directed=directed)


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


@checks_positions
def design_graph(
    graph: GraphLike,
    weights: str | None = None,
    *,
    weight_options: Mapping[str, Any] | None = None,
    name: str | None = None,
    **keywords: Unpack[Keywords],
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
    **keywords
        The keywords of `topokit.as_schedule` for the input, such as ``without``.

    Examples
    --------
    >>> design_graph(nx.petersen_graph()).name
    'Petersen Graph-10'
    >>> triangle = sparse.csr_array(np.ones((3, 3)) - np.eye(3))
    >>> design_graph(triangle, "uniform", name="triangle").claims.exact_averaging
    True
    """
    if keywords or is_frame(graph) or needs_conversion(graph) or (isinstance(graph, nx.Graph) and not is_plain(graph)):
        inputs = Inputs.of(keywords)
        links = _links(graph, None, weights, inputs)
        facts = read_facts(replace(links, name=name or links.name), inputs)
        return facts.unmeasured().failing(design_facts(facts, weights, weight_options))[0]
    return _design_plain_graph(graph, weights, weight_options, name)


def _design_plain_graph(
    graph: GraphLike, weights: str | None, weight_options: Mapping[str, Any] | None, name: str | None
) -> Schedule:
    rule = WEIGHTS[weights or ("balanced" if Links(graph).directed else "metropolis-hastings")]
    title = graph.name if isinstance(graph, nx.Graph) else ""
    provenance = {"topology": name or str(title or "graph"), **_notes(graph, rule.name, is_chosen=weights is not None)}
    if isinstance(graph, nx.Graph) and set(graph) != set(range(len(graph))):
        graph = relabel(graph)
    return _weighted(graph, rule, weight_options, provenance | graph_provenance(graph))


def _weighted(
    graph: GraphLike, rule: Weighting, options: Mapping[str, Any] | None, provenance: dict[str, Any]
) -> Schedule:
    """Apply a weighting to a graph, and return the schedule. An optimality proof is stored in the provenance."""
    provenance["weights"] = rule.name
    if rule.name != "given" and _is_two_way(graph):
        graph = nx.Graph(graph)
    if not rule.sparse and not isinstance(graph, nx.Graph):
        graph = nx.from_scipy_sparse_array(graph, create_using=nx.DiGraph if Links(graph).directed else nx.Graph)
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
    schedule = _repeated([matrix], _mixing(rule.name, [matrix]), provenance)
    if schedule.claims.symmetric and (schedule.claims.period_contraction or 0) > 1 + 1e-9:
        raise GraphError(
            f"with the weights {rule.name}, every round multiplies errors by "
            f"{schedule.claims.period_contraction:.4g}; mixing weights must be fractions of 1; latencies and "
            "bandwidths belong in a links file (--links)"
        )
    return schedule


@checks_positions
def design_matrix(matrix: MatrixLike, *, name: str = "matrix") -> Schedule:
    """Create a schedule that repeats a mixing matrix of your own.

    Parameters
    ----------
    matrix : MixingMatrix, ndarray or SciPy sparse array, shape (n, n)
        Its rows, its columns or both sum to 1; W[i, j] is the weight node i gives to what it receives from j.

    Raises
    ------
    InputError
        If the matrix is not square or not finite.
    ScheduleError
        If neither its rows nor its columns sum to 1, or it is not connected.

    Examples
    --------
    >>> design_matrix(np.full((4, 4), 0.25)).claims.exact_averaging
    True
    """
    labels = {"labels": names} if (names := matrix_names(matrix)) else {}
    return _repeated([matrix], _mixing("given", rounds_of([matrix])), {"topology": name, "weights": "given", **labels})


def _repeated(rounds: Sequence[MatrixLike], mixing: Mixing, provenance: dict[str, Any]) -> Schedule:
    """Create the schedule that repeats weighted rounds."""
    if provenance["weights"] == "given" and (notes := notes_on_sums(mixing)):
        provenance["notes"] = notes
    return Schedule.cyclic(rounds, mixing=mixing, provenance=_signed(provenance))


def was_interrupted(schedule: Schedule) -> bool:
    """Return whether Ctrl-C interrupted the search or optimisation that produced a schedule."""
    return schedule.origin.was_stopped_by("interrupt")


def finished(schedule: Schedule) -> Schedule:
    """Return a schedule, or raise `KeyboardInterrupt` if Ctrl-C cut its design short."""
    if was_interrupted(schedule):
        raise KeyboardInterrupt
    return schedule


def _mixing(rule: str, rounds: Sequence[MixingMatrix]) -> Mixing:
    """Return which sums are 1. On regular graphs, a rule for the rows also preserves the mean."""
    if rule == "given":
        return mixing_of(rounds) or "doubly-stochastic"  # the schedule then names a wrong sum
    mixing = WEIGHTS[rule].mixing
    if mixing == "row-stochastic" and first_fault(rounds, "doubly_stochastic") is None:
        return "doubly-stochastic"
    return mixing


def _notes(graph: object, rule: str, *, is_chosen: bool) -> dict[str, Any]:
    """Return the notes on a rule that the user may not expect, as a provenance entry."""
    entry = _ignored(graph, rule, is_chosen=is_chosen) if rule != "given" and is_weighted(graph) else {}
    if rule == "balanced" and not is_chosen and _is_two_way(graph):
        entry.setdefault("notes", []).append(TWO_WAY)
    return entry


def _is_two_way(graph: object) -> TypeGuard[Graph]:
    """Return whether a graph is directed in form only."""
    if not isinstance(graph, nx.DiGraph) or graph.is_multigraph():
        return False
    return all(graph.has_edge(v, u) for u, v in graph.edges)


def _ignored(graph: object, rule: str, *, is_chosen: bool) -> dict[str, Any]:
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
        if isinstance(value, Network | Path) or is_frame(value):
            return "network"  # the trees' certificate stores the full network
        if isinstance(value, np.ndarray | np.generic):
            return plain(value.tolist())
        if isinstance(value, list | tuple):
            return list(map(plain, value))
        if isinstance(value, dict):
            return {str(key): plain(each) for key, each in value.items()}
        # The parameters of a user's function may be any objects, but a schedule file is JSON.
        return value if isinstance(value, str | int | float | None) else type(value).__name__

    return {name: plain(value) for name, value in arguments.items() if name != "seed" and value is not None}


def _signed(provenance: dict[str, Any]) -> dict[str, Any]:
    return {**provenance, "topokit": __version__}
