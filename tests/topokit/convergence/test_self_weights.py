"""The rule for weights that diverge with momentum, against closed forms and dense products."""

import networkx as nx
import numpy as np
import pytest

from topokit import as_schedule, design, with_failures
from topokit.convergence.self_weights import describe_unstable_self_weight, shrink_hub_edges, unstable_self_weight
from topokit.matrix import MixingMatrix

STAR = design("star", 12, weights="laplacian")


@pytest.mark.parametrize("nodes", range(3, 14))
def test_the_hub_of_a_star_is_unstable_from_six_nodes(nodes):
    hub = 1 - (nodes - 1) * 2 / (1 + nodes)  # the Laplacian's extreme eigenvalues are 1 and n
    expected = pytest.approx((hub, 0), abs=1e-6) if nodes >= 6 else None
    assert unstable_self_weight(design("star", nodes, weights="laplacian").rule) == expected


@pytest.mark.parametrize("weights", ["laplacian", "fdla"])
@pytest.mark.parametrize(("name", "nodes"), [("grid", 9), ("grid", 12), ("ring", 4), ("ring", 16), ("torus", 16)])
def test_grids_and_rings_are_stable(name, nodes, weights):
    assert unstable_self_weight(design(name, nodes, weights=weights).rule) is None


@pytest.mark.parametrize(("rounds", "is_unstable"), [(2, False), (3, True), (5, False)])
def test_a_step_of_several_rounds_is_judged_by_their_product(rounds, is_unstable):
    hub = np.linalg.matrix_power(np.asarray(STAR), rounds)[0, 0]
    assert unstable_self_weight(STAR.rule, rounds) == (pytest.approx((hub, 0), abs=1e-6) if is_unstable else None)


@pytest.mark.parametrize(
    "schedule",
    [
        as_schedule([np.eye(12), np.asarray(STAR)]),
        with_failures(STAR, link_failures=0.1),
        design("teleportation", 20, active=[12], inner="star", weights="laplacian"),
    ],
    ids=["sequence", "failures", "teleportation"],
)
def test_the_matrix_is_found_inside_other_kinds(schedule):
    assert unstable_self_weight(schedule.rule) == pytest.approx((-9 / 13, 0), abs=1e-6)


def test_rounds_that_amplify_errors_keep_their_own_warning():
    chebyshev = design("chebyshev:graph=star", 12)
    assert min(W.to_dense().diagonal().min() for W in chebyshev.rounds) < -1
    assert unstable_self_weight(chebyshev.rule) is None


def test_the_node_has_its_name():
    schedule = design(nx.Graph((leaf, "hub") for leaf in "abcdefg"), weights="laplacian")
    assert describe_unstable_self_weight(schedule.rule, schedule.names).startswith("node hub has the self weight -0.56")


def test_a_node_whose_label_repeats_is_named_with_its_id():
    star = nx.star_graph(9)
    nx.set_node_attributes(star, "Core", "label")
    schedule = design(star, weights="laplacian")
    assert describe_unstable_self_weight(schedule.rule, schedule.names).startswith("node Core (id 0) has")


def test_the_repaired_hub_of_a_star_takes_the_mean_of_its_leaves():
    expected = np.eye(12) - nx.laplacian_matrix(nx.star_graph(11)).toarray() / 11
    assert shrink_hub_edges(STAR.round(0)).to_dense() == pytest.approx(expected)


@pytest.mark.parametrize("weights", ["laplacian", "fdla"])
@pytest.mark.parametrize("graph", [nx.karate_club_graph(), nx.lollipop_graph(7, 5), nx.barbell_graph(5, 2)])
def test_repaired_weights_preserve_the_mean_and_contract_on_the_same_links(graph, weights):
    matrix = design(nx.Graph(list(graph.edges)), weights=weights).round(0)
    before, after = matrix.to_dense(), shrink_hub_edges(matrix).to_dense()
    assert after == pytest.approx(after.T)
    assert after.sum(axis=0) == pytest.approx(1)
    assert after.diagonal().min() > -1e-12
    assert np.linalg.norm(after - 1 / len(after), 2) < 1
    is_edge = ~np.eye(len(after), dtype=bool)
    assert np.array_equal(np.sign(after[is_edge]), np.sign(before[is_edge]))


def test_only_the_edges_of_hubs_shrink():
    W = np.eye(7) - 0.4 * nx.laplacian_matrix(nx.Graph([(0, 1), (0, 2), (0, 3), (0, 4), (4, 5), (5, 6)])).toarray()
    repaired = shrink_hub_edges(MixingMatrix.from_matrix(W)).to_dense()
    assert [repaired[0, 4], repaired[4, 5], repaired[5, 6]] == pytest.approx([0.25, 0.4, 0.4])


def test_a_directed_matrix_is_scaled_as_a_whole():
    W = np.array([[-0.5, 1, 0.5], [0.5, 0, 0.5], [1, 0, 0]])
    assert shrink_hub_edges(MixingMatrix.from_matrix(W)).to_dense() == pytest.approx((2 * W + np.eye(3)) / 3)
