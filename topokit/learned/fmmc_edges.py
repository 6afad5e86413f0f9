"""Search for the edges with the largest gap under fmmc weights, which graphs with hubs get by default.

The weights of a hub must sum to at most 1, so the edges that are best with equal weights are often poor with these. A
move removes one or two edges, lets `RoughWeights` adapt, and adds the edges that promise the most. Bounds on optimal
weights then decide between the best graphs and those from which the search started, so the result is never worse.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from topokit.building.apply_weights import design_plain_graph
from topokit.convergence.self_weights import unstable_self_weight
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.learned.fmmc_race import Contender, unbeaten
from topokit.learned.fmmc_weights import RoughWeights
from topokit.learned.limits import Limits
from topokit.learned.moves import EdgeListGraph
from topokit.learned.objectives import SLEM_TOLERANCE
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.system.search import Search, Stopped, Tell

POWER = 8  # of the soft gap; with a higher one, the weights adapt too slowly to a move
START_STEPS = 5  # of the weights of the first graph
MAX_REMOVED_EDGES = 2  # by each move after the first
STEPS_AFTER_MANY_REMOVALS = 3
NOISE = 0.05  # the standard deviation of the logarithm of each node's factor in the ratings
TEMPERATURE = 0.01  # the search continues from a graph whose soft gap is smaller by about this share
MOVES_TIME_SHARE = 0.6  # of a time limit; the rest is for the optimal weights of the best graphs
# Pairs of (maximum number of nodes, number of eigendecompositions for the moves), used if there is no time limit.
EVALUATIONS_BY_SIZE = ((12, 600), (32, 1500), (64, 1200), (128, 400), (256, 150), (math.inf, 80))
EVALUATIONS_PER_SHORTLISTED_GRAPH = 120
SHARPENING = ((6, 12), (10, 30))  # pairs of (steps, power) that bring the soft gaps of the shortlist closer to the gaps
SHORTLISTED_PER_FINALIST = 3
MAX_USELESS_SHARE = 0.002  # an edge with a larger share of the soft gap is not tested for being useless


class FmmcGraph(NamedTuple):
    """A graph's edges in ascending order, its SLEM with fmmc weights, and why the search ended.

    The SLEM is only an upper bound if the search was cut short, or the limits fix some edges.
    """

    edges: IntArray
    slem: float
    stopped: Stopped


def laplacian_weights_diverge(nodes: int, edges: IntArray) -> bool:
    """Return whether training can diverge with the Laplacian weights of a connected graph, so that it gets fmmc.

    Examples
    --------
    >>> star = np.array([[0, leaf] for leaf in range(1, 8)])
    >>> laplacian_weights_diverge(8, star), laplacian_weights_diverge(3, star[:2])
    (True, False)
    """
    schedule = design_plain_graph(adjacency_of_edges(nodes, edges), "laplacian")
    return unstable_self_weight(schedule.rule) is not None


def improve_for_fmmc(
    limits: Limits, starts: Sequence[IntArray], *, seed: int, deadline: float, progress: Tell | None
) -> FmmcGraph:
    """Improve on the `starts`, which are the edges of connected graphs within the limits.

    The moves begin at the first one, and continue until the `deadline` if that is finite. If the limits fix some edges,
    any other edge that does not raise the gap is left out.

    Examples
    --------
    >>> path = np.array([[0, 1], [1, 2], [2, 3]])
    >>> ring = improve_for_fmmc(Limits(4, edges=4), [path], seed=0, deadline=math.inf, progress=None)
    >>> round(ring.slem, 4), np.bincount(ring.edges.ravel()).tolist()
    (0.3333, [2, 2, 2, 2])
    """
    search: Search[IntArray] = Search(deadline, progress)
    searcher = _FmmcSearch(limits, search, np.random.default_rng(seed))
    with search.running(limits.nodes):
        searcher.run(starts)
    if math.isfinite(deadline) and search.stopped == "end":
        search.stopped = "time"
    return FmmcGraph(search.best, search.cost, search.stopped)


class _FmmcSearch:
    """One search. Its `search` keeps the edges with the lowest SLEM that any weights have reached."""

    def __init__(self, limits: Limits, search: Search[IntArray], rng: np.random.Generator) -> None:
        self.limits = limits
        self.search = search
        self.rng = rng
        self.is_movable = limits.pairs if limits.fixed_pairs is None else ~limits.fixed_pairs
        self.usual_evaluations = next(count for max_nodes, count in EVALUATIONS_BY_SIZE if limits.nodes <= max_nodes)
        self.evaluations = 0
        self.shortlist: dict[bytes, RoughWeights] = {}

    def run(self, starts: Sequence[IntArray]) -> None:
        """Move edges, compare the finalists by their optimal weights, and drop useless edges."""
        first = self._start_weights(starts[0])
        self._record(first)
        if self.search.timed_out:
            return
        self._walk(first)
        slems = {edges.tobytes(): (edges, 1.0) for edges in starts}  # ties go to these, which come first
        slems |= {each.edges.tobytes(): (each.edges, 1 - each.gap) for each in self._best_of_shortlist()}
        remaining = unbeaten([self._contender(edges, slem) for edges, slem in slems.values()])
        winner = remaining[0]
        if self.search.timed_out:  # nothing is proved, so the weights that were found decide
            winner = min(remaining, key=lambda each: each.upper)
        self.search.best = winner.edges
        self.search.cost = winner.upper
        if self.limits.fixed_pairs is None:
            self.search.cost = winner.slem()
        else:
            self._drop_useless_edges(winner)

    def _contender(self, edges: IntArray, known_slem: float = 1.0) -> Contender:
        return Contender(self.limits.nodes, edges, self.search.deadline, known_slem)

    def _walk(self, start: RoughWeights) -> None:
        """Make moves until the evaluations or the time are used up."""
        time_left = self.search.time_left
        max_evaluations = self.usual_evaluations if time_left is None else math.inf
        deadline = math.inf if time_left is None else time.monotonic() + MOVES_TIME_SHARE * time_left
        current = self._improved(start, START_STEPS, deadline)
        self._record(current)
        # The first move chooses all added edges anew, as far as the evaluations allow.
        count = 1 if self.limits.fixed_pairs is None else self.usual_evaluations
        noise = 0.0
        while self.evaluations < max_evaluations and time.monotonic() < deadline:
            moved = self._move(current, count, noise, deadline)
            if moved.is_connected and len(moved.edges) >= self.limits.fewest_edges:
                self._record(moved)
                if moved.soft_gap > current.soft_gap * (1 - TEMPERATURE * self.rng.exponential()):
                    current = moved
            count = int(self.rng.integers(1, MAX_REMOVED_EDGES + 1))
            noise = NOISE

    def _start_weights(self, edges: IntArray) -> RoughWeights:
        return RoughWeights.of_graph(EdgeListGraph(self.limits.nodes, edges).adjacency, POWER)

    def _improved(self, weights: RoughWeights, steps: int, deadline: float) -> RoughWeights:
        """Take steps of the weights while there is time, and count them."""
        for _ in range(steps):
            if time.monotonic() < deadline:
                weights = weights.improved(1)
                self.evaluations += 1
        return weights

    def _move(self, weights: RoughWeights, count: int, noise: float, deadline: float) -> RoughWeights:
        """Remove `count` random edges, and add the best ones for as long as the limits allow."""
        movable = weights.edges[self.is_movable[*weights.edges.T]]
        removed = self.rng.permutation(movable)[:count]
        steps = 1 if 2 * len(removed) <= self.usual_evaluations else 0  # besides the one of `with_best_edge`
        steps_after_removal = 1 if len(removed) <= MAX_REMOVED_EDGES else STEPS_AFTER_MANY_REMOVALS
        weights = self._improved(weights.without(removed), steps_after_removal, deadline)
        while len(weights.edges) < self.limits.most_edges and time.monotonic() < deadline:
            is_open = self._open_pairs(weights.matrix > 0)
            if not is_open.any():
                break
            node_noise: FloatArray = np.exp(noise * self.rng.standard_normal(self.limits.nodes))
            weights = self._improved(weights.with_best_edge(is_open, node_noise), steps, deadline)
            self.evaluations += 1
        self.evaluations += 1
        return self._improved(weights, 1, deadline)

    def _open_pairs(self, adjacency: BoolArray) -> BoolArray:
        """Return the pairs that can be joined within the limits."""
        limits = self.limits
        has_room = adjacency.sum(axis=1) < limits.degrees
        is_open = limits.pairs & ~adjacency & has_room & has_room[:, None]
        if limits.host_edges is not None:
            assert limits.host_of is not None
            crosses = limits.host_of[:, None] != limits.host_of
            leaving = np.bincount(limits.host_of, (adjacency & crosses).sum(axis=1), limits.leaving.size)
            may_leave = (leaving < limits.leaving)[limits.host_of]
            is_open &= ~crosses | (may_leave & may_leave[:, None])
        return np.asarray(is_open)

    def _record(self, weights: RoughWeights) -> None:
        """Put a graph on the shortlist if it is among the best."""
        if self.search.offer(weights.edges, 1 - weights.gap):
            self.search.report_progress(f"search for fmmc weights: gap {weights.gap:.6g} or more")
        key = weights.edges.tobytes()
        if key not in self.shortlist or weights.soft_gap > self.shortlist[key].soft_gap:
            self.shortlist[key] = weights
        if len(self.shortlist) > max(1, self.usual_evaluations // EVALUATIONS_PER_SHORTLISTED_GRAPH):
            del self.shortlist[self._ranked_shortlist()[-1].edges.tobytes()]

    def _ranked_shortlist(self) -> list[RoughWeights]:
        return sorted(self.shortlist.values(), key=lambda weights: -weights.soft_gap)

    def _best_of_shortlist(self) -> list[RoughWeights]:
        """Return the graphs that deserve optimal weights."""
        shortlisted = self._ranked_shortlist()
        if len(shortlisted) > 1 and not self.search.timed_out:
            for steps, power in SHARPENING:
                shortlisted = [weights.improved(steps, power) for weights in shortlisted]
            shortlisted.sort(key=lambda weights: -weights.soft_gap)
        return shortlisted[: math.ceil(len(shortlisted) / SHORTLISTED_PER_FINALIST)]

    def _drop_useless_edges(self, winner: Contender) -> None:
        """Drop the added edges with the smallest shares of the soft gap, until one turns out to be needed."""
        weights = self.shortlist.get(winner.edges.tobytes())
        if weights is None:
            weights = self._start_weights(winner.edges).improved(START_STEPS)
        _, sharpest_power = SHARPENING[-1]
        shares = weights.improved(0, sharpest_power).edge_shares()
        is_suspect = self.is_movable[*weights.edges.T] & (shares < MAX_USELESS_SHARE)
        is_kept = np.ones(shares.size, dtype=np.bool_)
        for index in np.flatnonzero(is_suspect)[shares[is_suspect].argsort()]:
            is_kept[index] = False
            rest = weights.without(weights.edges[~is_kept])
            if not rest.is_connected:
                return
            smaller = self._contender(rest.edges, 1 - rest.gap)
            unbeaten([smaller, winner])  # tightens their bounds
            if smaller.upper > winner.lower + 2 * SLEM_TOLERANCE * (1 - winner.lower):
                return
            self.search.best = smaller.edges
