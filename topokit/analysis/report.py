"""The report on a mixing schedule. Each metric is a cached property of `Report`, and `lines` turns it into text."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from html import escape
from math import ceil, inf, isfinite, sqrt
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, Self, TypeAlias, TypeVar, get_args

import numpy as np
from scipy import sparse

import topokit
from topokit.analysis.bottleneck import Bottleneck, GraphDetails, find_bottleneck
from topokit.analysis.in_steps import qualified, shown_gap_per_step, shown_steps
from topokit.analysis.line_registry import REPORT_LINES, format_lines, key_metrics_as_text
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.report_json import figures_as_json
from topokit.analysis.round_rates import (
    ESTIMATE_NOTE,
    GAP_LOWER_BOUND_NOTE,
    MAX_LISTED_ROUNDS,
    PUSH_SUM_RATE_SUBJECT,
    SLEM_SUBJECT,
    SPECTRUM_SUBJECT,
    RoundRates,
    RoundReport,
    qualify_gap,
    rates_by_dense_eigensolver,
    rough_gap_note,
)
from topokit.analysis.trace_time import Timeline
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.acid import AcidConstants, Resistances, acid_constants_of, effective_resistances, natural_rates
from topokit.convergence.averaging import AveragingProof, prove_exact_averaging, simulated_rounds, worst_case_rounds
from topokit.convergence.consensus import MAX_SIMULATED_ROUNDS
from topokit.convergence.expectation import Expectation, describe_gap_interval, expectation_or_reason
from topokit.convergence.failures import UnderFailures, convergence_under_failures, gap_under_failures, with_worst_case
from topokit.convergence.message_cost import (
    NUM_SAMPLED_ROUNDS,
    Counts,
    expected_rounds,
    message_counts_by_round,
    messages_of_busiest_node,
)
from topokit.convergence.neighbours import EffectiveNeighbours, effective_neighbours
from topokit.convergence.pairwise.agreement import PairwiseAgreement, pairwise_agreement
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.proofs.numerical import Contraction, contraction_of, spectral_norm
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, exact_after, worst_window
from topokit.convergence.push_sum import asymptotic_rate, dense_product, perron_vector, rounds_to_agree
from topokit.convergence.stability import smallest_eigenvalue, step_amplifies_error
from topokit.convergence.steps import favours_some_nodes
from topokit.convergence.sustained import contraction_per_round_over_periods, sustained_contraction
from topokit.convergence.transient import MixingTime, Transient, effective_mixing_time, transient_iterations
from topokit.errors import ConvergenceError, GraphError, InputError, ScheduleError
from topokit.graphs.adjacency import adjacency_of_edges, as_csr
from topokit.kinds import Cyclic, Kind, Pairwise, Teleport, Trees
from topokit.kinds.failing import Failing
from topokit.kinds.faults import EXPECTED_TEXT_BY_PROPERTY, check_connected, find_property_violation
from topokit.kinds.function import FromFunction
from topokit.kinds.teleport import ACTIVE_MODELS_NOTE, MOVING_MODELS_NOTE, SEVERAL_TEAMS_NOTE
from topokit.matrix import EPS, FloatArray, IntArray, MixingMatrix
from topokit.matrix.trace import stored_matrices, union_adjacency
from topokit.node_names import Name
from topokit.schedule.claims import PROOF_CACHE, Claims, compute_claims, is_plain_averaging
from topokit.skew import DataDisagreement, LabelCounts
from topokit.skew.decay_factors import DEFAULT_DECAY, append_distance_settings
from topokit.skew.steady import Estimate, distance_cell, estimate_distance
from topokit.spectral import (
    DENSE_LIMIT,
    Spectrum,
    eigenvalues,
    fiedler_value,
    is_normal,
    is_symmetric,
    period_product,
    spectrum,
)
from topokit.spectral.groups import translation_group_shape
from topokit.spectral.intervals import is_slem_uncertain
from topokit.spectral.not_normal import SlemEstimate, estimate_slem
from topokit.spectral.one_matrix import spectrum_from_norm
from topokit.spectral.periods import (
    MAX_NODES_FOR_DENSE_ARRAYS,
    common_translation_group,
    prefers_dense_product,
    squared_fourier_moduli,
)
from topokit.spectral.products import MAX_UNSCALED_ERROR, reversible_eigenvalues
from topokit.system.sizes import TRAINING_RANKING_NODES_LIMIT
from topokit.text.answers import (
    describe_rounds_to_consensus,
    describe_spectral_gap,
)
from topokit.text.inexact import About, AtLeast, AtMost, Estimated, format_contraction_bound
from topokit.text.tables import Mean, to_html
from topokit.weights.optimal.recheck import Optimality

if TYPE_CHECKING:
    import topokit.network
    import topokit.trees.proof

P = ParamSpec("P")
ValueT = TypeVar("ValueT")
Goal: TypeAlias = Literal["agreement", "training"]

# Limits for metrics that have no closed form or other shortcut. Beyond these limits, they would take minutes.
MAX_PROOF_WORK = 2e10  # multiplications
MAX_SIMULATED_WORK = 5e9  # multiplications
MAX_ASSUMED_ROUNDS = 20_000  # in the estimate of that work
MAX_NODES_WITH_TWO_COPIES = 1000  # for the worst case
# Pairs need at least half of their bound from one round, and random values about half of the worst case.
MAX_PAIRWISE_BOUND = 10 * MAX_SIMULATED_ROUNDS
SIMULATED_VECTOR_LENGTH = 64

IMAGINARY_TOLERANCE = 1e-12  # imaginary parts up to this fraction of the SLEM are treated as 0
NORM_ROUNDING_ERROR = 1e-13  # approximate rounding error of a computed norm near 1
MIN_RELIABLE_ONE_SIDED_GAP = 1e-11  # a smaller gap from an eigenvalue near 1 has fewer than four correct digits

AMPLIFICATION_REASON = "single rounds amplify the differences that each step adds"
WEIGHTED_OPTIMUM_REASON = "columns that do not sum to 1 lead to another optimum"
NO_DISTANCE_REASON = (
    "it is computed for synchronous rounds whose rows sum to 1, with one model per node, up to 5,000 nodes, and "
    "periods that are not very long or dense, and for pairs up to 1,024 nodes"
)
# What a report needs besides its figures: for their text, and to compute those that it lacks.
SETTING_NAMES = ("memory", "rounds_per_step")
CONTEXT_NAMES = (*SETTING_NAMES, "is_lower_bound", "unknown", "gap_error")
SOURCE_NAMES = ("_rule", "_label_counts", "_labels", "_graph_details")


@dataclass(frozen=True)
class Degree:
    """Number of peers of a node, excluding itself: the maximum and the mean over all nodes and rounds."""

    max: int
    mean: float

    @classmethod
    def of(cls, degrees: Sequence[IntArray]) -> Degree:
        """Summarise the degrees of the nodes in each round."""
        largest = max(int(of_round.max()) for of_round in degrees)
        means = [of_round.sum() / of_round.size for of_round in degrees]
        return cls(largest, float(np.mean(means)))

    def words(self) -> str:
        """Return the maximum as text, with the mean if it differs."""
        if self.mean == self.max:
            return str(self.max)
        return f"{self.max} (mean {self.mean:.4g})"


class Report:
    """The result of `analyze`. A metric is None if it does not exist or was skipped; `notes` gives the reason.

    A report from `Report.of` computes each metric when it is first read. The constructor computes nothing: it takes the
    values by name, as `figures` returns them, and a metric that it does not get is None.

    Attributes
    ----------
    name : str
        The name that is printed.
    hash : str or None
        The schedule's content hash. A single matrix has none.
    weighting : str or None
        The rule that computed the weights, if there is one.
    optimality : Optimality or None
        What the certificate of optimal weights proves.
    seed : int
        Seed of the simulated consensus.
    goal : {"agreement", "training"} or None
        The goal that was passed. The printed report then begins with a sentence that states its measure.
    prediction : Prediction or None
        Predicted seconds, if a network was passed to the command line or to `compare`.
    trees : TreeProof or None
        For a schedule of trees: their number and depth, the lower bounds on their time, and the bottleneck.
    disagreement : DataDisagreement or None
        The predicted disagreement of D-SGD, if label counts were passed.
    without : NodeLoss or None
        With ``analyze --without``: the lost nodes, and the added links on which the metrics depend.
    trace : Timeline or None
        For a trace of contacts: its length, and the time and the passes through it that the nodes need to agree.
    memory, rounds_per_step : float and int
        The settings of the steady distance and of the costs per step.
    notes_so_far : tuple of str
        The notes on the metrics that have been read. Unlike `notes`, this computes nothing.
    unknown : mapping
        The note on each computation that did not converge, by the subject of the note.
    is_lower_bound : bool
        Whether the gap that was computed may be too small.
    gap_error : float
        The estimated error of that gap, if it comes from drawn rounds, or an eigenvalue that is sensitive to rounding.
    """

    memory: float = DEFAULT_DECAY
    rounds_per_step: int = 1
    # Computations replace these four, and never modify them, so that each copy of a report has its own.
    notes_so_far: tuple[str, ...] = ()
    unknown: Mapping[str, str] = {}
    is_lower_bound: bool = False
    gap_error: float = 0.0

    _rule: Kind
    _label_counts: LabelCounts | None
    _labels: Sequence[Name] | None
    _graph_details: GraphDetails | None

    def __init__(self, **figures: Any) -> None:
        self._set(dict.fromkeys(METRIC_NAMES) | figures)

    @classmethod
    def of(
        cls,
        rule: Kind,
        *,
        label_counts: LabelCounts | None = None,
        labels: Sequence[Name] | None = None,
        graph_details: GraphDetails | None = None,
        **known: Any,
    ) -> Self:
        """Create a report that computes each metric when it is first read.

        Parameters
        ----------
        rule : Kind
            The ``rule`` of a schedule.
        label_counts : LabelCounts, optional
            The counts for the steady distance, in the order of the nodes.
        labels, graph_details : optional
            The names of the nodes, and what else the bottleneck needs to know about the schedule.
        **known
            Attributes of the report, such as ``name``, ``seed`` and ``memory``.

        Examples
        --------
        >>> from topokit import design
        >>> round(Report.of(design("hypercube", 16).rule).gap_per_round, 12)
        0.4
        """
        report = cls.__new__(cls)
        report._rule = rule
        report._label_counts = label_counts
        report._labels = labels
        report._graph_details = graph_details
        report._set(known)
        report._note_if_mean_changes()
        return report

    def having(self, **figures: Any) -> Self:
        """Return a copy with some attributes replaced. Metrics that were already computed do not follow them."""
        report = type(self).__new__(type(self))
        vars(report).update(vars(self))
        report._set(figures)
        return report

    def _set(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            if name == "notes":
                self.notes_so_far = tuple(value)
            elif name in FIGURE_NAMES or name in CONTEXT_NAMES:
                vars(self)[name] = value
            else:
                raise TypeError(f"a report has no field {name!r}; see the attributes of Report")

    def __setattr__(self, name: str, value: Any) -> None:
        """Refuse to change a figure or a setting, because the metrics that were computed from it would not follow."""
        if name in SETTING_NAMES:
            raise AttributeError(f"cannot assign to {name!r}; call analyze(..., {name}=...) again")
        if name in FIGURE_NAMES:
            raise AttributeError(f"cannot assign to {name!r}; report.having({name}=...) returns a changed copy")
        super().__setattr__(name, value)

    # The figures, in the order of JSON and of their notes. First, the structure of the rounds.

    name: str = "matrix"

    @cached_property
    def nodes(self) -> int:
        """The number of nodes."""
        return self._rule.nodes

    @cached_property
    def kind(self) -> str:
        """The kind of the schedule, as in `Schedule`."""
        return self._rule.name

    @cached_property
    def copies(self) -> int:
        """The number of state vectors that each node keeps and mixes."""
        return self._rule.copies

    @cached_property
    def mixing(self) -> str:
        """Which sums of the weights are 1, as in `Schedule`."""
        return self._rule.mixing

    @cached_property
    def period(self) -> int | None:
        """The number of rounds after which the schedule repeats: 1 for a single matrix, and None for random rounds."""
        return None if self._is_random else self._rule.period

    hash: str | None = None

    @cached_property
    def symmetric(self) -> bool | None:
        """Whether every round is symmetric. None if that depends on the random draw."""
        return self._holds_in_every_round("symmetric")

    @cached_property
    def doubly_stochastic(self) -> bool | None:
        """Whether all rows and columns of every round sum to 1. None if that depends on the random draw."""
        return self._holds_in_every_round("doubly_stochastic")

    @cached_property
    def nonnegative(self) -> bool | None:
        """Whether no round has a negative weight. None if that depends on the random draw."""
        return self._holds_in_every_round("nonnegative")

    def _holds_in_every_round(self, name: str) -> bool | None:
        if self._is_random:
            is_guaranteed: bool | None = getattr(self._claims, name)
            return is_guaranteed
        return name not in self.faults

    @cached_property
    def _claims(self) -> Claims:
        return compute_claims(self._rule)

    @cached_property
    def connected(self) -> bool:
        """Whether the union of all rounds is strongly connected."""
        return "connected" not in self.faults

    weighting: str | None = None
    optimality: Optimality | None = None
    seed: int = 0
    goal: Goal | None = None

    @cached_property
    def faults(self) -> Mapping[str, str]:
        """A description of the first violation of each property that does not hold, by the property's name.

        The properties are ``symmetric``, ``doubly_stochastic``, ``nonnegative`` and ``connected``.
        """
        if isinstance(self._rule, Failing):
            return Report.of(self._rule.base).faults
        faults = {}
        for name in EXPECTED_TEXT_BY_PROPERTY:
            fault = find_property_violation(self._matrices, name)
            if fault is not None:
                faults[name] = fault
        if self._matrices:
            try:
                check_connected(self._matrices, self.copies)
            except ScheduleError as error:
                faults["connected"] = str(error)
        return faults

    @cached_property
    def in_degree(self) -> Degree:
        """Number of peers that a node receives from. Random schedules are measured on their first 100 rounds."""
        counts = self._message_counts
        return Degree(max=int(counts.max_in_degree.max()), mean=float(np.mean(counts.pairs / self.nodes)))

    @cached_property
    def out_degree(self) -> Degree:
        """Number of peers that a node sends to."""
        return Degree(int(self._message_counts.max_out_degree.max()), self.in_degree.mean)

    @cached_property
    def _message_counts(self) -> Counts:
        if isinstance(self._rule, Failing) and self._rule.base.period:
            self._add_note("peers and messages include those of failed links")
            return message_counts_by_round(self._rule.base)  # only whole periods give the exact mean
        if self._is_random and self.kind != "pairwise":  # each round of pairs has two messages
            note = f"peers and messages are counted in rounds 0 to {NUM_SAMPLED_ROUNDS - 1}"
            if isinstance(self._rule, Failing):
                note += ", including those of failed links"
            self._add_note(note)
        return message_counts_by_round(self._rule)

    @property
    def _is_random(self) -> bool:
        return not isinstance(self._rule, Cyclic)

    @cached_property
    def _matrices(self) -> Sequence[MixingMatrix]:
        """The rounds of a period. Random schedules have none."""
        return self._rule.rounds if isinstance(self._rule, Cyclic) else ()

    @cached_property
    def _is_plain_averaging(self) -> bool:
        """Whether rounds are x <- W x with doubly stochastic W, as all convergence rates assume."""
        if self._is_random:
            return self.mixing == "doubly-stochastic" and self.kind not in ("teleport", "failures")
        return self.copies == 1 and bool(self.doubly_stochastic)

    @cached_property
    def _preserves_mean(self) -> bool:
        """Whether a period preserves the mean, or has two copies per node and averages the first."""
        if not isinstance(self._rule, Cyclic):
            return False
        only_product_matters = self.mixing == "row-stochastic" or self.copies == 2
        return self._is_plain_averaging or (only_product_matters and is_plain_averaging(self._rule))

    @property
    def _only_product_preserves_mean(self) -> bool:
        """Whether single rounds change the mean, but the product of a period preserves it."""
        return self._preserves_mean and self.copies == 1 and not self._is_plain_averaging

    def _note_if_mean_changes(self) -> None:
        if self._is_random or self._preserves_mean:
            return
        if is_one_sided(self):
            if self.mixing == "row-stochastic":
                self._add_note(
                    "the columns do not sum to 1, so the nodes agree on a weighted mean, and not on the mean"
                )
        elif self.mixing != "push-pull":
            self._add_note(
                "a row or column does not sum to 1, so the convergence rates of plain averaging do not apply"
            )

    @cached_property
    def _active_models(self) -> Report | None:
        """For TELEPORTATION with one team, the report on the rounds among its models."""
        if not isinstance(self._rule, Teleport):
            return None
        rounds = self._rule.among_active()
        self._add_note(SEVERAL_TEAMS_NOTE if rounds is None else ACTIVE_MODELS_NOTE)
        return None if rounds is None else Report.of(rounds)

    # How fast the rounds converge.

    @cached_property
    def slem(self) -> float | None:
        """Second largest eigenvalue modulus of W, if the period is one round. For longer periods, see `rounds`."""
        if self._rough_spectrum is not None:
            return None
        estimate = self._slem_estimate
        if estimate is None:
            return None if self.spectrum is None else self.spectrum.slem
        return estimate.value if estimate.is_accurate else None

    @cached_property
    def _rough_spectrum(self) -> Spectrum | None:
        """The spectrum, if the period is one normal matrix and only wide bounds on its SLEM are known."""
        if self.period != 1 or not self._is_plain_averaging:
            return None
        result = self._compute_or_note(SPECTRUM_SUBJECT, spectrum_from_norm, self._matrices[0])
        if result is None or not is_slem_uncertain(result):
            return None
        self._note_unknown(SLEM_SUBJECT, f"{result.reason}; the rates and rounds that follow from it are left out")
        return result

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
        if self.spectrum is None or self._rough_spectrum is not None:
            return None
        return self.spectrum.beta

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
    def spectrum(self) -> Spectrum | None:
        """The SLEM and beta with their bounds, if the period is one round; otherwise None."""
        if len(self._matrices) != 1:
            return None
        return self._spectrum_of_round(self._matrices[0])

    def _spectrum_of_round(self, W: MixingMatrix) -> Spectrum | None:
        if not self._is_plain_averaging:
            return None
        if self.period == 1:
            return self._compute_or_note(SPECTRUM_SUBJECT, spectrum, W)
        return self._compute_or_note(SPECTRUM_SUBJECT, spectrum_from_norm, W)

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
    def rounds(self) -> tuple[RoundReport, ...]:
        """The metrics of each round of the period. Empty for random schedules."""
        messages, _, max_in, max_out = (counts.tolist() for counts in self._message_counts)
        return tuple(
            RoundReport(*self._rates_of_round(t), messages[t], max_in[t], max_out[t])
            for t in range(len(self._matrices))
        )

    def _rates_of_round(self, t: int) -> RoundRates:
        if self.period == 1 and is_one_sided(self) and self.slem is not None:
            return RoundRates(self.slem, self.gap_per_round)
        if not self._is_plain_averaging or self._rough_spectrum is not None:
            return RoundRates()
        if self.symmetric and self.nonnegative and self._message_counts.pairs[t] < 2 * (self.nodes - 1):
            return RoundRates(slem=1.0, gap=0.0, beta=1.0)  # too few links to connect the nodes
        W = self._matrices[t]
        if len(self._matrices) > MAX_LISTED_ROUNDS and self.nodes <= MAX_NODES_FOR_DENSE_ARRAYS:
            return rates_by_dense_eigensolver(W)
        round_spectrum = self._spectrum_of_round(W)
        if round_spectrum is None:
            return RoundRates()
        return RoundRates(round_spectrum.slem, round_spectrum.gap, round_spectrum.beta)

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
        if self._rough_spectrum is not None:
            return None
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
    def gap_per_round(self) -> float | None:
        """The spectral gap, which every command and plot shows. For one matrix, it is 1 - SLEM.

        For several, it is 1 - ||W^(T-1) ... W^(0) - J||_2^(1/T), where T is the smallest multiple of the period
        that reduces the error 1000-fold. If the product of a period is normal, any number of periods gives the same
        gap. Random rounds, two copies and push-sum have 1 - `contraction_per_round`. Pairs have the mean rate per step.
        TELEPORTATION has the gap of the rounds among its active models.
        """
        if isinstance(self._rule, Teleport):
            if self._active_models is None:
                return None
            gap = self._active_models.gap_per_round  # computing it sets the other two
            self.is_lower_bound = self._active_models.is_lower_bound
            self.gap_error = self._active_models.gap_error
            return gap
        if isinstance(self._rule, Failing):
            return self._compute_or_note("the spectral gap", gap_under_failures, self._rule, self._from_random_values)
        if isinstance(self._rule, Pairwise):
            if self.pairwise is None:
                return None
            self.is_lower_bound = self.pairwise.method == "bound"
            return self.pairwise.gap_per_step
        if self.expectation is not None and self.expectation.interval is not None:
            return self._gap_of_sample(self.expectation.value, *self.expectation.interval)
        if self._rough_spectrum is not None:
            self.is_lower_bound = True
            smallest_gap = 1 - self._rough_spectrum.bounds.upper
            return max(smallest_gap, 0.0) if self.nonnegative else smallest_gap
        if self.spectrum is not None and self.spectrum.gap is not None:
            return self._snap_gap_to_0_or_1(self.spectrum.gap)  # more accurate than a subtraction, if it is small
        estimate = self._slem_estimate
        if estimate is not None and estimate.approximates_gap:
            if not estimate.is_accurate:
                self.gap_error = estimate.error
            return self._snap_gap_to_0_or_1(1 - estimate.value)
        if self.period == 1 and (SLEM_SUBJECT in self.unknown or SPECTRUM_SUBJECT in self.unknown):
            self.is_lower_bound = True  # no power of W - J has a norm below that power of the SLEM
        rate = self._sustained_contraction_per_round()
        if rate is None:
            return None
        return self._snap_gap_to_0_or_1(1 - rate)

    def _gap_of_sample(self, contraction: float, low: float, high: float) -> float:
        """Return the gap that follows from an estimate of the expected contraction, and record its error."""
        gap = 1 - sqrt(contraction)
        if contraction == high:
            self.is_lower_bound = True
        else:
            self.gap_error = Estimated.between(gap, 1 - sqrt(high), 1 - sqrt(low)).error
        return gap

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

    def _mark_gap_as_lower_bound(self) -> None:
        self.is_lower_bound = True
        self._add_note(GAP_LOWER_BOUND_NOTE)

    @cached_property
    def expectation(self) -> Expectation | None:
        """Largest eigenvalue of E[WᵀW] - J.

        A random round multiplies the expected squared consensus error by at most this factor.
        """
        if not self._is_random or self.kind == "failures" or isinstance(self._rule, AcidPairs):
            return None
        result = expectation_or_reason(self._rule)
        if isinstance(result, str):
            note = f"the expected contraction {result}"
            self._add_note(note)
            if self.kind == "function":
                self.unknown = {**self.unknown, "the expected contraction": note}
            return None
        if result.interval is not None and result.rounds is not None:
            self._add_note(ESTIMATE_NOTE)
            if result.is_bound:
                self._note_unknown("the expected contraction", describe_gap_interval(result.interval, result.rounds))
        return result

    @property
    def expected_contraction(self) -> float | None:
        """Worst-case factor by which a random round multiplies the expected squared consensus error."""
        return None if self.expectation is None else self.expectation.value

    @cached_property
    def failures(self) -> UnderFailures | None:
        """Rounds until the root of the expected squared error is 1000 times smaller, if links or nodes fail."""
        if not isinstance(self._rule, Failing):
            return None
        return with_worst_case(self._rule, self._from_random_values)

    @cached_property
    def _from_random_values(self) -> UnderFailures:
        """`failures` without the worst case, which the gap does not need."""
        assert isinstance(self._rule, Failing)
        return convergence_under_failures(self._rule)

    @cached_property
    def averagings_per_step(self) -> float | None:
        """For a pairwise schedule, whose round is one averaging: the expected rounds in a gradient step."""
        return self._rule.averagings_per_step if isinstance(self._rule, Pairwise) else None

    @cached_property
    def pairwise(self) -> PairwiseAgreement | None:
        """For a pairwise schedule: the ``rounds`` and ``steps`` to agree, the ``gap_per_step``, and the ``method``."""
        if not isinstance(self._rule, Pairwise):
            return None
        return self._compute_or_note("the number of steps to agree", pairwise_agreement, self._rule)

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """The result of checking whether one period averages exactly, that is, whether its product is J."""
        if self._rule in PROOF_CACHE:
            return PROOF_CACHE[self._rule]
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

    # The costs of communication, and what matters for training.

    # With their full names, `typing.get_type_hints` finds these two classes, whose modules load on first use.
    prediction: topokit.network.Prediction | None = None
    trees: topokit.trees.proof.TreeProof | None = None

    @cached_property
    def effective_neighbours(self) -> EffectiveNeighbours | None:
        """The number of nodes over which gradient noise is effectively averaged. Older noise counts less.

        It ranges from 1 (an isolated node) to n (exact averaging in every round).
        """
        if not self._is_plain_averaging or isinstance(self._rule, AcidPairs):
            return None
        try:
            return self._compute_or_note(
                "the effective number of neighbours", effective_neighbours, self._rule_as_plain_averaging
            )
        except InputError as error:
            self._raise_if_function_failed(error)
            return None  # negative weights leave no stationary variance, or the linear system is too large

    @cached_property
    def _rule_as_plain_averaging(self) -> Kind:
        """The rule as plain averaging. Push-sum is plain averaging if its weights happen to be doubly stochastic."""
        if self._rule.mixing == "doubly-stochastic":
            return self._rule
        return Cyclic(self._matrices)

    @cached_property
    def steady_distance(self) -> float | None:
        """The value of `topokit.steady_distance`, with the label counts if there are any."""
        return None if self._distance_estimate is None else self._distance_estimate.value

    @cached_property
    def steady_distance_error(self) -> float | None:
        """How far `steady_distance` may be off, with a confidence of about 99 %. It is 0 if nothing was sampled."""
        return None if self._distance_estimate is None else self._distance_estimate.error

    @cached_property
    def _distance_estimate(self) -> Estimate | None:
        if self._active_models is not None and self._label_counts is not None:
            self._add_note(MOVING_MODELS_NOTE)
        # The decay of deviations can hide a slow divergence, but training refuses such a schedule.
        if (self._active_models or self).nodes > TRAINING_RANKING_NODES_LIMIT.most or diverges_with_failures(self):
            return None
        try:
            if self.kind == "pairwise":  # its rates set the rounds of a step
                return self._compute_or_note(
                    "the steady distance", estimate_distance, self._rule, self._label_counts, memory=self.memory
                )
            return estimate_distance(
                self._rule, self._label_counts, memory=self.memory, rounds_per_step=self.rounds_per_step
            )
        except (InputError, ConvergenceError) as error:
            self._raise_if_function_failed(error)
            if self.kind == "function" and isinstance(error, ConvergenceError):
                self._note_unknown("the steady distance", str(error))
            return None  # D-SGD cannot use the schedule, or its period is too large

    def _raise_if_function_failed(self, error: Exception) -> None:
        """Raise an error about a round that the user's function returned. It does not mean that a metric is missing."""
        if isinstance(self._rule.without_failures, FromFunction) and isinstance(error, GraphError | ScheduleError):
            raise error

    @cached_property
    def amplifies(self) -> bool:
        """Whether the rounds of a step can increase the consensus error, which makes a schedule unfit for training."""
        return step_amplifies_error(self._rule, self.rounds_per_step)

    @cached_property
    def favours_nodes(self) -> bool:
        """Whether D-SGD would reach the optimum of a weighted mean of the losses, because columns do not sum to 1."""
        return favours_some_nodes(self._rule, self.rounds_per_step)

    @cached_property
    def mixing_time(self) -> MixingTime | None:
        """The ratio τ/p, where τ rounds multiply the squared consensus error by at most 1 - p.

        This is how the schedule enters the convergence bounds of decentralized SGD.
        """
        if not self._is_plain_averaging or self.contraction is None:
            return None
        return self._compute_or_note(
            "the effective mixing time",
            effective_mixing_time,
            self._rule_as_plain_averaging,
            contraction=self.contraction,
        )

    @cached_property
    def worst_case_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold in the worst case."""
        if isinstance(self._rule, Failing):
            return None if self.failures is None else self.failures.worst_case
        if self._active_models is not None:
            return self._active_models.worst_case_rounds
        if self._rough_spectrum is not None:
            return None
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
        return self.exact_after is not None and simulated_rounds(self._rule, ERROR_REDUCTION_FACTOR) == self.exact_after

    @cached_property
    def simulated_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold from random initial values."""
        if self.failures is not None:
            return self.failures.rounds
        if isinstance(self._rule, AcidPairs):
            return None  # its rounds lack the second copies
        # Without doubly stochastic weights, there is no shortcut through many rounds.
        is_fast_one_sided = (
            is_one_sided(self) and (self.worst_case_rounds or MAX_SIMULATED_ROUNDS) < MAX_SIMULATED_ROUNDS
        )
        if not (self._preserves_mean or self._is_random or is_fast_one_sided):
            return None
        if self._is_plain_averaging and not self.connected:
            return None
        if self.kind == "teleport":
            self._add_note(
                "message counts include the hand-overs of models; consensus is simulated among the models of the "
                "first team of active nodes"
            )
        if self._is_too_slow_to_simulate():
            self._add_note("consensus is not simulated: it would take too many rounds at this size")
            return None
        rule = self._rule_as_plain_averaging if self._is_plain_averaging else self._rule
        return simulated_rounds(rule, ERROR_REDUCTION_FACTOR, dim=SIMULATED_VECTOR_LENGTH, seed=self.seed)

    def _is_too_slow_to_simulate(self) -> bool:
        """Return whether simulating consensus round by round would exceed the work limit."""
        if not self._matrices:
            return self._are_random_rounds_too_slow()
        rounds = min(self.worst_case_rounds or MAX_ASSUMED_ROUNDS, MAX_ASSUMED_ROUNDS)
        period = len(self._matrices)
        if self.exact_averaging is not None and self.exact_averaging.status != "false":
            rounds = min(rounds, period)
        # Circulant rounds and small symmetric matrices are simulated through their eigenvalues.
        if self._is_plain_averaging and squared_fourier_moduli(self._matrices) is not None:
            return False
        if period == 1 and self.symmetric and self.nodes <= DENSE_LIMIT:
            return False
        nonzeros_per_period = sum(W.nonzeros for W in stored_matrices(self._matrices))
        return rounds * nonzeros_per_period / period * SIMULATED_VECTOR_LENGTH > MAX_SIMULATED_WORK

    def _are_random_rounds_too_slow(self) -> bool:
        """Return whether a simulation of random rounds would exceed the work limit, or stop far from agreement."""
        if self.expectation is None:
            return False
        rounds = expected_rounds(self.expectation.value, ERROR_REDUCTION_FACTOR) or MAX_ASSUMED_ROUNDS
        if self.kind == "pairwise" and rounds > MAX_PAIRWISE_BOUND:
            return True
        work_per_round = self._rule.round(0).nonzeros * SIMULATED_VECTOR_LENGTH
        return min(rounds, MAX_ASSUMED_ROUNDS) * work_per_round > MAX_SIMULATED_WORK

    @property
    def rounds_to_agree(self) -> int | None:
        """Rounds that reduce the consensus error 1000-fold: in the worst case, or in expectation if they are random.

        A round of a pairwise schedule is one averaging. For random rounds, the printed report says if this is a bound.
        """
        if self.pairwise is not None:
            return self.pairwise.rounds
        if self.failures is not None:
            return self.failures.worst_case or self.failures.rounds
        if self.period is not None or self.kind == "teleport":
            return self.worst_case_rounds
        if self.expectation is None:
            return self.simulated_rounds
        return expected_rounds(self.expectation.value, ERROR_REDUCTION_FACTOR)

    @cached_property
    def messages_per_period(self) -> int | None:
        """Number of point-to-point messages that all nodes send in one period."""
        if not self._matrices:
            return None
        return int(self._message_counts.messages.sum())

    @cached_property
    def messages_per_round(self) -> float:
        """Mean number of messages per round, over the period or over the first 100 random rounds."""
        return float(self._message_counts.messages.mean())

    @cached_property
    def messages_per_node_and_round(self) -> float:
        """`messages_per_round` divided by the number of nodes."""
        return self.messages_per_round / self.nodes

    @cached_property
    def messages_to_shrink(self) -> float | None:
        """Messages that the busiest node sends to reduce the error 1000-fold (in expectation, if rounds are random)."""
        rounds = self.worst_case_rounds if self._preserves_mean or self.kind == "teleport" else None
        if self._is_random and self.expectation is not None:
            rounds = expected_rounds(self.expectation.value, ERROR_REDUCTION_FACTOR)
        if self.pairwise is not None:
            rounds = self.pairwise.rounds
        if self.failures is not None:
            rounds = self.failures.worst_case or self.failures.rounds
        return None if rounds is None else messages_of_busiest_node(self._rule, rounds)

    @cached_property
    def transient(self) -> Transient | None:
        """Number of iterations of decentralized SGD after which the topology no longer slows convergence.

        This is a theoretical bound with given constants (1 by default), not a prediction. The bound is looser for
        schedules that are analysed over several rounds (τ > 1), so compare such schedules only with each other.
        """
        if self.kind == "pairwise" or self.mixing_time is None:
            return None  # the bound assumes synchronous rounds, but pairwise averaging has only single events
        return transient_iterations(self.nodes, self.mixing_time.value)

    @cached_property
    def fiedler_value(self) -> float | None:
        """Second smallest Laplacian eigenvalue of the union of all rounds' graphs, unweighted."""
        n = self.nodes
        if n < 2 or not self._matrices or self.kind == "trees":
            return None
        support = union_adjacency(self._matrices, n)
        return self._compute_or_note("the Fiedler value", fiedler_value, sparse.csr_array(support + support.T))

    @cached_property
    def bottleneck(self) -> Bottleneck | None:
        """The sparsest cut found in a fixed undirected graph, also if its links fail.

        It has its number of ``links``, their ``pairs`` of nodes, and the ``nodes`` and ``other_nodes`` on its sides. It
        is ``proved`` up to 14 nodes. For a networkx graph, the pairs are its own nodes, as in `topokit.add_edges`. If
        labels repeat in a file, they are pairs of ids.

        Links are weighted by their delivery rates if these differ, and by mixing weights that you gave; ``weighted_by``
        says which. A complete graph of equal links has no bottleneck, nor has a large graph whose slowest eigenvector
        would take long beside the other metrics.
        """
        rule = self._rule.without_failures
        if rule.period != 1 or isinstance(rule, Trees) or self.copies > 1 or not self.connected:
            return None
        W = rule.round(0)
        if self.nodes > DENSE_LIMIT and translation_group_shape(as_csr(W)) is not None:
            return None  # the other metrics of such a graph have formulas, and take less time than an eigenvector
        link_failures = self._rule.link_failures if isinstance(self._rule, Failing) else 0
        return find_bottleneck(W, self._labels, self._graph_details, link_failures)

    @cached_property
    def resistance(self) -> Resistances | None:
        """Effective resistance between the two ends of an edge, with every edge a unit resistor. A bridge has 1."""
        if not self._is_one_positive_graph:
            return None
        nodes, edges, _ = natural_rates(self._rule)
        return self._compute_or_note(
            "the effective resistance", effective_resistances, adjacency_of_edges(nodes, edges)
        )

    @cached_property
    def acid(self) -> AcidConstants | None:
        """The constants chi1 and chi2, and the resulting parameters of the asynchronous algorithm A²CiD².

        They belong to the Laplacian in which each edge is weighted by its rate of averaging: chi1 is the inverse of its
        second smallest eigenvalue, and chi2 is half the largest effective resistance of an edge.
        """
        if not self._is_one_positive_graph:
            return None
        return self._compute_or_note("the speed-up of A2CiD2", acid_constants_of, self._rule)

    @cached_property
    def _is_one_positive_graph(self) -> bool:
        """Whether there is one symmetric graph whose edges all have positive weights."""
        if self.kind == "trees":
            return False  # the complete graph of J is not the graph that carries the messages
        if self.mixing != "doubly-stochastic":
            return False  # on a regular graph, push-sum's matrix is symmetric, but its rounds are of another kind
        if len(self._matrices) != 1:
            return self._is_plain_averaging and self.kind == "pairwise"
        (W,) = self._matrices
        if not (self._is_plain_averaging and self.connected and self.nodes > 1 and is_symmetric(W)):
            return False
        edge_weights = W.weight[W.target != W.source]
        return not (edge_weights < 0).any()

    disagreement: DataDisagreement | None = None
    without: NodeLoss | None = None
    trace: Timeline | None = None

    @cached_property
    def active_nodes(self) -> tuple[int, ...] | None:
        """For TELEPORTATION, the number of nodes that train in a round, for each team of models that mix together."""
        if not isinstance(self._rule, Teleport):
            return None
        return tuple(team.active for team in self._rule.teams)

    @property
    def notes(self) -> tuple[str, ...]:
        """Why metrics are missing or inexact, and how the input was read. Reading this computes all metrics."""
        for name in METRIC_NAMES:
            getattr(self, name)
        return self.notes_so_far

    def _add_note(self, text: str) -> None:
        if text not in self.notes_so_far:
            self.notes_so_far = (*self.notes_so_far, text)

    def _compute_or_note(
        self, subject: str, compute: Callable[P, ValueT], *args: P.args, **kwargs: P.kwargs
    ) -> ValueT | None:
        """Call `compute`. After a `ConvergenceError`, note that `subject` is not known, and return None."""
        try:
            return compute(*args, **kwargs)
        except ConvergenceError as error:
            self._note_unknown(subject, str(error))
            return None

    def _note_unknown(self, subject: str, reason: str) -> None:
        self.unknown = {**self.unknown, subject: f"{subject} is not known: {reason}"}
        self._add_note(self.unknown[subject])

    # The output formats.

    def figures(self) -> dict[str, Any]:
        """Compute all metrics, and return them by name."""
        values = {name: getattr(self, name) for name in FIGURE_NAMES}
        return values | {"notes": self.notes}

    def to_dict(self) -> dict[str, Any]:
        """Return the report as a JSON-serializable dict. The keys are stable across versions.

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
            Infinity is None. ``memory`` is that of the steady distance, unless it is the default.
            Several rounds per step add ``rounds_per_step``, ``messages_per_step`` per node, and ``seconds_per_step``.
            For a pairwise schedule, they follow from its rates, so its rounds need not be a whole number.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> analyze(design("hypercube", 16)).to_dict()["rounds_to_shrink"]
        {'factor': 1000, 'worst_case': 14, 'simulated': 13, 'seed': 0}
        """
        figures = self.figures()
        settings = costs_per_step(self) if self.rounds_per_step > 1 else {}
        if self.memory != DEFAULT_DECAY:
            settings["memory"] = self.memory
        return figures_as_json(figures, settings)

    def lines(self) -> list[tuple[str, str]]:
        """Return the lines of the printed report as (label, text) pairs, with the notes last.

        Examples
        --------
        >>> from topokit import analyze, design
        >>> dict(analyze(design("hypercube", 16)).lines())["spectral gap"]
        '0.4 (SLEM 0.6, beta 0.6)'
        """
        return format_lines(self, REPORT_LINES)

    def __str__(self) -> str:
        title = answer(self) if self.goal else self.name
        lines = [f"  {label:<24}{text}" for label, text in self.lines()]
        return "\n".join([title, *lines])

    __repr__ = __str__

    def _repr_html_(self) -> str:
        return f"<p>{escape(answer(self))}</p>{to_html(['', self.name], list(key_metrics_as_text(self).items()))}"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Report) and self.figures() == other.figures()

    def __getstate__(self) -> dict[str, Any]:
        """Return the known figures, and the context and the source under private names."""
        state = {name: value for name, value in vars(self).items() if name in FIGURE_NAMES or name in SOURCE_NAMES}
        context = {f"_{name}": getattr(self, name) for name in CONTEXT_NAMES}
        return state | context | {"notes": self.notes_so_far}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "_rule" in state:
            vars(self).update({name: state[name] for name in SOURCE_NAMES})
        else:
            self._set(dict.fromkeys(METRIC_NAMES))
        self._set({name: state[name] for name in (*FIGURE_NAMES, "notes") if name in state})
        self._set({name: state[f"_{name}"] for name in CONTEXT_NAMES if f"_{name}" in state})

    # Columns read the next properties by name.

    @property
    def _distance_cell(self) -> float | Mean | None:
        """The steady distance, with its error if that is above 5 %, or if it comes from a function's rounds."""
        if self.kind == "function" and self.steady_distance:
            return Estimated(self.steady_distance, self.steady_distance_error or 0.0)
        return distance_cell(self.steady_distance, self.steady_distance_error)

    @property
    def _contraction_cell(self) -> float | None:
        return self.contraction if self.expectation is None else self.expectation.derived(sqrt)

    @property
    def _neighbours_cell(self) -> float | None:
        neighbours = self.effective_neighbours
        if neighbours is None:
            return None
        if self.kind == "function" and neighbours.interval is not None:
            return Estimated.between(neighbours.value, *neighbours.interval)
        return neighbours.value

    @property
    def _transient_iid_cell(self) -> float | None:
        return shown_transient(self, "iid")

    @property
    def _transient_non_iid_cell(self) -> float | None:
        return shown_transient(self, "non_iid")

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


