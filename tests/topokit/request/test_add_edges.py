"""`add_edges` against all choices of links, with gaps from NumPy alone."""

from itertools import combinations

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import GraphError, InputError, add_edges
from topokit.errors import EdgeWeightsWarning
from topokit.learned.placement.renumbering import renumbered
from topokit.network import Network

LAB = nx.Graph([tuple(link) for link in "ab bc cd da ac de ef fg gh hi if ij".split()])  # noqa: SIM905


def gaps(graph, choices, weights="laplacian"):
    """Return the spectral gap of the graph with each choice of links."""
    number = {node: k for k, node in enumerate(graph)}
    A = np.array([nx.to_numpy_array(graph, weight=None)] * len(choices))
    for matrix, choice in zip(A, choices, strict=True):
        for u, v in choice:
            matrix[number[u], number[v]] = matrix[number[v], number[u]] = 1
    if weights == "metropolis":
        degree = A.sum(axis=2)
        A /= 1 + np.maximum(degree[:, None], degree[:, :, None])
    mu = np.linalg.eigvalsh(A.sum(axis=2)[:, None] * np.eye(len(graph)) - A)
    if weights == "metropolis":
        return np.minimum(mu[:, 1], 2 - mu[:, -1])
    return 2 * mu[:, 1] / (mu[:, 1] + mu[:, -1])


def all_choices(pairs, most):
    return [choice for size in range(most + 1) for choice in combinations(pairs, size)]


def best_gap(graph, most, weights="laplacian"):
    return gaps(graph, all_choices(list(nx.non_edges(graph)), most), weights).max()


def random_graph(nodes, probability, seed):
    draws = (nx.gnp_random_graph(nodes, probability, seed=1000 * seed + k) for k in range(1000))
    return next(filter(nx.is_connected, draws))


@pytest.fixture(scope="module")
def lab():
    return add_edges(LAB, 2)


def test_the_result_keeps_all_links_and_states_true_figures(lab):
    assert lab.gap_after == pytest.approx(best_gap(LAB, 2))
    assert [lab.gap_before, lab.gap_after] == pytest.approx(gaps(LAB, [(), lab.added]))
    assert lab.rounds_before == np.ceil(np.log(1000) / -np.log(1 - lab.gap_before))
    assert lab.rounds_after == np.ceil(np.log(1000) / -np.log(1 - lab.gap_after))
    W = lab.schedule.round(0)
    names = lab.schedule.labels
    links = {frozenset((names[u], names[v])) for u, v in zip(W.source, W.target, strict=True) if u != v}
    assert links == set(map(frozenset, [*LAB.edges, *lab.added]))
    assert LAB.number_of_edges() == 12


def test_the_picture_marks_the_new_links_also_after_renumbering(lab):
    for schedule in (lab.schedule, renumbered(lab.schedule, np.roll(np.arange(10), 3))):
        (axes,) = topokit.plot_graph(schedule).axes
        (band,) = (each for each in axes.collections if each.get_zorder() == 0.6)
        places = axes.collections[1:]
        (nodes,) = (each.get_offsets() for each in places if len(each.get_offsets()) == 10)
        ends = [[np.linalg.norm(nodes - line[k], axis=1).argmin() for k in (0, -1)] for line in band.get_segments()]
        assert {frozenset(schedule.labels[k] for k in pair) for pair in ends} == set(map(frozenset, lab.added))


@pytest.mark.parametrize("weights", ["laplacian", "metropolis"])
@pytest.mark.parametrize(
    "nodes", [12, pytest.param(40, marks=pytest.mark.integration), pytest.param(100, marks=pytest.mark.slow)]
)
def test_one_link_is_the_best_of_all_pairs(nodes, weights):
    graph = random_graph(nodes, 4 / nodes, nodes)
    assert add_edges(graph, 1, weights=weights).gap_after == pytest.approx(best_gap(graph, 1, weights), rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["laplacian", "metropolis"])
@pytest.mark.parametrize("seed", range(20))
def test_up_to_three_links_are_the_best_of_all_choices(seed, weights):
    graph = random_graph(10, 0.25 + 0.1 * (seed % 3), seed)
    for most in (1, 2, 3):
        assert add_edges(graph, most, weights=weights).gap_after == pytest.approx(best_gap(graph, most, weights))


@pytest.mark.parametrize("graph", [nx.cycle_graph(24), nx.grid_2d_graph(4, 4)], ids=["lower", "equal"])
def test_a_link_that_does_not_raise_the_gap_is_left_out(graph):
    result = add_edges(graph, 1)
    assert best_gap(graph, 1) == pytest.approx(result.gap_before)
    assert (result.added, result.gap_after) == ([], result.gap_before)
    assert "no link that raises the gap" in result.sentence()


def test_a_complete_graph_has_no_pair_left():
    assert add_edges(nx.complete_graph(4), 1).why_fewer == "no pair of nodes can be linked within the limits"


