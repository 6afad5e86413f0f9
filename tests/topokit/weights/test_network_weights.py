"""Weights for a network: against every choice of edges, the prediction of seconds, and closed forms."""

import math
from functools import cache
from itertools import combinations

import networkx as nx
import numpy as np
import pytest

from topokit import design_graph
from topokit.errors import GraphError, InputError
from topokit.network import Host, Link, Network, round_seconds
from topokit.weights.optimal import network_weights, optimal_weights

pytestmark = pytest.mark.integration

EQUAL = Network.uniform(6, 100.0, 0.05)
UNEVEN = Network(
    tuple(Host(f"h{i}", (i,), 60.0 * (i + 1), 400 - 50.0 * i) for i in range(6)),
    (Link(None, None, 1000.0, 0.05), Link(0, 1, 20.0, 0.2)),
    overhead=0.02,
)
TWO_HOSTS = Network(
    (Host("a", (0, 1, 2), 100.0, 100.0, 150.0), Host("b", (3, 4, 5), 200.0, 200.0, 250.0, 300.0)),
    (Link(None, None, 200.0, 0.1), Link("a", "a", 1000.0), Link("b", "b", 500.0)),
    fabric=500.0,
)


def seconds_of(W, network):
    slem = np.linalg.norm(W.to_dense() - 1 / W.nodes, 2)
    return math.log(1000) / -math.log(max(slem, 1e-3)) * round_seconds(W, network, 100.0).seconds


@cache
def optima_of_subgraphs(edges, objective):
    parts = [nx.Graph(part) for count in range(5, 8) for part in combinations(edges, count)]
    return [optimal_weights(g, objective, width=1e-4).matrix for g in parts if len(g) == 6 and nx.is_connected(g)]


@pytest.mark.parametrize(
    ("network", "objective"),
    [(EQUAL, "fmmc"), (UNEVEN, "fmmc"), pytest.param(UNEVEN, "fdla", marks=pytest.mark.slow), (TWO_HOSTS, "fmmc")],
    ids=["equal", "uneven", "any sign", "two hosts"],
)
def test_network_weights_are_near_the_best_of_all_edge_subsets(network, objective):
    graph = nx.gnm_random_graph(6, 7, seed=2)
    seconds = [seconds_of(W, network) for W in optima_of_subgraphs(tuple(graph.edges), objective)]
    found = network_weights(graph, network, 100.0, objective=objective)
    assert found.lower <= min(seconds) * (1 + 1e-9)
    assert found.seconds <= 1.05 * min(seconds)
    W = found.matrix.to_dense()
    np.testing.assert_array_equal(W, W.T)
    np.testing.assert_allclose(W.sum(axis=1), 1, atol=1e-12)
    assert found.slem == pytest.approx(np.linalg.norm(W - 1 / 6, 2), abs=1e-9)
    assert found.seconds == pytest.approx(seconds_of(found.matrix, network))
    assert found.seconds == pytest.approx(found.rounds * found.round_seconds)
    metropolis = design_graph(graph, "metropolis-hastings").round(0)
    assert found.metropolis_seconds == pytest.approx(seconds_of(metropolis, network), rel=1e-6)


def test_closed_forms():
    # 7 messages of 1 s leave each node of a complete graph, and nothing is left to do.
    found = network_weights(None, Network.uniform(8, 100.0), 100.0)
    assert (found.seconds, found.lower) == pytest.approx((7.0, 1.0), rel=1e-6)
    # Where links do not disturb each other, more edges cost nothing: the optimum of all edges, proved.
    apart = tuple(Host(f"h{i}", (i,)) for i in range(10))
    found = network_weights(nx.petersen_graph(), Network(apart, (Link(None, None, 100.0),)), 100.0)
    assert found.slem == pytest.approx(3 / 7, abs=1e-6)
    assert found.lower == pytest.approx(found.seconds, rel=1e-2)
    # Where rounds take no time, there is nothing to gain.
    assert network_weights(nx.wheel_graph(10), Network(apart, (Link(None, None, math.inf),)), 100.0).solved == 1
    # K6 without its one slow edge: the Laplacian has the eigenvalues 4 and 6.
    slow = Network(apart[:6], (Link(None, None, 100.0), Link(0, 1, 1.0)))
    found = network_weights(nx.complete_graph(6), slow, 100.0)
    assert [0, 1] not in found.edges.tolist()
    assert (found.slem, found.optimal_seconds) == pytest.approx((0.2, 100.0), abs=1e-3)


@pytest.mark.parametrize(
    ("graph", "options", "error", "words"),
    [
        (nx.cycle_graph(4), {}, InputError, "the graph has 4 nodes and the network 6"),
        (nx.empty_graph(6), {}, GraphError, "disconnected"),
        (nx.cycle_graph(6, nx.DiGraph), {}, GraphError, "directed"),
        (nx.cycle_graph(6), {"factor": 1}, InputError, "above 1, got 1"),
        (nx.cycle_graph(6), {"time_limit": 0}, InputError, "positive number of seconds"),
    ],
)
def test_bad_requests(graph, options, error, words):
    with pytest.raises(error, match=words):
        network_weights(graph, EQUAL, 100.0, **options)
