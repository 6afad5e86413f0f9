"""Hyper-cuboids: nodes are numbered in mixed radix, and in round t those that differ only in digit t average.

With sides of at most k + 1 this is the k-peer hyper-hypercube, whose rounds `topokit.constructions.base_k` builds on.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

from topokit.constructions.kronecker import hyper_cuboid_rounds
from topokit.errors import InputError, count
from topokit.matrix import MixingMatrix
from topokit.matrix.factors import prime_factors, shortest_factorisation
from topokit.registry import Promise, topology


def _hyper_hypercube_size_error(nodes: int, peers: int = 1) -> str | None:
    if nodes < 2:
        return "needs at least 2 nodes"
    if prime_factors(nodes)[-1] > peers + 1:
        return f"with {count(peers, 'peer')} per round needs a number of nodes without prime factors above {peers + 1}"
    return None


def _cuboid_promise(sides: Sequence[int]) -> Promise:
    return Promise(degree=max(sides) - 1, period=len(sides), exact=True)


@topology(
    "hyper-hypercube",
    "sequence",
    summary="nodes that differ in one mixed-radix digit average in cliques of at most peers + 1: exact after a period",
    source="Takezawa, Sato, Bao, Niwa, Yamada 2023 (arXiv 2305.11420)",
    obstacle=_hyper_hypercube_size_error,
    sizes="(peers+1)-smooth n",
    degree="<= peers",
    period="fewest factors <= peers+1",
    exact="always",
    promise=lambda nodes, peers=1: _cuboid_promise(shortest_factorisation(nodes, peers + 1)),
    least={"peers": 1},
    ranked=False,  # "base" gives the same sequence for every n that hyper-hypercube supports
)
def hyper_hypercube(nodes: int, peers: int = 1) -> tuple[MixingMatrix, ...]:
    """Build one period of the k-peer hyper-hypercube, where k is the number of peers.

    The number of nodes is written as a product of as few factors up to k + 1 as possible. The sequence is
    `hyper_cuboid` with these factors as sides. A node has fewer than k peers in rounds whose factor is below k + 1. For
    example, if n is a power of two, two peers are no better than one.

    Parameters
    ----------
    peers : int
        Maximum number k of peers per node per round, at least 1.

    Examples
    --------
    >>> [int(W.in_degree.max()) for W in hyper_hypercube(12, peers=3)]
    [2, 3]
    """
    return hyper_cuboid_rounds(shortest_factorisation(nodes, peers + 1))


def _cuboid_size_error(nodes: int, sides: Sequence[int] | None = None) -> str | None:
    if sides is not None:
        if not sides:
            raise InputError("sides must contain at least one number, got none")
        if min(sides) < 2:
            raise InputError(f"sides must be at least 2 each, got {min(sides)}")
        if prod(sides) != nodes:
            return f"of {' x '.join(map(str, sides))} needs {prod(sides)} nodes"
    if nodes < 2:
        return "needs at least 2 nodes"
    return None


@topology(
    "hyper-cuboid",
    "sequence",
    summary="in round t nodes average if their numbers differ only in mixed-radix digit t: exact for every n",
    source="Nguyen, Jiang, Ying, Uribe 2023 (arXiv 2311.01317)",
    obstacle=_cuboid_size_error,
    degree="largest side - 1",
    period="number of sides",
    exact="always",
    promise=lambda nodes, sides=None: _cuboid_promise(sides or prime_factors(nodes)),
    ranked=False,  # with enough peers, "base" is at least as good
)
def hyper_cuboid(nodes: int, sides: Sequence[int] | None = None) -> tuple[MixingMatrix, ...]:
    """Build one period of the hyper-cuboid with given sides.

    Node numbers are read in mixed radix, with the first side as the radix of the lowest digit. In round t the nodes
    whose numbers differ in digit t only form a clique, which averages. The rounds commute, and their product is J.

    Parameters
    ----------
    sides : sequence of int, optional
        The sides, at least 2 each, whose product is the number of nodes. Default: the prime factors in ascending
        order, which give the fewest messages; for a prime number of nodes this is the complete graph.

    Examples
    --------
    >>> hyper_cuboid(6)[1].fractions()[:3]
    [Fraction(1, 3), Fraction(1, 3), Fraction(1, 3)]
    >>> len(hyper_cuboid(12, sides=(4, 3)))
    2
    """
    if sides is None:
        sides = prime_factors(nodes)
    return hyper_cuboid_rounds(sides)
