"""Both ends of the spectrum of a symmetric operator, bounded on both sides, by the Lanczos iteration.

A Ritz value is a Rayleigh quotient, so it is a lower bound on the largest eigenvalue. The upper bound is probabilistic:
a random start vector is very unlikely to be almost orthogonal to the top eigenvector, so an eigenvalue far beyond the
Ritz values would have been detected. SciPy's `eigsh` provides only a residual, which shows that some eigenvalue is
nearby, and it takes twice as long on expanders.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import islice
from math import exp, hypot, log, pi, sqrt
from typing import NamedTuple

import numpy as np
from scipy.linalg import eigh_tridiagonal, eigvalsh_tridiagonal

from topokit.matrix import EPS, FloatArray
from topokit.spectral.intervals import DEFAULT_TOLERANCE, FAILURE_PROBABILITY, MAX_SECONDS, Interval

# Below this many multiplications, steps are so cheap that the bounds are narrowed beyond the tolerance.
MAX_CHEAP_WORK = 2e8

MatVec = Callable[[FloatArray], FloatArray]
# Takes the bounds on the smallest and the largest eigenvalue, and a relative tolerance.
WidthCheck = Callable[[Interval, Interval, float], bool]


class LanczosSettings(NamedTuple):
    """The stopping criteria of an iteration, and the seed of its start vector; see `topokit.spectral.spectrum`."""

    tolerance: float = DEFAULT_TOLERANCE
    failure: float = FAILURE_PROBABILITY
    seed: int = 0
    max_seconds: float = MAX_SECONDS


class ExtremeEigenvalues(NamedTuple):
    """The result of a Lanczos run: intervals for the smallest and the largest eigenvalue, and the number of steps.

    `proved` is true if the intervals hold with certainty, rather than with high probability.
    """

    low: Interval
    high: Interval
    steps: int
    proved: bool = False


def lanczos(
    apply: MatVec,
    nodes: int,
    spectrum_range: Interval,
    too_wide: WidthCheck,
    work_per_step: float,
    settings: LanczosSettings,
) -> ExtremeEigenvalues:
    """Bound the smallest and the largest eigenvalue of the symmetric operator `apply` by the Lanczos iteration.

    `spectrum_range` must contain the whole spectrum, and `work_per_step` counts multiplications. The iteration stops
    when `too_wide` returns false for the bounds, or when the time limit of `settings` is reached.

    Without reorthogonalisation the iteration stores only three vectors. Rounding destroys their orthogonality, which
    costs steps but little else: the coefficients are those of an exact iteration with a matrix whose eigenvalues lie in
    tiny clusters around the true ones (Greenbaum 1989). The bounds allow for that.
    """
    deadline = time.perf_counter() + settings.max_seconds
    # A component of a random unit vector is below t with a probability of at most t sqrt(2 n / pi).
    min_component = settings.failure / 2 * sqrt(pi / (2 * nodes))
    coefficients = _lanczos_steps(apply, nodes, settings.seed)
    steps: list[tuple[float, float, float]] = []
    # The bounds are updated only after a batch of steps, which grows with the steps so far.
    while batch := list(islice(coefficients, max(8, len(steps) // 8))):
        steps += batch
        alpha, beta, norms = np.array(steps).T
        rounding = EPS * float(norms[-1])
        high = _bound_largest_eigenvalue(alpha, beta, spectrum_range.upper, min_component, 10 * rounding)
        mirrored = _bound_largest_eigenvalue(-alpha, beta, -spectrum_range.lower, min_component, 10 * rounding)
        low = Interval(-mirrored.upper, -mirrored.lower)
        are_steps_cheap = len(steps) * work_per_step < MAX_CHEAP_WORK
        tolerance = 1e-12 if are_steps_cheap else settings.tolerance
        if not too_wide(low, high, tolerance) or time.perf_counter() >= deadline:
            break
    error = rounding * (10 + len(steps))
    low, high = (
        Interval(max(end.lower - error, spectrum_range.lower), min(end.upper + error, spectrum_range.upper))
        for end in (low, high)
    )
    return ExtremeEigenvalues(low, high, len(steps))


def smallest_eigenvector(apply: MatVec, nodes: int, tolerance: float, max_steps: int) -> FloatArray | None:
    """Return the eigenvector of a symmetric operator's smallest eigenvalue, or None if it needs over `max_steps` steps.

    The residual is at most `tolerance` times the eigenvalue. ARPACK does not suit this job: it first multiplies the
    start vector by the operator, and so overlooks an eigenvalue that is far closer to 0 than all others.
    """
    coefficients = islice(_lanczos_steps(apply, nodes, seed=0), max_steps)
    steps: list[tuple[float, float, float]] = []
    while batch := list(islice(coefficients, max(6, len(steps) // 8))):
        steps += batch
        alpha, beta, _ = np.array(steps).T
        values, vectors = eigh_tridiagonal(alpha, beta[:-1], select="i", select_range=(0, 0))
        if beta[-1] * abs(vectors[-1, 0]) <= tolerance * abs(values[0]):
            return _combine_lanczos_vectors(apply, nodes, vectors[:, 0].astype(np.float64))
    return None


def _combine_lanczos_vectors(apply: MatVec, nodes: int, weights: FloatArray) -> FloatArray:
    """Return the weighted sum of the iteration's vectors. Repeating the iteration saves the memory for all of them."""
    total = np.zeros(nodes)
    remaining_weights = iter(weights)

    def add_and_apply(vector: FloatArray) -> FloatArray:
        total[:] += next(remaining_weights) * vector
        return apply(vector)

    list(islice(_lanczos_steps(add_and_apply, nodes, seed=0), len(weights)))
    return total


