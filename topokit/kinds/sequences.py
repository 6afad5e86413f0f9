"""Rounds that repeat periodically, or are drawn at random from a list or by a named sampler.

A random round t depends only on (seed, t).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from math import gcd
from typing import Any, ClassVar

from topokit.errors import ScheduleError
from topokit.kinds.draws import Words, check_seed, thresholds
from topokit.kinds.faults import Mixing
from topokit.kinds.kind import (
    Kind,
    RoundEncoder,
    number_content,
    one_each,
    probabilities_of,
    round_content,
    rounds_of,
)
from topokit.kinds.samplers import SAMPLERS
from topokit.matrix import MatrixLike, MixingMatrix
from topokit.matrix.trace import Trace
from topokit.system.integers import to_python_number


class Cyclic(Kind):
    """Rounds that repeat periodically.

    Parameters
    ----------
    rounds : iterable of MixingMatrix, ndarray or SciPy sparse array
        The rounds of one period, round 0 first, with copies * n rows each.
    copies : {1, 2}
        Number of states that each node keeps; row c * n + i of a round is copy c of node i.
    mixing : {"doubly-stochastic", "column-stochastic", "row-stochastic", "push-pull"}
        Which sums equal one; see `Kind`.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> Cyclic(one_peer_exponential(8)).period
    3
    """

    name: ClassVar[str] = "cyclic"

    def __init__(self, rounds: Iterable[MatrixLike], *, copies: int = 1, mixing: Mixing = "doubly-stochastic") -> None:
        self.rounds: Sequence[MixingMatrix] = rounds if isinstance(rounds, Trace) else rounds_of(rounds)
        self.copies = copies
        self.mixing = mixing
        if copies not in (1, 2):
            raise ScheduleError(f"copies is {copies}; expected 1 or 2")
        rows = self.rounds[0].nodes
        if rows % copies:
            raise ScheduleError(f"the rounds have {rows} rows, which is not a multiple of {copies} copies")
        self.nodes = rows // copies

    @property
    def period(self) -> int:
        """Number of rounds after which the schedule repeats, tau."""
        return len(self.rounds)

    def round(self, t: int) -> MixingMatrix:
        """Return the mixing matrix of round t."""
        return self.rounds[t % len(self.rounds)]

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return copies, mixing and rounds as JSON values."""
        return {"copies": self.copies, "mixing": self.mixing, "rounds": [encode(W) for W in self.rounds]}

    def connections(self) -> Sequence[MixingMatrix]:
        """Return the rounds of the period, for checking connectivity."""
        return self.rounds


SUM_TOLERANCE = 1e-12  # tolerance on the sum of floating-point probabilities


class Sampled(Kind):
    """Rounds drawn independently from a list, each with its probability.

    Parameters
    ----------
    rounds : iterable of MixingMatrix, ndarray or SciPy sparse array
        The rounds to draw from, all of the same size.
    probabilities : iterable of Fraction, float or str
        One for each round; they sum to one.
    seed : int
        0 to 2^64 - 1.
    mixing : {"doubly-stochastic", "column-stochastic", "row-stochastic"}

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> kind = Sampled(one_peer_exponential(8), ["1/3", "1/3", "1/3"], seed=0)
    >>> [int(kind.round(t).source[0] + kind.round(t).source[1]) for t in range(6)]
    [1, 4, 4, 2, 2, 2]
    """

    name: ClassVar[str] = "sampled"
    copies = 1

    def __init__(
        self,
        rounds: Iterable[MatrixLike],
        probabilities: Iterable[Any],
        seed: int,
        mixing: Mixing = "doubly-stochastic",
    ) -> None:
        self.rounds = rounds_of(rounds)
        self.probabilities = probabilities_of(probabilities)
        self.seed = check_seed(seed)
        self.mixing = mixing
        one_each(rounds=self.rounds, probabilities=self.probabilities)
        self.nodes = self.rounds[0].nodes
        chances = [Fraction(p) for p in self.probabilities]
        total = sum(chances, Fraction(0))
        has_floats = any(isinstance(p, float) for p in self.probabilities)
        tolerance = SUM_TOLERANCE if has_floats else 0.0
        if abs(total - 1) > tolerance:
            raise ScheduleError(f"the probabilities sum to {number_content(total)}; expected 1")
        self._bounds = thresholds(chances)

    def round(self, t: int) -> MixingMatrix:
        """Draw round t."""
        return self.rounds[Words(self.seed, t).pick(self._bounds)]

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return mixing, rounds, probabilities and seed as JSON values."""
        return {
            "mixing": self.mixing,
            "rounds": [encode(W) for W in self.rounds],
            "probabilities": [number_content(p) for p in self.probabilities],
            "seed": self.seed,
        }

    def connections(self) -> Sequence[MixingMatrix]:
        """Return the rounds of positive probability."""
        return [W for W, p in zip(self.rounds, self.probabilities, strict=True) if p > 0]


class Drawn(Kind):
    """Rounds drawn by one of the samplers in `topokit.kinds.samplers`.

    Parameters
    ----------
    sampler : str
        Name of the sampler.
    parameters : mapping
        Parameters of the sampler. Omitted parameters get their defaults.
    seed : int
        0 to 2^64 - 1.

    Examples
    --------
    >>> kind = Drawn(5, "matching", {}, seed=3)
    >>> kind.round(0).to_dense().sum(axis=0).tolist()
    [1.0, 1.0, 1.0, 1.0, 1.0]
    """

    name: ClassVar[str] = "sampled"
    copies = 1

    def __init__(self, nodes: int, sampler: str, parameters: Mapping[str, Any], seed: int) -> None:
        if sampler not in SAMPLERS:
            raise ScheduleError(f'there is no sampler "{sampler}"; known: {", ".join(SAMPLERS)}')
        self.nodes = to_python_number(nodes)
        self.seed = check_seed(seed)
        self.sampler = SAMPLERS[sampler]
        self.parameters = self.sampler.checked(
            self.nodes, {name: to_python_number(value) for name, value in parameters.items()}
        )
        self.mixing = self.sampler.mixing

    def round(self, t: int) -> MixingMatrix:
        """Draw round t."""
        return self.sampler.sample(self.nodes, Words(self.seed, t), **self.parameters)

    def violates(self, what: str) -> bool:
        """Answer from the sampler's definition."""
        holds = {
            "symmetric": self.sampler.symmetric,
            "doubly_stochastic": self.mixing == "doubly-stochastic",
            "nonnegative": True,
        }
        return not holds[what]

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return mixing, sampler, parameters and seed as JSON values."""
        return {
            "mixing": self.mixing,
            "draw": {"name": self.sampler.name, "parameters": dict(self.parameters)},
            "seed": self.seed,
        }

    def connections(self) -> None:
        """Return None, because samplers connect all nodes by construction.

        Raises `ScheduleError` in the one exception: if all shifts and n have a common divisor above 1.
        """
        common = gcd(self.nodes, *(self.parameters.get("shifts") or [1]))
        if common > 1:
            raise ScheduleError(
                f"the graph is disconnected: the shifts join only nodes that are a multiple of {common} apart"
            )