_PUBLIC_MEMBERS = {name: member for name, member in vars(Report).items() if not name.startswith("_")}
METRIC_NAMES = [name for name, member in _PUBLIC_MEMBERS.items() if isinstance(member, cached_property)]
# The metrics, and the attributes that a report is given.
_GIVEN_NAMES = Report.__annotations__.keys() - {*CONTEXT_NAMES, "notes_so_far"}
FIGURE_NAMES = [name for name in _PUBLIC_MEMBERS if name in METRIC_NAMES or name in _GIVEN_NAMES]


def check_goal(goal: Goal | None) -> None:
    """Raise `InputError` for an unknown goal."""
    if goal not in (None, *get_args(Goal)):
        raise InputError(f"goal must be 'agreement' or 'training', got {goal!r}")


def compute_full_report(report: Report) -> Report:
    """Compute all metrics of a lazy report. The result keeps no mixing matrices in memory."""
    figures = report.figures()  # computing them completes the context
    context = {name: getattr(report, name) for name in CONTEXT_NAMES}
    return Report(**figures, **context)


def is_one_sided(report: Report) -> bool:
    """Return whether the weights of a period are nonnegative, and only their columns or only their rows sum to 1."""
    is_declared = report.copies == 1 and report.mixing in ("column-stochastic", "row-stochastic")
    return bool(is_declared and report.period and report.nonnegative and not report.doubly_stochastic)


