"""How fast a period converges if only its columns sum to 1, as in push-sum, or only its rows.

The Perron vector of column-stochastic mixing determines the limits of the push-sum weights.
"""

from __future__ import annotations

from math import exp
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import ArpackError, LinearOperator, eigs, splu

from topokit.convergence.consensus import (
    MAX_APPLIED_ROUNDS,
    ROUNDING_SLACK,
    mix_while,
    require_factor_above_one,
    worst_case_rounds,
)
from topokit.convergence.proofs.numerical import error_vanishes
from topokit.errors import ConvergenceError, InputError
from topokit.graphs.message_lists import require_connected
from topokit.kinds import Cyclic
from topokit.kinds.faults import find_mixing_violation, find_negative_weight, find_property_violation
from topokit.kinds.rounding import detect_mixing, repair_if_sums_differ
from topokit.matrix import EPS, FloatArray, MatrixLike, MixingMatrix
from topokit.matrix.trace import Trace, stored_matrices
from topokit.spectral import DENSE_LIMIT, period_product
from topokit.spectral.not_normal import PERTURBATION_FACTOR, SlemEstimate
from topokit.spectral.periods import Rounds, apply_rounds, prefers_dense_product, transposed_rounds
from topokit.spectral.products import (
    LogScaledArray,
    apply_error_matrix,
    eigenvalues_per_round,
    error_matrix,
    error_operator,
    log_or_minus_inf,
    sums_are_one,
)

MAX_WORK = 3e9  # limit on the multiplications of the search for the worst case, which then takes seconds
WORK_PER_ROUND = 10_000  # fixed cost of a round, in multiplications
MIN_PUSH_SUM_WEIGHT = 1e-290  # a smaller push-sum weight has lost digits
NUM_ARNOLDI_VECTORS = 40  # number of vectors that the iterative eigensolver keeps
EIGENSOLVER_TOLERANCE = 1e-10  # of that solver
MAX_PLOTTED_EIGENVALUE_ERROR = 1e-3  # a smaller error of an eigenvalue does not show in a plot

MAX_NODES_FOR_LU = 1000  # up to this many nodes a sparse factorisation is cheap whatever the graph
MAX_POWER_ITERATIONS = 2000  # maximum iterations of the power method, which is tried first on larger graphs
# A vector with a larger estimated relative error is rejected; the error is usually near 1e-11.
MAX_RELATIVE_ERROR = 1e-6
RESIDUAL_TOLERANCE = 1e-9  # tolerance on the relative residual of each entry


def as_one_sided_stochastic(period: Any, copies: int = 1) -> Cyclic | None:
    """Return the rounds if their weights are nonnegative, and only their columns or only their rows sum to 1."""
    rounds = Cyclic(period, copies=copies).rounds
    if copies > 1 or sums_are_one(rounds) or find_property_violation(rounds, "nonnegative"):
        return None
    mixing = detect_mixing(stored_matrices(rounds))
    if mixing is None or mixing == "doubly-stochastic":
        return None
    if isinstance(rounds, Trace):
        return Cyclic(rounds, mixing=mixing)
    return Cyclic([repair_if_sums_differ(W, mixing) for W in rounds], mixing=mixing)


def worst_case_rounds_for_any_sums(period: Rounds, factor: float, copies: int) -> int | None:
    """Count the rounds that reduce the error by a factor in the worst case, whichever sums are 1."""
    rule = as_one_sided_stochastic(period, copies)
    if rule is None:
        return worst_case_rounds(period, factor, copies=copies)
    return rounds_to_agree(rule.rounds, factor, push_sum=rule.mixing == "column-stochastic")


def dense_product(rounds: Rounds) -> FloatArray:
    """Return the product of a period, or raise `ConvergenceError` if it is too large."""
    if not prefers_dense_product(rounds):
        raise ConvergenceError(f"it is computed for at most {DENSE_LIMIT:,} nodes")
    return period_product(rounds)


def asymptotic_rate(rounds: Rounds) -> float:
    """Return the factor by which a round multiplies the error in the long run: |lambda_2| ** (1 / period).

    Examples
    --------
    >>> from topokit import MixingMatrix
    >>> round(asymptotic_rate([MixingMatrix.from_matrix([[0.5, 0.25], [0.5, 0.75]])]), 12)
    0.25
    """
    rates = []
    for eigenvalues in _compute_eigenvalues_twice(rounds, dense=prefers_dense_product(rounds)):
        log_radius = eigenvalues.log_scale + log_or_minus_inf(float(np.abs(eigenvalues.values).max()))
        rates.append(exp(log_radius / len(rounds)))
    one, other = rates
    if not SlemEstimate(one, error=abs(one - other)).determines_gap:
        raise ConvergenceError("rounding errors make the eigenvalues of this matrix unreliable")
    return one


