"""Spectral results: a value, its lower and upper bounds, and the probability that a bound is wrong."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import ceil, log10

from topokit.errors import ConvergenceError

DENSE_LIMIT = 1000  # up to this many nodes, a dense eigendecomposition takes less than a second
DEFAULT_TOLERANCE = 1e-3  # width of an interval, relative to the spectral gap
FAILURE_PROBABILITY = 1e-6  # allowed probability that an interval is wrong because of the random start vector
MAX_SECONDS = 60.0  # time limit of an iteration, after which its current interval is reported
MAX_GAP_UNCERTAINTY = 0.1  # of one matrix, relative to the gap; beyond it, only a bound is known
# Bounds that are closer than this, relative to the spectral gap, are printed as one number.
MAX_WIDTH_SHOWN_AS_VALUE = 1e-5


@dataclass(frozen=True)
class Interval:
    """A closed interval [lower, upper]."""

    lower: float
    upper: float

    @property
    def width(self) -> float:
        """The length of the interval, upper - lower."""
        return self.upper - self.lower


@dataclass(frozen=True)
class Bounds(Interval):
    """Bounds on ||W - J||_2.

    Attributes
    ----------
    lower, upper
        Lower and upper bound on the norm.
    failure
        Probability that a bound is wrong, over the random start vector of an iteration; 0 if both bounds are proved.
    how_lower, how_upper
        A short description of how each bound was obtained.
    """

    failure: float
    how_lower: str
    how_upper: str

    def words(self) -> str:
        """Describe how the bounds were obtained."""
        if self.how_lower == self.how_upper:
            return self.how_lower
        text = f"lower bound from {self.how_lower}, upper bound from {self.how_upper}"
        if self.failure:
            text += f", with a failure probability of {self.failure:.2g}"
        return text


@dataclass(frozen=True)
class Spectrum:
    """How fast one mixing matrix averages, and how this was computed.

    Attributes
    ----------
    slem
        Spectral radius of W - J, or None if it cannot be computed reliably.
    gap
        1 - SLEM. A small gap is computed directly, which is more accurate than the subtraction.
    beta
        ||W - J||_2.
    normal
        Whether W commutes with its transpose, in which case SLEM = beta.
    method
        "circulant", "Fourier" (over a product of cycles), "dense", "Lanczos", "inertia" (Lanczos, proved by the signs
        of pivots), or "components" (the norm is 1 because the graph is disconnected or bipartite).
    reason
        Why there is no SLEM, or why its bounds are wider than requested.
    bounds
        Bounds on ||W - J||_2, which equals the SLEM for normal matrices.
    ends
        If W is symmetric, the largest and smallest eigenvalue of W - J on the complement of the constant vector. With
        Lanczos, the eigenvalue that does not determine the SLEM may be a rough estimate.
    """

    slem: float | None
    gap: float | None
    beta: float
    normal: bool
    method: str
    reason: str | None = None
    bounds: Bounds = field(kw_only=True)
    ends: tuple[float, float] | None = field(default=None, kw_only=True)

    @property
    def relative_width(self) -> float:
        """Width of the bounds relative to the distance of the norm from 1; infinite if the norm may be 1."""
        if self.bounds.width == 0:
            return 0.0
        distance_from_one = min(abs(1 - self.bounds.lower), abs(1 - self.bounds.upper))
        on_same_side = (self.bounds.lower > 1) == (self.bounds.upper > 1)
        if on_same_side and distance_from_one > 0:
            return self.bounds.width / distance_from_one
        return float("inf")

    def sentence(self) -> str:
        """Summarise the result in one sentence.

        Examples
        --------
        >>> from topokit.spectral import spectrum
        >>> from topokit.topologies import ring_graph
        >>> from topokit.weights import uniform_weights
        >>> spectrum(uniform_weights(ring_graph(16))).sentence()
        'SLEM 0.949253: Fourier transform'
        """
        name = "SLEM" if self.normal else "beta"
        gap = 1 - self.beta
        is_tight = self.bounds.width <= MAX_WIDTH_SHOWN_AS_VALUE * max(abs(gap), MAX_WIDTH_SHOWN_AS_VALUE)
        # Enough decimals to show the gap, and the first digit of the width.
        gap_resolution = abs(gap) / 1e3 or 1.0
        width_resolution = 1.0 if is_tight else self.bounds.width / 3
        resolution = max(min(gap_resolution, width_resolution), 1e-17)
        digits = min(max(6, ceil(-log10(resolution))), 16)
        if is_tight:
            text = f"{name} {self.beta:.{digits}f}"
        else:
            text = f"{name} {self.bounds.lower:.{digits}f} to {self.bounds.upper:.{digits}f}"
        text += f": {self.bounds.words()}"
        if self.reason:
            text += f"; {self.reason}"
        return text


def is_beta_uncertain(spectrum: Spectrum) -> bool:
    """Return whether the iteration of `spectrum_from_norm` has stopped before it knew 1 - beta to a tenth."""
    has_stopped_early = spectrum.reason is not None
    return has_stopped_early and spectrum.relative_width > MAX_GAP_UNCERTAINTY


def is_slem_uncertain(spectrum: Spectrum) -> bool:
    """Return whether beta is uncertain, and the matrix is normal, so that the SLEM equals beta."""
    return spectrum.normal and is_beta_uncertain(spectrum)


def require_certain_beta(spectrum: Spectrum) -> None:
    """Raise `ConvergenceError` if `is_beta_uncertain`. The spectrum's values are then the optimistic bounds."""
    if is_beta_uncertain(spectrum):
        raise ConvergenceError(f"only bounds are known: {spectrum.sentence()}")


def require_certain_slem(spectrum: Spectrum) -> None:
    """Raise `ConvergenceError` if `is_slem_uncertain`."""
    if spectrum.normal:
        require_certain_beta(spectrum)
