"""Products of any number of rounds, whose consensus error may be far below rounding errors, or overflow.

Subtracting J from a finished product leaves only rounding errors once the difference is below 1e-16. Here the mean is
removed and the scale is set aside after every round, so rounding errors shrink with the product. With C = I - J, this
computes the *error matrix* C W^(T-1) C ... C W^(0) C. It equals P - J if the rounds are doubly stochastic. If only rows
or only columns sum to 1, it still has the eigenvalues of P, with 0 in place of 1.
"""

from __future__ import annotations

from fractions import Fraction
from math import exp, inf, lcm, log, sqrt
from typing import Any, NamedTuple

import numpy as np
from scipy.sparse.csgraph import breadth_first_order

from topokit.matrix import EPS, FloatArray
from topokit.matrix.trace import round_operators, stored_matrices
from topokit.spectral.lanczos import MatVec
from topokit.spectral.one_matrix import SUM_TOLERANCE, is_normal, is_symmetric
from topokit.spectral.periods import MAX_DENSE_PRODUCT_NODES, Rounds, common_translation_group, period_product

# Between these sizes of the error, a product is accurate without rescaling.
MIN_UNSCALED_ERROR = 1e-6
MAX_UNSCALED_ERROR = 1e50
MAX_RELATIVE_ERROR = 1e-7  # the largest relative error of a result that counts as accurate
MAX_EXACT_WORK = 2e10  # limit on the bits that exact arithmetic multiplies, which takes about two seconds
INTEGER_OVERHEAD_BITS = 1000  # fixed cost of multiplying two Python integers, in bits
MIN_RELATIVE_EIGENVALUE = 1e-12  # eigenvalues below this fraction of the largest are rounding errors
MAX_MODULUS_SHOWN_AS_ZERO = 0.1  # a modulus per round that is only known to be below this is shown as 0


class LogScaledArray(NamedTuple):
    """The array ``exp(log_scale) * values``. Unless it is `accurate`, it only shows the size of rounding errors."""

    values: FloatArray
    log_scale: float
    accurate: bool = True


def log_or_minus_inf(size: float) -> float:
    """Return the natural logarithm, which is -inf for 0."""
    return log(size) if size else -inf


def clamped_exp(logarithm: float) -> float:
    """Exponentiate, within 1e-300 to 1e300. Only -inf gives 0, because 0 means exact averaging."""
    if logarithm == -inf:
        return 0.0
    return max(exp(min(logarithm, log(1e300))), 1e-300)


def sums_are_one(rounds: Rounds, *, columns: bool = True) -> bool:
    """Return whether all rows, and by default all columns, sum to 1 up to rounding."""
    if columns:
        return all(max(W.sum_errors) <= SUM_TOLERANCE for W in stored_matrices(rounds))
    return all(W.sum_errors[0] <= SUM_TOLERANCE for W in stored_matrices(rounds))


def centre_and_normalise(values: FloatArray, log_scale: float = 0.0) -> LogScaledArray:
    """Remove the mean of each column, and move the norm of the rest into the scale."""
    values = values - values.sum(axis=0) / len(values)
    size = sqrt(np.vdot(values, values))
    values /= size or 1.0
    return LogScaledArray(values, log_scale + log_or_minus_inf(size))


def apply_error_matrix(rounds: Rounds, start: FloatArray) -> LogScaledArray:
    """Multiply the columns of `start` by the error matrix.

    Rescaling fails if later rounds cancel what earlier ones have left, as when a torus mixes only its rows for a long
    time, and then only its columns. To detect that, one more column collects simulated rounding errors.
    """
    rng = np.random.default_rng(0)
    state = centre_and_normalise(np.column_stack((start, np.zeros(len(start)))))
    for operator in round_operators(rounds):
        values = operator @ state.values
        values[:, -1] += rng.normal(0, EPS, len(values))
        state = centre_and_normalise(values, state.log_scale)
    accurate = bool(np.linalg.norm(state.values[:, -1]) < MAX_RELATIVE_ERROR)
    return LogScaledArray(state.values[:, :-1], state.log_scale, accurate)


def error_operator(rounds: Rounds, log_scale: float) -> MatVec:
    """Return a function that multiplies a vector by the error matrix, divided by ``exp(log_scale)``."""

    def apply(x: FloatArray) -> FloatArray:
        state = centre_and_normalise(x)
        for operator in round_operators(rounds):
            state = centre_and_normalise(operator @ state.values, state.log_scale)
        return state.values * clamped_exp(state.log_scale - log_scale)

    return apply