def has_long_run_rate(report: Report) -> bool:
    """Return whether the rates come from an eigenvalue of the period, because rounds are not doubly stochastic."""
    return is_one_sided(report) and not report.exact_averaging


def diverges_with_failures(report: Report) -> bool:
    """Return whether failures make the expected error grow."""
    if report.nonnegative:  # only negative weights can diverge, and they are cheaper to look for
        return False
    return report.failures is not None and bool(report.failures.diverges)


def shown_gap(report: Report) -> float | None:
    """Return the gap per round with its qualifier; see `qualify_gap`."""
    if report.pairwise is not None:
        return shown_gap_per_step(report.pairwise)
    gap = report.gap_per_round  # computing it sets the other two
    if gap is not None and report.kind == "function" and not report.is_lower_bound:
        return Estimated(gap, report.gap_error)
    return qualify_gap(gap, report.is_lower_bound, report.gap_error)


def shown_transient(report: Report, data: Literal["iid", "non_iid"]) -> float | None:
    """Return the transient iterations for one kind of data, marked if they follow from an estimate."""
    transient = report.transient
    if transient is None or not isfinite(getattr(transient, data)):
        return None
    if report.expectation is None or report.expectation.interval is None:
        return float(getattr(transient, data))

    def iterations(contraction: float) -> float:
        return float(getattr(transient.with_mixing_time(1 / (1 - contraction)), data))

    return report.expectation.derived(iterations)


