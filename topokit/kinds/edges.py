"""Edges that are active at random: matchings switched on and off (MATCHA), and one pair at a time (asynchronous)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fractions import Fraction
from functools import cached_property
from math import fsum
from typing import Any, ClassVar

import numpy as np

from topokit.errors import ScheduleError
from topokit.kinds.draws import Words, check_seed, thresholds
from topokit.kinds.kind import (
    Kind,
    Number,
    RoundEncoder,
    edge_array,
    number,
    number_content,
    one_each,
    pair_averages,
    probabilities_of,
    require_enough_edges,
    round_content,
)
from topokit.matrix import IntArray, MixingMatrix
from topokit.system.integers import to_python_number
from topokit.system.pickling import PickledWithoutCaches


class Matchings(Kind):
    """Random rounds in which each matching is active independently with its own probability, as in MATCHA.

    A round is W = I - weight * sum_m B_m L_m, where L_m is the Laplacian of matching m, and B_m is 1 if the matching is
    active and 0 otherwise.

    Parameters
    ----------
    matchings : iterable of iterables of pairs
        The edges of each matching; a node may occur only once per matching, and an edge in only one matching.
    probabilities : iterable of Fraction, float or str
        Activation probability of each matching.
    weight : Fraction, float or str
        Mixing weight of every active edge, positive.
    seed : int
        0 to 2^64 - 1. In round t the words of (seed, t) decide the matchings in their order, one word each.

    Examples
    --------
    >>> kind = Matchings(3, [[(0, 1)], [(1, 2)]], ["1/2", 1], "1/2", seed=0)
    >>> [kind.active(t) for t in range(3)]
    [[0, 1], [1], [1]]
    """

    name: ClassVar[str] = "matchings"
    copies = 1
    mixing = "doubly-stochastic"

    def __init__(
        self, nodes: int, matchings: Iterable[Iterable[Any]], probabilities: Iterable[Any], weight: Any, seed: int
    ) -> None:
        self.nodes = to_python_number(nodes)
        self.seed = check_seed(seed)
        self.matchings: tuple[IntArray, ...] = tuple(
            edge_array(nodes, edges, f"matchings[{m}]") for m, edges in enumerate(matchings)
        )
        self.probabilities = probabilities_of(probabilities)
        self.weight = number(weight, "weight")
        if self.weight <= 0:
            raise ScheduleError(f"weight is {number_content(self.weight)}; expected a positive weight")
        one_each(matchings=self.matchings, probabilities=self.probabilities)
        self.edges = np.concatenate(self.matchings)
        sizes = [len(edges) for edges in self.matchings]
        # The probability with which each edge is active in a round.
        self.chances = np.array(self.probabilities, dtype=np.float64).repeat(sizes)
        self._check_disjoint()

    def _check_disjoint(self) -> None:
        """Raise `ScheduleError` if a node is in two edges of a matching, or an edge in two matchings."""
        matching_of_edge: dict[tuple[int, int], int] = {}
        for m, edges in enumerate(self.matchings):
            endpoints, degrees = np.unique(edges, return_counts=True)
            if (degrees > 1).any():
                raise ScheduleError(
                    f"matchings[{m}] has node {endpoints[degrees > 1][0]} in two edges; a node may be in at most one "
                    "edge of a matching"
                )
            for u, v in edges.tolist():
                if matching_of_edge.setdefault((u, v), m) != m:
                    raise ScheduleError(
                        f"the edge {u}, {v} is in matchings[{matching_of_edge[u, v]}] and in matchings[{m}]; "
                        "an edge may be in only one matching"
                    )

    def active(self, t: int) -> list[int]:
        """Draw which matchings are active in round t."""
        words = Words(self.seed, t)
        return [m for m, p in enumerate(self.probabilities) if words.happens(p)]

    def round(self, t: int) -> MixingMatrix:
        """Draw round t."""
        active = [self.matchings[m] for m in self.active(t)]
        no_edges = np.zeros((0, 2), dtype=np.int64)
        edges = np.concatenate(active) if active else no_edges
        return pair_averages(self.nodes, edges, self.weight)

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return the matchings, probabilities, weight and seed as JSON values."""
        return {
            "matchings": [edges.tolist() for edges in self.matchings],
            "probabilities": [number_content(p) for p in self.probabilities],
            "weight": number_content(self.weight),
            "seed": self.seed,
        }

    def connections(self) -> Sequence[MixingMatrix]:
        """Return the matrix in which every matching of positive probability is active."""
        edges = self.edges[self.chances > 0]
        require_enough_edges(self.nodes, len(edges))
        return [pair_averages(self.nodes, edges, self.weight)]


class Pairwise(Kind, PickledWithoutCaches):
    """Every edge fires as a Poisson process of its own rate, independently; its two nodes then take their mean.

    Ignoring the event times, this is a sequence of events: round t is the t-th event, in which edge e fires with the
    probability rate_e / (sum of the rates).

    Parameters
    ----------
    edges : iterable of pairs
        Undirected edges.
    rates : iterable of Fraction, float or str
        Expected number of averaging events of each edge per unit of time (one gradient step); positive.
    seed : int
        0 to 2^64 - 1. Event t uses the first word of (seed, t).

    Examples
    --------
    >>> kind = Pairwise(3, [(0, 1), (1, 2)], ["1/2", "1/2"], seed=0)
    >>> [kind.edge(t) for t in range(4)]
    [(0, 1), (1, 2), (1, 2), (0, 1)]
    """

    name: ClassVar[str] = "pairwise"
    copies = 1
    mixing = "doubly-stochastic"

    def __init__(self, nodes: int, edges: Iterable[Any], rates: Iterable[Any], seed: int) -> None:
        self.nodes = to_python_number(nodes)
        self.seed = check_seed(seed)
        self.edges = edge_array(nodes, edges, "edges")
        self.rates: tuple[Number, ...] = tuple(number(rate, f"rates[{k}]") for k, rate in enumerate(rates))
        one_each(edges=self.edges.tolist(), rates=self.rates)
        for k, rate in enumerate(self.rates):
            if rate <= 0:
                raise ScheduleError(f"rates[{k}] is {number_content(rate)}; expected a positive rate")
        rates = [Fraction(rate) for rate in self.rates]
        total = sum(rates)
        shares = [rate / total for rate in rates]
        self.chances = np.array(shares, dtype=np.float64)  # the probability that each edge fires in an event
        self._bounds = thresholds(shares)

    @cached_property
    def averagings_per_step(self) -> float:
        """The expected number of events in one gradient step, which is the sum of the rates."""
        return fsum(map(float, self.rates))

    def edge(self, t: int) -> tuple[int, int]:
        """Draw the edge that fires in event t."""
        u, v = self.edges[Words(self.seed, t).pick(self._bounds)].tolist()
        return u, v

    def round(self, t: int) -> MixingMatrix:
        """Return the matrix of event t: two nodes take their mean, the others keep their values."""
        return pair_averages(self.nodes, np.array([self.edge(t)]), Fraction(1, 2))

    def content(self, encode: RoundEncoder = round_content) -> dict[str, Any]:
        """Return edges, rates and seed as JSON values."""
        return {
            "edges": self.edges.tolist(),
            "rates": [number_content(rate) for rate in self.rates],
            "seed": self.seed,
        }

    def connections(self) -> Sequence[MixingMatrix]:
        """Return one mixing matrix that uses all edges, for checking connectivity."""
        require_enough_edges(self.nodes, len(self.edges))
        return [pair_averages(self.nodes, self.edges, Fraction(1, 2 * self.nodes))]