def _lanczos_steps(apply: MatVec, nodes: int, seed: int) -> Iterator[tuple[float, float, float]]:
    """Yield each step's entries alpha and beta of the tridiagonal matrix, and an estimate of the operator's norm."""
    start = np.random.default_rng(seed).standard_normal(nodes)
    previous_v = np.zeros(nodes)
    v = start / np.linalg.norm(start)
    coupling = 0.0
    norm = 1e-200
    while True:
        w = apply(v) - coupling * previous_v
        alpha = float(w @ v)
        w -= alpha * v
        beta = float(np.linalg.norm(w))
        norm = max(norm, coupling + abs(alpha) + beta)
        if beta <= 10 * EPS * norm:  # the vectors span an invariant subspace, so further steps add no information
            yield alpha, EPS * EPS * norm, norm
            return
        yield alpha, beta, norm
        w /= beta
        previous_v, v = v, w
        coupling = beta


def _bound_largest_eigenvalue(
    diagonal: FloatArray, off_diagonal: FloatArray, limit: float, min_component: float, min_width: float
) -> Interval:
    """Bound the largest eigenvalue from below by its Ritz value, and from above by orthogonal polynomials.

    Let p_0, ..., p_k be the orthonormal polynomials whose recurrence the Lanczos iteration computes. The squared
    component of the start vector along an eigenvalue x is at most 1 / sum_j p_j(x)^2 (the Christoffel function), which
    decreases beyond the largest Ritz value. If the component is at least `min_component`, x cannot exceed the point
    where this function equals ``min_component**2``. That point is searched between the Ritz value plus `min_width`, and
    `limit`. Van Dorsselaer, Hochstenbach and van der Vorst (SIAM J. Matrix Anal. Appl. 22(3), 2000) use only the last
    polynomial; the sum of squares gives a tighter bound.
    """
    last = diagonal.size - 1
    ritz = float(eigvalsh_tridiagonal(diagonal, off_diagonal[:-1], select="i", select_range=(last, last))[0])
    steps = list(zip(diagonal.tolist(), off_diagonal.tolist(), strict=True))

    def is_ruled_out(point: float) -> bool:
        previous_value, value = 0.0, 1.0  # two consecutive polynomials at `point`
        norm = 1.0
        coupling = 0.0
        for alpha, beta in steps:
            previous_value, value = value, ((point - alpha) * value - coupling * previous_value) / beta
            coupling = beta
            norm = hypot(norm, value)  # a plain sum of squares would overflow if the failure probability is tiny
            if norm * min_component > 1:
                return True
        return False

    if limit - ritz <= min_width or not is_ruled_out(limit):
        return Interval(ritz, max(limit, ritz))
    if is_ruled_out(ritz + min_width):
        return Interval(ritz, ritz + min_width)
    # Bisect the logarithm of the distance from the Ritz value.
    near = log(min_width)
    far = log(limit - ritz)
    for _ in range(24):
        middle = (near + far) / 2
        if is_ruled_out(ritz + exp(middle)):
            far = middle
        else:
            near = middle
    return Interval(ritz, ritz + exp(far))
