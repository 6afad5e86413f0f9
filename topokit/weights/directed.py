"""Weights for directed graphs: doubly stochastic ones, from a circulation, and the column-stochastic ones of push-sum.

Rows and columns of W both sum to 1 if and only if the weights of the messages are a circulation. Positive ones exist if
and only if every edge lies on a cycle, that is, for a graph in one piece, if and only if it is strongly connected:
adding up a cycle through every edge gives such a circulation, and what leaves a part of the graph has to come back.

A graph is a networkx graph or a sparse array of shape (n, n), with the nodes 0 to n - 1 and no self-loops. An edge
u -> v, or an entry A[u, v], says that u sends to v. One that is not strongly connected raises `GraphError`.
"""

from __future__ import annotations

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, maximum_flow

from topokit.errors import GraphError
from topokit.graphs.adjacency import GraphLike, pattern_of, reached_from
from topokit.graphs.messages import Messages, messages_of, require_connected
from topokit.matrix import IntArray, MixingMatrix
from topokit.registry import weighting


@weighting(
    "balanced",
    summary="f/D, where f is an integer circulation; any strongly connected directed graph",
    source="Gharesifard, Cortes 2012 (when they exist); Hoffman 1960 (circulations)",
    sparse=True,
)
def balanced_weights(graph: GraphLike) -> MixingMatrix:
    """Give the edges of a directed graph doubly stochastic weights f/D, all positive, with the smallest possible D.

    f is a circulation of whole numbers, at least 1 on every edge, and D is 1 more than the most that leaves a node;
    a node keeps the rest of 1, at least 1/D. No doubly stochastic weights, positive on edges and nodes, are multiples
    of 1/D' with D' < D. On an undirected graph f is 1, which gives `max_degree_plus_one_weights`: here as there, one
    busy node makes all others cautious. The weights are exact. Of several circulations, the graph alone decides.

    References
    ----------
    .. [1] B. Gharesifard, J. Cortes, "When does a digraph admit a doubly stochastic adjacency matrix?", American
       Control Conference 2010; "Distributed strategies for generating weight-balanced and doubly stochastic digraphs",
       European Journal of Control 18(6), 2012.
    .. [2] A. J. Hoffman, "Some recent applications of the theory of linear inequalities to extremal combinatorial
       analysis", Proceedings of Symposia in Applied Mathematics 10, 1960.

    Examples
    --------
    The ring 0 -> 1 -> 2 -> 0 with the shortcut 0 -> 2: the edge 2 -> 0 has to carry back what both carried away.

    >>> import networkx as nx
    >>> balanced_weights(nx.DiGraph([(0, 1), (0, 2), (1, 2), (2, 0)])).to_dense().round(3)
    array([[0.333, 0.   , 0.667],
           [0.333, 0.667, 0.   ],
           [0.333, 0.333, 0.333]])
    """
    messages = messages_of(graph, "balanced", directed=True, disconnected=True)
    count, label = connected_components(messages.adjacency(), connection="strong")
    between = np.flatnonzero(label[messages.source] != label[messages.target])
    if between.size:
        u, v = int(messages.source[between[0]]), int(messages.target[between[0]])
        raise GraphError(
            f"the graph is not strongly connected ({count} strong components): the edge {u} -> {v} lies on no "
            f"cycle, so doubly stochastic weights would have to be 0 on it; add edges that lead back, such as {v} "
            f"-> {u}, which push-sum would need too"
        )
    require_connected(graph)
    source, target, flow = _circulation(messages)
    leaving = np.bincount(source, flow, messages.nodes).astype(np.int64)
    whole = 1 + int(leaving.max())
    own = np.arange(messages.nodes)
    numerator = np.concatenate((flow, whole - leaving))
    return MixingMatrix.from_quotients(
        messages.nodes, np.concatenate((target, own)), np.concatenate((source, own)), numerator, whole
    )


def _circulation(messages: Messages) -> tuple[IntArray, IntArray, IntArray]:
    """Find the circulation of whole numbers, at least 1 on every edge, of which the least leaves the busiest node.

    Return sources, targets and flows. Every node is split into an entrance and an exit, between which `limit` may pass.
    Each edge carries 1 beforehand, which is to be led on from its entrance to the exits. The maximum flow from a
    source, which supplies the entrances, to a sink, which drains the exits, is m if and only if the circulation exists.
    Otherwise a minimum cut raises the limit.
    """
    n, edges = messages.nodes, messages.target.size
    entrance, exit_ = np.arange(n), np.arange(n, 2 * n)
    supply, drain = 2 * n, 2 * n + 1
    tail = np.concatenate((np.full(n, supply), exit_, entrance, exit_[messages.source])).astype(np.int32)
    head = np.concatenate((entrance, np.full(n, drain), exit_, entrance[messages.target])).astype(np.int32)
    limit = int(max(messages.in_degree.max(), messages.out_degree.max()))
    while True:
        capacity = np.concatenate((messages.in_degree, messages.out_degree, np.full(n, limit), np.full(edges, edges)))
        network = sparse.csr_array((capacity.astype(np.int32), (tail, head)), shape=(2 * n + 2, 2 * n + 2))
        result = maximum_flow(network, supply, drain)
        if result.flow_value == edges:
            break
        # What the supply still reaches is one side of a minimum cut. The edges that enter it have to leave it by the
        # nodes whose entrances alone are reached, whatever the limit.
        reached = reached_from(pattern_of(sparse.csr_array(network - result.flow)), supply)
        entering = int((reached[entrance[messages.target]] & ~reached[exit_[messages.source]]).sum())
        passing = int((reached[entrance] & ~reached[exit_]).sum())
        limit = -(-entering // passing)
    again = sparse.csr_array(result.flow)[n : 2 * n, :n]  # from exits to entrances
    flow = sparse.coo_array(messages.adjacency() + again.maximum(0))
    return flow.row.astype(np.int64), flow.col.astype(np.int64), flow.data.astype(np.int64)


@weighting(
    "push-sum",
    summary="a sender uses 1/(out-degree + 1) for itself and each receiver; only the columns sum to 1",
    source="Kempe, Dobra, Gehrke 2003; Assran, Loizou, Ballas, Rabbat 2019 (arXiv 1811.10792)",
    mixing="column-stochastic",
    sparse=True,
)
def push_sum_weights(graph: GraphLike) -> MixingMatrix:
    """Give all that node u sends, and what it keeps, the weight 1/(1 + d), d being the out-degree of u.

    The weights only need what the sender knows. Columns sum to 1, so that the sum of all values stays what it is, but
    rows do not: the values x_i tend to n pi_i times the mean, pi being the `topokit.convergence.perron.perron_vector`
    of W. Push-sum mixes a number w_i, 1 at the start, in the same way; it tends to n pi_i, and x_i / w_i to the mean.
    An algorithm that does not divide does not average with these weights: `balanced_weights` needs no division.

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
    own = np.arange(messages.nodes)
    target, source = np.concatenate((messages.target, own)), np.concatenate((messages.source, own))
    share = 1 + messages.out_degree[source]
    return MixingMatrix.from_quotients(messages.nodes, target, source, 1, share)
