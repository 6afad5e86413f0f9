"""The values in a report, without its text. `Report` documents them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, TypeAlias

import topokit
from topokit.analysis.bottleneck import Bottleneck
from topokit.analysis.metrics import Metrics
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.pairwise import qualified, shown_gap_per_step
from topokit.analysis.rates import RoundReport, qualify_gap
from topokit.analysis.structure import Degree
from topokit.analysis.timeline import Timeline
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.acid import AcidConstants, Resistances
from topokit.convergence.averaging import AveragingProof
from topokit.convergence.expectation import Expectation
from topokit.convergence.failures import UnderFailures
from topokit.convergence.messages import expected_rounds
from topokit.convergence.neighbours import EffectiveNeighbours
from topokit.convergence.pairwise.agreement import PairwiseAgreement
from topokit.convergence.proofs.push_pull import PushPullProof
from topokit.convergence.proofs.windows import Windows
from topokit.convergence.transient import MixingTime, Transient
from topokit.skew import DataDisagreement
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.skew.steady import distance_cell
from topokit.spectral import Spectrum
from topokit.system.lazy_fields import lazy_field, with_lazy_fields
from topokit.text.bounds import AtLeast, AtMost
from topokit.text.tables import Mean
from topokit.weights.optimal.recheck import Optimality

if TYPE_CHECKING:
    import topokit.network
    import topokit.trees.proof


Goal: TypeAlias = Literal["agreement", "training"]


class ReportContext(NamedTuple):
    """What the text of a report needs besides its fields. `Metrics` describes the attributes."""

    memory: float = DEFAULT_DECAY
    rounds_per_step: int = 1
    is_lower_bound: bool = False
    unknown: Mapping[str, str] = {}
    gap_error: float = 0.0


@with_lazy_fields
@dataclass(frozen=True, kw_only=True)
class ReportFields:
    """The fields of `Report`. In a lazy report, each lazy field asks the report's `Metrics` when it is first read."""

    name: str = "matrix"
    nodes: int
    kind: str
    copies: int
    mixing: str
    period: int | None = None
    hash: str | None = None
    symmetric: bool | None
    doubly_stochastic: bool | None
    nonnegative: bool | None
    connected: bool = True
    weighting: str | None = None
    optimality: Optimality | None = None
    seed: int = 0
    goal: Goal | None = None
    notes: tuple[str, ...] = lazy_field(default=())
    faults: Mapping[str, str] = lazy_field(default_factory=dict)
    in_degree: Degree = lazy_field(default=None)
    out_degree: Degree = lazy_field(default=None)
    slem: float | None = lazy_field(default=None)
    spectral_gap: float | None = lazy_field(default=None)
    beta: float | None = lazy_field(default=None)
    smallest_eigenvalue: float | None = lazy_field(default=None)
    spectrum: Spectrum | None = lazy_field(default=None)
    eigenvalues: tuple[float | complex, ...] | None = lazy_field(default=None)
    rounds: tuple[RoundReport, ...] = lazy_field(default=())
    contraction: float | None = lazy_field(default=None)
    contraction_per_round: float | None = lazy_field(default=None)
    gap_per_round: float | None = lazy_field(default=None)
    expectation: Expectation | None = lazy_field(default=None)
    failures: UnderFailures | None = lazy_field(default=None)
    averagings_per_step: float | None = None
    pairwise: PairwiseAgreement | None = lazy_field(default=None)
    exact_averaging: AveragingProof | None = lazy_field(default=None)
    exact_after: int | None = lazy_field(default=None)
    windows: Windows | None = lazy_field(default=None)
    push_pull: PushPullProof | None = lazy_field(default=None)
    perron: tuple[float, float] | None = lazy_field(default=None)
    # With their full names, `typing.get_type_hints` finds these two classes, whose modules load on first use.
    prediction: topokit.network.Prediction | None = None
    trees: topokit.trees.proof.TreeProof | None = None
    effective_neighbours: EffectiveNeighbours | None = lazy_field(default=None)
    steady_distance: float | None = lazy_field(default=None)
    steady_distance_error: float | None = lazy_field(default=None)
    amplifies: bool = lazy_field(default=None)
    mixing_time: MixingTime | None = lazy_field(default=None)
    worst_case_rounds: int | None = lazy_field(default=None)
    simulated_rounds: int | None = lazy_field(default=None)
    messages_per_period: int | None = lazy_field(default=None)
    messages_per_round: float = lazy_field(default=None)
    messages_per_node_and_round: float = lazy_field(default=None)
    messages_to_shrink: float | None = lazy_field(default=None)
    transient: Transient | None = lazy_field(default=None)
    fiedler_value: float | None = lazy_field(default=None)
    bottleneck: Bottleneck | None = lazy_field(default=None)
    resistance: Resistances | None = lazy_field(default=None)
    acid: AcidConstants | None = lazy_field(default=None)
    disagreement: DataDisagreement | None = None
    without: NodeLoss | None = None
    trace: Timeline | None = None
    active_nodes: tuple[int, ...] | None = lazy_field(default=None)

    # The calculator of a lazy report, or else the context. It is set once, when a report is created, and is no field.
    _source: ClassVar[Metrics | ReportContext] = ReportContext()

    @property
    def expected_contraction(self) -> float | None:
        """Worst-case factor by which a random round multiplies the expected squared consensus error."""
        return None if self.expectation is None else self.expectation.value

    @property
    def rounds_to_agree(self) -> int | None:
        """Rounds that reduce the consensus error 1000-fold: in the worst case, or in expectation if they are random.

        A round of a pairwise schedule is one averaging. For random rounds, the printed report says if this is a bound.
        """
        if self.pairwise is not None:
            return self.pairwise.rounds
        if self.failures is not None:
            return self.failures.worst_case or self.failures.rounds
        if self.period is not None:
            return self.worst_case_rounds
        if self.expectation is None:
            return self.simulated_rounds
        return expected_rounds(self.expectation.value, ERROR_REDUCTION_FACTOR)

    # Columns read the next properties by name.

    @property
    def _distance_cell(self) -> float | Mean | None:
        """The steady distance, with its error if that is above 5 %."""
        return distance_cell(self.steady_distance, self.steady_distance_error)

    @property
    def _rounds_cell(self) -> float | None:
        return mark_like_rounds(self, self.rounds_to_agree)

    @property
    def _expected_rounds(self) -> int | None:
        return None if self.failures is None else self.rounds_to_agree

    @property
    def _expected_rounds_cell(self) -> float | None:
        return mark_like_rounds(self, self._expected_rounds)

    @property
    def _seconds_cell(self) -> float | None:
        if self.prediction is None:
            return None
        seconds = self.prediction.consensus.seconds
        if self.failures is None and self.pairwise is None:  # other random rounds are simulated, and give no bound
            return seconds
        return mark_like_rounds(self, seconds)

    @property
    def _messages_cell(self) -> float | None:
        return mark_like_rounds(self, self.messages_to_shrink)

    @property
    def _gap_cell(self) -> float | None:
        return shown_gap(self)

    @property
    def _eigenvalues_text(self) -> str | None:
        if self.eigenvalues is None:
            return None
        return " ".join(str(value).strip("()") for value in self.eigenvalues)

    @property
    def _exactness(self) -> str | None:
        """Whether the schedule averages exactly, in the few words of a table cell."""
        if self.exact_averaging is not None and self.exact_averaging.status == "false":
            return "no" if self.exact_after is None else f"after {self.exact_after}"
        if self.push_pull is not None:
            return self.push_pull.status
        return None if self.exact_averaging is None else self.exact_averaging.status