def reliable_eigenvalues(rounds: Rounds) -> np.ndarray[Any, Any]:
    """Return the eigenvalues per round, without the eigenvalue 1 and without those that rounding has moved visibly."""
    one, other = (
        eigenvalues_per_round(spectrum.values, spectrum.log_scale, len(rounds))
        for spectrum in _compute_eigenvalues_twice(rounds, dense=True)
    )
    distance_to_nearest = np.abs(one[:, None] - other).min(axis=1, initial=np.inf)
    return np.asarray(one[distance_to_nearest < MAX_PLOTTED_EIGENVALUE_ERROR])


def _compute_eigenvalues_twice(rounds: Rounds, *, dense: bool) -> tuple[LogScaledArray, LogScaledArray]:
    """Compute the eigenvalues twice, because rounding can move those of a matrix that is not normal far.

    Errors of equal size move a multiple eigenvalue equally far. The second result therefore gets larger errors.
    """
    return _perturbed_eigenvalues(rounds, dense, 0), _perturbed_eigenvalues(
        transposed_rounds(rounds), dense, PERTURBATION_FACTOR
    )


def _perturbed_eigenvalues(rounds: Rounds, dense: bool, disturbance: float) -> LogScaledArray:
    """Return the product's eigenvalues except 1, or only the largest. They are exactly 0 if it has rank 1."""
    nodes = rounds[0].nodes
    zeros = LogScaledArray(np.zeros(nodes - 1), -np.inf)
    if not all(W.is_exact for W in stored_matrices(rounds)) and error_vanishes(rounds):
        return zeros
    rng = np.random.default_rng(0)
    start = rng.standard_normal(nodes)
    error = error_matrix(rounds) if dense else apply_error_matrix(rounds, start)
    if not error.accurate:
        if error_vanishes(rounds):
            return zeros
        raise ConvergenceError("the product of the period is lost in rounding errors")
    if not dense:
        noise = rng.normal(0, disturbance * EIGENSOLVER_TOLERANCE / nodes**1.5, nodes)
        return LogScaledArray(_largest_eigenvalues_matrix_free(rounds, error.log_scale, start, noise), error.log_scale)
    values: Any = np.linalg.eigvals(error.values + rng.normal(0, disturbance * EPS / nodes, (nodes, nodes)))
    return LogScaledArray(np.delete(values, np.abs(values).argmin()), error.log_scale)


def _largest_eigenvalues_matrix_free(rounds: Rounds, log_scale: float, start: FloatArray, noise: FloatArray) -> Any:
    """Return the largest eigenvalues of the error matrix, divided by ``exp(log_scale)``, without forming it."""
    nodes = rounds[0].nodes
    apply = error_operator(rounds, log_scale)
    operator = LinearOperator((nodes, nodes), matvec=lambda x: apply(x) + noise * (start @ x), dtype=np.float64)
    restarts = int(MAX_WORK / NUM_ARNOLDI_VECTORS / (NUM_ARNOLDI_VECTORS * nodes + sum(W.nonzeros for W in rounds))) + 1
    try:
        # With only one eigenvalue requested, the solver can miss the largest of a cluster.
        return eigs(
            operator,
            k=8,
            ncv=NUM_ARNOLDI_VECTORS,
            v0=start,
            tol=EIGENSOLVER_TOLERANCE,
            maxiter=restarts,
            return_eigenvectors=False,
        )
    except ArpackError as error:
        raise ConvergenceError(f"the eigensolver did not converge on {nodes:,} nodes") from error


def rounds_to_agree(rounds: Rounds, factor: float, *, push_sum: bool) -> int | None:
    """Count the rounds until the error is first `factor` times smaller, in the worst case. None if that takes too long.

    With the product P of the rounds so far, the error of push-sum is diag(P 1)^-1 P - J. If only rows sum to 1, nodes
    agree on a weighted mean, and the error is their distance from each other, P - J P.
    """
    require_factor_above_one(factor)
    product_of_period = dense_product(rounds)
    nodes = len(product_of_period)
    limit = ROUNDING_SLACK / factor
    t = 0
    product = np.eye(nodes)
    probe = np.random.default_rng(0).standard_normal(nodes)
    entries = nodes if isinstance(rounds, Trace) else max(W.nonzeros for W in rounds)
    affordable_steps = int(MAX_WORK / nodes / (entries + 4 * nodes))
    steps = min(max(MAX_APPLIED_ROUNDS, 2 * len(rounds)), affordable_steps)
    if isinstance(rounds, Trace):
        last_large = mix_while(lambda later: _error_lower_bound(later) > limit, rounds, product_of_period, product)
        if last_large is None:
            return None
        t, product = last_large
        steps = max(steps, int(MAX_WORK / (nodes**2 + WORK_PER_ROUND)))
    for round_index in range(t, t + steps):
        product = apply_rounds(rounds, product, round_index % len(rounds), round_index % len(rounds) + 1)
        weights = product.sum(axis=1, keepdims=True)
        if not weights.all():
            continue
        error = product / weights - 1 / nodes if push_sum else product - product.mean(axis=0)
        # A step of the power method bounds the norm from below, which saves nearly all decompositions.
        probe = error.T @ (error @ probe)
        probe /= np.linalg.norm(probe) or 1.0
        if np.linalg.norm(error @ probe) <= limit and np.linalg.norm(error, 2) <= limit:
            return round_index + 1
    return None


