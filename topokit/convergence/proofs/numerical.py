"""Floating-point products of rounds: whether they equal J up to rounding, and their worst-case contraction.

An error that decays gradually is distinguished from an error that one round removes. The worst-case contraction is the
norm of the product minus J; two copies are supported.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from math import exp, inf, log, prod
from typing import NamedTuple

import numpy as np

from topokit.errors import ConvergenceError
from topokit.matrix import EPS, FloatArray
from topokit.matrix.trace import round_operators
from topokit.spectral import DENSE_LIMIT, beta, centred, iterative_norm, require_rounds
from topokit.spectral.lanczos import MatVec
from topokit.spectral.periods import (
    Rounds,
    apply_rounds,
    period_product,
    prefers_dense_product,
    squared_fourier_moduli,
    transposed_rounds,
)
from topokit.spectral.products import (
    MAX_EXACT_WORK,
    MAX_UNSCALED_ERROR,
    MIN_UNSCALED_ERROR,
    LogScaledArray,
    apply_error_matrix,
    centre_and_normalise,
    clamped_exp,
    error_matrix,
    error_operator,
    exact_error_matrix,
    log_or_minus_inf,
    sums_are_one,
)

EXACT_AVERAGING_TOLERANCE = 1e-9  # far above rounding errors, far below any wrong weight
# An error that was below this multiple of the tolerance one round earlier has decayed gradually, and is not exact.
MIN_ABRUPT_DROP_FACTOR = 1000
NUM_PROBE_VECTORS = 16  # number of random row combinations that select the columns of a product to check
# A column is checked if its error in a combination exceeds this fraction of the tolerance.
SUSPECT_TOLERANCE_FRACTION = 0.1
MAX_SVD_ROWS = 200  # up to this many rows, a singular value decomposition is cheap
MAX_WORK = 5e9  # default limit on the multiplications for computing a norm iteratively
FFT_ZERO_TOLERANCE = 1e-14  # a Fourier transform returns up to this much for a mode that a round removes


class Contraction(NamedTuple):
    """The norm of a product minus J. Unless it is `accurate`, it is an upper bound that rounding errors determine."""

    value: float  # 0, or limited to the range of `clamped_exp`
    per_round: float
    accurate: bool = True

    @classmethod
    def of_log(cls, logarithm: float, rounds: int, accurate: bool = True) -> Contraction:
        """Create the contraction of a number of rounds from its natural logarithm."""
        return cls(clamped_exp(logarithm), exp(logarithm / rounds), accurate)


def rounds_until_error_vanishes(errors: Iterable[float]) -> int | None:
    """Return the number of rounds after which the error drops abruptly to zero, up to rounding.

    `errors` holds the error after each round. Return None if the error decays gradually or never reaches the tolerance.
    """
    previous_error = inf
    for count, error in enumerate(errors, start=1):
        if error <= EXACT_AVERAGING_TOLERANCE:
            return count if previous_error >= MIN_ABRUPT_DROP_FACTOR * EXACT_AVERAGING_TOLERANCE else None
        previous_error = error
    return None


def error_vanishes(rounds: Rounds) -> bool:
    """Return whether stochastic rounds remove the consensus error up to rounding, and do not merely make it tiny.

    One round must then remove all that is left. The product has rank 1, so the rounds must also lose n - 1 dimensions.
    """
    nodes = rounds[0].nodes
    state = centre_and_normalise(np.random.default_rng(0).standard_normal((nodes, NUM_PROBE_VECTORS)))
    for operator in round_operators(rounds):
        state = centre_and_normalise(operator @ state.values)
        if state.log_scale <= log(EXACT_AVERAGING_TOLERANCE):
            if nodes > MAX_SVD_ROWS:  # the ranks would take too long to compute
                return True
            lost_dimensions = sum(
                nodes - np.linalg.matrix_rank(W.to_dense(), tol=1 / MIN_ABRUPT_DROP_FACTOR) for W in rounds
            )
            return bool(lost_dimensions >= nodes - 1)
    return False


def first_column_beyond_tolerance(rounds: Rounds, tolerance: float, *, copies: int = 1) -> int | None:
    """Return the first column in which the rounds' product differs from exact averaging.

    Exact averaging is J, or [J, 0] with two copies. Return None if all differences are within `tolerance`.
    """
    rows = rounds[0].nodes
    nodes = rows // copies
    # Random combinations of the rows show which columns to look at.
    _, transposed = centred(rounds, copies)
    with np.errstate(over="ignore", invalid="ignore"):
        state = transposed(np.random.default_rng(0).standard_normal((nodes, NUM_PROBE_VECTORS)))
    is_close = np.abs(state).max(axis=1) <= SUSPECT_TOLERANCE_FRACTION * tolerance  # false for the NaN of an overflow
    suspects = np.flatnonzero(~is_close)[:64]
    unit_vectors = np.zeros((rows, suspects.size))
    unit_vectors[suspects, np.arange(suspects.size)] = 1
    columns = apply_rounds(rounds, unit_vectors)[:nodes]
    expected = np.where(suspects < nodes, 1 / nodes, 0.0)
    is_wrong = ~(np.abs(columns - expected) <= tolerance).all(axis=0)
    if not is_wrong.any():
        return None
    return int(suspects[is_wrong.argmax()])


def contraction_norm(rounds: Rounds, *, copies: int = 1, max_work: float | None = None) -> float | None:
    """Compute ||W^(T-1) ... W^(0) - J||_2, for any row and column sums; None if the work exceeds `max_work`.

    With two copies it is the norm of the first block row of the product minus [J, 0].
    """
    contraction = contraction_of(rounds, copies=copies, max_work=max_work)
    return None if contraction is None else contraction.value


def contraction_of(rounds: Rounds, *, copies: int = 1, max_work: float | None = None) -> Contraction | None:
    """Like `contraction_norm`, but also return the contraction per round, which is accurate at any length."""
    rows = require_rounds(rounds)
    work = MAX_WORK if max_work is None else max_work
    squares = squared_fourier_moduli(rounds) if copies == 1 else None
    probe = np.random.default_rng(0).standard_normal(rows)
    apply, _ = centred(rounds, copies)
    with np.errstate(over="ignore", invalid="ignore"):
        size = float(np.abs(apply(probe)).max())
    try:
        if MIN_UNSCALED_ERROR < size < MAX_UNSCALED_ERROR:
            norm = _unscaled_contraction(rounds, squares, copies, work)
            return Contraction(norm, norm ** (1 / len(rounds)))
        if copies == 1 and sums_are_one(rounds):
            return _rescaled_contraction(rounds, squares, probe, work)
        # These rounds do not preserve the mean, so it cannot be removed along the way.
        if all(W.is_exact for W in rounds):
            error = exact_error_matrix(rounds, copies=copies, centre=False, max_work=work)
            if error is not None:
                return _contraction_from_error_matrix(error, len(rounds))
        if size <= MIN_UNSCALED_ERROR:
            norm = max(_unscaled_contraction(rounds, squares, copies, work), EPS)
            return Contraction(
                norm, norm ** (1 / len(rounds)), accurate=norm > EXACT_AVERAGING_TOLERANCE / MIN_ABRUPT_DROP_FACTOR
            )
    except ConvergenceError:
        pass
    return None


def _unscaled_contraction(rounds: Rounds, squares: FloatArray | None, copies: int, max_work: float) -> float:
    """Compute the norm of the product minus J without rescaling, by the cheapest method that applies."""
    rows = rounds[0].nodes
    if squares is not None:
        mean_error = abs(prod(float(W.weight.sum()) / rows for W in rounds) - 1)
        return max(mean_error, float(np.sqrt(squares.prod(axis=0).max())))
    if copies == 1 and prefers_dense_product(rounds):
        return spectral_norm(period_product(rounds) - 1 / rows)
    apply, transposed = centred(rounds, copies)
    if rows <= DENSE_LIMIT:
        return spectral_norm(apply(np.eye(rows)))
    if len(rounds) == 1 and copies == 1:
        return beta(rounds[0])
    return _operator_norm_within_budget(apply, transposed, rounds, max_work)


def _rescaled_contraction(
    rounds: Rounds, squares: FloatArray | None, probe: FloatArray, max_work: float
) -> Contraction:
    """Compute a contraction of doubly stochastic rounds that is too small or too large for a plain product."""
    if squares is not None:
        mode_survives = (squares > FFT_ZERO_TOLERANCE**2).all(axis=0)
        if mode_survives.any():
            log_square = float(np.log(squares[:, mode_survives]).sum(axis=0).max())
            return Contraction.of_log(log_square / 2, len(rounds))
    if prefers_dense_product(rounds):
        exact_work = MAX_EXACT_WORK * min(max_work / MAX_WORK, 1)
        return _contraction_from_error_matrix(error_matrix(rounds, exact_work), len(rounds))
    _, scale, accurate = apply_error_matrix(rounds, probe)
    if accurate:
        apply = error_operator(rounds, scale)
        transposed = error_operator(transposed_rounds(rounds), scale)
        scale += log_or_minus_inf(_operator_norm_within_budget(apply, transposed, rounds, max_work))
    return Contraction.of_log(scale, len(rounds), accurate)


def _contraction_from_error_matrix(error: LogScaledArray, rounds: int) -> Contraction:
    norm = spectral_norm(error.values) if error.accurate else 1.0
    return Contraction.of_log(error.log_scale + log_or_minus_inf(norm), rounds, error.accurate)


def _operator_norm_within_budget(apply: MatVec, transposed: MatVec, rounds: Rounds, work_left: float) -> float:
    """Compute the norm of an operator that applies the rounds. Raise `ConvergenceError` if that exceeds `work_left`."""

    def apply_within_budget(x: FloatArray) -> FloatArray:
        nonlocal work_left
        work_left -= 2 * sum(W.nonzeros for W in rounds)  # times 2, because the solver applies the transpose next
        if work_left < 0:
            raise ConvergenceError("computing the norm of the product of the mixing matrices takes too long")
        return apply(x)

    return iterative_norm(apply_within_budget, transposed, rounds[0].nodes)[0]


def spectral_norm(matrix: FloatArray) -> float:
    """Compute the spectral norm of a dense product. Large matrices use an iterative method if it converges."""
    if matrix.shape[1] > MAX_SVD_ROWS:
        with suppress(ConvergenceError):
            return iterative_norm(lambda x: matrix @ x, lambda x: matrix.T @ x, matrix.shape[1])[0]
    return float(np.linalg.norm(matrix, 2))
