"""Lower bounds on the rounds of any sequence whose product is the mean.

In such a sequence, every node's value reaches every other node. The bounds use nothing else, so they hold for weights
of any sign.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, dijkstra

from topokit.errors import count
from topokit.learned.sequences.learned_sequence import least_rounds
from topokit.matrix import Graph, IntArray

SOURCES_AT_ONCE = 64  # the distances from this many nodes are in memory at a time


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
    if symmetric and (in_pairs := least_rounds(nodes, peers)) > rounds:
        return LowerBound(in_pairs, f"in pairs, one of the {nodes} nodes is idle in every round")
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
    blocks = np.split(np.arange(nodes), range(SOURCES_AT_ONCE, nodes, SOURCES_AT_ONCE))
    farthest = [dijkstra(adjacency, indices=block, unweighted=True).max(axis=1) for block in blocks]
    return np.concatenate(farthest).astype(np.int64)


def bound_on_links(graph: Graph, adjacency: sparse.csr_array, diameter: int, peers: int) -> LowerBound:
    """Return the largest of the bounds from the diameter, from the peers, and from nodes that separate the graph."""
    bounds = [LowerBound(diameter, f"the graph's diameter is {diameter}"), bound_from_peers(len(graph), peers)]
    parts = Counter(node for block in nx.biconnected_components(graph) for node in block)
    for node in sorted(parts):
        if parts[node] > peers + 1:  # otherwise it serves all parts at once, and the diameter is at least as large
            name = graph.nodes[node].get("label", node)
            reason = f"only node {name} joins {parts[node]} parts of the graph, and it serves {peers} per round"
            bounds.append(LowerBound(_rounds_through(adjacency, node, peers), reason))
    return max(bounds, key=lambda bound: bound.rounds)


def _rounds_through(adjacency: sparse.csr_array, node: int, peers: int) -> int:
    """Return the rounds in which a value from the deepest part can pass through a node to the end of all others."""
    others = np.delete(np.arange(adjacency.shape[0]), node)
    parts, part_of = connected_components(adjacency[others][:, others])
    distances = dijkstra(adjacency, indices=node, unweighted=True).astype(np.int64)
    depths = np.zeros(parts, dtype=np.int64)
    np.maximum.at(depths, part_of, distances[others])
    deepest, *remaining = sorted(depths.tolist(), reverse=True)
    # At best, the node serves the deeper parts first.
    return int(deepest + max(place // peers + depth for place, depth in enumerate(remaining)))
