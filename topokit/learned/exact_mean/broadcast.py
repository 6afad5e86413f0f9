"""Search for a short broadcast in which each node sends to a limited number of neighbours per round.

Each round is a matching of informed to uninformed nodes that prefers the nodes of the highest priority. The nodes that
were informed last, and those that passed the value to them, get a higher priority in the next attempt. The search
counts attempts, not seconds, so the same seed gives the same broadcast.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle, islice
from random import Random

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import dijkstra

from topokit.learned.exact_mean.round_bounds import eccentricities
from topokit.matrix import IntArray

MAX_ROOT_EDGES = 24  # the number of central edges from which a broadcast may start
MAX_ROOT_NODES = 8  # and that of central nodes
ROOTS_PER_STAGE = (None, 16, 8, 4)  # each stage of the search continues with so many of the most promising roots
MAX_ATTEMPTS = 80  # in a stage
MAX_WORK = 100_000  # in a stage; an attempt costs 1 for each edge, and for each round in which a node waits
PRIORITY_STEP = 1.0  # in rounds; the mean increase for a node that has delayed an attempt


@dataclass(frozen=True)
class Broadcast:
    """The rounds in which a value spreads from the roots to all nodes.

    Attributes
    ----------
    roots : tuple of int
        The nodes that have the value at first. They are all linked to each other.
    senders : list of dict
        For each round, the sender of each node that gets the value.
    gather : list of dict or None
        On one-way links, the same for a broadcast against their direction, which gathers the mean if run backwards.
    """

    roots: tuple[int, ...]
    senders: list[dict[int, int]]
    gather: list[dict[int, int]] | None = None

    @property
    def period(self) -> int:
        """The rounds that compute the mean along this broadcast."""
        if self.gather is not None:
            return len(self.gather) + len(self.senders)
        return _gather_and_broadcast_rounds(self.roots, len(self.senders))


def _gather_and_broadcast_rounds(roots: Sequence[int], depth: int) -> int:
    """Count the rounds towards the roots and back, and the one in which several roots exchange their values."""
    if len(roots) > 1:
        return 2 * depth + 1
    return 2 * depth


def find_broadcast(
    adjacency: sparse.csr_array, eccentricity: IntArray, peers: int, *, lower_bound: int = 0, seed: int = 0
) -> Broadcast:
    """Return the broadcast with the shortest period that the search finds. It stops at the lower bound.

    Examples
    --------
    >>> from topokit.graphs.adjacency import adjacency_of_edges
    >>> path = adjacency_of_edges(4, np.array([[0, 1], [1, 2], [2, 3]]))
    >>> find_broadcast(path, np.array([3, 2, 2, 3]), peers=1).period
    3
    """
    neighbours = neighbour_lists(adjacency)
    rng = Random(seed)
    central = _central_roots(neighbours, eccentricity, peers)
    searches = [_BroadcastSearch(adjacency, neighbours, roots, peers) for roots in central]
    searches.sort(key=lambda search: search.min_period)
    best = searches[0].attempt_broadcast(rng)
    work = adjacency.nnz // 2 + sum(t * len(senders) for t, senders in enumerate(best.senders, start=1))
    attempts = min(MAX_WORK // work, MAX_ATTEMPTS)
    for max_roots in ROOTS_PER_STAGE:
        searches = [search for search in searches if search.min_period < best.period][:max_roots]
        for search in islice(cycle(searches), attempts):
            if best.period <= lower_bound:
                return best
            if search.min_period < best.period:
                best = min(best, search.attempt_broadcast(rng), key=lambda broadcast: broadcast.period)
        searches.sort(key=lambda search: search.best_attempt)
    return best


def find_one_way_broadcast(
    adjacency: sparse.csr_array, eccentricity: IntArray, peers: int, *, seed: int = 0
) -> Broadcast:
    """Return a short broadcast on one-way links, with a second tree that gathers the mean at its root.

    Examples
    --------
    >>> from topokit.graphs.adjacency import adjacency_of_edges
    >>> ring = adjacency_of_edges(3, np.array([[0, 1], [1, 2], [2, 0]]), directed=True)
    >>> find_one_way_broadcast(ring, np.array([2, 2, 2]), peers=1)
    Broadcast(roots=(0,), senders=[{1: 0}, {2: 1}], gather=[{2: 0}, {1: 2}])
    """
    rng = Random(seed)
    backward = sparse.csr_array(adjacency.T)
    round_trips = eccentricity + eccentricities(backward)
    broadcasts = []
    for root in np.argsort(round_trips, kind="stable")[:MAX_ROOT_NODES].tolist():
        spread, gather = (_shortest_rounds_from(root, links, peers, rng) for links in (adjacency, backward))
        broadcasts.append(Broadcast((root,), spread, gather))
    return min(broadcasts, key=lambda broadcast: broadcast.period)


def _shortest_rounds_from(root: int, adjacency: sparse.csr_array, peers: int, rng: Random) -> list[dict[int, int]]:
    search = _BroadcastSearch(adjacency, neighbour_lists(adjacency), (root,), peers)
    attempts = min(MAX_WORK // adjacency.nnz, MAX_ATTEMPTS) // MAX_ROOT_NODES
    return min((search.attempt_broadcast(rng, one_way=True).senders for _ in range(1 + attempts)), key=len)


def neighbour_lists(adjacency: sparse.csr_array) -> list[list[int]]:
    """Return the nodes to which each node can send."""
    return [row.tolist() for row in np.split(adjacency.indices, adjacency.indptr[1:-1])]


def _central_roots(neighbours: list[list[int]], eccentricity: IntArray, peers: int) -> list[tuple[int, ...]]:
    """Return central edges, the cliques that grow from them, and central nodes. Higher degrees win ties."""
    farthest = eccentricity.tolist()
    degree = [len(row) for row in neighbours]
    edges = [(u, v) for u, row in enumerate(neighbours) for v in row if u < v]
    edges.sort(key=lambda edge: (farthest[edge[0]] + farthest[edge[1]], -degree[edge[0]] - degree[edge[1]]))
    roots: list[tuple[int, ...]] = list(edges[:MAX_ROOT_EDGES])
    nodes = sorted(range(len(neighbours)), key=lambda node: (farthest[node], -degree[node]))
    cliques = [_grow_clique(neighbours, edge, peers + 1) for edge in roots]
    singles = [(node,) for node in nodes[:MAX_ROOT_NODES]]
    return list(dict.fromkeys([*singles, *cliques, *roots]))


def _grow_clique(neighbours: list[list[int]], edge: Sequence[int], max_size: int) -> tuple[int, ...]:
    """Add common neighbours to an edge, those of the highest degree first."""
    clique = list(edge)
    common = set(neighbours[edge[0]]).intersection(neighbours[edge[1]])
    for node in sorted(common, key=lambda node: (-len(neighbours[node]), node)):
        if node in common and len(clique) < max_size:
            clique.append(node)
            common.intersection_update(neighbours[node])
    return tuple(sorted(clique))


class _BroadcastSearch:
    """The attempts to broadcast from one set of roots.

    Attributes
    ----------
    min_period : int
        No attempt can be shorter, because of the distance to the farthest node.
    best_attempt : tuple of int
        The period of the best attempt so far, and the number of nodes that its last round informs.
    """

    def __init__(
        self, adjacency: sparse.csr_array, neighbours: list[list[int]], roots: tuple[int, ...], peers: int
    ) -> None:
        self.neighbours = neighbours
        self.roots = roots
        self.peers = peers
        distances = dijkstra(adjacency, indices=roots, unweighted=True, min_only=True)
        self.depth: list[int] = distances.astype(np.int64).tolist()
        self.min_period = _gather_and_broadcast_rounds(roots, max(self.depth))
        self.best_attempt = (2 * len(neighbours), 0)
        self.priority: list[float] = []

    def attempt_broadcast(self, rng: Random, *, one_way: bool = False) -> Broadcast:
        """Broadcast with the current priorities, and raise those of the nodes that delayed the end."""
        if not self.priority:
            self.priority = self._estimate_remaining_rounds(rng)
        rounds = self._simulate_broadcast()
        broadcast = Broadcast(self.roots, rounds)
        if len(self.roots) == 1 and len(rounds[0]) == 1 and not one_way:
            # One exchange replaces a message there and one back.
            broadcast = Broadcast((*self.roots, *rounds[0]), rounds[1:])
        if not rounds:
            return broadcast
        delayed = set(rounds[-1])
        self.best_attempt = min(self.best_attempt, (broadcast.period, len(delayed)))
        for senders in reversed(rounds):
            delayed.update([sender for node, sender in senders.items() if node in delayed])
        for node in sorted(delayed):
            self.priority[node] += 2 * PRIORITY_STEP * rng.random()
        return broadcast

    def _estimate_remaining_rounds(self, rng: Random) -> list[float]:
        """Estimate how long each node needs to inform the nodes behind it. A little noise breaks ties."""
        depth = self.depth
        remaining = [0.0] * len(depth)
        for node in sorted(range(len(depth)), key=depth.__getitem__, reverse=True):
            behind = [remaining[other] for other in self.neighbours[node] if depth[other] > depth[node]]
            behind.sort(reverse=True)
            ends = (1 + place // self.peers + rounds for place, rounds in enumerate(behind))
            remaining[node] = max(ends, default=0) + 0.1 * rng.random()
        return remaining

    def _simulate_broadcast(self) -> list[dict[int, int]]:
        """Return the senders of each round, until all nodes are informed."""
        informed = set(self.roots)
        newest = list(self.roots)
        offers: dict[int, list[int]] = defaultdict(list)  # the informed neighbours of each uninformed node
        rounds = []
        while len(informed) < len(self.neighbours):
            for sender in newest:
                for node in self.neighbours[sender]:
                    if node not in informed:
                        offers[node].append(sender)
            senders = assign_senders(sorted(offers, key=self.priority.__getitem__, reverse=True), offers, self.peers)
            newest = list(senders)
            informed.update(newest)
            for node in newest:
                del offers[node]
            rounds.append(senders)
        return rounds


def assign_senders(nodes: list[int], offers: dict[int, list[int]], peers: int) -> dict[int, int]:
    """Give as many nodes as possible a sender, the first nodes first. A sender serves at most `peers` nodes."""
    senders: dict[int, int] = {}
    served: dict[int, list[int]] = defaultdict(list)
    exhausted: set[int] = set()  # senders that are busy, and whose nodes cannot move to another sender
    for node in nodes:
        # Search breadth first for a free sender. On the way, each busy sender would hand one of its nodes on.
        wanted_by: dict[int, int] = {}
        queue = [node]
        free_sender = None
        for receiver in queue:
            for sender in offers[receiver]:
                if sender in wanted_by or sender in exhausted:
                    continue
                wanted_by[sender] = receiver
                if len(served[sender]) < peers:
                    free_sender = sender
                    break
                queue.extend(served[sender])
            if free_sender is not None:
                break
        if free_sender is None:
            exhausted.update(wanted_by)
        while free_sender is not None:
            moved = wanted_by[free_sender]
            previous = senders.get(moved)
            senders[moved] = free_sender
            served[free_sender].append(moved)
            if previous is not None:
                served[previous].remove(moved)
            free_sender = previous
    return senders
