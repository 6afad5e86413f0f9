"""Give links their weights, and record in the schedule how that was done."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeGuard

import networkx as nx
from scipy import sparse

from topokit import __version__
from topokit.errors import GraphError, InputError, by_name, count
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.edge_weights import is_weighted, warn
from topokit.graphs.links import Links
from topokit.graphs.messages import require_connected
from topokit.graphs.sketch import graph_provenance
from topokit.graphs.strays import advice_on_strays
from topokit.inputs import Inputs
from topokit.kinds import Cyclic, Kind, Mixing, Trees
from topokit.kinds.faults import first_fault
from topokit.kinds.rounding import mixing_of, notes_on_sums
from topokit.matrix import Graph, MatrixLike, MixingMatrix
from topokit.readers.files import relabel
from topokit.registry import WEIGHTS, Weighting
from topokit.schedule import Schedule
from topokit.system.search import in_words
from topokit.weights.by_round import weighted_rounds
from topokit.weights.optimal.period import period_weights
from topokit.weights.smallest_slem import check_option_names, refuse_unknown_options

TWO_WAY = (
    "all links go both ways, but the graph is directed and so got balanced weights; for the default of undirected "
    'graphs, pass --weights metropolis (in Python, weights="metropolis")'
)


def read_links(what: Any, nodes: int | None, weights: str | None, inputs: Inputs) -> Links:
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


def design_links(links: Links, weights: str | None = None, weight_options: Mapping[str, Any] | None = None) -> Schedule:
    """Give a user's links their weights. The schedule's first note says how they were read, and names the rule."""
    try:
        if links.rounds:
            schedule = _design_rounds(links, weights, weight_options)
        else:
            schedule = design_plain_graph(links.graph, weights, weight_options, links.name)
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
    kind = Cyclic(rounds, mixing=mixing_of_rule(rule, rounds))
    if optimal:
        kind = reweight_period(kind, links.name, optimal, options, provenance)
    elif options:
        raise InputError(f"{next(iter(options))} applies only to optimal weights ('fdla', 'fmmc'), not to {rule}")
    if rule != "given" and any(weight not in (None, 1) for edges in links.rounds for _, _, weight in edges):
        provenance |= _ignored(links.graph, provenance["weights"], is_chosen=chosen is not None)
    return repeat_rounds(kind.rounds, kind.mixing, provenance)


def _rule_and_rounds(links: Links, chosen: Weighting | None) -> tuple[str, Sequence[MixingMatrix]]:
    """Apply the chosen rule to each round, or else the default rule."""
    directed = links.directed
    if chosen is None and directed:
        with suppress(GraphError):  # these weights exist only if every link lies on a cycle within its round
            return "balanced", weighted_rounds(links.nodes, links.rounds, "balanced", directed=True)
    default = "push-sum" if directed else "metropolis-hastings"
    rule = default if chosen is None else chosen.name
    return rule, weighted_rounds(links.nodes, links.rounds, rule, directed=directed)


def reweight_period(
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


def design_plain_graph(
    graph: GraphLike, weights: str | None, weight_options: Mapping[str, Any] | None = None, name: str | None = None
) -> Schedule:
    """Give weights to a graph that needs no conversion. The arguments are those of `topokit.design_graph`."""
    rule = WEIGHTS[weights or ("balanced" if Links(graph).directed else "metropolis-hastings")]
    title = graph.name if isinstance(graph, nx.Graph) else ""
    provenance = {
        "topology": name or str(title or "graph"),
        **notes_on_rule(graph, rule.name, is_chosen=weights is not None),
    }
    if isinstance(graph, nx.Graph) and set(graph) != set(range(len(graph))):
        graph = relabel(graph)
    return apply_weights(graph, rule, weight_options, provenance | graph_provenance(graph))


def apply_weights(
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
    schedule = repeat_rounds([matrix], mixing_of_rule(rule.name, [matrix]), provenance)
    if schedule.claims.symmetric and (schedule.claims.period_contraction or 0) > 1 + 1e-9:
        raise GraphError(
            f"with the weights {rule.name}, every round multiplies errors by "
            f"{schedule.claims.period_contraction:.4g}; mixing weights must be fractions of 1; latencies and "
            "bandwidths belong in a links file (--links)"
        )
    return schedule


def repeat_rounds(rounds: Sequence[MatrixLike], mixing: Mixing, provenance: dict[str, Any]) -> Schedule:
    """Create the schedule that repeats weighted rounds."""
    if provenance["weights"] == "given" and (notes := notes_on_sums(mixing)):
        provenance["notes"] = notes
    return Schedule.cyclic(rounds, mixing=mixing, provenance=with_version(provenance))


def mixing_of_rule(rule: str, rounds: Sequence[MixingMatrix]) -> Mixing:
    """Return which sums are 1. On regular graphs, a rule for the rows also preserves the mean."""
    if rule == "given":
        return mixing_of(rounds) or "doubly-stochastic"  # the schedule then names a wrong sum
    mixing = WEIGHTS[rule].mixing
    if mixing == "row-stochastic" and first_fault(rounds, "doubly_stochastic") is None:
        return "doubly-stochastic"
    return mixing


def notes_on_rule(graph: object, rule: str, *, is_chosen: bool) -> dict[str, Any]:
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


def with_version(provenance: dict[str, Any]) -> dict[str, Any]:
    """Add the version of topokit to a provenance."""
    return {**provenance, "topokit": __version__}
