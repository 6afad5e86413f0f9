"""An argument of the wrong type, or with a command's name, gets an error that says what is expected."""

import inspect

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import InputError
from topokit.learned import learn, learn_on_network, place
from topokit.network import Network, consensus_seconds, predict
from topokit.trees import pack_trees
from topokit.weights.optimal import network_weights, optimal_weights

GRAPH = nx.path_graph(5)
RING = topokit.design("ring", 5)
NETWORK = Network.uniform(5, "1Gbit/s")
FUNCTIONS = [name for name in topokit.__all__ if inspect.isfunction(getattr(topokit, name))]


@pytest.mark.parametrize("name", sorted(set(FUNCTIONS) - {"design_graph", "read_graph", "optimal_active_nodes"}))
def test_a_weighting_as_second_positional_argument_is_refused(name):
    with pytest.raises((InputError, TypeError), match=r"'laplacian'|positional argument"):
        getattr(topokit, name)(GRAPH, "laplacian")


@pytest.mark.parametrize("name", sorted(set(FUNCTIONS) - {"read_graph"}))
@pytest.mark.parametrize("first", [0.5, NETWORK], ids=["number", "network"])
def test_a_first_argument_of_the_wrong_type_is_refused(name, first):
    required = {
        "add_edges": {"count": 1},
        "simulate_consensus": {"steps": 1},
        "optimal_active_nodes": {"iterations": 10},
        "plan": {"network": NETWORK, "message_bytes": "1MB", "step_seconds": 1},
    }
    with pytest.raises(InputError, match=r"got|expected"):
        getattr(topokit, name)(first, **required.get(name, {}))


@pytest.mark.parametrize(
    ("function", "arguments", "message"),
    [
        (topokit.design, (8, "ring"), r"as in design\('ring', 8\), got int"),
        (topokit.analyze, (8, "ring"), "or the name of a topology, got 8"),
        (topokit.analyze, (RING, RING), "name must be a string or the number of nodes, got Schedule"),
        (topokit.compare, ("ring", "torus"), "as a list"),
        (topokit.fiedler_value, (np.eye(2), "fdla"), "the number of nodes must be an integer, got 'fdla'"),
        (topokit.design_graph, ("ring", 8), "graph must be a graph"),
        (topokit.with_failures, (RING, 0.1), "the number of nodes must be an integer, got 0.1"),
        (topokit.recommend, (8, GRAPH), "the number of nodes must be an integer, got Graph"),
        (predict, (NETWORK, RING, "1MB"), "schedule must be a Schedule"),
        (predict, (RING, "links.csv", "1MB"), "Network.load or Network.uniform, got 'links.csv'"),
        (place, (GRAPH, NETWORK, "1MB"), "topokit.as_schedule, got Graph"),
        (pack_trees, ("1MB", NETWORK), "network must be a Network"),
        (learn, (16, 3), "limits must be a topokit.learned.Limits"),
        (learn_on_network, (NETWORK, "1MB", 3), "limits must be a topokit.learned.Limits"),
        (consensus_seconds, (RING, NETWORK, "1MB", "10ms"), "factor must be a number, got '10ms'"),
        (optimal_weights, ("ring",), "graph must be a networkx graph or an adjacency matrix, got 'ring'"),
        (optimal_weights, (RING,), "graph must be a networkx graph or an adjacency matrix, got Schedule"),
        (network_weights, (NETWORK, NETWORK, "1MB"), "graph must be a networkx graph or an adjacency matrix"),
    ],
)
def test_the_error_says_what_the_argument_must_be(function, arguments, message):
    with pytest.raises(InputError, match=message):
        function(*arguments)


def test_a_title_that_names_a_weighting_or_topology_is_refused_only_if_misleading():
    schedule = topokit.design(GRAPH, weights="laplacian")
    assert topokit.analyze(GRAPH, "laplacian", weights="laplacian").spectral_gap == pytest.approx(0.1910, abs=1e-4)
    for given, title in ((schedule, "laplacian"), (schedule.round(0), "laplacian"), (GRAPH, "metropolis")):
        assert topokit.analyze(given, title).name == title
    with pytest.raises(InputError, match=r"topokit\.compare"):
        topokit.analyze("ring", "torus", nodes=9)


def test_any_name_can_be_passed_by_keyword():
    assert topokit.analyze(GRAPH, name="laplacian").weighting == "metropolis-hastings"
    assert topokit.analyze("ring", name="torus", nodes=9).name == "torus"


@pytest.mark.parametrize(
    ("function", "option", "keyword"),
    [
        (topokit.plan, "model_size", "message_bytes"),
        (topokit.plan, "step_time", "step_seconds"),
        (topokit.plan, "frozen_size", "frozen_bytes"),
        (topokit.plan, "pass_time", "pass_seconds"),
        (topokit.recommend, "links", "network"),
        (topokit.compare, "bandwidth", "network"),
        (topokit.add_edges, "links", "allowed"),
        (topokit.optimal_active_nodes, "sigma", "noise"),
    ],
)
def test_the_name_of_a_commands_option_is_answered_with_the_functions_keyword(function, option, keyword):
    with pytest.raises(TypeError, match=f"unexpected keyword argument '{option}'; pass {keyword}="):
        function(8, **{option: "1"})
