"""What the best small graphs reach: all connected graphs of up to seven nodes, by networkx's atlas."""

from functools import cache

import networkx as nx
import numpy as np

# Found elsewhere with a general SDP solver, by nodes and edges: the smallest SLEM with FMMC and with FDLA weights.
OPTIMAL = {(5, 6): (3 / 7, 3 / 7), (5, 7): (0.408248, 0.408248), (6, 8): (0.449195, 0.449195), (7, 8): (0.6, 0.586207)}

atlas = cache(nx.graph_atlas_g)


def laplacian(nodes, edges, weights=None):
    A = np.zeros((nodes, nodes))
    np.add.at(A, tuple(np.asarray(edges, dtype=int).reshape(-1, 2).T), 1 if weights is None else weights)
    return np.diag((A + A.T).sum(axis=1)) - A - A.T


def figures(graph):
    """What a graph costs, from dense matrices."""
    A = nx.to_numpy_array(graph, nodelist=sorted(graph))
    L = np.diag(A.sum(axis=1)) - A
    values, degree = np.linalg.eigvalsh(L), np.diag(L)
    low, high = values[1], values[-1]
    slem = (high - low) / (high + low)
    W = np.where(L < 0, 1 / (1 + np.maximum.outer(degree, degree)), 0)
    W += np.diag(1 - W.sum(axis=1))
    return {
        "laplacian": slem,
        "metropolis-hastings": np.abs(np.linalg.eigvalsh(W - 1 / len(W))).max(),
        "fiedler": -low,
        "eigenratio": high / low,
        "mixing-time": 1 / (1 - slem**2),
    }


@cache
def small_graphs(nodes):
    """All connected graphs of so many nodes, with their figures."""
    return [(graph, figures(graph)) for graph in atlas() if len(graph) == nodes and nx.is_connected(graph)]


def least_cost(objective, limits):
    """The least that a graph within limits costs, and how many edges it has."""
    few = [(graph, costs) for graph, costs in small_graphs(limits.nodes) if graph.size() <= limits.most_edges]
    ranked = sorted(few, key=lambda each: (each[1][objective], each[0].size()))
    graph, costs = next(each for each in ranked if limits.broken(np.array(each[0].edges)) is None)
    return costs[objective], graph.size()
