"""A primal-dual interior-point method for matrices that are affine in weights.

With S_k = C_k + s A_k0 + sum_i x_i A_ki, the problem and its dual are

    minimise s                                     subject to  S_k >= 0, z = G x + h >= 0,
    maximise -sum_k <C_k, Y_k> - h^T y             subject to  Y_k >= 0, y >= 0, sum_k <A_k0, Y_k> = 1,
                                                               sum_k <A_ki, Y_k> + (G^T y)_i = 0,

The points with S_k Y_k = mu I and z_i y_i = mu form the central path, which ends in the centre of the optimal set as mu
goes to 0. A `SemidefiniteProgram` exploits the structure of the matrices to compute the entries
tr(A_ki S_k^-1 A_kj Y_k) of each step's linear system. A general solver would need n times as much work for them.

The steps use Mehrotra's predictor-corrector method with the direction of Helmberg, Kojima and Monteiro (HKM). About 15
steps give eight digits, regardless of the size.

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

MAX_ITERATIONS = 100  # maximum number of steps
STALL_WINDOW = 8  # the number of iterates over which progress is measured
STALL_RATIO = 0.5  # stop unless the duality gap shrinks by this factor over those iterates
STEP_TO_BOUNDARY_FRACTION = 0.98  # step length, as a fraction of the distance to the boundary
BACKTRACK_FACTORS = 0.8 ** np.arange(40)  # needed because the distance to the boundary is only an estimate


class SemidefiniteProgram(Protocol):
    """A semidefinite program with the constraints C_k + s A_k0 + sum_i x_i A_ki >= 0, as the solver accesses it."""

    limits: LinearConstraints  # linear constraints on the weights
    basis: FloatArray | None  # columns that span the null space of the equality constraints, if there are any

    @property
    def constant_terms(self) -> Matrices:
        """The constant term C_k of each matrix constraint."""

    def linear_terms(self, s: float, x: FloatArray) -> Matrices:
        """Return the linear part s A_k0 + sum_i x_i A_ki of each matrix constraint k."""

    def apply_adjoint(self, matrices: Matrices) -> FloatArray:
        """Apply the adjoint of `linear_terms`: return sum_k <A_ki, M_k> for each variable i, where variable 0 is s."""

    def newton_matrix(self, inverses: Matrices, duals: Matrices) -> FloatArray:
        """Return the matrix of the Newton system, whose entry (i, j) is sum_k tr(A_ki X_k A_kj Y_k).

        X_k are the `inverses` of the constraint matrices, and Y_k are the `duals`.
        """


class PrimalDualPoint:
    """Primal and dual variables with their Cholesky factors. Raises LinAlgError unless the point is interior."""

    def __init__(
        self, program: SemidefiniteProgram, s: float, x: FloatArray, duals: Matrices, multipliers: FloatArray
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
        self.dual_factors = [_cholesky(Y) for Y in duals]
        # The duality gap sum_k <S_k, Y_k> + z^T y. Once the dual is feasible, it bounds how far s is from optimal.
        self.duality_gap = _sum_inner_products(self.matrices, duals) + float(self.slacks @ multipliers)


def follow_central_path(
    program: SemidefiniteProgram, x: FloatArray, optimum: float, accuracy: float = 0.0
) -> Iterator[PrimalDualPoint]:
    """Yield the iterates of the interior-point method, starting from the strictly feasible weights `x`.

    `optimum` is the smallest feasible objective s at the initial weights. Once the relative duality gap reaches
    `accuracy`, further steps only improve centrality. The iteration ends when rounding errors prevent further progress.
    """
    s = optimum + max(abs(optimum) / 2, 1e-9)
    inverses = [_inverse_from_cholesky(_cholesky(S)) for S in _constraint_matrices(program, s, x)]
    mu = 1 / float(program.apply_adjoint(inverses)[0])
    point = PrimalDualPoint(program, s, x, [mu * inverse for inverse in inverses], mu / program.limits.slacks(x))
    yield point
    gaps = [point.duality_gap]
    while len(gaps) <= MAX_ITERATIONS:
        is_progressing = len(gaps) <= STALL_WINDOW or gaps[-1] <= STALL_RATIO * gaps[-STALL_WINDOW]
        if not is_progressing:
            return
        try:
            point = _predictor_corrector_step(program, point, accuracy * abs(point.s))
        except linalg.LinAlgError:
            return
        yield point
        gaps.append(point.duality_gap)


def _constraint_matrices(program: SemidefiniteProgram, s: float, x: FloatArray) -> list[FloatArray]:
    return [C + change for C, change in zip(program.constant_terms, program.linear_terms(s, x), strict=True)]


def _sum_inner_products(one: Matrices, other: Matrices) -> float:
    return sum(float(np.vdot(A, B)) for A, B in zip(one, other, strict=True))


class _SearchDirection(NamedTuple):
    """A search direction for all variables, and the largest feasible primal and dual step lengths."""

    step: FloatArray
    matrices: Matrices
    duals: Matrices
    slacks: FloatArray
    multipliers: FloatArray
    max_primal_step: float
    max_dual_step: float


def _predictor_corrector_step(program: SemidefiniteProgram, point: PrimalDualPoint, min_gap: float) -> PrimalDualPoint:
    """Take one predictor-corrector step, aiming at a duality gap of at least `min_gap`."""
    G = program.limits.slack_jacobian
    z = point.slacks
    y = point.multipliers
    inverses = [_inverse_from_cholesky(factor) for factor in point.factors]
    system = program.newton_matrix(inverses, point.duals)
    system[1:, 1:] = system[1:, 1:] + G.T @ (G * (y / z)[:, None])
    solve = _factorise_newton_system(system, program.basis)

    def newton_direction(mu: float, second_order: Matrices, second_order_z: FloatArray | float) -> _SearchDirection:
        target = [mu * X - M for X, M in zip(inverses, second_order, strict=True)]
        target_z = mu / z - second_order_z
        rhs = program.apply_adjoint(target)
        rhs[0] -= 1
        rhs[1:] += G.T @ target_z
        step = solve(rhs)
        dS = program.linear_terms(float(step[0]), step[1:])
        dz = G @ step[1:]
        dY = [T - Y - _symmetrise(X @ (D @ Y)) for T, Y, X, D in zip(target, point.duals, inverses, dS, strict=True)]
        dy = target_z - y - dz * y / z
        primal = min(_max_nonnegative_step(z, dz), *map(_max_psd_step, point.factors, dS))
        dual = min(_max_nonnegative_step(y, dy), *map(_max_psd_step, point.dual_factors, dY))
        return _SearchDirection(step, dS, dY, dz, dy, primal, dual)

    predictor = newton_direction(0.0, [np.zeros(())] * len(inverses), 0.0)
    a = min(1.0, STEP_TO_BOUNDARY_FRACTION * predictor.max_primal_step)  # the primal step length
    b = min(1.0, STEP_TO_BOUNDARY_FRACTION * predictor.max_dual_step)  # the dual step length
    predicted_gap = _sum_inner_products(
        _add_scaled(point.matrices, predictor.matrices, a), _add_scaled(point.duals, predictor.duals, b)
    )
    predicted_gap += float((z + a * predictor.slacks) @ (y + b * predictor.multipliers))
    # If the predictor's steps are short, the corrector aims more at centrality and less at the optimum.
    predicted_ratio = min(max(predicted_gap / point.duality_gap, 1e-6), 1.0)
    exponent = max(1.0, 3 * min(a, b) ** 2)
    target_gap = max(predicted_ratio**exponent * point.duality_gap, min_gap)
    mu = target_gap / (sum(map(len, inverses)) + z.size)
    second_order = [
        _symmetrise(X @ (D @ dY)) for X, D, dY in zip(inverses, predictor.matrices, predictor.duals, strict=True)
    ]
    corrector = newton_direction(mu, second_order, predictor.slacks * predictor.multipliers / z)
    max_step = min(1.0, corrector.max_primal_step, corrector.max_dual_step)
    step_fraction = STEP_TO_BOUNDARY_FRACTION - 0.08 * (1 - max_step)  # short steps stay farther from the boundary
    full_lengths = np.minimum(1.0, [step_fraction * corrector.max_primal_step, step_fraction * corrector.max_dual_step])
    for a, b in np.outer(BACKTRACK_FACTORS, full_lengths):
        s = point.s + float(a * corrector.step[0])
        x = point.x + a * corrector.step[1:]
        with suppress(linalg.LinAlgError):
            duals = _add_scaled(point.duals, corrector.duals, b)
            return PrimalDualPoint(program, s, x, duals, y + b * corrector.multipliers)
    raise linalg.LinAlgError("no step length keeps the point feasible")


def _add_scaled(matrices: Matrices, directions: Matrices, length: float) -> list[FloatArray]:
    return [M + length * D for M, D in zip(matrices, directions, strict=True)]


def _factorise_newton_system(system: FloatArray, basis: FloatArray | None) -> Callable[[FloatArray], FloatArray]:
    """Factorise the Newton system. It is scaled to a unit diagonal, because weights near a bound give huge entries."""
    full_basis = None
    if basis is not None:
        full_basis = linalg.block_diag(np.ones((1, 1)), basis)  # the objective is not constrained
        system = full_basis.T @ system @ full_basis
    scale = 1 / np.sqrt(np.maximum(np.diag(system), np.finfo(np.float64).tiny))
    system = system * scale * scale[:, None]
    factor = _cholesky(system + len(system) * EPS * np.eye(len(system)))  # the shift offsets rounding errors

    def solve(rhs: FloatArray) -> FloatArray:
        if full_basis is not None:
            rhs = full_basis.T @ rhs
        scaled = scale * rhs
        solution = linalg.cho_solve((factor, True), scaled, check_finite=False)
        residual = scaled - system @ solution  # for one step of iterative refinement
        solution += linalg.cho_solve((factor, True), residual, check_finite=False)
        solution *= scale
        if full_basis is not None:
            solution = full_basis @ solution
        return np.asarray(solution)

    return solve


def _symmetrise(matrix: FloatArray) -> FloatArray:
    return np.asarray((matrix + matrix.T) / 2, dtype=np.float64)


def _cholesky(matrix: FloatArray) -> FloatArray:
    return np.asarray(linalg.cholesky(matrix, lower=True, check_finite=False), dtype=np.float64)


def _inverse_from_cholesky(factor: FloatArray) -> FloatArray:
    """Return the inverse of F F^T."""
    lower = np.tril(linalg.lapack.dpotri(factor, lower=1)[0])
    return np.asarray(lower + np.tril(lower, -1).T, dtype=np.float64)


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
        eye = sparse.eye_array(self.low.size, format="csr")
        rows = eye[np.isfinite(self.low)], -eye[np.isfinite(self.high)], -self.sums
        jacobian = sparse.csr_array(sparse.vstack(rows))
        if jacobian.shape[0] * jacobian.shape[1] <= 100_000:
            return jacobian.toarray()
        return jacobian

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
