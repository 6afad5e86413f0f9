"""Weights based on the degrees of an edge's two ends, as exact fractions, and the best constant weight.

A graph is a networkx graph or a sparse array of shape (n, n), of which only the sparsity pattern is used. It must be
connected, with nodes 0 to n - 1 and no self-loops. Only `uniform_weights` and `neighbour_mean_weights` accept a
directed graph. Other graphs raise `GraphError`. One round of several is passed as `Messages`, and may be disconnected.
"""

from __future__ import annotations

from math import lcm

import numpy as np
from scipy import sparse

from topokit.errors import GraphError
from topokit.graphs.adjacency import GraphLike
from topokit.graphs.message_lists import Messages, messages_of
from topokit.matrix import INT64_MAX, IntArray, MixingMatrix, quotients
from topokit.matrix.mixing_matrix import MAX_EXACT_FLOAT_INTEGER
from topokit.registry import weighting
from topokit.spectral import laplacian_bounds
from topokit.spectral.laplacians import laplacian_of


@weighting(
    "uniform",
    summary="1/(degree + 1) for itself and each neighbour; regular graphs, directed ones too",
    source="folklore",
    sparse=True,
    scope="round",
)
def uniform_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give a node and each of its d neighbours the weight 1/(d + 1).

    Doubly stochastic on regular graphs only. A directed graph is regular if all in- and out-degrees are equal.

    Raises
    ------
    GraphError
        If two nodes have different degrees.

    Examples
    --------
    >>> import networkx as nx
    >>> uniform_weights(nx.cycle_graph(4)).fractions()[0]
    Fraction(1, 3)
    """
    messages = messages_of(graph, "uniform", directed=True)
    degree = _regular_graph_degree(messages)
    return one_over(1 + degree, messages)


@weighting(
    "neighbour-mean",
    summary="1/(d_i + 1) for node i and each neighbour; any graph, but only the rows sum to 1",
    source="folklore",
    mixing="row-stochastic",
    sparse=True,
    scope="edge",
)
def neighbour_mean_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Let node i take the plain mean of its own value and the d_i values that it receives.

    On an irregular graph, the nodes agree on a weighted mean. If it is undirected, node i counts d_i + 1 times.

    Examples
    --------
    >>> import networkx as nx
    >>> print(*neighbour_mean_weights(nx.path_graph(3)).fractions())
    1/2 1/2 1/3 1/3 1/3 1/2 1/2
    """
    messages = messages_of(graph, "neighbour-mean", directed=True)
    degree = messages.in_degree
    return one_over(1 + degree[messages.target], messages)


@weighting(
    "metropolis-hastings",
    summary="1/(1 + max(d_i, d_j)) on edges; any undirected graph",
    source="Xiao, Boyd, Kim 2007; the usual choice in decentralized learning",
    sparse=True,
    scope="edge",
)
def metropolis_hastings_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give edge {i, j} the weight 1/(1 + max(d_i, d_j)). Self weights fill each row up to 1, and are positive.

    `metropolis_boyd_weights` is the convention without the "1 +".

    The weights are exact, unless a self weight needs a denominator of more than 64 bits (a node with neighbours of very
    many different degrees).

    Examples
    --------
    >>> import networkx as nx
    >>> print(*metropolis_hastings_weights(nx.path_graph(3)).fractions())
    2/3 1/3 1/3 1/3 1/3 1/3 2/3
    """
    messages = messages_of(graph, "metropolis-hastings")
    degree = messages.in_degree
    return one_over(1 + np.maximum(degree[messages.target], degree[messages.source]), messages)


@weighting(
    "metropolis-boyd",
    summary="1/max(d_i, d_j) on edges; no convergence on bipartite regular graphs (even rings, hypercubes)",
    source="Boyd, Diaconis, Xiao 2004",
    sparse=True,
    scope="edge",
)
def metropolis_boyd_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give edge {i, j} the weight 1/max(d_i, d_j). Self weights fill each row up to 1, and may be 0.

    On a bipartite regular graph the SLEM is 1: the values of the two sides swap for ever. `metropolis_hastings_weights`
    does not have this problem.

    Examples
    --------
    >>> import networkx as nx
    >>> print(*metropolis_boyd_weights(nx.path_graph(3)).fractions())
    1/2 1/2 1/2 1/2 1/2 1/2
    """
    messages = messages_of(graph, "metropolis-boyd")
    degree = messages.in_degree
    return one_over(np.maximum(degree[messages.target], degree[messages.source]), messages)


