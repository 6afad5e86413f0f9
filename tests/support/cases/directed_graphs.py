"""The directed graphs of textbooks."""

import networkx as nx
import numpy as np


def shift_graph(nodes, degree, sign):
    """Return the generalized de Bruijn graph for the sign 1, and the generalized Kautz graph for -1."""
    offsets = range(degree) if sign == 1 else range(1, degree + 1)
    graph = nx.empty_graph(nodes, nx.DiGraph)
    graph.add_edges_from((x, sign * (degree * x + offset) % nodes) for x in range(nodes) for offset in offsets)
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    return graph


def de_bruijn(nodes, degree=2):
    return shift_graph(nodes, degree, 1)


def kautz(nodes, degree=2):
    return shift_graph(nodes, degree, -1)


def circulant(nodes, hops):
    return nx.DiGraph((x, (x + hop) % nodes) for x in range(nodes) for hop in hops)


def line_graphs(graph, max_nodes):
    """Yield the line graph, its line graph, and so on."""
    while graph.number_of_edges() <= max_nodes:
        graph = nx.convert_node_labels_to_integers(nx.line_graph(graph))
        yield graph


def with_jordan_block(length, nodes=20):
    """Return a doubly stochastic matrix without twins. Its SLEM is 1/3, in a Jordan block of this length."""
    vectors = np.random.default_rng(0).standard_normal((nodes, length))
    basis, _ = np.linalg.qr(vectors - vectors.mean(axis=0))
    block = (np.eye(length) + np.eye(length, k=1)) / 3
    return 1 / nodes + basis @ block @ basis.T
