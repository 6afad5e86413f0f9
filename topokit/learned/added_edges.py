"""Add edges to a given graph, by the search of `graphs` with the given edges fixed.

That search rates its moves by a barrier, which only approximates the objective. With few movable edges, it is
affordable to compute the objective itself after the best-rated moves, so the best graph is then improved in that way.
So are the edges of the greedy rule in `fiedler`, if they are better.

For fmmc weights, `fmmc_edges` improves the greedy edges instead.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from heapq import heappop, heappush
from itertools import islice
from typing import NamedTuple, TypeAlias

import numpy as np

from topokit.errors import ConvergenceError
from topokit.graphs.adjacency import sorted_edges
from topokit.learned.barrier import START_SLACK, SpectralBarrier
from topokit.learned.fiedler import greedy_pairs
from topokit.learned.fmmc_edges import improve_for_fmmc, laplacian_weights_diverge
from topokit.learned.graphs import learn
from topokit.learned.limits import Limits
from topokit.learned.moves import EdgeListGraph, GraphBatch, candidate_moves
from topokit.learned.objectives import SLEM_TOLERANCE, GraphObjective, objective_by_name
from topokit.learned.restarts import round_cost
from topokit.matrix import BoolArray, IntArray
from topokit.system.search import Search, Stopped, Tell, deadline_of
from topokit.system.threads import limit_blas_threads

MAX_NODES_WITH_RESTARTS = 500  # on more nodes, one restart takes many seconds
RESTARTS_TIME_SHARE = 0.8  # share of the time limit for the restarts; the rest is for improving the best graph
MAX_EXHAUSTIVE_NODES = 100  # up to this many nodes, one added edge is compared with all other pairs
MAX_LISTED_MOVES = MAX_EXHAUSTIVE_NODES**2  # of each kind; enough to exchange one edge for each of those pairs
# The number of graphs that are evaluated after the restarts is this work over the cube of the nodes, within two limits.
EVALUATION_WORK = 1_500_000_000
MIN_EVALUATIONS = 64
MAX_EVALUATIONS = 8000
EVALUATIONS_PER_STEP = 16  # listing and rating the moves of one graph counts as this many evaluations
MAX_BATCH_ENTRIES = 2**20  # of the matrices that are evaluated together
MIN_GAIN = 1e-12  # a smaller change of the SLEM is a rounding error
RATING_DIGITS = 8  # decimal places in which equal ratings agree
UNUSED_EDGE = (-1, -1)  # see `EdgeMoves.edges`

Choice: TypeAlias = frozenset[tuple[int, int]]  # the added edges, with the smaller node first


@dataclass(frozen=True)
class LimitsWithFixedEdges(Limits):
    """Limits on a graph that contains the `fixed_edges`, shape (m, 2). These must meet all other limits."""

    fixed_edges: IntArray = field(repr=False, kw_only=True)

    @cached_property
    def fixed_pairs(self) -> BoolArray:
        """Which pairs must stay joined, shape (n, n)."""
        return EdgeListGraph(self.nodes, self.fixed_edges).adjacency

    @cached_property
    def regular(self) -> None:
        """None, because the graphs with symmetry do not contain the fixed edges."""
        return None


class NewEdges(NamedTuple):
    """The edges to add, shape (k, 2), the weights by which they were judged, and why the search ended."""

    edges: IntArray
    objective: str
    stopped: Stopped


def learn_added_edges(
    limits: LimitsWithFixedEdges,
    objective: str | None,
    *,
    seed: int = 0,
    time_limit: float | None = None,
    workers: int = 1,
    progress: Tell | None = None,
) -> NewEdges:
    """Search for the edges whose addition gives the smallest SLEM. An edge that does not lower it is left out.

    The arguments are those of `topokit.learned.learn`. Without an `objective`, it is "laplacian". It becomes "fmmc" as
    soon as Laplacian weights diverge on the best graph so far: that of the greedy rule, the restarts or the refinement.

    Examples
    --------
    >>> path = np.array([[0, 1], [1, 2], [2, 3]])
    >>> learn_added_edges(LimitsWithFixedEdges(4, edges=4, fixed_edges=path), None)
    NewEdges(edges=array([[0, 3]]), objective='laplacian', stopped='end')
    """
    search: Search[Choice] = Search(deadline_of(time_limit))
    name = objective or "laplacian"
    if objective == "fmmc":  # the restarts are then needed only if the greedy edges leave the graph disconnected
        name = "laplacian"
    cost_function = objective_by_name(name)
    greedy = _greedy_start(limits, cost_function, search)  # first, because the restarts may use up the time
    connected = [greedy.choice] if math.isfinite(greedy.cost) else []

    def needs_fmmc(choice: Choice) -> bool:
        if objective is None:
            return laplacian_weights_diverge(limits.nodes, _all_edges(limits, choice))
        return objective == "fmmc"

    def continue_with_fmmc(*choices: Choice) -> NewEdges:
        if search.stopped == "interrupt":
            return NewEdges(_edge_array(choices[-1]), "fmmc", search.stopped)
        graphs = [_all_edges(limits, choice) for choice in choices]
        best = improve_for_fmmc(limits, graphs, seed=seed, deadline=search.deadline, progress=progress)
        return NewEdges(best.edges[~limits.fixed_pairs[*best.edges.T]], "fmmc", best.stopped)

    if connected and needs_fmmc(greedy.choice):
        return continue_with_fmmc(greedy.choice)
    starts = [greedy]
    if search.timed_out and connected:
        search.stopped = "time"
    else:
        restarted = _best_of_restarts(limits, cost_function, search, seed, workers, progress)
        if needs_fmmc(restarted.choice):
            return continue_with_fmmc(*connected, restarted.choice)
        starts.insert(0, restarted)
    if time_limit is not None:  # there may be time to improve only one of them
        starts = [min(starts, key=lambda start: start.cost)]
    for start in starts:
        is_better = search.cost is None or start.cost < search.cost - _min_gain(cost_function)
        if is_better and search.offer(*start) and search.stopped != "interrupt":
            with search.running(limits.nodes):
                _Refinement(limits, cost_function, search, np.random.default_rng(seed)).run()
    if needs_fmmc(search.best):
        return continue_with_fmmc(*connected, search.best)
    return NewEdges(_edge_array(search.best), name, search.stopped)


def _edge_array(choice: Choice) -> IntArray:
    return np.array(sorted(choice), dtype=np.int64).reshape(-1, 2)


def _all_edges(limits: LimitsWithFixedEdges, choice: Choice) -> IntArray:
    return sorted_edges(limits.nodes, *np.concatenate((limits.fixed_edges, _edge_array(choice))).T)


class _Start(NamedTuple):
    choice: Choice
    cost: float


def _greedy_start(limits: LimitsWithFixedEdges, objective: GraphObjective, search: Search[Choice]) -> _Start:
    """Return the edges of the Fiedler vector's rule. Their cost is infinite if they leave the graph disconnected."""
    added = []
    pairs = islice(greedy_pairs(limits, limits.fixed_edges), max(limits.most_edges - len(limits.fixed_edges), 0))
    with limit_blas_threads(limits.nodes):
        with suppress(ConvergenceError):  # fewer edges are a start too
            for pair in pairs:
                added.append(pair)
                if time.monotonic() >= search.final_deadline:
                    break
        choice = frozenset(added)
        return _Start(choice, objective.cost(EdgeListGraph(limits.nodes, _all_edges(limits, choice))))


