"""Optimal weights of dense graphs, by the alternating direction method of multipliers (ADMM).

The method keeps copies of W - J, of the weights and of the nodes' sums. Each copy has an easy problem of its own: the
matrix lowers its norm by clipping its eigenvalues, and the others are clipped to their limits. A least-squares fit of
weights then reconciles the copies. What the clipping removes converges to the dual solution.

A step costs one eigendecomposition of an n x n matrix, whatever the number of edges. Few steps suffice if the spectral
gap is large. They are stated as a fixed-point iteration (Douglas-Rachford splitting), so Anderson acceleration applies.

If the optimum is not unique, plain ADMM ends with many eigenvalues as large as the SLEM, which average noise badly. So
the first steps also penalise the Frobenius norm of W - J, and the later ones find an optimum near their result.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np
from scipy import linalg

from topokit.matrix import FloatArray
from topokit.weights.optimal.certificate import SolverIterate, dual_bound, factorise_dual_matrix
from topokit.weights.optimal.first_order import FeasibilityProjector
from topokit.weights.optimal.problem import WeightProblem

STEPS_PER_ITERATE = 10  # the bounds cost about as much as a step, so they are not computed after each
STALL_WINDOW = 100  # the number of iterates over which progress is measured
STALL_RATIO = 0.9  # stop unless the duality gap shrinks by this factor over those iterates
MIN_DUALITY_GAP = 1e-12  # rounding errors prevent a smaller one
DUAL_NORM_FACTOR = 0.25  # times the nodes and the SLEM: gives the dual matrix about the size of the primal one
SUM_SCALE = 0.5  # the scale of the copy of the nodes' sums, relative to the other copies
FROBENIUS_PENALTY = 0.1
MAX_PENALISED_ITERATES = 20
MAX_SETTLED_CHANGE = 0.005  # the penalty ends when a step changes the state by less than this share of W - J
RELAXATION = 1.7  # the length of a plain step; any length below 2 converges
ANDERSON_MEMORY = 15  # the number of steps from which the next state is extrapolated
ANDERSON_REGULARISATION = 1e-8
MAX_CHANGE_GROWTH = 2.0  # an extrapolation is rejected if the change grows more; after a plain step, it never grows


def admm_iterates(problem: WeightProblem, deadline: float = np.inf) -> Iterator[SolverIterate]:
    """Yield iterates that converge to the optimal symmetric weights. Each holds the best weights and bound so far."""
    splitting = _Splitting(problem)
    step = splitting.evaluate(splitting.start)
    acceleration = _AndersonAcceleration(step.state.size)
    best: SolverIterate | None = None
    gaps: list[float] = []
    while True:
        best = splitting.compute_bounds(step).best_of_both(best)
        gap = best.upper - best.lower
        is_optimal = gap <= MIN_DUALITY_GAP
        # The start ignores the SLEM. Its bound is withheld, so that a loose width does not end the search there.
        yield best if gaps or is_optimal else replace(best, lower=0.0)
        gaps.append(gap)
        has_stalled = len(gaps) > STALL_WINDOW and gap > STALL_RATIO * gaps[-STALL_WINDOW]
        if has_stalled or is_optimal:
            return
        if splitting.frobenius_penalty and (splitting.has_settled(step) or len(gaps) > MAX_PENALISED_ITERATES):
            splitting.frobenius_penalty = 0.0
            step = splitting.evaluate(step.state)
            acceleration.clear()
        for _ in range(STEPS_PER_ITERATE):
            following = splitting.evaluate(acceleration.extrapolate(step))
            if np.linalg.norm(following.change) > MAX_CHANGE_GROWTH * np.linalg.norm(step.change):
                acceleration.clear()
                following = splitting.evaluate(step.state + step.change)
            acceleration.record(step, following)
            step = following
            if time.monotonic() > deadline:
                break


class _Step(NamedTuple):
    """The copies as one vector, the same after clipping, the weights that fit them, and the change of a plain step."""

    state: FloatArray
    clipped: FloatArray
    weights: FloatArray
    change: FloatArray


class _LeastSquares:
    """Solves (a I + b S^T S) w = r for the matrix S of the nodes' sums, with n equations (Woodbury's identity)."""

    def __init__(self, problem: WeightProblem, a: float, b: float) -> None:
        self.problem = problem
        self.a = a
        gram = np.abs(problem.laplacian(np.ones(len(problem.edges))))  # S S^T
        self.factor = linalg.cho_factor(gram + a / b * np.eye(problem.nodes))

    def solve(self, rhs: FloatArray) -> FloatArray:
        at_nodes = linalg.cho_solve(self.factor, self.problem.node_sums(rhs), check_finite=False)
        return (rhs - self.problem.ends_sum(at_nodes)) / self.a


class _Splitting:
    """The fixed-point iteration of a problem, and the bounds that its states prove."""

    def __init__(self, problem: WeightProblem) -> None:
        self.problem = problem
        self.make_feasible = FeasibilityProjector(problem) if problem.self_weights == "zero" else problem.repaired
        self.frobenius_penalty = FROBENIUS_PENALTY
        self.centring = np.eye(problem.nodes) - 1 / problem.nodes
        # A copy without limits would only slow the method down, so it is scaled to 0.
        self.edge_scale = 1.0 if problem.nonnegative or problem.upper is not None else 0.0
        self.sum_scale = 0.0 if problem.self_weights == "free" else SUM_SCALE
        self.low = 0.0 if problem.nonnegative else -np.inf
        self.high = np.inf if problem.upper is None else problem.upper
        self.min_sum = self.sum_scale if problem.self_weights == "zero" else -np.inf
        # The squared norm of a Laplacian is 2 |w|^2 + |S w|^2.
        self.matrix_fit = _LeastSquares(problem, 2, 1)
        self.joint_fit = _LeastSquares(problem, 2 + self.edge_scale**2, 1 + self.sum_scale**2)
        weights = self.matrix_fit.solve(problem.edge_gains(self.centring))  # these minimise the Frobenius norm of W - J
        self.start = self.make_copies(weights)
        # The nuclear norm of what clipping removes from the matrix, which is the inverse of ADMM's penalty.
        self.dual_norm = DUAL_NORM_FACTOR * problem.nodes * problem.dense_slem(weights)

    def make_copies(self, weights: FloatArray) -> FloatArray:
        """Return W - J, the scaled weights and the scaled sums as one vector."""
        matrix = self.centring - self.problem.laplacian(weights)
        sums = self.problem.node_sums(weights)
        return np.concatenate((matrix.ravel(), self.edge_scale * weights, self.sum_scale * sums))

    def split(self, state: FloatArray) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return the parts of a vector that belong to the matrix, to the edges and to the nodes."""
        n = self.problem.nodes
        return state[: n * n].reshape(n, n), state[n * n : -n], state[-n:]

    def evaluate(self, state: FloatArray) -> _Step:
        """Clip the copies, and fit weights to the reflection of the state in the result."""
        matrix, at_edges, at_nodes = self.split(state)
        matrix = _clip_eigenvalues(matrix, self.dual_norm) / (1 + self.frobenius_penalty)
        at_edges = np.clip(at_edges, self.low, self.high)
        at_nodes = np.clip(at_nodes, self.min_sum, self.sum_scale)
        clipped = np.concatenate((matrix.ravel(), at_edges, at_nodes))

        matrix, at_edges, at_nodes = self.split(2 * clipped - state)
        rhs = self.problem.edge_gains(self.centring - matrix)
        rhs += self.edge_scale * at_edges + self.sum_scale * self.problem.ends_sum(at_nodes)
        weights = self.joint_fit.solve(rhs)
        return _Step(state, clipped, weights, RELAXATION * (self.make_copies(weights) - clipped))

    def has_settled(self, step: _Step) -> bool:
        """Return whether the iteration is near its fixed point."""
        matrix, _, _ = self.split(step.clipped)
        return bool(np.linalg.norm(step.change) <= MAX_SETTLED_CHANGE * np.linalg.norm(matrix))

    def compute_bounds(self, step: _Step) -> SolverIterate:
        """Turn a step into feasible weights and a dual point."""
        problem = self.problem
        weights = step.weights
        if self.edge_scale:  # in the clipped copy, unused edges have a weight of exactly 0
            _, weights, _ = self.split(step.clipped)
        weights = self.make_feasible(weights)
        upper = problem.dense_slem(weights)

        dual, at_edges, at_nodes = self.split(step.state - step.clipped)
        prices = self.sum_scale * at_nodes
        # The bound pays for each edge's error in the dual equations. Changing the matrix to remove them costs less.
        errors = problem.edge_gains(dual) - problem.ends_sum(prices) - self.edge_scale * at_edges
        dual = (dual + dual.T) / 2 - problem.laplacian(self.matrix_fit.solve(errors))
        norm = np.abs(np.linalg.eigvalsh(dual)).sum() or 1.0
        dual /= norm
        prices /= norm
        lower = dual_bound(problem, float(np.vdot(dual, self.centring)), problem.edge_gains(dual), prices, upper)
        certificate = partial(factorise_dual_matrix, problem, dual, prices, upper)
        return SolverIterate(weights, upper, lower, certificate, self.matrix_fit.solve)


