"""Edges added greedily, between the best of all choices and a semidefinite bound."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest

from topokit.errors import InputError
from topokit.learned import fiedler
from topokit.learned.fiedler import fiedler_upper_bound, greedy_edges

from support.oracles.small_graphs import laplacian

NONE = np.zeros((0, 2), dtype=np.int64)


def edges_of(graph):
    return np.array(sorted((min(edge), max(edge)) for edge in graph.edges), dtype=np.int64).reshape(-1, 2)


def mu2(nodes, edges, weights=None):
    return np.linalg.eigvalsh(laplacian(nodes, edges, weights))[1]


def open_pairs(edges, nodes, allowed=None):
    """The pairs that are no edges yet, and allowed."""
    taken = {frozenset(edge) for edge in np.asarray(edges).tolist()}
    wanted = None if allowed is None else {frozenset(pair) for pair in allowed}
    pairs = [pair for pair in combinations(range(nodes), 2) if frozenset(pair) not in taken]
    return np.array([pair for pair in pairs if wanted is None or frozenset(pair) in wanted]).reshape(-1, 2)


def room_of_nodes(edges, nodes, max_degree=None):
    return (nodes - 1 if max_degree is None else max_degree) - np.bincount(edges.reshape(-1), minlength=nodes)


CASES = {
    "path": (edges_of(nx.path_graph(6)), 6, 2, {}),
    "ring, cubic": (edges_of(nx.cycle_graph(6)), 6, 3, {"max_degree": 3}),
    "star, short of room": (edges_of(nx.star_graph(5)), 6, 3, {"max_degree": np.array([5, 2, 2, 2, 3, 1])}),
    "nothing": (NONE, 5, 5, {}),
    "two triangles": (np.array([[0, 1], [0, 2], [1, 2], [3, 4], [3, 5], [4, 5]]), 6, 2, {}),
    "few pairs": (edges_of(nx.path_graph(7)), 7, 2, {"allowed": [(0, 6), (1, 5), (4, 0), (6, 2), (3, 5)]}),
    "all pairs": (edges_of(nx.path_graph(5)), 5, 20, {}),
    "never connected": (NONE, 5, 4, {"allowed": [(0, 1), (1, 2), (3, 4)]}),
}


@pytest.mark.parametrize("name", CASES)
def test_the_exhaustive_optimum_lies_between_the_greedy_value_and_the_bound(name):
    edges, nodes, k, limits = CASES[name]
    pairs, room = open_pairs(edges, nodes, limits.get("allowed")), room_of_nodes(edges, nodes, limits.get("max_degree"))
    best = 0.0
    for count in range(min(k, len(pairs)) + 1):
        for chosen in combinations(pairs.tolist(), count):
            added = np.array(chosen, dtype=np.int64).reshape(-1, 2)
            if (np.bincount(added.reshape(-1), minlength=nodes) <= room).all():
                best = max(best, mu2(nodes, np.concatenate((edges, added))))
    bound, grown = fiedler_upper_bound(edges, nodes, k, **limits), greedy_edges(edges, nodes, k, **limits)
    assert 0.6 * best - 1e-9 <= grown.fiedler <= best + 1e-9
    assert best <= bound.value + 1e-9
    assert bound.value - bound.mu2 <= 1e-6 * bound.value + 1e-12
    # The certificate proves the bound.
    P = np.eye(nodes) - 1 / nodes
    Z = P @ bound.factor @ bound.factor.T @ P
    Z /= np.trace(Z)
    pairs = [(u, v) for u, v in pairs if room[u] > 0 and room[v] > 0]
    net = [Z[u, u] + Z[v, v] - 2 * Z[u, v] - bound.prices[[u, v]].sum() for u, v in pairs]
    total = np.vdot(Z, laplacian(nodes, edges)) + bound.prices @ room + sum(sorted(np.maximum(net, 0))[::-1][:k])
    assert total == pytest.approx(bound.value, abs=1e-10)
    assert (bound.prices >= 0).all()
    # The relaxed weights keep the limits and reach their value.
    w = bound.weights
    assert ((w >= 0) & (w <= 1)).all()
    assert w.sum() <= k + 1e-9
    assert (np.bincount(bound.pairs.reshape(-1), weights=np.repeat(w, 2), minlength=nodes) <= room + 1e-9).all()
    reached = mu2(nodes, np.concatenate((edges, bound.pairs)), np.concatenate((np.ones(len(edges)), w)))
    assert reached == pytest.approx(bound.mu2, abs=1e-9)


def test_the_bound_by_column_generation(monkeypatch):
    edges = edges_of(nx.convert_node_labels_to_integers(nx.grid_2d_graph(4, 6)))
    whole = fiedler_upper_bound(edges, 24, 10, max_degree=4, tolerance=1e-5)
    monkeypatch.setattr(fiedler, "INITIAL_CANDIDATES", 30)
    monkeypatch.setattr(fiedler, "CANDIDATES_PER_ITERATION", 20)
    said = []
    parts = fiedler_upper_bound(edges, 24, 10, max_degree=4, tolerance=1e-5, tell=said.append)
    assert parts.value == pytest.approx(whole.value, rel=2e-5)
    assert len(parts.pairs) < len(whole.pairs)
    assert "no choice of edges" in said[-1].sentence()


def test_the_edge_is_the_one_with_the_largest_derivative():
    nodes = 12
    edges = edges_of(nx.gnm_random_graph(nodes, 18, seed=1))
    weights = [*np.ones(len(edges)), 1e-6]
    after = {(u, v): mu2(nodes, [*edges, (u, v)], weights) for u, v in open_pairs(edges, nodes).tolist()}
    assert tuple(greedy_edges(edges, nodes, 1).added[0].tolist()) == max(after, key=after.get)


def test_components_are_joined_if_the_largest_has_no_allowed_pair():
    grown = greedy_edges(np.array([[0, 1], [1, 2], [3, 4]]), 6, 1, allowed=[(0, 2), (4, 5)])
    assert grown.added.tolist() == [[4, 5]]


def test_greedy_edges_keep_limits():
    edges, mask, most = edges_of(nx.path_graph(25)), np.zeros((25, 25), dtype=bool), np.full(25, 4)
    mask[:12, 12:] = True
    most[3] = 3
    grown = greedy_edges(edges, 25, 100, allowed=mask, max_degree=most)
    degree = np.bincount(grown.edges.reshape(-1), minlength=25)
    assert grown.stopped == "full"
    assert (degree <= most).all()
    assert all(mask[u, v] for u, v in grown.added)
    joined = set(map(tuple, grown.edges.tolist()))
    left = np.flatnonzero(degree < most).tolist()
    assert not any(mask[u, v] and (u, v) not in joined for u, v in combinations(left, 2))


@pytest.mark.parametrize("graph", [nx.cycle_graph(40), nx.empty_graph(25)])
def test_lanczos_iteration_agrees_with_all_eigenvectors(graph, monkeypatch):
    edges, nodes, k = edges_of(graph), len(graph), 15 + 25 * (graph.number_of_edges() == 0)
    dense = greedy_edges(edges, nodes, k)
    monkeypatch.setattr(fiedler, "MAX_DENSE_NODES", 10)
    found = greedy_edges(edges, nodes, k)
    assert found.fiedler > 0.9 * dense.fiedler
    trace = [mu2(nodes, np.concatenate((edges, found.added[:count]))) for count in range(k + 1)]
    np.testing.assert_allclose(found.trace, trace, atol=1e-9)


@pytest.mark.parametrize(
    ("edges", "nodes", "k", "limits", "message"),
    [
        ([[0, 1]], 1, 1, {}, "at least 2 nodes, got 1"),
        ([[1, 1]], 3, 1, {}, "expected two different nodes of 0 to 2"),
        ([[0, 1], [1, 2], [1, 0]], 3, 1, {}, "joins 0 and 1, which are already joined"),
        ([[0, 1]], 3, -1, {}, "cannot be negative, got -1"),
        ([[0, 1]], 3, 1, {"allowed": np.ones((2, 2), dtype=bool)}, "shape"),
        ([[0, 1], [0, 2]], 3, 1, {"max_degree": 1}, "node 0 already has 2 edges"),
        (NONE, 10**5, 1, {}, "at most"),
    ],
)
def test_invalid_arguments_are_refused(edges, nodes, k, limits, message):
    for asked in (greedy_edges, fiedler_upper_bound):
        with pytest.raises(InputError, match=message):
            asked(np.array(edges), nodes, k, **limits)
