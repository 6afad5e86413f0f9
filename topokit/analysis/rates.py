"""The second part of a report: how fast the rounds converge."""

from __future__ import annotations

from dataclasses import dataclass, replace
from decimal import Decimal
from functools import cached_property, partial
from math import ceil, sqrt

import numpy as np

from topokit.analysis.figures import Column, figure
from topokit.analysis.structure import Structure
from topokit.convergence import FACTOR
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging, simulated_rounds, worst_case_rounds
from topokit.convergence.expectation import Expectation, expectation_or_reason
from topokit.convergence.failures import UnderFailures, gap_under_failures, under_failures
from topokit.convergence.perron import perron_vector
from topokit.convergence.proofs.numerical import Contraction, contraction_of, product_norm
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.convergence.push_sum import asymptotic_rate, dense_product, rounds_to_agree
from topokit.convergence.stability import MIXED_THRESHOLD, smallest_eigenvalue
from topokit.convergence.sustained import rate_over, sustained_contraction
from topokit.errors import GraphError, count, factor
from topokit.kinds.failing import Failing
from topokit.matrix import EPS, FloatArray, MixingMatrix
from topokit.matrix.trace import blocks_of
from topokit.schedule.claims import KEPT_PROOFS
from topokit.spectral import DENSE_LIMIT, Spectrum, eigenvalues, is_normal, period_product, spectrum
from topokit.spectral.one_matrix import SYMMETRIC
from topokit.spectral.periods import FEW_NODES, common_group, is_small
from topokit.spectral.products import LARGE, reversible_eigenvalues
from topokit.weights.optimal.recheck import Optimality

MAX_PROOF_WORK = 2e10  # limit on the multiplications of a proof; more would take minutes
MAX_NODES_SEARCH = 1000  # limit for the worst case of two copies, which has no shortcut
IMAGINARY = 1e-12  # imaginary parts up to this fraction of the SLEM are treated as 0
ROUNDING = 1e-13  # approximate rounding error of a computed norm near 1
ONE_SIDED_ROUNDING = 1e-11  # a smaller gap from an eigenvalue near 1 has fewer than four correct digits
CLOSE = 1e-5  # bounds that are closer than this, relative to the spectral gap, are not printed
LISTED = 8  # maximum number of rounds whose values are printed one by one
RATE = "the rate"  # the gap of push-sum, in a note that it is not known
LOWER_BOUND = "the spectral gap may be larger: following the error far enough, with enough digits, takes too long"


@dataclass(frozen=True)
class RoundReport:
    """One round of a period: its spectrum as in `Report`, its number of messages, and its maximum degrees."""

    slem: float | None
    spectral_gap: float | None
    beta: float | None
    messages: int
    max_in_degree: int
    max_out_degree: int


RoundRates = tuple[float | None, float | None, float | None]  # SLEM, spectral gap and beta


