"""The exact mean on graphs that contain the links of a known sequence."""

from functools import reduce

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, design, recommend, steady_distance

from support.cases.directed_graphs import circulant, de_bruijn, kautz
from support.cases.exact_mean import shuffled


def links_of(name, nodes):
    matrix = sum(W.to_dense() for W in design(name, nodes).rounds)
    np.fill_diagonal(matrix, 0)
    return nx.from_numpy_array(matrix, edge_attr=None)


CASES = {
    "exponential": (lambda: circulant(32, [1, 2, 4, 8, 16]), 1, 5),
    "hops in both directions": (lambda: circulant(16, [-1, 2, -4, 8]), 1, 4),
    "base 3": (lambda: circulant(27, [1, 2, 3, 6, 9, 18]), 2, 3),
    "balanced base 3": (lambda: nx.circulant_graph(27, [1, 3, 9]), 2, 3),
    "mixed base": (lambda: circulant(24, [1, 2, 4, 8, 16]), 2, 4),
    "de Bruijn": (lambda: shuffled(de_bruijn(32)), None, 5),
    "undirected de Bruijn": (lambda: de_bruijn(32).to_undirected(), 2, 5),
    "generalized de Bruijn": (lambda: de_bruijn(18, 6), None, 2),
    "Kautz": (lambda: shuffled(kautz(36, 3)), None, 3),
    "Kautz with a further link": (lambda: nx.compose(kautz(24), nx.DiGraph([(0, 5)])), 2, 4),
    "euclid": (lambda: links_of("euclid", 24), 1, 5),
}


@pytest.mark.parametrize("name", CASES)
def test_the_rounds_of_the_literature_are_reached(name):
    build, peers, rounds = CASES[name]
    graph = build()
    nodes = len(graph)
    schedule = recommend(graph, goal="exact-mean", max_degree=peers).best.schedule
    assert schedule.period == rounds
    matrices = [W.to_dense() for W in schedule.rounds]
    np.testing.assert_allclose(reduce(np.matmul, matrices[::-1]), 1 / nodes, rtol=1e-13)
    for W in matrices:
        messages = (W != 0) & ~np.eye(nodes, dtype=bool)
        assert all(graph.has_edge(source, target) for target, source in np.argwhere(messages))
        assert max(*messages.sum(axis=0), *messages.sum(axis=1)) <= (peers or nodes)


@pytest.mark.parametrize(("graph", "peers"), [(de_bruijn(16), 1), (de_bruijn(10), 2), (circulant(12, [1, 2, 4]), 1)])
def test_other_sizes_and_fewer_peers_keep_the_tree(graph, peers):
    assert recommend(graph, goal="exact-mean", max_degree=peers).best.name == "tree-mean"


@pytest.mark.parametrize(("name", "peers"), [("exponential", 1), ("de-bruijn", None)])
def test_a_step_of_one_period_is_exact(name, peers):
    best = recommend(name, 32, goal="exact-mean", max_degree=peers).best
    loaded = Schedule.loads(best.schedule.dumps())
    assert loaded.period == 5
    assert steady_distance(loaded, rounds_per_step=5) == pytest.approx(0, abs=1e-9)
