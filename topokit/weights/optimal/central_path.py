"""A primal-dual interior-point method for matrices that are affine in weights.

With S_k = C_k + s A_k0 + sum_i x_i A_ki, the problem and its dual are

    minimise s                                     subject to  S_k >= 0, z = G x + h >= 0,
    maximise -sum_k <C_k, Y_k> - h^T y             subject to  Y_k >= 0, y >= 0, sum_k <A_k0, Y_k> = 1,
                                                               sum_k <A_ki, Y_k> + (G^T y)_i = 0,

The points with S_k Y_k = mu I and z_i y_i = mu form the central path, which ends in the centre of the optimal set as mu
goes to 0. A `SemidefiniteProgram` exploits the structure of the matrices to compute the entries
tr(A_ki S_k^-1 A_kj Y_k) of each step's linear system. A general solver would need n times as much work for them.

The steps use Mehrotra's predictor-corrector method with the direction of Helmberg, Kojima and Monteiro (HKM). About 15
steps give eight digits, regardless of the size. For Laplacians, a direction needs two dense products for each
constraint. `ExactSteps` or `TrialSteps` decides where a step aims, and how far it goes.

.. [1] S. Mehrotra, "On the implementation of a primal-dual interior point method", SIAM J. Optim. 2(4), 1992.
.. [2] C. Helmberg, F. Rendl, R. J. Vanderbei, H. Wolkowicz, "An interior-point method for semidefinite programming",
   SIAM J. Optim. 6(2), 1996.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, Protocol, TypeAlias

import numpy as np
from scipy import linalg, sparse

from topokit.matrix import EPS, FloatArray

Matrices: TypeAlias = "Sequence[FloatArray]"
Basis: TypeAlias = "FloatArray | sparse.csc_array"

MAX_ITERATIONS = 100  # maximum number of steps
STALL_WINDOW = 8  # the number of iterates over which progress is measured
STALL_RATIO = 0.5  # stop unless the duality gap shrinks by this factor over those iterates
STEP_TO_BOUNDARY_FRACTION = 0.98  # step length, as a fraction of the distance to the boundary
BACKTRACK_FACTORS = 0.8 ** np.arange(40)  # needed because the distance to the boundary is only an estimate
# The distances to the boundary that `TrialSteps` tries. The first allows a full step.
STEP_LENGTHS = (1.05, 1.0, 0.94, 0.85, 0.75, 0.63, 0.5, 0.38, 0.27, 0.18, *(0.1 / 2**k for k in range(20)))
# It aims to multiply the duality gap by a ratio in this range.
MIN_GAP_RATIO = 0.03
MAX_GAP_RATIO = 0.3


class SemidefiniteProgram(Protocol):
    """A semidefinite program with the constraints C_k + s A_k0 + sum_i x_i A_ki >= 0, as the solver accesses it."""

    limits: LinearConstraints  # linear constraints on the weights
    basis: Basis | None  # columns that span the null space of the equality constraints, if there are any

    @property
    def constant_terms(self) -> Matrices:
        """The constant term C_k of each matrix constraint."""

    def linear_terms(self, s: float, x: FloatArray) -> Matrices:
        """Return the linear part s A_k0 + sum_i x_i A_ki of each matrix constraint k."""

    def apply_adjoint(self, matrices: Matrices) -> FloatArray:
        """Apply the adjoint of `linear_terms`: return sum_k <A_ki, M_k> for each variable i, where variable 0 is s."""

    def multiply_linear_terms(self, s: float, x: FloatArray, matrices: Matrices) -> Matrices:
        """Return the product of each of the `linear_terms` with its matrix."""

    def apply_adjoint_to_products(self, symmetric: Matrices, others: Matrices) -> FloatArray:
        """Return `apply_adjoint` of the products ``symmetric[k] @ others[k]``, which need not be formed."""

    def newton_matrix(self, inverses: Matrices, duals: Matrices) -> FloatArray:
        """Return the matrix of the Newton system, whose entry (i, j) is sum_k tr(A_ki X_k A_kj Y_k).

        X_k are the `inverses` of the constraint matrices, and Y_k are the `duals`. Only the upper triangle counts,
        unless the `basis` is sparse.
        """


class PrimalDualPoint:
    """Primal and dual variables with their Cholesky factors. Raises LinAlgError unless the point is interior."""

    def __init__(
        self,
        program: SemidefiniteProgram,
        s: float,
        x: FloatArray,
        duals: Matrices,
        multipliers: FloatArray,
        factorise_duals: bool,
    ) -> None:
        self.s = s
        self.x = x
        self.duals = duals
        self.multipliers = multipliers
        self.matrices = _constraint_matrices(program, s, x)
        self.slacks = program.limits.slacks(x)
        if min(self.slacks.min(initial=1), multipliers.min(initial=1)) <= 0:
            raise linalg.LinAlgError("rounding errors have made the point infeasible")
        self.factors = [_cholesky(S) for S in self.matrices]
        self.dual_factors = [_cholesky(Y) for Y in duals] if factorise_duals else []
        # The duality gap sum_k <S_k, Y_k> + z^T y. Once the dual is feasible, it bounds how far s is from optimal.
        self.duality_gap = _sum_inner_products(self.matrices, duals) + float(self.slacks @ multipliers)
        # Solves the Newton system of the step that led here, until the next step needs its memory.
        self.solve: Callable[[FloatArray], FloatArray] | None = None

    def precondition(self, gradient: FloatArray) -> FloatArray:
        """Return the Newton direction of the weights for a `gradient`, at a fixed objective, or 0 without `solve`.

        The Newton system is stiff towards nearby boundaries, so the direction runs along them.
        """
        if self.solve is None:
            return np.zeros_like(gradient)
        step = self.solve(np.append(0.0, gradient))
        objective_step = self.solve(np.append(1.0, np.zeros_like(gradient)))
        return np.asarray(step[1:] - step[0] / objective_step[0] * objective_step[1:])


def follow_central_path(
    program: SemidefiniteProgram, x: FloatArray, optimum: float, accuracy: float = 0.0, rule: TrialSteps | None = None
) -> Iterator[PrimalDualPoint]:
    """Yield the iterates of the interior-point method, starting from the strictly feasible weights `x`.

    `optimum` is the smallest feasible objective s at the initial weights. Once the relative duality gap reaches
    `accuracy`, further steps only improve centrality. The iteration ends when rounding errors prevent further progress.
    Without a `rule`, the steps are `ExactSteps`.
    """
    steps = rule or ExactSteps()
    s = optimum + max(steps.initial_margin * abs(optimum), 1e-9)
    inverses = [_inverse_from_cholesky(_cholesky(S)) for S in _constraint_matrices(program, s, x)]
    mu = 1 / float(program.apply_adjoint(inverses)[0])
    multipliers = steps.initial_multiplier_scale * mu / program.limits.slacks(x)
    point = PrimalDualPoint(
        program, s, x, [mu * inverse for inverse in inverses], multipliers, steps.needs_dual_factors
    )
    del inverses  # the generator would hold their memory until its end
    yield point
    gaps = [point.duality_gap]
    while len(gaps) <= MAX_ITERATIONS:
        is_progressing = len(gaps) <= STALL_WINDOW or gaps[-1] <= STALL_RATIO * gaps[-STALL_WINDOW]
        if not is_progressing:
            return
        try:
            point = _predictor_corrector_step(program, point, steps, accuracy * abs(point.s))
        except linalg.LinAlgError:
            return
        yield point
        gaps.append(point.duality_gap)


def _constraint_matrices(program: SemidefiniteProgram, s: float, x: FloatArray) -> list[FloatArray]:
    return [C + change for C, change in zip(program.constant_terms, program.linear_terms(s, x), strict=True)]


def _sum_inner_products(one: Matrices, other: Matrices) -> float:
    return sum(float(np.vdot(A, B)) for A, B in zip(one, other, strict=True))


class _SearchDirection(NamedTuple):
    """A search direction for the variables of a `PrimalDualPoint`."""

    s: float
    x: FloatArray
    duals: Matrices
    slacks: FloatArray
    multipliers: FloatArray


class ExactSteps:
    """Mehrotra's rule, with distances to the boundary from eigenvalues.

    The last digits of a solution depend on the rule. Named schedules, such as MATCHA's, must keep this one, because
    sites and their logs identify a schedule by its name alone.
    """

    initial_margin = 0.5  # of the objective above its smallest feasible value
    initial_multiplier_scale = 1.0
    short_step_margin = 0.08  # the shortest steps stay farther from the boundary, by this fraction
    needs_dual_factors = True

    def gap_ratio(self, program: SemidefiniteProgram, point: PrimalDualPoint, predictor: _SearchDirection) -> float:
        """Return the factor by which the step should shrink the duality gap."""
        a, b = (min(1.0, STEP_TO_BOUNDARY_FRACTION * length) for length in self.max_lengths(program, point, predictor))
        changes = program.linear_terms(predictor.s, predictor.x)
        gap = _sum_inner_products(_add_scaled(point.matrices, changes, a), _add_scaled(point.duals, predictor.duals, b))
        gap += float((point.slacks + a * predictor.slacks) @ (point.multipliers + b * predictor.multipliers))
        # If the predictor's steps are short, the corrector aims more at centrality and less at the optimum.
        predicted_ratio = min(max(gap / point.duality_gap, 1e-6), 1.0)
        exponent = max(1.0, 3 * min(a, b) ** 2)
        return float(predicted_ratio**exponent)

    def max_lengths(
        self, program: SemidefiniteProgram, point: PrimalDualPoint, direction: _SearchDirection
    ) -> tuple[float, float]:
        """Return how far the primal and the dual variables can follow a direction."""
        changes = program.linear_terms(direction.s, direction.x)
        primal_limit = _max_nonnegative_step(point.slacks, direction.slacks)
        dual_limit = _max_nonnegative_step(point.multipliers, direction.multipliers)
        primal = min(primal_limit, *map(_max_psd_step, point.factors, changes))
        dual = min(dual_limit, *map(_max_psd_step, point.dual_factors, direction.duals))
        return primal, dual


class TrialSteps:
    """A cheaper rule, without eigenvalues, for one run: it expects each step to be about as long as the last."""

    initial_margin = 0.25
    initial_multiplier_scale = 0.2  # most limits of weights end inactive
    short_step_margin = 0.3
    needs_dual_factors = False  # a trial has shown that even a longer step is feasible

    def __init__(self) -> None:
        self.primal_length = 0.75
        self.dual_length = 0.75

    def gap_ratio(self, *_: object) -> float:
        """Return the factor by which the step should shrink the duality gap. After a short step, it is larger."""
        return max(MIN_GAP_RATIO, MAX_GAP_RATIO * (1 - min(self.primal_length, self.dual_length)))

    def max_lengths(
        self, program: SemidefiniteProgram, point: PrimalDualPoint, direction: _SearchDirection
    ) -> tuple[float, float]:
        """Return and remember how far the primal and the dual variables can follow a direction, in `STEP_LENGTHS`."""
        changes = program.linear_terms(direction.s, direction.x)
        primal_limit = _max_nonnegative_step(point.slacks, direction.slacks)
        dual_limit = _max_nonnegative_step(point.multipliers, direction.multipliers)
        self.primal_length = _find_step_length(point.matrices, changes, primal_limit, self.primal_length)
        self.dual_length = _find_step_length(point.duals, direction.duals, dual_limit, self.dual_length)
        return self.primal_length, self.dual_length


def _predictor_corrector_step(
    program: SemidefiniteProgram, point: PrimalDualPoint, rule: ExactSteps | TrialSteps, min_gap: float
) -> PrimalDualPoint:
    """Take one predictor-corrector step, aiming at a duality gap of at least `min_gap`."""
    point.solve = None
    system = _NewtonSystem(program, point)
    predictor = system.find_direction(0.0)
    target_gap = max(rule.gap_ratio(program, point, predictor) * point.duality_gap, min_gap)
    mu = target_gap / (sum(map(len, point.matrices)) + point.slacks.size)
    corrector = system.find_direction(mu, predictor)
    solve = system.solve
    del system, predictor  # the next point can use their memory

    max_lengths = rule.max_lengths(program, point, corrector)
    step_fraction = STEP_TO_BOUNDARY_FRACTION - rule.short_step_margin * (1 - min(1.0, *max_lengths))
    full_lengths = [min(1.0, step_fraction * length) for length in max_lengths]
    for a, b in np.outer(BACKTRACK_FACTORS, full_lengths):
        s = point.s + float(a * corrector.s)
        x = point.x + a * corrector.x
        with suppress(linalg.LinAlgError):
            duals = _add_scaled(point.duals, corrector.duals, b)
            multipliers = point.multipliers + b * corrector.multipliers
            following = PrimalDualPoint(program, s, x, duals, multipliers, rule.needs_dual_factors)
            following.solve = solve
            return following
    raise linalg.LinAlgError("no step length keeps the point feasible")


class _NewtonSystem:
    """The equations of the central path, linearised at a point and factorised."""

    def __init__(self, program: SemidefiniteProgram, point: PrimalDualPoint) -> None:
        self.program = program
        self.point = point
        self.inverses = [_inverse_from_cholesky(factor) for factor in point.factors]
        system = program.newton_matrix(self.inverses, point.duals)
        program.limits.add_newton_terms(system[1:, 1:], point.multipliers / point.slacks)
        self.solve = _factorise_newton_system(system, program.basis)

    def find_direction(self, mu: float, predictor: _SearchDirection | None = None) -> _SearchDirection:
        """Return the direction to the path's point for `mu`, with the second-order terms of the `predictor`."""
        program = self.program
        duals = self.point.duals
        z = self.point.slacks
        y = self.point.multipliers
        rhs = mu * program.apply_adjoint(self.inverses) if mu else np.zeros(1 + self.point.x.size)
        target_z = mu / z
        second_order: Matrices = ()
        if predictor is not None:
            second_order = program.multiply_linear_terms(predictor.s, predictor.x, predictor.duals)
            rhs -= program.apply_adjoint_to_products(self.inverses, second_order)
            target_z -= predictor.slacks * predictor.multipliers / z
        rhs[0] -= 1
        rhs[1:] += program.limits.transposed_jacobian @ target_z

        step = self.solve(rhs)
        ds = float(step[0])
        dx = step[1:]
        products = program.multiply_linear_terms(ds, dx, duals)
        for product, term in zip(products, second_order, strict=False):
            np.add(product, term, out=product)
        dY = [_dual_change(X, Y, product, mu) for X, Y, product in zip(self.inverses, duals, products, strict=True)]
        dz = program.limits.slack_jacobian @ dx
        return _SearchDirection(ds, dx, dY, dz, target_z - y - dz * y / z)


