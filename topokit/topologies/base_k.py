"""The topologies ``base`` and ``simple-base``, whose rounds `topokit.constructions.base_k` builds."""

from __future__ import annotations

from topokit.constructions.base_k import base_promise, base_rounds, best_hypercube_size, simple_base_rounds
from topokit.matrix import MixingMatrix
from topokit.registry import Numbered, topology


@topology(
    "base",
    "sequence",
    summary="exact averaging for every n; each node exchanges with at most `peers` others per round (base-2: one)",
    source="Takezawa, Sato, Bao, Niwa, Yamada 2023 (arXiv 2305.11420)",
    degree="<= peers",
    period="<= 2 log_(peers+1) n + 2",
    exact="always",
    promise=lambda nodes, peers=1: base_promise(nodes, peers, best_hypercube_size(nodes, peers)),
    numbered=Numbered("peers", 1),
    least={"peers": 1},
)
def base_graph(nodes: int, peers: int = 1) -> tuple[MixingMatrix, ...]:
    """Build one period of the Base-(k+1) sequence, where k is the number of peers.

    Write n = p q, where p is the part of n whose prime factors are at most k + 1. Each of p groups of q nodes runs
    Simple Base-(k+1). Then the nodes with the same index in their groups run a k-peer hyper-hypercube. If Simple Base
    on all n nodes is shorter, it is used instead.

    The product of the rounds is J. The rounds are symmetric but do not commute, so the period must start at round 0.
    Nodes may have fewer peers than others in a round, or none.

    Parameters
    ----------
    peers : int
        Maximum number k of peers per node per round, at least 1.

    Examples
    --------
    >>> [len(base_graph(n)) for n in (6, 25, 100)]
    [4, 9, 11]
    >>> len(base_graph(100, peers=4))
    3
    """
    return base_rounds(nodes, peers)


@topology(
    "simple-base",
    "sequence",
    summary="the building block of base: also exact for every n, but its period can be longer",
    source="Takezawa, Sato, Bao, Niwa, Yamada 2023 (arXiv 2305.11420)",
    degree="<= peers",
    period="<= 2 log_(peers+1) n + 2",
    exact="always",
    promise=lambda nodes, peers=1: base_promise(nodes, peers, 1),
    numbered=Numbered("peers", 1),
    least={"peers": 1},
    ranked=False,  # the period of "base" is never longer
)
def simple_base_graph(nodes: int, peers: int = 1) -> tuple[MixingMatrix, ...]:
    """Build one period of the Simple Base-(k+1) sequence, where k is the number of peers.

    The rounds are symmetric, and their product is J. If the k-peer hyper-hypercube exists for n, it is returned.
    Otherwise there are 2 floor(log_{k+1} n) + 1 rounds, plus one if the leading digit of n in base k + 1 is 2 or more.

    Parameters
    ----------
    peers : int
        Maximum number k of peers per node per round, at least 1.

    Examples
    --------
    >>> len(simple_base_graph(6)), len(simple_base_graph(8))
    (5, 3)
    """
    return simple_base_rounds(nodes, peers)
