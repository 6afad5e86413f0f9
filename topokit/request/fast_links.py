"""The candidates for training on a network: rounds on the links that are faster than a delay, and baselines."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from topokit.building.designer import design, design_graph
from topokit.errors import GraphError
from topokit.learned.rounds.search import LEARNED_ROUNDS_NAME
from topokit.matrix import FloatArray, Graph, IntArray
from topokit.network import parse_size
from topokit.network.cost import exchange_seconds
from topokit.request.given_links import without_edge_values
from topokit.request.judge import Judge
from topokit.request.model import Request
from topokit.request.on_links import ALL_LINKS, learn_rounds_for_request
from topokit.request.ranking import Candidate
from topokit.schedule import Schedule

SHORTEST_RING = "shortest-ring"
SPANNING_TREE = "spanning-tree"
COMPLETE = "complete"
BASELINE_NAMES = (SHORTEST_RING, SPANNING_TREE, COMPLETE)
NUM_DELAY_THRESHOLDS = 6  # from the least delay that connects the nodes to the largest, in equal ratios
PEER_COUNTS_TO_TRY = (1, 2, 4)
# The search does not know the delays, so slower links shorten its step only by chance, to about this share.
PRUNING_MARGIN = 0.8


def baseline_candidates(judge: Judge) -> Iterator[Candidate]:
    """Yield RING and MST of Marfoq et al. (2020), and the complete graph."""
    request = judge.request
    delays = _link_delays(request)
    is_complete = np.isfinite(delays).sum() == request.nodes * (request.nodes - 1)
    if not is_complete:
        yield Candidate(COMPLETE, {}, False, "some nodes are not linked")
    yield judge.try_build(SHORTEST_RING, {}, partial(_design_shortest_ring, delays, request.undirected))
    yield judge.try_build(SPANNING_TREE, {}, partial(_design_spanning_tree, delays))
    if is_complete:
        yield judge.try_build(COMPLETE, {}, partial(design, COMPLETE, request.nodes))


def search_on_fast_links(judge: Judge) -> Iterator[Candidate]:
    """Yield for each delay the learned weights of all faster links, and rounds with few peers on those links."""
    request = judge.request
    delays = _link_delays(request)
    try:
        connecting_delay = max(float(delays[edge]) for edge in _minimum_spanning_tree(delays).edges)
    except GraphError:
        return  # the baselines say why
    last_step_seconds: dict[int | None, float] = {}  # by the number of peers, or None for all links
    for search in _plan_link_searches(request, delays, connecting_delay):
        name = ALL_LINKS
        parameters: dict[str, Any] = {}
        if search.has_rounds:
            name = LEARNED_ROUNDS_NAME
            parameters["peers"] = search.peers
        milliseconds = np.format_float_positional(1000 * search.max_delay, precision=4, fractional=False, trim="-")
        parameters["delay"] = f"{milliseconds}ms"
        peers = parameters.get("peers")
        best_score = min((c.score for c in judge.candidates if c.ranked and c.score), default=np.inf)
        if PRUNING_MARGIN * last_step_seconds.get(peers, 0) >= best_score:
            yield Candidate(name, parameters, False, "not searched: its step was too slow to win even on faster links")
            continue
        run_search = partial(learn_rounds_for_request, request, search.peers, edges=search.edges)
        candidate = judge.try_search(name, parameters, run_search, share=0.5)
        yield candidate
        last_step_seconds[peers] = candidate.seconds or 0


class _LinkSearch(NamedTuple):
    """A search on the `edges` whose delay is at most `max_delay` seconds."""

    has_rounds: bool  # otherwise, the peers suffice for all edges at once, and only their weights are searched
    peers: int
    max_delay: float
    edges: IntArray


def _plan_link_searches(request: Request, delays: FloatArray, connecting_delay: float) -> list[_LinkSearch]:
    """Return the searches for several limits on the delay and on the peers, in the order in which to run them."""
    distinct_delays = np.unique(delays[np.isfinite(delays)])
    thresholds = np.geomspace(connecting_delay, distinct_delays[-1], NUM_DELAY_THRESHOLDS) * (1 + 1e-9)
    largest_delays_below = distinct_delays[distinct_delays.searchsorted(thresholds) - 1]
    searches = []
    for max_delay in np.unique(largest_delays_below):
        edges = np.argwhere(np.triu(delays <= max_delay))
        max_degree = int(np.bincount(edges.ravel()).max())
        max_peers = min(request.max_degree or max_degree, max_degree)
        peer_counts = {*(peers for peers in PEER_COUNTS_TO_TRY if peers < max_peers), max_peers}
        searches += [_LinkSearch(peers < max_degree, peers, max_delay, edges) for peers in peer_counts]
    # Weights for all links are found quickly and often win, so they come first, in case that the time runs out.
    return sorted(searches, key=lambda search: (search.has_rounds, search.peers, search.max_delay))


def _link_delays(request: Request) -> FloatArray:
    """Return the seconds of one message on each link alone. They are infinite for pairs that may not exchange any."""
    assert request.network is not None
    assert request.message_bytes is not None
    allowed = ~np.eye(request.nodes, dtype=bool)
    if request.graph is not None:
        given = nx.to_numpy_array(request.graph, range(request.nodes)) > 0
        allowed &= given & given.T
    size = parse_size(request.message_bytes, "the size of a message")
    return np.maximum(exchange_seconds(request.network, size, allowed), 1e-12)  # networkx reads 0 as no link


def _minimum_spanning_tree(delays: FloatArray) -> Graph:
    graph = nx.from_numpy_array(np.where(np.isfinite(delays), delays, 0))
    if not nx.is_connected(graph):
        raise GraphError("the links that go both ways do not connect all nodes")
    tree: Graph = nx.minimum_spanning_tree(graph)
    return tree


def _design_spanning_tree(delays: FloatArray) -> Schedule:
    tree = without_edge_values(_minimum_spanning_tree(delays), SPANNING_TREE)
    return design_graph(tree, "metropolis", name=SPANNING_TREE)


def _design_shortest_ring(delays: FloatArray, undirected: bool) -> Schedule:
    """Return the ring along Christofides' tour. Missing links count as very slow ones, so that it avoids them."""
    nodes = len(delays)
    slowest = delays[np.isfinite(delays)].max(initial=1e-12)
    tour = nx.approximation.christofides(nx.from_numpy_array(np.minimum(delays, nodes * slowest)))
    if np.isinf(delays[tour[:-1], tour[1:]]).any():
        raise GraphError("no ring through all nodes was found on these links")
    ring: Graph = nx.empty_graph(nodes, nx.Graph if undirected else nx.DiGraph)
    nx.add_path(ring, tour)
    return design_graph(ring, "uniform", name=SHORTEST_RING)
