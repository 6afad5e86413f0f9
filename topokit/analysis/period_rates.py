"""How much one period of a schedule reduces the consensus error."""

from __future__ import annotations

from functools import cached_property, partial

import numpy as np

from topokit.analysis.notes import Notes
from topokit.analysis.round_rates import (
    MAX_LISTED_ROUNDS,
    PUSH_SUM_RATE_SUBJECT,
    SLEM_SUBJECT,
    SPECTRUM_SUBJECT,
    RoundRates,
    rates_by_dense_eigensolver,
    rough_gap_note,
)
from topokit.analysis.structure import Structure, is_one_sided
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging
from topokit.convergence.message_cost import Counts
from topokit.convergence.proofs.numerical import Contraction, contraction_of
from topokit.convergence.proofs.windows import exact_after
from topokit.convergence.push_sum import asymptotic_rate
from topokit.convergence.stability import smallest_eigenvalue
from topokit.matrix import MixingMatrix
from topokit.schedule.claims import PROOF_CACHE
from topokit.spectral import DENSE_LIMIT, Spectrum, eigenvalues, spectrum
from topokit.spectral.intervals import is_slem_uncertain
from topokit.spectral.not_normal import SlemEstimate, estimate_slem
from topokit.spectral.one_matrix import spectrum_from_norm
from topokit.spectral.periods import MAX_NODES_FOR_DENSE_ARRAYS
from topokit.spectral.products import reversible_eigenvalues
from topokit.text.inexact import About

MAX_PROOF_WORK = 2e10  # multiplications; a longer proof would take minutes
IMAGINARY_TOLERANCE = 1e-12  # imaginary parts up to this fraction of the SLEM are treated as 0