def test_the_links_are_nodes_of_the_users_graph():
    graph = nx.path_graph([(0, 0), (0, 1), (1, 1), (2, 1), (2, 2)])
    assert add_edges(graph, 1).added == [((0, 0), (2, 2))]
    assert add_edges(nx.path_graph([7, 30, 2, 11, 5]), 1).added == [(5, 7)]


@pytest.mark.integration
def test_the_degree_and_the_allowed_pairs_limit_the_choices():
    allowed = [("j", "a"), ("j", "b"), ("h", "b"), ("c", "g"), ("e", "j"), ("a", "b")]
    result = add_edges(LAB, 3, max_degree=3, allowed=allowed)
    choices = all_choices(allowed[:-1], 3)
    fitting = [each for each in choices if max(dict(nx.Graph([*LAB.edges, *each]).degree).values()) <= 3]
    assert result.gap_after == pytest.approx(gaps(LAB, fitting).max())
    assert set(map(frozenset, result.added)) <= set(map(frozenset, allowed))


def test_a_network_allows_its_links_by_the_names_of_its_hosts():
    rows = [f"{u},{v},1Gbit/s,1ms" for u, v in ("ec", "dc", "bc", "ab", "de", "ad")]
    network = Network.loads("\n".join(["source,target,bandwidth,latency", *rows]))
    assert add_edges(nx.path_graph("abcde"), 1, allowed=network).added == [("a", "d")]


@pytest.mark.integration
def test_a_disconnected_graph_gets_connected_in_the_best_way():
    graph = nx.Graph([(0, 1), (1, 2), (3, 4)])
    graph.add_node(5)
    result = add_edges(graph, 3)
    assert (result.gap_before, result.rounds_before) == (0, None)
    assert result.gap_after == pytest.approx(best_gap(graph, 3))
    assert add_edges(graph, 2, max_degree=2).gap_after == pytest.approx(gaps(nx.path_graph(6), [()])[0])


def test_links_that_do_not_help_with_the_users_rule_are_left_out():
    def slower_with_more_links(graph):
        return dict.fromkeys(graph.edges, 1 / graph.number_of_edges() ** 9 * 4**8)

    result = add_edges(nx.path_graph(5), 1, weights=slower_with_more_links)
    assert result.added == []
    assert "laplacian weights do not raise it" in result.why_fewer


@pytest.mark.integration
def test_optimal_weights_get_the_link_that_is_best_for_them():
    graph = nx.lollipop_graph(3, 3)
    extended = [nx.Graph([*graph.edges, pair]) for pair in nx.non_edges(graph)]
    best = max(topokit.spectral_gap(each, weights="fmmc") for each in extended)
    assert add_edges(graph, 1, weights="fmmc").gap_after == pytest.approx(best, abs=1e-4)


def test_a_short_time_limit_still_gives_a_result():
    result = add_edges(nx.path_graph(30), 3, time_limit=0.01)
    assert result.stopped == "time"
    assert result.gap_after >= result.gap_before


def test_without_allowed_pairs_no_link_is_added():
    result = add_edges(LAB, 1, allowed=[])
    assert result.added == []
    assert "no pair of nodes can be linked" in result.why_fewer


def test_ignored_values_on_the_edges_get_a_warning():
    graph = nx.path_graph(4)
    nx.set_edge_attributes(graph, 2.5, "weight")
    with pytest.warns(EdgeWeightsWarning, match="add_edges ignores"):
        assert add_edges(graph, 1).added == [(0, 3)]


TRIANGLES = nx.disjoint_union_all([nx.cycle_graph(3)] * 3)


@pytest.mark.parametrize(
    ("graph", "count", "options", "error", "message"),
    [
        (LAB, 0, {}, InputError, "count must be at least 1"),
        (nx.cycle_graph(4, nx.DiGraph), 1, {}, InputError, "this one is directed"),
        ("exponential", 1, {"nodes": 8}, InputError, "^add_edges: .* this one is directed"),
        (LAB, 1, {"weights": "uniform"}, InputError, "which add_edges does not keep"),
        ([nx.path_graph(3), nx.cycle_graph(3)], 1, {}, InputError, "change by round"),
        ("one-peer-exponential", 1, {"nodes": 8}, InputError, "change by round"),
        (LAB, 1, {"max_degree": 2}, InputError, "node a already has 3 links"),
        (LAB, 1, {"weights": "given"}, InputError, "none for the new links"),
        (LAB, 1, {"allowed": [("a", "z")]}, InputError, "no node is called z"),
        (TRIANGLES, 1, {}, GraphError, "takes 2 links: pass at least count=2"),
        (TRIANGLES, 2, {"max_degree": 2}, GraphError, "no links within max_degree"),
        (TRIANGLES, 2, {"allowed": [(0, 3)]}, GraphError, "never connect node 6 with node 0"),
        ("ring", 1, {"nodes": 4001}, InputError, "limited to 4,000 nodes"),
    ],
)
def test_refusals(graph, count, options, error, message):
    with pytest.raises(error, match=message):
        add_edges(graph, count, **options)
