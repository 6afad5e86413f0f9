"""SLEM, spectral gap and beta of one mixing matrix, with bounds.

Two numbers describe how fast a matrix W averages, where all entries of J are 1/n. The norm beta = ||W - J||_2 is the
worst-case factor by which one round multiplies the consensus error. The SLEM, the spectral radius of W - J, is the
asymptotic factor per round. They are equal for normal matrices, which include symmetric and circulant ones. For other
matrices, the SLEM can be smaller than beta, and `not_normal` computes it.
"""

from __future__ import annotations

from dataclasses import replace
from math import sqrt
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import as_csr, largest_row_sum
from topokit.matrix import EPS, FloatArray, MatrixLike, MixingMatrix
from topokit.spectral.groups import fourier_eigenvalues, laplacian_fourier_eigenvalues, translation_group_shape
from topokit.spectral.intervals import (
    DEFAULT_TOLERANCE,
    DENSE_LIMIT,
    FAILURE_PROBABILITY,
    MAX_SECONDS,
    Bounds,
    Interval,
    Spectrum,
    require_certain_beta,
    require_certain_slem,
)
from topokit.spectral.lanczos import ExtremeEigenvalues, LanczosSettings, lanczos
from topokit.spectral.laplacians import lanczos_on_laplacian, without_diagonal
from topokit.spectral.not_normal import estimate_slem

SUM_TOLERANCE = 1e-9  # row and column sums within this distance of 1 count as 1
SYMMETRY_TOLERANCE = 1e-12  # W[i, j] and W[j, i] count as equal if they differ by at most this much
MAX_ROW_SUM_ERROR = 0.05  # allowed distance of row sums from 1, since a user's weights may be rounded to two digits
MIN_GAP_BY_SUBTRACTION = 1e-3  # a smaller gap is computed directly, because 1 - SLEM would lose digits
_DEFAULT_SETTINGS = LanczosSettings(DEFAULT_TOLERANCE, FAILURE_PROBABILITY, 0, MAX_SECONDS)

# A report needs the spectrum of a round several times, so the spectrum is cached for as long as the matrix exists.
_SPECTRUM_CACHE: WeakKeyDictionary[MixingMatrix, dict[LanczosSettings, Spectrum]] = WeakKeyDictionary()


def is_symmetric(matrix: MatrixLike, tolerance: float = 1e-12) -> bool:
    """Whether W equals its transpose, entries compared to an absolute tolerance.

    Examples
    --------
    >>> is_symmetric(np.array([[0.5, 0.5], [0.5, 0.5]]))
    True
    """
    W = as_csr(matrix)
    return bool(abs(W - W.T).max() <= tolerance)


def is_normal(matrix: MatrixLike, tolerance: float = 1e-12) -> bool:
    """Whether W commutes with its transpose. This is tested on random vectors, with an absolute tolerance.

    Examples
    --------
    >>> is_normal(np.roll(np.eye(3), 1, axis=1)), is_normal(np.array([[0.5, 0.5], [0.0, 1.0]]))
    (True, False)
    """
    W = as_csr(matrix)
    T = W.T
    # The probes are uniform, because sums of random signs can cancel by chance in small matrices.
    probes = np.random.default_rng(0).uniform(-1, 1, (W.shape[0], 3))
    difference = np.abs(W @ (T @ probes) - T @ (W @ probes)).max()
    # The absolute row and column sums bound how large the accumulated rounding errors can be.
    size = largest_row_sum(W) * largest_row_sum(W.T)
    return bool(difference <= tolerance * W.shape[0] + 100 * EPS * size) or is_symmetric(W, tolerance)


