"""Topologies and weightings as users write them. Commands import them as ``support.cases.own_parts:NAME``."""

import networkx as nx
import numpy as np


def wheel(nodes):
    return nx.wheel_graph(nodes)


def shuffled_path(nodes):
    """A path whose graph lists its nodes out of order, as networkx's matrices of it then do."""
    graph = nx.Graph()
    graph.add_nodes_from(reversed(range(nodes)))
    nx.add_path(graph, [*range(0, nodes, 2), *range(1, nodes, 2)])
    return graph


def alternating(nodes):
    """Two rounds on a ring, of which neither is connected."""
    rounds = [nx.empty_graph(nodes), nx.empty_graph(nodes)]
    for node in range(nodes - 1):
        rounds[node % 2].add_edge(node, node + 1)
    return rounds


def ring_matrix(nodes):
    shift = np.roll(np.eye(nodes), 1, axis=0)
    return (2 * np.eye(nodes) + shift + shift.T) / 4


def ladder(nodes):
    if nodes % 2:
        raise ValueError("a ladder has an even number of nodes")
    return nx.ladder_graph(nodes // 2)


def lossy_wheel(nodes):
    graph = nx.wheel_graph(nodes)
    nx.set_edge_attributes(graph, 0.3, "loss")
    return graph


def lazy(graph):
    """Give every message the weight 1/8. In a directed graph, only the rows then sum to 1."""
    receives = nx.to_numpy_array(graph, weight=None).T
    return np.eye(len(graph)) + (receives - np.diag(receives.sum(axis=1))) / 8


def drawn_weights(graph, seed=None):
    """Give all edges one random weight."""
    return dict.fromkeys(graph.edges, np.random.default_rng(seed).uniform(0.05, 0.2))
