"""Traces with few contacts per round, against separate matrices and against a loop in NumPy."""

from itertools import cycle

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit.building.apply_weights import design_links
from topokit.building.find_weighting import choose_weighting
from topokit.graphs.links import Links
from topokit.matrix.trace import Trace


def contacts(nodes, rounds, mean, seed=0):
    """Rounds with silent ones, duplicates and self-loops among them."""
    random = np.random.default_rng(seed)
    return [random.integers(nodes, size=(random.poisson(mean), 2)).tolist() for _ in range(rounds)]


def designed(nodes, rounds, rule=None, graph=nx.Graph):
    edges = [[(u, v, None) for u, v in pairs] for pairs in rounds]
    return design_links(
        Links(nx.complete_graph(nodes, graph), edges, provenance={"trace": {"round_seconds": 30}}),
        choose_weighting(rule),
    )


def leaves(value, path=""):
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {key: leaf for name, inner in items for key, leaf in leaves(inner, f"{path}/{name}").items()}
    return {} if "witness/" in path or "sentence" in path else {path: value}


def later(*values, name):
    return pytest.param(*values, id=name, marks=pytest.mark.integration)


HUBS = [(0, 1 + k) for k in range(20)] + [(1 + k, 21 + j) for k in range(20) for j in range(40 + k)]
CLIQUE = list(nx.complete_graph(6).edges)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("nodes", "rounds", "rule", "graph"),
    [
        pytest.param(12, contacts(12, 170, 0.3), None, nx.Graph, id="several passes"),
        pytest.param(8, contacts(8, 70, 0.8), "push-sum", nx.DiGraph, id="push-sum"),
        later(8, contacts(8, 70, 0.8), "neighbour-mean", nx.DiGraph, name="rows"),
        later(4, contacts(4, 700, 2), "max-degree-plus-one", nx.Graph, name="exact by chance"),
        later(7, contacts(7, 900, 1), None, nx.Graph, name="far below rounding"),
        later(9, contacts(9, 70, 2), "metropolis-boyd", nx.Graph, name="no self weights"),
        later(40, contacts(40, 20, 9), None, nx.Graph, name="large rounds"),
        later(80, [*contacts(80, 5, 30), HUBS, []], None, nx.Graph, name="one round of floats"),
        later(6, [*contacts(6, 70, 0.2), CLIQUE, []], None, nx.Graph, name="exact"),
    ],
)
def test_a_trace_has_the_report_and_the_file_of_its_matrices(nodes, rounds, rule, graph, monkeypatch):
    monkeypatch.setattr(Trace, "is_worthwhile", lambda *_: False)
    plain = designed(nodes, rounds, rule, graph)
    monkeypatch.setattr(Trace, "is_worthwhile", lambda *_: True)
    expected = leaves(topokit.analyze(plain).to_dict())
    for trace in (designed(nodes, rounds, rule, graph), topokit.Schedule.loads(plain.dumps())):
        assert (type(plain.rule.rounds), type(trace.rule.rounds)) == (tuple, Trace)
        found = leaves(topokit.analyze(trace).to_dict())
        assert found == {key: pytest.approx(x) if isinstance(x, float) else x for key, x in expected.items()}
        assert trace.content()["rounds"] == plain.content()["rounds"]


def test_the_rounds_equal_those_of_a_loop_and_need_no_matrices():
    rounds = contacts(30, 2500, 0.1)
    error = np.eye(30) - 1 / 30
    for needed, pairs in enumerate(cycle(rounds), 1):  # noqa: B007
        if not pairs:
            continue
        graph = nx.Graph((u, v) for u, v in pairs if u != v)
        before = error.copy()
        for u, v in graph.to_directed().edges:
            error[u] += (before[v] - before[u]) / (1 + max(graph.degree[u], graph.degree[v]))
        if np.linalg.norm(error, 2) <= 1e-3:
            break
    schedule = designed(30, rounds)
    assert topokit.worst_case_rounds(schedule) == needed > 2500
    assert sum(W is not None for W in schedule.rule.rounds._built) < 100


@pytest.mark.integration
def test_plots_cover_the_trace_in_hours():
    rounds = contacts(30, 1200, 0.2)
    schedule = designed(30, rounds)
    (axes,) = topokit.plot_consensus(schedule).axes
    hours, distances = axes.lines[0].get_data()
    shown = np.rint(120 * hours).astype(int)
    simulated = topokit.simulate_consensus(schedule, shown[-1])
    assert distances == pytest.approx(simulated[shown] / simulated[0])
    assert shown[-1] > topokit.worst_case_rounds(schedule) > 1200

    top, bottom, _ = topokit.plot_graph(schedule).axes
    messages, edges, _ = top.patches[0].get_data()
    links = sum(len({frozenset(pair) for pair in pairs if pair[0] != pair[1]}) for pairs in rounds)
    assert messages @ np.diff(edges) * 120 == pytest.approx(2 * links)
    assert (axes.get_xlabel(), bottom.get_xlabel(), bottom.get_xlim()) == ("time (hours)", "time (hours)", (0, 10))
