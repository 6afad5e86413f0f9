"""A user's function from a graph to a matrix is a weighting."""

import sys
from functools import partial

import networkx as nx
import numpy as np
import pytest
from scipy import sparse

import topokit
from topokit.errors import GraphError, InputError, InputWarning
from topokit.page.design_command import design_command
from topokit.weights import laplacian_weights

from support.cases.own_parts import lazy


def constant(graph, weight=1 / 6):
    return np.eye(len(graph)) - weight * nx.laplacian_matrix(graph, weight=None).toarray()


def path_gap(nodes, weight):
    return weight * (2 - 2 * np.cos(np.pi / nodes))


@pytest.mark.parametrize("form", [np.asarray, sparse.csr_array, np.ndarray.tolist, np.float32])
def test_the_matrix_may_have_any_form(form):
    gap = topokit.spectral_gap("path", 9, weights=lambda graph: form(constant(graph)))
    assert gap == pytest.approx(path_gap(9, 1 / 6))


def test_computed_fractions_are_exact_and_need_no_note():
    schedule = topokit.design("complete", 6, weights=constant)
    assert topokit.prove_exact_averaging(schedule).status == "proved"
    assert (schedule.origin.weights, schedule.notes) == ("constant", ())


def test_the_function_gets_a_numbered_copy_with_names_and_attributes():
    graph = nx.Graph([("oslo", "lima", {"trust": 0.1}), ("pune", "lima", {"trust": 0.3})])
    seen = []

    def by_trust(given):
        seen.extend(given.nodes(data="label"))
        matrix = np.eye(3) - nx.laplacian_matrix(given, weight="trust").toarray()
        given.clear()
        return matrix

    W = np.asarray(topokit.design(graph, weights=by_trust))
    assert seen == [(0, "oslo"), (1, "lima"), (2, "pune")]
    np.testing.assert_allclose(W, [[0.9, 0.1, 0], [0.1, 0.6, 0.3], [0, 0.3, 0.7]])
    assert len(graph.edges) == 2


def test_numbered_nodes_are_in_order_although_the_graph_lists_them_otherwise():
    graph = nx.Graph([(2, 0), (0, 3), (3, 1)])
    expected = np.eye(4) - nx.laplacian_matrix(graph, nodelist=range(4)).toarray() / 6
    for design in (topokit.design, topokit.design_graph):
        np.testing.assert_allclose(np.asarray(design(graph, weights=constant)), expected)


def test_a_users_weighting_gives_no_note_on_ignored_edge_weights():
    assert topokit.design(nx.karate_club_graph(), weights=partial(constant, weight=0.05)).notes == ()


def test_the_sums_decide_the_kind_of_mixing():
    schedule = topokit.design(nx.DiGraph([(0, 1), (1, 2), (2, 0), (0, 2)]), weights=lazy)
    assert schedule.mixing == "row-stochastic"
    assert "only the rows sum to 1" in schedule.notes[-1]


@pytest.mark.parametrize(
    ("weights", "message"),
    [
        (lambda graph: np.full((4, 4), 0.25), r"W\[0, 2\] = 0.25, but the graph has no edge from node 2 to node 0"),
        (lambda graph: nx.to_numpy_array(graph) / 3, "neither the rows nor the columns sum to 1"),
        (lambda graph: np.eye(3), "a matrix for 3 nodes, but got 4"),
        (lambda graph: np.full((4, 4), np.nan), "the weighting lambda: .*finite"),
        (lambda graph: None, "expected an n x n matrix"),
        (lambda graph: graph, "expected an n x n matrix"),
        (partial(constant, weight=0.9), "multiplies errors by .*use smaller weights"),
        (lambda graph, weight: None, "only required argument is a networkx graph"),
        (np.eye(4), "a matrix is a schedule"),
        ("no_such_module:lazy", "cannot be imported"),
        ("laplacian:alpha=2", "takes no parameters"),
        ("zzz", "or pass package.module:function"),
    ],
)
def test_errors_describe_what_is_wrong_with_a_weighting(weights, message):
    with pytest.raises(InputError, match=message):
        topokit.design("path", 4, weights=weights)


def test_errors_name_the_nodes_and_a_transposed_matrix():
    ring = nx.DiGraph([("a", "b"), ("b", "c"), ("c", "a")])
    with pytest.raises(GraphError, match=r"no edge from b to a; .*transpose"):
        topokit.design(ring, weights=lambda graph: lazy(graph).T)


def test_weights_that_disconnect_the_graph_are_refused():
    pairs = np.kron(np.eye(2), np.full((2, 2), 0.5))
    with pytest.raises(InputError, match="disconnected"):
        topokit.design("path", 4, weights=lambda graph: pairs)


def test_a_function_is_not_mistaken_for_a_registered_weighting():
    def laplacian(graph):
        return constant(graph)

    assert topokit.design("path", 4, weights=laplacian).origin.weights == "own laplacian"
    assert topokit.design("path", 4, weights=laplacian_weights).origin.weights == "laplacian"


def test_functions_of_one_name_get_their_own_rows():
    rules = [lambda graph, weight=weight: constant(graph, weight) for weight in (0.1, 0.2)]
    rows = topokit.compare("path", [5, 7], weights=[*rules, "metropolis"]).rows
    gaps = {(row["nodes"], row["weights"]): row["gap_per_round"] for row in rows}
    weights = {"lambda 1": 0.1, "lambda 2": 0.2, "metropolis-hastings": 1 / 3}
    assert gaps == pytest.approx({(n, name): path_gap(n, w) for n in (5, 7) for name, w in weights.items()})


def test_a_comparison_says_that_it_has_not_used_the_weights():
    with pytest.warns(InputWarning, match="the chosen weights were not used"):
        topokit.compare("base-2", 6, weights=constant)


def test_the_links_that_remain_keep_their_attributes():
    graph = nx.cycle_graph(5)
    nx.set_edge_attributes(graph, 0.2, "trust")

    def by_trust(given):
        return np.eye(len(given)) - nx.laplacian_matrix(given, weight="trust").toarray()

    with pytest.warns(InputWarning, match="renumbered"):
        loss = topokit.analyze(graph, weights=by_trust, without=2).without
    assert (loss.remaining_weights, loss.remaining_gap) == ("by_trust", pytest.approx(path_gap(4, 0.2)))


def test_a_saved_schedule_never_imports_its_function(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "my_rule.py").write_text("from support.cases.own_parts import lazy, wheel\n")
    topokit.design("ring", 6, weights="my_rule:lazy").save(tmp_path / "ring.json")
    moving = topokit.design("teleportation", 9, active=5, inner="my_rule:wheel")
    del sys.modules["my_rule"]
    saved = topokit.Schedule.load(tmp_path / "ring.json")
    report = topokit.analyze(saved, without=0)
    assert (report.weighting, report.without.remaining_weights) == ("my_rule:lazy", "metropolis-hastings")
    assert design_command(saved) is None
    assert design_command(moving) is None
    assert "my_rule" not in sys.modules


def test_an_array_of_objects_holds_schedules():
    schedules = [topokit.design("ring", 4), topokit.design("base-2", 4)]
    assert np.array(schedules, dtype=object).tolist() == schedules


def test_push_sum_on_a_regular_graph_has_a_report():
    report = topokit.analyze("ring", 6, weights="push-sum")
    assert report.gap_per_round == pytest.approx(1 / 3)