def mark_like_rounds(report: ReportFields, cost: float | None) -> float | None:
    """Mark a cost of the rounds to agree, if these are only a bound or an estimate."""
    if cost is None:
        return None
    if report.failures is not None:  # without the worst case, these are the rounds from random values
        return AtLeast(cost) if report.failures.worst_case is None else cost
    if report.pairwise is not None:
        return qualified(cost, report.pairwise)
    if report.expectation is not None and not report.expectation.is_tight:
        return AtMost(cost)
    return cost


def context_of(report: ReportFields) -> ReportContext:
    """Return the context of a report. For a lazy report, it covers the metrics that have been read."""
    source = report._source
    return ReportContext(source.memory, source.rounds_per_step, source.is_lower_bound, source.unknown, source.gap_error)


def shown_gap(report: ReportFields) -> float | None:
    """Return the gap per round with its qualifier; see `qualify_gap`."""
    if report.pairwise is not None:
        return shown_gap_per_step(report.pairwise)
    gap = report.gap_per_round  # computing it completes the context
    context = context_of(report)
    return qualify_gap(gap, context.is_lower_bound, context.gap_error)


def notes_so_far(report: ReportFields) -> tuple[str, ...]:
    """Return the notes on the metrics that have been read. Unlike `Report.notes`, this computes nothing."""
    if isinstance(report._source, Metrics):
        return report._source.notes
    return report.notes


def costs_per_step(report: ReportFields) -> dict[str, Any]:
    """Return the rounds, a node's mean messages and the predicted seconds of a step."""
    rounds = report.averagings_per_step or context_of(report).rounds_per_step
    costs = {"rounds_per_step": rounds, "messages_per_step": rounds * report.messages_per_node_and_round}
    if report.prediction is not None:
        costs["seconds_per_step"] = rounds * report.prediction.round.seconds
    return costs