def _mark_sampled_cost(cost: float, expectation: Expectation) -> float:
    """Mark a cost that is proportional to the rounds to agree, which follow from a sample."""
    rounds = expected_rounds(expectation.value, ERROR_REDUCTION_FACTOR)
    if rounds is None:
        return About(cost)
    return expectation.derived(lambda factor: cost * (expected_rounds(factor, ERROR_REDUCTION_FACTOR) or inf) / rounds)


def mark_like_rounds(report: Report, cost: float | None) -> float | None:
    """Mark a cost of the rounds to agree, if these are only a bound or an estimate."""
    if cost is None:
        return None
    if report.failures is not None:  # without the worst case, these are the rounds from random values
        return AtLeast(cost) if report.failures.worst_case is None else cost
    if report.pairwise is not None:
        return qualified(cost, report.pairwise)
    if report.kind == "function":  # without an expectation, the rounds are those of one simulation
        return About(cost) if report.expectation is None else _mark_sampled_cost(cost, report.expectation)
    if report.expectation is not None and not report.expectation.is_tight:
        return AtMost(cost)
    return cost


def costs_per_step(report: Report) -> dict[str, Any]:
    """Return the rounds, a node's mean messages and the predicted seconds of a step."""
    rounds = report.averagings_per_step or report.rounds_per_step
    costs = {"rounds_per_step": rounds, "messages_per_step": rounds * report.messages_per_node_and_round}
    if report.prediction is not None:
        costs["seconds_per_step"] = rounds * report.prediction.round.seconds
    return costs


