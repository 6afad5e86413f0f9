"""How many rounds until exact averaging, started at round 0 or anywhere in the period.

A schedule that averages exactly over one period, started at its first round, may need nearly two periods when it is
started in the middle; if the rounds commute, the start does not matter.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from fractions import Fraction
from math import exp, isclose
from typing import Any, NamedTuple

import numpy as np

from topokit.convergence.proofs.exact import (
    LONG_PERIOD_ROUNDS,
    PROBE_WORK_PER_ROUND,
    CirculantProducts,
    ExactProducts,
    WorkBudget,
    as_exact_rounds,
    provably_wrong_column,
)
from topokit.convergence.proofs.numerical import MAX_SVD_ROWS, Contraction, contraction_of
from topokit.errors import count
from topokit.kinds import Cyclic
from topokit.matrix import EPS
from topokit.matrix.trace import stored_matrices
from topokit.spectral.periods import Rounds
from topokit.spectral.products import centre_and_normalise, log_or_minus_inf, sums_are_one
from topokit.text.inexact import format_contraction_bound

MIN_SEARCHED_ROUNDS = 64  # minimum number of rounds to search, because a power of a static matrix may equal J
MAX_WINDOW_WORK = 5e9  # limit on the multiplications for all start rounds of a period, which take a few seconds
NORM_WORK_PER_ROUND = 200_000  # fixed cost of a round in a norm, in multiplications
MAX_STORED_ENTRIES = 4e7  # limit on the entries of the partial products of a period, which take 8 bytes each
MAX_SEPARATE_STARTS = 16  # for this many start rounds, each product is formed separately


@dataclass(frozen=True)
class Windows:
    """Exactness and contraction of consecutive rounds of a cyclic schedule, over all start rounds.

    Attributes
    ----------
    period
        Number of rounds after which the schedule repeats.
    rounds_to_exact
        The smallest T such that any T consecutive rounds provably average exactly. None if no length that was searched
        works, or if the weights are not exact.
    start
        A start round from which T - 1 rounds do not average exactly (0 if T is 1).
    contraction
        The largest contraction of one period over all start rounds. It is exactly 0 if every start is proved exact, and
        None if it would take too long to compute.
    contraction_start
        A start round with that contraction.
    """

    period: int
    rounds_to_exact: int | None
    start: int | None
    contraction: float | None
    contraction_start: int | None

    def __bool__(self) -> bool:
        """Return whether the schedule provably averages exactly from every start round."""
        return self.rounds_to_exact is not None

    def __str__(self) -> str:
        return self.sentence()

    def sentence(self) -> str:
        """Summarise the result in one sentence."""
        text = "no number of consecutive rounds is proved exact from every start round"
        if self.rounds_to_exact == 1:
            text = "any round is exact, proved"
        elif self.rounds_to_exact is not None:
            text = f"any {self.rounds_to_exact} consecutive rounds are exact, proved"
        if self.contraction is None:
            return f"{text}; the worst contraction over all start rounds takes too long to compute"
        if self.contraction == 0:
            return text
        where = f"{count(self.period, 'round')} starting at round {self.contraction_start}"
        if self.contraction > 1 + 1e-9:
            return f"{text}; {where} can multiply the error by {self.contraction:.4g}"
        return f"{text}; {where} multiply the error by up to {format_contraction_bound(self.contraction)}"


class _WorstStart(NamedTuple):
    """The largest contraction of a period, and the start round that has it. None if it takes too long to compute."""

    contraction: float | None
    start: int | None


def exact_after(
    rounds: Rounds, *, copies: int = 1, limit: int | None = None, max_work: float | None = None
) -> int | None:
    """Find the smallest number of rounds, starting at round 0, that provably average exactly.

    Parameters
    ----------
    rounds, copies, max_work
        As in `prove_exact_averaging`. The period is repeated.
    limit : int, optional
        The largest number of rounds to try. Default: two periods, but at least 64 rounds.

    Returns
    -------
    int or None
        None if no number of rounds up to the limit averages exactly, or if the weights are not exact.

    Examples
    --------
    The de Bruijn matrix is a root of J, although a single round does not reduce the worst-case error:

    >>> from topokit.topologies import de_bruijn
    >>> exact_after([de_bruijn(8)])
    3
    """
    if limit is None:
        limit = max(2 * len(rounds), MIN_SEARCHED_ROUNDS)
    if copies == 1 and limit <= 2 * len(rounds) and provably_wrong_column(rounds) is not None:
        return None
    runs = _ExactRunProver(rounds, copies, max_work)
    return next((length for length in runs.candidate_lengths(0, limit) if runs.proves_exact(0, length)), None)


def worst_window(rounds: Rounds, *, copies: int = 1, max_work: float = MAX_WINDOW_WORK) -> Windows:
    """Compute the worst case of a schedule over all start rounds in its period.

    Parameters
    ----------
    rounds, copies, max_work
        As in `prove_exact_averaging`. The period is repeated.

    Returns
    -------
    Windows
        Lengths are searched up to 2 tau - 1 for a period tau, and at least up to 64. If a period of doubly stochastic
        rounds is exact, then any 2 tau - 1 consecutive rounds are exact, because they contain a full period.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> worst_window(one_peer_exponential(8))
    Windows(period=3, rounds_to_exact=3, start=0, contraction=0.0, contraction_start=0)
    """
    period = len(rounds)
    if period > LONG_PERIOD_ROUNDS and copies == 1 and provably_wrong_column(rounds) is not None:
        return Windows(
            period, None, None, *_worst_contraction_over_starts(rounds, list(range(period)), copies, max_work)
        )
    fractions = as_exact_rounds(rounds) if period > LONG_PERIOD_ROUNDS else None
    if fractions is not None:
        products = ExactProducts(fractions, copies, max_work)
        if products.doubly_stochastic:
            return _worst_window_of_long_period(products, max_work)
    runs = _ExactRunProver(rounds, copies, max_work)
    lengths_by_start = _candidate_lengths_by_start(runs, period)
    common_lengths = sorted(set.intersection(*lengths_by_start.values()))
    if common_lengths:  # prove the shortest run first, because longer runs that contain it need no separate proof
        best_start = min(lengths_by_start, key=lambda start: min(lengths_by_start[start]))
        runs.proves_exact(best_start, min(lengths_by_start[best_start]))
    length = next((size for size in common_lengths if runs.proves_exact_from_every_start(size)), None)
    worst_start = None
    if length is not None:
        worst_start = next((start for start in range(period) if length - 1 not in lengths_by_start[start]), 0)
    if period in common_lengths and runs.proves_exact_from_every_start(period):
        return Windows(period, length, worst_start, 0.0, 0)
    starts = [start for start in range(period) if period not in lengths_by_start[start]]
    if not starts:
        starts = list(range(period))
    if runs.circulant is not None:  # circulant rounds commute
        starts = starts[:1]
    return Windows(period, length, worst_start, *_worst_contraction_over_starts(rounds, starts, copies, max_work))


def _worst_window_of_long_period(products: ExactProducts, max_work: float) -> Windows:
    """Do the work of `worst_window` for doubly stochastic rounds. One exact part serves all start rounds before it."""
    period = len(products.rounds)
    order: Any = np.tile(np.arange(period), 3)
    lengths: list[int] = []  # of the shortest exact run from each start round
    while len(lengths) < period:
        start = len(lengths)
        part = products.first_exact_subrun(order[start : start + 2 * period - 1])
        if part is None:
            return Windows(
                period, None, None, *_worst_contraction_over_starts(products.rounds, list(range(period)), 1, max_work)
            )
        lengths += range(part.stop, len(part) - 1, -1)
    inexact_starts = [start for start in range(period) if lengths[start] > period]
    worst = _WorstStart(0.0, 0)
    if inexact_starts:
        worst = _worst_contraction_over_starts(products.rounds, inexact_starts, 1, max_work)
    longest = max(lengths)
    return Windows(period, longest, lengths.index(longest), worst.contraction, worst.start)


def _candidate_lengths_by_start(runs: _ExactRunProver, period: int) -> dict[int, set[int]]:
    """Map each start round to the run lengths that may average exactly. Stop at the first start without any."""
    lengths_by_start: dict[int, set[int]] = {start: set() for start in range(period)}
    for start in range(period):
        lengths_by_start[start] = set(runs.candidate_lengths(start, max(2 * period - 1, MIN_SEARCHED_ROUNDS)))
        if not lengths_by_start[start]:
            break
    return lengths_by_start


def _worst_contraction_over_starts(rounds: Rounds, starts: list[int], copies: int, max_work: float) -> _WorstStart:
    """Return the largest contraction of a period over the start rounds `starts`, and the start that has it."""
    period = len(rounds)

    def norm_from(start: int) -> Contraction | None:
        return contraction_of([*rounds[start:], *rounds[:start]], copies=copies, max_work=max_work / len(starts))

    nodes = rounds[0].nodes
    can_store_products = copies == 1 and nodes <= MAX_SVD_ROWS and period * nodes**2 <= MAX_STORED_ENTRIES
    if len(starts) > MAX_SEPARATE_STARTS and can_store_products and sums_are_one(rounds):
        rates = _contraction_rates_by_start(rounds)
        worst = max(starts, key=rates.__getitem__)
        # Rounding errors can only have inflated a rate, so it is enough to confirm the largest.
        norm = norm_from(worst)
        if norm is not None and norm.accurate and isclose(norm.per_round, rates[worst]):
            return _WorstStart(norm.value, worst)
    work_per_start = period * NORM_WORK_PER_ROUND + sum(W.nonzeros for W in stored_matrices(rounds))
    if len(starts) * work_per_start > max_work:
        return _WorstStart(None, None)
    norms: dict[int, float] = {}
    for start in starts:
        norm = norm_from(start)
        if norm is None:
            return _WorstStart(None, None)
        norms[start] = norm.value
    worst = max(norms, key=lambda start: norms[start])
    return _WorstStart(norms[worst], worst)


def _contraction_rates_by_start(rounds: Rounds) -> list[float]:
    """Return the contraction per round from each start round, from the products before and after it, in linear time."""
    before = centre_and_normalise(np.eye(rounds[0].nodes))
    transposes = [before]  # of the products of the last 0, 1, 2, ... rounds
    for W in reversed(rounds):
        transposes.append(centre_and_normalise(W.operator.T @ transposes[-1].values, transposes[-1].log_scale))
    rates = []
    for W in rounds:
        after = transposes.pop()
        norm = max(float(np.linalg.svd(before.values @ after.values.T, compute_uv=False)[0]), EPS)
        rates.append(exp((before.log_scale + after.log_scale + log_or_minus_inf(norm)) / len(rounds)))
        before = centre_and_normalise(W.operator @ before.values, before.log_scale)
    return rates


class _ExactRunProver:
    """Runs of consecutive rounds whose weights are known exactly."""

    def __init__(self, rounds: Rounds, copies: int, max_work: float | None) -> None:
        # Constructing `Cyclic` validates the sizes of the rounds.
        self._period = Cyclic(rounds, copies=copies).period
        self._budget = WorkBudget(max_work)
        # Finding the modes of a round pays only if it is large, or if its weights are irrational.
        use_modes = len(rounds) <= max(LONG_PERIOD_ROUNDS, rounds[0].nodes) or not all(
            W.is_exact for W in stored_matrices(rounds)
        )
        self.circulant: CirculantProducts | None = None
        if copies == 1 and use_modes:
            self.circulant = CirculantProducts.of(rounds)
        self._products: ExactProducts | None = None
        if self.circulant is None:
            exact = as_exact_rounds(rounds)
            if exact is not None:
                self._products = ExactProducts(exact, copies, max_work)
        self._proofs: set[tuple[int, int]] = set()  # the start and the length of each run that is proved exact

    def candidate_lengths(self, start: int, limit: int) -> Iterator[int]:
        """Yield, in ascending order, the run lengths from round `start` that may average exactly.

        Every other length up to `limit` is certainly not exact, or cannot be proved exact.
        """
        if self.circulant is not None:
            yield from self._lengths_removing_all_modes(self.circulant, start, limit)
        elif self._products is not None:
            yield from self._products.candidate_lengths(t % self._period for t in range(start, start + limit))

    def proves_exact_from_every_start(self, length: int) -> bool:
        """Return whether `length` consecutive rounds provably average exactly, from every start round."""
        return all(self.proves_exact(start, length) for start in range(self._period))

    def _lengths_removing_all_modes(self, circulant: CirculantProducts, start: int, limit: int) -> Iterator[int]:
        """Yield the run lengths whose circulant rounds together remove every Fourier mode except the mean."""
        removed = np.zeros_like(circulant.removed[0])
        row_sum = Fraction(1)
        for length in range(1, limit + 1):
            t = (start + length - 1) % self._period
            self._budget.spend(PROBE_WORK_PER_ROUND + removed.size)
            removed |= circulant.removed[t]
            row_sum *= circulant.sums[t]
            if row_sum == 1 and removed[1:].all():
                yield length

    def proves_exact(self, start: int, length: int) -> bool:
        """Return whether a run that `candidate_lengths` has yielded provably averages exactly."""
        products = self._products
        period = self._period
        if products is None or (start, length) in self._proofs:
            return True
        # If all row and column sums are 1, a run that contains an exact run is exact too.
        contains_exact_run = any((first - start) % period + size <= length for first, size in self._proofs)
        if contains_exact_run and products.doubly_stochastic:
            return True
        if not products.averages_exactly([t % period for t in range(start, start + length)]):
            return False
        self._proofs.add((start, length))
        return True