def _best_of_restarts(
    limits: LimitsWithFixedEdges,
    objective: GraphObjective,
    search: Search[Choice],
    seed: int,
    workers: int,
    progress: Tell | None,
) -> _Start:
    """Run the search of `learn`, and record in `search` if it was cut short."""
    time_limit = None if search.time_left is None else RESTARTS_TIME_SHARE * search.time_left
    restarts = None  # as many as `learn` chooses
    if _adds_one_of_few_pairs(limits, objective) or (time_limit is None and limits.nodes > MAX_NODES_WITH_RESTARTS):
        restarts = 1
    found = learn(
        limits, objective.name, seed=seed, time_limit=time_limit, searches=restarts, workers=workers, progress=progress
    )
    if found.stopped in ("time", "interrupt"):
        search.stopped = found.stopped
    return _Start(frozenset((u, v) for u, v in found.edges.tolist() if not limits.fixed_pairs[u, v]), found.value)


def _min_gain(objective: GraphObjective) -> float:
    return MIN_GAIN if objective.has_fixed_weights else SLEM_TOLERANCE


def _adds_one_of_few_pairs(limits: LimitsWithFixedEdges, objective: GraphObjective) -> bool:
    """Return whether all choices can be compared."""
    adds_one_edge = limits.most_edges <= len(limits.fixed_edges) + 1
    return adds_one_edge and limits.nodes <= MAX_EXHAUSTIVE_NODES and objective.has_fixed_weights


