"""The spectral gap of a schedule, with its error or the fact that it is only a bound."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil, sqrt
from typing import NamedTuple

import numpy as np

from topokit.analysis.period_rates import PeriodRates
from topokit.analysis.round_rates import GAP_LOWER_BOUND_NOTE, SLEM_SUBJECT, SPECTRUM_SUBJECT
from topokit.analysis.structure import Structure, is_one_sided
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.expectation import Expectation
from topokit.convergence.proofs.numerical import spectral_norm
from topokit.convergence.sustained import contraction_per_round_over_periods, sustained_contraction
from topokit.matrix import EPS
from topokit.matrix.trace import stored_matrices
from topokit.spectral import is_normal, period_product
from topokit.spectral.periods import common_translation_group, prefers_dense_product
from topokit.spectral.products import MAX_UNSCALED_ERROR
from topokit.text.inexact import Estimated

NORM_ROUNDING_ERROR = 1e-13  # approximate rounding error of a computed norm near 1
MIN_RELIABLE_ONE_SIDED_GAP = 1e-11  # a smaller gap from an eigenvalue near 1 has fewer than four correct digits


class Gap(NamedTuple):
    """A spectral gap, or None, and how well it is known."""

    value: float | None
    error: float = 0.0
    is_lower_bound: bool = False


class SustainedRate(NamedTuple):
    """The contraction per round over the periods that reduce the error 1000-fold."""

    value: float | None
    is_upper_bound: bool


def gap_of_expectation(expectation: Expectation) -> Gap:
    """Return the gap of random rounds. It has an error if their expected contraction is estimated from a sample."""
    gap = 1 - sqrt(expectation.value)
    if expectation.interval is None:
        return Gap(_snap_to_integer(gap))
    low, high = expectation.interval
    if expectation.value == high:
        return Gap(gap, is_lower_bound=True)
    return Gap(gap, Estimated.between(gap, 1 - sqrt(high), 1 - sqrt(low)).error)


def gap_of_period(rates: PeriodRates, find_worst_case: Callable[[], int | None]) -> Gap:
    """Return the gap of a period. Few periods need their rounds in the worst case, so these are found on demand."""
    structure = rates.structure
    if rates.rough_spectrum is not None:
        smallest_gap = 1 - rates.rough_spectrum.bounds.upper
        if structure.nonnegative:
            smallest_gap = max(smallest_gap, 0.0)
        return Gap(smallest_gap, is_lower_bound=True)
    gap = _gap_from_eigenvalue(rates) or _gap_from_norms(rates, find_worst_case)
    if gap.value is None:
        return gap
    is_nearly_one = gap.value > 1 - NORM_ROUNDING_ERROR
    is_inexact = is_nearly_one and structure.preserves_mean and not rates.exact_averaging
    if is_inexact and _sustained_rate(rates, find_worst_case).value:
        return gap._replace(value=min(gap.value, 1 - EPS))  # the gap 1 means exact averaging
    min_reliable_gap = MIN_RELIABLE_ONE_SIDED_GAP if is_one_sided(structure) else NORM_ROUNDING_ERROR
    if abs(gap.value) < min_reliable_gap and _is_gap_certainly_positive(structure):
        rates.notes.add(GAP_LOWER_BOUND_NOTE)
        return gap._replace(value=0.0, is_lower_bound=True)
    return gap._replace(value=_snap_to_integer(gap.value))


def _gap_from_eigenvalue(rates: PeriodRates) -> Gap | None:
    """Return 1 - SLEM, if the period is one matrix whose SLEM is known well enough."""
    if rates.spectrum is not None and rates.spectrum.gap is not None:
        return Gap(rates.spectrum.gap)  # more accurate than a subtraction, if it is small
    estimate = rates.slem_estimate
    if estimate is None or not estimate.approximates_gap:
        return None
    return Gap(1 - estimate.value, 0.0 if estimate.is_accurate else estimate.error)


def _gap_from_norms(rates: PeriodRates, find_worst_case: Callable[[], int | None]) -> Gap:
    """Return the gap that follows from the contraction of one or more periods."""
    # No power of W - J has a norm below that power of the SLEM.
    unknown = rates.notes.unknown
    replaces_slem = rates.structure.period == 1 and (SLEM_SUBJECT in unknown or SPECTRUM_SUBJECT in unknown)
    rate = _sustained_rate(rates, find_worst_case)
    if rate.is_upper_bound:
        rates.notes.add(GAP_LOWER_BOUND_NOTE)
    gap = None if rate.value is None else 1 - rate.value
    return Gap(gap, is_lower_bound=replaces_slem or rate.is_upper_bound)


def _sustained_rate(rates: PeriodRates, find_worst_case: Callable[[], int | None]) -> SustainedRate:
    structure = rates.structure
    rounds = structure.matrices
    of_one_period = SustainedRate(rates.contraction_per_round, _is_contraction_a_bound(rates))
    if not (structure.is_plain_averaging and structure.connected):
        return of_one_period
    if common_translation_group(rounds) is not None:
        return of_one_period  # the product is normal
    contraction = rates.contraction
    if contraction is not None and not 1 / ERROR_REDUCTION_FACTOR < contraction.value < MAX_UNSCALED_ERROR:
        return of_one_period  # one period decides
    subject = "the contraction of several periods"
    if not prefers_dense_product(rounds):
        result = rates.notes.compute(subject, sustained_contraction, rounds, ERROR_REDUCTION_FACTOR)
        if result is None:
            return of_one_period._replace(is_upper_bound=True)
        rate, has_reached_target = result
        return SustainedRate(rate, of_one_period.is_upper_bound or not has_reached_target)
    product = period_product(rounds)
    if is_normal(product):
        return of_one_period
    worst_case = find_worst_case()
    if worst_case is None:
        return of_one_period
    periods = ceil(worst_case / len(rounds))
    norm = spectral_norm(np.linalg.matrix_power(product - 1 / structure.nodes, periods))
    of_periods = rates.notes.compute(subject, contraction_per_round_over_periods, rounds, periods, norm)
    return of_one_period._replace(value=of_periods)


def _is_contraction_a_bound(rates: PeriodRates) -> bool:
    """Return whether rounding errors determine the contraction of a period that is not exact."""
    if rates.has_long_run_rate or rates.contraction is None or rates.exact_averaging:
        return False
    return not rates.contraction.accurate


def _snap_to_integer(gap: float) -> float:
    """Return exactly 0 or 1 for a gap that differs from it only by rounding errors."""
    if abs(gap - round(gap)) < NORM_ROUNDING_ERROR:
        return float(round(gap))
    return gap


def _is_gap_certainly_positive(structure: Structure) -> bool:
    """Return whether the gap is certainly positive, because connected nodes all keep a part of their values."""
    if not (structure.copies == 1 and structure.connected and structure.nonnegative):
        return False
    return all(W.to_csr().diagonal().all() for W in stored_matrices(structure.matrices))
