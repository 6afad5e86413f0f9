"""An argument in the wrong place gets an error that shows the right call."""

import inspect

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import InputError
from topokit.learned import learn, place
from topokit.network import Network, predict
from topokit.trees import pack_trees

GRAPH = nx.path_graph(5)
RING = topokit.design("ring", 5)
NETWORK = Network.uniform(5, "1Gbit/s")
FUNCTIONS = [name for name in topokit.__all__ if inspect.isfunction(getattr(topokit, name))]


@pytest.mark.parametrize("name", sorted(set(FUNCTIONS) - {"design_graph", "read_graph", "optimal_active_nodes"}))
def test_a_weighting_as_second_positional_argument_is_refused(name):
    with pytest.raises((InputError, TypeError), match="weights='laplacian'"):
        getattr(topokit, name)(GRAPH, "laplacian")


@pytest.mark.parametrize(
    ("function", "arguments", "message"),
    [
        (topokit.design, (8, "ring"), r"design\(topology, nodes\).*nodes=8"),
        (topokit.analyze, (8, "ring"), "nodes=8"),
        (topokit.analyze, (RING, RING), "topokit.compare"),
        (topokit.compare, ("ring", "torus"), "as a list"),
        (topokit.fiedler_value, (np.eye(2), "fdla"), "weights='fdla' to topokit.as_schedule"),
        (topokit.design_graph, ("ring", 8), "graph must be a graph"),
        (topokit.with_failures, (RING, 0.1), "link_failures=0.1"),
        (topokit.recommend, (8, GRAPH), "size must be an integer, got Graph"),
        (predict, (NETWORK, RING, "1MB"), r"predict\(schedule, network"),
        (place, (GRAPH, NETWORK, "1MB"), "convert it with topokit.as_schedule"),
        (pack_trees, ("1MB", NETWORK), "network must be a Network"),
        (learn, (16, 3), "limits must be a Limits"),
    ],
)
def test_the_error_shows_the_right_call(function, arguments, message):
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