def spectrum(
    matrix: MatrixLike,
    *,
    tolerance: float = DEFAULT_TOLERANCE,
    failure: float = FAILURE_PROBABILITY,
    seed: int = 0,
    max_seconds: float = MAX_SECONDS,
) -> Spectrum:
    """Compute SLEM, spectral gap and beta of one mixing matrix, with bounds.

    The first applicable method is used: a Fourier transform, if W is invariant under a group; up to 1,000 nodes dense
    eigenvalues; then Lanczos, on the Laplacian I - W of a symmetric W with row sums 1, and on (W - J)^T (W - J) for any
    other. On graphs with small separators, such as paths, trees and grids, factorisations prove the bounds of Lanczos.

    If W is not normal, the bounds and all keywords concern only beta. The SLEM is then None if its estimated error
    exceeds 1e-9.

    Parameters
    ----------
    matrix : MixingMatrix, ndarray or sparse array, shape (n, n)
        The matrix W, whose rows and columns sum to 1.
    tolerance : float
        Maximum width of the bounds, relative to the gap. The bounds are narrower if that costs little.
    failure : float
        Allowed probability that bounds from a random start vector are wrong. All other bounds are proved.
    seed : int
        Seed of the random start vector.
    max_seconds : float
        Time after which an iteration stops and returns its current bounds. A factorisation is started only if it will
        be short, and is not interrupted.

    Returns
    -------
    Spectrum
        If the bounds are wider than the tolerance, its attribute `reason` says so.

    Examples
    --------
    >>> result = spectrum(np.array([[0.75, 0.25], [0.25, 0.75]]))
    >>> result.slem, result.gap, result.method
    (0.5, 0.5, 'circulant')
    """
    for name, value in (("tolerance", tolerance), ("failure", failure)):
        if not 0 < value < 1:
            raise InputError(f"the {name} must lie between 0 and 1, got {value}")
    result = spectrum_from_norm(matrix, LanczosSettings(tolerance, failure, seed, max_seconds))
    if result.normal:
        return result
    if result.method == "components" and connected_components(as_csr(matrix) > 0)[0] > 1:
        return replace(result, slem=1.0, gap=0.0)
    estimate = estimate_slem(matrix)
    if estimate.is_accurate:
        return replace(result, slem=estimate.value, gap=1 - estimate.value)
    reason = estimate.reason
    if result.reason is not None:
        reason += f"; {result.reason}"
    return replace(result, reason=reason)


def spectrum_from_norm(matrix: MatrixLike, settings: LanczosSettings = _DEFAULT_SETTINGS) -> Spectrum:
    """Like `spectrum`, but save the time for the SLEM and the gap unless W is normal, where they follow from beta."""
    if not isinstance(matrix, MixingMatrix):
        return _compute_spectrum(as_csr(matrix), settings)
    spectra = _SPECTRUM_CACHE.setdefault(matrix, {})
    if settings not in spectra:
        spectra[settings] = _compute_spectrum(as_csr(matrix), settings)
    return spectra[settings]


def _compute_spectrum(W: sparse.csr_array, settings: LanczosSettings) -> Spectrum:
    skew = abs(W - W.T)
    symmetric = bool(skew.max() <= SYMMETRY_TOLERANCE)
    asymmetry = float(skew.sum(axis=1).max())  # at least ||W - W^T||_2
    shape = translation_group_shape(W)
    if shape is not None:
        return _spectrum_by_fft(W, shape, symmetric)
    ones = np.ones(W.shape[0])
    sum_error = float(np.abs(np.append(W @ ones, W.T @ ones) - 1).max())
    if symmetric and asymmetry:
        # W is symmetric only up to rounding. The bounds allow for symmetrising, which moves it by `asymmetry` / 2.
        W = as_csr((W + W.T) / 2)
    normal = symmetric or is_normal(W, SYMMETRY_TOLERANCE)
    if sum_error <= SUM_TOLERANCE and (W.data >= 0).all() and _has_disconnected_receivers(W):
        bounds = _bounds_around(1.0, sum_error, "groups of nodes that share no sender")
        return _make_spectrum(1.0, bounds, normal, "components")
    slack = asymmetry if symmetric else 0.0
    if W.shape[0] <= DENSE_LIMIT:
        return _spectrum_by_dense_solver(W, symmetric, normal, sum_error, slack)
    if symmetric and sum_error <= SUM_TOLERANCE:
        return _spectrum_by_laplacian(W, sum_error + slack, settings)
    return _spectrum_by_gram_matrix(W, normal, sum_error + slack, settings)


def _has_disconnected_receivers(W: sparse.csr_array) -> bool:
    """Return whether groups of receivers share no sender. W then preserves the norm of a group's indicator vector."""
    receivers_and_senders: Any = [[None, W], [W.T, None]]
    return bool(connected_components(sparse.block_array(receivers_and_senders), directed=False)[0] > 1)