class _Refinement:
    """Improves the best choice of a search by moves that are judged by the objective itself."""

    def __init__(
        self, limits: LimitsWithFixedEdges, objective: GraphObjective, search: Search[Choice], rng: np.random.Generator
    ) -> None:
        self.limits = limits
        self.objective = objective
        self.search = search
        self.rng = rng
        self.min_gain = _min_gain(objective)
        self.evaluated = {search.best}
        self.costs: set[float] = set()  # of the choices that were put on the heap
        # A heap of the choices whose moves were not tried yet, with their costs. Ties go to the earliest.
        self.untried = [(search.cost, 0, search.best)]

    def run(self) -> None:
        """Try the moves of the best choices, and then drop the edges that do not lower the cost."""
        if _adds_one_of_few_pairs(self.limits, self.objective):
            self._try_moves_of_next_choice(max_moves=None)
        else:
            evaluations = MIN_EVALUATIONS  # optimal weights are slow to compute
            if self.objective.has_fixed_weights:
                evaluations = min(max(EVALUATION_WORK // self.limits.nodes**3, MIN_EVALUATIONS), MAX_EVALUATIONS)
            for _ in range(evaluations // EVALUATIONS_PER_STEP):
                if not self.untried or len(self.evaluated) > evaluations or self.search.timed_out:
                    break
                self._try_moves_of_next_choice(max_moves=2 * math.isqrt(evaluations))
        while self._drop_useless_edges():
            pass

    def _try_moves_of_next_choice(self, max_moves: int | None) -> None:
        """Evaluate the best-rated moves of the best untried choice. A worse choice can lead out of a local minimum."""
        _, _, start = heappop(self.untried)
        new_choices = (choice for choice in self._neighbours(start) if choice not in self.evaluated)
        choices = list(dict.fromkeys(islice(new_choices, max_moves)))
        batch_size = 1
        if self.objective.has_fixed_weights:
            batch_size = max(1, MAX_BATCH_ENTRIES // self.limits.nodes**2)
        for first in range(0, len(choices), batch_size):
            if self.search.timed_out:
                return
            batch = choices[first : first + batch_size]
            for choice, cost in zip(batch, self.objective.costs(self._graphs(batch)), strict=True):
                self.evaluated.add(choice)
                if math.isfinite(cost) and round_cost(cost) not in self.costs:  # connected, and no symmetric copy
                    self.costs.add(round_cost(cost))
                    heappush(self.untried, (cost, len(self.evaluated), choice))
                if cost < self.search.cost - self.min_gain:
                    self.search.offer(choice, cost)

    def _drop_useless_edges(self) -> bool:
        """Try to drop each added edge once, and return whether any was dropped."""
        edges = sorted(self.search.best)
        for edge in edges:
            if time.monotonic() > self.search.final_deadline:
                break
            choice = self.search.best - {edge}
            (cost,) = self.objective.costs(self._graphs([choice]))
            if cost <= self.search.cost + self.min_gain:
                self.search.best = choice
                self.search.cost = min(cost, self.search.cost)  # so that small losses cannot add up
        return len(self.search.best) < len(edges)

    def _neighbours(self, choice: Choice) -> Iterator[Choice]:
        """Yield the choices after one move, in the order of the barrier's ratings."""
        graph = self._graphs([choice])
        moves = candidate_moves(graph, [self.limits], [self.rng], MAX_LISTED_MOVES)
        levels = self.objective.barrier_levels(*graph.extreme_eigenvalues[0], START_SLACK)
        between_levels, gains = SpectralBarrier(graph.laplacians, [levels]).score_moves(moves)
        ratings = np.full(len(moves), -np.inf)
        ratings[between_levels] = gains
        # Moves with equal ratings are mostly copies under a symmetry of the graph, so one of each goes first.
        is_copy = np.ones(len(moves), dtype=np.bool_)
        is_copy[np.unique(ratings.round(RATING_DIGITS), return_index=True)[1]] = False
        edges_of_moves = np.sort(moves.edges(), axis=2)
        for index in np.lexsort((-ratings, is_copy)):
            edges = [(u, v) for u, v in edges_of_moves[index].tolist()]
            yield choice.difference(edges[:2]).union(edges[2:]) - {UNUSED_EDGE}

    def _graphs(self, choices: Sequence[Choice]) -> GraphBatch:
        adjacency = np.array([self.limits.fixed_pairs] * len(choices))
        for matrix, choice in zip(adjacency, choices, strict=True):
            for u, v in choice:
                matrix[u, v] = matrix[v, u] = True
        return GraphBatch(adjacency)
