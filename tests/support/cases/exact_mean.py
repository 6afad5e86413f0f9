"""Graphs for the exact mean. Each of `GRAPHS` has the most rounds that it may take with one peer, and with all.

Apart from the ring's, the limits are the rounds of a greedy broadcast with random restarts from sixteen central roots.
"""

from itertools import combinations, count
from pathlib import Path
from random import Random

import networkx as nx

EXACT_ROUNDS_FILE = Path(__file__).parents[2] / "reproductions/results/exact-rounds.csv"


def geometric(nodes, radius, seed):
    """Return the first connected random geometric graph, starting from a seed."""
    return next(filter(nx.is_connected, (nx.random_geometric_graph(nodes, radius, seed=k) for k in count(seed))))


def numbered(graph):
    """Return only the links of a graph, with the nodes numbered in the order of its edges."""
    return nx.convert_node_labels_to_integers(nx.Graph(graph.edges))


def shuffled(graph, seed=0):
    """Return only the links of a graph, with the nodes numbered at random."""
    order = list(graph)
    Random(seed).shuffle(order)
    number = {node: k for k, node in enumerate(order)}
    result = nx.empty_graph(len(graph), type(graph))
    result.add_edges_from((number[a], number[b]) for a, b in graph.edges)
    return result


def torus(*sides):
    return nx.grid_graph(sides[::-1], periodic=True)


def rails(hosts, devices):
    """Link the devices of each host, and those with the same number on all hosts."""
    return nx.cartesian_product(nx.complete_graph(hosts), nx.complete_graph(devices))


def dragonfly(size):
    """Return 2 size + 1 cliques with one link between any two, so that each node has two such links."""
    groups = 2 * size + 1
    graph = nx.caveman_graph(groups, size)
    graph.add_edges_from((a * size + (b - 1) // 2, b * size + a // 2) for a, b in combinations(range(groups), 2))
    return graph


def with_links_down(graph, links):
    graph.remove_edges_from(Random(0).sample(list(graph.edges), links))
    return graph


GRAPHS = {
    "ring of 16": (lambda: nx.cycle_graph(16), 8, 8),
    "grid, 5 x 6": (lambda: numbered(nx.grid_2d_graph(5, 6)), 11, 9),
    "geometric, 30": (lambda: numbered(geometric(30, 0.3, seed=1)), 9, 6),
    "karate club": (lambda: numbered(nx.karate_club_graph()), 11, 5),
    "Davis": (lambda: numbered(nx.davis_southern_women_graph()), 11, 5),
    "ring of cliques": (lambda: numbered(nx.ring_of_cliques(5, 6)), 13, 9),
    "3-regular, 50": (lambda: numbered(nx.random_regular_graph(3, 50, seed=1)), 13, 10),
    "geometric, 100": (lambda: numbered(geometric(100, 0.17, seed=1)), 17, 13),
    "Les Miserables": (lambda: numbered(nx.les_miserables_graph()), 19, 5),
    "Florentine families": (lambda: numbered(nx.florentine_families_graph()), 9, 6),
    "scale-free, 60": (lambda: numbered(nx.barabasi_albert_graph(60, 2, seed=1)), 13, 6),
    "small world, 64": (lambda: numbered(nx.connected_watts_strogatz_graph(64, 4, 0.2, seed=1)), 13, 10),
}

# These suit factors and merging. Each has the rounds that a plain version of the better one needs with one peer.
CLUSTERS = {
    "torus, 8 x 8": (lambda: torus(8, 8), 8),
    "torus, 4 x 6": (lambda: torus(4, 6), 5),
    "torus, 4 x 4 x 4": (lambda: torus(4, 4, 4), 6),
    "grid, 6 x 6": (lambda: nx.grid_2d_graph(6, 6), 10),
    "hypercube of 32": (lambda: nx.hypercube_graph(5), 5),
    "6 hosts of 8, rails": (lambda: rails(6, 8), 6),
    "all pairs of 12": (lambda: nx.complete_graph(12), 4),
    "16 nodes, 10 links down": (lambda: nx.gnm_random_graph(16, 110, seed=1), 4),
    "two sides of 8": (lambda: nx.complete_bipartite_graph(8, 8), 4),
    "half of the pairs of 32": (lambda: nx.gnp_random_graph(32, 1 / 2, seed=1), 5),
    "a third of the pairs of 50": (lambda: nx.gnp_random_graph(50, 1 / 3, seed=1), 7),
    "8-regular, 100": (lambda: nx.random_regular_graph(8, 100, seed=1), 13),
}
# These were chosen before any of them was measured.
FURTHER_CLUSTERS = {
    "torus, 4 x 4 x 8": lambda: torus(4, 4, 8),
    "grid, 5 x 7": lambda: nx.grid_2d_graph(5, 7),
    "12 hosts of 4, rails": lambda: rails(12, 4),
    "4 hosts of 8, rails, 3 links down": lambda: with_links_down(rails(4, 8), 3),
    "24 nodes, 20 links down": lambda: with_links_down(nx.complete_graph(24), 20),
    "dragonfly, 9 groups of 4": lambda: dragonfly(4),
}


def benchmark_graphs():
    return {
        "clusters": {name: shuffled(build()) for name, (build, _) in CLUSTERS.items()},
        "further clusters": {name: shuffled(build()) for name, build in FURTHER_CLUSTERS.items()},
        "sparse": {name: build() for name, (build, *_) in GRAPHS.items()},
    }
