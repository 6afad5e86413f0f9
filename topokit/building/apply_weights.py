"""Give links their weights, and record in the schedule how that was done."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeGuard

import networkx as nx
import numpy as np
from scipy import sparse

from topokit.building.design_hashes import with_recipe_of_weights
from topokit.building.find_weighting import (
    find_weighting,
    graphs_of_rounds,
    record_weighting,
    warn_of_changes,
    warn_of_self_loops,
)
from topokit.building.inputs import Inputs
from topokit.errors import EdgeWeightsWarning, GraphError, InputError, by_name, count, prefixing_errors, warn_user
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.attributes import (
    are_mixing_weights,
    edge_values,
    has_mixing_weights,
    is_weighted,
    may_be_mixing_weights,
)
from topokit.graphs.links import Links, as_networkx, relabel_with_attributes
from topokit.graphs.message_lists import require_connected
from topokit.graphs.provenance import graph_provenance
from topokit.graphs.strays import advice_on_strays
from topokit.kinds import Cyclic, Kind, Mixing, Trees
from topokit.kinds.faults import find_property_violation
from topokit.kinds.kind import rounds_of
from topokit.kinds.rounding import detect_mixing, notes_on_sums
from topokit.matrix import Graph, MatrixLike, MixingMatrix
from topokit.matrix.trace import Trace
from topokit.readers.matrix_files import is_matrix_file
from topokit.registry import WEIGHTS, Weighting, WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.origin import Origin
from topokit.schedule.recipe import hash_of_inputs, with_recipe, without_defaults
from topokit.system.arguments import require_integer
from topokit.system.garbage import garbage_collector_paused
from topokit.system.search import make_value_reporter
from topokit.system.sizes import TRACE_NODE_ROUNDS_LIMIT
from topokit.text.columns import LINKS_TABLE_ADVICE
from topokit.text.files import read_bytes
from topokit.version import __version__
from topokit.weights import optimal
from topokit.weights.by_round import weighted_rounds
from topokit.weights.smallest_slem import check_option_names, describe_if_slower_than_balanced, refuse_unknown_options

TWO_WAY_GRAPH_NOTE = (
    "all links go both ways, but the graph is directed and so got balanced weights; for the default of undirected "
    'graphs, pass --weights metropolis (in Python, weights="metropolis")'
)


def read_links(what: Any, nodes: int | None, weighting: Weighting | None, inputs: Inputs) -> Links:
    """Read the arguments of `design` if the first one is not a name."""
    links: Links | Schedule | None = None
    if isinstance(what, sparse.sparray | sparse.spmatrix) and is_weighted(what):  # as in `design_graph`
        links = Links(what)
    elif not isinstance(what, int | None):
        links = inputs.read(what, weighting)
    if isinstance(links, Schedule) and _is_schedule_file(what):
        path = os.fspath(what)
        raise InputError(
            f"{path} is a schedule file, which already has weights; open it with topokit.as_schedule({path!r})"
        )
    if not isinstance(links, Links):
        raise InputError(
            f"expected the name of a topology or a graph, as in design('ring', 8), got {type(what).__name__}; "
            "topokit.as_schedule converts mixing matrices and their files, and topokit.recommend chooses a topology"
        )
    inputs.check_keywords_apply([links])
    require_node_count("the graph", links.nodes, nodes)
    return links


def require_node_count(name: str, size: int, nodes: int | None) -> None:
    """Raise `InputError` if the argument `nodes` contradicts the size of a graph, a schedule or a matrix."""
    if nodes is not None:
        require_integer("the number of nodes", nodes)
    if nodes not in (None, size):
        raise InputError(f"{name} has {size} nodes, but nodes={nodes} was passed; omit it, or pass {size}")


def _is_schedule_file(what: Any) -> bool:
    """Return whether an input that was read as a schedule is a saved one, and not matrices or an object."""
    if not isinstance(what, str | os.PathLike) or not os.path.isfile(what):  # a pipe cannot be read again
        return False
    return not is_matrix_file(os.fspath(what), read_bytes(os.fspath(what)))


def design_links(
    links: Links, weighting: Weighting | None = None, weight_options: Mapping[str, Any] | None = None
) -> Schedule:
    """Give a user's links their weights. The schedule's first note says how they were read, and names the rule."""
    if weighting is not None and weighting.is_own:
        links = replace(links, notes=_notes_for_own_weighting(links))
        if links.had_self_loops and not nx.number_of_selfloops(as_networkx(links.graph)):  # others warn later
            warn_of_self_loops(weighting.name)
    try:
        if links.rounds:
            schedule = _design_time_varying_links(links, weighting, weight_options)
        else:
            schedule = design_plain_graph(links.graph, weighting, weight_options, links.name)
    except GraphError as error:  # how the input was read may be the cause
        advice = advice_on_strays(links) if links.form else []
        raise GraphError("; ".join([str(error), *advice, *_advice_on_connecting(links), *links.notes])) from None
    if not links.form:
        return schedule.recording(**links.provenance)
    form = f"a directed {links.form}" if links.directed else f"an undirected {links.form}"
    size = count(links.nodes, "node")
    if links.rounds:
        size += f" and {count(len(links.rounds), 'round')}"
    reading_note = f"read as {form} of {size}, with {schedule.origin.weights} weights"
    notes = [reading_note, *links.notes, *schedule.notes]
    return schedule.recording(**links.provenance, notes=notes)


def _advice_on_connecting(links: Links) -> list[str]:
    """Offer to add links, if the links are one undirected graph that is disconnected."""
    if links.rounds or links.directed or not isinstance(links.graph, nx.Graph):
        return []
    missing = nx.number_connected_components(links.graph) - 1
    if missing < 1:
        return []
    return [f"to connect all nodes, run topokit design with --add-edges {missing} (in Python, topokit.add_edges)"]


def _notes_for_own_weighting(links: Links) -> list[str]:
    """Return the notes on how links were read, for a function that gets the values which other rules ignore."""
    notes = [note for note in links.notes if note not in links.notes_for_built_in_rules]
    ignored = Origin.of(links.provenance).ignored_columns
    if links.has_columns and ignored:
        columns = "ignored columns other than weight" if "weight" in map(str.lower, ignored) else "ignored columns"
        notes.append(f"{columns} still reach your weighting, as edge attributes named after their headings")
    return notes


def _design_time_varying_links(links: Links, chosen: Weighting | None, options: Mapping[str, Any] | None) -> Schedule:
    """Create the schedule that repeats the rounds of links that change."""
    provenance = {"topology": links.name, **graph_provenance(links.graph), **links.provenance}
    optimal_rule = None
    initial_rule = chosen
    if chosen is not None and chosen.optimises_periods:
        optimal_rule = chosen
        initial_rule = None  # optimal weights start from the default ones
    try:
        require_connected(links.graph)
        rule, rounds = _choose_rule_and_weight_rounds(links, initial_rule)
    except GraphError as error:
        raise GraphError(by_name(str(error), provenance.get("labels"))) from None
    record_weighting(provenance, rule)
    kind = Cyclic(rounds, mixing=stochasticity_of_rule(rule, rounds))
    if optimal_rule:
        kind = reweight_period(kind, links.name, optimal_rule, options, provenance)
    elif options:
        raise InputError(f"{next(iter(options))} applies only to optimal weights ('fdla', 'fmmc'), not to {rule.name}")
    values = [weight for edges in links.rounds for _, _, weight in edges if weight not in (None, 1)]
    if values and not _has_user_supplied_weights(rule):
        is_chosen = chosen is not None
        provenance |= _note_ignored_edge_weights(links.graph, values, provenance["weights"], is_chosen=is_chosen)
    schedule = make_cyclic_schedule(kind.rounds, optimal_rule or rule, provenance)
    if optimal_rule:
        return with_recipe(schedule, hash_of_inputs(links, optimal_rule.name, without_defaults(options or {}, {})))
    return schedule


def _choose_rule_and_weight_rounds(links: Links, chosen: Weighting | None) -> tuple[Weighting, Sequence[MixingMatrix]]:
    """Apply the chosen rule to each round, or else the default rule."""
    if chosen is not None and chosen.is_own:
        return chosen, list(_apply_user_rule_per_round(links, chosen))
    directed = links.directed
    if chosen is None and are_mixing_weights(links.rounds, directed=directed):
        chosen = WEIGHTS["given"]
    if chosen is None and directed:
        with suppress(GraphError):  # these weights exist only if every link lies on a cycle within its round
            return WEIGHTS["balanced"], weighted_rounds(links.nodes, links.rounds, "balanced", directed=True)
    default_name = "push-sum" if directed else "metropolis-hastings"
    rule = chosen or WEIGHTS[default_name]
    return rule, weighted_rounds(links.nodes, links.rounds, rule.name, directed=directed)


def _apply_user_rule_per_round(links: Links, rule: Weighting) -> Iterator[MixingMatrix]:
    """Call a user's weighting with the graph of each round."""
    TRACE_NODE_ROUNDS_LIMIT.check(links.nodes * len(links.rounds))
    warn_of_changes(rule.name, as_networkx(links.graph))
    for t, graph in enumerate(graphs_of_rounds(links)):
        with prefixing_errors(f"round {t}", GraphError):
            yield rule.build(graph)


