"""The time of an all-reduce over a ring or a binary tree: the baseline for decentralized training."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Literal

import numpy as np

from topokit.errors import InputError, LinkError
from topokit.network.cost import message_seconds
from topokit.network.model import Network, require_network
from topokit.network.quantities import parse_size
from topokit.system.arguments import checks_keywords

Algorithm = Literal["ring", "tree"]
SEGMENT_COUNTS_TO_TRY = (1, 4, 16, 64, 256)  # the numbers of segments that are tried for a pipelined tree


@checks_keywords
def allreduce_seconds(
    network: Network,
    message_bytes: str | float,
    algorithm: Algorithm = "ring",
    *,
    segments: int = 1,
) -> float:
    """Predict the seconds until all nodes have the mean of a vector.

    Parameters
    ----------
    message_bytes : str or float
        Size of the vector.
    algorithm : {"ring", "tree"}
        Ring: n - 1 steps of reduce-scatter and n - 1 of all-gather, in each of which node i sends 1/n of the vector to
        node i + 1. Tree: node i's parent is (i - 1) // 2; every node adds what its children send and passes the sum up,
        then the total is broadcast back down.
    segments : int, default 1
        The number of pieces in which the tree pipelines the vector: a node forwards one while the next arrives.

    Notes
    -----
    On a full-duplex network with bandwidth B and latency a, the ring takes 2(n - 1)(a + M / (n B)). The tree of
    n = 2^d - 1 nodes and one piece takes 2(d - 1)(a + 2 M / B): a parent receives the vectors of two children.

    Examples
    --------
    >>> network = Network.uniform(8, "1Gbit/s", "1ms")
    >>> round(allreduce_seconds(network, "100MB"), 4), round(allreduce_seconds(network, "100MB", "tree"), 4)
    (1.414, 7.206)
    """
    require_network(network)
    size = parse_size(message_bytes, "the size of the vector")
    n = network.nodes
    if algorithm not in ("ring", "tree"):
        raise InputError(f"the algorithm is {algorithm!r}; expected 'ring' or 'tree'")
    if segments < 1:
        raise InputError(f"the number of segments is {segments}; expected at least 1")
    if n == 1:
        return 0.0
    if algorithm == "ring":
        nodes = np.arange(n)
        return 2 * (n - 1) * message_seconds(network, nodes, (nodes + 1) % n, size / n).seconds
    return _tree_allreduce_seconds(network, size / segments, segments)


def best_allreduce_seconds_or_none(
    network: Network, message_bytes: str | float, algorithm: Algorithm = "ring"
) -> float | None:
    """Return `allreduce_seconds` with the best number of segments; None if a necessary link is missing."""
    segment_counts = SEGMENT_COUNTS_TO_TRY if algorithm == "tree" else (1,)
    with suppress(LinkError):
        return min(allreduce_seconds(network, message_bytes, algorithm, segments=pieces) for pieces in segment_counts)
    return None


def _tree_allreduce_seconds(network: Network, size: float, segments: int) -> float:
    children = np.arange(1, network.nodes)
    # In heap order from 1, the leftmost descendant h levels below a node has 2^h times that node's position.
    heap_position = np.arange(network.nodes) + 1
    height = np.floor(np.log2(network.nodes / heap_position)).astype(np.int64)
    depth = np.floor(np.log2(heap_position)).astype(np.int64)
    total = 0.0
    for upwards in (True, False):
        # On the way up, a node forwards piece s in step s + (its height), as soon as its children have sent that
        # piece. On the way down, the node receives piece s from its parent in step s + (its depth - 1).
        first_step = height[1:] if upwards else depth[1:] - 1
        last = int(first_step.max())
        steps_per_range = Counter((max(0, step - segments + 1), min(step, last)) for step in range(last + segments))
        for (low, high), steps in steps_per_range.items():  # while the pipeline is full, all steps take the same time
            active = children[(first_step >= low) & (first_step <= high)]
            parents = (active - 1) // 2
            if upwards:
                cost = message_seconds(network, active, parents, size)
            else:
                cost = message_seconds(network, parents, active, size)
            total += steps * cost.seconds
    return total