def _error_lower_bound(product: FloatArray) -> float:
    """Return a lower bound on the error of a product, and on the errors of all earlier rounds.

    The error can grow, but the largest distance between two nodes cannot, and it is at most sqrt(2) times the error.
    """
    weights = product.sum(axis=1)
    rows = product[weights > MIN_PUSH_SUM_WEIGHT] / weights[weights > MIN_PUSH_SUM_WEIGHT, None]
    farthest = rows[np.linalg.norm(rows - rows[0], axis=1).argmax()]
    return float(np.linalg.norm(rows - farthest, axis=1).max() / np.sqrt(2))


def perron_vector(matrix: MatrixLike) -> FloatArray:
    """Compute the stationary distribution pi of a column-stochastic matrix: W pi = pi, all positive, sum 1.

    If some self weight is positive, repeating x <- W x takes x_i to n pi_i times the mean. Push-sum corrects for this
    by dividing by a scalar weight that tends to n pi_i. A small entry of pi therefore means a small divisor.
    """
    W = MixingMatrix.from_matrix(matrix)
    fault = find_negative_weight(W) or find_mixing_violation(W, "column-stochastic")
    if fault:
        raise InputError(f"a Perron vector needs a nonnegative column-stochastic matrix: {fault}")
    forward = W.to_csr()
    require_connected(forward.T)
    pi = None
    if W.nodes > MAX_NODES_FOR_LU:
        pi = _perron_by_power_method(forward)
    if pi is None:
        pi = _perron_by_lu(forward)
    if not (np.abs(forward @ pi - pi) < RESIDUAL_TOLERANCE * pi).all():
        raise ConvergenceError(
            f"the Perron vector is not known: the entry of node {int(pi.argmin())} is too small for double precision"
        )
    return pi


def _perron_by_power_method(W: sparse.csr_array) -> FloatArray | None:
    """Iterate the lazy chain (I + W) / 2, which converges for periodic matrices too; None if that is slow."""
    x = np.full(W.shape[0], 1 / W.shape[0])
    previous_change = np.inf
    for _ in range(MAX_POWER_ITERATIONS):
        next_x = np.asarray((x + W @ x) / 2)
        change = float(np.abs(next_x - x).sum())
        # If the changes shrink by a factor r per step, the remaining changes sum to 1/(1 - r) times the current change.
        if change <= 1e-12 * (1 - change / previous_change):
            return np.asarray(next_x / next_x.sum(), dtype=np.float64)
        x = next_x
        previous_change = change
    return None


def _perron_by_lu(W: sparse.csr_array) -> FloatArray:
    """Solve for pi by an LU factorisation. Raise `ConvergenceError` if rounding errors could dominate the result."""
    n = W.shape[0]
    if n == 1:
        return np.ones(1)
    A = sparse.csc_array(sparse.eye_array(n) - W)
    try:
        # Without row and column 0, the columns of A are diagonally dominant, so diagonal pivots are safe.
        lu: Any = splu(A[1:, 1:], permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True})
    except (MemoryError, RuntimeError) as failure:
        raise ConvergenceError(f"the Perron vector is not known: the factorisation failed ({failure})") from failure
    b = -A[1:, [0]].toarray()[:, 0]
    y = lu.solve(b)
    y += lu.solve(b - A[1:, 1:] @ y)
    # The inverse is nonnegative. Its largest column sum bounds how much rounding errors in 1 - W[i, i] affect y.
    error = float(lu.solve(np.ones(n - 1), trans="T").max() * EPS)
    if not error <= MAX_RELATIVE_ERROR:
        raise ConvergenceError(
            f"the Perron vector is not known: its relative error may be {error:.1e} in double precision"
        )
    pi = np.append(1.0, y)
    return np.asarray(pi / pi.sum(), dtype=np.float64)