def reweight_period(
    kind: Kind, topology: str, rule: Weighting, options: Mapping[str, Any] | None, provenance: dict[str, Any]
) -> Cyclic:
    """Optimise the weights of all rounds in a period, keeping their edges. Raise if the topology forbids that."""
    refusal = f"{topology} does not accept weights (got {rule.name}): its construction fixes the weights"
    if isinstance(kind, Trees) or not isinstance(kind, Cyclic):
        raise InputError(refusal)
    if kind.copies > 1 or kind.mixing != "doubly-stochastic":
        raise InputError(refusal)
    if not rule.optimises_periods:
        raise InputError(
            f"{refusal}; only the weights 'fmmc' and 'fdla' can be used, which keep the edges and optimise the whole "
            "period"
        )
    options_given = dict(options or {})
    check_option_names(options_given)
    refuse_unknown_options(options_given, {"time_limit", "progress"}, f"the weights of a period such as {topology}")
    nonnegative = rule.name != "fdla"
    # A search for nonnegative weights cannot start from negative ones, so it gets only the links of such a round.
    starts = [_links_of(W) if nonnegative and W.weight.min() < 0 else W for W in kind.rounds]
    optimum = optimal.period_weights(
        starts,
        nonnegative=nonnegative,
        time_limit=options_given.get("time_limit"),
        progress=make_value_reporter(options_given.get("progress"), "contraction per period {:.6g}"),
    )
    provenance["weights"] = rule.name
    provenance["optimality"] = optimum.provenance()
    return Cyclic(optimum.rounds)


