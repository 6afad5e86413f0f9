"""How each figure of a schedule is found: each may be too expensive, or fail to converge, and then leaves a note."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any, ParamSpec, TypeVar

import numpy as np
from scipy import sparse

from topokit.analysis.figures import FACTOR, FIGURES, contraction_of
from topokit.analysis.report import Degree, Report, ResistanceSummary, RoundReport
from topokit.convergence.acid import AcidConstants, acid_constants_of, effective_resistances, natural_rates
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging, simulated_rounds, worst_case_rounds
from topokit.convergence.expectation import Expectation, expected_contraction, why_not
from topokit.convergence.messages import busiest_messages, expected_rounds
from topokit.convergence.neighbours import EffectiveNeighbours, effective_neighbours
from topokit.convergence.perron import perron_vector
from topokit.convergence.proofs.numerical import run_contraction
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.convergence.transient import MixingTime, Transient, effective_mixing_time, transient_iterations
from topokit.errors import ConvergenceError, InputError, ScheduleError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.kinds import Cyclic, Kind, Pairwise, Teleport
from topokit.kinds.faults import EXPECTED, check_connected, first_fault
from topokit.matrix import IntArray, MixingMatrix
from topokit.matrix.traffic import Traffic, traffic
from topokit.network.messages import DRAWN
from topokit.schedule.claims import averages, compute_claims
from topokit.spectral import DENSE_LIMIT, Spectrum, eigenvalues, fiedler_value, is_symmetric, spectrum
from topokit.spectral.periods import squared_symbols

# Beyond these, what has no shortcut would take minutes.
MAX_PROOF_WORK = 2e10  # multiplications
MAX_NODES_SEARCH = 1000
MAX_SIMULATED_WORK = 5e9  # multiplications
SIMULATED_DIM = 64
IMAGINARY = 1e-12  # imaginary parts that are no more than this are 0
ROUNDING = 1e-13  # a norm of 1 is computed to about this

P = ParamSpec("P")
ValueT = TypeVar("ValueT")


def measure(rule: Kind, seed: int = 0) -> Measurements:
    """Return what measures a schedule."""
    return OfPeriod(rule, seed) if isinstance(rule, Cyclic) else OfDraws(rule, seed)


class Measurements:
    """The figures of a schedule under their names in `Report`, each computed when it is first read.

    rule: how the rounds come about
    seed: of the simulated consensus
    plain: whether rounds are x <- W x with doubly stochastic W, which all rates are about
    """

    plain: bool

    def __init__(self, rule: Kind, seed: int) -> None:
        self.rule, self.seed = rule, seed
        self.nodes, self.kind, self.copies, self.mixing = rule.nodes, rule.name, rule.copies, rule.mixing
        self._notes: list[str] = []

    def __getattr__(self, name: str) -> Any:
        """Return what `Report` has for a figure that schedules of this kind do not have."""
        if hasattr(type(self), name):  # whose own AttributeError brought us here
            raise AttributeError(f"{name} cannot be measured")
        return getattr(Report, name)

    @property
    def notes(self) -> tuple[str, ...]:
        """What was left out so far, and why."""
        return tuple(dict.fromkeys(self._notes))

    @cached_property
    def more(self) -> dict[str, Any]:
        return {figure.label: figure.measure(self) for figure in FIGURES if figure.measure is not None}

    def attempt(self, what: str, find: Callable[P, ValueT], *values: P.args, **named: P.kwargs) -> ValueT | None:
        """Call a function, or note that `what` is not known."""
        try:
            return find(*values, **named)
        except ConvergenceError as error:
            self._notes.append(f"{what} is not known: {error}")
            return None

    def _sample(self) -> Sequence[MixingMatrix]:
        """Return the rounds that peers and messages are counted in."""
        self._notes.append(f"peers and messages are those of rounds 0 to {DRAWN - 1}")
        return [self.rule.round(t) for t in range(DRAWN)]

    @cached_property
    def _flows(self) -> list[Traffic]:
        return [traffic(W, self.copies) for W in self._sample()]

    @property
    def in_degree(self) -> Degree:
        return _degrees([flow.in_degree for flow in self._flows])

    @property
    def out_degree(self) -> Degree:
        return _degrees([flow.out_degree for flow in self._flows])

    @property
    def messages_per_node_and_round(self) -> float:
        return float(self.messages_per_round / self.nodes)

    # What the rounds are worth in training

    @cached_property
    def effective_neighbours(self) -> EffectiveNeighbours | None:
        try:
            return (
                self.attempt("the effective number of neighbours", effective_neighbours, self.rule)
                if self.plain
                else None
            )
        except InputError:
            return None  # no stationary variance (negative weights), or too many pairs to be solved for

    @cached_property
    def mixing_time(self) -> MixingTime | None:
        contraction = contraction_of(self)
        if not self.plain or contraction is None:
            return None
        return self.attempt("the effective mixing time", effective_mixing_time, self.rule, contraction=contraction)

    @cached_property
    def transient(self) -> Transient | None:
        if isinstance(self.rule, Pairwise) or self.mixing_time is None:
            return None  # the bound is about rounds, of which the events of pairwise averaging are none
        return transient_iterations(self.nodes, self.mixing_time.value)

    # What the graph is like, where it is always the same

    @cached_property
    def _one_graph(self) -> bool:
        """Whether there is one symmetric graph whose edges all have positive weights."""
        if not isinstance(self.rule, Cyclic):
            return self.plain and isinstance(self.rule, Pairwise)
        W = self.rule.rounds[0]
        alone = self.plain and self.connected and self.rule.period == 1 and self.nodes > 1 and is_symmetric(W)
        return alone and not (W.weight[W.target != W.source] < 0).any()

    @cached_property
    def resistance(self) -> ResistanceSummary | None:
        def found() -> ResistanceSummary:
            nodes, edges, _ = natural_rates(self.rule)
            graph = adjacency_of_edges(nodes, edges)
            return ResistanceSummary.of(effective_resistances(graph), nodes, len(edges))

        return self.attempt("the effective resistance", found) if self._one_graph else None

    @cached_property
    def acid(self) -> AcidConstants | None:
        return self.attempt("the constants of A2CiD2", acid_constants_of, self.rule) if self._one_graph else None


class OfPeriod(Measurements):
    """The figures of rounds that repeat; rates are those of doubly stochastic rounds, or of the first of two copies."""

    rule: Cyclic

    def __init__(self, rule: Cyclic, seed: int = 0) -> None:
        super().__init__(rule, seed)
        self.period = rule.period
        self.faults = dict(_faults(rule))
        for what in (*EXPECTED, "connected"):
            setattr(self, what, what not in self.faults)
        self.plain = self.copies == 1 and "doubly_stochastic" not in self.faults
        self.averages = self.plain or (self.copies == 2 and averages(rule))
        if not self.averages and self.mixing != "push-pull":
            self._notes.append("some row or column does not sum to 1: rates of plain averaging do not apply")

    @cached_property
    def _spectra(self) -> list[Spectrum | None]:
        return [self.attempt("the spectrum of a round", spectrum, W) if self.plain else None for W in self.rule.rounds]

    @cached_property
    def spectrum(self) -> Spectrum | None:
        found = self._spectra[0] if self.period == 1 else None
        if found is not None and found.slem is None:
            self._notes.append("the matrix is not normal: its eigenvalues cannot be computed reliably, so no SLEM")
        return found

    @property
    def slem(self) -> float | None:
        return None if self.spectrum is None else self.spectrum.slem

    @property
    def spectral_gap(self) -> float | None:
        return None if self.spectrum is None else self.spectrum.gap

    @property
    def beta(self) -> float | None:
        return None if self.spectrum is None else self.spectrum.beta

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """Those of a period, where they are known up to rounding."""
        values = eigenvalues(self.rule.rounds) if self.plain and self.nodes <= DENSE_LIMIT else None
        if values is None:
            return None
        return tuple(value if abs(value.imag) > IMAGINARY else value.real for value in values.tolist())

    @cached_property
    def fiedler_value(self) -> float | None:
        """Of the union of the communication graphs."""
        if self.nodes < 2:
            return None
        n, rounds = self.nodes, self.rule.rounds
        target = np.concatenate([W.target[W.weight != 0] for W in rounds]) % n
        source = np.concatenate([W.source[W.weight != 0] for W in rounds]) % n
        support = sparse.csr_array((np.ones(target.size), (target, source)), shape=(n, n))
        return self.attempt("the Fiedler value", fiedler_value, sparse.csr_array(support + support.T))

    @cached_property
    def contraction(self) -> float | None:
        if not self.averages:
            return None
        proof = self.exact_averaging
        found = None if proof is None else proof.contraction
        if found is None and self.plain:
            found = run_contraction(self.rule.rounds)
            if found is None:
                self._notes.append("the contraction of the period is not known: its norm takes too long")
        return found

    @cached_property
    def contraction_per_round(self) -> float | None:
        if self.contraction is None:
            return None
        status = self.exact_averaging and self.exact_averaging.status
        if status == "proved":
            return 0.0
        if status == "numerical" and self.period > 1:
            return None  # the root of rounding noise means nothing
        return float(self.contraction ** (1 / self.period))

    @cached_property
    def gap_per_round(self) -> float | None:
        if self.contraction_per_round is None:
            return None
        gap = 1 - self.contraction_per_round
        return 0.0 if abs(gap) < ROUNDING else gap

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        if not self.averages:
            return None
        prove = partial(prove_exact_averaging, self.rule.rounds, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self.attempt("exact averaging", prove)

    @cached_property
    def exact_after(self) -> int | None:
        if self.exact_averaging is None or self.exact_averaging.status == "numerical":
            return None
        search = partial(exact_after, self.rule.rounds, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self.attempt("exactness before or after a period", search)

    @cached_property
    def windows(self) -> Windows | None:
        if self.exact_averaging is None or self.period == 1:
            return None
        return self.attempt("the worst start", worst_window, self.rule.rounds, copies=self.copies)

    @cached_property
    def push_pull(self) -> PushPullProof | None:
        return prove_push_pull(self.rule.rounds) if self.mixing == "push-pull" else None

    @cached_property
    def perron(self) -> tuple[float, float] | None:
        """The range of the weights that push-sum divides by in the end."""
        if self.mixing != "column-stochastic" or self.period > 1 or "nonnegative" in self.faults:
            return None
        W = self.rule.rounds[0]
        if not (W.weight[W.target == W.source] > 0).any():
            self._notes.append("no node keeps a part of its value, so that the weights of push-sum may never settle")
            return None
        weights = self.attempt("the Perron vector", perron_vector, W)
        return None if weights is None else (float(self.nodes * weights.min()), float(self.nodes * weights.max()))

    def _sample(self) -> Sequence[MixingMatrix]:
        return self.rule.rounds

    @property
    def messages_per_period(self) -> int:
        return sum(flow.messages for flow in self._flows)

    @property
    def messages_per_round(self) -> float:
        return self.messages_per_period / self.period

    @property
    def messages_to_shrink(self) -> float | None:
        return None if self.worst_case_rounds is None else busiest_messages(self.rule, self.worst_case_rounds)

    @cached_property
    def worst_case_rounds(self) -> int | None:
        if not self.averages:
            return None
        if self.copies > 1 and self.nodes > MAX_NODES_SEARCH:
            self._notes.append(f"the worst case of two copies is not computed above {MAX_NODES_SEARCH} nodes")
            return None
        worst = self.attempt("the worst case", worst_case_rounds, self.rule.rounds, FACTOR, copies=self.copies)
        if worst is None:
            self._notes.append(f"no number of rounds that was tried shrinks every error {FACTOR} times")
        return worst

    @cached_property
    def simulated_rounds(self) -> int | None:
        """Rounds that shrink a random start, where the worst case does not say that there are too many."""
        if not self.averages:
            return None
        # Without a shortcut by modes every round is computed; the worst case bounds how many there are.
        worst, rounds = self.worst_case_rounds, self.rule.rounds
        if self.exact_averaging is not None and self.exact_averaging.status != "false":
            worst = min(worst or self.period, self.period)
        one_symmetric = self.period == 1 and "symmetric" not in self.faults
        shortcut = (self.plain and squared_symbols(rounds) is not None) or (one_symmetric and self.nodes <= 1000)
        entries = sum(W.nonzeros for W in rounds) / len(rounds)
        if not shortcut and min(worst or 20_000, 20_000) * entries * SIMULATED_DIM > MAX_SIMULATED_WORK:
            self._notes.append("consensus is not simulated: it would take too many rounds at this size")
            return None
        return simulated_rounds(self.rule, FACTOR, dim=SIMULATED_DIM, seed=self.seed)

    @cached_property
    def rounds(self) -> tuple[RoundReport, ...]:
        def report(flow: Traffic, found: Spectrum | None) -> RoundReport:
            slem, gap, beta = (None, None, None) if found is None else (found.slem, found.gap, found.beta)
            return RoundReport(slem, gap, beta, flow.messages, int(flow.in_degree.max()), int(flow.out_degree.max()))

        return tuple(map(report, self._flows, self._spectra))


class OfDraws(Measurements):
    """The figures of rounds drawn at random: by their rules where these say it, else by the first rounds."""

    def __init__(self, rule: Kind, seed: int = 0) -> None:
        super().__init__(rule, seed)
        claims = compute_claims(rule)
        self.symmetric, self.doubly_stochastic = claims.symmetric, claims.doubly_stochastic
        self.nonnegative, self.connected, self.faults = claims.nonnegative, True, dict[str, str]()
        self.plain = rule.copies == 1 and rule.mixing == "doubly-stochastic" and not isinstance(rule, Teleport)

    @cached_property
    def expectation(self) -> Expectation | None:
        found = expected_contraction(self.rule)
        if found is None:
            self._notes.append(f"the expected contraction {why_not(self.rule)}")
        return found

    @cached_property
    def messages_per_round(self) -> float:
        return float(np.mean([self.rule.messages(t) for t in range(DRAWN)]))

    @property
    def messages_to_shrink(self) -> float | None:
        rounds = None if self.expectation is None else expected_rounds(self.expectation.value, FACTOR)
        return None if rounds is None else busiest_messages(self.rule, rounds)

    @cached_property
    def simulated_rounds(self) -> int | None:
        if isinstance(self.rule, Teleport):
            self._notes.append("messages include hand-overs; consensus is simulated among the tokens of the first team")
        return simulated_rounds(self.rule, FACTOR, seed=self.seed)


def _degrees(degrees: Sequence[IntArray]) -> Degree:
    return Degree(max(int(d.max()) for d in degrees), float(np.mean([d.mean() for d in degrees])))


def _faults(rule: Cyclic) -> Iterator[tuple[str, str]]:
    """Yield the first place at which each property fails, for those that do."""
    for what in EXPECTED:
        if (fault := first_fault(rule.rounds, what)) is not None:
            yield what, fault
    try:
        check_connected(rule.rounds, rule.copies)
    except ScheduleError as error:
        yield "connected", str(error)
