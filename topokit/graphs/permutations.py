"""Split a round's messages into the fewest partial permutations, which is an edge colouring of a bipartite graph.

The degree of a group of messages is the most that one node sends or receives in it. A group of even degree is halved,
and one of odd degree first loses a permutation (Gabow 1976). All groups take each step together, as one graph.
"""

from __future__ import annotations

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, maximum_flow

from topokit.matrix import BoolArray, IntArray


def decompose_into_permutations(nodes: int, source: IntArray, target: IntArray) -> list[IntArray]:
    """Split distinct messages into groups in which each node sends at most one, and receives at most one.

    Return the indices of each group's messages. There are as many groups as the busiest node sends or receives, which
    is the fewest possible: senders and receivers are the sides of a bipartite graph (König's theorem).

    Examples
    --------
    >>> [group.tolist() for group in decompose_into_permutations(3, np.array([0, 0, 1]), np.array([1, 2, 2]))]
    [[0, 2], [1]]
    """
    if not source.size:
        return []
    max_degree = int(max(np.bincount(source).max(), np.bincount(target).max()))
    # The messages of one shift always fit together. Rings and other circulant graphs need no more than that.
    shifts, colours = np.unique((target - source) % nodes, return_inverse=True)
    if shifts.size > max_degree:
        colours = _colour_messages(nodes, source, target, max_degree)
    order = np.argsort(colours, kind="stable")
    return np.split(order, np.cumsum(np.bincount(colours))[:-1])


def _colour_messages(nodes: int, source: IntArray, target: IntArray, degree: int) -> IntArray:
    """Return a colour below `degree` for each message. A group shares its first colour until it is split."""
    colours = np.zeros(len(source), dtype=np.int64)
    waiting = np.arange(len(source))
    while degree > 1:
        # A node counts as another one in each group.
        senders = colours[waiting] * nodes + source[waiting]
        receivers = colours[waiting] * nodes + target[waiting]
        if degree % 2:
            is_matched = _match_busiest_nodes(senders, receivers, degree)
            degree -= 1
            colours[waiting[is_matched]] += degree
            waiting = waiting[~is_matched]
        else:
            degree //= 2
            colours[waiting[_choose_half(senders, receivers)]] += degree
    return colours


def _choose_half(senders: IntArray, receivers: IntArray) -> BoolArray:
    """Choose half of each sender's messages and half of each receiver's, rounded up or down.

    Each node pairs its messages. The pairs form paths and even cycles, along which every other message is chosen.
    """
    count = len(senders)
    one, other = np.hstack((_pair_equal_entries(senders), _pair_equal_entries(receivers)))
    # Vertex k says that message k is chosen, and vertex count + k that it is not. Edges join what must go together.
    ends = (np.concatenate((one, other)), count + np.concatenate((other, one)))
    implications = sparse.csr_array((np.ones(2 * len(one)), ends), shape=(2 * count, 2 * count))
    _, component = connected_components(implications, directed=False)
    return np.asarray(component[:count] < component[count:])


def _pair_equal_entries(values: IntArray) -> IntArray:
    """Return disjoint pairs of indices with equal values, shape (2, pairs). At most one of each value is left over."""
    order = np.argsort(values, kind="stable")
    ordered = values[order]
    place_among_equals = np.arange(len(values)) - np.searchsorted(ordered, ordered)
    second = np.flatnonzero(place_among_equals % 2)
    return np.stack((order[second - 1], order[second]))


def _match_busiest_nodes(senders: IntArray, receivers: IntArray, degree: int) -> BoolArray:
    """Choose a partial permutation in which every node with `degree` messages takes part.

    A mirror image of the graph is added, in which senders and receivers swap sides. A node with fewer messages may be
    matched with its image instead. Repeating those edges would give all nodes the same degree, so all can be matched.
    """
    _, sender, sent = np.unique(senders, return_inverse=True, return_counts=True)
    _, receiver, received = np.unique(receivers, return_inverse=True, return_counts=True)
    receiver += len(sent)
    may_rest = np.flatnonzero(np.concatenate((sent, received)) < degree)
    left = np.concatenate((sender, receiver, may_rest))
    right = np.concatenate((receiver, sender, may_rest))
    partner = _find_perfect_matching(len(sent) + len(received), left, right)
    return np.asarray(partner[sender] == receiver)


def _find_perfect_matching(count: int, left: IntArray, right: IntArray) -> IntArray:
    """Return the partner of each left vertex, in a bipartite graph that has `count` vertices on each side."""
    vertices = np.arange(count)
    supply, drain = 2 * count, 2 * count + 1
    tail = np.concatenate((np.full(count, supply), left, count + vertices)).astype(np.int32)
    head = np.concatenate((vertices, count + right, np.full(count, drain))).astype(np.int32)
    network = sparse.csr_array((np.ones_like(tail), (tail, head)), shape=(drain + 1, drain + 1))
    flow = sparse.coo_array(maximum_flow(network, supply, drain).flow)
    is_chosen = (flow.data > 0) & (flow.row < count)
    partner = np.empty(count, dtype=np.int64)
    partner[flow.row[is_chosen]] = flow.col[is_chosen] - count
    return partner