def _clip_eigenvalues(matrix: FloatArray, total: float) -> FloatArray:
    """Clip the eigenvalues to the range [-t, t] that takes `total` from their moduli: the proximal map of the norm."""
    values, vectors = np.linalg.eigh(matrix)
    moduli = np.sort(np.abs(values))[::-1]
    level = ((np.cumsum(moduli) - total) / np.arange(1, values.size + 1)).max(initial=0.0)
    return np.asarray((vectors * np.clip(values, -level, level)) @ vectors.T)


class _AndersonAcceleration:
    """Extrapolates a fixed-point iteration to the combination of its last states that would change the least."""

    def __init__(self, size: int) -> None:
        self.change_differences = np.empty((ANDERSON_MEMORY, size))
        self.result_differences = np.empty((ANDERSON_MEMORY, size))
        self.gram = np.empty((ANDERSON_MEMORY, ANDERSON_MEMORY))  # the inner products of `change_differences`
        self.count = 0

    def clear(self) -> None:
        self.count = 0

    def record(self, step: _Step, following: _Step) -> None:
        """Store the differences between two steps, in place of the oldest ones."""
        row = self.count % ANDERSON_MEMORY
        self.count += 1
        difference = following.change - step.change
        self.change_differences[row] = difference
        self.result_differences[row] = following.state - step.state + difference
        used = slice(self.count)
        self.gram[row, used] = self.gram[used, row] = self.change_differences[used] @ difference

    def extrapolate(self, step: _Step) -> FloatArray:
        """Return the state to evaluate after `step`."""
        used = slice(self.count)
        gram = self.gram[used, used]
        shift = ANDERSON_REGULARISATION * (gram.trace() + step.change @ step.change) + np.finfo(np.float64).tiny
        shares = np.linalg.solve(gram + shift * np.eye(len(gram)), self.change_differences[used] @ step.change)
        return np.asarray(step.state + step.change - shares @ self.result_differences[used])
