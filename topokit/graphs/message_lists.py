"""A graph as a list of messages, and the validation that all weighting rules share.

A graph is a networkx graph, or a sparse adjacency matrix: A[u, v] is not 0 if u sends to v, and the graph is undirected
if the pattern of A is symmetric.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.errors import GraphError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges, find_one_way_edge, reachable_mask, sparsity_pattern
from topokit.graphs.links import is_zero_weight
from topokit.matrix import Graph, IntArray


class Messages(NamedTuple):
    """The graph as messages: ``source[k]`` sends to ``target[k]``; an undirected edge is two messages."""

    nodes: int
    target: IntArray
    source: IntArray
    directed: bool = False

    @property
    def in_degree(self) -> IntArray:
        """Number of peers each node receives from, shape (n,)."""
        return np.bincount(self.target, minlength=self.nodes).astype(np.int64)

    @property
    def out_degree(self) -> IntArray:
        """Number of peers each node sends to, shape (n,)."""
        return np.bincount(self.source, minlength=self.nodes).astype(np.int64)

    @property
    def edges(self) -> IntArray:
        """The sorted edges (source, target), shape (m, 2). An undirected edge is listed once, smaller node first."""
        return np.stack((self.source, self.target), axis=1)[(self.source < self.target) | self.directed]

    def adjacency(self) -> sparse.csr_array:
        """Return the sparse matrix A with A[u, v] = 1 if u sends to v."""
        return adjacency_of_edges(self.nodes, self.edges, directed=self.directed)


def require_connected(graph: GraphLike) -> None:
    """Raise `GraphError` unless every node can reach every other. The message names a pair that cannot.

    Examples
    --------
    >>> require_connected(nx.empty_graph(3))
    Traceback (most recent call last):
    topokit.errors.GraphError: the graph is disconnected (3 components): node 0 cannot reach node 1
    """
    if isinstance(graph, nx.Graph):
        names: Sequence[Any] = list(graph.nodes)
        pattern = sparsity_pattern(nx.to_scipy_sparse_array(graph, weight=None))
    else:
        pattern = sparsity_pattern(graph)
        names = range(pattern.shape[0])
    count, component = connected_components(pattern, connection="strong")
    if count == 1:
        return
    if isinstance(graph, nx.Graph):
        directed = graph.is_directed()
    else:
        one_way_edge = find_one_way_edge(pattern)
        directed = one_way_edge is not None
    unreached = np.flatnonzero(~reachable_mask(pattern, 0))
    if unreached.size:
        start, end = 0, int(unreached[0])
    else:  # node 0 reaches all nodes, so those outside its strong component cannot reach it
        start, end = int(np.argmax(component != component[0])), 0
    if directed:
        problem = f"not strongly connected ({count} strong components)"
    else:
        problem = f"disconnected ({count} components)"
    raise GraphError(f"the graph is {problem}: node {names[start]} cannot reach node {names[end]}")


def messages_of(
    graph: GraphLike | Messages, rule: str, *, directed: bool = False, loops: bool = False, disconnected: bool = False
) -> Messages:
    """Check that a graph is valid input for a weighting, and return its messages without self-loops.

    Parameters
    ----------
    graph : graph or Messages
        Messages are one round of several, so they need not connect the nodes.
    rule : str
        Name of the weighting, for error messages.
    directed, loops, disconnected : bool
        Whether the weighting accepts such graphs. Self-loops with a ``weight`` are the self weights of an exported
        round, and are always ignored.
    """
    if isinstance(graph, Messages):
        if graph.directed and not directed:
            raise GraphError(f"{rule} weights need two-way links; for one-way links, use 'push-sum' or 'balanced'")
        return graph
    where = ""
    if isinstance(graph, nx.Graph):
        pattern = _adjacency_from_networkx(graph)
        one_way = graph.is_directed()
        remedy = "graph.to_undirected()"
    else:
        pattern = sparsity_pattern(graph)
        pair = find_one_way_edge(pattern)
        one_way = pair is not None
        remedy = "A + A.T"
        if pair is not None:
            u, v = pair
            where = f" (A[{u}, {v}] is not 0, A[{v}, {u}] is)"
    nodes = int(pattern.shape[0])
    if nodes == 0:
        raise GraphError("the graph has no nodes")
    if one_way and not directed:
        raise GraphError(
            f"{rule} weights need an undirected graph, but this one is directed{where}; the weights 'balanced' "
            f"(doubly stochastic) and 'push-sum' (column-stochastic) support directed graphs, and {remedy} makes the "
            "graph undirected"
        )
    target = pattern.indices.astype(np.int64)
    source = np.arange(nodes).repeat(np.diff(pattern.indptr))
    is_self_loop = target == source
    if is_self_loop.any() and not loops:
        raise GraphError(
            f"node {target[is_self_loop][0]} has a self-loop, but {rule} weights set the self weights; remove the loop"
        )
    if not disconnected:
        require_connected(pattern)
    return Messages(nodes, target[~is_self_loop], source[~is_self_loop], one_way)


def _adjacency_from_networkx(graph: Graph) -> sparse.csr_array:
    """Return the adjacency matrix of a simple graph with numbered nodes, without zeros and weighted loops."""
    nodes = graph.number_of_nodes()
    if set(graph.nodes) != set(range(nodes)):
        invalid_node = next(node for node in graph.nodes if not isinstance(node, int) or not 0 <= node < nodes)
        raise GraphError(
            f"nodes must be numbered 0 to {nodes - 1}, found {invalid_node!r}; "
            "topokit.readers.files.relabel numbers them"
        )
    if graph.is_multigraph():
        pair = next(((u, v) for u, v in graph.edges() if graph.number_of_edges(u, v) > 1), None)
        where = f" (nodes {pair[0]} and {pair[1]} are joined more than once)" if pair else ""
        raise GraphError(f"the graph is a multigraph{where}; make it simple first: nx.Graph(graph)")
    edges = [
        (u, v)
        for u, v, data in graph.edges(data=True)
        if "weight" not in data or (u != v and not is_zero_weight(data["weight"]))
    ]
    return adjacency_of_edges(nodes, np.array(edges, dtype=np.int64).reshape(-1, 2), directed=graph.is_directed())