class PeriodRates:
    """The proofs, eigenvalues and norms that several metrics share. Each is computed once, and may add to `notes`.

    Random schedules have no period, so their values are None.
    """

    def __init__(self, structure: Structure, notes: Notes) -> None:
        self.structure = structure
        self.notes = notes

    @property
    def has_long_run_rate(self) -> bool:
        """Whether the rates come from an eigenvalue of the period, because rounds are not doubly stochastic."""
        return is_one_sided(self.structure) and not self.exact_averaging

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """The result of checking whether one period averages exactly, that is, whether its product is J."""
        if self.structure.rule in PROOF_CACHE:
            return PROOF_CACHE[self.structure.rule]
        if not self.structure.preserves_mean:
            return None
        prove = partial(
            prove_exact_averaging, self.structure.matrices, copies=self.structure.copies, max_work=MAX_PROOF_WORK
        )
        return self.notes.compute("exact averaging", prove)

    @cached_property
    def exact_after(self) -> int | None:
        """Smallest number of rounds, starting at round 0, after which every node provably holds the average."""
        if (
            not self.structure.preserves_mean
            or self.exact_averaging is None
            or self.exact_averaging.status == "numerical"
        ):
            return None
        search = partial(exact_after, self.structure.matrices, copies=self.structure.copies, max_work=MAX_PROOF_WORK)
        return self.notes.compute("exactness before or after a period", search)

    @cached_property
    def slem(self) -> float | None:
        """The SLEM, if the period is one round and it is known accurately."""
        if self.rough_spectrum is not None:
            return None
        estimate = self.slem_estimate
        if estimate is None:
            return None if self.spectrum is None else self.spectrum.slem
        return estimate.value if estimate.is_accurate else None

    @cached_property
    def rough_spectrum(self) -> Spectrum | None:
        """The spectrum, if the period is one normal matrix and only wide bounds on its SLEM are known."""
        if self.structure.period != 1 or not self.structure.is_plain_averaging:
            return None
        result = self.notes.compute(SPECTRUM_SUBJECT, spectrum_from_norm, self.structure.matrices[0])
        if result is None or not is_slem_uncertain(result):
            return None
        self.notes.add_unknown(SLEM_SUBJECT, f"{result.reason}; the rates and rounds that follow from it are left out")
        return result

    @cached_property
    def slem_estimate(self) -> SlemEstimate | None:
        """The SLEM with its error, if the period is one matrix that is not normal."""
        if self.structure.period != 1:
            return None
        if self.has_long_run_rate:
            values = reversible_eigenvalues(self.structure.matrices) if self.structure.nodes <= DENSE_LIMIT else None
            if values is not None:
                return SlemEstimate(float(np.abs(values[1:]).max()), 0.0, values)
        elif self.spectrum is None or self.spectrum.normal or not self.structure.connected:
            return None
        estimate = estimate_slem(self.structure.matrices[0])
        if estimate.is_accurate:
            return estimate
        if estimate.determines_gap:
            self.notes.add(f"the SLEM and the spectral gap are known only to about four digits: {estimate.reason}")
        elif estimate.approximates_gap:
            self.notes.add(rough_gap_note(About(1 - estimate.value, estimate.error)))
        elif self.structure.is_plain_averaging:
            self.notes.add_unknown(
                SLEM_SUBJECT,
                f"{estimate.reason}; the spectral gap may be larger than the number shown, which is the mean rate of "
                f"the first rounds, at most until the worst error is {ERROR_REDUCTION_FACTOR} times smaller",
            )
        else:
            self.notes.add_unknown(PUSH_SUM_RATE_SUBJECT, estimate.reason)
        return estimate

    @cached_property
    def spectrum(self) -> Spectrum | None:
        """The SLEM and beta with their bounds, if the period is one round; otherwise None."""
        if len(self.structure.matrices) != 1:
            return None
        return self._spectrum_of_round(self.structure.matrices[0])

    def _spectrum_of_round(self, W: MixingMatrix) -> Spectrum | None:
        if not self.structure.is_plain_averaging:
            return None
        if self.structure.period == 1:
            return self.notes.compute(SPECTRUM_SUBJECT, spectrum, W)
        return self.notes.compute(SPECTRUM_SUBJECT, spectrum_from_norm, W)

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """The eigenvalues of the product of a period, if they are reliable."""
        if not self.structure.matrices or self.structure.nodes > DENSE_LIMIT:
            return None
        if not (self.structure.is_plain_averaging or is_one_sided(self.structure)):
            return None
        if self.exact_averaging:
            return (1.0, *[0.0] * (self.structure.nodes - 1))
        values = None
        if self.slem_estimate is not None:
            values = self.slem_estimate.eigenvalues
        elif self.structure.is_plain_averaging:
            values = eigenvalues(self.structure.matrices)
        if values is None:
            return None
        noise = IMAGINARY_TOLERANCE * np.abs(values[1:]).max(initial=0)
        return tuple(value if abs(value.imag) > noise else value.real for value in values.tolist())

    @cached_property
    def smallest_eigenvalue(self) -> float | None:
        """The smallest real part of an eigenvalue of W, if the period is one round with reliable eigenvalues."""
        if self.structure.period != 1 or self.structure.rule.name == "trees":
            return None
        if self.structure.is_plain_averaging and self.structure.symmetric:
            return self.notes.compute("the smallest eigenvalue", smallest_eigenvalue, self.structure.matrices[0])
        if self.eigenvalues is None:
            return None
        return min(value.real for value in self.eigenvalues)

    def of_round(self, t: int, counts: Counts) -> RoundRates:
        """Return the rates of one doubly stochastic round, given the messages of all rounds."""
        if not self.structure.is_plain_averaging or self.rough_spectrum is not None:
            return RoundRates()
        if self.structure.symmetric and self.structure.nonnegative and counts.pairs[t] < 2 * (self.structure.nodes - 1):
            return RoundRates(slem=1.0, gap=0.0, beta=1.0)  # too few links to connect the nodes
        W = self.structure.matrices[t]
        if len(self.structure.matrices) > MAX_LISTED_ROUNDS and self.structure.nodes <= MAX_NODES_FOR_DENSE_ARRAYS:
            return rates_by_dense_eigensolver(W)
        round_spectrum = self._spectrum_of_round(W)
        if round_spectrum is None:
            return RoundRates()
        return RoundRates(round_spectrum.slem, round_spectrum.gap, round_spectrum.beta)

    @cached_property
    def contraction(self) -> Contraction | None:
        """The norm of the product of a period, minus J."""
        if self.rough_spectrum is not None:
            return None
        if self.exact_averaging is not None and self.exact_averaging.norm is not None:
            return self.exact_averaging.norm  # a by-product of the proof
        if not (self.structure.matrices and self.structure.is_plain_averaging):
            return None
        contraction = contraction_of(self.structure.matrices)
        if contraction is None:
            self.notes.add("the contraction of the period is not known: computing its norm would take too long")
        return contraction

    @cached_property
    def contraction_per_round(self) -> float | None:
        """The geometric mean of the contraction, or the factor in the long run; see `has_long_run_rate`."""
        if self.has_long_run_rate:
            estimate = self.slem_estimate
            if estimate is not None:
                return estimate.value if estimate.approximates_gap else None
            return self.notes.compute(PUSH_SUM_RATE_SUBJECT, asymptotic_rate, self.structure.matrices)
        contraction = self.contraction
        if contraction is None:
            return None
        if self.exact_averaging:  # the root of a rounding error would be meaningless
            return contraction.value if self.structure.period == 1 else 0.0
        return contraction.per_round
