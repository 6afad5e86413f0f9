"""Optimal weights of large graphs, by an augmented Lagrangian: each step needs only a few extreme eigenpairs.

||W - J||_2 is the largest <P - N, W - J> over positive semidefinite P and N whose traces sum to 1. For multipliers P'
and N', subtracting ||P - P'||^2 / (2 s_P) and ||N - N'||^2 / (2 s_N) makes this maximum a smooth function of the
weights. The maximising P consists of the eigenpairs of P' + s_P (W - J) whose eigenvalues exceed s_P t, with the
eigenvalues lowered by s_P t. N follows from N' - s_N (W - J) in the same way, and the common level t makes the traces
sum to 1. Only a few eigenvalues are that large, regardless of the number of edges. Constraints on node sums and on
weights enter as in any augmented Lagrangian [1]_. Quasi-Newton steps minimise the smooth function, and the maximiser
becomes the next multiplier. Any maximiser is a dual point that proves a bound.

The two ends of the spectrum have different scales: 1 - SLEM at the upper end and 1 + SLEM at the lower end, with traces
in the inverse ratio. Choosing s_P / s_N = (1 + SLEM) / (1 - SLEM) balances the steps at both ends. With a single s,
grids need five times as many steps.

.. [1] R. T. Rockafellar, "Augmented Lagrangians and applications of the proximal point algorithm in convex
   programming", Math. Oper. Res. 1(2), 1976.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from math import acosh, ceil, log

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command
from scipy import sparse

from topokit.errors import ConvergenceError
from topokit.matrix import FloatArray
from topokit.spectral import spectrum
from topokit.system.search import Search
from topokit.weights.optimal.certificate import Certificate, SolverIterate, dual_bound, relative_duality_gap
from topokit.weights.optimal.interior_point import strictly_feasible_weights
from topokit.weights.optimal.one_weight import FEASIBILITY_TOLERANCE, best_closed_form_weights
from topokit.weights.optimal.problem import WeightProblem
from topokit.weights.optimal.time_limit import first_order_seconds, require_time

SPARE_RITZ_VECTORS = 12  # extra vectors in a block; more of them allow filters of lower degree
STEPS_PER_MULTIPLIER_UPDATE = 5  # quasi-Newton steps between two changes of the multipliers
NUM_ALTERNATING_PROJECTIONS = 3  # alternating projections that make weights feasible if self-loops are forbidden
# What may follow the deadline: the SLEM of the last weights and of the result; a pass on a block of twice the size,
# and the certificate of that block.
RESERVED_MEASUREMENTS = 3
RESERVED_PASSES = 8
MAX_STALLED_UPDATES = 150  # stop after this many multiplier updates that hardly reduce the duality gap


def first_order_iterates(
    problem: WeightProblem, search: Search[SolverIterate] | None = None
) -> Iterator[SolverIterate]:
    """Yield iterates that converge to the optimal symmetric weights. Each holds the best weights and bounds so far.

    After the deadline of the `search`, eigenpairs are only approximated. The bounds still hold.
    """
    search = search or Search()
    require_time(search, "first-order", first_order_seconds(problem, slem_seconds=0.0))  # even one SLEM may take long
    simple = best_closed_form_weights(problem, search)
    if simple is not None:
        require_time(search, "first-order", first_order_seconds(problem, simple.seconds))
    solver = _AugmentedLagrangianSolver(problem, search)
    steps = 0
    while True:
        yield SolverIterate(solver.weights, solver.upper, min(solver.lower, solver.upper), solver.best_certificate)
        if solver.stalled_updates >= MAX_STALLED_UPDATES or relative_duality_gap(solver.upper, solver.lower) <= 1e-10:
            return
        moved = solver.take_lbfgs_step()
        steps += 1
        if steps == STEPS_PER_MULTIPLIER_UPDATE or not moved:
            solver.update_multipliers()
            steps = 0


class FeasibilityProjector:
    """Feasible initial weights, and a map from any weights to nearby feasible ones."""

    def __init__(self, problem: WeightProblem, search: Search[SolverIterate] | None = None) -> None:
        self.problem = problem
        self.start = np.zeros(len(problem.edges))
        self.fixed = np.zeros(len(problem.edges), dtype=np.bool_)  # edges whose weight the constraints force to a bound
        simple = best_closed_form_weights(problem, search)
        if simple is not None:  # saves a linear program, which takes seconds on thousands of nodes
            self.start = simple.weights
        elif problem.self_weights == "zero":
            self.start, self.fixed = strictly_feasible_weights(problem)

    def __call__(self, weights: FloatArray) -> FloatArray:
        """Return feasible weights near `weights`."""
        problem = self.problem
        if problem.self_weights != "zero":
            return problem.repaired(weights)
        low = 0.0 if problem.nonnegative else -np.inf
        sums = problem.sums[:, ~self.fixed]
        # Project alternately onto the bounds and onto the constraint that each node's weights sum to 1.
        for _ in range(NUM_ALTERNATING_PROJECTIONS):
            weights = np.where(self.fixed, self.start, np.clip(weights, low, problem.upper))
            missing = 1 - problem.node_sums(weights)
            weights[~self.fixed] += sparse.linalg.lsqr(sums, missing, atol=1e-15, btol=1e-15)[0]
        if np.abs(1 - problem.node_sums(weights)).max() > 1e3 * FEASIBILITY_TOLERANCE:  # LSQR has not converged
            return self.start
        # A step towards the initial weights preserves the sums, and removes the remaining violations of the bounds.
        excess = np.abs(weights - np.clip(weights, low, problem.upper))
        outside = (excess > FEASIBILITY_TOLERANCE) & ~self.fixed
        step = self.start - weights
        share = (excess[outside] / np.maximum(np.abs(step[outside]), FEASIBILITY_TOLERANCE)).max(initial=0.0)
        return np.asarray(weights + min(share, 1.0) * step)


class _AugmentedLagrangianSolver:
    """The state of the method: the current point, and the best weights and bounds so far."""

    def __init__(self, problem: WeightProblem, search: Search[SolverIterate]) -> None:
        self.problem = problem
        self.search = search
        self.make_feasible = FeasibilityProjector(problem, search)
        self.weights = self.make_feasible.start
        self.upper = np.inf
        self.lower = 0.0
        self.width = np.inf
        self.lagrangian = _AugmentedLagrangian(problem, search)
        self.best_certificate = partial(self.lagrangian.centre.certificate, problem)
        self.history: deque[tuple[FloatArray, FloatArray]] = deque(maxlen=20)  # steps, and changes of the gradient
        self.stalled_updates = 0
        self.measure_slem_and_keep_best(self.weights)
        self.update_penalty_ratio()
        self.point = self.evaluate_and_update_bound(self.weights)

    def measure_slem_and_keep_best(self, weights: FloatArray) -> float:
        """Return an upper bound on the SLEM of the weights, and store them if they are the best so far."""
        begin = time.monotonic()
        try:
            tolerance = min(max(1e-2 * relative_duality_gap(self.upper, self.lower), 1e-9), 1e-4)
            slem = spectrum(self.problem.sparse_matrix(weights), tolerance=tolerance).bounds.upper
        except ConvergenceError:
            slem = 1 + 2 * float(self.problem.node_sums(np.abs(weights)).max())
        self.search.reserve(RESERVED_MEASUREMENTS * (time.monotonic() - begin))
        if slem < self.upper:
            self.weights = weights
            self.upper = slem
        return slem

    def evaluate_and_update_bound(self, weights: FloatArray) -> _LagrangianEvaluation:
        """Evaluate the augmented Lagrangian at the weights, and store its dual bound if it is the best so far."""
        point = self.lagrangian.evaluate(weights)
        bound = dual_bound(self.problem, point.trace, point.edge_gains, point.node_prices, self.upper)
        if bound > self.lower:
            self.lower = bound
            self.best_certificate = partial(point.certificate, self.problem)
        return point

    def update_penalty_ratio(self) -> None:
        """Set the ratio s_P / s_N of the two penalty parameters to (1 + SLEM)/(1 - SLEM), for the best SLEM so far.

        The ratio is changed only if it is off by a factor of 1.5 or more, because a change resets the L-BFGS history.
        """
        ratio = 20.0  # until weights that converge are known
        if self.upper < 1:
            ratio = (1 + self.upper) / max(1 - self.upper, 1e-9)
        if not 1 / 1.5 < ratio / self.lagrangian.penalty_ratio < 1.5:
            self.lagrangian.penalty_ratio = ratio
            self.history.clear()

    def take_lbfgs_step(self) -> bool:
        """Take an L-BFGS step with a backtracking line search, or a gradient step if that fails.

        Return whether a step was taken.
        """
        point = self.point
        for _ in range(2):  # the second attempt has no history, and so follows the gradient
            direction = self.lbfgs_direction(point.gradient)
            slope = float(direction @ point.gradient)
            length = 1.0
            max_trials = 8 if slope < 0 else 0
            for _ in range(max_trials):
                new = self.evaluate_and_update_bound(point.weights + length * direction)
                # Armijo's condition, with an allowance for rounding errors.
                if new.value <= point.value + 1e-4 * length * slope + 1e-13 * abs(point.value):
                    step = new.weights - point.weights
                    change = new.gradient - point.gradient
                    if step @ change > 1e-10 * np.linalg.norm(step) * np.linalg.norm(change):
                        self.history.append((step, change))
                    self.point = new
                    return True
                if self.search.timed_out:
                    return False
                length *= 0.4
            self.history.clear()
        return False

    def lbfgs_direction(self, gradient: FloatArray) -> FloatArray:
        """Return the L-BFGS search direction.

        SciPy's initial inverse Hessian is always the identity, so the stored steps are scaled instead.
        """
        if not self.history:
            return -0.25 * gradient
        steps, changes = map(np.array, zip(*self.history, strict=True))
        scale = steps[-1] @ changes[-1] / (changes[-1] @ changes[-1])
        return np.asarray(-scale * scipy.optimize.LbfgsInvHessProduct(steps / scale, changes).matvec(gradient))

    def update_multipliers(self) -> None:
        """Run the outer step of the augmented Lagrangian method: update the multipliers and the penalty parameters.

        The current weights are also made feasible, and their SLEM is computed if an estimate promises an improvement.
        """
        point = self.point
        lagrangian = self.lagrangian
        feasible_weights = self.make_feasible(point.weights)
        slem = lagrangian.estimate_slem(feasible_weights)
        min_improvement = min(0.2 * (self.upper - self.lower), 0.05 * abs(1 - self.upper))
        if slem < self.upper - min_improvement:
            slem = self.measure_slem_and_keep_best(feasible_weights)
        # A larger penalty speeds up the convergence of the weights, a smaller one that of the dual point.
        primal_error = slem - point.level
        bound = dual_bound(self.problem, point.trace, point.edge_gains, point.node_prices, self.upper)
        dual_error = point.level - bound
        if primal_error > dual_error:
            lagrangian.penalty_scale = min(lagrangian.penalty_scale * 1.1, 3.0)
        else:
            min_scale = 0.1 if primal_error < 0.03 * dual_error else min(lagrangian.penalty_scale, 1.0)
            lagrangian.penalty_scale = max(lagrangian.penalty_scale / 1.1, min_scale)
        lagrangian.centre = point
        lagrangian.accuracy = min(max(1e-2 * self.width, 1e-8), 1e-4)
        self.update_penalty_ratio()
        if self.search.timed_out:
            return
        self.point = self.evaluate_and_update_bound(point.weights)
        new_width = relative_duality_gap(self.upper, self.lower)
        if new_width >= 0.999 * self.width:
            self.stalled_updates += 1
        else:
            self.stalled_updates = 0
        self.width = min(self.width, new_width)


@dataclass(frozen=True)
class _LagrangianEvaluation:
    """The augmented Lagrangian at some weights, and its maximiser, a dual point.

    The dual point is Y = positive positive^T - negative negative^T, with prices of node sums and of the weights'
    bounds. `trace` is <Y, I - J>, `edge_gains` are <Y, L_e>, and `level` approximates the SLEM.
    """

    weights: FloatArray
    value: float
    gradient: FloatArray
    level: float
    trace: float
    edge_gains: FloatArray
    positive: FloatArray
    negative: FloatArray
    node_prices: FloatArray
    edge_prices: FloatArray

    def certificate(self, problem: WeightProblem) -> Certificate:
        return Certificate.symmetric(problem, self.positive, self.negative, self.node_prices)


class _AugmentedLagrangian:
    """The augmented Lagrangian as a function of the weights. `centre` holds the current multipliers."""

    def __init__(self, problem: WeightProblem, search: Search[SolverIterate]) -> None:
        edge_zeros = np.zeros(len(problem.edges))
        no_columns = np.zeros((problem.nodes, 0))
        self.problem = problem
        self.search = search
        self.centre = _LagrangianEvaluation(
            weights=edge_zeros,
            value=0.0,
            gradient=edge_zeros,
            level=0.0,
            trace=0.0,
            edge_gains=edge_zeros,
            positive=no_columns,
            negative=no_columns,
            node_prices=np.zeros(problem.nodes),
            edge_prices=edge_zeros,
        )
        self.accuracy = 1e-4  # the largest residual of an eigenpair
        self.penalty_ratio = 1.0  # s_P / s_N
        self.penalty_scale = 1.0  # the geometric mean of s_P and s_N
        rng = np.random.default_rng(0)
        self._trackers = [_TopEigenpairTracker(problem.nodes, 24, rng) for _ in range(2)]

    @property
    def penalties(self) -> FloatArray:
        """The penalty parameters s_P and s_N, for the upper and the lower end of the spectrum."""
        return np.sqrt([self.penalty_ratio, 1 / self.penalty_ratio]) * self.penalty_scale

    def evaluate(self, weights: FloatArray) -> _LagrangianEvaluation:
        """Evaluate the augmented Lagrangian at the weights: its value, its gradient, and the maximising dual point."""
        problem = self.problem
        self._solve_eigenproblems(weights)
        level = self._soft_threshold_level()
        value = 0.0
        traces = []
        factors = []
        for tracker, s in zip(self._trackers, self.penalties, strict=True):
            values = tracker.values[tracker.values > s * level]
            share = values - s * level
            value += float((share * (values - share / 2)).sum()) / s
            traces.append(float(share.sum()))
            factors.append(tracker.basis[:, : share.size] * np.sqrt(share))
        u, v = problem.edges.T
        positive, negative = factors
        edge_gains = ((positive[u] - positive[v]) ** 2).sum(axis=1) - ((negative[u] - negative[v]) ** 2).sum(axis=1)
        gradient = -edge_gains
        node_prices = self.centre.node_prices
        edge_prices = self.centre.edge_prices
        t = self.penalty_scale / problem.nodes  # the penalty parameter of the linear constraints
        if problem.self_weights != "free":
            node_prices = node_prices + t * (problem.node_sums(weights) - 1)
            if problem.self_weights == "nonnegative":
                node_prices = np.maximum(node_prices, 0)
            value += float(node_prices @ node_prices) / (2 * t)
            gradient = gradient + problem.ends_sum(node_prices)
        if problem.nonnegative or problem.upper is not None:
            low = 0.0 if problem.nonnegative else -np.inf
            shifted = weights + edge_prices / t
            edge_prices = t * (shifted - np.clip(shifted, low, problem.upper))
            value += float(edge_prices @ edge_prices) / (2 * t)
            gradient = gradient + edge_prices
        trace = traces[0] - traces[1]
        return _LagrangianEvaluation(
            weights, value, gradient, level, trace, edge_gains, positive, negative, node_prices, edge_prices
        )

    def estimate_slem(self, weights: FloatArray) -> float:
        """Return a lower estimate of the SLEM of the weights, from the Ritz values of the current subspaces."""
        W = self.problem.sparse_matrix(weights)
        return max(float(np.linalg.norm(tracker.basis.T @ (W @ tracker.basis), 2)) for tracker in self._trackers)

    def _solve_eigenproblems(self, weights: FloatArray) -> None:
        """Update the top eigenpairs of P' + s_P (W - J) and N' - s_N (W - J); all vectors are orthogonal to J."""
        W = self.problem.sparse_matrix(weights)
        s_P, s_N = self.penalties
        lower_basis = self._trackers[1].basis
        smallest_ritz_value = np.linalg.eigvalsh(lower_basis.T @ (W @ lower_basis))[0]
        # The Ritz value underestimates the largest eigenvalue of I - W by at most 2 %, so add that margin.
        min_eigenvalue = min(-1.0, 1 - 1.02 * (1 - smallest_ritz_value))
        operators = (
            _SparsePlusLowRankOperator(W * s_P, self.centre.positive, low=s_P * min_eigenvalue),
            _SparsePlusLowRankOperator(W * -s_N, self.centre.negative, low=-s_N),
        )
        for tracker, A in zip(self._trackers, operators, strict=True):
            tracker.rayleigh_ritz(A)
        for k in range(12):  # maximum number of filter passes per evaluation
            begin = time.monotonic()
            # Ritz values underestimate the level, so every eigenvalue that matters exceeds this threshold.
            level = self._soft_threshold_level()
            needs_another_pass = [
                tracker.refine_above_threshold(A, s * level, self.accuracy, is_first_pass=k == 0)
                for tracker, A, s in zip(self._trackers, operators, self.penalties, strict=True)
            ]
            if not any(needs_another_pass):
                break
            # A block doubles in each pass until it spans a repeated eigenvalue, which takes minutes on a large star.
            self.search.reserve(RESERVED_PASSES * (time.monotonic() - begin))
            if self.search.timed_out:
                break

    def _soft_threshold_level(self) -> float:
        """Return the level t at which max(a - s t, 0) sums to 1 over the eigenvalues a of both ends, or 0 if t < 0."""
        slope = np.repeat(self.penalties, [tracker.values.size for tracker in self._trackers])
        ratio = np.concatenate([tracker.values for tracker in self._trackers]) / slope
        order = np.argsort(-ratio)
        levels = (np.cumsum((ratio * slope)[order]) - 1) / np.cumsum(slope[order])
        return float(levels.max(initial=0.0))


@dataclass(frozen=True)
class _SparsePlusLowRankOperator:
    """The operator ``matrix + factors @ factors.T`` for a sparse symmetric matrix. No eigenvalue is below `low`."""

    matrix: sparse.csr_array
    factors: FloatArray
    low: float

    def __call__(self, X: FloatArray) -> FloatArray:
        image = self.matrix @ X
        if self.factors.shape[1]:
            image += self.factors @ (self.factors.T @ X)
        return np.asarray(image, dtype=np.float64)

    def apply_chebyshev_filter(self, X: FloatArray, degree: int, cut: float) -> FloatArray:
        """Multiply X by a Chebyshev polynomial of the operator, to amplify eigenvalues above `cut`.

        The polynomial has the given `degree`, and its magnitude is at most 1 on [low, cut].

        Y. Zhou, Y. Saad, M. L. Tiago, J. R. Chelikowsky, J. Comput. Phys. 219, 2006, section 3.
        """
        half_width = (cut - self.low) / 2
        centre = (cut + self.low) / 2
        shifted = (self.matrix - centre * sparse.eye_array(len(X), format="csr")) * (2 / half_width)
        scaled = _SparsePlusLowRankOperator(shifted, self.factors * np.sqrt(2 / half_width), 0.0)
        previous = X
        current = scaled(X) / 2
        for _ in range(degree - 1):
            following = scaled(current)
            following -= previous
            previous, current = current, following
        return current


class _TopEigenpairTracker:
    """Ritz pairs for the largest eigenvalues of a slowly changing operator, in descending order.

    The vectors are kept between calls, as a warm start.
    """

    def __init__(self, nodes: int, size: int, rng: np.random.Generator) -> None:
        self._rng = rng
        size = min(size, nodes - 1)
        self.basis = _centre_and_orthonormalise(rng.standard_normal((nodes, size)))
        self.values = np.zeros(size)
        self.residuals = np.full(size, np.inf)

    def rayleigh_ritz(self, A: _SparsePlusLowRankOperator) -> None:
        """Apply the Rayleigh-Ritz procedure: replace the basis by the Ritz vectors of `A` in its span."""
        image = A(self.basis)
        values, rotation = np.linalg.eigh(self.basis.T @ image)
        rotation = rotation[:, ::-1]
        self.basis = self.basis @ rotation
        self.values = values[::-1].copy()
        self.residuals = np.linalg.norm(image @ rotation - self.basis * self.values, axis=0)

    def filter_subspace(self, A: _SparsePlusLowRankOperator, num_wanted: int) -> None:
        """Refine the first `num_wanted` Ritz vectors by one step of Chebyshev-filtered subspace iteration."""
        top = float(self.values[0])
        last = float(self.values[min(num_wanted, len(self.values)) - 1])
        cut = float(self.values[-1])
        span = cut - A.low
        if top - cut > 1e-14 * abs(top) and span > 0:
            top_rate = acosh(1 + 2 * (top - cut) / span)
            last_rate = acosh(1 + 2 * (last - cut) / span)
            # Choose the degree that amplifies the wanted vectors 2000-fold relative to the others. Cap it, because
            # rounding errors along the first vector would otherwise swamp the last wanted vector.
            needed_degree = ceil(log(4e3) / max(last_rate, 1e-3))
            max_stable_degree = int(20 / max(top_rate - last_rate, 1e-3))
            degree = min(needed_degree, max_stable_degree)
            self.basis = _centre_and_orthonormalise(A.apply_chebyshev_filter(self.basis, min(max(degree, 6), 120), cut))
        self.rayleigh_ritz(A)

    def refine_above_threshold(
        self, A: _SparsePlusLowRankOperator, threshold: float, accuracy: float, is_first_pass: bool
    ) -> bool:
        """Refine the Ritz vectors whose Ritz values exceed `threshold`, and return whether another pass may be needed.

        Vectors are refined if a residual exceeds `accuracy`. In the first pass, they are always refined, because a
        missing eigenvector does not show up in the residuals. The block grows or shrinks with the number of vectors.
        """
        nodes, size = self.basis.shape
        num_wanted = max(int((self.values > threshold).sum()), 1)
        if size < nodes - 1 and num_wanted > size - 2:
            new = self._rng.standard_normal((nodes, min(2 * num_wanted + SPARE_RITZ_VECTORS, nodes - 1) - size))
            self.basis = _centre_and_orthonormalise(np.hstack((self.basis, new)))
            self.rayleigh_ritz(A)
            self.filter_subspace(A, num_wanted)
            return True
        if is_first_pass or bool((self.residuals[:num_wanted] > accuracy).any()):
            self.filter_subspace(A, max(1, min(num_wanted, size - SPARE_RITZ_VECTORS // 2)))
            return bool(size < nodes - 1)
        if size > 2 * num_wanted + 2 * SPARE_RITZ_VECTORS:
            new_size = num_wanted + SPARE_RITZ_VECTORS
            self.basis = self.basis[:, :new_size]
            self.values = self.values[:new_size]
            self.residuals = self.residuals[:new_size]
        return False


def _centre_and_orthonormalise(X: FloatArray) -> FloatArray:
    return np.asarray(np.linalg.qr(X - X.mean(axis=0))[0])