def error_matrix(rounds: Rounds, max_work: float = MAX_EXACT_WORK) -> LogScaledArray:
    """Return the dense error matrix. If floats are not accurate, use exact arithmetic within `max_work`.

    Examples
    --------
    >>> from topokit import design
    >>> error = error_matrix(design("ring", 4).rounds * 1000)
    >>> round(exp((error.log_scale + log(np.linalg.norm(error.values, 2))) / 1000), 12)
    0.333333333333
    """
    float_error = apply_error_matrix(rounds, np.eye(rounds[0].nodes))
    if float_error.accurate:
        return float_error
    return exact_error_matrix(rounds, max_work=max_work) or float_error


def exact_error_matrix(
    rounds: Rounds, *, copies: int = 1, centre: bool = True, max_work: float = MAX_EXACT_WORK
) -> LogScaledArray | None:
    """Compute the error matrix in integers, or return None if that exceeds `max_work`.

    Without `centre`, compute P - J for any sums, or with two copies the first block row of P minus [J, 0].
    """
    rows = rounds[0].nodes
    nodes = rows // copies
    factors = _rounds_as_integers(rounds, max_work / rows)
    if factors is None:
        return None
    state: Any = np.eye(rows, dtype=object)
    denominator = 1
    if centre:
        state = nodes * state - 1
        denominator = nodes
    for W, (numerators, common_denominator) in zip(rounds, factors, strict=True):
        terms = numerators[:, None] * state[W.source]
        state = np.zeros_like(state)
        np.add.at(state, W.target, terms)
        denominator *= common_denominator
        if centre:
            sums = state.sum(axis=0)
            if sums.any():
                state = nodes * state - sums
                denominator *= nodes
    if not centre:
        state = nodes * state[:nodes]
        state[:, :nodes] -= denominator
        denominator *= nodes
    largest = np.abs(state).max()
    return LogScaledArray((state / (largest or 1)).astype(np.float64), log_or_minus_inf(largest) - log(denominator))


