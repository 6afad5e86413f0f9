"""What a search over short periodic sequences of rounds has found, and what no sequence can beat."""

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
from topokit.search import ENDINGS, Search, Stopped
from topokit.weights.optimal.period import period_norm


@dataclass(frozen=True)
class LearnedSequence:
    """A period of rounds that was searched for.

    Attributes
    ----------
    rounds : tuple of MixingMatrix
        Round 0 first; exact fractions where the period is proved to average exactly.
    contraction : float
        ||W_(p-1) ... W_0 - J||_2 of the period p, 0 where exact.
    exact : bool
        Whether the period averages exactly, proved in rational arithmetic.
    bound : int
        No sequence with as many peers averages exactly in fewer rounds; see `least_rounds`.
    method : str
        Where it comes from: "search", "product of 2 x 5", or the name of a topology that was not beaten.
    seconds : float or None
        To shrink errors 1000-fold on the network that was given.
    evaluations : int
        Periods whose product was computed.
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
    def of(cls, rounds: tuple[MixingMatrix, ...], bound: int, method: str = "search", **more: Any) -> LearnedSequence:
        """Measure rounds: exact only where that is proved.

        Examples
        --------
        >>> from topokit.topologies import one_peer_hypercube
        >>> LearnedSequence.of(one_peer_hypercube(8), 3).sentence()
        '3 rounds, exact (at least 3 are needed)'
        """
        exact = prove_exact_averaging(rounds).status == "proved"
        return cls(rounds, 0.0 if exact else period_norm(rounds), exact, bound, method, **more)

    @property
    def period(self) -> int:
        """Number of rounds."""
        return len(self.rounds)

    @property
    def solved(self) -> bool:
        """Whether the period averages exactly, but perhaps for rounding."""
        return self.exact or self.contraction < 1e-12

    @property
    def per_round(self) -> float:
        """Mean factor of a round, contraction^(1/period)."""
        return float(self.contraction ** (1 / self.period))

    @cached_property
    def amplification(self) -> float:
        """Largest ||W||_2 of a single round: above 1 where weights are negative, and errors may grow for a while."""
        return max(float(np.linalg.norm(W.to_dense(), 2)) for W in self.rounds)

    def provenance(self) -> dict[str, Any]:
        """Return what a schedule file says about it."""
        names = ("method", "period", "contraction", "exact", "bound", "seconds", "amplification", "evaluations")
        figures = {name: getattr(self, name) for name in names}
        return {**figures, "stopped": self.stopped, "summary": self.sentence(), **self.details}

    def sentence(self) -> str:
        """Say it in one sentence."""
        rounds = count(self.period, "round")
        if self.solved:
            how = "exact" if self.exact else "exact up to rounding"
            found = f"{rounds}, {how}" + f" (at least {self.bound} are needed)" * (self.bound > 1)
        else:
            found = f"{rounds} with contraction {self.contraction:.6g}, or {self.per_round:.6g} per round"
        if self.seconds is not None:
            found += f", {self.seconds:.4g} s to reduce the error 1000-fold"
        if self.amplification > 1 + 1e-9:
            found += f"; a single round can amplify the error {self.amplification:.3g}-fold"
        return found + {**ENDINGS, "bound": "; no sequence is shorter"}.get(self.stopped, "")


class BestSequence(Search[LearnedSequence]):
    """A search for sequences, which counts the periods that it evaluates."""

    evaluations = 0

    def keep(self, found: LearnedSequence) -> None:
        """Keep a sequence if it is better, and report it."""
        if self.offer(found, _rank(found)):
            self.say(found.sentence())

    def result(self) -> LearnedSequence:
        """Return the best sequence, with how the search ended."""
        return replace(self.best, stopped=self.stopped, evaluations=self.evaluations)


def _rank(found: LearnedSequence) -> tuple[float, float, int]:
    """Order sequences by their seconds, where they are known; else exact ones by length, and others by contraction."""
    if found.seconds is not None:
        return 0, float(f"{found.seconds:.9g}"), 0
    return (0, found.period, not found.exact) if found.solved else (1, found.per_round, found.period)


def least_rounds(nodes: int, degree: int, *, directed: bool = False) -> int:
    """Bound from below the rounds in which two or more nodes average exactly, with so many peers a node and round.

    A round multiplies the values that a node has heard of by k + 1 at most, so that ceil(log_(k+1) n) are needed. In
    pairs of an odd number of nodes somebody pauses in every round, and it takes one more (Knödel, "New gossips and
    telephones", Discrete Mathematics 13, 1975); not so where nodes may receive from one peer and send to another.
    """
    pause = degree == 1 and not directed and nodes % 2 == 1
    return floor_log(nodes - 1, degree + 1) + 1 + pause


def sequence_seconds(rounds: tuple[MixingMatrix, ...], network: Network, message_bytes: str | float) -> float:
    """Predict the seconds in which the rounds shrink every error 1000-fold; infinite if they never do.

    As `consensus_seconds`, but not less than the rounds that it takes last one after the other: where rounds differ,
    the mean round can be shorter than those that are needed.
    """
    found = consensus_seconds(Schedule.cyclic(rounds), network, message_bytes)
    if found.worst_rounds is None or found.worst_seconds is None:
        return math.inf
    each = [round_seconds(W, network, message_bytes).seconds for W in rounds]
    periods, rest = divmod(found.worst_rounds, len(rounds))
    return max(found.worst_seconds, periods * sum(each) + sum(each[:rest]))
