"""Euclid sequences: exact averaging in pairs for every n, what searches found for small n, made a rule.

In the round with shift s, node i of a ring of m nodes is joined with node s - i: a reflection, and a round mixes the
identity and a reflection. An even number of nodes n = 2 m makes two rings, node i of one joined with node i + s of the
other, which multiplies alike. So a period is a product of weights on the 2 m rotations and reflections of a ring, and
exact where it ends with all of them equal. For that, cut the ring into two arcs of coprime lengths x + y = m. In every
round the longer arcs lose a piece as long as the shorter ones, as in Euclid's algorithm: of p arcs of the longer length
and q of the shorter one, there are p and p + q after it. The shift is the longer length and the weight p/(2p + q), the
share of what is cut off. At the end all m arcs have length 1. A mean of pairs at shift m before that, and one at shift
1 after it, do the rest.

A factor of m at a time is shorter still: what has been averaged over already is one place of a smaller ring. That this
averages exactly is proved for each sequence, by `topokit.prove_exact_averaging`, not in general.
"""

from __future__ import annotations

from fractions import Fraction
from functools import lru_cache
from math import isqrt

import numpy as np

from topokit.kinds.kind import pair_averages
from topokit.matrix import IntArray, MixingMatrix
from topokit.registry import Promise, topology

Step = tuple[int, Fraction]  # shift and weight


@topology(
    "euclid",
    "sequence",
    summary="pairwise exchanges that average exactly for every n; never needs more rounds than base-2",
    source="topokit: generalised from the results of its searches",
    degree="1",
    period="log2 n to about 1.44 log2 n",
    exact="always",
    promise=lambda nodes: Promise(degree=1, period=len(_steps(nodes)), exact=True),
)
def euclid_sequence(nodes: int) -> tuple[MixingMatrix, ...]:
    """Build one period of the shortest Euclid sequence.

    The rounds are symmetric, with one peer a node (of an odd number all but one) and weights up to 1/2. Their product
    is J. They do not commute: the period has to be run from its start.

    It takes log2 n rounds for powers of two, and up to about 1.44 log2 n for others, where base-2 has up to 2 log2 n:
    for 100 nodes 8 and 11.
    """
    return tuple(pair_averages(nodes, _pairs(nodes, shift), weight) for shift, weight in _steps(nodes))


def _steps(nodes: int) -> list[Step]:
    stride = nodes if nodes % 2 else nodes // 2  # nodes of a ring
    steps: list[Step] = [(0, Fraction(1, 2))]
    for factor in _factors(stride):
        stride //= factor
        steps += [(stride * shift, weight) for shift, weight in _cuts(factor)]
    return steps


def _pairs(nodes: int, shift: int) -> IntArray:
    """Join node i of the one ring, 2 i, with node i + s of the other, 2 (i + s) + 1; in one ring i with s - i."""
    node = np.arange(0, nodes, 1 if nodes % 2 else 2)
    partner = (shift - node if nodes % 2 else node + 2 * shift + 1) % nodes
    pairs = np.stack((node, partner), axis=1)
    return pairs[node < partner] if nodes % 2 else pairs


@lru_cache
def _factors(number: int) -> tuple[int, ...]:
    """Split a number into factors whose cuts are fewest together."""
    if number == 1:
        return ()
    splits = [_factors(a) + _factors(number // a) for a in range(isqrt(number), 1, -1) if number % a == 0]
    return min([*splits, (number,)], key=lambda factors: sum(len(_cuts(factor)) for factor in factors))


@lru_cache
def _cuts(ring: int) -> tuple[Step, ...]:
    """Cut a ring into arcs of length 1 in the fewest rounds, the last mean included."""
    lengths = np.arange((ring + 1) // 2, ring)
    longest = int(lengths[_subtractions(lengths, ring - lengths).argmin()])
    x, y, p, q = longest, ring - longest, 1, 1
    steps: list[Step] = []
    while x != y:
        if x < y:
            x, y, p, q = y, x, q, p
        steps.append((x, Fraction(p, 2 * p + q)))
        x, q = x - y, p + q
    return (*steps, (1, Fraction(1, 2)))


def _subtractions(x: IntArray, y: IntArray) -> IntArray:
    """Count the subtractions of Euclid's algorithm that make two numbers 1 and 1; too many where they never are."""
    total = np.full(x.size, -1)
    while y.any():
        left = y > 0
        total[left] += x[left] // y[left]
        x, y = np.where(left, y, x), np.where(left, x % np.maximum(y, 1), 0)
    return np.where(x == 1, total, np.iinfo(np.int64).max)
