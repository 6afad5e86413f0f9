"""A Python function is a topology wherever a name is."""

import sys
from functools import partial

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import InputError, Schedule, as_schedule, compare, design


def ladder(nodes):
    return nx.circular_ladder_graph(nodes // 2)


def lazy(nodes, own=0.5, hop=1):
    return own * np.eye(nodes) + (1 - own) * np.roll(np.eye(nodes), hop, 1)


def hops(nodes, t):
    return lazy(nodes, hop=2**t)


def matchings(nodes, round=0, period=3):
    return nx.Graph((i, i ^ 2**round) for i in range(nodes))


def dense(schedule):
    return [W.to_dense() for W in schedule.rounds]


class Ladders:
    def __call__(self, nodes):
        return ladder(nodes)


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (ladder, "ladder"),
        (lambda n: ladder(n), "lambda"),
        (partial(lambda width, n: nx.circular_ladder_graph(n // width), 2), "lambda"),
        (Ladders(), "Ladders"),
    ],
)
def test_a_function_gives_the_schedule_of_its_graph(function, name):
    W = (np.eye(12) + nx.to_numpy_array(ladder(12))) / 4
    gap = 1 - np.sort(abs(np.linalg.eigvalsh(W)))[-2]
    for schedule in (as_schedule(function, 12), design(function, 12), topokit.with_failures(function, 12)):
        assert schedule.name == f"{name}-12"
        assert np.allclose(dense(schedule), [W])
    assert topokit.analyze(function, nodes=12).spectral_gap == pytest.approx(gap)
    assert topokit.spectral_gap(function, 12) == pytest.approx(gap)
    assert topokit.slem(function, 12) == topokit.beta(function, 12) == pytest.approx(1 - gap)
    assert topokit.fiedler_value(function, 12) == pytest.approx(1)
    assert topokit.worst_case_rounds(function, nodes=12) == np.ceil(np.log(1e-3) / np.log(1 - gap))
    assert design("matcha", 12, graph=function) == design("matcha", 12, graph=ladder(12))
    assert [row["name"] for row in compare([function, "ring"], [8, 12]).rows] == [name, name, "ring", "ring"]


def test_functions_of_the_same_name_get_distinct_labels():
    functions = [partial(lazy, own=0.5), partial(lazy, own=0.75), lambda n: ladder(n), lambda n: nx.path_graph(n)]
    names = [row["name"] for row in compare(functions, [6, 8]).rows[::2]]
    assert names == ["lazy:own=0.5", "lazy:own=0.75", "lambda 3", "lambda 4"]
    figure = topokit.plot_consensus([*functions[:2], ladder], nodes=6)
    (legend,) = [*figure.legends, *filter(None, (axes.get_legend() for axes in figure.axes))]
    for expected, text in zip(["(own 0.5)", "(own 0.75)", "ladder"], legend.get_texts()[:3], strict=True):
        assert expected in text.get_text()


def test_a_function_is_not_confused_with_another_of_the_same_name():
    def ring(nodes):
        return nx.path_graph(nodes)

    first = as_schedule(ring, 6)

    def ring(nodes):  # as when a notebook's cell is edited
        return nx.complete_graph(nodes)

    assert (first.round(0).messages, as_schedule(ring, 6).round(0).messages) == (10, 30)
    assert as_schedule(topokit.topologies.ring_graph, 6).name == "ring-6"


def test_seeds_reach_a_function_unless_it_has_fixed_one():
    def drawn(nodes, seed=None):
        return nx.random_labeled_tree(nodes, seed=seed)

    trees = [topokit.design_graph(drawn(12, seed)) for seed in range(4)]
    assert as_schedule(drawn, 12) == trees[0]
    assert [row.schedule for row in compare(drawn, 12, seeds=3).compared] == trees[:3]
    assert [row.schedule for row in compare(partial(drawn, seed=3), 12, seeds=3).compared] == trees[3:]
    with pytest.raises(InputError, match="another topology on each call"):
        compare(lambda nodes: drawn(nodes), 12, seeds=3)


def test_a_function_of_the_round_is_called_for_one_period(monkeypatch):
    monkeypatch.setitem(sys.modules, "own_rounds", sys.modules[__name__])
    expected = [lazy(8, hop=hop) for hop in (1, 2, 4)]
    assert np.array_equal(dense(design(hops, 8, period=3)), expected)
    assert np.array_equal(dense(as_schedule("own_rounds:hops:period=3", 8)), expected)
    assert np.array_equal(dense(as_schedule("own_rounds:hops:t=0", 8)), expected[:1])
    assert topokit.analyze(matchings, nodes=8).exact_averaging.sentence() == "exact after 3 rounds, proved"
    assert as_schedule(partial(matchings, period=4), 16).claims.exact_averaging


def test_any_parameter_can_be_saved(tmp_path):
    schedule = as_schedule(partial(lambda n, W=None, kind=None: W, W=lazy(4), kind=nx.Graph), 4)
    schedule.save(tmp_path / "own.json")
    assert Schedule.load(tmp_path / "own.json") == schedule


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: as_schedule(ladder), "ladder is a topology: specify the number of nodes"),
        (lambda: compare([hops], 8), r"def hops\(nodes, t, period=4\)"),
        (lambda: design(hops, 8, period=0), "at least 1"),
        (lambda: design(hops, 8, period=2, t=1), "omit its value"),
        (lambda: design(lambda n, t: [(0, 1), (1, 2)], 3, period=2), r"return networkx.Graph\(edges\)"),
        (lambda: design(lambda n, t: None, 3, period=2), "returned None"),
        (lambda: as_schedule(lambda: None, 8), "takes the number of nodes"),
        (lambda: as_schedule(ladder, 7), "returned 6 nodes, but 7"),
        (lambda: as_schedule([ladder, lazy], 8), "for several, use topokit.compare"),
    ],
)
def test_an_invalid_function_is_refused_with_advice(call, message):
    with pytest.raises(InputError, match=message):
        call()


def test_a_function_keeps_the_positions_of_its_nodes():
    def row(nodes):
        graph = nx.path_graph(nodes)
        nx.set_node_attributes(graph, {node: (node, node**2) for node in graph}, "pos")
        return graph

    assert design(row, 3).provenance["positions"] == {"x": [0, 1, 2], "y": [0, 1, 4]}
    assert "positions" not in design(ladder, 6).provenance
