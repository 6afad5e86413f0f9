"""The candidates for training on a network: rounds on the links that are faster than a delay, and baselines."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import networkx as nx
import numpy as np

from topokit.designer import design, design_graph
from topokit.errors import GraphError
from topokit.learned.rounds.search import LEARNED_ROUNDS
from topokit.matrix import FloatArray, Graph
from topokit.network import parse_size
from topokit.network.cost import exchange_seconds
from topokit.request.judge import Judge
from topokit.request.links import without_edge_values
from topokit.request.model import Request
from topokit.request.on_links import ALL_LINKS, learned_rounds
from topokit.request.ranking import Candidate
from topokit.schedule import Schedule

RING, TREE, COMPLETE = BASELINE_NAMES = "shortest-ring", "spanning-tree", "complete"
DELAYS = 6  # from the least delay that connects the nodes to the largest, in equal ratios
PEERS = (1, 2, 4)
PRUNING_MARGIN = (
    0.8  # the search does not know the delays, so slower links shorten its step only by chance, to about this share
)


def baseline_candidates(judge: Judge) -> Iterator[Candidate]:
    """Yield RING and MST of Marfoq et al. (2020), and the complete graph."""
    request, delays = judge.request, _link_delays(judge.request)
    if not (is_complete := np.isfinite(delays).sum() == request.nodes * (request.nodes - 1)):
        yield Candidate(COMPLETE, {}, False, "some nodes are not linked")
    yield judge.try_build(RING, {}, partial(_design_shortest_ring, delays, request.undirected))
    yield judge.try_build(
        TREE,
        {},
        lambda: design_graph(without_edge_values(_minimum_spanning_tree(delays), TREE), "metropolis", name=TREE),
    )
    if is_complete:
        yield judge.try_build(COMPLETE, {}, partial(design, COMPLETE, request.nodes))


def search_on_fast_links(judge: Judge) -> Iterator[Candidate]:
    """Yield for each delay the learned weights of all faster links, and rounds with few peers on those links."""
    request, delays = judge.request, _link_delays(judge.request)
    try:
        least = max(delays[edge] for edge in _minimum_spanning_tree(delays).edges)
    except GraphError:
        return  # the baselines say why
    known, searches = np.unique(delays[np.isfinite(delays)]), []
    limits = np.geomspace(least, known[-1], DELAYS) * (1 + 1e-9)
    for limit in np.unique(known[known.searchsorted(limits) - 1]):
        edges = np.argwhere(np.triu(delays <= limit))
        possible = int(np.bincount(edges.ravel()).max())
        most = min(request.max_degree or possible, possible)
        wanted = {*(peers for peers in PEERS if peers < most), most}
        searches += [(peers < possible, peers, limit, edges) for peers in wanted]
    # Weights for all links are found quickly and often win, so they come first, in case that the time runs out.
    seconds: dict[int | None, float] = {}  # of the last step with each number of peers, or with all links
    for has_rounds, peers, limit, edges in sorted(searches, key=lambda search: search[:3]):
        name, parameters = (LEARNED_ROUNDS, {"peers": peers}) if has_rounds else (ALL_LINKS, {})
        delay = np.format_float_positional(1000 * limit, precision=4, fractional=False, trim="-")
        named = {**parameters, "delay": f"{delay}ms"}
        kind = parameters.get("peers")
        if PRUNING_MARGIN * seconds.get(kind, 0) >= min(
            (c.score for c in judge.candidates if c.ranked and c.score), default=np.inf
        ):
            yield Candidate(name, named, False, "not searched: its step was too slow to win even on faster links")
            continue
        yield (found := judge.try_search(name, named, partial(learned_rounds, request, peers, edges=edges), 0.5))
        seconds[kind] = found.seconds or 0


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


def _design_shortest_ring(delays: FloatArray, undirected: bool) -> Schedule:
    """Return the ring along Christofides' tour. Missing links count as very slow ones, so that it avoids them."""
    nodes, slowest = len(delays), delays[np.isfinite(delays)].max(initial=1e-12)
    tour = nx.approximation.christofides(nx.from_numpy_array(np.minimum(delays, nodes * slowest)))
    if np.isinf(delays[tour[:-1], tour[1:]]).any():
        raise GraphError("no ring through all nodes was found on these links")
    ring: Graph = nx.empty_graph(nodes, nx.Graph if undirected else nx.DiGraph)
    nx.add_path(ring, tour)
    return design_graph(ring, "uniform", name=RING)
