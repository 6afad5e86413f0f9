"""The strategy of the sequence search: which periods to try, and which known sequences to start from."""

from __future__ import annotations

import math
from contextlib import suppress
from dataclasses import dataclass, replace
from fractions import Fraction

import numpy as np

from topokit.errors import ConvergenceError, GraphError
from topokit.kinds.kind import pair_averages
from topokit.learned.rounds.simple import colour_classes
from topokit.learned.sequences.anneal import Permutations, UndirectedPeriods, anneal
from topokit.learned.sequences.learned_sequence import BestSequence, LearnedSequence, least_rounds
from topokit.learned.sequences.period_fit import exact_weights, rounds_of
from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.topologies import base_graph
from topokit.topologies.common import kronecker
from topokit.topologies.euclid import euclid_sequence
from topokit.weights.optimal.period import period_weights

STEPS = 1000  # default number of annealing moves per chain
MOST_WEIGHTS = 160  # periods with more weights are not annealed if an exact sequence is known
LONGER = 3  # if no exact sequence is known, try periods up to this many rounds above the lower bound
CLOSE = -7.0  # if ln ||product - J||_2 of a chain is below this, try to solve for exact weights


@dataclass
class SequenceSearch:
    """The search for a sequence without a network; see `learn_sequence` for the parameters."""

    found: BestSequence
    allowed: BoolArray
    degree: int
    nonnegative: bool
    seed: int
    steps: int
    free: bool = True
    directed: bool = False

    def __post_init__(self) -> None:
        self.nodes = len(self.allowed)
        self.degree = min(self.degree, self.nodes - 1)
        self.bound = least_rounds(self.nodes, self.degree, directed=self.directed)
        self.known: list[tuple[str, tuple[MixingMatrix, ...]]] = []  # named exact sequences, which exist for every n
        if self.free and self.allowed.sum() == self.nodes * (self.nodes - 1):
            self.known = [(f"base-{self.degree + 1}", base_graph(self.nodes, peers=self.degree))]
            if self.degree == 1:
                self.known.append(("euclid", euclid_sequence(self.nodes)))

    def shortest(self) -> LearnedSequence:
        """Search for the shortest exact sequence or, if none is found, for the sequence with the best contraction."""
        found = self.found
        if not self.known:
            for period in range(self.bound, self.bound + LONGER + 1):
                if self.of_period(period).solved or found.timed_out:
                    break
            return found.best
        for name, rounds in self.known:
            self._offer(rounds, name)
        self._products()
        for period in range(found.best.period - 1, self.bound - 1, -1):
            num_weights = period * (self.nodes * self.degree // 2)
            if found.best.period > period + 1 or num_weights > MOST_WEIGHTS:
                break
            self._anneal(self._exchanges(period), exact=True)
        if found.best.period <= self.bound:
            found.stopped = "bound"
        return found.best

    def _products(self) -> None:
        """Try Kronecker products of sequences learned for two factors of n, if such a product could be shorter."""
        for a in range(math.isqrt(self.nodes), 1, -1):
            b, rest = divmod(self.nodes, a)
            if rest or least_rounds(a, self.degree) + least_rounds(b, self.degree) >= self.found.best.period:
                continue
            parts = []
            for size in (a, b):
                factor = replace(self, found=BestSequence(self.found.deadline), allowed=~np.eye(size, dtype=np.bool_))
                parts.append(factor.shortest().rounds)
                self.found.evaluations += factor.found.evaluations
            # First average within groups of b consecutive nodes, then among the a nodes at each position in the groups.
            within_groups = [kronecker(a, W, 1) for W in parts[1]]
            across_groups = [kronecker(1, W, b) for W in parts[0]]
            self._offer((*within_groups, *across_groups), f"product of {a} x {b}")

    def of_period(self, period: int) -> LearnedSequence:
        """Search among sequences of `period` rounds for an exact one or, failing that, for the best contraction."""
        for name, rounds in self.known:
            if len(rounds) <= period:  # the sequence is exact, and further rounds keep the mean
                self._offer((rounds * period)[:period], name)
                break
        else:
            exact = self.free and period >= self.bound
            if exact or not self.directed:
                self._anneal(self._exchanges(period), exact=exact)
            if self.directed:
                rng = np.random.default_rng([self.seed, self.nodes, self.degree, period, 2])
                self._anneal(Permutations(self.allowed, self.degree, period, rng), exact=False)
        if self.found.best.solved and period == self.bound:
            self.found.stopped = "bound"
        return self.found.best

    def _anneal(self, periods: UndirectedPeriods | Permutations, *, exact: bool) -> None:
        """Run simulated annealing.

        If `exact`, try to solve for exact averaging; otherwise record the best contraction.
        """
        least = math.inf
        best = {name: values[0].copy() for name, values in periods.start.items()}
        try:
            for chains in anneal(periods, self.steps, self.found.deadline):
                self.found.evaluations += len(chains["cost"])
                k = int(chains["cost"].argmin())
                if chains["cost"][k] < least - 1e-9:
                    best = {name: values[k].copy() for name, values in chains.items()}
                    least = float(chains["cost"][k])
                    self.found.say(f"{periods.period} rounds with contraction {math.exp(least):.3g}")
                if exact and isinstance(periods, UndirectedPeriods):
                    close = np.flatnonzero(chains["cost"] < CLOSE)
                    if any(self._solve(periods, chains["stubs"][k], chains["weights"][k]) for k in close):
                        break
        except KeyboardInterrupt:
            self._offer(periods.rounds(best))
            raise
        if self.found.cost is None or not self.found.best.solved:
            self._offer_optimised(periods.rounds(best))

    def _solve(self, periods: UndirectedPeriods, stubs: IntArray, weights: FloatArray) -> bool:
        """Try to refine a chain's weights to exact averaging. Each choice of pairs is tried only once.

        Return whether the refined sequence is proved exact.
        """
        if stubs.tobytes() in periods.asked:
            return False
        periods.asked.add(stubs.tobytes())
        edges, used = periods.joined(stubs)
        solution, fractions = exact_weights(edges, used, weights, self.nodes, self.nonnegative, self.found.deadline)
        for values in (fractions, solution.tolist()):
            if values is not None:
                found = LearnedSequence.of(rounds_of(self.nodes, edges, values), self.bound)
                if found.solved:
                    self.found.keep(found)
                    return found.exact
        return False

    def _offer_optimised(self, rounds: tuple[MixingMatrix, ...]) -> None:
        """Record the rounds with locally optimal weights, or unchanged if the optimisation fails or time is up."""
        optimal = None
        if self.free and not self.found.timed_out:
            with suppress(ConvergenceError, GraphError):  # also if there are too few rounds to connect the nodes
                optimal = period_weights(rounds, nonnegative=self.nonnegative, time_limit=self.found.time_left)
        self._offer(rounds if optimal is None else optimal.rounds)
        if optimal is not None and optimal.stopped == "interrupt":
            raise KeyboardInterrupt

    def _exchanges(self, period: int) -> UndirectedPeriods:
        rng = np.random.default_rng([self.seed, self.nodes, self.degree, period])
        return UndirectedPeriods(
            self.allowed, self.degree, period, rng, self.free, self.nonnegative, self.found.deadline
        )

    def _offer(self, rounds: tuple[MixingMatrix, ...], method: str = "search") -> None:
        self.found.keep(LearnedSequence.of(rounds, self.bound, method))


def colour_rounds(allowed: BoolArray, degree: int, period: int | None) -> tuple[MixingMatrix, ...] | None:
    """Build rounds from an edge colouring of the allowed pairs, with `degree` matchings per round.

    Every edge has the weight 1/(degree + 1). The rounds are repeated to fill `period`. Return None if `period` is too
    short to use all matchings.
    """
    groups = colour_classes(len(allowed), np.argwhere(np.triu(allowed)), degree)
    if period is not None and period < len(groups):
        return None
    rounds = [pair_averages(len(allowed), edges, Fraction(1, degree + 1)) for edges in groups]
    return tuple(rounds[k % len(rounds)] for k in range(period or len(rounds)))
