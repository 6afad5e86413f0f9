"""The strategy of the sequence search: which periods to try, and which known sequences to start from."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, replace
from fractions import Fraction

import numpy as np

from topokit.constructions.base_k import base_rounds
from topokit.constructions.euclid import euclid_rounds
from topokit.constructions.kronecker import kronecker_with_identities
from topokit.errors import ConvergenceError, GraphError
from topokit.kinds.kind import pair_averages
from topokit.learned.rounds.baselines import edge_colouring_links
from topokit.learned.sequences.anneal import DirectedPeriods, UndirectedPeriods, anneal_chains
from topokit.learned.sequences.learned_sequence import BestSequenceTracker, LearnedSequence, least_rounds
from topokit.learned.sequences.period_fit import matrices_from_edges, refine_to_exact_weights
from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.weights.optimal.period import period_weights
from topokit.weights.optimal.time_limit import ignoring_lack_of_time

DEFAULT_ANNEALING_STEPS = 1000  # default number of annealing moves per chain
MAX_ANNEALED_WEIGHTS = 160  # periods with more weights are not annealed if an exact sequence is known
MAX_EXTRA_ROUNDS = 3  # if no exact sequence is known, try periods up to this many rounds above the lower bound
NEARLY_EXACT_LOG_NORM = -7.0  # if ln ||product - J||_2 of a chain is below this, try to solve for exact weights


@dataclass
class SequenceSearch:
    """The search for a sequence without a network; see `learn_sequence` for the parameters."""

    best_sequence: BestSequenceTracker
    allowed: BoolArray
    degree: int
    nonnegative: bool
    seed: int
    steps: int
    has_free_weights: bool = True
    directed: bool = False

    def __post_init__(self) -> None:
        self.nodes = len(self.allowed)
        self.degree = min(self.degree, self.nodes - 1)
        self.bound = least_rounds(self.nodes, self.degree, directed=self.directed)
        # Named exact sequences, which exist for every n.
        self.known_sequences: list[tuple[str, tuple[MixingMatrix, ...]]] = []
        if self.has_free_weights and self.allowed.sum() == self.nodes * (self.nodes - 1):
            self.known_sequences = [(f"base-{self.degree + 1}", base_rounds(self.nodes, peers=self.degree))]
            if self.degree == 1:
                self.known_sequences.append(("euclid", euclid_rounds(self.nodes)))

    def find_shortest(self) -> LearnedSequence:
        """Search for the shortest exact sequence or, if none is found, for the sequence with the best contraction."""
        best_sequence = self.best_sequence
        if not self.known_sequences:
            for period in range(self.bound, self.bound + MAX_EXTRA_ROUNDS + 1):
                if self.find_with_period(period).solved or best_sequence.timed_out:
                    break
            return best_sequence.best
        for name, rounds in self.known_sequences:
            self._offer_rounds(rounds, name)
        self._try_kronecker_products()
        for period in range(best_sequence.best.period - 1, self.bound - 1, -1):
            num_weights = period * (self.nodes * self.degree // 2)
            if best_sequence.best.period > period + 1 or num_weights > MAX_ANNEALED_WEIGHTS:
                break
            self._anneal(self._undirected_search_space(period), exact=True)
        if best_sequence.best.period <= self.bound:
            best_sequence.stopped = "bound"
        return best_sequence.best

    def _try_kronecker_products(self) -> None:
        """Try Kronecker products of sequences learned for two factors of n, if such a product could be shorter."""
        for a in range(math.isqrt(self.nodes), 1, -1):
            b, rest = divmod(self.nodes, a)
            if rest or least_rounds(a, self.degree) + least_rounds(b, self.degree) >= self.best_sequence.best.period:
                continue
            parts = []
            for size in (a, b):
                factor = replace(
                    self,
                    best_sequence=BestSequenceTracker(self.best_sequence.deadline),
                    allowed=~np.eye(size, dtype=np.bool_),
                )
                parts.append(factor.find_shortest().rounds)
                self.best_sequence.evaluations += factor.best_sequence.evaluations
            # First average within groups of b consecutive nodes, then among the a nodes at each position in the groups.
            within_groups = [kronecker_with_identities(a, W, 1) for W in parts[1]]
            across_groups = [kronecker_with_identities(1, W, b) for W in parts[0]]
            self._offer_rounds((*within_groups, *across_groups), f"product of {a} x {b}")

    def find_with_period(self, period: int) -> LearnedSequence:
        """Search among sequences of `period` rounds for an exact one or, failing that, for the best contraction."""
        for name, rounds in self.known_sequences:
            if len(rounds) <= period:  # the sequence is exact, and further rounds keep the mean
                self._offer_rounds((rounds * period)[:period], name)
                break
        else:
            exact = self.has_free_weights and period >= self.bound
            if exact or not self.directed:
                self._anneal(self._undirected_search_space(period), exact=exact)
            if self.directed:
                rng = np.random.default_rng([self.seed, self.nodes, self.degree, period, 2])
                self._anneal(DirectedPeriods(self.allowed, self.degree, period, rng), exact=False)
        if self.best_sequence.best.solved and period == self.bound:
            self.best_sequence.stopped = "bound"
        return self.best_sequence.best

    def _anneal(self, periods: UndirectedPeriods | DirectedPeriods, *, exact: bool) -> None:
        """Run simulated annealing.

        If `exact`, try to solve for exact averaging; otherwise record the best contraction.
        """
        best_cost = math.inf
        best = {name: values[0].copy() for name, values in periods.start.items()}
        try:
            for chains in anneal_chains(periods, self.steps, self.best_sequence.deadline):
                self.best_sequence.evaluations += len(chains["cost"])
                k = int(chains["cost"].argmin())
                if chains["cost"][k] < best_cost - 1e-9:
                    best = {name: values[k].copy() for name, values in chains.items()}
                    best_cost = float(chains["cost"][k])
                    self.best_sequence.report_progress(
                        f"{periods.period} rounds with contraction {math.exp(best_cost):.3g}"
                    )
                if exact and isinstance(periods, UndirectedPeriods):
                    close = np.flatnonzero(chains["cost"] < NEARLY_EXACT_LOG_NORM)
                    if any(self._try_exact_weights(periods, chains["stubs"][k], chains["weights"][k]) for k in close):
                        break
        except KeyboardInterrupt:
            self._offer_rounds(periods.rounds(best))
            raise
        if self.best_sequence.cost is None or not self.best_sequence.best.solved:
            self._optimise_weights_and_offer(periods.rounds(best))

    def _try_exact_weights(self, periods: UndirectedPeriods, stubs: IntArray, weights: FloatArray) -> bool:
        """Try to refine a chain's weights to exact averaging. Each choice of pairs is tried only once.

        Return whether the refined sequence is proved exact.
        """
        if stubs.tobytes() in periods.tried_stubs:
            return False
        periods.tried_stubs.add(stubs.tobytes())
        edges, used = periods.edges_from_stubs(stubs)
        solution, fractions = refine_to_exact_weights(
            edges, used, weights, self.nodes, self.nonnegative, self.best_sequence.deadline
        )
        for values in (fractions, solution.tolist()):
            if values is not None:
                sequence = LearnedSequence.of(matrices_from_edges(self.nodes, edges, values), self.bound)
                if sequence.solved:
                    self.best_sequence.keep_if_better(sequence)
                    return sequence.exact
        return False

    def _optimise_weights_and_offer(self, rounds: tuple[MixingMatrix, ...]) -> None:
        """Record the rounds with locally optimal weights, or unchanged if the optimisation fails or time is up."""
        optimal = None
        if self.has_free_weights and not self.best_sequence.timed_out:
            # It also fails if there are too few rounds to connect the nodes.
            with suppress(ConvergenceError, GraphError), ignoring_lack_of_time():
                optimal = period_weights(rounds, nonnegative=self.nonnegative, time_limit=self.best_sequence.time_left)
        self._offer_rounds(rounds if optimal is None else optimal.rounds)
        if optimal is not None and optimal.stopped == "interrupt":
            raise KeyboardInterrupt

    def _undirected_search_space(self, period: int) -> UndirectedPeriods:
        rng = np.random.default_rng([self.seed, self.nodes, self.degree, period])
        return UndirectedPeriods(
            self.allowed, self.degree, period, rng, self.has_free_weights, self.nonnegative, self.best_sequence.deadline
        )

    def _offer_rounds(self, rounds: tuple[MixingMatrix, ...], method: str = "search") -> None:
        self.best_sequence.keep_if_better(LearnedSequence.of(rounds, self.bound, method))


def edge_colouring_rounds(allowed: BoolArray, degree: int, period: int | None) -> tuple[MixingMatrix, ...] | None:
    """Build rounds from an edge colouring of the allowed pairs, with `degree` matchings per round.

    Every edge has the weight 1/(degree + 1). The rounds are repeated to fill `period`. Return None if `period` is too
    short to use all matchings.
    """
    groups = edge_colouring_links(len(allowed), np.argwhere(np.triu(allowed)), degree)
    if period is not None and period < len(groups):
        return None
    rounds = [pair_averages(len(allowed), edges, Fraction(1, degree + 1)) for edges in groups]
    return tuple(rounds[k % len(rounds)] for k in range(period or len(rounds)))
