"""Null-cascade: circulant rounds that remove the error's Fourier modes one group after the other, for any n.

A moving average over f nodes at a spacing of m = n / (b f) removes the modes that are multiples of b but not of b f. A
filter with two peers at distance m r removes only one pair of such modes, but needs only two peers for any f. After b
has run through the products 1, f1, f1 f2, ... of the factors of n, only the mean is left.
"""

from __future__ import annotations

from fractions import Fraction

import numpy as np

from topokit.matrix import MixingMatrix
from topokit.matrix.factors import largest_smooth_divisor, prime_factors, shortest_factorisation
from topokit.matrix.null_filter import NullFilter
from topokit.registry import Promise, topology
from topokit.topologies.common import circulant_matrix


def _split_small_and_large_factors(nodes: int, peers: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the factors of n up to k + 1, which use moving averages, and the larger primes, which use filters."""
    small_factors = shortest_factorisation(largest_smooth_divisor(nodes, peers + 1), peers + 1)
    large_primes = tuple(p for p in prime_factors(nodes) if p > peers + 1)
    return small_factors, large_primes


def _null_cascade_promise(nodes: int, peers: int = 2) -> Promise:
    small_factors, large_primes = _split_small_and_large_factors(nodes, peers)
    degrees = [factor - 1 for factor in small_factors]
    if large_primes:
        degrees.append(2)  # a filter has two peers
    filter_rounds = sum(p // 2 for p in large_primes)
    return Promise(degree=max(degrees), period=len(small_factors) + filter_rounds, exact=True)


@topology(
    "null-cascade",
    "sequence",
    summary="circulant rounds that each cancel some Fourier modes: exact for every n, with the rounds in any order",
    source="Niwa, Zhang, Takezawa, Kleijn 2025 (OpenReview 8UMlKkCrNj)",
    directed=True,
    degree="<= peers",
    period="by the prime factors of n",
    exact="always",
    promise=_null_cascade_promise,
    least={"peers": 2},  # a filter round needs two peers
)
def null_cascade(nodes: int, peers: int = 2) -> tuple[MixingMatrix, ...]:
    """Build one period of the null-cascade with at most k = `peers` peers per node.

    The rounds are circulant, and their product is J. The (k+1)-smooth part of n is written as a product of as few
    factors up to k + 1 as possible, and each factor takes one round. Each larger prime factor p takes (p - 1) / 2
    rounds. For example, 100 nodes take 6 rounds.

    The filters have irrational weights; `MixingMatrix.filter` defines exactly which modes they remove. For a factor f
    and s = 1 ... (f - 1)/2, the distance to the peers is m r, with r s = (f - 1)/2 modulo f. With this choice, each
    filter removes the fastest of the modes j m r / n, at the angle pi (f - 1)/f, and the peers' weights are just above
    1/4.

    Parameters
    ----------
    peers : int
        Maximum number k of peers per node per round, at least 2.

    Examples
    --------
    >>> rounds = null_cascade(15)
    >>> [W.source[W.target == 0].tolist() for W in rounds]
    [[0, 5, 10], [0, 2, 13], [0, 1, 14]]
    >>> bool(np.allclose(rounds[2].to_dense() @ rounds[1].to_dense() @ rounds[0].to_dense(), 1 / 15))
    True
    """
    small_factors, large_primes = _split_small_and_large_factors(nodes, peers)
    rounds = []
    product_so_far = 1
    for factor in small_factors:
        product_so_far *= factor
        rounds.append(circulant_matrix(nodes, nodes // product_so_far * np.arange(factor)))
    for prime in large_primes:
        product_so_far *= prime
        half = prime // 2
        for s in range(1, half + 1):
            r = half * pow(s, -1, prime) % prime
            shift = nodes // product_so_far * min(r, prime - r)
            rounds.append(MixingMatrix.from_filter(nodes, NullFilter(shift, Fraction(half, prime))))
    return tuple(rounds)
