"""The first half of a report: the structure of the rounds, and how fast they converge."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from math import ceil, sqrt
from typing import Any, ParamSpec, Self, TypeVar

import numpy as np

from topokit.analysis.figures import FACTOR, Column, figure
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging, worst_case_rounds
from topokit.convergence.expectation import Expectation, expectation_or_reason
from topokit.convergence.messages import DRAWN
from topokit.convergence.perron import perron_vector
from topokit.convergence.proofs.numerical import run_contraction
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.convergence.push_sum import asymptotic_rate, dense_product, rounds_to_agree
from topokit.convergence.sustained import sustained_contraction
from topokit.errors import ConvergenceError, GraphError, ScheduleError, count, factor
from topokit.kinds import Cyclic, Kind
from topokit.kinds.faults import EXPECTED, check_connected, first_fault
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.matrix.traffic import Traffic
from topokit.schedule.claims import averages, compute_claims
from topokit.spectral import DENSE_LIMIT, Spectrum, eigenvalues, is_normal, period_product, spectrum
from topokit.spectral.periods import contraction_over, squared_symbols
from topokit.weights.optimal.recheck import Optimality

MAX_PROOF_WORK = 2e10  # limit on the multiplications of a proof; more would take minutes
MAX_NODES_SEARCH = 1000  # limit for the worst case of two copies, which has no shortcut
IMAGINARY = 1e-12  # imaginary parts up to this size are treated as 0
ROUNDING = 1e-13  # approximate rounding error of a computed norm near 1
CLOSE = 1e-5  # bounds that are closer than this, relative to the spectral gap, are not printed
LISTED = 8  # maximum number of rounds whose values are printed one by one
LOWER_BOUND = f"the spectral gap may be larger: following the error until it is {FACTOR} times smaller takes too long"

P = ParamSpec("P")
ValueT = TypeVar("ValueT")


@dataclass(frozen=True)
class Degree:
    """Number of peers of a node, excluding itself: the maximum and the mean over all nodes and rounds."""

    max: int
    mean: float


@dataclass(frozen=True)
class RoundReport:
    """One round of a period: its spectrum as in `Report`, its number of messages, and its maximum degrees."""

    slem: float | None
    spectral_gap: float | None
    beta: float | None
    messages: int
    max_in_degree: int
    max_out_degree: int


class Rates:
    """The metrics of a `Report` that concern the structure of the rounds and their convergence."""

    # The inputs of the metrics. `Report` documents them and defines their defaults.
    nodes: int
    kind: str
    copies: int
    mixing: str
    period: int | None
    symmetric: bool | None
    doubly_stochastic: bool | None
    nonnegative: bool | None
    connected: bool
    optimality: Optimality | None
    seed: int
    notes: tuple[str, ...]

    _rule: Kind
    _cycle: Sequence[MixingMatrix] = ()  # the rounds of a period
    _random = False  # whether rounds are random
    _plain = False  # whether rounds are x <- W x with doubly stochastic W, as all convergence rates assume
    _averages = False  # whether the period is `_plain`, or has two copies per node and averages the first

    @classmethod
    def of(cls, rule: Kind, **known: Any) -> Self:
        """Create a lazy report for a rule, which computes each metric on first access.

        Keyword arguments set attributes of the report directly.
        """
        r = object.__new__(cls)
        vars(r).update(known, _rule=rule, nodes=rule.nodes, kind=rule.name, copies=rule.copies, mixing=rule.mixing)
        if not isinstance(rule, Cyclic):
            claims = compute_claims(rule)
            plain = r.mixing == "doubly-stochastic" and r.kind != "teleport"
            vars(r).update({what: getattr(claims, what) for what in EXPECTED}, _random=True, _plain=plain)
            return r
        vars(r).update(_cycle=rule.rounds, period=rule.period)
        vars(r).update({what: what not in r.faults for what in (*EXPECTED, "connected")})
        plain = r.copies == 1 and r.doubly_stochastic is True
        vars(r).update(_plain=plain, _averages=plain or (r.copies == 2 and averages(rule)))
        if not r._averages and not r._one_sided and r.mixing != "push-pull":
            r._note("a row or column does not sum to 1, so the convergence rates of plain averaging do not apply")
        elif r._one_sided and r.mixing == "row-stochastic":
            r._note("the columns do not sum to 1, so the nodes agree on a weighted mean, and not on the mean")
        return r

    @property
    def _one_sided(self) -> bool:
        """Whether the weights of a period are nonnegative, and only their columns or only their rows sum to 1."""
        declared = self.copies == 1 and self.mixing in ("column-stochastic", "row-stochastic")
        return bool(declared and self.period and self.nonnegative and not self.doubly_stochastic)

    def _note(self, text: str) -> None:
        if text not in self.notes:
            vars(self)["notes"] = (*self.notes, text)

    def _attempt(self, what: str, find: Callable[P, ValueT], *values: P.args, **named: P.kwargs) -> ValueT | None:
        """Call `find`. If it raises `ConvergenceError`, add a note that `what` is not known, and return None."""
        try:
            return find(*values, **named)
        except ConvergenceError as error:
            self._note(f"{what} is not known: {error}")
            return None

    @property
    @figure("nodes")
    def _nodes_text(self) -> str:
        """Number n of workers that mix their parameters."""
        return str(self.nodes)

    @cached_property
    def faults(self) -> Mapping[str, str]:
        """A description of the first violation of each property that does not hold, by the property's name.

        The properties are ``symmetric``, ``doubly_stochastic``, ``nonnegative`` and ``connected``.
        """
        found = {what: fault for what in EXPECTED if (fault := first_fault(self._cycle, what)) is not None}
        try:
            if self._cycle:
                check_connected(self._cycle, self.copies)
        except ScheduleError as error:
            found["connected"] = str(error)
        return found

    @property
    @figure("weights", Column("symmetric", "symmetric", "symmetric", last=True))
    def _weights_text(self) -> str:
        """W[i, j] is the weight that node i gives to the value from node j. Symmetric means W[i, j] = W[j, i].

        Doubly stochastic means that all rows and columns of W sum to one, so mixing preserves the average of the nodes.
        """
        sums = self.doubly_stochastic if self.mixing == "doubly-stochastic" else True
        facts = {self.mixing.replace("-stochastic", " stochastic"): sums, "nonnegative": self.nonnegative}
        facts |= {"symmetric": self.symmetric, "connected": None if self.connected else False}
        return ", ".join(what if holds else f"not {what}" for what, holds in facts.items() if holds is not None)

    @property
    @figure("copies")
    def _copies_text(self) -> str | None:
        """Number of state vectors that every node keeps and mixes. The first one holds the result."""
        return f"{self.copies} states per node" if self.copies > 1 else None

    @cached_property
    def _flows(self) -> list[Traffic]:
        if self._random:
            self._note(f"peers and messages are counted in rounds 0 to {DRAWN - 1}")
        return [self._rule.traffic(t) for t in range(self.period or DRAWN)]

    @cached_property
    def in_degree(self) -> Degree:
        """Number of peers that a node receives from. Random schedules are measured on their first 100 rounds."""
        return _degrees([flow.in_degree for flow in self._flows])

    @cached_property
    def out_degree(self) -> Degree:
        """Number of peers that a node sends to."""
        return _degrees([flow.out_degree for flow in self._flows])

    @property
    @figure("peers per node", Column("max_degree", "degree", "degree", "out_degree.max"))
    def _peers_text(self) -> str:
        """Largest in-degree and out-degree in a round, without self-loops."""
        return f"at most {_most(self.in_degree)} in, {_most(self.out_degree)} out"

    @property
    @figure("period", Column("period", "period", r"$\tau$"))
    def _period_text(self) -> str | None:
        """Number τ of rounds after which the schedule repeats."""
        return None if self.period is None else count(self.period, "round")

    @property
    @figure("rounds")
    def _kind_text(self) -> str | None:
        """Rounds are sampled from a seed that all nodes share."""
        return f"random ({self.kind})" if self.period is None else None

    @cached_property
    def _spectra(self) -> list[Spectrum | None]:
        return [self._attempt("the spectrum of a round", spectrum, W) if self._plain else None for W in self._cycle]

    @cached_property
    def slem(self) -> float | None:
        """Spectral radius of W - J, if the period is one round. For longer periods, see `rounds`."""
        return None if self.spectrum is None else self.spectrum.slem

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
        found = self._spectra[0] if len(self._cycle) == 1 else None
        if found is not None and found.slem is None:
            self._note(
                "the SLEM is not reported: the matrix is not normal, so its eigenvalues cannot be computed reliably"
            )
        return found

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """The eigenvalues of the product of a period, starting with 1.

        None if the product is not normal, or if there are more than 1,000 nodes.
        """
        values = eigenvalues(self._cycle) if self._cycle and self._plain and self.nodes <= DENSE_LIMIT else None
        if values is None:
            return None
        return tuple(value if abs(value.imag) > IMAGINARY else value.real for value in values.tolist())

    @property
    def _eigenvalues_text(self) -> str | None:
        return None if self.eigenvalues is None else " ".join(str(value).strip("()") for value in self.eigenvalues)

    @property
    @figure("spectral gap", Column("gap_per_round", "gap/round", "gap", title="spectral gap per round"))
    def _gap_text(self) -> str | None:
        """The fraction of the consensus error that a round removes in the worst case: 0 never mixes, and 1 is exact.

        For one symmetric matrix W, it is 1 - SLEM, where the SLEM is the second largest eigenvalue modulus of W.
        """
        if (gap := self.gap_per_round) is None:
            return None
        if self.slem is not None and self.beta is not None:
            return f"{gap:.4g} (SLEM {factor(self.slem)}, beta {factor(self.beta)})"
        if self._one_sided:
            return f"{gap:.4g} per round, in the long run"
        if gap > 1 - (self.contraction_per_round or 0) + CLOSE and LOWER_BOUND not in self.notes:
            return f"{gap:.4g} per round, on average until the error is {FACTOR} times smaller"
        return f"{gap:.4g} per round, in expectation" if self._random else f"{gap:.4g} per round"

    @property
    @figure("beta")
    def _beta_text(self) -> str | None:
        """||W - J||, the worst-case factor by which one round multiplies the consensus error."""
        if self.beta is None or self.slem is not None:
            return None
        return f"{factor(self.beta)} (not normal: no reliable SLEM)"

    @cached_property
    def rounds(self) -> tuple[RoundReport, ...]:
        """The metrics of each round of the period. Empty for random schedules."""
        return tuple(map(_round_report, self._flows, self._spectra, map(self._rule.messages, range(self.period or 0))))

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
        found = None if self.exact_averaging is None else self.exact_averaging.contraction
        if found is None and self._cycle and self._plain:
            found = run_contraction(self._cycle)
            if found is None:
                self._note("the contraction of the period is not known: computing its norm would take too long")
        return found

    @cached_property
    def contraction_per_round(self) -> float | None:
        """The geometric mean of the contraction per round, ``contraction ** (1 / period)``.

        If only the columns or only the rows sum to 1, it is the factor in the long run, ``|lambda_2| ** (1 / period)``.
        """
        if self._one_sided:
            return self._attempt("the rate", asymptotic_rate, self._cycle)
        if self.contraction is None or self.period is None:
            return self.contraction
        status = None if self.exact_averaging is None else self.exact_averaging.status
        if status == "proved" or (status == "numerical" and self.period > 1):
            return 0.0  # the root of a rounding error would be meaningless
        return float(self.contraction ** (1 / self.period))

    @cached_property
    def worst_case_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold in the worst case."""
        if self._one_sided:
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

    @cached_property
    def gap_per_round(self) -> float | None:
        """The spectral gap, 1 - ||W^(T-1) ... W^(0) - J||_2^(1/T). Every command and plot shows this number.

        T covers the whole periods that reduce the error 1000-fold. If the product of a period is normal, any number of
        periods gives the same gap. Random rounds, two copies and push-sum have 1 - `contraction_per_round`.
        """
        if self.spectrum is not None and self.spectrum.gap is not None:
            gap = self.spectrum.gap  # more accurate than a subtraction, if it is small
        elif (rate := self._sustained_rate()) is not None:
            gap = 1 - rate
        else:
            return None
        return float(round(gap)) if abs(gap - round(gap)) < ROUNDING else gap

    def _sustained_rate(self) -> float | None:
        """Return the contraction per round over the periods that reduce the error 1000-fold."""
        rounds, rate = self._cycle, self.contraction_per_round
        if rate == 0 or not (rounds and self._plain) or squared_symbols(rounds) is not None:
            return rate
        if self.nodes > DENSE_LIMIT:
            found = self._attempt("the contraction of several periods", sustained_contraction, rounds, FACTOR)
            if found is None or not found[1]:
                self._note(LOWER_BOUND)
            return rate if found is None else found[0]
        if is_normal(product := period_product(rounds)) or self.worst_case_rounds is None:
            return rate
        return float(contraction_over(product, ceil(self.worst_case_rounds / len(rounds))) ** (1 / len(rounds)))

    @property
    @figure("contraction", Column("contraction", "contraction", "contraction"))
    def _contraction_text(self) -> str | None:
        """Worst-case factor by which the consensus error is multiplied: 0 means exact averaging, 1 means no progress.

        Per period, it is the norm ||W(τ-1) ... W(0) - J||. Per round, it is the τ-th root of that norm.
        """
        if self.period is None or self.contraction is None or self.contraction_per_round is None:
            return None
        per_period = "" if self.period == 1 else f"{factor(self.contraction)} per period, "
        return f"{per_period}{factor(self.contraction_per_round)} per round"

    @cached_property
    @figure("expected contraction")
    def expectation(self) -> Expectation | None:
        """Largest eigenvalue of E[WᵀW] - J.

        A random round multiplies the expected squared consensus error by at most this factor.
        """
        found = expectation_or_reason(self._rule) if self._random else None
        if isinstance(found, str):
            self._note(f"the expected contraction {found}")
            return None
        return found

    @property
    def expected_contraction(self) -> float | None:
        """Worst-case factor by which a random round multiplies the expected squared consensus error."""
        return None if self.expectation is None else self.expectation.value

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """The result of checking whether one period averages exactly, that is, whether its product is J."""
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
        return proof.sentence()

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
        W = self._cycle[0] if self.period == 1 else MixingMatrix.from_matrix(dense_product(self._cycle))
        if not (W.weight[W.target == W.source] > 0).any():
            self._note("no node has a self-loop, so the push-sum weights may not converge")
            return None
        try:
            return perron_vector(W)
        except GraphError:  # rounds without self weights can be connected although their product is not
            self._note("the product of the period is not connected, so some push-sum weights may vanish")
            return None


def _degrees(degrees: Sequence[IntArray]) -> Degree:
    return Degree(max(int(d.max()) for d in degrees), float(np.mean([d.mean() for d in degrees])))


def _most(degree: Degree) -> str:
    return str(degree.max) if degree.mean == degree.max else f"{degree.max} (mean {degree.mean:.4g})"


def _round_report(flow: Traffic, found: Spectrum | None, messages: int) -> RoundReport:
    slem, gap, beta = (None, None, None) if found is None else (found.slem, found.gap, found.beta)
    return RoundReport(slem, gap, beta, messages, int(flow.in_degree.max()), int(flow.out_degree.max()))
