"""A result refuses a fact that it cannot use only if the fact could change it. The message names the remedy."""

from itertools import product

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.request import Request

pytestmark = pytest.mark.filterwarnings("error")

REMEDY = r"has loss rates.*link_failures=0"


def lossy(graph, rate=0.1):
    nx.set_edge_attributes(graph, rate, "loss")
    return graph


def test_the_matrix_of_a_lossy_graph_and_its_properties_need_no_rates():
    ring = lossy(nx.cycle_graph(5))
    W = (np.eye(5) + nx.to_numpy_array(ring)) / 3
    for function in (topokit.design, topokit.design_graph, topokit.as_schedule):
        assert function(ring).round(0).to_dense() == pytest.approx(W)
    for function in (topokit.slem, topokit.beta):
        assert function(ring) == pytest.approx((1 + 2 * np.cos(2 * np.pi / 5)) / 3)
    assert topokit.fiedler_value(ring) == pytest.approx(2 - 2 * np.cos(2 * np.pi / 5))
    assert not topokit.prove_exact_averaging(ring)
    assert topokit.design("matcha", 5, graph=ring) == topokit.design("matcha", 5, graph=nx.cycle_graph(5))


@pytest.mark.parametrize(
    "result",
    [
        lambda graph, **keywords: topokit.prove_exact_averaging(graph, **keywords).status == "proved",
        lambda graph, **keywords: topokit.worst_case_rounds(graph, 10, **keywords) == 1,
        lambda graph, **keywords: Request.of(graph, learn=True, max_degree=2, **keywords).link_failures == 0,
    ],
)
def test_a_result_that_rates_could_change_refuses_them_and_its_remedy_works(result):
    with pytest.raises(topokit.InputError, match=REMEDY):
        result(lossy(nx.complete_graph(4)))
    assert result(lossy(nx.complete_graph(4)), link_failures=0)
    assert result(lossy(nx.complete_graph(4), rate=0.0))


def test_a_distance_has_the_settings_of_the_design():
    designed = topokit.design("ring", 5).recording(memory=0.98, rounds_per_step=3)
    assert topokit.steady_distance(designed) == topokit.steady_distance("ring", 5, memory=0.98, rounds_per_step=3)
    assert topokit.steady_distance(designed, memory=0.9, rounds_per_step=1) == topokit.steady_distance("ring", 5)


@pytest.mark.parametrize(
    ("heading", "cells"),
    [("colour", ["red", "blue", "tan"]), ("latency", [7, 3, 5]), ("rssi", [-70, -81, -60]), ("metres", [350, 20, 90])],
)
def test_a_column_that_cannot_hold_rates_gives_no_warning(tmp_path, heading, cells):
    file = tmp_path / "path.csv"
    file.write_text("source,target,{}\na,b,{}\nb,c,{}\nc,d,{}\n".format(heading, *cells))
    assert topokit.spectral_gap(file) == pytest.approx((2 - np.sqrt(2)) / 3)


@pytest.mark.parametrize("cells", [[0.5, 0.2, 0.3], ["50%", "20%", "30%"]])
def test_a_column_that_may_hold_rates_is_refused_and_its_remedy_works(tmp_path, cells):
    file = tmp_path / "path.csv"
    file.write_text("source,target,PER\na,b,{}\nb,c,{}\nc,d,{}\n".format(*cells))
    with pytest.raises(topokit.InputError, match=r"'PER' may hold delivery or loss rates.*--header source,target,- "):
        topokit.spectral_gap(file)
    assert topokit.spectral_gap(file, header="source,target,-") == pytest.approx((2 - np.sqrt(2)) / 3)


def test_a_lost_node_is_found_by_its_name_and_never_by_its_rank():
    schedule = topokit.design(nx.cycle_graph([1, 2, 3, 40]))
    assert [topokit.analyze(schedule, without=node).without.lost for node in (3, 40)] == [(3,), (40,)]
    with pytest.raises(topokit.InputError, match="no node is called '0'"):
        topokit.analyze(schedule, without=0)


def test_the_gap_with_failures_follows_the_formula_of_its_docstring():
    path, rate = nx.path_graph(4), 0.3
    outcomes = []
    for works in product([0, 1], repeat=3):
        links = np.diag(works, 1) + np.diag(works, -1)
        chance = np.prod([1 - rate if is_up else rate for is_up in works])
        outcomes.append((chance, np.eye(4) + (links - np.diag(links.sum(axis=1))) / 3))
    square, rounds = np.eye(4) - 1 / 4, 0
    while np.trace(square) / 3 > 1e-6:
        square = sum(chance * W.T @ square @ W for chance, W in outcomes)
        rounds += 1
    expected = 1 - np.linalg.norm(square, 2) ** (1 / (2 * rounds))
    assert topokit.spectral_gap(lossy(path, rate)) == pytest.approx(expected)


@pytest.mark.integration
@pytest.mark.usefixtures("short_searches")
def test_the_table_of_a_ranking_for_training_always_has_the_same_columns():
    ranking = topokit.recommend(nx.path_graph(4), goal="training", max_degree=1)
    headings, rows = ranking.table()
    assert headings == ["", "topology", "peers", "messages", "distance", "why"]
    assert [row[5] for row in rows] == [candidate.why for candidate in ranking.candidates]
    assert ranking.printed_table()[0][4:] == ["distance (memory 0.98)", "as trained", "why"]
    assert topokit.steady_distance(ranking.best.schedule) > 0