def slem(matrix: MatrixLike) -> float:
    """Second largest eigenvalue modulus of W: the spectral radius of W - J.

    The rows of W must sum to 1. If W is not normal and the estimated error exceeds 1e-9, this raises `InputError`.
    If the solver's time limit leaves 1 - SLEM uncertain by more than a tenth, it raises `ConvergenceError`.
    `topokit.spectral.spectrum` also returns beta and its bounds.

    Examples
    --------
    >>> from topokit.topologies import hypercube_graph
    >>> from topokit.weights import uniform_weights
    >>> round(slem(uniform_weights(hypercube_graph(16))), 12)
    0.6
    """
    result = spectrum(matrix)
    W = as_csr(matrix)
    sums = W @ np.ones(W.shape[0])
    row = int(np.abs(sums - 1).argmax())
    if abs(sums[row] - 1) > MAX_ROW_SUM_ERROR:
        raise InputError(
            f"row {row} sums to {sums[row]:.4g}, expected 1: this is not a mixing matrix; use design_graph to "
            "compute weights for a graph"
        )
    require_certain_slem(result)
    if result.slem is None:
        raise InputError(f"the SLEM is not known: {result.reason}; use topokit.spectral_gap or topokit.beta instead")
    return result.slem


def beta(matrix: MatrixLike) -> float:
    """Norm ||W - J||_2: the worst-case factor by which one round multiplies the consensus error; see `spectrum`.

    If the solver's time limit leaves 1 - beta uncertain by more than a tenth, this raises `ConvergenceError`.

    Examples
    --------
    >>> beta(np.eye(3))
    1.0
    """
    result = spectrum_from_norm(matrix)
    require_certain_beta(result)
    return result.beta


def _spectrum_by_fft(W: sparse.csr_array, shape: tuple[int, ...], symmetric: bool) -> Spectrum:
    """Compute the spectrum of a translation-invariant matrix by a Fourier transform."""
    symbol = fourier_eigenvalues(W, shape).ravel()
    symbol[0] -= 1
    moduli = np.abs(symbol)
    mode = int(moduli.argmax())
    norm = float(moduli[mode])
    # The transform's rounding grows with the logarithm of its length (Higham, theorem 24.2).
    error = 8 * EPS * (1 + np.log2(W.shape[0])) * float(np.abs(W.data[: W.indptr[1]]).sum() + 1)
    ends = None
    gap = None
    if symmetric:
        if symbol.size > 1 and abs(symbol[0]) <= SUM_TOLERANCE:
            ends = float(symbol[1:].real.max()), float(symbol[1:].real.min())
        if mode and symbol[mode].real > 0:
            # If rows sum to 1, the gap is the mode's Laplacian eigenvalue. Otherwise, correct for the row sum's
            # distance from 1, unless that distance is only the transform's rounding error.
            gap = float(laplacian_fourier_eigenvalues(W, shape, mode)[0])
            row_sum_error = float(symbol[0].real)
            if abs(row_sum_error) > error:
                gap -= row_sum_error
    bounds = _bounds_around(norm, error, "Fourier transform")
    method = "circulant" if len(shape) == 1 else "Fourier"
    return _make_spectrum(norm, bounds, True, method, gap=gap, ends=ends)


def _spectrum_by_dense_solver(
    W: sparse.csr_array, symmetric: bool, normal: bool, sum_error: float, asymmetry: float
) -> Spectrum:
    """Compute the spectrum from a dense decomposition of W - J."""
    nodes = W.shape[0]
    matrix = W.toarray() - 1 / nodes
    ends = None
    if symmetric:
        values = np.linalg.eigvalsh(matrix)
        norm = float(np.abs(values).max())
        if nodes > 1 and sum_error <= SUM_TOLERANCE:
            # The constant vector has the eigenvalue 0.
            values = np.delete(values, np.abs(values).argmin())
            ends = float(values[-1]), float(values[0])
    else:
        norm = float(np.linalg.norm(matrix, 2))
    # LAPACK's backward error is a small multiple of the unit roundoff. No error above n times it has been observed.
    bounds = _bounds_around(norm, nodes * EPS * max(norm, 1.0) + asymmetry, "dense decomposition")
    return _make_spectrum(norm, bounds, normal, "dense", ends=ends)