def _dual_change(inverse: FloatArray, dual: FloatArray, product: FloatArray, mu: float) -> FloatArray:
    """Return the symmetric part of ``inverse @ (mu I - product) - dual``. This overwrites `product`."""
    product.flat[:: len(product) + 1] -= mu
    half = inverse @ product
    change: FloatArray = np.add(half, half.T, out=product)
    change *= -0.5
    change -= dual
    return change


def _add_scaled(matrices: Matrices, directions: Matrices, length: float) -> list[FloatArray]:
    return [M + length * D for M, D in zip(matrices, directions, strict=True)]


def _factorise_newton_system(system: FloatArray, basis: Basis | None) -> Callable[[FloatArray], FloatArray]:
    """Factorise the Newton system in place, from its upper triangle, and return a function that solves it."""
    full_basis: Any = None  # has one more column for the objective, which is not constrained
    if isinstance(basis, np.ndarray):
        full_basis = linalg.block_diag(np.ones((1, 1)), basis)
        system = full_basis.T @ linalg.blas.dsymm(1.0, system.T, full_basis, lower=1)
    elif basis is not None:
        full_basis = sparse.block_diag((sparse.eye_array(1), basis), format="csc")
        system = full_basis.T @ (full_basis.T @ system).T
    diagonal = np.maximum(system.diagonal(), np.finfo(np.float64).tiny)
    np.fill_diagonal(system, diagonal * (1 + len(system) * EPS))  # the shift offsets rounding errors
    factor, failed = linalg.lapack.dpotrf(system.T, lower=1, overwrite_a=1, clean=0)
    if failed:
        raise linalg.LinAlgError("rounding errors have made the Newton system indefinite")

    def solve_shifted(rhs: FloatArray) -> FloatArray:
        return np.asarray(linalg.blas.dtrsv(factor, linalg.blas.dtrsv(factor, rhs, lower=1), lower=1, trans=1))

    def solve(rhs: FloatArray) -> FloatArray:
        if full_basis is not None:
            rhs = full_basis.T @ rhs
        solution = solve_shifted(rhs)
        solution += solve_shifted(len(system) * EPS * diagonal * solution)  # undoes the shift, to first order
        if full_basis is not None:
            solution = full_basis @ solution
        return solution

    return solve