def answer(report: Report) -> str:
    """State the measure of the report's goal, by default how fast a schedule mixes. Lost nodes are named first.

    Examples
    --------
    >>> from topokit import analyze, design
    >>> answer(analyze(design("ring", 12)))
    'ring-12 needs 74 rounds to reduce the consensus error 1000-fold.'
    """
    if report.goal == "training":
        sentence = _training_sentence(report)
    else:
        sentence = _speed_sentence(report)
        time_to_agree = None if report.trace is None else report.trace.time_to_agree_text()
        if time_to_agree:
            sentence += f" That is {time_to_agree}."
    if report.without is not None:
        return f"{report.without.headline()} {sentence}"
    return sentence


def stated_rounds_to_agree(report: Report) -> int | None:
    """Return the number of rounds that `answer` states."""
    if report.failures is not None:
        return report.rounds_to_agree
    if report.exact_after:
        return report.exact_after
    if report.exact_averaging:
        return report.period
    return report.worst_case_rounds


def why_unfit_for_training(report: Report) -> str:
    """Say why a schedule does not suit training, whatever its steady distance is. Return "" if it does."""
    if report.amplifies:
        return AMPLIFICATION_REASON
    if report.favours_nodes:
        return WEIGHTED_OPTIMUM_REASON
    return ""