class Rates(Structure):
    """The metrics of a `Report` that concern convergence."""

    def _spectrum_of(self, W: MixingMatrix) -> Spectrum | None:
        return self._attempt("the spectrum of a round", spectrum, W) if self._plain else None

    def _rates_of(self, t: int) -> RoundRates:
        if not self._plain:
            return None, None, None
        if self.symmetric and self.nonnegative and self._counts.pairs[t] < 2 * (self.nodes - 1):
            return 1.0, 0.0, 1.0  # too few links to connect the nodes
        W = self._cycle[t]
        if len(self._cycle) > LISTED and self.nodes <= FEW_NODES:
            return _dense_rates(W)
        found = self._spectrum_of(W)
        return (None, None, None) if found is None else (found.slem, found.gap, found.beta)

    _is_lower_bound = False  # whether the gap that was computed may be too small

    def _note_lower_bound(self) -> None:
        vars(self)["_is_lower_bound"] = True
        self._note(LOWER_BOUND)

    @property
    def _has_long_run_rate(self) -> bool:
        """Whether the rates come from an eigenvalue of the period, because single rounds are not doubly stochastic."""
        return self._one_sided and not self.exact_averaging

    @cached_property
    def slem(self) -> float | None:
        """Second largest eigenvalue modulus of W, if the period is one round. For longer periods, see `rounds`."""
        if self._has_long_run_rate and self.eigenvalues is not None:
            return max(abs(value) for value in self.eigenvalues[1:])
        return None if self.spectrum is None else self.spectrum.slem

    @cached_property
    def spectral_gap(self) -> float | None:
        """The same number as `gap_per_round`, which is also the key to read in `Report.to_dict`."""
        return self.gap_per_round

    @cached_property
    def beta(self) -> float | None:
        """||W - J||_2, for a period of one round."""
        return None if self.spectrum is None else self.spectrum.beta

    @cached_property
    def spectrum(self) -> Spectrum | None:
        """The SLEM and beta with their bounds, if the period is one round; otherwise None."""
        found = self._spectrum_of(self._cycle[0]) if len(self._cycle) == 1 else None
        if found is not None and found.slem is None:
            self._note(
                "the SLEM is not reported: the matrix is not normal, so its eigenvalues cannot be computed reliably"
            )
        return found

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """The eigenvalues of the product of a period, starting with 1.

        None if the product is neither normal nor like the plain mean over neighbours, or above 1,000 nodes.
        """
        if not (self._cycle and (self._plain or self._one_sided)) or self.nodes > DENSE_LIMIT:
            return None
        if self.exact_averaging:
            return (1.0, *[0.0] * (self.nodes - 1))
        values = eigenvalues(self._cycle) if self._plain else reversible_eigenvalues(self._cycle)
        if values is None:
            return None
        noise = IMAGINARY * np.abs(values[1:]).max(initial=0)
        return tuple(value if abs(value.imag) > noise else value.real for value in values.tolist())

    @property
    def _eigenvalues_text(self) -> str | None:
        return None if self.eigenvalues is None else " ".join(str(value).strip("()") for value in self.eigenvalues)

    @property
    @figure("spectral gap", Column("gap_per_round", "gap/round", "gap", title="spectral gap per round"))
    def _gap_text(self) -> str | None:
        """How fast the nodes agree, from 0 (never) to 1 (exactly, after one or more rounds).

        For one symmetric matrix W, it is the fraction of the consensus error that a round removes in the worst case:
        1 - SLEM, where the SLEM is the second largest eigenvalue modulus of W. For other schedules, it is that rate per
        round in the long run, and a single round may remove nothing.
        """
        if (gap := self.gap_per_round) is None:
            return None
        if self.period is None:
            return f"{gap:.4g} per round, in expectation"
        if self.slem is not None and self.beta is not None:
            return f"{gap:.4g} (SLEM {factor(self.slem)}, beta {factor(self.beta)})"
        if self._has_long_run_rate:
            return f"{gap:.4g} per round, in the long run"
        if gap > 1 - (self.contraction_per_round or 0) + CLOSE and not self._is_lower_bound:
            return f"{gap:.4g} per round, on average until the error is {FACTOR} times smaller"
        return f"{gap:.4g} per round"

    @property
    @figure("beta")
    def _beta_text(self) -> str | None:
        """||W - J||, the worst-case factor by which one round multiplies the consensus error."""
        if self.beta is None or self.slem is not None:
            return None
        return f"{factor(self.beta)} (not normal: no reliable SLEM)"

    @cached_property
    def smallest_eigenvalue(self) -> float | None:
        """The smallest real part of an eigenvalue of W, if the period is one round with reliable eigenvalues."""
        if self.period != 1 or self.kind == "trees":
            return None
        if self._plain and self.symmetric:
            return self._attempt("the smallest eigenvalue", smallest_eigenvalue, self._cycle[0])
        return None if self.eigenvalues is None else min(value.real for value in self.eigenvalues)

    @property
    @figure("smallest eigenvalue")
    def _smallest_text(self) -> str | None:
        """The smallest eigenvalue of W. The closer it is to -1, the lower the learning rate must be in training."""
        if (value := self.smallest_eigenvalue) is None:
            return None
        text = f"{round(value, 4) + 0.0:g}"  # the sum turns -0 into 0
        if not self.symmetric and any(each.imag for each in self.eigenvalues or ()):
            text += " (real part)"
        return f"{text}, which limits the learning rate" if value < MIXED_THRESHOLD else text

    @cached_property
    def rounds(self) -> tuple[RoundReport, ...]:
        """The metrics of each round of the period. Empty for random schedules."""
        messages, _, max_in, max_out = (counts.tolist() for counts in self._counts)
        return tuple(
            RoundReport(*self._rates_of(t), messages[t], max_in[t], max_out[t]) for t in range(len(self._cycle))
        )

    @property
    @figure("beta of each round")
    def _betas_text(self) -> str | None:
        """||W - J|| of each round of a period."""
        values = [factor(each.beta) for each in self.rounds if each.beta is not None]
        if self.period == 1 or not values:
            return None
        if len(set(values)) == 1:
            return f"{values[0]} in every round"
        shown = ", ".join(values[:LISTED])
        return shown if len(values) <= LISTED else f"{shown}, ... ({len(values)} rounds)"

    @property
    @figure("optimal weights")
    def _certificate(self) -> Optimality | None:
        """What the certificate in the file proves about the weights. The certificate is verified again here."""
        return self.optimality

    @property
    @figure("bounds")
    def _inexact_spectrum(self) -> Spectrum | None:
        """Lower and upper bound from an iterative eigensolver."""
        found = self.spectrum
        return found if found and found.bounds.width > CLOSE * max(1 - found.beta, CLOSE) else None

    @cached_property
    def contraction(self) -> float | None:
        """The worst-case factor by which one period multiplies the consensus error, ||W^(tau-1) ... W^(0) - J||_2.

        For random schedules, it is the square root of `expected_contraction`.
        """
        if self.expectation is not None:
            return sqrt(self.expectation.value)
        return None if self._norm is None else self._norm.value

    @cached_property
    def _norm(self) -> Contraction | None:
        found = None if self.exact_averaging is None else self.exact_averaging.norm
        if found is None and self._cycle and self._plain:
            found = contraction_of(self._cycle)
            if found is None:
                self._note("the contraction of the period is not known: computing its norm would take too long")
        return found

    @cached_property
    def contraction_per_round(self) -> float | None:
        """The geometric mean of the contraction per round, ``contraction ** (1 / period)``.

        If only the columns or only the rows sum to 1, it is the factor in the long run, ``|lambda_2| ** (1 / period)``.
        """
        if self._has_long_run_rate:
            return self._attempt(RATE, asymptotic_rate, self._cycle) if self.slem is None else self.slem
        if self._norm is None:
            return self.contraction
        if self.exact_averaging:
            return self._norm.value if self.period == 1 else 0.0  # the root of a rounding error would be meaningless
        if not self._norm.accurate:
            self._note_lower_bound()
        return self._norm.per_round

    @cached_property
    def worst_case_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold in the worst case."""
        if self._plain and not self.connected:
            return None
        if self._averages_by_product and self._needs_all_exact_rounds():
            return self.exact_after
        if self._one_sided or self._averages_by_product:
            push_sum = self.mixing == "column-stochastic"
            return self._attempt("the worst case", rounds_to_agree, self._cycle, FACTOR, push_sum=push_sum)
        if not self._averages:
            return None
        if self.copies > 1 and self.nodes > MAX_NODES_SEARCH:
            self._note(f"the worst case of a schedule with two copies is not computed above {MAX_NODES_SEARCH} nodes")
            return None
        worst = self._attempt("the worst case", worst_case_rounds, self._cycle, FACTOR, copies=self.copies)
        if worst is None:
            self._note(
                f"the worst-case consensus error did not drop {FACTOR}-fold in any number of rounds that was tried"
            )
        return worst

    def _needs_all_exact_rounds(self) -> bool:
        """Return whether even random values agree only when the mean is exact. This needs no dense product."""
        return self.exact_after is not None and simulated_rounds(self._rule, FACTOR) == self.exact_after

    @cached_property
    def gap_per_round(self) -> float | None:
        """The spectral gap, 1 - ||W^(T-1) ... W^(0) - J||_2^(1/T). Every command and plot shows this number.

        T covers the whole periods that reduce the error 1000-fold. If the product of a period is normal, any number of
        periods gives the same gap. Random rounds, two copies and push-sum have 1 - `contraction_per_round`.
        """
        if isinstance(self._rule, Failing) and self.failures is not None:
            return self._attempt("the spectral gap", gap_under_failures, self._rule, self.failures)
        if self.spectrum is not None and self.spectrum.gap is not None:
            return self._without_rounding(self.spectrum.gap)  # more accurate than a subtraction, if it is small
        rate = self._sustained_rate()
        return None if rate is None else self._without_rounding(1 - rate)

    def _without_rounding(self, gap: float) -> float:
        """Return exactly 0 or 1 for a gap that differs from it only by rounding errors."""
        if gap > 1 - ROUNDING and self._averages and not self.exact_averaging and self._sustained_rate():
            return min(gap, 1 - EPS)  # the gap 1 means exact averaging
        if abs(gap) < (ONE_SIDED_ROUNDING if self._one_sided else ROUNDING) and self._must_converge():
            self._note_lower_bound()
            return 0.0
        return float(round(gap)) if abs(gap - round(gap)) < ROUNDING else gap

    def _must_converge(self) -> bool:
        """Return whether the gap is certainly positive, because connected nodes all keep a part of their values."""
        keep = (W.to_csr().diagonal().all() for W in blocks_of(self._cycle))
        return bool(self._cycle and self.copies == 1 and self.connected and self.nonnegative and all(keep))

    def _sustained_rate(self) -> float | None:
        """Return the contraction per round over the periods that reduce the error 1000-fold."""
        rounds, rate = self._cycle, self.contraction_per_round
        if not (rounds and self._plain and self.connected) or common_group(rounds) is not None:
            return rate
        if self.contraction is not None and not 1 / FACTOR < self.contraction < LARGE:
            return rate  # one period decides
        if not is_small(rounds):
            found = self._attempt("the contraction of several periods", sustained_contraction, rounds, FACTOR)
            if found is None or not found[1]:
                self._note_lower_bound()
            return rate if found is None else found[0]
        if is_normal(product := period_product(rounds)) or self.worst_case_rounds is None:
            return rate
        periods = ceil(self.worst_case_rounds / len(rounds))
        norm = product_norm(np.linalg.matrix_power(product - 1 / self.nodes, periods))
        return self._attempt("the contraction of several periods", rate_over, rounds, periods, norm)

    @property
    @figure("contraction", Column("contraction", "contraction", "contraction"))
    def _contraction_text(self) -> str | None:
        """Worst-case factor by which the consensus error is multiplied: 0 means exact averaging, 1 means no progress.

        Per period, it is the norm ||W(τ-1) ... W(0) - J||. Per round, it is the τ-th root of that norm.
        """
        if self.period is None or self.contraction is None or self.contraction_per_round is None:
            return None
        per_period = "" if self.period == 1 else f"{factor(self.contraction)} per period, "
        if self.contraction_per_round and not 1e-299 < self.contraction < 1e299:  # beyond the range of floats
            per_period = f"{Decimal(self.contraction_per_round) ** self.period:.4g} per period, "
        in_long_run = " in the long run" if self._has_long_run_rate else ""
        return f"{per_period}{factor(self.contraction_per_round)} per round{in_long_run}"

    @cached_property
    @figure("expected contraction")
    def expectation(self) -> Expectation | None:
        """Largest eigenvalue of E[WᵀW] - J.

        A random round multiplies the expected squared consensus error by at most this factor.
        """
        found = expectation_or_reason(self._rule) if self._random and self.kind != "failures" else None
        if isinstance(found, str):
            self._note(f"the expected contraction {found}")
            return None
        return found

    @property
    def expected_contraction(self) -> float | None:
        """Worst-case factor by which a random round multiplies the expected squared consensus error."""
        return None if self.expectation is None else self.expectation.value

    @cached_property
    @figure(
        "expected rounds",
        Column("expected_rounds", "1000x, expected", "expected rounds", "failures.rounds", title="expected rounds"),
        Column("rounds_margin", "margin", "margin", "failures.margin", title="95% margin of the simulated rounds"),
    )
    def failures(self) -> UnderFailures | None:
        """Rounds until the root of the expected squared error is 1000 times smaller, if links or nodes fail."""
        return under_failures(self._rule) if isinstance(self._rule, Failing) else None

    @property
    @figure("drift", Column("drift", "drift", "drift of the mean", "failures.drift"))
    def _drift_text(self) -> str | None:
        """How far lost messages move the mean of the nodes (root mean square). Symmetric rounds preserve it."""
        return None if self.failures is None else self.failures.drift_sentence()

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """The result of checking whether one period averages exactly, that is, whether its product is J."""
        if self._rule in KEPT_PROOFS:
            return KEPT_PROOFS[self._rule]
        prove = partial(prove_exact_averaging, self._cycle, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self._attempt("exact averaging", prove) if self._averages else None

    @cached_property
    def exact_after(self) -> int | None:
        """Smallest number of rounds, starting at round 0, after which every node provably holds the average."""
        if not self._averages or self.exact_averaging is None or self.exact_averaging.status == "numerical":
            return None
        search = partial(exact_after, self._cycle, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self._attempt("exactness before or after a period", search)

    @property
    @figure("exact averaging", Column("exact_averaging", "exact", "exact", "_exactness", title="exact averaging"))
    def _exact_text(self) -> str | None:
        """Whether the product of the rounds of one period is J, the matrix whose entries are all 1/n.

        If so, every node holds the exact average after each period. "Proved" means verified in exact arithmetic. If the
        product is not J, the report names an entry that differs.
        """
        if (proof := self.exact_averaging) is None:
            return None
        if proof.status == "false" and self.exact_after is not None:
            return f"exact after {count(self.exact_after, 'round')}, proved (not after a period: {proof.sentence()})"
        return replace(proof, period=self.exact_after or proof.period).sentence()

    @property
    def _exactness(self) -> str | None:
        if self.exact_averaging is not None and self.exact_averaging.status == "false":
            return "no" if self.exact_after is None else f"after {self.exact_after}"
        proof = self.exact_averaging if self.push_pull is None else self.push_pull
        return None if proof is None else proof.status

    @cached_property
    @figure("from any start round")
    def windows(self) -> Windows | None:
        """How well the schedule averages if it starts at any round of the period, not only at round 0."""
        if len(self._cycle) < 2 or self.exact_averaging is None:
            return None
        return self._attempt("the worst start round", worst_window, self._cycle, copies=self.copies)

    @cached_property
    @figure("push-pull")
    def push_pull(self) -> PushPullProof | None:
        """Rounds until parameters have spread down the tree (pull) and gradients are summed at its root (push)."""
        return prove_push_pull(self._cycle) if self._cycle and self.mixing == "push-pull" else None

    @cached_property
    @figure(
        "push-sum weights", say=lambda ends: "{:.4g} to {:.4g} in the limit (n times the Perron vector)".format(*ends)
    )
    def perron(self) -> tuple[float, float] | None:
        """Range of the limiting weights that push-sum divides by, at the end of a period."""
        if self.mixing != "column-stochastic" or not self._cycle or not self.nonnegative:
            return None
        weights = self._attempt("the Perron vector", self._perron_vector)
        return None if weights is None else (float(self.nodes * weights.min()), float(self.nodes * weights.max()))

    def _perron_vector(self) -> FloatArray | None:
        W = self._cycle[0]
        if self.period != 1:
            product = dense_product(self._cycle)
            W = MixingMatrix.from_matrix(product / product.sum(axis=0))  # the errors of the sums grow with the length
        if not (W.weight[W.target == W.source] > 0).any():
            self._note("no node has a self-loop, so the push-sum weights may not converge")
            return None
        try:
            return perron_vector(W)
        except GraphError:  # rounds without self weights can be connected although their product is not
            self._note("the product of the period is not connected, so some push-sum weights may vanish")
            return None


def _dense_rates(W: MixingMatrix) -> RoundRates:
    """Return the rates of a small round. Without the bounds of `spectrum`, this is fast enough for long periods."""
    error = W.to_dense() - 1 / W.nodes
    square = error.T @ error
    beta = round(float(np.sqrt(np.linalg.eigvalsh(square)[-1])), 14)  # a disconnected round has exactly 1
    is_normal = np.abs(square - error @ error.T).max() <= SYMMETRIC
    return (beta, 1 - beta, beta) if is_normal else (None, None, beta)
