"""Search for the graph that reaches consensus fastest on a network, with few edges where messages are slow.

Reducing the error by a factor F takes ln F / -ln(SLEM) rounds, and a round takes as long as the busiest resource. A
limit on the time per round bounds the number of messages per network card, and excludes links that are too slow. For
each of several such limits, the search finds the graph with the smallest SLEM. The graph with the smallest total time
wins, unless one round on the complete graph is faster.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace

import numpy as np
from scipy.sparse.csgraph import minimum_spanning_tree

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.errors import GraphError, InputError
from topokit.learned.graphs import LearnedGraph, learn
from topokit.learned.limits import Limits, require_limits
from topokit.matrix import FloatArray
from topokit.network.cost import duplex_card_rates, exchange_seconds, message_seconds, require_same_node_count
from topokit.network.model import Network, require_network
from topokit.network.quantities import parse_size
from topokit.schedule.recipe import records_recipe
from topokit.spectral import slem
from topokit.system.arguments import checks_keywords
from topokit.system.search import Search, Tell, deadline_of
from topokit.weights import laplacian_weights
from topokit.weights.optimal.solve import optimal_weights
from topokit.weights.optimal.time_to_consensus import rounds_to_reduce_error

# Limits to try on the number of messages that the slowest network card sends per round.
MESSAGES_PER_ROUND_CHOICES = (1, 2, 3, 4, 6, 8)
SLOW_LINK_FACTOR = 2  # a link is far if it takes this many times as long as one message
NUM_SLOW_LINK_BUDGETS = 4  # the number of limits to try on the seconds of far links
SLEM_TOLERANCE = 1e-4  # the SLEM of optimal weights is computed to this certified accuracy


@dataclass(frozen=True)
class NetworkGraph:
    """The graph that was found for a network.

    Attributes
    ----------
    weights : {"fmmc", "laplacian"}
        The weighting for `graph`. It achieves `slem`, and each round takes `round_seconds`.
    seconds : float
        Time to reduce the consensus error 1000-fold. The number of rounds is not rounded up.
    """

    graph: LearnedGraph = field(repr=False)
    weights: str
    slem: float
    round_seconds: float
    seconds: float

    def sentence(self) -> str:
        """Summarise the result in one sentence."""
        return (
            f"{self.seconds:.4g} s to reduce the error {ERROR_REDUCTION_FACTOR}-fold: "
            f"{self.seconds / self.round_seconds:.4g} "
            f"rounds of {self.round_seconds:.4g} s on {len(self.graph.edges)} edges, SLEM {self.slem:.6g} "
            f"({self.weights} weights)"
        )


@checks_keywords
@records_recipe
def learn_on_network(
    network: Network,
    message_bytes: str | float,
    limits: Limits | None = None,
    *,
    seed: int = 0,
    time_limit: float | None = None,
    workers: int = 1,
    progress: Tell | None = None,
    on_better: Callable[[NetworkGraph], None] | None = None,
) -> NetworkGraph:
    """Search for the graph that reduces the consensus error 1000-fold in the least time.

    On most networks, a sequence of rounds is faster than a static graph; see `learn_sequence`.

    Parameters
    ----------
    network : Network
        Node i of the graph runs on node i of the network.
    message_bytes : str or float
        Size of one vector: "100MB", or bytes.
    limits : Limits, optional
        Further limits; pairs without links are never joined.
    seed, time_limit, workers, progress
        As in `learn`.
    on_better : callable, optional
        Called with every better graph.

    Returns
    -------
    NetworkGraph
        After Ctrl-C or at the time limit, the best graph so far.

    Raises
    ------
    InputError
        If the network has a different number of nodes than the limits, or the size is invalid.
    GraphError
        If no connected graph meets the limits.

    Examples
    --------
    The last of three nodes has a slow network card, but one round on the complete graph is still fastest:

    >>> from topokit.network.model import Host, Link
    >>> hosts = tuple(Host(f"h{i}", (i,), rate, rate) for i, rate in enumerate([1e9, 1e9, 1e7]))
    >>> found = learn_on_network(Network(hosts, (Link(None, None, 1e9),)), 1e6)
    >>> int(found.graph.degree[2]), round(found.round_seconds, 3)
    (2, 0.2)
    """
    require_network(network)
    search = Search(deadline_of(time_limit), progress, on_better)
    size = parse_size(message_bytes, "the size of a message")
    user_limits = Limits(network.nodes) if limits is None else limits
    require_limits(user_limits)
    require_same_node_count(user_limits.nodes, network)
    if (
        user_limits.host_of is not None
        and user_limits.host_edges is not None
        and not np.array_equal(user_limits.host_of, network.host_of)
    ):
        raise InputError("the limits assign nodes to other hosts than the network does: omit hosts= and host_edges=")
    pair_seconds = exchange_seconds(network, size)
    candidate_limits = list(_limits_per_time_budget(network, pair_seconds, size, user_limits))
    if not candidate_limits:
        replace(user_limits, allowed=user_limits.pairs & np.isfinite(pair_seconds)).require()
        raise GraphError("no connected graph meets the limits on this network: relax the limits")
    with search.running(network.nodes):
        for k, graph_limits in enumerate(candidate_limits):
            time_share = None
            if search.time_left is not None:
                time_share = search.time_left / (len(candidate_limits) - k)
            try:
                graph = learn(
                    graph_limits, seed=seed, time_limit=time_share, searches=None if time_share else 2, workers=workers
                )
            except GraphError:  # these limits passed `require`, but the search found no graph within them
                continue
            candidate = _choose_weights_and_predict_time(graph, network, size, user_limits)
            search.offer(candidate, candidate.seconds)
            search.report_progress(f"static graph: {search.cost:.4g} s to reduce the error 1000-fold")
            if graph.stopped == "interrupt":
                raise KeyboardInterrupt
            if search.timed_out:
                break
        if _is_complete_faster(network, size, user_limits, search.cost):
            complete = replace(user_limits, min_edges=math.comb(network.nodes, 2))
            candidate = _choose_weights_and_predict_time(
                learn(complete, seed=seed, searches=1), network, size, user_limits
            )
            search.offer(candidate, candidate.seconds)
    if search.cost is None:
        raise InputError(
            "no connected graph was found within the limits and the time: relax the limits, or allow more time"
        )
    return replace(search.best, graph=replace(search.best.graph, stopped=search.stopped))


def _is_complete_faster(network: Network, size: float, user_limits: Limits, seconds: float | None) -> bool:
    """Return whether the links and the limits allow the complete graph, and its round takes less than `seconds`."""
    off_diagonal = ~np.eye(network.nodes, dtype=np.bool_)
    if not network.linked[off_diagonal].all() or user_limits.broken(np.argwhere(np.triu(off_diagonal))):
        return False
    source, target = np.nonzero(off_diagonal)
    return seconds is None or message_seconds(network, source, target, size).seconds < seconds


def _limits_per_time_budget(
    network: Network, pair_seconds: FloatArray, size: float, user_limits: Limits
) -> Iterator[Limits]:
    """Yield graph limits that correspond to increasing budgets for the time of a round."""
    card_seconds = size / duplex_card_rates(network)
    usable = user_limits.pairs & np.isfinite(pair_seconds)
    if not usable.any():
        return
    # If the network cards are unlimited, the fastest link sets the time unit.
    unit = max(float(card_seconds.max()), float(pair_seconds[usable].min()))
    seen = set()
    for budget in _round_time_budgets(unit, np.where(usable, pair_seconds, np.inf)):
        limit = budget * (1 + 1e-9)
        with np.errstate(divide="ignore"):
            messages_per_card = np.minimum(np.floor(limit / card_seconds), network.nodes**2).astype(np.int64)
        limits = replace(user_limits, allowed=usable & (pair_seconds <= limit))
        key = messages_per_card.tobytes() + limits.pairs.tobytes()
        if key in seen:
            continue
        seen.add(key)
        if len(network.hosts) == network.nodes:
            limits = replace(
                limits, max_degree=np.minimum(user_limits.degrees, np.maximum(messages_per_card[network.host_of], 1))
            )
        else:
            host_edges = messages_per_card
            if user_limits.host_edges is not None:
                host_edges = np.minimum(messages_per_card, user_limits.leaving)
            limits = replace(limits, hosts=network.host_of, host_edges=host_edges)
        with suppress(GraphError):
            limits.require()
            yield limits


def _round_time_budgets(unit: float, pair_seconds: FloatArray) -> list[float]:
    """Return seconds per round: those of a few messages, and steps from the slowest necessary link to the slowest."""
    linked = pair_seconds < np.inf
    necessary = max(unit, float(minimum_spanning_tree(np.where(linked, pair_seconds, 0)).max()))
    slowest = float(pair_seconds[linked].max())
    budgets = [count * unit for count in MESSAGES_PER_ROUND_CHOICES]
    if slowest > SLOW_LINK_FACTOR * unit > 0:
        budgets += np.geomspace(necessary, slowest, NUM_SLOW_LINK_BUDGETS).tolist()
    return sorted(budgets)


def _choose_weights_and_predict_time(
    graph: LearnedGraph, network: Network, size: float, user_limits: Limits
) -> NetworkGraph:
    """Choose weights for the graph, and predict its time to consensus.

    The graph's lower bound on the SLEM is dropped, because it does not bound the time.
    """
    if len(graph.edges) <= 1000:  # optimising the weights of more edges is too slow
        optimal = optimal_weights(graph.adjacency, "fmmc", width=SLEM_TOLERANCE)
        if optimal.stopped == "interrupt":
            raise KeyboardInterrupt
        weighted_slem = optimal.slem
        weights = "fmmc"
    else:
        weighted_slem = slem(laplacian_weights(graph.adjacency))
        weights = "laplacian"
    u, v = graph.edges.T
    seconds = message_seconds(network, np.append(u, v), np.append(v, u), size).seconds
    graph = replace(graph, limits=user_limits, bound=-math.inf, bound_name="trivial")
    return NetworkGraph(
        graph, weights, weighted_slem, seconds, seconds * rounds_to_reduce_error(weighted_slem, ERROR_REDUCTION_FACTOR)
    )
