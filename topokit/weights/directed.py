"""Weights for directed graphs: doubly stochastic weights from a circulation, and column-stochastic push-sum weights.

Rows and columns of W both sum to 1 if and only if the edge weights form a circulation. A positive circulation exists if
and only if every edge lies on a cycle, which for a weakly connected graph means that it is strongly connected. (Adding
up one cycle through each edge gives such a circulation. Conversely, any flow that leaves a part of the graph has to
return.)

A graph is a networkx graph or a sparse array of shape (n, n), with the nodes 0 to n - 1 and no self-loops. An edge u ->
v, or an entry A[u, v], means that u sends to v. A graph that is not strongly connected raises `GraphError`.
"""

from __future__ import annotations

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, maximum_flow

from topokit.errors import GraphError
from topokit.graphs.adjacency import GraphLike, reachable_mask, sparsity_pattern
from topokit.graphs.message_lists import Messages, messages_of, require_connected
from topokit.matrix import IntArray, MixingMatrix
from topokit.registry import weighting


@weighting(
    "balanced",
    summary="f/D, where f is an integer circulation; any strongly connected directed graph",
    source="Gharesifard, Cortes 2012 (when they exist); Hoffman 1960 (circulations)",
    sparse=True,
    scope="round",
)
def balanced_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give the edges of a directed graph doubly stochastic weights f/D, all positive, with the smallest possible D.

    f is an integer circulation that is at least 1 on every edge, and D is 1 plus the largest outflow of a node. Self
    weights fill each row up to 1, and are at least 1/D. No doubly stochastic weights that are positive on all edges and
    nodes are multiples of 1/D' with D' < D. On an undirected graph f is 1, which gives `max_degree_plus_one_weights`.
    As with that rule, one node of high degree lowers all edge weights. The weights are exact. If several circulations
    are optimal, the choice is deterministic.

    References
    ----------
    .. [1] B. Gharesifard, J. Cortes, "When does a digraph admit a doubly stochastic adjacency matrix?", American
       Control Conference 2010; "Distributed strategies for generating weight-balanced and doubly stochastic digraphs",
       European Journal of Control 18(6), 2012.
    .. [2] A. J. Hoffman, "Some recent applications of the theory of linear inequalities to extremal combinatorial
       analysis", Proceedings of Symposia in Applied Mathematics 10, 1960.

    Examples
    --------
    The ring 0 -> 1 -> 2 -> 0 with the shortcut 0 -> 2: the edge 2 -> 0 has to carry back the flow of both paths.

    >>> import networkx as nx
    >>> balanced_weights(nx.DiGraph([(0, 1), (0, 2), (1, 2), (2, 0)])).to_dense().round(3)
    array([[0.333, 0.   , 0.667],
           [0.333, 0.667, 0.   ],
           [0.333, 0.333, 0.333]])
    """
    messages = messages_of(graph, "balanced", directed=True, disconnected=True)
    if np.array_equal(messages.in_degree, messages.out_degree):  # one unit on each edge is a circulation
        source, target = messages.source, messages.target
        flow = np.ones_like(source)
    else:
        _require_every_edge_on_cycle(messages)
        source, target, flow = _min_outflow_circulation(messages)
    if not isinstance(graph, Messages):
        require_connected(graph)
    outflow = np.bincount(source, flow, messages.nodes).astype(np.int64)
    denominator = 1 + int(outflow.max())
    node_ids = np.arange(messages.nodes)
    numerator = np.concatenate((flow, denominator - outflow))
    return MixingMatrix.from_quotients(
        messages.nodes, np.concatenate((target, node_ids)), np.concatenate((source, node_ids)), numerator, denominator
    )


def _require_every_edge_on_cycle(messages: Messages) -> None:
    """Raise `GraphError` unless every edge lies on a cycle."""
    count, label = connected_components(messages.adjacency(), connection="strong")
    crossing_edges = np.flatnonzero(label[messages.source] != label[messages.target])
    if crossing_edges.size:
        u, v = int(messages.source[crossing_edges[0]]), int(messages.target[crossing_edges[0]])
        raise GraphError(
            f"the graph is not strongly connected ({count} strong components): the edge {u} -> {v} lies on no "
            f"cycle, so doubly stochastic weights would have to be 0 on it; add edges that lead back, such as {v} "
            f"-> {u}, which push-sum would need too"
        )


def _min_outflow_circulation(messages: Messages) -> tuple[IntArray, IntArray, IntArray]:
    """Find the integer circulation, at least 1 on every edge, that minimises the largest outflow of a node.

    Return sources, targets and flows. Every node is split into an entrance and an exit, joined by an arc of capacity
    `limit`. The mandatory unit of flow on each edge becomes a supply at the receiver's entrance and a demand at the
    sender's exit. The circulation exists if and only if the maximum flow from the supplies to the demands equals the
    number of edges. Otherwise, a minimum cut shows how far `limit` must be raised.
    """
    n = messages.nodes
    num_edges = messages.target.size
    entrance, exit_ = np.arange(n), np.arange(n, 2 * n)
    supply, drain = 2 * n, 2 * n + 1
    tail = np.concatenate((np.full(n, supply), exit_, entrance, exit_[messages.source])).astype(np.int32)
    head = np.concatenate((entrance, np.full(n, drain), exit_, entrance[messages.target])).astype(np.int32)
    limit = int(max(messages.in_degree.max(), messages.out_degree.max()))
    while True:
        capacity = np.concatenate(
            (messages.in_degree, messages.out_degree, np.full(n, limit), np.full(num_edges, num_edges))
        )
        network = sparse.csr_array((capacity.astype(np.int32), (tail, head)), shape=(2 * n + 2, 2 * n + 2))
        result = maximum_flow(network, supply, drain)
        if result.flow_value == num_edges:
            break
        # The vertices reachable from the supply in the residual graph form one side of a minimum cut. All flow that
        # enters this side must leave through the nodes whose entrance is reachable but whose exit is not. This gives a
        # lower bound on the limit.
        reached = reachable_mask(sparsity_pattern(sparse.csr_array(network - result.flow)), supply)
        entering = int((reached[entrance[messages.target]] & ~reached[exit_[messages.source]]).sum())
        passing = int((reached[entrance] & ~reached[exit_]).sum())
        limit = (entering + passing - 1) // passing  # rounded up
    extra_flow = sparse.csr_array(result.flow)[n : 2 * n, :n]  # from exits to entrances
    flow = sparse.coo_array(messages.adjacency() + extra_flow.maximum(0))
    return flow.row.astype(np.int64), flow.col.astype(np.int64), flow.data.astype(np.int64)


@weighting(
    "push-sum",
    summary="a sender uses 1/(out-degree + 1) for itself and each receiver; only the columns sum to 1",
    source="Kempe, Dobra, Gehrke 2003; Assran, Loizou, Ballas, Rabbat 2019 (arXiv 1811.10792)",
    mixing="column-stochastic",
    sparse=True,
    scope="edge",
)
def push_sum_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give the self-loop and all outgoing edges of node u the weight 1/(1 + d), where d is the out-degree of u.

    The weights depend only on the sender's out-degree. The columns sum to 1, which preserves the sum of all values, but
    the rows do not. The values x_i therefore tend to n pi_i times the mean, where pi is the
    `topokit.convergence.push_sum.perron_vector` of W. Push-sum also mixes a scalar w_i, initially 1, which tends to n
    pi_i, so that x_i / w_i tends to the mean. Without this division, these weights do not compute the mean;
    `balanced_weights` needs no division.

    References
    ----------
    .. [1] D. Kempe, A. Dobra, J. Gehrke, "Gossip-Based Computation of Aggregate Information", FOCS 2003.
    .. [2] M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep Learning",
       ICML 2019.

    Examples
    --------
    Node 0 sends to 1 and 2, which send to 2 and to 0:

    >>> import networkx as nx
    >>> push_sum_weights(nx.DiGraph([(0, 1), (0, 2), (1, 2), (2, 0)])).to_dense().round(3)
    array([[0.333, 0.   , 0.5  ],
           [0.333, 0.5  , 0.   ],
           [0.333, 0.5  , 0.5  ]])
    """
    messages = messages_of(graph, "push-sum", directed=True)
    node_ids = np.arange(messages.nodes)
    target = np.concatenate((messages.target, node_ids))
    source = np.concatenate((messages.source, node_ids))
    denominator = 1 + messages.out_degree[source]
    return MixingMatrix.from_quotients(messages.nodes, target, source, 1, denominator)
