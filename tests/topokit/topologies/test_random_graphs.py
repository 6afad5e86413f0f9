"""Graphs that are drawn: those of networkx up to ten thousand nodes, and arrays of edges beyond."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit import design
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.registry import TOPOLOGIES
from topokit.topologies import random_graphs
from topokit.topologies.random_graphs import draw_erdos_renyi_edges, draw_geometric_edges, draw_regular_edges

rng = np.random.default_rng


def test_small_graphs_are_those_of_networkx_for_the_same_seed():
    def edges(graph):
        return sorted((min(e), max(e)) for e in graph.edges)

    for name, parameters, expected in (
        ("random-regular", {"degree": 4}, nx.random_regular_graph(4, 500, seed=rng(7))),
        ("erdos-renyi", {}, nx.fast_gnp_random_graph(500, 2 * np.log(500) / 500, seed=rng(7))),
        ("random-geometric", {"radius": 0.1}, nx.random_geometric_graph(500, 0.1, seed=rng(7))),
    ):
        for seed in (7, rng(7)):
            assert edges(TOPOLOGIES[name].build(500, seed=seed, **parameters)) == edges(expected)
        assert edges(TOPOLOGIES[name].build(500, seed=8, **parameters)) != edges(expected)


@settings(max_examples=10, deadline=None)
@given(st.integers(5, 60), st.integers(1, 12), st.integers(0, 10**6))
def test_regular_edges_are_simple_and_regular(nodes, degree, seed):
    nodes = max(nodes, 4 * degree)
    nodes += nodes * degree % 2
    edges = draw_regular_edges(nodes, degree, rng(seed))
    assert (edges[:, 0] < edges[:, 1]).all()
    np.testing.assert_array_equal(np.bincount(edges.ravel(), minlength=nodes), degree)
    np.testing.assert_array_equal(np.unique(edges, axis=0), edges)


def test_short_cycles_of_regular_graphs_are_as_frequent_as_in_uniform_ones():
    # The number of cycles of length k of a uniform d-regular graph tends to a Poisson variable of mean (d - 1)^k / 2k
    # (Bollobas 1980, Wormald 1981). Draws that favoured triangles or squares would show.
    triangles, squares, draws = 0, 0, 80
    for seed in range(draws):
        A = adjacency_of_edges(1000, draw_regular_edges(1000, 4, rng(seed)))
        walks = A @ A
        triangles += int(walks.multiply(A).sum()) // 6
        common = walks - sparse.diags_array(walks.diagonal(), dtype=np.int64)
        squares += int((common.data * (common.data - 1)).sum()) // 8
    for total, mean in ((triangles, 3**3 / 6), (squares, 3**4 / 8)):
        assert abs(total - mean * draws) < 4 * np.sqrt(mean * draws)


def test_every_pair_is_an_edge_with_the_same_probability():
    nodes, p, draws = 7, 0.3, 2000
    source, count = rng(0), np.zeros((7, 7))
    for _ in range(draws):
        edges = draw_erdos_renyi_edges(nodes, p, source)
        count[edges[:, 0], edges[:, 1]] += 1  # counts an edge that comes twice once
    deviation = [abs(count[u, v] - p * draws) for u, v in combinations(range(nodes), 2)]
    assert max(deviation) < 4.5 * np.sqrt(draws * p * (1 - p))
    assert all(len(draw_erdos_renyi_edges(2, 1e-9, source)) == 0 for _ in range(20))


def test_pair_indices_are_decoded_into_edges():
    class Steps:
        """A source of randomness that gives steps of one's own."""

        def __init__(self, steps):
            self.steps = steps

        def geometric(self, probability, size):
            given_steps, self.steps = self.steps, np.full(size, 1 << 62)
            return given_steps

    wanted = [(u, v) for v in (2, 3, 4, 1000, 94_906_266 // 64, 2_999_999) for u in (0, v - 1)]
    place = np.array([v * (v - 1) // 2 + u for u, v in wanted])
    edges = draw_erdos_renyi_edges(3_000_000, 1e-9, Steps(np.diff(place, prepend=-1)))
    assert list(map(tuple, edges.tolist())) == wanted


def test_geometric_edges_join_nodes_within_the_radius():
    place = rng(5).random((60, 2))
    near = np.linalg.norm(place[:, None] - place, axis=2) <= 0.3
    edges = draw_geometric_edges(60, 0.3, rng(5))
    np.testing.assert_array_equal(adjacency_of_edges(60, edges).toarray(), near & ~np.eye(60, dtype=bool))


def test_large_graphs_are_connected_and_never_networkx_objects(monkeypatch):
    def refuse(*_, **__):
        raise AssertionError("a networkx graph")

    monkeypatch.setattr(nx.Graph, "__init__", refuse)
    for degree in (2, 3, 7):
        A = TOPOLOGIES["random-regular"].adjacency(10_002, degree=degree, seed=0)
        assert connected_components(A)[0] == 1
        assert set(np.diff(A.indptr).tolist()) == {degree}
    A = TOPOLOGIES["erdos-renyi"].adjacency(20_000, seed=1)
    assert A.nnz == pytest.approx(20_000 * 2 * np.log(20_000), rel=0.02)
    schedule = design("random-regular", 30_000, weights="metropolis-hastings")
    assert (schedule.round(0).nonzeros, schedule.claims.exact_averaging) == (150_000, False)
    monkeypatch.setattr(random_graphs, "MAX_NETWORKX_NODES", 0)
    for entry in TOPOLOGIES.values():
        if entry.edges is not None and entry.obstacle(64) is None:
            design(entry.name, 64)


@pytest.mark.parametrize(
    ("name", "graph"),
    [
        ("small-world:degree=6:probability=0.3", nx.connected_watts_strogatz_graph(20, 6, 0.3, seed=5)),
        ("scale-free:links=3", nx.barabasi_albert_graph(20, 3, seed=5)),
        ("directed-ring", nx.cycle_graph(20, nx.DiGraph)),
    ],
)
def test_a_seed_gives_the_graph_that_it_gives_in_networkx(name, graph):
    assert design(name, 20, seed=np.int64(5)) == design(graph)
