"""Graphs for the exact mean, each with the most rounds that it may take with one peer, and with all peers.

Apart from the ring's, the limits are the rounds of a greedy broadcast with random restarts from sixteen central roots.
"""

from itertools import count

import networkx as nx


def geometric(nodes, radius, seed):
    """Return the first connected random geometric graph, starting from a seed."""
    return next(filter(nx.is_connected, (nx.random_geometric_graph(nodes, radius, seed=k) for k in count(seed))))


def numbered(graph):
    """Return only the links of a graph, with the nodes numbered in the order of its edges."""
    return nx.convert_node_labels_to_integers(nx.Graph(graph.edges))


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
