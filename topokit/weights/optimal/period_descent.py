"""Minimise the norm of a period's error M = W_(p-1) ... W_0 - J, by L-BFGS on a soft maximum of its singular values.

The norm has kinks where its largest singular values meet, as they do at the optimum. Its logarithm is therefore
replaced by log(trace((M^T M)^q)) / 2q, which is smooth, and approaches it as the power q grows. Each stage starts from
the weights of the one before, with about four times its power. With q = 2^k + 1, the value and the gradient need k
squarings of a matrix, and no eigenvalues.

L-BFGS-B keeps each weight in its range. The limits on sums of weights are priced by an augmented Lagrangian.

Near exact averaging, all singular values vanish together, and L-BFGS is slow. So `fit_exact_weights` goes first on
small periods, and takes the last steps on larger ones.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command

from topokit.matrix import EPS, FloatArray
from topokit.system.search import Search
from topokit.weights.optimal.period_exact import MAX_FIT_EDGES, MAX_QUICK_FIT_EDGES, fit_exact_weights
from topokit.weights.optimal.period_problem import PeriodProblem

AGREEMENT_NORM = 1e-3  # below this norm, the nodes agree within one period, and no further stage begins
NEGLIGIBLE_NORM = 1e-6  # about the rounding errors of a period in single precision
NEARLY_EXACT_NORM = 1e-2  # the first stage that ends below this norm is followed by a fit
# If a quick fit ends below this norm without being exact, more start from random weights, within two limits.
PROMISING_NORM = 0.1
MAX_FURTHER_FITS = 4
FURTHER_FIT_STEPS = 200
SNAP_DISTANCE = 1e-6  # fitted weights this close to 0 are set to it, unless the norm grows
SNAPPED_NORM_SHARE = 0.1  # it may grow to this share of the largest norm that counts as exact
MIN_GAIN = 1e-9  # a smaller relative gain is ignored, so that optimal weights keep their fractions
PERTURBATION = 0.01  # relative; equal weights are often a saddle point, which the gradient does not leave
SQUARINGS = range(1, 36, 2)  # of the stages
MIN_SINGLE_PRECISION_GAIN = 5e-7  # a stage that must notice smaller gains squares in double precision
SMOOTHING_LOSS = 0.25  # at the optimum for the power q, the logarithm of the norm is about this over q too large
FIRST_STEP_GAIN = 0.03  # over q; what the first step of a stage would gain if the objective were linear
# A stage ends if this many steps gain less than STALL_GAIN over q, and less than a share of the tolerance.
STALL_STEPS = 5
STALL_GAIN = 2e-3
STALL_TOLERANCE_SHARE = 0.1
MAX_STAGE_STEPS = 200
MAX_LINE_SEARCH_STEPS = 10
PENALTY_SCALE = 3.0  # the curvature of the penalty on sums, over that of the soft maximum


class _Fit(NamedTuple):
    weights: FloatArray
    norm: float


class PeriodDescent:
    """Local searches for the weights of a period. They offer their weights, with the norm, to one `search`."""

    def __init__(
        self, problem: PeriodProblem, tolerance: float, search: Search[FloatArray], rng: np.random.Generator
    ) -> None:
        self.problem = problem
        self.tolerance = tolerance
        self.search = search
        self.rng = rng
        self.steps = 0

    @property
    def is_finished(self) -> bool:
        """Whether the best weights average exactly, or the time is up."""
        return bool(self.search.cost <= self.problem.exact_norm) or self.search.timed_out

    def run(self, start: FloatArray) -> None:
        """Search from the weights `start`: for exact weights if that is quick, and then for the smallest norm."""
        norm = self._offer(start)
        if self.is_finished:
            return
        start = start * (1 - PERTURBATION * self.rng.random(start.size))
        edges = self.problem.group.size
        may_be_exact = self.problem.reachability_bound == 0
        if not may_be_exact or edges > MAX_QUICK_FIT_EDGES:
            self._descend(start, norm, may_be_exact)
            return
        fit = self._best_quick_fit(start)
        if fit.norm < NEGLIGIBLE_NORM:
            return
        if self._descend(start, norm, may_be_exact) > fit.norm:  # the fit is near a better local optimum
            self._descend(fit.weights, fit.norm, may_be_exact)

    def _best_quick_fit(self, start: FloatArray) -> _Fit:
        """Fit exact weights from `start`, and from random weights while that looks promising."""
        last_step = self.steps + FURTHER_FIT_STEPS
        best = self._fit(start)
        for _ in range(MAX_FURTHER_FITS):
            if best.norm > PROMISING_NORM or self.steps > last_step or self.is_finished:
                break
            fit = self._fit(self.problem.random_weights(self.rng))
            if fit.norm < best.norm:
                best = fit
        return best

    def _descend(self, weights: FloatArray, norm: float, may_be_exact: bool) -> float:
        """Run the stages until a higher power would gain less than the tolerance, and return the last norm."""
        problem = self.problem
        prices = np.zeros(problem.sums.shape[0])
        optima: list[FloatArray] = []
        awaits_fit = may_be_exact and problem.group.size <= MAX_FIT_EDGES
        target_norm = problem.exact_norm if may_be_exact and not awaits_fit else NEGLIGIBLE_NORM
        for squarings in SQUARINGS:
            if self.is_finished:
                break
            stage = _Stage(problem, squarings, prices, norm, self.tolerance)
            starts = [weights]
            if len(optima) > 1:  # the optima approach their limit like 1/q
                starts.append((weights + (weights - optima[-2]) / 4).clip(problem.low, problem.high))
            weights = self._minimise(stage, starts, target_norm)
            optima.append(weights)
            prices = stage.prices_at(weights)
            norm = self._offer(weights)
            if awaits_fit and norm < NEARLY_EXACT_NORM and not self.is_finished:
                awaits_fit = False
                self._fit(weights)
            # On a small period, further stages are cheap, and may lead to exact weights that an earlier start missed.
            deciding_norm = norm if problem.group.size <= MAX_QUICK_FIT_EDGES else min(norm, self.search.cost)
            if deciding_norm < AGREEMENT_NORM or SMOOTHING_LOSS / stage.power <= self.tolerance * -math.log(norm):
                break
        return norm

    def _offer(self, weights: FloatArray) -> float:
        """Offer the nearest weights within the limits, and return their norm."""
        feasible = self.problem.feasible(weights)
        norm = self.problem.norm(feasible)
        if norm < self.search.cost * (1 - MIN_GAIN):
            self.search.offer(feasible, norm)
        return norm

    def _fit(self, start: FloatArray) -> _Fit:
        """Fit exact weights, and offer the result."""
        weights = start
        for next_weights in fit_exact_weights(self.problem, start, self.search):
            weights = next_weights
            self.steps += 1
        # The barrier keeps weights from reaching 0, at which their edges send no messages.
        snapped = np.where(np.abs(weights) < SNAP_DISTANCE, 0.0, weights)
        if self.problem.norm(snapped) <= max(self.problem.norm(weights), SNAPPED_NORM_SHARE * self.problem.exact_norm):
            weights = snapped
        return _Fit(weights, self._offer(weights))

    def _minimise(self, stage: _Stage, starts: list[FloatArray], target_norm: float) -> FloatArray:
        """Run L-BFGS-B from the best of the `starts`, until it stalls or reaches the target."""
        evaluations = [stage(start) for start in starts]
        best = int(np.argmin([value for value, _ in evaluations]))
        start = starts[best]
        first_value, first_gradient = evaluations[best]
        # The first step of L-BFGS-B is the gradient itself, so the unit of the variables sets its length.
        unit = math.sqrt(FIRST_STEP_GAIN / stage.power) / max(float(np.linalg.norm(first_gradient)), EPS)
        values = [first_value]
        weights = start

        def evaluate(change: FloatArray) -> tuple[float, FloatArray]:
            if not change.any():
                return first_value, unit * first_gradient
            value, gradient = stage(start + unit * change)
            return value, unit * gradient

        def record_step(intermediate_result: Any) -> None:
            nonlocal weights
            weights = start + unit * intermediate_result.x
            values.append(intermediate_result.fun)
            self.steps += 1
            has_stalled = len(values) > STALL_STEPS and values[-1 - STALL_STEPS] - values[-1] < stage.min_gain
            if has_stalled or values[-1] < math.log(target_norm) or self.search.timed_out:
                raise StopIteration

        optimize: Any = scipy.optimize
        try:
            optimize.minimize(
                evaluate,
                np.zeros(start.size),
                jac=True,
                method="L-BFGS-B",
                bounds=optimize.Bounds((self.problem.low - start) / unit, (self.problem.high - start) / unit),
                callback=record_step,
                options={"maxiter": MAX_STAGE_STEPS, "maxls": MAX_LINE_SEARCH_STEPS, "ftol": 0, "gtol": 0},
            )
        except KeyboardInterrupt:
            self._offer(weights)
            raise
        return weights


class _Stage:
    """The objective of a stage: the soft maximum, plus a penalty on the sums of weights that exceed their limit.

    `norm` is that of the weights from which the stage starts.
    """

    def __init__(
        self, problem: PeriodProblem, squarings: int, prices: FloatArray, norm: float, tolerance: float
    ) -> None:
        self.problem = problem
        self.squarings = squarings
        self.power = 2**squarings + 1
        self.prices = prices
        self.transposed_sums = problem.sums.T  # building it takes longer than applying it
        rate = max(-math.log(norm), 1 / self.power)
        self.min_gain = min(STALL_GAIN / self.power, STALL_TOLERANCE_SHARE * tolerance * rate)
        self.dtype = np.float32 if self.min_gain >= MIN_SINGLE_PRECISION_GAIN else np.float64
        # If all weights change by a fraction, the logarithm of the norm changes by about this multiple of it.
        sensitivity = max(1 / norm - 1, 0)
        curvature = (1 + self.power * sensitivity) ** 2 / (self.power * problem.nodes)
        self.penalty = PENALTY_SCALE * curvature

    def prices_at(self, weights: FloatArray) -> FloatArray:
        """Return the derivative of the penalty by each sum. At the optimum, these are the prices of the next stage."""
        return np.asarray(np.maximum(self.prices + self.penalty * (self.problem.sums @ weights - 1), 0))

    def __call__(self, weights: FloatArray) -> tuple[float, FloatArray]:
        value, by_error = soft_log_norm(self.problem.error(weights), self.squarings, self.dtype)
        gradient = self.problem.gradient(by_error)
        if self.prices.size:
            prices = self.prices_at(weights)
            value += float(prices @ prices) / (2 * self.penalty)
            gradient += self.transposed_sums @ prices
        return value, gradient


def soft_log_norm(matrix: FloatArray, squarings: int, dtype: Any = np.float64) -> tuple[float, FloatArray]:
    """Return log(trace((M^T M)^q)) / 2q of a matrix M for q = 2^squarings + 1, and its gradient by M.

    Examples
    --------
    >>> [round(math.exp(soft_log_norm(np.diag([0.5, 0.4]), squarings)[0]), 4) for squarings in (1, 3, 5)]
    [0.5198, 0.5005, 0.5]
    """
    size = float(np.linalg.norm(matrix))
    if size == 0:
        return math.log(EPS), matrix
    M = (matrix / size).astype(dtype)
    gram = M.T @ M
    powered = gram
    log_scale = 0.0  # `powered` is scaled down by this, so that it neither overflows nor vanishes
    for _ in range(squarings):
        trace = powered.trace()
        log_scale = 2 * (log_scale + math.log(trace))
        powered = powered / trace
        powered = powered.T @ powered  # NumPy computes only one half of such a product
    total = float(np.einsum("ij,ij", gram, powered, dtype=np.float64))
    value = math.log(size) + (log_scale + math.log(total)) / (2 * (2**squarings + 1))
    return value, (M @ powered).astype(np.float64) / (total * size)
