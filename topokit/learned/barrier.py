"""Local search with a barrier function, which pushes all eigenvalues away from two levels that gradually tighten.

Both ends of the spectrum of a good graph are crowded: a move that pushes one eigenvalue inwards pushes the next one
out. A potential therefore weights all eigenvalues of the Laplacian L, except that of the constant vector, by their
distance from two levels that enclose the spectrum [1]_:

    -log det(L - low I) - log det(high I - L).

Exchanging, adding or removing an edge changes L by a matrix U K U^T of rank at most two. So does swapping the ends of
two edges, which changes L by (e_a - e_y)(e_b - e_x)^T plus its transpose. The resolvents R = (L - level I)^-1 are
computed once, and a few of their entries give the potential after each of thousands of candidate moves:

    det(L + U K U^T - level I) = det(L - level I) det(K) det(K^-1 + U^T R U),

If det(K) det(K^-1 + U^T R U) is positive at both levels, the spectrum stays between the levels. Applying a move changes
each resolvent by a matrix of rank two.

Each step picks one move, usually the best (heat bath: the largest gain after adding Gumbel noise). Every few steps, the
ends of the spectrum are recomputed and the levels follow them, at a distance that shrinks and grows again in cycles.
All edges have weight 1 during the moves, because graphs that mix fast with unit weights also mix fast with other
weights. The actual cost is computed after the moves.

Several searches can take their steps together, as one batch. Each finds the same graphs as it does alone.

.. [1] J. Batson, D. A. Spielman, N. Srivastava, "Twice-Ramanujan sparsifiers", SIAM Journal on Computing 41(6), 2012
   (barrier functions of resolvents, for edges with weights).
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from topokit.learned.limits import Limits
from topokit.learned.moves import EdgeListGraph, EdgeMoves, GraphBatch, candidate_moves, diagonals_of, take_unchecked
from topokit.learned.objectives import GraphObjective
from topokit.matrix import FloatArray, IntArray

START_SLACK = 0.15  # slack of the levels at the beginning of a cycle
END_SLACK = 0.01  # and at its end
START_TEMPERATURE = 0.5  # in units of the potential, at the beginning of a cycle
END_TEMPERATURE = 0.005  # and at its end
MAX_NODES_AT_FULL_TEMPERATURE = 16  # above this number of nodes, a cycle starts at a lower temperature
EVALUATIONS_PER_CYCLE = 60  # evaluations of the spectrum per cycle
MAX_CANDIDATE_MOVES = 6000  # candidate moves of each kind per step
OPTIMAL_WEIGHTS_INTERVAL = 4  # optimal weights are computed at every fourth evaluation of the spectrum
MIN_IMPROVEMENT = 1e-9  # smallest relative decrease of the cost that counts as an improvement
MIN_DETERMINANT_RATIO = 1e-12  # determinant ratios below this count as 0
# The matrices K of a swap and of an exchange. Each is its own inverse.
SWAP_MATRIX = np.array([[0.0, 1.0], [1.0, 0.0]])
EXCHANGE_MATRIX = np.diag([-1.0, 1.0])


@dataclass(eq=False)
class LocalSearch:
    """One local search, which starts from a connected graph."""

    number: int
    start: EdgeListGraph
    limits: Limits
    rng: np.random.Generator
    least_cost: float = math.inf
    cycles_without_gain: int = 0  # cycles that have begun since the last improvement


def barrier_search(
    objective: GraphObjective,
    walks: Sequence[LocalSearch],
    *,
    cycles: int,
    max_cycles: float = math.inf,
    start_slack: float = START_SLACK,
    bound: float = -math.inf,
    deadline: float = math.inf,
) -> Iterator[tuple[LocalSearch, EdgeListGraph, float]]:
    """Run local searches together, and yield the initial graph and every improvement of each, with its cost.

    A walk ends after `cycles` annealing cycles in a row without improvement, after `max_cycles` in all, at the
    deadline, or when its cost or that of an earlier walk reaches `bound`. At the start of each cycle, the barrier
    levels leave a slack of `start_slack` times the spectral gap. The limits of the walks may differ only in their
    numbers of edges.
    """
    batch = GraphBatch.of(*(walk.start for walk in walks))
    steps = _moves_between_evaluations(objective, walks[0], batch.nodes)
    start_temperature = max(
        END_TEMPERATURE, START_TEMPERATURE * min(1.0, (MAX_NODES_AT_FULL_TEMPERATURE / batch.nodes) ** 2)
    )
    target_cost = bound
    if math.isfinite(bound):
        target_cost = bound + MIN_IMPROVEMENT * max(abs(bound), 1)
    started_cycles = 0
    while walks and started_cycles < max_cycles:
        started_cycles += 1
        for walk in walks:
            walk.cycles_without_gain += 1
        for k in range(EVALUATIONS_PER_CYCLE):
            is_start = walks[0].least_cost == math.inf
            if objective.has_fixed_weights or is_start or k % OPTIMAL_WEIGHTS_INTERVAL == OPTIMAL_WEIGHTS_INTERVAL - 1:
                for index, (walk, cost) in enumerate(zip(walks, objective.costs(batch), strict=True)):
                    if cost < walk.least_cost - MIN_IMPROVEMENT * max(abs(cost), MIN_IMPROVEMENT):
                        walk.least_cost = cost
                        walk.cycles_without_gain = 0
                        yield walk, batch[index], cost
                    if cost <= target_cost:
                        walks = walks[:index]
                        batch = GraphBatch(batch.adjacency[:index])
                        break
            if not walks or time.monotonic() > deadline:
                return
            progress = k / (EVALUATIONS_PER_CYCLE - 1)
            slack = start_slack * (END_SLACK / start_slack) ** progress
            temperature = start_temperature * (END_TEMPERATURE / start_temperature) ** progress
            levels = [objective.barrier_levels(low, high, slack) for low, high in batch.extreme_eigenvalues]
            batch = _take_annealing_steps(batch, walks, SpectralBarrier(batch.laplacians, levels), temperature, steps)
        running = [index for index, walk in enumerate(walks) if walk.cycles_without_gain < cycles]
        walks = [walks[index] for index in running]
        batch = GraphBatch(batch.adjacency[running])


def _moves_between_evaluations(objective: GraphObjective, walk: LocalSearch, nodes: int) -> int:
    """Return the number of moves between two evaluations of the spectrum."""
    # Optimal weights take milliseconds, so they get more moves.
    steps = max(1, nodes // 48) if objective.has_fixed_weights else 4
    fixed_pairs = walk.limits.fixed_pairs
    if fixed_pairs is None:
        return steps
    # A few moves replace all other edges, and only the graph after them is evaluated.
    movable_edges = walk.limits.most_edges - int(fixed_pairs.sum()) // 2
    return min(steps, max(1, movable_edges // 3))


def _take_annealing_steps(
    batch: GraphBatch, walks: Sequence[LocalSearch], barrier: SpectralBarrier, temperature: float, steps: int
) -> GraphBatch:
    """Return the graphs after `steps` moves each. A graph stops early if no candidate move stays between its levels."""
    adjacency = batch.adjacency.copy()
    moving = np.arange(len(walks))
    for step in range(steps):
        limits = [walks[index].limits for index in moving.tolist()]
        rngs = [walks[index].rng for index in moving.tolist()]
        moves = _pick_noisy_best_moves(
            candidate_moves(batch, limits, rngs, MAX_CANDIDATE_MOVES), barrier, temperature, rngs
        )
        adjacency[moving] = batch.after_moves(moves).adjacency
        if not len(moves) or step == steps - 1:  # the barrier is not needed after the last step
            break
        barrier.apply_moves(moves)
        if len(moves) < len(moving):
            moved = np.sort(moves.graph)
            moving = moving[moved]
            barrier.keep_graphs(moved)
        batch = GraphBatch(adjacency[moving])
    return GraphBatch(adjacency)


def _pick_noisy_best_moves(
    candidates: EdgeMoves, barrier: SpectralBarrier, temperature: float, rngs: Sequence[np.random.Generator]
) -> EdgeMoves:
    """Return each graph's allowed move with the largest gain after adding Gumbel noise, if it has an allowed move."""
    counts = np.bincount(candidates.graph, minlength=len(rngs)).tolist()
    uniform = np.empty(len(candidates))
    draws = [rng.random(count) for rng, count in zip(rngs, counts, strict=True)]
    uniform[candidates.graph.argsort(kind="stable")] = np.concatenate(draws)
    allowed, gains = barrier.score_moves(candidates)
    # This is the noise of `rng.gumbel`, without its logarithms for the many moves that are not allowed.
    scores = gains - temperature * np.log(-np.log(1 - uniform.take(allowed)))
    graph = candidates.graph.take(allowed)
    best_scores = np.full(len(rngs), -np.inf)
    np.maximum.at(best_scores, graph, scores)
    (best,) = (scores == best_scores.take(graph)).nonzero()
    _, first_of_ties = np.unique(graph.take(best), return_index=True)
    return candidates.select(np.sort(allowed[best[first_of_ties]]))


