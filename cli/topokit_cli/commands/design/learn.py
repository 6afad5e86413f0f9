"""``topokit design --learn``: search for a graph within limits, or for a sequence of rounds."""

from __future__ import annotations

import math
import re
import time
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from topokit.errors import GraphError, InputError, choices
from topokit.graphs.edge_weights import is_weighted
from topokit.learned import OBJECTIVES, LearnedSequence, Limits, learn, learn_for_data, learn_on_network, learn_sequence
from topokit.learned.schedules import graph_schedule, sequence_schedule
from topokit.matrix import Graph
from topokit.network import Network, allreduce_seconds, consensus_seconds
from topokit.schedule import Schedule
from topokit.skew import LabelCounts
from topokit.system.search import deadline_of
from topokit.system.threads import usable_cores
from topokit_cli.commands.design.options import NO_NETWORK, SEARCH_SHARE, DesignOptions
from topokit_cli.options.shared import refuse
from topokit_cli.options.sources import weightings
from topokit_cli.printing.output import Ticker, out
from topokit_trainer.runner.settings import flag

if TYPE_CHECKING:
    from topokit.learned.graphs import LearnedGraph

FEW = 24  # up to this many nodes, a search ends before worker processes would have started
BRIEF = 10.0  # seconds; with a shorter time limit, starting worker processes does not pay off
SEQUENCE_SHARE = 0.5  # share of the time limit for the sequence, if both a graph and a sequence are tried
SEQUENCE_WEIGHTS = ("fmmc", "fdla")  # nonnegative weights, and weights of any sign


class FlagLimits(Limits):
    """Limits whose error messages name the command's options."""

    def name_of(self, limit: str) -> str:
        """Return the option that sets a limit."""
        return "--graph" if limit == "allowed" else flag(limit)


def learned(
    nodes: int, options: DesignOptions, graph: Graph | None, network: Network | None, counts: LabelCounts | None
) -> tuple[Schedule, LearnedGraph | None]:
    """Return the best schedule, and the result of a plain search for one graph. `graph` holds the allowed edges."""
    options = replace(options, time_limit=options.shares[0])
    on_network = network is not None and options.objective in (None, "seconds")
    if on_network and options.max_degree == 1 and options.period is None:
        # With one peer per node, a single graph is disconnected, so search for a sequence of rounds.
        options = replace(options, period="auto", objective=None)
    _check(options, network, one_graph=options.period is None and not on_network)
    found: LearnedGraph | None = None
    limits = _limits(nodes, options, graph, network)
    if options.weights == "uniform" and limits.regular is None:
        raise InputError(
            "uniform weights need a regular graph, which these limits do not guarantee: choose other --weights"
        )
    if options.period is not None:
        schedule = sequence_schedule(_sequence(limits, options, network, options.time_limit))
    elif on_network and network is not None:
        schedule = _on_network(limits, options, network)
    elif options.learns_for_data and counts is not None:
        schedule = _for_data(limits, options, counts)
    else:
        schedule, found = _one_graph(limits, options)
        if (options.max_degree, options.edges, options.host_edges, graph, network) == (None,) * 5:
            out.note("without a limit, the complete graph is best; for a sparse one, pass --max-degree or --edges")
    names = None if graph is None else [graph.nodes[node].get("label") for node in sorted(graph)]
    if names is None or None in names:
        return schedule, found
    return replace(schedule, provenance={**schedule.provenance, "labels": names}), found


def _check(options: DesignOptions, network: Network | None, one_graph: bool) -> None:
    """Reject incompatible options before the search starts."""
    objective, period, per_host = options.objective, options.period, options.network.nodes_per_host
    known = (*OBJECTIVES, "seconds", "disagreement")
    if objective is not None and objective not in known:
        raise InputError(f"unknown objective {objective!r}; {choices(objective, known)}")
    of_graphs = ("objective", "edges", "min_edges", "host_edges", "workers")
    given = next((name for name in of_graphs if getattr(options, name) is not None), "")
    alone = "it only applies when minimizing the SLEM of one graph, not with --period or on a network"
    no_limits = "--learn does not support this limit: omit it"
    own_weights = "a sequence supports only fmmc (nonnegative weights, the default) and fdla (weights of any sign)"
    for wrong, option, why in (
        (objective == "seconds" and network is None, "--objective", NO_NETWORK),
        (
            options.weights == "given",
            "--weights",
            "'given' reads weights from a file, so it cannot be used with --learn",
        ),
        (options.width and not one_graph, "--width", alone),
        (options.method and not one_graph, "--method", alone),
        (options.max_weight is not None, "--max-weight", no_limits),
        (options.no_self_loops, "--no-self-loops", no_limits),
        (period and given, flag(given), "it does not apply to a sequence of rounds: omit it"),
        (period and options.weights not in (None, *SEQUENCE_WEIGHTS), "--weights", own_weights),
        (
            period not in (None, "auto") and not re.fullmatch("[1-9][0-9]{0,5}", period or ""),
            "--period",
            f"expected a number of rounds or auto, got {period!r}",
        ),
        (period not in (None, "auto") and network, "--period", "on a network the search chooses the period: pass auto"),
        (options.host_edges is not None and not (per_host or network), "--host-edges", "also pass --nodes-per-host"),
        (
            per_host and options.host_edges is None and not network,
            "--nodes-per-host",
            "also pass --host-edges, or a network (--bandwidth)",
        ),
    ):
        if wrong:
            refuse(option, why)


