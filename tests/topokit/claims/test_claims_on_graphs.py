"""Try to refute each sentence that bounds all graphs, placements or trees, by listing all of them."""

import re
from itertools import combinations, permutations, product

import networkx as nx
import numpy as np
import pytest

from topokit import GraphError, design
from topokit.learned import Limits, learn, place
from topokit.learned.fiedler import fiedler_upper_bound
from topokit.learned.placement.renumbering import renumbered
from topokit.network import round_seconds
from topokit.trees.proof import prove_trees
from topokit.weights.optimal import optimal_weights
from topokit_cli.main import main

from support.oracles.small_graphs import figures, small_graphs
from support.oracles.trees import hosts_in_a_plane, optimum_over_all_trees

pytestmark = pytest.mark.integration

SLOW_OBJECTIVES = [pytest.param(name, marks=pytest.mark.slow) for name in ("fmmc", "fdla")]


def number_after(words, sentence):
    return float(re.search(rf"{words} ([-+.e\d]+)", sentence)[1])


def graphs_within(nodes, max_degree, edges):
    graphs = (graph for graph, _ in small_graphs(nodes) if graph.size() <= edges)
    return [graph for graph in graphs if max(dict(graph.degree).values()) <= max_degree]


def cost_of(graph, objective):
    if objective in ("fmmc", "fdla"):
        return optimal_weights(graph, objective).slem
    return figures(graph)[objective]


@pytest.mark.parametrize(
    "objective", ["laplacian", "metropolis-hastings", "fiedler", "eigenratio", "mixing-time", *SLOW_OBJECTIVES]
)
@pytest.mark.parametrize(("nodes", "max_degree", "edges"), [(5, 2, 5), (5, 4, 5), (6, 3, 9), (6, 3, 6)])
def test_no_graph_beats_the_bound_of_a_search(objective, nodes, max_degree, edges):
    progress = []
    found = learn(Limits(nodes, max_degree=max_degree, edges=edges), objective, searches=1, progress=progress.append)
    for sentence in (found.sentence(), found.sentence(as_gap=False), progress[-1].text):
        _, claim = sentence.split(" no ")
        rivals = graphs_within(nodes, max_degree, edges)
        if "within the limits" not in claim:
            assert claim.removeprefix("undirected ").startswith(f"{max_degree}-regular graph of {nodes} nodes")
            rivals = [graph for graph in rivals if 2 * graph.size() == nodes * max_degree]
        measure = "fdla" if "symmetric weights" in claim else objective
        cost = min(cost_of(graph, measure) for graph in rivals)
        if "is better" in claim:
            assert abs(cost) == pytest.approx(found.value, abs=1e-5)
        elif "gap above" in claim:
            assert 1 - cost <= number_after("above", claim) + 1e-10
        elif "value above" in claim:
            assert -cost <= number_after("above", claim) + 1e-10
        else:
            assert cost >= number_after("below", claim) - 1e-10


def test_other_weights_beat_the_bound_of_a_search():
    found = learn(Limits(5, max_degree=2), "metropolis-hastings", searches=1)
    assert figures(nx.cycle_graph(5))["laplacian"] < found.bound - 0.05
    assert "no 2-regular graph of 5 nodes with metropolis-hastings weights is better" in found.sentence()


@pytest.mark.parametrize("option", ["", "--link-failures 0.3", "--objective laplacian --weights metropolis"])
def test_a_graph_is_called_best_only_if_its_weights_reach_the_bound(option, monkeypatch, capsys):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    assert main(f"design --learn -n 5 --max-degree 2 {option}".split()) == 0
    assert ("the best of any" in capsys.readouterr().out) == (not option)


def test_limits_are_called_impossible_only_if_no_graph_meets_them():
    for nodes, max_degree, edges in product((3, 4, 5, 6), (1, 2, 3), range(2, 7)):
        limits = Limits(nodes, max_degree=max_degree, edges=edges)
        if graphs_within(nodes, max_degree, edges):
            limits.require()
        else:
            with pytest.raises(GraphError, match="connect"):
                limits.require()


def test_the_complete_graph_mixes_fastest():
    for objective in figures(nx.path_graph(2)):
        best, _ = min(small_graphs(6), key=lambda each: each[1][objective])
        assert best.size() == 15


@pytest.mark.parametrize("added", [1, 2])
def test_no_added_edges_beat_the_bound_on_the_fiedler_value(added):
    for graph in graphs_within(5, 4, 5):
        sentence = fiedler_upper_bound(np.array(graph.edges), 5, added).sentence()
        for edges in combinations(nx.non_edges(graph), added):
            assert -figures(nx.Graph([*graph.edges, *edges]))["fiedler"] <= number_after("above", sentence) + 1e-10


@pytest.mark.parametrize("name", ["path", "star", "complete", "one-peer-exponential"])
def test_no_placement_beats_the_lower_bound(name):
    schedule = design(name, 4)
    network = hosts_in_a_plane(4, card=3e6)
    bound = number_after("lower bound:", place(schedule, network, "1MB").sentence())
    for order in permutations(range(4)):
        rounds = renumbered(schedule, order).rounds
        assert np.mean([round_seconds(W, network, "1MB").seconds for W in rounds]) >= bound > 0


@pytest.mark.parametrize("nodes", [2, 3, 4, 5])
def test_no_trees_and_no_flow_beat_their_lower_bounds(nodes):
    size = 1e9
    network = hosts_in_a_plane(nodes)
    bounds = prove_trees(design("tree-packing", nodes, network=network, message_bytes=size)).bounds
    assert number_after("less than", bounds.sentence()) <= optimum_over_all_trees(network, size)
    # However the mean is computed, a whole vector flows from each node to each other.
    links = nx.DiGraph((u, v, {"capacity": network.link([u], [v])[0][0]}) for u, v in permutations(range(nodes), 2))
    slowest_flow = min(nx.maximum_flow_value(links, u, v) for u, v in links.edges)
    assert 0 < float(bounds.cut_sentence().split()[0]) <= size / slowest_flow
