"""Everything that is known about a mixing schedule: each figure is computed when it is first read, or leaves a note."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from html import escape
from math import sqrt
from typing import Any, ParamSpec, TypeVar

import numpy as np
from scipy import sparse

from topokit.analysis.figures import FACTOR, FIGURES, as_json, key_figures, verdict
from topokit.convergence.acid import AcidConstants, acid_constants_of, effective_resistances, natural_rates
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging, simulated_rounds, worst_case_rounds
from topokit.convergence.expectation import Expectation, expectation_or_reason
from topokit.convergence.messages import DRAWN, busiest_messages, expected_rounds
from topokit.convergence.neighbours import EffectiveNeighbours, effective_neighbours
from topokit.convergence.perron import perron_vector
from topokit.convergence.proofs.numerical import run_contraction
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.convergence.transient import MixingTime, Transient, effective_mixing_time, transient_iterations
from topokit.errors import ConvergenceError, InputError, ScheduleError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.kinds import Cyclic, Kind
from topokit.kinds.faults import EXPECTED, check_connected, first_fault
from topokit.matrix import IntArray, MixingMatrix
from topokit.matrix.traffic import Traffic, traffic
from topokit.schedule.claims import averages, compute_claims
from topokit.spectral import DENSE_LIMIT, Spectrum, eigenvalues, fiedler_value, is_symmetric, spectrum
from topokit.spectral.periods import squared_symbols
from topokit.tables import to_html
from topokit.weights.optimal.recheck import Optimality

__all__ = ["Degree", "Report", "RoundReport"]

# Beyond these, what has no shortcut would take minutes.
MAX_PROOF_WORK = 2e10  # multiplications
MAX_NODES_SEARCH = 1000
MAX_SIMULATED_WORK = 5e9  # multiplications
SIMULATED_DIM = 64
IMAGINARY = 1e-12  # imaginary parts that are no more than this are 0
ROUNDING = 1e-13  # a norm of 1 is computed to about this

P = ParamSpec("P")
ValueT = TypeVar("ValueT")


@dataclass(frozen=True)
class Degree:
    """Number of peers, the node itself not counted: the largest over nodes and rounds, and the mean over both."""

    max: int
    mean: float


@dataclass(frozen=True)
class RoundReport:
    """One round of a period: its spectrum as in `Report`, its messages, and the most peers of a node."""

    slem: float | None
    spectral_gap: float | None
    beta: float | None
    messages: int
    max_in_degree: int
    max_out_degree: int


@dataclass(frozen=True)
class ResistanceSummary:
    """Effective resistances of a graph whose edges are resistors of 1, without the list of all edges.

    largest: bounds of the largest one of an edge; twice the same number where it is exact up to rounding
    mean: of the edges
    kirchhoff: sum over all pairs of nodes; None where the graph is too large
    method, sentence: how they were found, and how far they can be trusted
    """

    largest: tuple[float, float]
    mean: float | None
    kirchhoff: float | None
    method: str
    sentence: str

    @classmethod
    def of(cls, rule: Kind) -> ResistanceSummary:
        """Sum up the resistances of the graph of a schedule."""
        nodes, edges, _ = natural_rates(rule)
        found = effective_resistances(adjacency_of_edges(nodes, edges))
        low, high = found.largest
        if low == high:
            text = f"largest effective resistance of an edge {high:.6g}, exact ({found.method})"
        else:
            text = f"largest effective resistance of an edge from {low:.6g} to {high:.6g}, as the graph is large"
        mean = (nodes - 1) / len(edges)  # Foster's theorem
        return cls(found.largest, mean, found.kirchhoff, found.method, text)


class Report:
    """What `analyze` found out; None where a number does not exist or was left out, for a reason given in `notes`.

    Attributes
    ----------
    name, nodes, kind, copies, mixing, period, hash
        Those of the `Schedule`. A matrix has the period 1 and no hash.
    symmetric, doubly_stochastic, nonnegative, connected : bool or None
        Whether every round is (None where the draw decides); whether their union is strongly connected.
    optimality : Optimality or None
        What the certificate of optimal weights proves.
    seed : int
        Of the simulated consensus.
    """

    name: str = "matrix"
    nodes: int = 0
    kind: str = "cyclic"
    copies: int = 1
    mixing: str = "doubly-stochastic"
    period: int | None = None
    hash: str | None = None
    symmetric: bool | None = None
    doubly_stochastic: bool | None = None
    nonnegative: bool | None = None
    connected: bool = True
    optimality: Optimality | None = None
    seed: int = 0
    notes: tuple[str, ...] = ()

    _rule: Kind
    _cycle: Sequence[MixingMatrix] = ()  # the rounds of a period
    _drawn = False  # whether rounds are drawn at random
    _plain = False  # whether rounds are x <- W x with doubly stochastic W, which all rates are about
    _averages = False  # whether a period is plain, or averages the first of two copies

    def __init__(self, **figures: Any) -> None:
        vars(self).update(figures)

    @classmethod
    def of(cls, rule: Kind, **known: Any) -> Report:
        """Return a report on rounds that computes each figure when it is first read; `known` are given attributes."""
        r = cls(_rule=rule, nodes=rule.nodes, kind=rule.name, copies=rule.copies, mixing=rule.mixing, **known)
        if not isinstance(rule, Cyclic):
            claims = compute_claims(rule)
            vars(r).update({what: getattr(claims, what) for what in EXPECTED})
            r._drawn, r._plain = True, r.copies == 1 and r.mixing == "doubly-stochastic" and r.kind != "teleport"
            return r
        r._cycle, r.period = rule.rounds, rule.period
        vars(r).update({what: what not in r.faults for what in (*EXPECTED, "connected")})
        r._plain = r.copies == 1 and "doubly_stochastic" not in r.faults
        r._averages = r._plain or (r.copies == 2 and averages(rule))
        if not r._averages and r.mixing != "push-pull":
            r._note("some row or column does not sum to 1: rates of plain averaging do not apply")
        return r

    def figures(self) -> dict[str, Any]:
        """Compute all figures, and return them by name; `notes` are complete afterwards."""
        lazy = [name for name, member in vars(Report).items() if isinstance(member, cached_property)]
        found = {name: getattr(self, name) for name in (*Report.__annotations__, *lazy) if not name.startswith("_")}
        vars(self).pop("_flows", None)  # as large as the schedule, and no longer needed
        return found | {"notes": self.notes}

    def _note(self, text: str) -> None:
        if text not in self.notes:
            self.notes += (text,)

    def _attempt(self, what: str, find: Callable[P, ValueT], *values: P.args, **named: P.kwargs) -> ValueT | None:
        """Call a function, or note that `what` is not known."""
        try:
            return find(*values, **named)
        except ConvergenceError as error:
            self._note(f"{what} is not known: {error}")
            return None

    @cached_property
    def faults(self) -> Mapping[str, str]:
        """The first place at which ``symmetric``, ``doubly_stochastic``, ``nonnegative`` or ``connected`` fails."""
        found = {what: fault for what in EXPECTED if (fault := first_fault(self._cycle, what)) is not None}
        try:
            if self._cycle:
                check_connected(self._cycle, self.copies)
        except ScheduleError as error:
            found["connected"] = str(error)
        return found

    @cached_property
    def _spectra(self) -> list[Spectrum | None]:
        return [self._attempt("the spectrum of a round", spectrum, W) if self._plain else None for W in self._cycle]

    @cached_property
    def slem(self) -> float | None:
        """Spectral radius of W - J, for a period of one round; else see `rounds`."""
        return None if self.spectrum is None else self.spectrum.slem

    @cached_property
    def spectral_gap(self) -> float | None:
        """1 - SLEM."""
        return None if self.spectrum is None else self.spectrum.gap

    @cached_property
    def beta(self) -> float | None:
        """||W - J||_2, for a period of one round."""
        return None if self.spectrum is None else self.spectrum.beta

    @cached_property
    def spectrum(self) -> Spectrum | None:
        """SLEM and beta with their bounds."""
        found = self._spectra[0] if len(self._cycle) == 1 else None
        if found is not None and found.slem is None:
            self._note("the matrix is not normal: its eigenvalues cannot be computed reliably, so no SLEM")
        return found

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """Of the product of a period, if that is normal and has up to 1,000 nodes: the 1 first, then by modulus."""
        values = eigenvalues(self._cycle) if self._cycle and self._plain and self.nodes <= DENSE_LIMIT else None
        if values is None:
            return None
        return tuple(value if abs(value.imag) > IMAGINARY else value.real for value in values.tolist())

    @cached_property
    def fiedler_value(self) -> float | None:
        """Second smallest Laplacian eigenvalue of the union of all rounds' graphs, unweighted."""
        n = self.nodes
        if n < 2 or not self._cycle:
            return None
        target = np.concatenate([W.target[W.weight != 0] for W in self._cycle]) % n
        source = np.concatenate([W.source[W.weight != 0] for W in self._cycle]) % n
        support = sparse.csr_array((np.ones(target.size), (target, source)), shape=(n, n))
        return self._attempt("the Fiedler value", fiedler_value, sparse.csr_array(support + support.T))

    @cached_property
    def contraction(self) -> float | None:
        """||W^(tau-1) ... W^(0) - J||_2; of rounds drawn at random, the root of `expected_contraction`."""
        if self.expectation is not None:
            return sqrt(self.expectation.value)
        found = None if self.exact_averaging is None else self.exact_averaging.contraction
        if found is None and self._cycle and self._plain:
            found = run_contraction(self._cycle)
            if found is None:
                self._note("the contraction of the period is not known: its norm takes too long")
        return found

    @cached_property
    def contraction_per_round(self) -> float | None:
        """The tau-th root of the contraction."""
        if self.contraction is None or self.period is None:
            return self.contraction
        status = self.exact_averaging and self.exact_averaging.status
        if status == "proved":
            return 0.0
        if status == "numerical" and self.period > 1:
            return None  # the root of rounding noise means nothing
        return float(self.contraction ** (1 / self.period))

    @cached_property
    def gap_per_round(self) -> float | None:
        """1 - contraction per round: the spectral gap of one normal matrix."""
        if self.contraction_per_round is None:
            return None
        gap = 1 - self.contraction_per_round
        return 0.0 if abs(gap) < ROUNDING else gap

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """Whether the product of a period is J."""
        prove = partial(prove_exact_averaging, self._cycle, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self._attempt("exact averaging", prove) if self._averages else None

    @cached_property
    def exact_after(self) -> int | None:
        """Smallest number of rounds, from round 0 on, after which every node holds the average, proved."""
        if not self._averages or self.exact_averaging is None or self.exact_averaging.status == "numerical":
            return None
        search = partial(exact_after, self._cycle, copies=self.copies, max_work=MAX_PROOF_WORK)
        return self._attempt("exactness before or after a period", search)

    @cached_property
    def windows(self) -> Windows | None:
        """What a period does if it starts at another round than the first."""
        if len(self._cycle) < 2 or self.exact_averaging is None:
            return None
        return self._attempt("the worst start", worst_window, self._cycle, copies=self.copies)

    @cached_property
    def expectation(self) -> Expectation | None:
        """The expected contraction of rounds drawn at random, and how it was found."""
        found = expectation_or_reason(self._rule) if self._drawn else None
        if isinstance(found, str):
            self._note(f"the expected contraction {found}")
            return None
        return found

    @property
    def expected_contraction(self) -> float | None:
        """Factor of a random round on the expected squared distance from the mean."""
        return None if self.expectation is None else self.expectation.value

    @cached_property
    def effective_neighbours(self) -> EffectiveNeighbours | None:
        """How many nodes' gradient noise averages out at a node."""
        if not self._plain:
            return None
        try:
            return self._attempt("the effective number of neighbours", effective_neighbours, self._rule)
        except InputError:
            return None  # no stationary variance (negative weights), or too many pairs to be solved for

    @cached_property
    def mixing_time(self) -> MixingTime | None:
        """The effective mixing time, by which convergence bounds judge a schedule."""
        if not self._plain or self.contraction is None:
            return None
        what = "the effective mixing time"
        return self._attempt(what, effective_mixing_time, self._rule, contraction=self.contraction)

    @cached_property
    def transient(self) -> Transient | None:
        """Transient iterations, with all constants of the bound 1."""
        if self.kind == "pairwise" or self.mixing_time is None:
            return None  # the bound is about rounds, of which the events of pairwise averaging are none
        return transient_iterations(self.nodes, self.mixing_time.value)

    @cached_property
    def _one_graph(self) -> bool:
        """Whether there is one symmetric graph whose edges all have positive weights."""
        if len(self._cycle) != 1:
            return self._plain and self.kind == "pairwise"
        (W,) = self._cycle
        alone = self._plain and self.connected and self.nodes > 1 and is_symmetric(W)
        return alone and not (W.weight[W.target != W.source] < 0).any()

    @cached_property
    def resistance(self) -> ResistanceSummary | None:
        """Effective resistances, of one symmetric matrix or of pairwise averaging."""
        return self._attempt("the effective resistance", ResistanceSummary.of, self._rule) if self._one_graph else None

    @cached_property
    def acid(self) -> AcidConstants | None:
        """The constants of A²CiD², of one symmetric matrix or of pairwise averaging."""
        return self._attempt("the constants of A2CiD2", acid_constants_of, self._rule) if self._one_graph else None

    @cached_property
    def push_pull(self) -> PushPullProof | None:
        """After how many rounds the two parts of a push-pull schedule are exact."""
        return prove_push_pull(self._cycle) if self._cycle and self.mixing == "push-pull" else None

    @cached_property
    def perron(self) -> tuple[float, float] | None:
        """Of one column-stochastic matrix: smallest and largest of the weights that push-sum divides by in the end."""
        if self.mixing != "column-stochastic" or len(self._cycle) != 1 or not self.nonnegative:
            return None
        (W,) = self._cycle
        if not (W.weight[W.target == W.source] > 0).any():
            self._note("no node has a self-loop, so the weights of push-sum may not converge")
            return None
        weights = self._attempt("the Perron vector", perron_vector, W)
        return None if weights is None else (float(self.nodes * weights.min()), float(self.nodes * weights.max()))

    @cached_property
    def _flows(self) -> list[Traffic]:
        if self._drawn:
            self._note(f"peers and messages are those of rounds 0 to {DRAWN - 1}")
        return [traffic(W, self.copies) for W in (map(self._rule.round, range(DRAWN)) if self._drawn else self._cycle)]

    @cached_property
    def in_degree(self) -> Degree:
        """Peers that a node receives from; of random schedules, in the first 100 rounds."""
        return _degrees([flow.in_degree for flow in self._flows])

    @cached_property
    def out_degree(self) -> Degree:
        """Peers that a node sends to."""
        return _degrees([flow.out_degree for flow in self._flows])

    @cached_property
    def messages_per_period(self) -> int | None:
        """Point-to-point messages of all nodes."""
        return sum(flow.messages for flow in self._flows) if self._cycle else None

    @cached_property
    def messages_per_round(self) -> float:
        """Their mean over the period, or over the first 100 random rounds."""
        return float(np.mean([self._rule.messages(t) for t in range(self.period or DRAWN)]))

    @cached_property
    def messages_per_node_and_round(self) -> float:
        """That mean, divided by the number of nodes."""
        return self.messages_per_round / self.nodes

    @cached_property
    def messages_to_shrink(self) -> float | None:
        """Messages that the busiest node sends until every error has shrunk 1000 times; expected ones if random."""
        rounds = self.worst_case_rounds if self._averages else None
        if self._drawn and self.expectation is not None:
            rounds = expected_rounds(self.expectation.value, FACTOR)
        return None if rounds is None else busiest_messages(self._rule, rounds)

    @cached_property
    def worst_case_rounds(self) -> int | None:
        """Rounds that shrink every consensus error 1000 times."""
        if not self._averages:
            return None
        if self.copies > 1 and self.nodes > MAX_NODES_SEARCH:
            self._note(f"the worst case of two copies is not computed above {MAX_NODES_SEARCH} nodes")
            return None
        worst = self._attempt("the worst case", worst_case_rounds, self._cycle, FACTOR, copies=self.copies)
        if worst is None:
            self._note(f"no number of rounds that was tried shrinks every error {FACTOR} times")
        return worst

    @cached_property
    def simulated_rounds(self) -> int | None:
        """Rounds that shrink a random consensus error 1000 times."""
        if not (self._averages or self._drawn):
            return None
        if self.kind == "teleport":
            self._note("messages include hand-overs; consensus is simulated among the tokens of the first team")
        if self._cycle and self._too_long_to_simulate():
            self._note("consensus is not simulated: it would take too many rounds at this size")
            return None
        return simulated_rounds(self._rule, FACTOR, dim=SIMULATED_DIM, seed=self.seed)

    def _too_long_to_simulate(self) -> bool:
        """Without a shortcut by modes every round is computed; the worst case bounds how many there are."""
        worst, period = min(self.worst_case_rounds or 20_000, 20_000), len(self._cycle)
        if self.exact_averaging is not None and self.exact_averaging.status != "false":
            worst = min(worst, period)
        circulant = self._plain and squared_symbols(self._cycle) is not None
        if circulant or (period == 1 and self.symmetric and self.nodes <= DENSE_LIMIT):
            return False
        return worst * sum(W.nonzeros for W in self._cycle) / period * SIMULATED_DIM > MAX_SIMULATED_WORK

    @cached_property
    def rounds(self) -> tuple[RoundReport, ...]:
        """The rounds of the period; empty where rounds are drawn at random."""
        return tuple(map(_round_report, self._flows, self._spectra))

    @cached_property
    def more(self) -> dict[str, Any]:
        """The figures that entries of `topokit.analysis.figures` measure themselves, by their labels."""
        return {figure.label: figure.measure(self._rule) for figure in FIGURES if figure.measure is not None}

    def to_dict(self) -> dict[str, Any]:
        """Return the report as JSON values; the keys are stable.

        Returns
        -------
        dict
            The attributes of `Report` under their names, except: ``rounds_to_shrink`` holds ``factor`` (1000),
            ``worst_case``, ``simulated`` and ``seed``; ``messages`` holds ``per_period``, ``per_round``,
            ``per_node_and_round`` and ``to_shrink``; ``exact_averaging`` holds ``status`` ("proved", "numerical" or
            "false"), ``rounds``, ``sentence``, ``witness`` (None, or ``target``, ``source``, ``value`` and
            ``expected``, exact values as text such as "1/8") and ``closed_form``; ``spectrum`` holds ``method``,
            ``lower``, ``upper``, ``failure``, ``how_lower``, ``how_upper``, ``ends`` and ``sentence``; ``resistance``
            holds ``largest`` (two bounds), ``mean``, ``kirchhoff``, ``method`` and ``sentence``; the expectation is
            ``expected_contraction``, with ``expectation_method``, ``expectation_interval`` and
            ``expectation_confidence``. Complex ``eigenvalues`` are lists of two numbers, real and imaginary part.
            Infinity is None.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> analyze(design("hypercube", 16)).to_dict()["rounds_to_shrink"]
        {'factor': 1000, 'worst_case': 14, 'simulated': 13, 'seed': 0}
        """
        return as_json(self.figures())

    def __str__(self) -> str:
        return "\n".join([self.name, *(f"  {label:<24}{text}" for label, text in self.lines())])

    __repr__ = __str__

    def __eq__(self, other: object) -> bool:
        return self.figures() == other.figures() if isinstance(other, Report) else NotImplemented

    def _repr_html_(self) -> str:
        return f"<p>{escape(verdict(self))}</p>{to_html(['', self.name], list(key_figures(self).items()))}"

    def lines(self) -> list[tuple[str, str]]:
        """Return what there is to say in words: pairs of a label and a text, notes last.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> dict(analyze(design("hypercube", 16)).lines())["spectral gap"]
        '0.4 (SLEM 0.6, beta 0.6)'
        """
        said = ((figure.label, figure.say(self)) for figure in FIGURES if figure.say is not None)
        return [(label, text) for label, text in said if text] + [("note", note) for note in self.notes]


def _degrees(degrees: Sequence[IntArray]) -> Degree:
    return Degree(max(int(d.max()) for d in degrees), float(np.mean([d.mean() for d in degrees])))


def _round_report(flow: Traffic, found: Spectrum | None) -> RoundReport:
    slem, gap, beta = (None, None, None) if found is None else (found.slem, found.gap, found.beta)
    return RoundReport(slem, gap, beta, flow.messages, int(flow.in_degree.max()), int(flow.out_degree.max()))
