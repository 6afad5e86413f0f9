"""The searches that `learn` asks for: for one graph within limits, or for a sequence of rounds."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from topokit.building.find_weighting import warn_of_changes, warn_of_self_loops, with_attributes_of_links
from topokit.building.given_graphs import removed_and_listing_provenance
from topokit.convergence.self_weights import STABLE_WEIGHTS
from topokit.errors import GraphError, InputError, describe_choices
from topokit.graphs.attributes import is_weighted
from topokit.graphs.provenance import graph_provenance
from topokit.learned import (
    OBJECTIVES,
    LearnedGraph,
    LearnedSequence,
    Limits,
    learn,
    learn_for_data,
    learn_on_network,
    learn_sequence,
)
from topokit.learned.graphs import adapt_to_fmmc
from topokit.learned.schedules import graph_schedule, sequence_schedule
from topokit.matrix import Graph, MixingMatrix
from topokit.network import Network, allreduce_seconds, consensus_seconds
from topokit.registry import Weighting
from topokit.request.caller import RefusedError
from topokit.request.given_links import EDGE_VALUES_IGNORED_NOTE
from topokit.request.model import SEARCH_TIME_SHARE, SEQUENCE_WEIGHTS, Request, Search, options_that_are_set
from topokit.schedule import Schedule
from topokit.system.search import deadline_of
from topokit.system.threads import usable_cores
from topokit.topologies.learned import default_restart_count, short_search_notes

MAX_NODES_WITHOUT_WORKERS = 24  # up to this many nodes, a search ends before worker processes would have started
MIN_SECONDS_FOR_WORKERS = 10.0  # seconds; with a shorter time limit, starting worker processes does not pay off
SEQUENCE_TIME_SHARE = 0.5  # share of the time limit for the sequence, if both a graph and a sequence are tried
FMMC_TIME_SHARE = 0.25  # of the time limit; a graph that turns out to need fmmc weights gets this much more
# On regular graphs, uniform weights equal Metropolis-Hastings weights.
OBJECTIVE_BY_WEIGHTS = {name: name for name in OBJECTIVES}
OBJECTIVE_BY_WEIGHTS |= {"auto": "fmmc", "sdp": "fdla", "uniform": "metropolis-hastings"}


@dataclass(frozen=True)
class NamedLimits(Limits):
    """Limits whose error messages name them as the caller does."""

    spellings: Mapping[str, str] = field(default_factory=dict, repr=False)

    def name_of(self, limit: str) -> str:
        """Return the option that sets a limit."""
        return self.spellings.get(limit, limit)


def learn_schedule(request: Request) -> tuple[Schedule, LearnedGraph | None]:
    """Return the best schedule, and the result of a search for the one graph with the best gap."""
    _check_objective_and_period(request)
    learned_graph: LearnedGraph | None = None
    limits = _build_limits(request)
    if request.weights == "uniform" and limits.regular is None:
        why = "uniform weights need a regular graph, which these limits do not guarantee: choose other {weights}"
        raise InputError(request.caller.fill_in_option_names(why))
    if request.form.search is Search.SEQUENCE:
        schedule = sequence_schedule(_learn_round_sequence(limits, request, request.design_time_limit))
    elif request.form.search is Search.FOR_SECONDS and request.network is not None:
        schedule = _learn_fastest_on_network(limits, request, request.network)
    elif request.form.search is Search.FOR_DATA:
        schedule = _learn_graph_for_data(limits, request)
    else:
        schedule, learned_graph = _learn_one_graph(limits, request)
    if request.links is None:
        return schedule, learned_graph
    provenance = graph_provenance(request.links.as_one_graph(), with_links=True) | removed_and_listing_provenance(
        request.node_names
    )
    return schedule.recording(**provenance), learned_graph


def _check_objective_and_period(request: Request) -> None:
    objective = request.objective
    period = request.period
    known = (*OBJECTIVES, "seconds", "disagreement")
    if objective is not None and objective not in known:
        raise InputError(f"unknown objective {objective!r}; {describe_choices(objective, known)}")
    if period is not None and not re.fullmatch("auto|[1-9][0-9]{0,5}", str(period)):
        raise RefusedError(request.caller.name("period"), f"expected a number of rounds or auto, got {period!r}")


def _build_limits(request: Request) -> Limits:
    nodes = request.nodes
    network = request.network
    caller = request.caller
    allowed = None
    if request.links is not None:
        graph = request.links.as_one_graph()
        if graph.is_directed():
            raise GraphError(
                caller.fill_in_option_names(
                    "{learn} needs an undirected graph, but this one is directed: omit {directed}"
                )
            )
        if is_weighted(graph) and not request.has_own_weighting:
            caller.note(f"{caller.origin('graph')}: {EDGE_VALUES_IGNORED_NOTE}")
        allowed = [(min(pair), max(pair)) for pair in graph.edges if pair[0] != pair[1]]
    spellings = {limit: caller.name(limit) for limit in ("max_degree", *request.edge_limits)}
    given: dict[str, Any] = {
        "spellings": spellings | {"allowed": caller.name("graph")},
        "allowed": allowed,
        # For a sequence, the degree limits each round, not the union of the rounds.
        "max_degree": None if request.form.search is Search.SEQUENCE else request.max_degree,
        **request.edge_limits,
    }
    if network is not None:
        limits = NamedLimits.of_network(network, **given)
    else:
        per_host = request.nodes_per_host
        if per_host is not None and nodes % per_host:
            raise InputError(f"{nodes} nodes cannot be split into hosts of {per_host}; expected a divisor of {nodes}")
        hosts = None if per_host is None else np.arange(nodes) // per_host
        limits = NamedLimits(nodes, hosts=hosts, **given)
    limits.require()
    if allowed is not None:
        why = f"only removes links from the {len(allowed):,} given links; to add some, pass {caller.name('add_edges')}"
        caller.note(f"{caller.name('learn')} {why}")
    return limits


def _learn_one_graph(limits: Limits, request: Request) -> tuple[Schedule, LearnedGraph]:
    """Search for the single graph that minimizes the objective."""
    limit = request.design_time_limit
    weight_options = dict(request.weight_options)
    if request.optimises and limit is not None:  # reserve time to optimize the weights of the resulting graph
        weight_options["time_limit"] = (1 - SEARCH_TIME_SHARE) * limit
        limit = SEARCH_TIME_SHARE * limit
    is_named = request.topology is not None  # learned:degree=3 is the same graph here as in every other command
    rule = ""
    if not is_named and request.weighting is not None:
        rule = request.weighting.name
    learned_graph = learn(
        limits,
        request.objective or OBJECTIVE_BY_WEIGHTS.get(rule, "laplacian"),
        searches=default_restart_count(limits.nodes) if is_named else None,
        seed=request.seed,
        time_limit=limit,
        workers=worker_count(limits.nodes, request),
        progress=request.caller.progress,
    )
    weights = None if request.weighting is None else request.weighting.name
    if request.objective is None and learned_graph.objective == "laplacian" and weights in (None, STABLE_WEIGHTS):
        extra_time = None if limit is None else FMMC_TIME_SHARE * limit
        learned_graph = adapt_to_fmmc(learned_graph, extra_time, request.caller.progress)
    constraints = (request.max_degree, request.edges, request.host_edges, request.links, request.network)
    if all(constraint is None for constraint in constraints):
        advice = "without a limit, the complete graph mixes fastest; for a sparse one, pass {max_degree} or {edges}"
        request.caller.note(request.caller.fill_in_option_names(advice))
    schedule = graph_schedule(learned_graph, _weights_of_learned_graph(request), weight_options=weight_options)
    if is_named:
        notes = short_search_notes(learned_graph)
        if notes:
            request.caller.note(f"{request.topology}: {notes[0]}")
            schedule = schedule.recording(notes=notes)
    return schedule, learned_graph


def _weights_of_learned_graph(request: Request) -> Weighting | None:
    """Return the chosen weighting. A user's function gets the names and attributes, which the search does not keep."""
    links = request.links
    rule = request.weighting
    if links is None or rule is None or not rule.is_own:
        return rule
    if links.had_self_loops:
        warn_of_self_loops(rule.name)

    def build(learned: Graph) -> MixingMatrix:
        graph = with_attributes_of_links(learned, links)
        warn_of_changes(rule.name, graph)
        return rule.build(graph)

    return replace(rule, build=build)


