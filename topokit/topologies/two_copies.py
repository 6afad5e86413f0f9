"""Families in which each node keeps two copies of its state: CECA and push-pull trees.

CECA averages any number of nodes exactly in ceil(log2 n) rounds, with one message per node per round. A node keeps x,
the mean over itself and N other nodes, and x^, the mean over those N nodes only. One round increases N to 2 N + 1 (the
peer sends x) or to 2 N (the peer sends x^), so the binary digits of n - 1 determine how to reach exactly N = n - 1. The
rounds are row-stochastic. After one period starting at round 0, copy 0 of every node is the mean of all initial copies
0, and copy 1 is the mean of the other nodes' initial copies 0. The initial copies 1 have no effect.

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
from topokit.topologies.common import max_tree_degree


def _binary_prefixes_and_digits(nodes: int) -> Iterator[tuple[int, int]]:
    """Yield (prefix, digit) for each binary digit of n - 1, most significant first.

    The prefix is the number formed by the earlier digits.
    """
    for shift in range((nodes - 1).bit_length() - 1, -1, -1):
        others = (nodes - 1) >> shift
        yield others >> 1, others & 1


def _ceca_round(senders: IntArray, others: int, digit: int) -> MixingMatrix:
    """Return the round on 2 n rows in which node i receives from node ``senders[i]``.

    The received mean is combined with both of the receiver's means, each weighted by the number of nodes that it
    covers.
    """
    nodes = senders.size
    node_ids = np.arange(nodes)
    if digit:  # the peer sends copy 0, which includes its own value
        sent_rows = senders
        num_received = others + 1
    else:
        sent_rows = nodes + senders
        num_received = others
    parts = []
    for rows, num_covered in ((node_ids, others + 1), (nodes + node_ids, others)):
        total = num_covered + num_received
        parts.append((rows, rows, Fraction(num_covered, total)))
        parts.append((rows, sent_rows, Fraction(num_received, total)))
    return round_of_parts(2 * nodes, parts)


def _ceca_schedule(nodes: int, senders: Callable[[int, int], IntArray]) -> Cyclic:
    rounds = []
    for others, digit in _binary_prefixes_and_digits(nodes):
        rounds.append(_ceca_round(senders(others, digit), others, digit))
    return Cyclic(rounds, copies=2, mixing="row-stochastic")


def _ceca_promise(nodes: int) -> Promise:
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
    promise=_ceca_promise,
    fixes_weights=True,
)
def ceca_2p(nodes: int) -> Cyclic:
    """Build the CECA schedule with two ports: a node receives from one node and sends to another.

    Let d be the round's binary digit of n - 1, and N the number formed by the digits before d. Node i receives from i -
    N - d (mod n). The sender sends its copy 0 if d is 1, and its copy 1 if d is 0.

    Examples
    --------
    >>> schedule = ceca_2p(3)
    >>> (schedule.round(1).to_dense() @ schedule.round(0).to_dense()).round(3)[[0, 3]].tolist()
    [[0.333, 0.333, 0.333, 0.0, 0.0, 0.0], [0.0, 0.5, 0.5, 0.0, 0.0, 0.0]]
    """
    node_ids = np.arange(nodes)
    return _ceca_schedule(nodes, lambda others, digit: (node_ids - others - digit) % nodes)


def _even_size_error(nodes: int) -> str | None:
    if nodes < 2 or nodes % 2:
        return "needs an even number of nodes"
    return None


@topology(
    "ceca-1p",
    "sequence",
    summary="CECA with pairwise exchanges, with two copies of the model: exact after ceil(log2 n) rounds for even n",
    source="Ding, Jin, Ying, Yuan, Yin 2023 (arXiv 2306.00256)",
    obstacle=_even_size_error,
    sizes="even n",
    degree="1",
    period="ceil(log2 n)",
    exact="always",
    promise=_ceca_promise,
    instead=("ceca-2p", "base-2"),
    fixes_weights=True,
)
def ceca_1p(nodes: int) -> Cyclic:
    """Build the CECA schedule with one port: in every round the nodes form pairs, which exchange.

    Let d be the round's binary digit of n - 1, and N the number formed by the digits before d. Each odd node j is
    paired with the even node j + 2 N + 1 (mod n). They exchange their copies 0 if d is 1, and their copies 1 if d is 0.

    Examples
    --------
    >>> [W.source[W.target == 1].tolist() for W in ceca_1p(8).rounds]
    [[1, 2], [1, 4], [0, 1]]
    """
    node_ids = np.arange(nodes)
    direction = np.where(node_ids % 2, 1, -1)
    return _ceca_schedule(nodes, lambda others, digit: (node_ids + direction * (2 * others + 1)) % nodes)


@topology(
    "tree-push-pull",
    "static",
    summary="a tree that broadcasts values down from node 0 and sums contributions up to it; two states per node",
    source="You, Pu: B-ary tree push-pull",
    weights=None,
    directed=True,
    degree="arity + 1",
    exact="no (push-pull in tree depth)",
    promise=lambda nodes, arity=2: Promise(degree=max_tree_degree(nodes, arity), mean_degree=2),
    least={"arity": 1},
    fixes_weights=True,
)
def tree_push_pull(nodes: int, arity: int = 2) -> Cyclic:
    """Build the round of a push-pull tree, for algorithms that keep two copies per node and mix them separately.

    The root is node 0, and the parent of node i is (i - 1) // arity. Pull copies mix with R: the root keeps its copy,
    and every other node adopts its parent's copy. Push copies mix with C = R^T: every other node sends its copy to its
    parent and keeps nothing, and the root adds what it receives to its own copy. After as many rounds as the tree is
    deep (about log n to the base arity), all pull copies equal the root's initial copy, and the root's push copy is the
    sum of all initial push copies.

    An algorithm such as B-ary tree push-pull steps the pull copies along the push copies, which track the sum of the
    gradients. The round does not average by itself. The round has 2 n rows, the pull copies first.

    Parameters
    ----------
    arity : int, default 2
        Maximum number of children per node; with 1 the tree is a path.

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
    node_ids = np.arange(nodes)
    parent = np.maximum(node_ids - 1, 0) // arity
    target = np.concatenate((node_ids, parent + nodes))
    source = np.concatenate((parent, node_ids + nodes))
    W = MixingMatrix.from_quotients(2 * nodes, target, source, 1, 1)
    return Cyclic([W], copies=2, mixing="push-pull")