def _training_sentence(report: Report) -> str:
    if reason := why_unfit_for_training(report):
        return f"{report.name} does not suit training: {reason}."
    if diverges_with_failures(report):
        return _speed_sentence(report)
    distance = steady_distance_text(report)
    if report.active_nodes is not None:
        if distance is None:
            return f"{report.name} has no steady distance in training."  # a note says why
        return f"The active models of {report.name} have a steady distance of {distance}."
    if distance is None:
        return f"{report.name} has no steady distance in training: {NO_DISTANCE_REASON}."
    return f"{report.name} has a steady distance of {distance}."


def steady_distance_text(report: Report) -> str | None:
    """Return the steady distance with its settings and its scale, or None if there is none."""
    cell = report._distance_cell
    if cell is None:
        return None
    number = str(cell) if isinstance(cell, Mean | Estimated) else f"{cell:.3g}"
    rounds_per_step = 1 if report.kind == "pairwise" else report.rounds_per_step  # its rates set its rounds
    return f"{append_distance_settings(number, report.memory, rounds_per_step)} in training (0 is best, 1 never mixes)"


def _speed_sentence(report: Report) -> str:
    if report.failures is not None:
        return f"{report.name} {report.failures.describe_convergence()}."
    if report.active_nodes is not None:
        return _teleportation_sentence(report)
    if report.gap_per_round == 0 and not report.connected:
        return f"{report.name} has a spectral gap of 0: its nodes never agree, because they are not connected."
    proof = report.exact_averaging
    if report.exact_after is not None:
        return f"{report.name} {describe_rounds_to_consensus(report.exact_after, exact=True)} (proved)."
    if proof is not None and proof.status != "false":
        how = "proved" if proof.status == "proved" else "up to rounding"
        return f"{report.name} {describe_rounds_to_consensus(proof.period, exact=True)} ({how})."
    if report.worst_case_rounds is not None:
        return f"{report.name} {describe_rounds_to_consensus(report.worst_case_rounds, exact=False)}."
    if report.pairwise is not None:
        steps = shown_steps(report.pairwise)
        return f"{report.name} {describe_rounds_to_consensus(steps, exact=False, random=True, unit='step')}."
    if report.goal == "agreement":
        rounds = mark_like_rounds(report, report.rounds_to_agree)
        if rounds is not None:
            return f"{report.name} {describe_rounds_to_consensus(rounds, exact=False, random=True)}."
    gap = shown_gap(report)
    if gap is not None:
        return f"{describe_spectral_gap(report.name, gap, report.period)}."
    return f"{report.name}: {_explain_missing_gap(report)}."


def _teleportation_sentence(report: Report) -> str:
    if report.worst_case_rounds is None:
        return f"{report.name} has no number of rounds to agree."  # a note says why
    rounds = describe_rounds_to_consensus(report.worst_case_rounds, exact=False)
    return f"{report.name} {rounds} among its active models."


def _explain_missing_gap(report: Report) -> str:
    if report.push_pull is not None:
        return f"for push-pull methods, {report.push_pull.sentence()}"
    factor = report.expected_contraction
    if factor is not None:
        bound = format_contraction_bound(factor)
        return f"each random round multiplies the expected squared consensus error by at most {bound}"
    if report.period is None:
        return "its rounds are random"
    return "the convergence rates of plain averaging do not apply to these weights"
