"""The report on a mixing schedule. Each metric is a cached property of `Report`, and `lines` turns it into text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import cached_property
from html import escape
from math import sqrt
from typing import TYPE_CHECKING, Any, Literal, Self, TypeAlias, get_args

import numpy as np
from scipy import sparse

import topokit
from topokit.analysis.agreement import simulate_period, simulate_random_rounds, worst_case_of_period
from topokit.analysis.bottleneck import Bottleneck, GraphDetails, find_bottleneck
from topokit.analysis.gap import Gap, gap_of_expectation, gap_of_period
from topokit.analysis.line_registry import REPORT_LINES, format_lines, headline, key_metrics_as_text
from topokit.analysis.node_loss import NodeLoss
from topokit.analysis.notes import Notes
from topokit.analysis.period_rates import PeriodRates
from topokit.analysis.report_json import figures_as_json
from topokit.analysis.round_rates import ESTIMATE_NOTE, RoundRates, RoundReport
from topokit.analysis.structure import Structure, is_one_sided
from topokit.analysis.trace_time import Timeline
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.acid import AcidConstants, Resistances, acid_constants_of, effective_resistances, natural_rates
from topokit.convergence.averaging import AveragingProof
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
from topokit.convergence.proofs.push_pull import PushPullProof, prove_push_pull
from topokit.convergence.proofs.windows import Windows, worst_window
from topokit.convergence.push_sum import dense_product, perron_vector
from topokit.convergence.stability import step_amplifies_error
from topokit.convergence.steps import favours_some_nodes
from topokit.convergence.transient import MixingTime, Transient, effective_mixing_time, transient_iterations
from topokit.errors import ConvergenceError, GraphError, InputError, ScheduleError
from topokit.graphs.adjacency import adjacency_of_edges, as_csr
from topokit.kinds import Kind, Pairwise, Teleport, Trees
from topokit.kinds.failing import Failing
from topokit.kinds.function import FromFunction
from topokit.kinds.teleport import ACTIVE_MODELS_NOTE, MOVING_MODELS_NOTE, SEVERAL_TEAMS_NOTE
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.matrix.trace import union_adjacency
from topokit.node_names import Name
from topokit.skew import DataDisagreement, LabelCounts
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.skew.steady import Estimate, estimate_distance
from topokit.spectral import DENSE_LIMIT, Spectrum, fiedler_value
from topokit.spectral.groups import translation_group_shape
from topokit.system.sizes import TRAINING_RANKING_NODES_LIMIT
from topokit.text.tables import to_html
from topokit.weights.optimal.recheck import Optimality

if TYPE_CHECKING:
    import topokit.network
    import topokit.trees.proof

Goal: TypeAlias = Literal["agreement", "training"]

# What a report needs besides its figures: for their text, and to compute those that it lacks.
SETTING_NAMES = ("memory", "rounds_per_step")
EXACT_GAP = {"is_lower_bound": False, "gap_error": 0.0}  # what qualifies the gap, with the values for an exact one
CONTEXT_NAMES = (*SETTING_NAMES, "unknown", *EXACT_GAP)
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
    """

    memory: float = DEFAULT_DECAY
    rounds_per_step: int = 1

    _rule: Kind
    _label_counts: LabelCounts | None
    _labels: Sequence[Name] | None
    _graph_details: GraphDetails | None

    def __init__(self, **figures: Any) -> None:
        self._set(dict.fromkeys(METRIC_NAMES) | EXACT_GAP | figures)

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
        note = report._structure.note_on_mean()
        if note is not None:
            report._notes.add(note)
        return report

    def having(self, **figures: Any) -> Self:
        """Return a copy with some attributes replaced. Metrics that were already computed do not follow them."""
        report = type(self).__new__(type(self))
        vars(report).update(vars(self))
        report._notes = copy(self._notes)
        if "_rates" in vars(self):  # the copy keeps what has been computed, but takes its own notes from now on
            report._rates = copy(self._rates)
            report._rates.notes = report._notes
        report._set(figures)
        return report

    def _set(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            if name == "notes":
                self._notes.texts = tuple(value)
            elif name == "unknown":
                self._notes.unknown = value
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

    @cached_property
    def _notes(self) -> Notes:
        return Notes()

    @cached_property
    def _structure(self) -> Structure:
        return Structure(self._rule)

    @cached_property
    def _rates(self) -> PeriodRates:
        return PeriodRates(self._structure, self._notes)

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
        return self._structure.period

    hash: str | None = None

    @cached_property
    def symmetric(self) -> bool | None:
        """Whether every round is symmetric. None if that depends on the random draw."""
        return self._structure.symmetric

    @cached_property
    def doubly_stochastic(self) -> bool | None:
        """Whether all rows and columns of every round sum to 1. None if that depends on the random draw."""
        return self._structure.doubly_stochastic

    @cached_property
    def nonnegative(self) -> bool | None:
        """Whether no round has a negative weight. None if that depends on the random draw."""
        return self._structure.nonnegative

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
        return self._structure.faults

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
            self._notes.add("peers and messages include those of failed links")
            return message_counts_by_round(self._rule.base)  # only whole periods give the exact mean
        if self._structure.is_random and self.kind != "pairwise":  # each round of pairs has two messages
            note = f"peers and messages are counted in rounds 0 to {NUM_SAMPLED_ROUNDS - 1}"
            if isinstance(self._rule, Failing):
                note += ", including those of failed links"
            self._notes.add(note)
        return message_counts_by_round(self._rule)

    @cached_property
    def _active_models(self) -> Report | None:
        """For TELEPORTATION with one team, the report on the rounds among its models."""
        if not isinstance(self._rule, Teleport):
            return None
        rounds = self._rule.among_active()
        self._notes.add(SEVERAL_TEAMS_NOTE if rounds is None else ACTIVE_MODELS_NOTE)
        return None if rounds is None else Report.of(rounds)

    # How fast the rounds converge.

    @cached_property
    def slem(self) -> float | None:
        """Second largest eigenvalue modulus of W, if the period is one round. For longer periods, see `rounds`."""
        return self._rates.slem

    @cached_property
    def spectral_gap(self) -> float | None:
        """The same number as `gap_per_round`."""
        return self.gap_per_round

    @cached_property
    def beta(self) -> float | None:
        """||W - J||_2, for a period of one round."""
        if self.spectrum is None or self._rates.rough_spectrum is not None:
            return None
        return self.spectrum.beta

    @cached_property
    def smallest_eigenvalue(self) -> float | None:
        """The smallest real part of an eigenvalue of W, if the period is one round with reliable eigenvalues."""
        return self._rates.smallest_eigenvalue

    @cached_property
    def spectrum(self) -> Spectrum | None:
        """The SLEM and beta with their bounds, if the period is one round; otherwise None."""
        return self._rates.spectrum

    @cached_property
    def eigenvalues(self) -> tuple[float | complex, ...] | None:
        """The eigenvalues of the product of a period, starting with 1.

        None above 1,000 nodes, if rounding errors move one of them, or if the product of several rounds is not normal.
        """
        return self._rates.eigenvalues

    @cached_property
    def rounds(self) -> tuple[RoundReport, ...]:
        """The metrics of each round of the period. Empty for random schedules."""
        messages, _, max_in, max_out = (counts.tolist() for counts in self._message_counts)
        return tuple(
            RoundReport(*self._rates_of_round(t), messages[t], max_in[t], max_out[t])
            for t in range(len(self._structure.matrices))
        )

    def _rates_of_round(self, t: int) -> RoundRates:
        if self.period == 1 and is_one_sided(self) and self.slem is not None:
            return RoundRates(self.slem, self.gap_per_round)
        return self._rates.of_round(t, self._message_counts)

    @cached_property
    def contraction(self) -> float | None:
        """The worst-case factor by which one period multiplies the consensus error, ||W^(tau-1) ... W^(0) - J||_2.

        For random schedules, it is the square root of `expected_contraction`.
        """
        if self.expectation is not None:
            return sqrt(self.expectation.value)
        return None if self._rates.contraction is None else self._rates.contraction.value

    @cached_property
    def contraction_per_round(self) -> float | None:
        """The geometric mean of the contraction per round, ``contraction ** (1 / period)``.

        If only the columns or only the rows sum to 1, it is the factor in the long run, ``|lambda_2| ** (1 / period)``.
        """
        if self._structure.is_random:
            return self.contraction
        return self._rates.contraction_per_round

    @cached_property
    def gap_per_round(self) -> float | None:
        """The spectral gap, which every command and plot shows. For one matrix, it is 1 - SLEM.

        For several, it is 1 - ||W^(T-1) ... W^(0) - J||_2^(1/T), where T is the smallest multiple of the period
        that reduces the error 1000-fold. If the product of a period is normal, any number of periods gives the same
        gap. Random rounds, two copies and push-sum have 1 - `contraction_per_round`. Pairs have the mean rate per step.
        TELEPORTATION has the gap of the rounds among its active models.
        """
        return self._gap.value

    @cached_property
    def is_lower_bound(self) -> bool:
        """Whether `gap_per_round` may be too small."""
        return self._gap.is_lower_bound

    @cached_property
    def gap_error(self) -> float:
        """The estimated error of a gap that comes from drawn rounds, or from an eigenvalue that rounding can move."""
        return self._gap.error

    @cached_property
    def _gap(self) -> Gap:
        if self._active_models is not None:
            return self._active_models._gap
        if isinstance(self._rule, Failing):
            return Gap(
                self._notes.compute("the spectral gap", gap_under_failures, self._rule, self._from_random_values)
            )
        if isinstance(self._rule, Pairwise):
            if self.pairwise is None:
                return Gap(None)
            return Gap(self.pairwise.gap_per_step, is_lower_bound=self.pairwise.method == "bound")
        if not self._structure.is_random:
            return gap_of_period(self._rates, lambda: self.worst_case_rounds)
        if isinstance(self._rule, Teleport) or self.expectation is None:
            return Gap(None)
        return gap_of_expectation(self.expectation)

    @cached_property
    def expectation(self) -> Expectation | None:
        """Largest eigenvalue of E[WᵀW] - J.

        A random round multiplies the expected squared consensus error by at most this factor.
        """
        if not self._structure.is_random or self.kind == "failures" or isinstance(self._rule, AcidPairs):
            return None
        result = expectation_or_reason(self._rule)
        if isinstance(result, str):
            note = f"the expected contraction {result}"
            self._notes.add(note)
            if self.is_from_drawn_rounds:
                self._notes.unknown = {**self.unknown, "the expected contraction": note}
            return None
        if result.interval is not None and result.rounds is not None:
            self._notes.add(ESTIMATE_NOTE)
            if result.is_bound:
                self._notes.add_unknown(
                    "the expected contraction", describe_gap_interval(result.interval, result.rounds)
                )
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
        return self._notes.compute("the number of steps to agree", pairwise_agreement, self._rule)

    @cached_property
    def exact_averaging(self) -> AveragingProof | None:
        """The result of checking whether one period averages exactly, that is, whether its product is J."""
        return self._rates.exact_averaging

    @cached_property
    def exact_after(self) -> int | None:
        """Smallest number of rounds, starting at round 0, after which every node provably holds the average."""
        return self._rates.exact_after

    @cached_property
    def windows(self) -> Windows | None:
        """How well the schedule averages if it starts at any round of the period, not only at round 0."""
        if len(self._structure.matrices) < 2 or self.exact_averaging is None:
            return None
        return self._notes.compute("the worst start round", worst_window, self._structure.matrices, copies=self.copies)

    @cached_property
    def push_pull(self) -> PushPullProof | None:
        """Rounds until parameters have spread down the tree (pull) and gradients are summed at its root (push)."""
        if not self._structure.matrices or self.mixing != "push-pull":
            return None
        return prove_push_pull(self._structure.matrices)

    @cached_property
    def perron(self) -> tuple[float, float] | None:
        """Range of the limiting weights that push-sum divides by, at the end of a period."""
        if self.mixing != "column-stochastic" or not self._structure.matrices or not self.nonnegative:
            return None
        weights = self._notes.compute("the Perron vector", self._compute_perron_vector)
        if weights is None:
            return None
        return float(self.nodes * weights.min()), float(self.nodes * weights.max())

    def _compute_perron_vector(self) -> FloatArray | None:
        W = self._structure.matrices[0]
        if self.period != 1:
            product = dense_product(self._structure.matrices)
            W = MixingMatrix.from_matrix(product / product.sum(axis=0))  # the errors of the sums grow with the length
        if not (W.weight[W.target == W.source] > 0).any():
            self._notes.add("no node has a self-loop, so the push-sum weights may not converge")
            return None
        try:
            return perron_vector(W)
        except GraphError:  # rounds without self weights can be connected although their product is not
            self._notes.add("the product of the period is not connected, so some push-sum weights may vanish")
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
        if not self._structure.is_plain_averaging or isinstance(self._rule, AcidPairs):
            return None
        try:
            return self._notes.compute(
                "the effective number of neighbours", effective_neighbours, self._structure.rule_as_plain_averaging
            )
        except InputError as error:
            self._raise_if_function_failed(error)
            return None  # negative weights leave no stationary variance, or the linear system is too large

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
            self._notes.add(MOVING_MODELS_NOTE)
        # The decay of deviations can hide a slow divergence, but training refuses such a schedule.
        if (self._active_models or self).nodes > TRAINING_RANKING_NODES_LIMIT.most or diverges_with_failures(self):
            return None
        try:
            if self.kind == "pairwise":  # its rates set the rounds of a step
                return self._notes.compute(
                    "the steady distance", estimate_distance, self._rule, self._label_counts, memory=self.memory
                )
            return estimate_distance(
                self._rule, self._label_counts, memory=self.memory, rounds_per_step=self.rounds_per_step
            )
        except (InputError, ConvergenceError) as error:
            self._raise_if_function_failed(error)
            if self.is_from_drawn_rounds and isinstance(error, ConvergenceError):
                self._notes.add_unknown("the steady distance", str(error))
            return None  # D-SGD cannot use the schedule, or its period is too large

    @property
    def is_from_drawn_rounds(self) -> bool:
        """Whether the metrics are estimated from a sample of the rounds, because a user's function draws them."""
        return self.kind == FromFunction.name  # a report that was loaded has no rule to ask

    def _raise_if_function_failed(self, error: Exception) -> None:
        """Raise an error about a round that the user's function returned. It does not mean that a metric is missing."""
        if self._rule.without_failures.is_black_box and isinstance(error, GraphError | ScheduleError):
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
        if not self._structure.is_plain_averaging or self.contraction is None:
            return None
        return self._notes.compute(
            "the effective mixing time",
            effective_mixing_time,
            self._structure.rule_as_plain_averaging,
            contraction=self.contraction,
        )

    @cached_property
    def worst_case_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold in the worst case."""
        if isinstance(self._rule, Failing):
            return None if self.failures is None else self.failures.worst_case
        if self._active_models is not None:
            return self._active_models.worst_case_rounds
        return worst_case_of_period(self._rates)

    @cached_property
    def simulated_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold from random initial values."""
        if self.failures is not None:
            return self.failures.rounds
        if self._structure.is_random:
            return simulate_random_rounds(self._rule, self.expectation, self.seed, self._notes)
        return simulate_period(self._rates, self.worst_case_rounds, self.seed)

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
        if not self._structure.matrices:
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
        rounds = self.worst_case_rounds if self._structure.preserves_mean or self.kind == "teleport" else None
        if self._structure.is_random and self.expectation is not None:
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
        if n < 2 or not self._structure.matrices or self.kind == "trees":
            return None
        support = union_adjacency(self._structure.matrices, n)
        return self._notes.compute("the Fiedler value", fiedler_value, sparse.csr_array(support + support.T))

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
        if not self._structure.is_one_positive_graph:
            return None
        nodes, edges, _ = natural_rates(self._rule)
        return self._notes.compute("the effective resistance", effective_resistances, adjacency_of_edges(nodes, edges))

    @cached_property
    def acid(self) -> AcidConstants | None:
        """The constants chi1 and chi2, and the resulting parameters of the asynchronous algorithm A²CiD².

        They belong to the Laplacian in which each edge is weighted by its rate of averaging: chi1 is the inverse of its
        second smallest eigenvalue, and chi2 is half the largest effective resistance of an edge.
        """
        if not self._structure.is_one_positive_graph:
            return None
        return self._notes.compute("the speed-up of A2CiD2", acid_constants_of, self._rule)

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

    @property
    def notes_so_far(self) -> tuple[str, ...]:
        """The notes on the metrics that have been read. Unlike `notes`, this computes nothing."""
        return self._notes.texts

    @property
    def unknown(self) -> Mapping[str, str]:
        """The note on each computation so far that did not converge, by the subject of the note."""
        return self._notes.unknown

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
        title = headline(self) if self.goal else self.name
        lines = [f"  {label:<24}{text}" for label, text in self.lines()]
        return "\n".join([title, *lines])

    __repr__ = __str__

    def _repr_html_(self) -> str:
        return f"<p>{escape(headline(self))}</p>{to_html(['', self.name], list(key_metrics_as_text(self).items()))}"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Report) and self.figures() == other.figures()

    def __getstate__(self) -> dict[str, Any]:
        """Return the known figures, and the context and the source under private names."""
        state = {name: value for name, value in vars(self).items() if name in FIGURE_NAMES or name in SOURCE_NAMES}
        has_gap = "gap_per_round" in vars(self)  # without it, reading what qualifies it would compute it
        context = {f"_{name}": getattr(self, name) for name in CONTEXT_NAMES if has_gap or name not in EXACT_GAP}
        return state | context | {"notes": self.notes_so_far}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "_rule" in state:
            vars(self).update({name: state[name] for name in SOURCE_NAMES})
        else:
            self._set(dict.fromkeys(METRIC_NAMES) | EXACT_GAP)
        self._set({name: state[name] for name in (*FIGURE_NAMES, "notes") if name in state})
        self._set({name: state[f"_{name}"] for name in CONTEXT_NAMES if f"_{name}" in state})