class SpectralBarrier:
    """Log-determinant barriers on the spectra of Laplacians, which score candidate changes of unit-weight edges.

    Parameters
    ----------
    laplacians : ndarray, shape (graphs, n, n)
    levels : sequence of tuple of float
        One or two levels for each graph, each below mu_2 or above mu_n.

    Attributes
    ----------
    resistances : ndarray, shape (levels, graphs, n, n)
        D[u, v] = (e_u - e_v)^T R (e_u - e_v) for each resolvent R = (L - level I)^-1. Between differences of unit
        vectors, D equals -2 R. A move needs six entries of D, and would need ten of R.
    """

    def __init__(self, laplacians: FloatArray, levels: Sequence[tuple[float, ...]]) -> None:
        shifts = np.array(levels).T
        shifted = np.array([laplacians] * len(shifts))
        diagonals_of(shifted)[:] -= shifts[:, :, None]
        resolvents = np.asarray(np.linalg.inv(shifted), dtype=np.float64)
        diagonals = diagonals_of(resolvents).copy()
        self.resistances = resolvents  # in place, because the matrices can be large
        self.resistances *= -2
        self.resistances += diagonals[:, :, :, None]
        self.resistances += diagonals[:, :, None, :]

    def keep_graphs(self, graphs: IntArray) -> None:
        """Drop all graphs but those with the given indices."""
        self.resistances = self.resistances.take(graphs, axis=1)

    def score_moves(self, moves: EdgeMoves) -> tuple[IntArray, FloatArray]:
        """Return the indices of the moves that keep the spectrum between the levels, and the barrier's decrease."""
        n = self.resistances.shape[-1]
        _, b, x, y = moves.nodes
        row_a, row_b, row_x = (moves.graph * n + moves.nodes[:3]) * n
        ab, xy, ax, ay, bx, by = row_a + b, row_x + y, row_a + x, row_a + y, row_b + x, row_b + y
        is_allowed = np.ones(len(moves), dtype=np.bool_)
        product = np.ones(len(moves))
        for D in self.resistances.reshape(len(self.resistances), -1):
            # The entries of U^T R U.
            ab_entry = take_unchecked(D, ab)
            xy_entry = take_unchecked(D, xy)
            cross_entry = (
                take_unchecked(D, ay) + take_unchecked(D, bx) - take_unchecked(D, ax) - take_unchecked(D, by)
            ) / 2
            linear = xy_entry - ab_entry
            linear[: moves.swaps] = 2 * cross_entry[: moves.swaps]
            # det(L + U K U^T - level I) / det(L - level I)
            ratio = 1 + linear + cross_entry * cross_entry - ab_entry * xy_entry
            is_allowed &= ratio > MIN_DETERMINANT_RATIO
            product *= ratio
        (allowed,) = is_allowed.nonzero()
        return allowed, np.log(product.take(allowed))

    def apply_moves(self, moves: EdgeMoves) -> None:
        """Apply at most one move per graph to the resistances. Each resolvent changes by a matrix of rank two."""
        _, graphs, n, _ = self.resistances.shape
        a, b, x, y = moves.nodes
        U = np.zeros((graphs, n, 2))
        for column, (plus, minus) in enumerate(((a, b), (x, y))):
            U[moves.graph, plus, column] += 1
            U[moves.graph, minus, column] -= 1
        K = np.array([EXCHANGE_MATRIX] * graphs)
        K[moves.graph[: moves.swaps]] = SWAP_MATRIX
        for D in self.resistances:
            columns = D @ U / -2  # R U, up to a constant in each column
            solved = columns @ np.linalg.inv(K + U.mT @ columns)
            # R decreases by C = solved columns^T (Woodbury), so D[u, v] decreases by C[u, u] + C[v, v] - 2 C[u, v].
            diagonal = (solved * columns).sum(axis=2, keepdims=True)
            ones = np.ones_like(diagonal)
            left = np.concatenate((diagonal, ones, -2 * solved), axis=2)
            right = np.concatenate((ones, diagonal, columns), axis=2)
            D -= left @ right.mT
