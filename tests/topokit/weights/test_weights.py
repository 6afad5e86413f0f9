"""Weights against published and closed-form SLEMs; what every rule has in common is in test_registry."""

from fractions import Fraction
from math import cos, pi, sqrt

import networkx as nx
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from topokit import topologies as graphs
from topokit.errors import GraphError
from topokit.registry import WEIGHTS
from topokit.spectral import laplacian_bounds, slem
from topokit.weights import (
    given_weights,
    laplacian_weights,
    max_degree_plus_one_weights,
    max_degree_weights,
    metropolis_boyd_weights,
    metropolis_hastings_weights,
    uniform_weights,
)

EIGHT_NODES = "12 23 34 15 28 24 56 57 37 48 67 78 27"


def eight_nodes():
    """The example with 8 nodes and 13 edges that is solved in Xiao and Boyd's and CVX's material."""
    return nx.Graph([(int(a) - 1, int(b) - 1) for a, b in EIGHT_NODES.split()])


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (metropolis_boyd_weights, 0.774303),
        (max_degree_weights, 0.779254),
        (laplacian_weights, 0.711858),
        (metropolis_hastings_weights, 0.812555),
    ],
)
def test_published_slems_of_the_eight_node_example(rule, expected):
    assert slem(rule(eight_nodes())) == pytest.approx(expected, abs=5e-7)


@pytest.mark.parametrize(
    ("graph", "expected"),
    [
        (nx.path_graph(7), cos(pi / 7)),
        (nx.star_graph(5), 5 / 7),
        (nx.complete_bipartite_graph(2, 5), 5 / 9),
        (nx.complete_graph(6), 0),
        (graphs.hypercube_graph(8), 1 / 2),
        (nx.icosahedral_graph(), 1 / sqrt(5)),
        (graphs.torus_graph(9), 1 / 3),
    ],
)
def test_laplacian_closed_forms(graph, expected):
    W = laplacian_weights(graph)
    assert slem(W) == pytest.approx(expected, abs=1e-12)
    low, high = laplacian_bounds(graph).estimates
    assert slem(W) == pytest.approx((high - low) / (high + low), abs=1e-12)


def test_conventions_without_plus_one_fail_on_bipartite_regular_graphs():
    for graph in (nx.cycle_graph(6), graphs.hypercube_graph(8)):
        for rule in (metropolis_boyd_weights, max_degree_weights):
            assert slem(rule(graph)) == pytest.approx(1, abs=1e-12)
        for rule in (metropolis_hastings_weights, max_degree_plus_one_weights, uniform_weights):
            assert slem(rule(graph)) < 0.9


@settings(max_examples=6, deadline=None)
@given(st.integers(2, 14), st.integers(0, 10**6))
def test_rules_by_their_definition(nodes, seed):
    graph = graphs.erdos_renyi_graph(nodes, probability=0.6, seed=seed)
    degree = dict(graph.degree)
    largest = max(degree.values())
    formulas = {
        "metropolis-hastings": lambda i, j: Fraction(1, 1 + max(degree[i], degree[j])),
        "metropolis-boyd": lambda i, j: Fraction(1, max(degree[i], degree[j])),
        "max-degree": lambda i, j: Fraction(1, largest),
        "max-degree-plus-one": lambda i, j: Fraction(1, largest + 1),
    }
    for name, formula in formulas.items():
        matrix = WEIGHTS[name].build(graph)
        entries = dict(
            zip(zip(matrix.target.tolist(), matrix.source.tolist(), strict=True), matrix.fractions(), strict=True)
        )
        for i in range(nodes):
            for j in graph[i]:
                assert entries[i, j] == formula(i, j)
            assert entries.get((i, i), 0) == 1 - sum(formula(i, j) for j in graph[i]) >= 0
        np.testing.assert_array_equal(matrix.weight, [float(w) for w in matrix.fractions()])


