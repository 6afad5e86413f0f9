"""Graphs, weights and schedules for the settings files, mostly as controls for the papers."""

from functools import cache

import networkx as nx
import numpy as np

import topokit

SENSORS = "docs/examples/sensors.gml"


def shuffled_lattice(nodes: int, degree: int = 4, seed: int = 0) -> nx.Graph:
    """Return a ring lattice of even degree, with its nodes in a random order."""
    return _shuffled(nx.circulant_graph(nodes, range(1, degree // 2 + 1)), seed)


def shuffled_learned(nodes: int, seed: int = 0) -> nx.Graph:
    """Return the learned graph with two edges per node, with its nodes in a random order."""
    weights = np.array(topokit.design(f"learned:edges={2 * nodes}:searches=1", nodes))
    np.fill_diagonal(weights, 0)
    return _shuffled(nx.from_numpy_array(weights, edge_attr=None), seed)


def ladder(nodes: int) -> nx.Graph:
    """Return a lattice of degree 3: two rings, joined at every node."""
    return nx.circular_ladder_graph(nodes // 2)


def best_random(nodes: int, degree: int = 3) -> nx.Graph:
    """Return the one of 100 random regular graphs that has the largest gap with Laplacian weights."""
    graphs = (nx.random_regular_graph(degree, nodes, seed=seed) for seed in range(100))
    return max(graphs, key=_laplacian_gap)


def karate_club(nodes: int) -> nx.Graph:
    """Return Zachary's karate club without its edge weights. It has 34 nodes, and two large hubs."""
    return nx.from_numpy_array(nx.to_numpy_array(nx.karate_club_graph(), weight=None), edge_attr=None)


def sensors_exact_mean(nodes: int) -> topokit.Schedule:
    """Return the seven rounds that average the 30 sensors exactly."""
    return topokit.recommend(SENSORS, goal="exact-mean").best.schedule


@cache
def sensors_pairs(nodes: int, rounds: int = 1) -> topokit.Schedule:
    """Return the pairs of the 30 sensors that are designed for training with this many rounds per step."""
    return topokit.recommend(
        SENSORS, goal="training", max_degree=1, rounds_per_step=rounds, time_limit=3600
    ).best.schedule


def quarter_weights(graph: nx.Graph) -> dict[tuple[int, int], float]:
    """Give every edge the weight 0.25."""
    return dict.fromkeys(graph.edges, 0.25)


def _shuffled(graph: nx.Graph, seed: int) -> nx.Graph:
    order = np.random.default_rng(seed).permutation(len(graph)).tolist()
    return nx.from_numpy_array(nx.to_numpy_array(graph, order), edge_attr=None)


def _laplacian_gap(graph: nx.Graph) -> float:
    eigenvalues = nx.laplacian_spectrum(graph)
    return 2 * eigenvalues[1] / (eigenvalues[1] + eigenvalues[-1])
