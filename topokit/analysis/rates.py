"""The second part of `Metrics`: how fast the rounds converge."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from math import ceil, sqrt
from typing import NamedTuple

import numpy as np

from topokit.analysis.structure import ReportOrMetrics, StructureMetrics, is_one_sided
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging, simulated_rounds, worst_case_rounds
from topokit.convergence.expectation import Expectation, expectation_or_reason
from topokit.convergence.failures import UnderFailures, convergence_under_failures, gap_under_failures, with_worst_case
from topokit.convergence.pairwise.agreement import PairwiseAgreement, pairwise_agreement
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.perron import perron_vector
from topokit.convergence.proofs.numerical import Contraction, contraction_of, spectral_norm
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.convergence.push_sum import asymptotic_rate, dense_product, rounds_to_agree
from topokit.convergence.stability import smallest_eigenvalue
from topokit.convergence.sustained import contraction_per_round_over_periods, sustained_contraction
from topokit.errors import GraphError
from topokit.kinds import Pairwise
from topokit.kinds.failing import Failing
from topokit.matrix import EPS, FloatArray, MixingMatrix
from topokit.matrix.trace import stored_matrices
from topokit.schedule.claims import PROOF_CACHE
from topokit.spectral import DENSE_LIMIT, Spectrum, eigenvalues, is_normal, period_product, spectrum
from topokit.spectral.not_normal import SlemEstimate, estimate_slem
from topokit.spectral.one_matrix import SYMMETRY_TOLERANCE, spectrum_from_norm
from topokit.spectral.periods import MAX_NODES_FOR_DENSE_ARRAYS, common_translation_group, prefers_dense_product
from topokit.spectral.products import MAX_UNSCALED_ERROR, reversible_eigenvalues
from topokit.text.bounds import SHOWN_DIGITS, About, AtLeast

MAX_PROOF_WORK = 2e10  # limit on the multiplications of a proof; more would take minutes
MAX_NODES_WITH_TWO_COPIES = 1000  # limit for the worst case of two copies, which has no shortcut
IMAGINARY_TOLERANCE = 1e-12  # imaginary parts up to this fraction of the SLEM are treated as 0
NORM_ROUNDING_ERROR = 1e-13  # approximate rounding error of a computed norm near 1
MIN_RELIABLE_ONE_SIDED_GAP = 1e-11  # a smaller gap from an eigenvalue near 1 has fewer than four correct digits
MAX_LISTED_ROUNDS = 8  # maximum number of rounds whose values are printed one by one
PUSH_SUM_RATE_SUBJECT = "the rate"  # the gap of push-sum, in a note that it is not known
SLEM_SUBJECT = "the SLEM"
GAP_LOWER_BOUND_NOTE = (
    "the spectral gap may be larger: following the error far enough, with enough digits, takes too long"
)


@dataclass(frozen=True)
class RoundReport:
    """One round of a period: its spectrum as in `Report`, its number of messages, and its maximum degrees.

    In a period of several rounds, only normal matrices have a SLEM and a gap.
    """

    slem: float | None
    spectral_gap: float | None
    beta: float | None
    messages: int
    max_in_degree: int
    max_out_degree: int


class RoundRates(NamedTuple):
    """The first fields of a `RoundReport`. They are None if they are not known."""

    slem: float | None = None
    gap: float | None = None
    beta: float | None = None


def has_long_run_rate(metrics: ReportOrMetrics) -> bool:
    """Return whether the rates come from an eigenvalue of the period, because rounds are not doubly stochastic."""
    return is_one_sided(metrics) and not metrics.exact_averaging


def lower_bound_note(unknown: Mapping[str, str]) -> str:
    """Say why a gap is only a lower bound, given `Metrics.unknown`."""
    return unknown.get(SLEM_SUBJECT, GAP_LOWER_BOUND_NOTE)


def rough_gap_note(gap: About) -> str:
    """Say how much is known of a gap that has an error."""
    return f"the spectral gap is {gap}: the matrix is not normal, and rounding errors may move it by {gap.error:.1g}"


def qualify_gap(gap: float | None, is_lower_bound: bool, error: float) -> float | None:
    """Return the gap as sentences and tables show it: marked if it is a bound, or if fewer digits are known."""
    if gap is None:
        return None
    if is_lower_bound:
        return AtLeast(gap)
    estimate = About(gap, error)
    return gap if estimate.known_digits == SHOWN_DIGITS else estimate


class RateMetrics(StructureMetrics):
    """The part of `Metrics` that concerns convergence."""

    def _spectrum_of_round(self, W: MixingMatrix) -> Spectrum | None:
        if not self._is_plain_averaging:
            return None
        subject = "the spectrum of a round"
        if self.period == 1:
            return self._compute_or_note(subject, spectrum, W)
        return self._compute_or_note(subject, spectrum_from_norm, W)

    def _rates_of_round(self, t: int) -> RoundRates:
        if self.period == 1 and is_one_sided(self) and self.slem is not None:
            return RoundRates(self.slem, self.gap_per_round)
        if not self._is_plain_averaging:
            return RoundRates()
        if self.symmetric and self.nonnegative and self._message_counts.pairs[t] < 2 * (self.nodes - 1):
            return RoundRates(slem=1.0, gap=0.0, beta=1.0)  # too few links to connect the nodes
        W = self._matrices[t]
        if len(self._matrices) > MAX_LISTED_ROUNDS and self.nodes <= MAX_NODES_FOR_DENSE_ARRAYS:
            return _rates_by_dense_eigensolver(W)
        round_spectrum = self._spectrum_of_round(W)
        if round_spectrum is None:
            return RoundRates()
        return RoundRates(round_spectrum.slem, round_spectrum.gap, round_spectrum.beta)

    def _mark_gap_as_lower_bound(self) -> None:
        self.is_lower_bound = True
        self._add_note(GAP_LOWER_BOUND_NOTE)

    @cached_property
    def slem(self) -> float | None:
        """Second largest eigenvalue modulus of W, if the period is one round. For longer periods, see `rounds`."""
        estimate = self._slem_estimate
        if estimate is None:
            return None if self.spectrum is None else self.spectrum.slem
        return estimate.value if estimate.is_accurate else None

    @cached_property
    def _slem_estimate(self) -> SlemEstimate | None:
        """The SLEM with its error, if the period is one matrix that is not normal."""
        if self.period != 1:
            return None
        if has_long_run_rate(self):
            values = reversible_eigenvalues(self._matrices) if self.nodes <= DENSE_LIMIT else None
            if values is not None:
                return SlemEstimate(float(np.abs(values[1:]).max()), 0.0, values)
        elif self.spectrum is None or self.spectrum.normal or not self.connected:
            return None
        estimate = estimate_slem(self._matrices[0])
        if estimate.is_accurate:
            return estimate
        if estimate.determines_gap:
            self._add_note(f"the SLEM and the spectral gap are known only to about four digits: {estimate.reason}")
        elif estimate.approximates_gap:
            self._add_note(rough_gap_note(About(1 - estimate.value, estimate.error)))
        elif self._is_plain_averaging:
            self._note_unknown(
                SLEM_SUBJECT,
                f"{estimate.reason}; the spectral gap may be larger than the number shown, which is the mean rate of "
                f"the first rounds, at most until the worst error is {ERROR_REDUCTION_FACTOR} times smaller",
            )
        else:
            self._note_unknown(PUSH_SUM_RATE_SUBJECT, estimate.reason)
        return estimate

    @cached_property
    def spectral_gap(self) -> float | None:
        """The same number as `gap_per_round`."""
        return self.gap_per_round

    @cached_property
    def beta(self) -> float | None:
        """||W - J||_2, for a period of one round."""
        return None if self.spectrum is None else self.spectrum.beta

    @cached_property
    def spectrum(self) -> Spectrum | None:
        """The SLEM and beta with their bounds, if the period is one round; otherwise None."""
        if len(self._matrices) != 1:
            return None
        return self._spectrum_of_round(self._matrices[0])

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """The eigenvalues of the product of a period, starting with 1.

        None above 1,000 nodes, if rounding errors move one of them, or if the product of several rounds is not normal.
        """
        if not self._matrices or self.nodes > DENSE_LIMIT:
            return None
        if not (self._is_plain_averaging or is_one_sided(self)):
            return None
        if self.exact_averaging:
            return (1.0, *[0.0] * (self.nodes - 1))
        values = None
        if self._slem_estimate is not None:
            values = self._slem_estimate.eigenvalues
        elif self._is_plain_averaging:
            values = eigenvalues(self._matrices)
        if values is None:
            return None
        noise = IMAGINARY_TOLERANCE * np.abs(values[1:]).max(initial=0)
        return tuple(value if abs(value.imag) > noise else value.real for value in values.tolist())

    @cached_property
    def smallest_eigenvalue(self) -> float | None:
        """The smallest real part of an eigenvalue of W, if the period is one round with reliable eigenvalues."""
        if self.period != 1 or self.kind == "trees":
            return None
        if self._is_plain_averaging and self.symmetric:
            return self._compute_or_note("the smallest eigenvalue", smallest_eigenvalue, self._matrices[0])
        if self.eigenvalues is None:
            return None
        return min(value.real for value in self.eigenvalues)

    @cached_property
    def rounds(self) -> tuple[RoundReport, ...]:
        """The metrics of each round of the period. Empty for random schedules."""
        messages, _, max_in, max_out = (counts.tolist() for counts in self._message_counts)
        return tuple(
            RoundReport(*self._rates_of_round(t), messages[t], max_in[t], max_out[t])
            for t in range(len(self._matrices))
        )

    @cached_property
    def contraction(self) -> float | None:
        """The worst-case factor by which one period multiplies the consensus error, ||W^(tau-1) ... W^(0) - J||_2.

        For random schedules, it is the square root of `expected_contraction`.
        """
        if self.expectation is not None:
            return sqrt(self.expectation.value)
        return None if self._period_contraction is None else self._period_contraction.value

    @cached_property
    def _period_contraction(self) -> Contraction | None:
        if self.exact_averaging is not None and self.exact_averaging.norm is not None:
            return self.exact_averaging.norm  # a by-product of the proof
        if not (self._matrices and self._is_plain_averaging):
            return None
        contraction = contraction_of(self._matrices)
        if contraction is None:
            self._add_note("the contraction of the period is not known: computing its norm would take too long")
        return contraction

    @cached_property
    def contraction_per_round(self) -> float | None:
        """The geometric mean of the contraction per round, ``contraction ** (1 / period)``.

        If only the columns or only the rows sum to 1, it is the factor in the long run, ``|lambda_2| ** (1 / period)``.
        """
        if has_long_run_rate(self):
            estimate = self._slem_estimate
            if estimate is not None:
                return estimate.value if estimate.approximates_gap else None
            return self._compute_or_note(PUSH_SUM_RATE_SUBJECT, asymptotic_rate, self._matrices)
        contraction = self._period_contraction
        if contraction is None:
            return self.contraction
        if self.exact_averaging:
            return contraction.value if self.period == 1 else 0.0  # the root of a rounding error would be meaningless
        if not contraction.accurate:
            self._mark_gap_as_lower_bound()
        return contraction.per_round

    @cached_property
    def worst_case_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold in the worst case."""
        if isinstance(self.rule, Failing):
            return None if self.failures is None else self.failures.worst_case
        if self._is_plain_averaging and not self.connected:
            return None
        if self._only_product_preserves_mean and self._agrees_only_when_exact():
            return self.exact_after
        if is_one_sided(self) or self._only_product_preserves_mean:
            push_sum = self.mixing == "column-stochastic"
            return self._compute_or_note(
                "the worst case", rounds_to_agree, self._matrices, ERROR_REDUCTION_FACTOR, push_sum=push_sum
            )
        if not self._preserves_mean:
            return None
        if self.copies > 1 and self.nodes > MAX_NODES_WITH_TWO_COPIES:
            self._add_note(
                f"the worst case of a schedule with two copies is not computed above {MAX_NODES_WITH_TWO_COPIES} nodes"
            )
            return None
        worst = self._compute_or_note(
            "the worst case", worst_case_rounds, self._matrices, ERROR_REDUCTION_FACTOR, copies=self.copies
        )
        if worst is None and "the worst case" not in self.unknown:
            self._add_note(
                f"the worst-case consensus error did not drop {ERROR_REDUCTION_FACTOR}-fold in any number of rounds "
                "that was tried"
            )
        return worst

    def _agrees_only_when_exact(self) -> bool:
        """Return whether even random values agree only when the mean is exact. This needs no dense product."""
        return self.exact_after is not None and simulated_rounds(self.rule, ERROR_REDUCTION_FACTOR) == self.exact_after

    @cached_property
    def gap_per_round(self) -> float | None:
        """The spectral gap, which every command and plot shows. For one matrix, it is 1 - SLEM.

        For several, it is 1 - ||W^(T-1) ... W^(0) - J||_2^(1/T), where T is the smallest multiple of the period
        that reduces the error 1000-fold. If the product of a period is normal, any number of periods gives the same
        gap. Random rounds, two copies and push-sum have 1 - `contraction_per_round`. Pairs have the mean rate per step.
        """
        if isinstance(self.rule, Failing):
            return self._compute_or_note("the spectral gap", gap_under_failures, self.rule, self._from_random_values)
        if isinstance(self.rule, Pairwise):
            if self.pairwise is None:
                return None
            self.is_lower_bound = self.pairwise.method == "bound"
            return self.pairwise.gap_per_step
        if self.spectrum is not None and self.spectrum.gap is not None:
            return self._snap_gap_to_0_or_1(self.spectrum.gap)  # more accurate than a subtraction, if it is small
        estimate = self._slem_estimate
        if estimate is not None and estimate.approximates_gap:
            if not estimate.is_accurate:
                self.gap_error = estimate.error
            return self._snap_gap_to_0_or_1(1 - estimate.value)
        if SLEM_SUBJECT in self.unknown:
            self.is_lower_bound = True  # no power of W - J has a norm below that power of the SLEM
        rate = self._sustained_contraction_per_round()
        if rate is None:
            return None
        return self._snap_gap_to_0_or_1(1 - rate)

    @property
    def shown_gap(self) -> float | None:
        """`gap_per_round` with its qualifier; see `qualify_gap`."""
        gap = self.gap_per_round  # computing it sets the other two
        return qualify_gap(gap, self.is_lower_bound, self.gap_error)

    def _snap_gap_to_0_or_1(self, gap: float) -> float:
        """Return exactly 0 or 1 for a gap that differs from it only by rounding errors."""
        is_nearly_one = gap > 1 - NORM_ROUNDING_ERROR
        if (
            is_nearly_one
            and self._preserves_mean
            and not self.exact_averaging
            and self._sustained_contraction_per_round()
        ):
            return min(gap, 1 - EPS)  # the gap 1 means exact averaging
        min_reliable_gap = MIN_RELIABLE_ONE_SIDED_GAP if is_one_sided(self) else NORM_ROUNDING_ERROR
        if abs(gap) < min_reliable_gap and self._is_gap_certainly_positive():
            self._mark_gap_as_lower_bound()
            return 0.0
        if abs(gap - round(gap)) < NORM_ROUNDING_ERROR:
            return float(round(gap))
        return gap

    def _is_gap_certainly_positive(self) -> bool:
        """Return whether the gap is certainly positive, because connected nodes all keep a part of their values."""
        if not (self._matrices and self.copies == 1 and self.connected and self.nonnegative):
            return False
        return all(W.to_csr().diagonal().all() for W in stored_matrices(self._matrices))

    def _sustained_contraction_per_round(self) -> float | None:
        """Return the contraction per round over the periods that reduce the error 1000-fold."""
        rounds = self._matrices
        rate_of_one_period = self.contraction_per_round
        if not (rounds and self._is_plain_averaging and self.connected):
            return rate_of_one_period
        if common_translation_group(rounds) is not None:
            return rate_of_one_period  # the product is normal
        if self.contraction is not None and not 1 / ERROR_REDUCTION_FACTOR < self.contraction < MAX_UNSCALED_ERROR:
            return rate_of_one_period  # one period decides
        subject = "the contraction of several periods"
        if not prefers_dense_product(rounds):
            result = self._compute_or_note(subject, sustained_contraction, rounds, ERROR_REDUCTION_FACTOR)
            if result is None:
                self._mark_gap_as_lower_bound()
                return rate_of_one_period
            rate, has_reached_target = result
            if not has_reached_target:
                self._mark_gap_as_lower_bound()
            return rate
        product = period_product(rounds)
        if is_normal(product) or self.worst_case_rounds is None:
            return rate_of_one_period
        periods = ceil(self.worst_case_rounds / len(rounds))
        norm = spectral_norm(np.linalg.matrix_power(product - 1 / self.nodes, periods))
        return self._compute_or_note(subject, contraction_per_round_over_periods, rounds, periods, norm)

    @cached_property
    def expectation(self) -> Expectation | None:
        """Largest eigenvalue of E[WᵀW] - J.

        A random round multiplies the expected squared consensus error by at most this factor.
        """
        if not self._is_random or self.kind == "failures" or isinstance(self.rule, AcidPairs):
            return None
        result = expectation_or_reason(self.rule)
        if isinstance(result, str):
            self._add_note(f"the expected contraction {result}")
            return None
        return result

    @cached_property
    def pairwise(self) -> PairwiseAgreement | None:
        """Rounds and steps that a pairwise schedule needs to reduce the error 1000-fold, and its gap per step."""
        if not isinstance(self.rule, Pairwise):
            return None
        return self._compute_or_note("the number of steps to agree", pairwise_agreement, self.rule)

    @cached_property
    def failures(self) -> UnderFailures | None:
        """Rounds until the root of the expected squared error is 1000 times smaller, if links or nodes fail."""
        if not isinstance(self.rule, Failing):
            return None
        return with_worst_case(self.rule, self._from_random_values)

    @cached_property
    def _from_random_values(self) -> UnderFailures:
        """`failures` without the worst case, which the gap does not need."""
        assert isinstance(self.rule, Failing)
        return convergence_under_failures(self.rule)

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """The result of checking whether one period averages exactly, that is, whether its product is J."""
        if self.rule in PROOF_CACHE:
            return PROOF_CACHE[self.rule]
        if not self._preserves_mean:
            return None
        prove = partial(prove_exact_averaging, self._matrices, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self._compute_or_note("exact averaging", prove)

    @cached_property
    def exact_after(self) -> int | None:
        """Smallest number of rounds, starting at round 0, after which every node provably holds the average."""
        if not self._preserves_mean or self.exact_averaging is None or self.exact_averaging.status == "numerical":
            return None
        search = partial(exact_after, self._matrices, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self._compute_or_note("exactness before or after a period", search)

    @cached_property
    def windows(self) -> Windows | None:
        """How well the schedule averages if it starts at any round of the period, not only at round 0."""
        if len(self._matrices) < 2 or self.exact_averaging is None:
            return None
        return self._compute_or_note("the worst start round", worst_window, self._matrices, copies=self.copies)

    @cached_property
    def push_pull(self) -> PushPullProof | None:
        """Rounds until parameters have spread down the tree (pull) and gradients are summed at its root (push)."""
        if not self._matrices or self.mixing != "push-pull":
            return None
        return prove_push_pull(self._matrices)

    @cached_property
    def perron(self) -> tuple[float, float] | None:
        """Range of the limiting weights that push-sum divides by, at the end of a period."""
        if self.mixing != "column-stochastic" or not self._matrices or not self.nonnegative:
            return None
        weights = self._compute_or_note("the Perron vector", self._compute_perron_vector)
        if weights is None:
            return None
        return float(self.nodes * weights.min()), float(self.nodes * weights.max())

    def _compute_perron_vector(self) -> FloatArray | None:
        W = self._matrices[0]
        if self.period != 1:
            product = dense_product(self._matrices)
            W = MixingMatrix.from_matrix(product / product.sum(axis=0))  # the errors of the sums grow with the length
        if not (W.weight[W.target == W.source] > 0).any():
            self._add_note("no node has a self-loop, so the push-sum weights may not converge")
            return None
        try:
            return perron_vector(W)
        except GraphError:  # rounds without self weights can be connected although their product is not
            self._add_note("the product of the period is not connected, so some push-sum weights may vanish")
            return None


def _rates_by_dense_eigensolver(W: MixingMatrix) -> RoundRates:
    """Return the rates of a small round. Without the bounds of `spectrum`, this is fast enough for long periods."""
    error = W.to_dense() - 1 / W.nodes
    square = error.T @ error
    beta = round(float(np.sqrt(np.linalg.eigvalsh(square)[-1])), 14)  # a disconnected round has exactly 1
    is_normal = np.abs(square - error @ error.T).max() <= SYMMETRY_TOLERANCE
    if is_normal:
        return RoundRates(slem=beta, gap=1 - beta, beta=beta)
    return RoundRates(beta=beta)
