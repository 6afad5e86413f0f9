"""Euclid sequences: exact pairwise averaging for every n, generalised from search results for small n.

In the round with shift s, node i of a ring of m nodes is paired with node s - i. This pairing is a reflection, so each
round is a weighted sum of the identity and a reflection. An even number of nodes n = 2 m forms two rings, and node i of
one ring is paired with node i + s of the other; these pairings multiply in the same way. The product of a period is
therefore a weighted sum of the 2 m rotations and reflections of a ring, and it is exact if all weights are equal.

To achieve this, cut the ring into two arcs of coprime lengths x + y = m. In every round, each longer arc loses a piece
as long as a shorter arc, as in Euclid's algorithm: p longer and q shorter arcs become p and p + q arcs. The round's
shift is the longer length, and its weight is p/(2p + q), the fraction that is cut off. At the end, all m arcs have
length 1. A pairwise mean with shift m before these rounds, and one with shift 1 after them, complete the period.

Handling one factor of m at a time can be shorter still: a group that has already averaged acts as one position of a
smaller ring. Exact averaging is proved for each sequence by `topokit.prove_exact_averaging`; there is no general proof.
"""

from __future__ import annotations

from fractions import Fraction
from functools import lru_cache
from math import isqrt
from typing import NamedTuple

import numpy as np

from topokit.kinds.kind import pair_averages
from topokit.matrix import IntArray, MixingMatrix


class _PairingRound(NamedTuple):
    """One round: the shift that determines its pairs, and the weight that a node gives to its partner."""

    shift: int
    weight: Fraction


def euclid_rounds(nodes: int) -> tuple[MixingMatrix, ...]:
    """Build one period of the shortest Euclid sequence, for at least 2 nodes."""
    return tuple(pair_averages(nodes, _pairs_for_shift(nodes, shift), weight) for shift, weight in plan_rounds(nodes))


def plan_rounds(nodes: int) -> list[_PairingRound]:
    """Return the shift and the weight of each round of the shortest sequence."""
    stride = nodes if nodes % 2 else nodes // 2  # the number of nodes per ring
    steps = [_PairingRound(0, Fraction(1, 2))]
    for factor in _factors_with_fewest_rounds(stride):
        stride //= factor
        steps += [_PairingRound(stride * shift, weight) for shift, weight in _ring_cutting_rounds(factor)]
    return steps


def _pairs_for_shift(nodes: int, shift: int) -> IntArray:
    """Return the pairs for shift s: node 2 i with node 2 (i + s) + 1 if n is even, node i with s - i if n is odd."""
    if nodes % 2 == 0:
        node = np.arange(0, nodes, 2)
        partner = (node + 2 * shift + 1) % nodes
        return np.stack((node, partner), axis=1)
    node = np.arange(nodes)
    partner = (shift - node) % nodes
    return np.stack((node, partner), axis=1)[node < partner]  # each pair once, and without the idle node


@lru_cache
def _factors_with_fewest_rounds(number: int) -> tuple[int, ...]:
    """Factorise a number so that the total number of rounds for its factors is smallest."""
    if number == 1:
        return ()
    splits = [
        _factors_with_fewest_rounds(a) + _factors_with_fewest_rounds(number // a)
        for a in range(isqrt(number), 1, -1)
        if number % a == 0
    ]
    return min([*splits, (number,)], key=lambda factors: sum(len(_ring_cutting_rounds(factor)) for factor in factors))


@lru_cache
def _ring_cutting_rounds(ring_size: int) -> tuple[_PairingRound, ...]:
    """Return the shortest list of rounds that cuts a ring into arcs of length 1, plus the final pairwise mean."""
    lengths = np.arange((ring_size + 1) // 2, ring_size)
    longest = int(lengths[_count_euclid_subtractions(lengths, ring_size - lengths).argmin()])
    x, y = longest, ring_size - longest  # the lengths of the arcs
    p = q = 1  # the numbers of arcs of these lengths
    steps: list[_PairingRound] = []
    while x != y:
        if x < y:
            x, y = y, x
            p, q = q, p
        steps.append(_PairingRound(x, Fraction(p, 2 * p + q)))
        x -= y
        q += p
    return (*steps, _PairingRound(1, Fraction(1, 2)))


def _count_euclid_subtractions(x: IntArray, y: IntArray) -> IntArray:
    """Count the subtractions in which Euclid's algorithm reaches (1, 1); a huge value if x and y are not coprime."""
    total = np.full(x.size, -1)
    while y.any():
        unfinished = y > 0
        total[unfinished] += x[unfinished] // y[unfinished]
        remainder = np.where(unfinished, x % np.maximum(y, 1), 0)
        x = np.where(unfinished, y, x)
        y = remainder
    return np.where(x == 1, total, np.iinfo(np.int64).max)