def _cholesky(matrix: FloatArray) -> FloatArray:
    """Return the lower factor of a symmetric matrix. The transpose has LAPACK's layout, which is faster to copy."""
    factor, failed = linalg.lapack.dpotrf(matrix.T, lower=1)
    if failed:
        raise linalg.LinAlgError("the matrix is not positive definite")
    return np.asarray(factor)


def _inverse_from_cholesky(factor: FloatArray) -> FloatArray:
    """Return the inverse of F F^T."""
    lower = linalg.lapack.dpotri(factor, lower=1)[0]
    inverse: FloatArray = np.add(lower, lower.T, order="C")
    np.fill_diagonal(inverse, lower.diagonal())
    return inverse


def _max_nonnegative_step(values: FloatArray, direction: FloatArray) -> float:
    """Return the largest a with values + a direction >= 0."""
    falling = direction < 0
    return float((values[falling] / -direction[falling]).min(initial=np.inf))


def _max_psd_step(factor: FloatArray, direction: FloatArray) -> float:
    """Return the largest a with F F^T + a D positive semidefinite; for large matrices, to within a few percent."""

    def solve(rhs: FloatArray, transposed: int = 0) -> FloatArray:
        return np.asarray(linalg.lapack.dtrtrs(factor, rhs, lower=1, trans=transposed)[0])

    n = len(direction)
    if n <= 160:  # up to this size, a dense decomposition is faster than Lanczos
        smallest = np.linalg.eigvalsh(solve(solve(direction).T))[0]
    else:
        scaled = sparse.linalg.LinearOperator((n, n), lambda v: solve(direction @ solve(v, 1)), dtype=np.float64)
        start = np.random.default_rng(n).standard_normal(n)
        smallest = sparse.linalg.eigsh(scaled, 1, which="SA", v0=start, ncv=10, tol=0.01, return_eigenvectors=False)[0]
    if smallest >= 0:
        return np.inf
    return float(-1 / smallest)


