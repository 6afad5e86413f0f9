"""Lower bounds on the rounds of any sequence whose product is the mean.

In such a sequence, every node's value reaches every other node. The bounds use nothing else, so they hold for weights
of any sign.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, dijkstra

from topokit.errors import count
from topokit.learned.sequences.learned_sequence import least_rounds
from topokit.matrix import Graph, IntArray

SOURCES_PER_BATCH = 64  # the distances from this many nodes are in memory at a time


@dataclass(frozen=True)
class LowerBound:
    """A number of rounds below which no sequence gives every node the mean, and the reason in words."""

    rounds: int
    reason: str


def bound_from_peers(nodes: int, peers: int, *, symmetric: bool = False) -> LowerBound:
    """Return the rounds in which a value can reach all nodes, if each node sends to at most `peers` in a round.

    Examples
    --------
    >>> bound_from_peers(12, 1)
    LowerBound(rounds=4, reason='with 1 peer per round, a value needs 4 rounds to reach 12 nodes')
    """
    rounds = least_rounds(nodes, peers, directed=True)
    if symmetric:
        rounds_in_pairs = least_rounds(nodes, peers)
        if rounds_in_pairs > rounds:
            return LowerBound(rounds_in_pairs, f"in pairs, one of the {nodes} nodes is idle in every round")
    limit = f"with {count(peers, 'peer')} per round"
    return LowerBound(rounds, f"{limit}, a value needs {count(rounds, 'round')} to reach {nodes} nodes")


def eccentricities(adjacency: sparse.csr_array, first: int | None = None) -> IntArray:
    """Return the distance from each node of a connected graph, or from the `first` ones, to the farthest node.

    Examples
    --------
    >>> eccentricities(nx.to_scipy_sparse_array(nx.path_graph(4))).tolist()
    [3, 2, 2, 3]
    """
    nodes = first or adjacency.shape[0]
    blocks = np.split(np.arange(nodes), range(SOURCES_PER_BATCH, nodes, SOURCES_PER_BATCH))
    farthest = [dijkstra(adjacency, indices=block, unweighted=True).max(axis=1) for block in blocks]
    return np.concatenate(farthest).astype(np.int64)


def bounds_from_cut_nodes(graph: Graph, adjacency: sparse.csr_array, peers: int) -> Iterator[LowerBound]:
    """Yield a bound for each node without which the graph falls into more parts than that node can serve at once.

    Examples
    --------
    >>> star = nx.star_graph(4)
    >>> list(bounds_from_cut_nodes(star, nx.to_scipy_sparse_array(star), 1))
    [LowerBound(rounds=4, reason='only node 0 joins 4 parts of the graph, and it sends to 1 peer per round')]
    """
    blocks: Any = nx.biconnected_components(graph)  # sets of nodes, which the type stubs nest once too often
    parts: Counter[int] = Counter(node for block in blocks for node in block)
    for node in sorted(parts):
        if parts[node] > peers + 1:  # otherwise, the diameter is at least as large
            name = graph.nodes[node].get("label", node)
            joins = f"only node {name} joins {parts[node]} parts of the graph"
            reason = f"{joins}, and it sends to {count(peers, 'peer')} per round"
            yield LowerBound(_rounds_through_cut_node(adjacency, node, peers), reason)


def _rounds_through_cut_node(adjacency: sparse.csr_array, node: int, peers: int) -> int:
    """Return the rounds in which a value from the deepest part can pass through a node to the end of all others."""
    others = np.delete(np.arange(adjacency.shape[0]), node)
    parts, part_of = connected_components(adjacency[others][:, others])
    distances = dijkstra(adjacency, indices=[node], unweighted=True)[0].astype(np.int64)
    depths = np.zeros(parts, dtype=np.int64)
    np.maximum.at(depths, part_of, distances[others])
    deepest, *remaining = sorted(depths.tolist(), reverse=True)
    # At best, the node serves the deeper parts first.
    return int(deepest + max(place // peers + depth for place, depth in enumerate(remaining)))