def _links_of(W: MixingMatrix) -> GraphLike:
    """Return the adjacency matrix of a round's messages."""
    weights = W.to_csr()
    between_nodes = weights - sparse.diags_array(weights.diagonal())
    return sparse.csr_array(between_nodes.T != 0, dtype=np.int8)


def design_plain_graph(
    graph: GraphLike,
    weights: WeightsLike | None,
    weight_options: Mapping[str, Any] | None = None,
    name: str | None = None,
) -> Schedule:
    """Give weights to a graph that needs no conversion. The arguments are those of `topokit.design_graph`."""
    rule = find_weighting(default_weighting_name(graph) if weights is None else weights)
    title = graph.name if isinstance(graph, nx.Graph) else ""
    provenance = {
        "topology": name or str(title or "graph"),
        **notes_on_weighting(graph, rule, is_chosen=weights is not None),
    }
    if isinstance(graph, nx.Graph) and set(graph) != set(range(len(graph))):
        graph = relabel_with_attributes(graph)
    return apply_weights(graph, rule, weight_options, provenance | graph_provenance(graph))


def default_weighting_name(graph: GraphLike) -> str:
    """Return the name of the weighting for a user's graph."""
    if has_mixing_weights(graph):
        return "given"
    return "balanced" if Links(graph).directed else "metropolis-hastings"


def apply_weights(
    graph: GraphLike, rule: Weighting, options: Mapping[str, Any] | None, provenance: dict[str, Any]
) -> Schedule:
    """Apply a weighting to a graph, and return the schedule. An optimality proof is stored in the provenance."""
    record_weighting(provenance, rule)
    if not _has_user_supplied_weights(rule) and _is_symmetric_digraph(graph):
        graph = nx.Graph(graph)
    if not rule.sparse:
        graph = as_networkx(graph)
    check_option_names(options or {})
    if rule.optimise is None and options:
        raise InputError(
            f"{next(iter(options))} applies only to optimal weights ('fdla', 'fmmc', 'auto', 'sdp'), not to {rule.name}"
        )
    optimum = None
    try:
        if rule.is_own:
            require_connected(graph)  # the registered rules check this themselves
            warn_of_changes(rule.name, as_networkx(graph))
        if rule.optimise is None:
            matrix = rule.build(graph)
        else:
            optimum = rule.optimise(graph, **(options or {}))
            matrix = optimum.matrix
    except GraphError as error:
        raise GraphError(by_name(str(error), provenance.get("labels"))) from None
    if optimum is not None and (note := describe_if_slower_than_balanced(graph, optimum, rule.name)):
        warn_user(note)
        provenance["notes"] = [*provenance.get("notes", ()), note]
    with garbage_collector_paused():  # a certificate has a list for each edge
        if optimum is not None:
            provenance["optimality"] = optimum.provenance()
        schedule = make_cyclic_schedule([matrix], rule, provenance)
    if schedule.claims.symmetric and (schedule.claims.period_contraction or 0) > 1 + 1e-9:
        if rule.is_own:
            advice = "use smaller weights on the edges"
        else:
            advice = "mixing weights must be fractions of 1; latencies and bandwidths belong in a links file (--links)"
        raise GraphError(
            f"with the weights {rule.name}, every round multiplies errors by "
            f"{schedule.claims.period_contraction:.4g}; {advice}"
        )
    if rule.optimise is not None:
        with garbage_collector_paused():
            return with_recipe_of_weights(schedule, graph, options)
    return schedule


