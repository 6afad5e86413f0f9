"""Families of which a node keeps two copies: CECA, and push-pull trees.

CECA averages any number of nodes exactly in ceil(log2 n) rounds of one message a node. A node keeps x, the mean over
itself and N others, and x^, the mean over these N others alone. From two nodes with N others each, one round makes one
with 2 N + 1 others (the peer sends x) or with 2 N (the peer sends x^), so that the binary digits of n - 1 tell how to
arrive at exactly n - 1 others. The rounds are row-stochastic. After a period, counted from the start, copy 0 of every
node is the mean of all copies 0, and copy 1 the mean of those of the other nodes, whatever copies 1 held.

In push-pull trees, values are pulled down from the root, and pushed up to it, over the same edges.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from fractions import Fraction

import numpy as np

from topokit.kinds import Cyclic
from topokit.kinds.kind import round_of_parts
from topokit.matrix import IntArray, MixingMatrix
from topokit.registry import Promise, topology
from topokit.topologies.common import tree_degree


def _digits(nodes: int) -> Iterator[tuple[int, int]]:
    """Go through the binary digits of n - 1 from the top, each with the number that the digits before it make."""
    for shift in range((nodes - 1).bit_length() - 1, -1, -1):
        others = (nodes - 1) >> shift
        yield others >> 1, others & 1


def _round(senders: IntArray, others: int, digit: int) -> MixingMatrix:
    """Return the round on 2 n rows in which node i hears from node ``senders[i]``.

    The mean that is heard joins both of the receiver's, each weighted by the number of nodes that it is over.
    """
    nodes = senders.size
    own = np.arange(nodes)
    sent, heard = (senders, others + 1) if digit else (nodes + senders, others)
    parts = []
    for copy, kept in ((own, others + 1), (nodes + own, others)):
        parts += [(copy, source, Fraction(over, kept + heard)) for source, over in ((copy, kept), (sent, heard))]
    return round_of_parts(2 * nodes, parts)


def _ceca(nodes: int, senders: Callable[[int, int], IntArray]) -> Cyclic:
    rounds = [_round(senders(others, digit), others, digit) for others, digit in _digits(nodes)]
    return Cyclic(rounds, copies=2, mixing="row-stochastic")


def _promise(nodes: int) -> Promise:
    return Promise(degree=1, period=(nodes - 1).bit_length(), exact=True)


@topology(
    "ceca-2p",
    "sequence",
    summary="one message per node per round, with two copies of the model: exact after ceil(log2 n) rounds for every n",
    source="Ding, Jin, Ying, Yuan, Yin 2023 (arXiv 2306.00256)",
    directed=True,
    degree="1",
    period="ceil(log2 n)",
    exact="always",
    promise=_promise,
)
def ceca_2p(nodes: int) -> Cyclic:
    """Build the CECA schedule with two ports: a node receives from one node and sends to another.

    With N the number that the binary digits of n - 1 before the round's digit d make, node i receives from
    i - N - d (mod n): the sender's copy 0 where d is 1, its copy 1 where d is 0.

    Examples
    --------
    >>> schedule = ceca_2p(3)
    >>> (schedule.round(1).to_dense() @ schedule.round(0).to_dense()).round(3)[[0, 3]].tolist()
    [[0.333, 0.333, 0.333, 0.0, 0.0, 0.0], [0.0, 0.5, 0.5, 0.0, 0.0, 0.0]]
    """
    own = np.arange(nodes)
    return _ceca(nodes, lambda others, digit: (own - others - digit) % nodes)


def _odd(nodes: int) -> str | None:
    return None if nodes >= 2 and nodes % 2 == 0 else "needs an even number of nodes"


@topology(
    "ceca-1p",
    "sequence",
    summary="CECA with pairwise exchanges, with two copies of the model: exact after ceil(log2 n) rounds for even n",
    source="Ding, Jin, Ying, Yuan, Yin 2023 (arXiv 2306.00256)",
    obstacle=_odd,
    sizes="even n",
    degree="1",
    period="ceil(log2 n)",
    exact="always",
    promise=_promise,
    instead=("ceca-2p", "base-2"),
)
def ceca_1p(nodes: int) -> Cyclic:
    """Build the CECA schedule with one port: in every round the nodes form pairs, which exchange.

    With N the number that the binary digits of n - 1 before the round's digit d make, an odd node j and the node
    j + 2 N + 1 (mod n), which is even, exchange their copies 0 where d is 1, their copies 1 where d is 0.

    Examples
    --------
    >>> [W.source[W.target == 1].tolist() for W in ceca_1p(8).rounds]
    [[1, 2], [1, 4], [0, 1]]
    """
    own = np.arange(nodes)
    direction = np.where(own % 2, 1, -1)
    return _ceca(nodes, lambda others, digit: (own + direction * (2 * others + 1)) % nodes)


@topology(
    "tree-push-pull",
    "static",
    summary="a tree that broadcasts values down from node 0 and sums contributions up to it; two states per node",
    source="You, Pu: B-ary tree push-pull",
    weights=None,
    directed=True,
    degree="arity + 1",
    exact="no (push-pull in tree depth)",
    promise=lambda nodes, arity=2: Promise(degree=tree_degree(nodes, arity), mean_degree=2),
    least={"arity": 1},
)
def tree_push_pull(nodes: int, arity: int = 2) -> Cyclic:
    """Build the round of a push-pull tree, for algorithms that keep two copies a node and mix them apart.

    The root is node 0 and the parent of node i is (i - 1) // arity. Pull copies, R: the root keeps its own, every other
    node takes over its parent's. Push copies, C = R^T: every node sends its own to its parent and keeps nothing, the
    root adds what arrives to what it has. After as many rounds as the tree is deep, about log n to the base arity, all
    pull copies are what the root's was at the start, and the root's push copy is the sum of all.

    An algorithm such as B-ary tree push-pull steps the pull copies along the push copies, which track the sum of the
    gradients. Nothing here averages by itself. The round has 2 n rows, the pull copies first.

    Parameters
    ----------
    arity : int, default 2
        Most children of a node; with 1 the tree is a path.

    Examples
    --------
    >>> tree_push_pull(3).round(0).to_dense().astype(int)
    array([[1, 0, 0, 0, 0, 0],
           [1, 0, 0, 0, 0, 0],
           [1, 0, 0, 0, 0, 0],
           [0, 0, 0, 1, 1, 1],
           [0, 0, 0, 0, 0, 0],
           [0, 0, 0, 0, 0, 0]])
    """
    own = np.arange(nodes)
    parent = np.maximum(own - 1, 0) // arity
    target, source = np.concatenate((own, parent + nodes)), np.concatenate((parent, own + nodes))
    W = MixingMatrix.from_quotients(2 * nodes, target, source, 1, 1)
    return Cyclic([W], copies=2, mixing="push-pull")
