"""TELEPORTATION and the other families that hold a topology take all that `topokit.design` takes."""

import networkx as nx
import numpy as np
import pytest

import topokit
import topokit.learned
from topokit.building.find_topology import InnerTopology, is_built_in, parse_topology_name
from topokit.errors import InputError
from topokit.topologies import chebyshev
from topokit.topologies.teleportation import mixing_times
from topokit.topologies.teleportation.active_nodes import conclusion

from support.cases import own_parts

OWN = own_parts.__name__


def inner_matrices(schedule):
    return [W.to_dense() for W in schedule.rule.teams[0].rounds]


@pytest.mark.parametrize(
    ("text", "parameters"),
    [
        ("teleportation:inner=base:peers=2,active=8", {"inner": "base:peers=2", "active": (8,)}),
        ("teleportation:active=4,8,inner=learned:degree=3,seed=1", {"inner": "learned:degree=3", "seed": 1}),
        ("teleportation:inner=mine:ladder:rungs=2:active=8", {"inner": "mine:ladder:rungs=2"}),
        ("teleportation:inner=chebyshev:graph=torus:rows=2", {"inner": "chebyshev:graph=torus:rows=2"}),
        ("chebyshev:graph=ring-lattice:degree=4,rounds=3", {"graph": "ring-lattice:degree=4", "rounds": 3}),
    ],
)
def test_a_nested_topology_keeps_its_parameters(text, parameters):
    assert parameters.items() <= parse_topology_name(text)[1].items()


def test_a_misspelt_parameter_belongs_to_the_outer_family():
    with pytest.raises(InputError, match=r"teleportation has no parameter 'activ'; .*did you mean 'active'"):
        parse_topology_name("teleportation:inner=ring,activ=4")


@pytest.mark.parametrize("inner", ["base:peers=2", "ring-lattice:degree=4", own_parts.ladder, f"{OWN}:ladder"])
def test_teleportation_mixes_with_the_rounds_of_its_inner_topology(inner):
    schedule = topokit.design("teleportation", 20, active=8, inner=inner)
    np.testing.assert_array_equal(inner_matrices(schedule), [W.to_dense() for W in topokit.design(inner, 8).rounds])
    assert topokit.Schedule.loads(schedule.dumps()) == schedule


def test_a_graph_a_file_or_a_matrix_has_one_size(tmp_path):
    nx.write_edgelist(nx.path_graph(4), tmp_path / "path.edges", data=False)
    W = np.asarray(topokit.design("path", 4))
    for inner in (nx.path_graph(4), str(tmp_path / "path.edges"), W, topokit.design("path", 4)):
        np.testing.assert_allclose(inner_matrices(topokit.design("teleportation", 9, active=4, inner=inner)), [W])
        assert topokit.optimal_active_nodes(9, inner, iterations=100).counts.tolist() == [1, 4]
        with pytest.raises(InputError, match="has 4 nodes, got 5 active nodes"):
            topokit.design("teleportation", 9, active=5, inner=inner)


def test_the_weights_apply_to_the_inner_graph():
    schedule = topokit.design("teleportation:active=4,inner=star", 9, weights="fdla")
    assert schedule.origin.weights == "fdla"
    np.testing.assert_allclose(inner_matrices(schedule)[0][0], [-0.2, 0.4, 0.4, 0.4], atol=1e-4)


def test_the_bound_leaves_out_the_sizes_that_a_function_refuses():
    found = topokit.optimal_active_nodes(9, own_parts.ladder, iterations=100)
    assert (found.inner, found.counts.tolist()) == ("ladder", [1, 2, 4, 6, 8])
    assert found.notes == [
        "4 numbers from 3 to 9 left out; for 3 nodes, ValueError: a ladder has an even number of nodes"
    ]
    for k, time in zip(found.counts[1:], found.mixing_times[1:], strict=True):
        beta = np.linalg.norm(np.asarray(topokit.design(own_parts.ladder, k)) - 1 / k, 2)
        assert time == pytest.approx(1 / (1 - beta**2))


def test_a_function_that_always_fails_shows_its_own_error():
    with pytest.raises(ZeroDivisionError):
        topokit.optimal_active_nodes(9, lambda nodes: nodes / 0, iterations=100)


def test_a_learned_graph_is_searched_for_few_sizes(monkeypatch):
    searched = []

    def search(nodes, *_):
        searched.append(nodes)
        return topokit.learned.learn(topokit.learned.Limits(nodes), searches=1)  # the complete graph, at once

    monkeypatch.setattr("topokit.topologies.learned._cached_graph_search", search)
    monkeypatch.setattr("topokit.topologies.teleportation.mixing_times.MAX_LEARNED_GRAPH_NODES", 8)
    found = topokit.optimal_active_nodes(11, "learned:degree=10", iterations=10**6, weights="uniform")
    assert searched == [2, 4, 8]
    assert found.notes == ["7 numbers from 3 to 11 skipped: too expensive to compute; only 1, 2, 4, 8 were compared"]
    assert "more were not compared" in conclusion([found])


def test_no_growth_law_is_reported_if_parameters_change_it():
    assert topokit.optimal_active_nodes(24, "torus:rows=2", iterations=100).growth is None
    assert topokit.optimal_active_nodes(24, "base:peers=2", iterations=100).growth.startswith("T^(1/3)")


def test_iterations_passed_by_position_are_refused():
    with pytest.raises(TypeError, match="required keyword-only argument: 'iterations'"):
        topokit.optimal_active_nodes(100, 1000)


def test_loss_rates_of_an_inner_graph_are_refused():
    with pytest.raises(InputError, match="has loss rates"):
        topokit.design("teleportation", 9, active=5, inner=own_parts.lossy_wheel)


def test_a_report_has_the_active_nodes():
    report = topokit.analyze("teleportation:active=2,4", nodes=9)
    assert report.to_dict()["active_nodes"] == [2, 4]
    assert ("active nodes", "2 + 4 of 9 in each round, in separate teams") in report.lines()
    assert topokit.analyze("ring", nodes=9).active_nodes is None


@pytest.mark.parametrize("text", ["two-level:outer=mine:f", "matcha:graph=mine:f", "teleportation:inner=links.csv"])
def test_nested_code_and_files_are_detected_without_loading_them(text):
    assert not is_built_in(text)


def test_a_functions_graph_keeps_its_loss_rates():
    graph = own_parts.lossy_wheel(7)
    assert topokit.with_failures(own_parts.lossy_wheel, 7) == topokit.with_failures(graph)
    assert topokit.spectral_gap(own_parts.lossy_wheel, 7) == topokit.spectral_gap(graph)
    assert topokit.spectral_gap(own_parts.lossy_wheel, 7, link_failures=0) == topokit.spectral_gap(own_parts.wheel, 7)


def test_sizes_beyond_the_budget_are_not_designed(monkeypatch):
    designed = []
    best_polynomial = chebyshev._best_polynomial

    def recording(graph, *arguments):
        designed.append(len(graph))
        return best_polynomial(graph, *arguments)

    monkeypatch.setattr(chebyshev, "_best_polynomial", recording)
    monkeypatch.setattr(mixing_times, "MAX_WORK", 7000)
    found = mixing_times._compute_mixing_times(InnerTopology("chebyshev"), 12, seed=0)
    assert set(designed) == {2, 4}
    assert found.skipped == (3, *range(5, 13))