def _learn_graph_for_data(limits: Limits, request: Request) -> Schedule:
    assert request.label_counts is not None
    return learn_for_data(
        limits,
        request.label_counts,
        undirected=request.undirected,
        seed=request.seed,
        time_limit=request.design_time_limit,
        workers=worker_count(limits.nodes, request),
        progress=request.caller.progress,
    )


def worker_count(nodes: int, request: Request) -> int:
    """Return the number of processes for a search's restarts."""
    if request.workers:
        return request.workers
    is_brief = request.design_time_limit is not None and request.design_time_limit < MIN_SECONDS_FOR_WORKERS
    if nodes <= MAX_NODES_WITHOUT_WORKERS or is_brief:
        return 1
    return usable_cores()


def _learn_round_sequence(limits: Limits, request: Request, time_limit: float | None) -> LearnedSequence:
    default_degree = 1 if request.network is None else limits.nodes - 1
    period = None
    if request.period is not None and request.period != "auto":
        period = int(request.period)
    return learn_sequence(
        limits.nodes,
        degree=request.max_degree or default_degree,
        period=period,
        allowed=limits.pairs,
        network=request.network,
        message_bytes=request.message_bytes or "",
        nonnegative=request.weights != "fdla",
        seed=request.seed,
        deadline=deadline_of(time_limit),
        tell=request.caller.progress,
    )


