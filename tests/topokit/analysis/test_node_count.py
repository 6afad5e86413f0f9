"""The argument ``nodes`` beside an input that has its own number of nodes."""

import networkx as nx
import pytest

import topokit
from topokit.errors import InputError

RING = topokit.design("ring", 8)
FUNCTIONS = [
    *(topokit.spectral_gap, topokit.steady_distance, topokit.analyze, topokit.worst_case_rounds, topokit.slem),
    *(topokit.beta, topokit.fiedler_value, topokit.prove_exact_averaging, topokit.as_schedule, topokit.compare),
    *(
        topokit.with_failures,
        topokit.plot_consensus,
        lambda what, **given: topokit.simulate_consensus(what, 2, **given),
    ),
]


@pytest.mark.parametrize("function", FUNCTIONS)
@pytest.mark.parametrize(
    "what", [nx.cycle_graph(8), RING, RING.round(0).to_dense()], ids=["graph", "schedule", "matrix"]
)
def test_another_number_is_refused(function, what):
    with pytest.raises(InputError, match="has 8 nodes, but nodes=16 was passed"):
        function(what, nodes=16)


@pytest.mark.parametrize("function", [topokit.spectral_gap, topokit.steady_distance, topokit.analyze])
@pytest.mark.parametrize("nodes", [7, 8])
def test_the_number_before_or_after_a_removal_is_accepted(function, nodes):
    graph = nx.path_graph(8)
    assert str(function(graph, nodes=nodes, without=[0])) == str(function(graph, without=[0]))


def test_an_adjacency_matrix_loses_nodes_like_its_graph():
    report = topokit.analyze(nx.to_scipy_sparse_array(nx.cycle_graph(5)), without=1)
    assert report.spectral_gap == pytest.approx(topokit.spectral_gap("path", 4))


def test_beside_a_graph_the_number_is_that_of_the_topologies():
    table = topokit.compare([nx.cycle_graph(8), "ring"], 16, columns=["nodes"])
    assert [row["nodes"] for row in table.rows] == [8, 16]