@weighting(
    "max-degree",
    summary="1/(largest degree) on every edge; no convergence on bipartite regular graphs",
    source="Xiao, Boyd 2004",
    sparse=True,
    scope="round",
)
def max_degree_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give every edge the weight 1/D for the largest degree D. Self weights fill each row up to 1, and may be 0.

    On a bipartite regular graph the SLEM is 1; `max_degree_plus_one_weights` does not have this problem.

    Examples
    --------
    >>> import networkx as nx
    >>> print(*max_degree_weights(nx.star_graph(2)).fractions())
    1/2 1/2 1/2 1/2 1/2 1/2
    """
    messages = messages_of(graph, "max-degree")
    return one_over(messages.in_degree.max(), messages)


@weighting(
    "max-degree-plus-one",
    summary="1/(1 + largest degree) on every edge; any undirected graph",
    source="folklore; implementations of decentralized learning",
    sparse=True,
    scope="round",
)
def max_degree_plus_one_weights(graph: GraphLike | Messages) -> MixingMatrix:
    """Give every edge the weight 1/(1 + D) for the largest degree D. The self weights are always positive.

    Examples
    --------
    >>> import networkx as nx
    >>> print(*max_degree_plus_one_weights(nx.star_graph(2)).fractions())
    1/3 1/3 1/3 1/3 2/3 1/3 2/3
    """
    messages = messages_of(graph, "max-degree-plus-one")
    return one_over(1 + messages.in_degree.max(), messages)


@weighting(
    "laplacian",
    summary="the best constant 2/(mu_2 + mu_n) on every edge; self weights may be negative",
    source="Xiao, Boyd 2004",
    exact=False,
    sparse=True,
    scope="graph",
)
def laplacian_weights(graph: GraphLike) -> MixingMatrix:
    """Give every edge the constant 2/(mu_2 + mu_n), for which W = I - alpha L has the smallest SLEM.

    mu_2 and mu_n are the second smallest and the largest eigenvalue of the graph Laplacian L; the SLEM is
    (mu_n - mu_2)/(mu_n + mu_2). Self weights are negative at nodes of degree above 1/alpha.

    Examples
    --------
    >>> import networkx as nx
    >>> laplacian_weights(nx.star_graph(3)).to_dense()[0]
    array([-0.2,  0.4,  0.4,  0.4])
    """
    messages = messages_of(graph, "laplacian")
    if messages.nodes == 1:
        return MixingMatrix.from_entries(1, [0], [0], [1.0])
    adjacency = messages.adjacency()
    # If the solver runs out of time, mu_2 is too large, which only lowers the weight.
    alpha = 2 / sum(laplacian_bounds(adjacency).estimates)
    W = sparse.eye_array(messages.nodes) - alpha * laplacian_of(adjacency)
    # A self weight that should be 0, as in some dense graphs, comes out as a rounding error. Drop such entries.
    return MixingMatrix.from_matrix(W * (abs(W) > 1e-14))


def _regular_graph_degree(messages: Messages) -> int:
    """Return the degree of a regular graph, or raise `GraphError`."""
    d = int(messages.in_degree[0])
    for degrees, direction in ((messages.in_degree, "in-"), (messages.out_degree, "out-")):
        irregular_nodes = np.flatnonzero(degrees != d)
        if not irregular_nodes.size:
            continue
        i = int(irregular_nodes[0])
        if messages.directed:
            raise GraphError(
                "uniform weights need a graph in which every in- and out-degree is the same: node 0 has "
                f"in-degree {d}, node {i} has {direction}degree {degrees[i]}; 'balanced' weights work on any strongly "
                "connected graph"
            )
        raise GraphError(
            f"uniform weights need a regular graph: node 0 has degree {d}, node {i} has {degrees[i]}; "
            "'metropolis-hastings' weights work on any graph, and 'neighbour-mean' takes the plain mean"
        )
    return d


def one_over(denominator: IntArray | int, messages: Messages) -> MixingMatrix:
    """Give every message the weight 1 / denominator, and choose self weights so that each row sums to 1.

    The result is exact, unless a self weight needs a denominator of more than 64 bits.

    Examples
    --------
    >>> print(*one_over(3, Messages(2, target=np.array([0]), source=np.array([1]))).fractions())
    2/3 1/3 1
    """
    denominators = np.full(messages.target.size, denominator, dtype=np.int64)
    self_numerators, self_denominators = _self_weight_fractions(messages, denominators)
    looped_nodes = np.flatnonzero(self_numerators)
    target = np.concatenate((messages.target, looped_nodes))
    source = np.concatenate((messages.source, looped_nodes))
    weights = np.concatenate((1 / denominators, quotients(self_numerators, self_denominators)[looped_nodes]))
    if self_denominators.max() > INT64_MAX:
        return MixingMatrix.from_entries(messages.nodes, target, source, weights)
    numerators = np.concatenate((np.ones_like(denominators), self_numerators[looped_nodes]))
    denominators = np.concatenate((denominators, self_denominators[looped_nodes]))
    return MixingMatrix.from_entries(
        messages.nodes, target, source, weights, numerator=numerators, denominator=denominators
    )


def _self_weight_fractions(messages: Messages, denominators: IntArray) -> tuple[IntArray, IntArray]:
    """Return 1 minus the weights that each node receives, as numerators and denominators in lowest terms."""
    shared_denominator = lcm(*np.bincount(denominators).nonzero()[0].tolist())
    if shared_denominator * denominators.size < MAX_EXACT_FLOAT_INTEGER:  # then the sums are exact in floating point
        received = np.bincount(messages.target, shared_denominator // denominators, messages.nodes)
        numerators = shared_denominator - received.astype(np.int64)
        divisor = np.gcd(numerators, shared_denominator)
        return numerators // divisor, shared_denominator // divisor
    # A node has few distinct denominators, so its sum has one term count / denominator for each.
    base = denominators.max(initial=0) + 1
    terms, count = np.unique(messages.target * base + denominators, return_counts=True)
    node, denominator = np.divmod(terms, base)
    bits = np.bincount(node, np.log2(denominator), messages.nodes)
    if bits.max() > 62:  # the common denominator may overflow, unless it is a Python integer
        denominator = denominator.astype(object)
    common_denominator = np.ones(messages.nodes, dtype=denominator.dtype)
    np.lcm.at(common_denominator, node, denominator)
    remainder = common_denominator.copy()
    np.subtract.at(remainder, node, count * (common_denominator[node] // denominator))
    divisor = np.gcd(remainder, common_denominator)
    return remainder // divisor, common_denominator // divisor
