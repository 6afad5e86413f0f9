"""The third part of a report: communication costs, and metrics that matter for training."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any

from scipy import sparse

from topokit.analysis.figures import Column, figure
from topokit.analysis.rates import Rates
from topokit.convergence import FACTOR
from topokit.convergence.acid import AcidConstants, Resistances, acid_constants_of, effective_resistances, natural_rates
from topokit.convergence.averaging import simulated_rounds
from topokit.convergence.consensus import MAX_SIMULATED
from topokit.convergence.messages import busiest_messages, expected_rounds
from topokit.convergence.neighbours import EffectiveNeighbours, effective_neighbours
from topokit.convergence.stability import amplifies
from topokit.convergence.transient import MixingTime, Transient, effective_mixing_time, transient_iterations
from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.kinds import Cyclic, Kind
from topokit.matrix.trace import blocks_of, union_of
from topokit.skew import DataDisagreement, LabelCounts
from topokit.skew.memories import MEMORY, with_memory
from topokit.skew.steady import Estimate, distance_cell, estimate_distance
from topokit.spectral import DENSE_LIMIT, fiedler_value, is_symmetric
from topokit.spectral.periods import squared_symbols
from topokit.system.sizes import TRAINING_RANKING
from topokit.text.tables import Mean

if TYPE_CHECKING:
    from topokit.network import Prediction
    from topokit.trees.proof import TreeBounds, TreeProof

# Limits for metrics that have no closed form or other shortcut. Beyond these limits, they would take minutes.
MAX_SIMULATED_WORK = 5e9  # multiplications
SIMULATED_DIM = 64


class Costs(Rates):
    """The metrics of a `Report` that concern rounds, messages, seconds and training."""

    prediction: Prediction | None
    trees: TreeProof | None
    disagreement: DataDisagreement | None
    _label_counts: LabelCounts | None = None  # in the order of the nodes
    _memory: float = MEMORY  # of the steady distance
    _rounds_per_step: int = 1

    @property
    @figure("trees")
    def _trees_text(self) -> str | None:
        """Each spanning tree sums one share of the vector at its root, and sends the sum back to all nodes."""
        return None if self.trees is None else self.trees.sentence()

    @property
    def _tree_bounds(self) -> TreeBounds | None:
        return None if self.trees is None else self.trees.bounds

    @property
    @figure("lower bound")
    def _tree_bound_text(self) -> str | None:
        """Predicted time on the network that the trees were designed for, and the lower bound that the file proves."""
        return None if self._tree_bounds is None else self._tree_bounds.sentence()

    @property
    @figure("bound from cuts")
    def _cut_text(self) -> str | None:
        """Time that one vector needs to cross the narrowest network cut that was found."""
        return None if self._tree_bounds is None else self._tree_bounds.cut_sentence()

    @property
    @figure("bottleneck")
    def _bottleneck_text(self) -> str | None:
        """The part of the network that limits the trees, and the time that doubling its bandwidth would save."""
        return None if self._tree_bounds is None else self._tree_bounds.bottleneck.sentence()

    @cached_property
    @figure(
        "effective neighbours",
        Column(
            "effective_neighbours",
            "eff. neighbours",
            "$n_W(0.99)$",
            "effective_neighbours.value",
            title="effective neighbours",
        ),
    )
    def effective_neighbours(self) -> EffectiveNeighbours | None:
        """The number of nodes over which gradient noise is effectively averaged. Older noise counts less.

        It ranges from 1 (an isolated node) to n (exact averaging in every round).
        """
        if not self._plain:
            return None
        try:
            return self._attempt("the effective number of neighbours", effective_neighbours, self._plain_rule)
        except InputError:
            return None  # negative weights leave no stationary variance, or the linear system is too large

    @cached_property
    def amplifies(self) -> bool:
        """Whether the rounds of a step can increase the consensus error, which makes a schedule unfit for training."""
        return amplifies(self._rule, self._rounds_per_step)

    @property
    def _diverges(self) -> bool:
        """Whether failures make the expected error grow. That needs a negative weight, which is cheaper to look for."""
        return not self.nonnegative and self.failures is not None and self.failures.diverges

    @cached_property
    def _distance(self) -> Estimate | None:
        # The memory can hide a slow divergence, but training refuses such a schedule.
        if self.nodes > TRAINING_RANKING.most or self._diverges:
            return None
        try:
            return estimate_distance(
                self._rule, self._label_counts, memory=self._memory, rounds_per_step=self._rounds_per_step
            )
        except (InputError, ConvergenceError):
            return None  # D-SGD cannot use the schedule, or its period is too large

    @cached_property
    def steady_distance(self) -> float | None:
        """The value of `topokit.steady_distance`, with the label counts if there are any."""
        return None if self._distance is None else self._distance.value

    @cached_property
    def steady_distance_error(self) -> float | None:
        """How far `steady_distance` may be off, with a confidence of about 99 %. It is 0 if nothing was sampled."""
        return None if self._distance is None else self._distance.error

    @property
    def _distance_cell(self) -> float | Mean | None:
        """The steady distance, with its error if that is above 5 %."""
        return distance_cell(self.steady_distance, self.steady_distance_error)

    @property
    @figure(
        "steady distance",
        Column("steady_distance", "steady distance", "steady distance", last=True, marked="_distance_cell"),
    )
    def _distance_text(self) -> str | None:
        """How far apart the nodes' models stay in training, from 0 (complete graph) to 1 (no communication).

        It combines the effects of gradient noise and of different data: the worst differences, or those of the label
        counts. A lower value predicts a lower loss of the nodes' own models, but values within 10 % count as equal.
        A value with ± is an estimate that may be off by more than 5 %. There is none for push-sum, asynchronous
        pairs, schedules that diverge, over 5,000 nodes, and very long or dense periods.
        """
        if (cell := self._distance_cell) is None:
            return None
        value = with_memory(str(cell) if isinstance(cell, Mean) else f"{cell:.3g}", self._memory, self._rounds_per_step)
        return f"{value} in training (0 is best, 1 never mixes)"

    @cached_property
    @figure("effective mixing time", say=lambda found: found.sentence().removeprefix("effective mixing time "))
    def mixing_time(self) -> MixingTime | None:
        """The ratio τ/p, where τ rounds multiply the squared consensus error by at most 1 - p.

        This is how the schedule enters the convergence bounds of decentralized SGD.
        """
        if not self._plain or self.contraction is None:
            return None
        what = "the effective mixing time"
        return self._attempt(what, effective_mixing_time, self._plain_rule, contraction=self.contraction)

    @cached_property
    def _plain_rule(self) -> Kind:
        """The rule as plain averaging. Push-sum is plain averaging if its weights happen to be doubly stochastic."""
        return self._rule if self._rule.mixing == "doubly-stochastic" else Cyclic(self._cycle)

    @cached_property
    def simulated_rounds(self) -> int | None:
        """Rounds needed to reduce the consensus error 1000-fold from random initial values."""
        if self.failures is not None:
            return self.failures.rounds
        # Without doubly stochastic weights, there is no shortcut through many rounds.
        one_sided = self._one_sided and (self.worst_case_rounds or MAX_SIMULATED) < MAX_SIMULATED
        if not (self._averages or self._random or one_sided) or (self._plain and not self.connected):
            return None
        if self.kind == "teleport":
            self._note(
                "message counts include the hand-overs of models; consensus is simulated among the models of the "
                "first team of active nodes"
            )
        if self._cycle and self._too_long_to_simulate():
            self._note("consensus is not simulated: it would take too many rounds at this size")
            return None
        rule = self._plain_rule if self._plain else self._rule
        return simulated_rounds(rule, FACTOR, dim=SIMULATED_DIM, seed=self.seed)

    @property
    def rounds_to_agree(self) -> int | None:
        """Rounds that reduce the consensus error 1000-fold: in the worst case, or in expectation if they are random."""
        if self.failures is not None:
            return self.failures.rounds
        if self.period is not None:
            return self.worst_case_rounds
        return self.simulated_rounds if self.expectation is None else expected_rounds(self.expectation.value, FACTOR)

    def _too_long_to_simulate(self) -> bool:
        """Return whether simulating consensus round by round would exceed the work limit."""
        worst, period = min(self.worst_case_rounds or 20_000, 20_000), len(self._cycle)
        if self.exact_averaging is not None and self.exact_averaging.status != "false":
            worst = min(worst, period)
        circulant = self._plain and squared_symbols(self._cycle) is not None
        if circulant or (period == 1 and self.symmetric and self.nodes <= DENSE_LIMIT):
            return False
        return worst * sum(W.nonzeros for W in blocks_of(self._cycle)) / period * SIMULATED_DIM > MAX_SIMULATED_WORK

    @property
    @figure(
        f"rounds to shrink {FACTOR}x",
        Column("worst_case_rounds", "1000x, worst", "rounds, worst", title="rounds for 1000x less error, worst case"),
        Column(
            "simulated_rounds", "1000x, simulated", "rounds, simulated", title="rounds for 1000x less error, simulated"
        ),
    )
    def _shrink_text(self) -> str | None:
        """Rounds needed to reduce the consensus error 1000-fold.

        The worst case holds for all initial values; the simulation starts from random values.
        """
        worst, simulated = self.worst_case_rounds, self.simulated_rounds
        if self.failures is not None or (worst is None and simulated is None):
            return None
        counts = [] if self.period is None else [f"{'unknown' if worst is None else worst} in the worst case"]
        return ", ".join(counts + ([] if simulated is None else [f"{simulated} simulated"]))

    @property
    @figure("worst case")
    def _worst_text(self) -> str | None:
        """Rounds that the worst initial values need with failures. Schedules without failures use this measure."""
        return self.failures.pace() if self.failures and self.failures.worst_case else None

    @property
    @figure("time to agree")
    def _passes_text(self) -> str | None:
        """The rounds that reduce the consensus error 1000-fold, as time and as passes through the trace."""
        return None if self.trace is None else self.trace.verdict()

    @property
    def _goal(self) -> str:
        return f"to reduce the error {FACTOR}-fold{'' if self.failures is None else ' from random values'}"

    @cached_property
    def messages_per_period(self) -> int | None:
        """Number of point-to-point messages that all nodes send in one period."""
        return int(self._counts.messages.sum()) if self._cycle else None

    @cached_property
    def messages_per_round(self) -> float:
        """Mean number of messages per round, over the period or over the first 100 random rounds."""
        return float(self._counts.messages.mean())

    @cached_property
    def messages_per_node_and_round(self) -> float:
        """`messages_per_round` divided by the number of nodes."""
        return self.messages_per_round / self.nodes

    @cached_property
    def messages_to_shrink(self) -> float | None:
        """Messages that the busiest node sends to reduce the error 1000-fold (in expectation, if rounds are random)."""
        rounds = self.worst_case_rounds if self._averages else None
        if self._random and self.expectation is not None:
            rounds = expected_rounds(self.expectation.value, FACTOR)
        if self.failures is not None:
            rounds = self.failures.rounds
        return None if rounds is None else busiest_messages(self._rule, rounds)

    @property
    @figure(
        "messages",
        Column("messages_per_node_and_round", "messages/node", "messages/node", title="messages per node and round"),
        Column(
            "messages_to_shrink",
            "1000x, messages",
            "messages to consensus",
            title="messages for 1000x less error, busiest node",
        ),
        Column("bytes_per_node", "bytes/node", "bytes", of_row=True),
    )
    def _messages_text(self) -> str:
        """Number of parameter vectors sent from one node to another."""
        text = f"{self.messages_per_round:.6g} per round, {self.messages_per_node_and_round:.4g} per node per round"
        if self.messages_to_shrink is None:
            return text
        return f"{text}; the busiest node sends {self.messages_to_shrink:.6g} {self._goal}"

    @property
    @figure(
        "seconds",
        Column("seconds_per_round", "s/round", "s/round", "prediction.round.seconds", title="seconds per round"),
        Column(
            "seconds_to_shrink",
            "1000x in s",
            "s to consensus",
            "prediction.consensus.seconds",
            title="seconds for 1000x less error",
        ),
    )
    def _seconds_text(self) -> str | None:
        """Communication time predicted from the network's links: per round, and to reduce the error 1000-fold."""
        if self.prediction is None:
            return None
        until = self.prediction.consensus.seconds
        more = "" if until is None else f", {until:.4g} {self._goal}"
        return f"{self.prediction.round.seconds:.4g} per round{more}"

    @property
    def _per_step(self) -> dict[str, Any]:
        """The rounds, a node's mean messages and the predicted seconds of a step, if it has several rounds."""
        if (rounds := self._rounds_per_step) == 1:
            return {}
        found = {"rounds_per_step": rounds, "messages_per_step": rounds * self.messages_per_node_and_round}
        return found | ({} if self.prediction is None else {"seconds_per_step": rounds * self.prediction.round.seconds})

    @property
    @figure("per step")
    def _step_text(self) -> str | None:
        """The communication of a training step that has several rounds."""
        costs = zip(self._per_step.values(), ("rounds", "messages per node", "s"), strict=False)
        return ", ".join(f"{value:.4g} {unit}" for value, unit in costs) or None

    @property
    @figure("disagreement")
    def _disagreement_text(self) -> str | None:
        """Squared distance between a node's model and the mean at which D-SGD settles, given the nodes' label counts.

        It is predicted for a quadratic loss, and divided by the squared learning rate. Use it to rank schedules.
        """
        return None if self.disagreement is None else self.disagreement.sentence()

    @cached_property
    @figure(
        "transient iterations",
        Column(
            "transient_iid",
            "transient",
            r"$T_\mathrm{iid}$",
            "transient.iid",
            title="transient iterations, i.i.d. data",
        ),
        Column(
            "transient_non_iid",
            "non-i.i.d.",
            r"$T_\mathrm{non-iid}$",
            "transient.non_iid",
            title="transient iterations, non-i.i.d. data",
        ),
    )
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
        if n < 2 or not self._cycle or self.kind == "trees":
            return None
        support = union_of(self._cycle, n)
        return self._attempt("the Fiedler value", fiedler_value, sparse.csr_array(support + support.T))

    @property
    @figure("Fiedler value")
    def _fiedler_text(self) -> str | None:
        """Second smallest Laplacian eigenvalue of the union of all rounds' graphs. Larger means better connected."""
        union = "" if self.period == 1 else " (union of all rounds)"
        return None if self.fiedler_value is None else f"{self.fiedler_value:.4g}{union}"

    @cached_property
    def _one_graph(self) -> bool:
        """Whether there is one symmetric graph whose edges all have positive weights."""
        if self.kind == "trees":
            return False  # the complete graph of J is not the graph that carries the messages
        if self.mixing != "doubly-stochastic":
            return False  # on a regular graph, push-sum's matrix is symmetric, but its rounds are of another kind
        if len(self._cycle) != 1:
            return self._plain and self.kind == "pairwise"
        (W,) = self._cycle
        alone = self._plain and self.connected and self.nodes > 1 and is_symmetric(W)
        return alone and not (W.weight[W.target != W.source] < 0).any()

    @cached_property
    @figure("resistance", say=lambda found: found.sentence)
    def resistance(self) -> Resistances | None:
        """Effective resistance between the two ends of an edge, with every edge a unit resistor. A bridge has 1."""
        if not self._one_graph:
            return None
        nodes, edges, _ = natural_rates(self._rule)
        return self._attempt("the effective resistance", effective_resistances, adjacency_of_edges(nodes, edges))

    @cached_property
    @figure("A2CiD2", say=lambda found: f"with edges weighted by their rates, {found.sentence()}")
    def acid(self) -> AcidConstants | None:
        """The constants chi1 and chi2, and the resulting parameters of the asynchronous algorithm A²CiD².

        They belong to the Laplacian in which each edge is weighted by its rate of averaging: chi1 is the inverse of its
        second smallest eigenvalue, and chi2 is half the largest effective resistance of an edge.
        """
        return self._attempt("the speed-up of A2CiD2", acid_constants_of, self._rule) if self._one_graph else None