def make_cyclic_schedule(rounds: Sequence[MatrixLike], rule: Weighting, provenance: dict[str, Any]) -> Schedule:
    """Create the schedule that repeats the rounds that a rule has weighted."""
    mixing = stochasticity_of_rule(rule, rounds if isinstance(rounds, Trace) else rounds_of(rounds))
    if _has_user_supplied_weights(rule) and (notes := notes_on_sums(mixing)):
        provenance["notes"] = [*provenance.get("notes", ()), *notes]
    return Schedule.cyclic(rounds, mixing=mixing, provenance=with_topokit_version(provenance))


def _has_user_supplied_weights(rule: Weighting) -> bool:
    """Return whether the user supplies the weights, as a function or as the values on the edges."""
    return rule.is_own or rule.name == "given"


def stochasticity_of_rule(rule: Weighting, rounds: Sequence[MixingMatrix]) -> Mixing:
    """Return which sums are 1. On regular graphs, a rule for the rows also preserves the mean."""
    if _has_user_supplied_weights(rule):
        return detect_mixing(rounds) or "doubly-stochastic"  # the schedule's check then reports the wrong sum
    mixing = rule.mixing
    if mixing == "row-stochastic" and find_property_violation(rounds, "doubly_stochastic") is None:
        return "doubly-stochastic"
    return mixing


def notes_on_weighting(graph: object, rule: Weighting, *, is_chosen: bool) -> dict[str, Any]:
    """Return the notes on a rule that the user may not expect, as a provenance entry."""
    entry: dict[str, Any] = {}
    if not _has_user_supplied_weights(rule):
        entry = notes_on_edge_weights(graph, rule.name, is_chosen=is_chosen)
    if rule.name == "balanced" and not is_chosen and _is_symmetric_digraph(graph):
        entry.setdefault("notes", []).append(TWO_WAY_GRAPH_NOTE)
    return entry


def notes_on_edge_weights(graph: object, rule: str, *, is_chosen: bool) -> dict[str, Any]:
    """Return the note that a rule or a topology ignores the values on a graph's edges, if it has any."""
    if not is_weighted(graph):
        return {}
    return _note_ignored_edge_weights(graph, edge_values(graph), rule, is_chosen=is_chosen)


def _is_symmetric_digraph(graph: object) -> TypeGuard[Graph]:
    """Return whether a graph is directed, but has the reverse of every edge."""
    if not isinstance(graph, nx.DiGraph) or graph.is_multigraph():
        return False
    return all(graph.has_edge(v, u) for u, v in graph.edges)


def _note_ignored_edge_weights(graph: object, values: Iterable[Any], rule: str, *, is_chosen: bool) -> dict[str, Any]:
    """Return the provenance entry that says that the `values` on the edges were ignored.

    Also warn if they could be the mixing weights that the user meant, unless the rule `is_chosen`.
    """
    note = f"the values on the graph's edges were ignored, and {rule} weights were computed"
    are_usable = may_be_mixing_weights(values)
    if isinstance(graph, nx.Graph) and rule in WEIGHTS:
        note += "; pass "
        if are_usable:
            note += '--weights given (in Python, weights="given") to use the values as mixing weights, or '
        note += "--weights module:function to compute weights from them; "
        note += f"if they are latencies or bandwidths, {LINKS_TABLE_ADVICE}"
    elif are_usable and not isinstance(graph, nx.Graph):
        note += "; to use the values as mixing weights, pass the matrix to topokit.design_matrix"
    if are_usable and not is_chosen:
        warn_user(note, EdgeWeightsWarning)
    return {"notes": [note]}


def with_topokit_version(provenance: dict[str, Any]) -> dict[str, Any]:
    """Add the version of topokit to a provenance."""
    return {**provenance, "topokit": __version__}
