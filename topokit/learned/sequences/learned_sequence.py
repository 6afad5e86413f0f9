"""The result of a search for short periodic sequences, and a lower bound on their length."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from topokit.convergence.averaging import prove_exact_averaging
from topokit.errors import count
from topokit.matrix import MixingMatrix
from topokit.matrix.factors import floor_log
from topokit.network.cost import round_seconds
from topokit.network.model import Network
from topokit.network.prediction import consensus_seconds
from topokit.schedule import Schedule
from topokit.system.integers import converts_numpy_arguments
from topokit.system.pickling import PickledWithoutCaches
from topokit.system.search import STOP_REASON_SUFFIXES, Search, Stopped
from topokit.weights.optimal.period import period_norm


@dataclass(frozen=True)
class LearnedSequence(PickledWithoutCaches):
    """A period of rounds found by a search.

    Attributes
    ----------
    rounds : tuple of MixingMatrix
        The rounds, starting with round 0. The weights are exact fractions if the period provably averages exactly.
    contraction : float
        ||W_(p-1) ... W_0 - J||_2 of the period p, or 0 if averaging is exact.
    exact : bool
        Whether the period averages exactly, proved in rational arithmetic.
    bound : int
        Lower bound on the rounds of any exact sequence with this number of peers; see `least_rounds`.
    method : str
        How the sequence was found: "search", "product of 2 x 5", or the name of a topology that the search could not
        improve on.
    seconds : float or None
        Time to reduce the consensus error 1000-fold, if a network was given.
    evaluations : int
        Number of candidate periods that were evaluated.
    """

    rounds: tuple[MixingMatrix, ...]
    contraction: float
    exact: bool
    bound: int
    method: str = "search"
    seconds: float | None = None
    evaluations: int = 0
    stopped: Stopped = "end"
    details: dict[str, Any] = field(default_factory=dict)

    @classmethod
    @converts_numpy_arguments
    def of(cls, rounds: tuple[MixingMatrix, ...], bound: int, method: str = "search", **more: Any) -> LearnedSequence:
        """Create a `LearnedSequence` from rounds, computing their contraction.

        It is marked exact only if that is proved.

        Examples
        --------
        >>> from topokit.topologies import one_peer_hypercube
        >>> LearnedSequence.of(one_peer_hypercube(8), 3).sentence()
        '3 rounds, exact (at least 3 are needed with 1 peer per round)'
        """
        exact = prove_exact_averaging(rounds).status == "proved"
        contraction = 0.0 if exact else period_norm(rounds)
        return cls(rounds, contraction, exact, bound, method, **more)

    @property
    def period(self) -> int:
        """Number of rounds."""
        return len(self.rounds)

    @property
    def solved(self) -> bool:
        """Whether the period averages exactly, at least up to rounding."""
        return self.exact or self.contraction < 1e-12

    @property
    def per_round(self) -> float:
        """Geometric mean of the contraction per round, contraction^(1/period)."""
        return float(self.contraction ** (1 / self.period))

    @cached_property
    def amplification(self) -> float:
        """Largest ||W||_2 of a single round. With negative weights it can exceed 1, and amplify the error."""
        return max(float(np.linalg.norm(W.to_dense(), 2)) for W in self.rounds)

    def provenance(self) -> dict[str, Any]:
        """Return the entry for the provenance of a schedule file."""
        names = ("method", "period", "contraction", "exact", "bound", "seconds", "amplification", "evaluations")
        figures = {name: getattr(self, name) for name in names}
        return {**figures, "stopped": self.stopped, "summary": self.sentence(), **self.details}

    def sentence(self) -> str:
        """Summarise the result in one sentence."""
        rounds = count(self.period, "round")
        if self.solved:
            how = "exact" if self.exact else "exact up to rounding"
            text = f"{rounds}, {how}"
            if self.bound > 1:
                text += f" (at least {self.bound} are needed {self._bound_condition()})"
        else:
            text = f"{rounds} with contraction {self.contraction:.6g}, or {self.per_round:.6g} per round"
        if self.seconds is not None:
            text += f", {self.seconds:.4g} s to reduce the error 1000-fold"
        if self.amplification > 1 + 1e-9:
            text += f"; a single round can amplify the error {self.amplification:.3g}-fold"
        return text + {**STOP_REASON_SUFFIXES, "bound": "; no such sequence is shorter"}.get(self.stopped, "")

    def _bound_condition(self) -> str:
        """Say for which sequences `bound` holds."""
        peers = max(int(W.in_degree.max()) for W in self.rounds)
        nodes = self.rounds[0].nodes
        if self.bound > least_rounds(nodes, peers, directed=True):
            return "in pairs"
        while self.bound < least_rounds(nodes, peers, directed=True):  # the search allowed more peers than it used
            peers += 1
        return f"with {count(peers, 'peer')} per round"


class BestSequenceTracker(Search[LearnedSequence]):
    """The state of a sequence search: the best sequence so far, and the number of candidates evaluated."""

    evaluations = 0

    def keep_if_better(self, sequence: LearnedSequence) -> None:
        """Store the sequence and report it as progress, if it is better than the best so far."""
        if self.offer(sequence, _sequence_sort_key(sequence)):
            self.report_progress(sequence.sentence())

    def result(self) -> LearnedSequence:
        """Return the best sequence, with how the search ended."""
        return replace(self.best, stopped=self.stopped, evaluations=self.evaluations)


def _sequence_sort_key(sequence: LearnedSequence) -> tuple[float, float, int]:
    """Return a sort key: the seconds if known; otherwise exact sequences by length, then the rest by contraction."""
    if sequence.seconds is not None:
        return 0, float(f"{sequence.seconds:.9g}"), 0
    if sequence.solved:
        return 0, sequence.period, not sequence.exact
    return 1, sequence.per_round, sequence.period


def least_rounds(nodes: int, degree: int, *, directed: bool = False) -> int:
    """Return a lower bound on the rounds for exact averaging of n >= 2 nodes with k = `degree` peers per round.

    A round multiplies the number of initial values that have reached a node by at most k + 1, so ceil(log_(k+1) n)
    rounds are needed. With pairwise exchanges and odd n, one node is idle in every round, and one more round is needed
    (Knödel, "New gossips and telephones", Discrete Mathematics 13, 1975). This does not apply if nodes may receive from
    one peer and send to another.
    """
    rounds = floor_log(nodes - 1, degree + 1) + 1
    if degree == 1 and not directed and nodes % 2 == 1:
        rounds += 1
    return rounds


def sequence_seconds(rounds: tuple[MixingMatrix, ...], network: Network, message_bytes: str | float) -> float:
    """Predict the seconds to reduce the consensus error 1000-fold in the worst case; infinite if that never happens.

    The result is the larger of `consensus_seconds` and the total time of the rounds that are actually needed. If rounds
    differ in duration, the needed rounds can be slower than the mean round.
    """
    prediction = consensus_seconds(Schedule.cyclic(rounds), network, message_bytes)
    if prediction.worst_rounds is None or prediction.worst_seconds is None:
        return math.inf
    seconds_by_round = [round_seconds(W, network, message_bytes).seconds for W in rounds]
    periods, rest = divmod(prediction.worst_rounds, len(rounds))
    return max(prediction.worst_seconds, periods * sum(seconds_by_round) + sum(seconds_by_round[:rest]))
