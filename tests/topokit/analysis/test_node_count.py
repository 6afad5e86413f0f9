"""The argument ``nodes`` beside an input that has its own number of nodes."""

import warnings

import networkx as nx
import pytest

import topokit
from topokit.errors import InputWarning

RING = topokit.design("ring", 8)
FUNCTIONS = [topokit.spectral_gap, topokit.steady_distance, topokit.analyze]


@pytest.mark.parametrize("function", FUNCTIONS)
@pytest.mark.parametrize(
    "what", [nx.cycle_graph(8), RING, RING.round(0).to_dense()], ids=["graph", "schedule", "matrix"]
)
def test_another_number_gets_a_warning_and_the_same_answer(function, what):
    with pytest.warns(InputWarning, match="has 8 nodes, so nodes=16 was ignored") as caught:
        answer = function(what, nodes=16)
    assert caught[0].filename == __file__
    assert str(answer) == str(function(what))


@pytest.mark.parametrize("function", FUNCTIONS)
@pytest.mark.parametrize("nodes", [7, 8])
def test_the_number_before_or_after_a_removal_gets_none(function, nodes):
    with warnings.catch_warnings(record=True, action="always") as caught:
        function(nx.path_graph(8), nodes=nodes, without=[0])
    assert not [each for each in caught if "was ignored" in str(each.message)]