def _learn_fastest_on_network(limits: Limits, request: Request, network: Network) -> Schedule:
    """Search for both a sequence of rounds and one graph, and return the one that reaches consensus sooner."""
    size = request.message_bytes or ""
    limit = request.design_time_limit
    start_time = time.monotonic()
    sequence = None
    if options_that_are_set(**request.edge_limits) or request.weights not in (None, *SEQUENCE_WEIGHTS):
        request.caller.note(
            "the edge limits or weights that you passed only apply to one graph, so no sequence of rounds is tried"
        )
    else:
        try:
            sequence = _learn_round_sequence(limits, request, None if limit is None else limit * SEQUENCE_TIME_SHARE)
        except InputError as error:
            request.caller.note(f"found no sequence of rounds: {error}")
    if sequence is not None and sequence.stopped == "interrupt":
        return sequence_schedule(sequence)
    seconds_left = None
    if limit is not None:
        seconds_left = max(0.1, limit - (time.monotonic() - start_time))
    workers = worker_count(limits.nodes, request)
    try:
        graph = learn_on_network(
            network,
            size,
            limits,
            seed=request.seed,
            time_limit=seconds_left,
            workers=workers,
            progress=request.caller.progress,
        )
    except KeyboardInterrupt:
        if sequence is None:
            raise
        return sequence_schedule(replace(sequence, stopped="interrupt"))
    one_graph = graph_schedule(graph, _weights_of_learned_graph(request))
    if sequence is None or sequence.seconds is None:
        return one_graph
    if graph.graph.stopped == "interrupt":
        sequence = replace(sequence, stopped="interrupt")
    seconds = consensus_seconds(one_graph, network, size).worst_seconds or math.inf
    note = (
        f"time to reduce the consensus error 1000-fold: one graph {seconds:.4g} s, a sequence of rounds "
        f"{sequence.seconds:.4g} s"
    )
    with suppress(InputError):  # a ring all-reduce may be impossible if links are missing
        note += f", a ring all-reduce {allreduce_seconds(network, size):.4g} s"
    request.caller.note(note)
    if (sequence.seconds or 0) < seconds:
        return sequence_schedule(sequence)
    return one_graph
