"""Graphs that need no search, to compare a learned graph with."""

import networkx as nx
import numpy as np


def shuffled_lattice(nodes: int, degree: int = 4, seed: int = 0) -> nx.Graph:
    """Return a ring lattice of even degree, with its nodes in a random order."""
    order = np.random.default_rng(seed).permutation(nodes).tolist()
    lattice = nx.circulant_graph(nodes, range(1, degree // 2 + 1))
    return nx.from_numpy_array(nx.to_numpy_array(lattice, order), edge_attr=None)


def ladder(nodes: int) -> nx.Graph:
    """Return a lattice of degree 3: two rings, joined at every node."""
    return nx.circular_ladder_graph(nodes // 2)


def best_random(nodes: int, degree: int = 3) -> nx.Graph:
    """Return the one of 100 random regular graphs that has the largest gap with Laplacian weights."""
    graphs = (nx.random_regular_graph(degree, nodes, seed=seed) for seed in range(100))
    return max(graphs, key=_laplacian_gap)


def _laplacian_gap(graph: nx.Graph) -> float:
    eigenvalues = nx.laplacian_spectrum(graph)
    return 2 * eigenvalues[1] / (eigenvalues[1] + eigenvalues[-1])
