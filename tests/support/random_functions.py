"""Built-in random topologies, written again as a user's functions of the nodes, the round and a seed."""

import networkx as nx
import numpy as np
from scipy import sparse


def pairs(nodes, t, seed):
    """As random-matching."""
    order = np.random.default_rng([seed, t]).permutation(nodes)
    return nx.Graph(order.reshape(-1, 2).tolist())


def sparse_graph(nodes, t, seed):
    """A new graph in each round, in which nodes have several neighbours or none."""
    return nx.gnp_random_graph(nodes, 0.4, seed=np.random.default_rng([seed, t]))


def epidemic(nodes, t, seed):
    """As epidemic: a directed ring in a random order."""
    order = np.random.default_rng([seed, t]).permutation(nodes).tolist()
    return nx.cycle_graph(order, create_using=nx.DiGraph)


def equidyn(nodes, t, seed):
    """As ou-equidyn: a greedy matching of nodes that are a random shift apart, as a sparse mixing matrix."""
    rng = np.random.default_rng([seed, t])
    shift = int(rng.integers(1, nodes))
    start = int(rng.integers(nodes))
    partner = list(range(nodes))
    for i in (*range(start, nodes), *range(start)):
        j = (i + shift) % nodes
        if partner[i] == i and partner[j] == j:
            partner[i], partner[j] = j, i
    share = (nodes - 1) / (2 * nodes)
    rows = np.tile(np.arange(nodes), 2)
    columns = np.concatenate((np.arange(nodes), partner))
    return sparse.coo_array((np.repeat([1 - share, share], nodes), (rows, columns)), shape=(nodes, nodes))


def like_matcha(schedule):
    """Return a function with the matchings, the probabilities and the weight of a MATCHA schedule."""
    rule = schedule.rule
    graphs = [nx.Graph(edges.tolist()) for edges in rule.matchings]
    for graph in graphs:
        graph.add_nodes_from(range(rule.nodes))
    laplacians = np.array([nx.laplacian_matrix(graph, range(rule.nodes)).toarray() for graph in graphs], dtype=float)
    chances = np.array(rule.probabilities, dtype=float)

    def matcha(nodes, t, seed):
        is_active = np.random.default_rng([seed, t]).random(len(chances)) < chances
        return np.eye(nodes) - float(rule.weight) * laplacians[is_active].sum(axis=0)

    return matcha