def test_too_many_degrees_for_64_bits_give_floats():
    # A half graph's nodes have neighbours of all degrees up to 60, whose least common multiple exceeds 64 bits.
    graph = nx.Graph([(i, 60 + j) for i in range(60) for j in range(60) if i + j < 60])
    matrix = metropolis_hastings_weights(graph)
    assert not matrix.is_exact
    np.testing.assert_allclose(matrix.to_dense().sum(axis=1), 1, atol=1e-14)


@pytest.mark.parametrize(
    ("rule", "graph", "message"),
    [
        (
            uniform_weights,
            nx.star_graph(3),
            "node 0 has degree 3, node 1 has 1; 'metropolis-hastings' weights work on any graph",
        ),
        (uniform_weights, nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]), "every in- and out-degree is the same"),
        (uniform_weights, nx.Graph([(0, 1), (1, 1)]), "node 1 has a self-loop"),
        (metropolis_hastings_weights, nx.DiGraph([(0, 1), (1, 0)]), "need an undirected graph"),
        (laplacian_weights, nx.DiGraph([(0, 1), (1, 0)]), "laplacian weights need an undirected graph"),
        (uniform_weights, nx.DiGraph([(0, 1), (1, 2)]), r"\(3 strong components\): node 1 cannot reach node 0"),
    ],
)
def test_unsuitable_graphs_are_refused(rule, graph, message):
    with pytest.raises(GraphError, match=message):
        rule(graph)


def weighted_graph(*edges, directed=False):
    graph = nx.DiGraph() if directed else nx.Graph()
    graph.add_weighted_edges_from(edges)
    return graph


def test_given_weights_are_read_from_the_edges():
    W = given_weights(weighted_graph((0, 1, 0.5), (1, 2, "1/4")))
    assert W.fractions() == [*[Fraction(1, 2)] * 3, *[Fraction(1, 4)] * 3, Fraction(3, 4)]
    # An edge u -> v is a message from u to v: the weight stands in row v and column u.
    shift = given_weights(weighted_graph((0, 1, 0.25), (1, 2, 0.25), (2, 0, 0.25), directed=True)).to_dense()
    np.testing.assert_array_equal(shift, np.eye(3) * 0.75 + np.roll(np.eye(3), 1, axis=0) * 0.25)
    floats = given_weights(weighted_graph((0, 1, 0.1), (0, 0, 0.9), (1, 1, 0.9)))
    assert not floats.is_exact
    full = given_weights(weighted_graph((0, 1, 1 / 3), (1, 2, 1 / 3), (0, 2, 1 / 3), (0, 0, 1 / 3)))
    np.testing.assert_allclose(full.to_dense(), np.full((3, 3), 1 / 3), atol=1e-15)
    negative = given_weights(weighted_graph((0, 1, 1.5)))
    np.testing.assert_array_equal(negative.to_dense(), [[-0.5, 1.5], [1.5, -0.5]])


@pytest.mark.parametrize(
    ("graph", "message"),
    [
        (nx.path_graph(2), "the edge from node 0 to node 1 has no 'weight'"),
        (weighted_graph((0, 1, "x")), "the edge 0 -> 1 is 'x', which is not a finite number"),
        (weighted_graph((0, 1, float("nan"))), "is nan, which is not a finite number"),
        (weighted_graph((0, 1, 10**400)), "not a finite number"),
        (weighted_graph((0, 1, 0.5), (0, 0, 0.25)), r"the row of node 0 \(what it receives\) sums to 3/4"),
        (weighted_graph((0, 1, 0.1), (0, 0, 0.25)), r"the row of node 0 \(what it receives\) sums to 0.35"),
        (
            weighted_graph((0, 1, 0.5), (1, 0, 0.25), directed=True),
            r"the column of node 0 \(what it sends\) sums to 5/4",
        ),
    ],
)
def test_given_weights_that_do_not_mix_are_refused(graph, message):
    with pytest.raises(GraphError, match=message):
        given_weights(graph)