_PUBLIC_MEMBERS = {
    name: member for name, member in vars(Report).items() if not name.startswith("_") and name not in CONTEXT_NAMES
}
METRIC_NAMES = [name for name, member in _PUBLIC_MEMBERS.items() if isinstance(member, cached_property)]
# The metrics, and the attributes that a report is given.
FIGURE_NAMES = [name for name in _PUBLIC_MEMBERS if name in METRIC_NAMES or name in Report.__annotations__]


def check_goal(goal: Goal | None) -> None:
    """Raise `InputError` for an unknown goal."""
    if goal not in (None, *get_args(Goal)):
        raise InputError(f"goal must be 'agreement' or 'training', got {goal!r}")


def compute_full_report(report: Report) -> Report:
    """Compute all metrics of a lazy report. The result keeps no mixing matrices in memory."""
    figures = report.figures()  # computing them completes the context
    context = {name: getattr(report, name) for name in CONTEXT_NAMES}
    return Report(**figures, **context)


def diverges_with_failures(report: Report) -> bool:
    """Return whether failures make the expected error grow."""
    if report.nonnegative:  # only negative weights can diverge, and they are cheaper to look for
        return False
    return report.failures is not None and bool(report.failures.diverges)


def costs_per_step(report: Report) -> dict[str, Any]:
    """Return the rounds, a node's mean messages and the predicted seconds of a step."""
    rounds = report.averagings_per_step or report.rounds_per_step
    costs = {"rounds_per_step": rounds, "messages_per_step": rounds * report.messages_per_node_and_round}
    if report.prediction is not None:
        costs["seconds_per_step"] = rounds * report.prediction.round.seconds
    return costs
