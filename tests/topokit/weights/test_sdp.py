"""Optimal weights through cvxpy: both solvers, and the limits."""

import sys
from math import cos, pi
from unittest.mock import Mock

import networkx as nx
import pytest

from topokit import Schedule, analyze, design
from topokit.errors import ConvergenceError, InputError
from topokit.weights.optimal import optimal_weights, sdp

cvxpy = pytest.importorskip("cvxpy")
GRAPH = nx.krackhardt_kite_graph()


@pytest.fixture
def only_scs(monkeypatch):
    monkeypatch.setattr(sdp, "FEW_NODES", 0)
    monkeypatch.setattr(sdp, "CLARABEL_NODES", 0)


@pytest.mark.parametrize("nodes", [8, sdp.FEW_NODES + 1])
def test_either_solver_stores_a_certificate(nodes):
    schedule = Schedule.loads(design("star", nodes, weights="sdp").dumps())
    assert schedule.provenance["optimality"]["method"] == "sdp"
    assert schedule.provenance["optimality"]["width"] < 1e-4
    assert analyze(schedule).spectral_gap == pytest.approx(2 / (nodes + 1), rel=1e-5)


@pytest.mark.parametrize("limits", [{}, {"objective": "fmmc"}, {"upper": 0.3}])
def test_scs_agrees_with_the_interior_point_method(only_scs, limits):
    found = optimal_weights(GRAPH, method="sdp", **limits)
    assert found.lower <= optimal_weights(GRAPH, **limits).slem <= found.slem + 1e-6
    assert found.certificate_width < sdp.ACCEPTED


def test_unfinished_weights_go_to_clarabel_or_are_refused(only_scs, monkeypatch):
    monkeypatch.setattr(sdp, "SCS_ITERATIONS", 3)
    with pytest.raises(ConvergenceError, match="use --weights fdla"):
        design("path", 16, weights="sdp")
    monkeypatch.setattr(sdp, "CLARABEL_NODES", 16)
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


def test_clarabel_takes_over_wherever_a_laptop_has_the_memory(monkeypatch):
    monkeypatch.setattr(sdp, "SCS_RUNS", 0)
    monkeypatch.setattr(sdp, "free_memory", lambda: 8e9)
    monkeypatch.setattr(sdp._Program, "clarabel", Mock(side_effect=RuntimeError("reached Clarabel")))
    with pytest.raises(RuntimeError, match="reached Clarabel"):
        design("path", 150, weights="sdp")


def test_clarabel_does_not_start_without_the_memory(monkeypatch):
    monkeypatch.setattr(sdp, "SCS_RUNS", 0)
    monkeypatch.setattr(sdp, "free_memory", lambda: 2e9)
    with pytest.raises(ConvergenceError, match=r"needs 7\.1 GB.*2\.0 GB.*fdla"):
        design("path", 150, weights="sdp")


def test_a_failed_solver_names_the_other_method(monkeypatch):
    monkeypatch.setattr(cvxpy.Problem, "solve", Mock(side_effect=cvxpy.SolverError))
    with pytest.raises(ConvergenceError, match=r"Clarabel failed.*fdla"):
        design("path", 5, weights="sdp")
