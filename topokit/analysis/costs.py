"""The third part of `Metrics`: communication costs, and metrics that matter for training."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from scipy import sparse

from topokit.analysis.rates import RateMetrics
from topokit.analysis.structure import ReportOrMetrics, is_one_sided
from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.convergence.acid import AcidConstants, Resistances, acid_constants_of, effective_resistances, natural_rates
from topokit.convergence.averaging import simulated_rounds
from topokit.convergence.consensus import MAX_SIMULATED_ROUNDS
from topokit.convergence.messages import expected_rounds, messages_of_busiest_node
from topokit.convergence.neighbours import EffectiveNeighbours, effective_neighbours
from topokit.convergence.pairwise.clocks import AcidPairs
from topokit.convergence.stability import step_amplifies_error
from topokit.convergence.transient import MixingTime, Transient, effective_mixing_time, transient_iterations
from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.kinds import Cyclic, Kind
from topokit.matrix.trace import stored_matrices, union_adjacency
from topokit.skew import LabelCounts
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.skew.steady import Estimate, estimate_distance
from topokit.spectral import DENSE_LIMIT, fiedler_value, is_symmetric
from topokit.spectral.periods import squared_fourier_moduli
from topokit.system.sizes import TRAINING_RANKING_NODES_LIMIT

# Limits for metrics that have no closed form or other shortcut. Beyond these limits, they would take minutes.
MAX_SIMULATED_WORK = 5e9  # multiplications
MAX_ASSUMED_ROUNDS = 20_000  # in the estimate of that work
SIMULATED_VECTOR_LENGTH = 64
# Pairs need at least half of their bound from one round, and random values about half of the worst case.
MAX_PAIRWISE_BOUND = 10 * MAX_SIMULATED_ROUNDS


def diverges_with_failures(metrics: ReportOrMetrics) -> bool:
    """Return whether failures make the expected error grow."""
    if metrics.nonnegative:  # only negative weights can diverge, and they are cheaper to look for
        return False
    return metrics.failures is not None and bool(metrics.failures.diverges)


class CostMetrics(RateMetrics):
    """The part of `Metrics` that concerns rounds, messages and training."""

    def __init__(
        self,
        rule: Kind,
        *,
        seed: int = 0,
        notes: Sequence[str] = (),
        label_counts: LabelCounts | None = None,
        memory: float = DEFAULT_DECAY,
        rounds_per_step: int = 1,
    ) -> None:
        super().__init__(rule, seed=seed, notes=notes)
        self.label_counts = label_counts
        self.memory = memory
        self.rounds_per_step = rounds_per_step

    @cached_property
    def effective_neighbours(self) -> EffectiveNeighbours | None:
        """The number of nodes over which gradient noise is effectively averaged. Older noise counts less.

        It ranges from 1 (an isolated node) to n (exact averaging in every round).
        """
        if not self._is_plain_averaging or isinstance(self.rule, AcidPairs):
            return None
        try:
            return self._compute_or_note(
                "the effective number of neighbours", effective_neighbours, self._rule_as_plain_averaging
            )
        except InputError:
            return None  # negative weights leave no stationary variance, or the linear system is too large

    @cached_property
    def amplifies(self) -> bool:
        """Whether the rounds of a step can increase the consensus error, which makes a schedule unfit for training."""
        return step_amplifies_error(self.rule, self.rounds_per_step)

    @cached_property
    def _distance_estimate(self) -> Estimate | None:
        # The decay of deviations can hide a slow divergence, but training refuses such a schedule.
        if self.nodes > TRAINING_RANKING_NODES_LIMIT.most or diverges_with_failures(self):
            return None
        try:
            if self.kind == "pairwise":  # its rates set the rounds of a step
                return self._compute_or_note(
                    "the steady distance", estimate_distance, self.rule, self.label_counts, memory=self.memory
                )
            return estimate_distance(
                self.rule, self.label_counts, memory=self.memory, rounds_per_step=self.rounds_per_step
            )
        except (InputError, ConvergenceError):
            return None  # D-SGD cannot use the schedule, or its period is too large

    @cached_property
    def steady_distance(self) -> float | None:
        """The value of `topokit.steady_distance`, with the label counts if there are any."""
        return None if self._distance_estimate is None else self._distance_estimate.value

    @cached_property
    def steady_distance_error(self) -> float | None:
        """How far `steady_distance` may be off, with a confidence of about 99 %. It is 0 if nothing was sampled."""
        return None if self._distance_estimate is None else self._distance_estimate.error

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
    def _rule_as_plain_averaging(self) -> Kind:
        """The rule as plain averaging. Push-sum is plain averaging if its weights happen to be doubly stochastic."""
        if self.rule.mixing == "doubly-stochastic":
            return self.rule
        return Cyclic(self._matrices)

    @cached_property
    def simulated_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold from random initial values."""
        if self.failures is not None:
            return self.failures.rounds
        if isinstance(self.rule, AcidPairs):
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
        rule = self._rule_as_plain_averaging if self._is_plain_averaging else self.rule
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
        work_per_round = self.rule.round(0).nonzeros * SIMULATED_VECTOR_LENGTH
        return min(rounds, MAX_ASSUMED_ROUNDS) * work_per_round > MAX_SIMULATED_WORK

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
        rounds = self.worst_case_rounds if self._preserves_mean else None
        if self._is_random and self.expectation is not None:
            rounds = expected_rounds(self.expectation.value, ERROR_REDUCTION_FACTOR)
        if self.pairwise is not None:
            rounds = self.pairwise.rounds
        if self.failures is not None:
            rounds = self.failures.worst_case or self.failures.rounds
        return None if rounds is None else messages_of_busiest_node(self.rule, rounds)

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

    @cached_property
    def resistance(self) -> Resistances | None:
        """Effective resistance between the two ends of an edge, with every edge a unit resistor. A bridge has 1."""
        if not self._is_one_positive_graph:
            return None
        nodes, edges, _ = natural_rates(self.rule)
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
        return self._compute_or_note("the speed-up of A2CiD2", acid_constants_of, self.rule)