def _spectrum_by_laplacian(W: sparse.csr_array, error: float, settings: LanczosSettings) -> Spectrum:
    """Bound the ends of L = I - W: the SLEM is the larger of 1 - mu_2 and mu_n - 1."""

    def norm(low: Interval, high: Interval) -> Interval:
        return Interval(max(1 - low.upper, high.lower - 1, 0.0), max(1 - low.lower, high.upper - 1, 0.0))

    def too_wide(low: Interval, high: Interval, tolerance: float) -> bool:
        # If steps are cheap, narrow mu_n too, even if it does not determine the SLEM.
        are_steps_cheap = tolerance < settings.tolerance
        return _bounds_too_wide(norm(low, high), tolerance, 1.0) or (
            are_steps_cheap and high.width > settings.tolerance
        )

    extremes = lanczos_on_laplacian(without_diagonal(W), too_wide, settings)
    low, high = extremes.low, extremes.high
    gap = min(low.upper, 2 - high.lower)
    ends = 1 - low.upper, 1 - high.lower
    return _spectrum_from_lanczos_bounds(norm(low, high), error, extremes, settings, True, gap=gap, ends=ends)


def _spectrum_by_gram_matrix(W: sparse.csr_array, normal: bool, error: float, settings: LanczosSettings) -> Spectrum:
    """Bound the largest eigenvalue of (W - J)^T (W - J), whose root is the norm."""
    T = sparse.csr_array(W.T)
    max_norm = sqrt(largest_row_sum(W) * largest_row_sum(W.T))
    if error > SUM_TOLERANCE:  # subtracting J is then no projection, and can add its own norm
        max_norm += 1
    size = max(max_norm, 1.0)

    def apply(x: FloatArray) -> FloatArray:
        y = W @ x - x.mean()
        return np.asarray(T @ y - y.mean(), dtype=np.float64)

    def root(square: Interval) -> Interval:
        return Interval(sqrt(max(square.lower, 0.0)), sqrt(max(square.upper, 0.0)))

    def too_wide(_: Interval, high: Interval, tolerance: float) -> bool:
        return _bounds_too_wide(root(high), tolerance, size)

    work = 2 * W.nnz + 8 * W.shape[0]
    extremes = lanczos(apply, W.shape[0], Interval(0.0, max_norm**2), too_wide, work, settings)
    return _spectrum_from_lanczos_bounds(root(extremes.high), 4 * EPS * size**2, extremes, settings, normal)


def _bounds_too_wide(norm: Interval, tolerance: float, size: float) -> bool:
    """Return whether the bounds are wider than both `tolerance` times the gap and the rounding errors."""
    gap = min(abs(1 - norm.lower), abs(1 - norm.upper))
    return norm.width > max(tolerance * gap, 64 * EPS * size)


def _spectrum_from_lanczos_bounds(
    norm: Interval,
    error: float,
    extremes: ExtremeEigenvalues,
    settings: LanczosSettings,
    normal: bool,
    **gap_and_ends: Any,
) -> Spectrum:
    """Build the result from iterative bounds. Note if they are wider than requested, and raise if they are useless."""
    if extremes.proved:
        method = "inertia"
        how_upper = "the signs of pivots"
        failure = 0.0
    else:
        method = "Lanczos"
        how_upper = f"a random start ({extremes.steps} steps)"
        failure = settings.failure
    bounds = Bounds(max(norm.lower - error, 0.0), norm.upper + error, failure, "a Rayleigh quotient", how_upper)
    result = _make_spectrum(norm.lower, bounds, normal, method, **gap_and_ends)
    width = result.relative_width
    if bounds.width <= 1e-12 or width <= 1.01 * settings.tolerance:
        return result
    if not result.beta > 0:
        raise ConvergenceError("no bound on the norm was reached in the time limit: increase max_seconds")
    distance = f"{bounds.width:.2g}, and the norm may be 1"
    if np.isfinite(width):
        distance = f"{width:.2g} of the gap"
    reason = f"the bounds are {distance} apart, wider than the {settings.tolerance:.2g} requested"
    return replace(result, reason=reason)


def _bounds_around(norm: float, error: float, how: str) -> Bounds:
    """Return the bounds `norm` - `error` and `norm` + `error`, where `error` is the rounding error of method `how`."""
    return Bounds(max(norm - error, 0.0), norm + error, 0.0, how, how)


def _make_spectrum(
    norm: float, bounds: Bounds, normal: bool, method: str, gap: float | None = None, ends: Any = None
) -> Spectrum:
    """Assemble a `Spectrum`. A small `gap` is used directly, because 1 - SLEM would lose its digits."""
    if not normal:
        return Spectrum(None, None, norm, normal, method, bounds=bounds)
    if gap is None or not 0 < gap < MIN_GAP_BY_SUBTRACTION:
        gap = 1 - norm
    return Spectrum(norm, gap, norm, normal, method, bounds=bounds, ends=ends)