def _limits(nodes: int, options: DesignOptions, graph: Graph | None, network: Network | None) -> Limits:
    allowed = None
    if graph is not None:
        if graph.is_directed():
            raise GraphError("--learn needs an undirected graph, but this one is directed: omit --directed")
        if is_weighted(graph):
            out.note(f"{options.graph}: the values on its edges were ignored; pass latencies or bandwidths as --links")
        allowed = [(min(pair), max(pair)) for pair in graph.edges if pair[0] != pair[1]]
    given: dict[str, Any] = {
        "allowed": allowed,
        # For a sequence, --max-degree limits each round, not the union of the rounds.
        "max_degree": options.max_degree if options.period is None else None,
        "edges": options.edges,
        "min_edges": options.min_edges,
        "host_edges": options.host_edges,
    }
    if network is not None:
        limits = FlagLimits.of_network(network, **given)
    else:
        per_host = options.network.nodes_per_host
        if per_host is not None and nodes % per_host:
            raise InputError(f"{nodes} nodes cannot be split into hosts of {per_host}; expected a divisor of {nodes}")
        limits = FlagLimits(nodes, hosts=None if per_host is None else np.arange(nodes) // per_host, **given)
    limits.require()
    return limits


def _one_graph(limits: Limits, options: DesignOptions) -> tuple[Schedule, LearnedGraph]:
    """Search for the single graph that minimizes the objective."""
    # On regular graphs, uniform weights equal Metropolis-Hastings weights.
    suits = {name: name for name in OBJECTIVES} | {"auto": "fmmc", "sdp": "fdla", "uniform": "metropolis-hastings"}
    limit, weighted = options.time_limit, dict(options.weight_options)
    if weighted and limit is not None:  # reserve time to optimize the weights of the resulting graph
        limit, weighted["time_limit"] = SEARCH_SHARE * limit, (1 - SEARCH_SHARE) * limit
    named = options.topology is not None  # learned:degree=3 is the same graph here as in every other command
    rule = "" if named or options.weights is None else weightings()[options.weights].name
    found = learn(
        limits,
        options.objective or suits.get(rule, "laplacian"),
        searches=1 if named else None,
        seed=options.seed,
        time_limit=limit,
        workers=_workers(limits.nodes, options),
        progress=Ticker(),
    )
    return graph_schedule(found, options.weights, weight_options=weighted), found


def _for_data(limits: Limits, options: DesignOptions, counts: LabelCounts) -> Schedule:
    return learn_for_data(
        limits,
        counts,
        undirected=options.undirected,
        seed=options.seed,
        time_limit=options.time_limit,
        workers=_workers(limits.nodes, options),
        progress=Ticker(),
    )


def _workers(nodes: int, options: DesignOptions) -> int:
    brief = options.time_limit is not None and options.time_limit < BRIEF
    return options.workers or (1 if nodes <= FEW or brief else usable_cores())


def _sequence(
    limits: Limits, options: DesignOptions, network: Network | None, time_limit: float | None
) -> LearnedSequence:
    return learn_sequence(
        limits.nodes,
        degree=options.max_degree or (1 if network is None else limits.nodes - 1),
        period=None if options.period in (None, "auto") else int(options.period or 0),
        allowed=limits.pairs,
        network=network,
        message_bytes=options.network.model_size or "",
        nonnegative=options.weights != "fdla",
        seed=options.seed,
        deadline=deadline_of(time_limit),
        tell=Ticker(),
    )


def _on_network(limits: Limits, options: DesignOptions, network: Network) -> Schedule:
    """Search for both a sequence of rounds and one graph, and return the one that reaches consensus sooner."""
    size, limit = options.network.model_size or "", options.time_limit
    # Edge limits and most weightings only apply to one graph, not to a sequence.
    fixed = any(value is not None for value in (options.edges, options.min_edges, options.host_edges))
    begin, sequence = time.monotonic(), None
    if fixed or options.weights not in (None, *SEQUENCE_WEIGHTS):
        out.note(
            "the edge limits or weights that you passed only apply to one graph, so no sequence of rounds is tried"
        )
    else:
        try:
            sequence = _sequence(limits, options, network, None if limit is None else limit * SEQUENCE_SHARE)
        except InputError as error:
            out.note(f"found no sequence of rounds: {error}")
    if sequence is not None and sequence.stopped == "interrupt":
        return sequence_schedule(sequence)
    left = None if limit is None else max(0.1, limit - (time.monotonic() - begin))
    workers = _workers(limits.nodes, options)
    try:
        graph = learn_on_network(
            network, size, limits, seed=options.seed, time_limit=left, workers=workers, progress=Ticker()
        )
    except KeyboardInterrupt:
        if sequence is None:
            raise
        return sequence_schedule(replace(sequence, stopped="interrupt"))
    one = graph_schedule(graph, options.weights)
    if sequence is None or sequence.seconds is None:
        return one
    if graph.graph.stopped == "interrupt":
        sequence = replace(sequence, stopped="interrupt")
    seconds = consensus_seconds(one, network, size).worst_seconds or math.inf
    told = (
        f"time to reduce the consensus error 1000-fold: one graph {seconds:.4g} s, a sequence of rounds "
        f"{sequence.seconds:.4g} s"
    )
    with suppress(InputError):  # a ring all-reduce may be impossible if links are missing
        told += f", a ring all-reduce {allreduce_seconds(network, size):.4g} s"
    out.note(told)
    return sequence_schedule(sequence) if (sequence.seconds or 0) < seconds else one
