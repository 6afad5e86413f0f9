"""Optimal weights through cvxpy: both solvers, and the limits."""

import signal
import sys
from math import cos, pi
from unittest.mock import Mock

import networkx as nx
import numpy as np
import pytest

from topokit import Schedule, analyze, design
from topokit.errors import ConvergenceError, InputError
from topokit.system.search import Search
from topokit.weights.optimal import optimal_weights, sdp, weight_problem
from topokit.weights.optimal.cliques import build_clique_tree, sparse_averaging_form

pytest.importorskip("cvxpy")
GRAPH = nx.krackhardt_kite_graph()


@pytest.fixture
def only_scs(monkeypatch):
    monkeypatch.setattr(sdp, "MAX_CLARABEL_CLIQUE_SIZE", 0)


@pytest.mark.parametrize(
    ("topology", "nodes", "gap", "unused"),
    [
        ("star", 51, 2 / 52, "_scs_iterates"),
        ("path", 200, 1 - cos(pi / 200), "_scs_iterates"),
        ("hypercube", 64, 2 / 7, "_solve_with_clarabel"),
    ],
)
def test_either_solver_stores_a_certificate(monkeypatch, topology, nodes, gap, unused):
    monkeypatch.delattr(sdp, unused)
    schedule = Schedule.loads(design(topology, nodes, weights="sdp").dumps())
    assert schedule.provenance["optimality"]["method"] == "sdp"
    assert schedule.provenance["optimality"]["width"] < 1e-4
    assert analyze(schedule).spectral_gap == pytest.approx(gap, rel=1e-5)


@pytest.mark.parametrize("limits", [{}, {"objective": "fmmc"}, {"upper": 0.3}])
def test_scs_agrees_with_the_interior_point_method(only_scs, limits):
    found = optimal_weights(GRAPH, method="sdp", **limits)
    assert found.lower <= optimal_weights(GRAPH, **limits).slem <= found.slem + 1e-6
    assert found.certificate_width < sdp.MAX_ACCEPTED_WIDTH


def test_unfinished_weights_go_to_clarabel_or_are_refused(only_scs, monkeypatch):
    monkeypatch.setattr(sdp, "SCS_ITERATIONS_PER_RUN", 3)
    with pytest.raises(ConvergenceError, match="use --weights fdla"):
        design("path", 16, weights="sdp")
    monkeypatch.setattr(sdp, "MAX_CLARABEL_CLIQUE_SIZE", 16)
    monkeypatch.setattr(sdp, "MAX_NODES_TO_PREFER_CLARABEL", 0)
    monkeypatch.setattr(sdp, "MIN_EXPECTED_SCS_RUNS", 0)
    assert optimal_weights(nx.path_graph(16), method="sdp").slem == pytest.approx(cos(pi / 16), abs=1e-7)


@pytest.mark.parametrize(
    ("topology", "nodes", "options", "message"),
    [
        ("ring", 401, {}, "limited to 400 nodes"),
        ("complete", 201, {}, "limited to 20,000 edges"),
        ("exponential", 8, {}, "undirected"),
        ("one-peer-exponential", 4, {}, "does not accept"),
        ("ring", 5, {"method": "characters"}, "always use cvxpy"),
    ],
)
def test_refusals_come_before_cvxpy_and_their_advice_works(monkeypatch, topology, nodes, options, message):
    monkeypatch.setitem(sys.modules, "cvxpy", None)
    with pytest.raises(InputError, match=f"{message}.*fdla"):
        design(topology, nodes, weights="sdp", weight_options=options)
    assert design(topology, nodes, weights="fdla", weight_options=options).nodes == nodes


@pytest.mark.parametrize("seed", range(8))
def test_the_cliques_cover_the_edges_and_eliminating_the_flows_leaves_the_mean(seed):
    graph = nx.compose(nx.random_labeled_tree(30, seed=seed), nx.gnm_random_graph(30, 4 * seed, seed=seed))
    K, pattern = (
        matrix.toarray() for matrix in sparse_averaging_form(build_clique_tree(weight_problem(graph, "fdla")))
    )
    assert len(K) > 30
    assert K[:30, :30] - K[:30, 30:] @ np.linalg.solve(K[30:, 30:], K[30:, :30]) == pytest.approx(1 / 30)
    assert all(pattern[edge] > 0 for edge in graph.edges)
    assert nx.is_chordal(nx.Graph(np.triu(pattern, 1)))


@pytest.mark.parametrize("limits", [{}, {"objective": "fmmc"}, {"upper": 0.1}, {"self_loops": False}])
@pytest.mark.parametrize("nodes", [24, pytest.param(100, marks=pytest.mark.slow)])
def test_the_sparse_program_agrees_with_the_interior_point_method(nodes, limits):
    graph = nx.connected_watts_strogatz_graph(nodes, 4, 0.1, seed=1)
    found = optimal_weights(graph, method="sdp", **limits)
    assert found.lower <= optimal_weights(graph, **limits).slem <= found.slem + 1e-6
    assert found.certificate_width < sdp.GOOD_ENOUGH_WIDTH


@pytest.mark.slow
def test_the_longest_ring():
    found = optimal_weights(nx.cycle_graph(400), method="sdp")
    smallest = 2 - 2 * cos(2 * pi / 400)
    assert 1 - found.slem == pytest.approx(2 * smallest / (smallest + 4), rel=1e-5)
    assert found.certificate_width < 1e-3


def test_clarabel_does_not_start_without_the_memory(monkeypatch):
    monkeypatch.setattr(sdp, "MAX_SCS_RUNS", 0)
    monkeypatch.setattr(sdp, "free_memory", lambda: 2e9)
    with pytest.raises(ConvergenceError, match=r"needs 4\.0 GB.*2\.0 GB.*fdla"):
        design("complete", 100, weights="sdp")


@pytest.mark.parametrize("stopped", ["interrupt", "time"])
def test_clarabel_stops_early_with_weights_and_a_true_bound(monkeypatch, stopped):
    checks = []

    def timed_out(_):
        checks.append(True)
        if stopped == "interrupt" and len(checks) == 3:
            signal.raise_signal(signal.SIGINT)
        return stopped == "time"

    monkeypatch.setattr(Search, "timed_out", property(timed_out))
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background ignores Ctrl-C
    found = optimal_weights(nx.path_graph(30), method="sdp")
    assert signal.signal(signal.SIGINT, before) is signal.default_int_handler
    assert found.stopped == stopped
    assert found.lower + 1e-5 < cos(pi / 30) < found.slem + 1e-9 < 1


def test_a_failed_solver_names_the_other_method(monkeypatch):
    result = Mock(status="NumericalError", x=[np.nan], z=[np.nan], obj_val=0, solve_time=0, iterations=0)
    monkeypatch.setattr("clarabel.DefaultSolver", lambda *_: Mock(solve=lambda: result))
    with pytest.raises(ConvergenceError, match=r"Clarabel failed.*fdla"):
        design("path", 5, weights="sdp")
