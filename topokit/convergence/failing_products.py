"""The errors of all initial values under failures: the eigenvalues of E[P^T (I - J) P] for the product P of rounds.

The largest eigenvalue is the expected squared error in the worst case, and their mean is that of random values.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from functools import cache, partial
from itertools import count
from typing import NamedTuple

import numpy as np

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.consensus import MAX_PERIODS, smallest_integer_where
from topokit.convergence.failing_round import FailingRound
from topokit.kinds.failing import Failing
from topokit.kinds.faults import find_property_violation
from topokit.matrix import EPS, FloatArray
from topokit.spectral.products import clamped_exp, log_or_minus_inf

TARGET_SQUARED_ERROR = (1 + 1e-9) / ERROR_REDUCTION_FACTOR**2
# An extrapolation ends when twice the rounds change its result by less than this fraction.
EXTRAPOLATION_TOLERANCE = 2e-4
MAX_EXTRAPOLATION_CHANGE = 0.05  # and it is discarded if the last change was larger than this


class ExpectedGram(NamedTuple):
    """E[P^T (I - J) P] of the first rounds, as ``exp(log_scale) * values``."""

    rounds: int
    values: FloatArray
    log_scale: float

    def log_eigenvalues(self) -> FloatArray:
        """Return the logarithms of the eigenvalues in ascending order, without that of the constant vector."""
        return np.asarray(self.log_scale + np.log(np.maximum(np.linalg.eigvalsh(self.values)[1:], EPS)))


class FailingProducts:
    """The products of the rounds of a period with failures."""

    def __init__(self, rule: Failing) -> None:
        self._rule = rule
        self._period = rule.base.period or 1
        self._failing_round = cache(partial(FailingRound, rule))

    def expected_grams(self, first: int) -> Iterator[ExpectedGram]:
        """Yield the expected Gram matrix of the `first` rounds, and then of one period more each time."""
        values = np.eye(self._rule.nodes) - 1 / self._rule.nodes
        log_scale = 0.0
        for rounds in count(1):
            t = first - rounds
            values = self._failing_round(t % self._period).backward(values)
            is_wanted = t <= 0 and t % self._period == 0
            # Rounding errors along the constant vector never shrink, and a long period would underflow.
            if is_wanted or not 0.5 < values.trace() < 2:
                values -= values.mean(axis=0)
                values -= values.mean(axis=1, keepdims=True)
                size = max(float(values.trace()), 0.0)
                values /= size or 1.0
                log_scale += log_or_minus_inf(size)
            if is_wanted:
                yield ExpectedGram(rounds, values, log_scale)

    def worst_case(self, min_rounds: int, limit: int) -> int | None:
        """Count the rounds for the worst values, at least `min_rounds`. None if that takes over `limit` steps."""
        period = self._period
        rounds = self._rule.base.connections() or ()
        never_grows = not any(find_property_violation(rounds, what) for what in ("symmetric", "nonnegative"))
        # If the error never grows, bisection replaces a search from each round of the period.
        searches = period.bit_length() if never_grows else period
        max_rounds = limit // searches
        if min_rounds > max_rounds:
            return None
        if not never_grows:
            crossings = (self._add_periods_until_target(min_rounds + k, max_rounds) for k in range(period))
            return min(filter(None, crossings), default=None)
        if min_rounds < period:
            return smallest_integer_where(lambda t: t >= min_rounds and self._reaches_target_after(t), max_rounds)
        sufficient_rounds = self._add_periods_until_target(min_rounds, max_rounds)
        if sufficient_rounds is None:
            return None
        return bisect_left(
            range(sufficient_rounds),
            True,
            lo=max(min_rounds, sufficient_rounds - period + 1),
            key=self._reaches_target_after,
        )

    def _reaches_target_after(self, rounds: int) -> bool:
        square = next(self.expected_grams(rounds))
        return clamped_exp(square.log_eigenvalues()[-1]) <= TARGET_SQUARED_ERROR

    def _add_periods_until_target(self, first: int, max_rounds: int) -> int | None:
        """Add periods to the `first` rounds until the worst error reaches the goal, and return the rounds."""
        worst_vector = np.zeros(self._rule.nodes)
        for rounds, values, log_scale in self.expected_grams(first):
            if (
                clamped_exp(log_scale) * (worst_vector @ values @ worst_vector) <= TARGET_SQUARED_ERROR
            ):  # otherwise, these values show too much error
                eigenvalues, vectors = np.linalg.eigh(values)
                if clamped_exp(log_scale) * eigenvalues[-1] <= TARGET_SQUARED_ERROR:
                    return rounds
                worst_vector = vectors[:, -1]
            if rounds + self._period > max_rounds:
                break
        return None

    def fit_trend(self, limit: int) -> ErrorTrend | None:
        """Follow at most `limit` rounds, until the eigenvalues fall at steady rates. Return None if they do not."""
        doublings = (limit // self._period).bit_length() - 1
        if doublings < 3:
            return None
        squares = self.expected_grams(self._period)
        trend = ErrorTrend(0, np.zeros(self._rule.nodes - 1), np.zeros(self._rule.nodes - 1))
        for halvings in reversed(range(min(doublings, 6))):
            rounds = (limit // self._period >> halvings) * self._period
            logarithms = next(square for square in squares if square.rounds == rounds).log_eigenvalues()
            slopes = (logarithms - trend.log_eigenvalues) / (rounds - trend.followed_rounds)
            old_estimate = trend.rounds()
            trend = ErrorTrend(rounds, logarithms, slopes)
            if old_estimate:
                new_estimate = trend.rounds()
                if new_estimate:
                    trend = trend._replace(change=abs(old_estimate / new_estimate - 1))
            if trend.change < EXTRAPOLATION_TOLERANCE:
                break
        return trend if trend.change < MAX_EXTRAPOLATION_CHANGE else None


class ErrorTrend(NamedTuple):
    """The logarithms of the eigenvalues after the rounds that were followed, and their slopes per round."""

    followed_rounds: int
    log_eigenvalues: FloatArray
    slopes: FloatArray
    change: float = 1.0  # the relative difference of `rounds` from that of half the followed rounds

    def errors_after(self, rounds: int) -> FloatArray:
        """Extrapolate the eigenvalues. None may overtake the largest, as rounding errors would."""
        slopes = np.minimum(self.slopes, min(self.slopes[-1], 0))
        return np.asarray(np.exp(self.log_eigenvalues + slopes * max(rounds - self.followed_rounds, 0)))

    def rounds(self, *, worst: bool = False) -> int | None:
        """Return the rounds that random values need, or the worst values if `worst` is set."""

        def reaches_target(t: int) -> bool:
            errors = self.errors_after(t)
            error = errors[-1] if worst else errors.mean()
            return bool(error <= TARGET_SQUARED_ERROR)

        return smallest_integer_where(reaches_target, MAX_PERIODS)
