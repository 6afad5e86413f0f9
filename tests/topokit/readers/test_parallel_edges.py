"""Parallel edges with different weights are one link, unless the weights are used."""

import networkx as nx
import pytest

import topokit

LINES = nx.MultiGraph([(0, 1, {"weight": 0.25}), (1, 2, {"weight": 0.25}), (0, 1, {"weight": 0.5})])


@pytest.fixture(params=["object", "graphml", "csv"])
def graph(request, tmp_path):
    if request.param == "object":
        return LINES
    nx.write_graphml(LINES, tmp_path / "lines.graphml")
    (tmp_path / "lines.csv").write_text("source,target,weight\n0,1,0.25\n1,2,0.25\n0,1,0.5\n")
    return tmp_path / f"lines.{request.param}"


def test_they_are_one_link(graph):
    schedule = topokit.as_schedule(graph, weights="metropolis")
    assert schedule == topokit.design("path", 3, weights="metropolis")


def test_given_weights_refuse_them_and_name_a_way_out(graph):
    with pytest.raises(topokit.GraphError, match="has several weights; keep one"):
        topokit.as_schedule(graph, weights="given")


def test_a_users_rule_gets_all_their_weights(graph):
    def largest(links):
        assert links.edges[0, 1]["weight"] == (0.25, 0.5)
        return {(0, 1): 0.5, (1, 2): 0.25}

    assert topokit.as_schedule(graph, weights=largest).round(0).to_dense()[0, 1] == 0.5


def test_two_directions_with_different_weights_are_merged_only_in_an_undirected_file(tmp_path):
    (tmp_path / "push.txt").write_text("a b 0.5\nb c 0.5\nb a 0.1\n")
    with pytest.raises(topokit.GraphError, match="given with another weight before"):
        topokit.spectral_gap(tmp_path / "push.txt", weights="metropolis")
    gap = topokit.spectral_gap(tmp_path / "push.txt", weights="metropolis", directed=False)
    assert gap == pytest.approx(1 / 3)