def _rounds_as_integers(rounds: Rounds, max_work: float) -> list[tuple[Any, int]] | None:
    """Return each round's numerators and common denominator; None if mixing one column would exceed `max_work`."""
    entries = max(len(rounds) * rounds[0].nodes, sum(W.nonzeros for W in stored_matrices(rounds)))
    if INTEGER_OVERHEAD_BITS * entries > max_work:
        return None
    factors = []
    bits = INTEGER_OVERHEAD_BITS
    for W in rounds:
        weights = W.fractions() or [Fraction(weight) for weight in W.weight.tolist()]
        common = lcm(*(weight.denominator for weight in weights))
        bits += common.bit_length()
        max_work -= bits * W.nonzeros
        if max_work < 0:
            return None
        numerators = np.array([w.numerator * (common // w.denominator) for w in weights], dtype=object)
        factors.append((numerators, common))
    return factors


def eigenvalues(rounds: Rounds) -> np.ndarray[Any, Any] | None:
    """Return the eigenvalues of a period's product W^(tau-1) ... W^(0), for at most 2,000 nodes.

    Parameters
    ----------
    rounds : sequence of MixingMatrix
        One or more rounds, starting with round 0, whose rows and columns sum to 1.

    Returns
    -------
    ndarray of shape (n,), or None
        The eigenvalue 1 comes first. For a symmetric product, the others are real and in descending order. For any
        other normal product, they are complex and sorted by descending modulus. None if the product is not normal,
        because rounding errors can then make the eigenvalues unreliable.

    Examples
    --------
    >>> from topokit import design
    >>> eigenvalues(design("ring", 4).rounds).round(6).tolist()
    [1.0, 0.333333, 0.333333, -0.333333]
    """
    error = _period_error_matrix(rounds)
    values = _eigenvalues_if_normal(rounds, error.values)
    if values is None:
        return None
    return np.concatenate(([1.0], values * clamped_exp(error.log_scale)))


def _period_error_matrix(rounds: Rounds) -> LogScaledArray:
    """Return P - J, which is rescaled only if necessary, and 0 if it is lost in rounding errors."""
    unscaled_error = period_product(rounds) - 1 / rounds[0].nodes
    if MIN_UNSCALED_ERROR < np.abs(unscaled_error).max() < MAX_UNSCALED_ERROR:
        return LogScaledArray(unscaled_error, 0.0)
    # Exact arithmetic on floats would show the rounding of the weights as a spectrum.
    has_exact_weights = all(W.is_exact for W in stored_matrices(rounds))
    error = error_matrix(rounds, MAX_EXACT_WORK / 10 if has_exact_weights else 0)
    if error.accurate:
        return error
    return LogScaledArray(np.zeros_like(unscaled_error), error.log_scale - log(MIN_RELATIVE_EIGENVALUE), accurate=False)


def _eigenvalues_if_normal(rounds: Rounds, error: FloatArray) -> np.ndarray[Any, Any] | None:
    """Return the sorted eigenvalues of a multiple of P - J without that of the mean, or None if it is not normal."""
    symmetric = is_symmetric(error)
    shape = common_translation_group(rounds)
    if shape is not None:
        # A Fourier transform gives all eigenvalues quickly, and exactly up to rounding.
        values: np.ndarray[Any, Any] = np.fft.fftn(error[0].reshape(shape)).ravel()
    elif symmetric:
        values = np.linalg.eigvalsh(error)
    elif is_normal(error / np.linalg.norm(error, 1)):
        values = np.linalg.eigvals(error)
    else:
        return None
    mean_index = np.abs(values).argmin()
    if symmetric:
        others = np.delete(values.real, mean_index)
        order = np.argsort(-others, kind="stable")
    else:
        others = np.delete(values, mean_index)
        order = np.argsort(-np.abs(others), kind="stable")
    return np.asarray(others[order])


def reversible_eigenvalues(rounds: Rounds) -> FloatArray | None:
    """Return the eigenvalues of a single round in descending order, if scaling its rows makes it symmetric.

    The plain mean over neighbours is such a matrix. It is not normal, but similar to the symmetric matrix with the
    entries sqrt(W[i, j] W[j, i]), so its eigenvalues are real and reliable.

    Examples
    --------
    >>> from topokit import MixingMatrix
    >>> reversible_eigenvalues([MixingMatrix.from_matrix([[0.5, 0.5], [0.25, 0.75]])]).round(12).tolist()
    [1.0, 0.25]
    """
    if len(rounds) > 1 or rounds[0].nodes > MAX_DENSE_PRODUCT_NODES:
        return None
    W = rounds[0].to_dense()
    links = W > 0
    if W.min() < 0 or (links != links.T).any():
        return None
    # A spanning tree determines the scales. They are logarithms, because they can grow exponentially along a path.
    logs = np.log(np.where(links, W, 1.0))
    order, parents = breadth_first_order(links, 0)
    scales = np.zeros(len(W))
    for node in order[1:]:
        scales[node] = scales[parents[node]] + logs[parents[node], node] - logs[node, parents[node]]
    logs += scales[:, None]
    if np.abs(logs - logs.T)[links].max() > SUM_TOLERANCE:
        return None
    return np.asarray(np.linalg.eigvalsh(np.sqrt(W * W.T))[::-1], dtype=np.float64)


def spectrum_per_round(rounds: Rounds) -> tuple[bool, np.ndarray[Any, Any]]:
    """Return whether the product of a period is normal or reversible, and if so, its eigenvalues per round.

    Each modulus is replaced by its tau-th root. The value of the mean is omitted. So are values that are lost in the
    rounding errors of a long product, because their roots could be anything.

    Examples
    --------
    >>> from topokit import design
    >>> spectrum_per_round(design("hypercube", 8).rounds * 2000)[1].round(9).tolist()
    [0.5, 0.5, 0.5, 0.5]
    """
    if not sums_are_one(rounds):
        real_values = reversible_eigenvalues(rounds)
        if real_values is None:
            return False, np.empty(0)
        return True, real_values[1:]
    error = _period_error_matrix(rounds)
    values = _eigenvalues_if_normal(rounds, error.values)
    if values is None:
        return False, np.empty(0)
    return True, eigenvalues_per_round(values, error.log_scale, len(rounds))


def eigenvalues_per_round(values: np.ndarray[Any, Any], log_scale: float, period: int) -> np.ndarray[Any, Any]:
    """Convert the spectrum ``exp(log_scale) * values`` of a period to values per round; see `spectrum_per_round`."""
    root = 1 / period
    scale = exp(log_scale * root)
    is_known = np.abs(values) > MIN_RELATIVE_EIGENVALUE
    # The mask sets the values that are lost in rounding errors to 0.
    roots = is_known * scale * values * np.maximum(np.abs(values), MIN_RELATIVE_EIGENVALUE) ** (root - 1)
    largest_unknown_root = scale * MIN_RELATIVE_EIGENVALUE**root
    if largest_unknown_root < MAX_MODULUS_SHOWN_AS_ZERO:
        return np.asarray(roots)
    return np.asarray(roots[is_known])