def _find_step_length(matrices: Matrices, directions: Matrices, limit: float, guess: float) -> float:
    """Return the longest of `STEP_LENGTHS`, up to `limit`, that keeps all matrices positive definite.

    A few trial factorisations around the `guess` cost less than the eigenvalue that gives the exact length.
    """
    lengths = [length for length in STEP_LENGTHS if length <= limit]
    index = sum(length > guess for length in lengths)
    for matrix, direction in zip(matrices, directions, strict=True):
        start = index
        while index < len(lengths) and not _is_definite_after_step(matrix, direction, lengths[index]):
            index += 1
        if index == len(lengths):
            raise linalg.LinAlgError("no step length keeps the point feasible")
        if index == start:
            while index > 0 and _is_definite_after_step(matrix, direction, lengths[index - 1]):
                index -= 1
        # The next matrix can only shorten the step.
        lengths = lengths[index:]
        index = 0
    return lengths[0]


def _is_definite_after_step(matrix: FloatArray, direction: FloatArray, length: float) -> bool:
    trial = length * direction
    trial += matrix
    _, failed = linalg.lapack.dpotrf(trial.T, lower=1, overwrite_a=1, clean=0)
    return not failed


@dataclass(frozen=True)
class LinearConstraints:
    """Linear constraints on a vector x: ``low <= x <= high`` and ``sums @ x <= max_sums``."""

    low: FloatArray
    high: FloatArray
    sums: sparse.csr_array
    max_sums: FloatArray

    @cached_property
    def slack_jacobian(self) -> Any:
        """The Jacobian of `slacks` with respect to x. It is a dense array if it is small, and sparse otherwise."""
        has_low = np.flatnonzero(np.isfinite(self.low))
        has_high = np.flatnonzero(np.isfinite(self.high))
        num_bounds = has_low.size + has_high.size
        sums: Any = self.sums.tocsr()
        values = np.concatenate((np.ones(has_low.size), -np.ones(has_high.size), -sums.data))
        columns = np.concatenate((has_low, has_high, sums.indices))
        row_starts = np.concatenate((np.arange(num_bounds), num_bounds + sums.indptr))
        jacobian = sparse.csr_array((values, columns, row_starts), shape=(row_starts.size - 1, self.low.size))
        if jacobian.shape[0] * jacobian.shape[1] <= 25_000:
            return jacobian.toarray()
        return jacobian

    def add_newton_terms(self, system: FloatArray, ratios: FloatArray) -> None:
        """Add G^T diag(ratios) G to `system`, for the `slack_jacobian` G."""
        if not ratios.size:
            return
        G = self.slack_jacobian
        if isinstance(G, np.ndarray):
            system += (G.T * ratios) @ G
            return
        scaled = G.copy()
        scaled.data *= ratios.repeat(np.diff(G.indptr))
        terms = self.transposed_jacobian @ scaled
        rows = np.arange(len(system)).repeat(np.diff(terms.indptr))
        system[rows, terms.indices] += terms.data

    @cached_property
    def transposed_jacobian(self) -> Any:
        """The transpose of `slack_jacobian`, which takes longer to build than to apply."""
        G = self.slack_jacobian
        return G.T if isinstance(G, np.ndarray) else G.T.tocsr()

    @cached_property
    def _slacks_at_zero(self) -> FloatArray:
        return np.concatenate((-self.low[np.isfinite(self.low)], self.high[np.isfinite(self.high)], self.max_sums))

    def slacks(self, x: FloatArray) -> FloatArray:
        """Return the slack of each constraint at x: finite lower bounds, finite upper bounds, then the sums."""
        return np.asarray(self._slacks_at_zero + self.slack_jacobian @ x, dtype=np.float64)

    def sum_multipliers(self, multipliers: FloatArray) -> FloatArray:
        """Return the multipliers of the sum constraints, given the multipliers of all constraints."""
        return multipliers[multipliers.size - self.max_sums.size :]

    def interior_point_near(self, x: FloatArray) -> FloatArray:
        """Return a strictly feasible point near x. x must be feasible, and all ranges must be finite."""
        width = self.high - self.low
        room = self.max_sums - self.sums @ self.low
        need = self.sums @ width
        share = min(0.5, 0.5 * float(np.min(room / np.maximum(need, EPS), initial=1.0)))
        return np.asarray(x + 0.3 * (self.low + share * width - x), dtype=np.float64)
