"""Chebyshev acceleration against its three-term recurrence, and what rounding does to long periods."""

import networkx as nx
import numpy as np
import pytest

from topokit import (
    GraphError,
    InputError,
    Schedule,
    analyze,
    as_schedule,
    design,
    recommend,
    with_failures,
    worst_case_rounds,
)
from topokit.convergence.stability import step_amplifies_error

SENSORS = nx.random_geometric_graph(40, 0.28, seed=3)


def period_product(schedule, dtype=float):
    result = np.eye(schedule.nodes, dtype=dtype)
    for W in schedule.rounds:
        result = W.to_csr().astype(dtype) @ result
    return result


def period_error(schedule, dtype=float):
    return np.linalg.norm(period_product(schedule, dtype) - 1 / schedule.nodes, 2)


def recurrence(graph):
    """Yield T_k(M) / T_k(top) for k = 1, 2, ..., where M maps the nonzero Laplacian eigenvalues onto [-1, 1]."""
    L, eye = nx.laplacian_matrix(graph, range(len(graph))).toarray(), np.eye(len(graph))
    _, low, *_, high = np.linalg.eigvalsh(L)
    M, top = ((high + low) * eye - 2 * L) / (high - low), (high + low) / (high - low)
    before, now, a, b = eye, M, 1, top
    while True:
        yield now / b
        before, now, a, b = now, 2 * M @ now - before, b, 2 * top * b - a


def test_the_default_period_is_the_first_polynomial_that_reduces_the_error_1000_fold():
    graph = nx.random_geometric_graph(110, 0.2, seed=1)  # too large for optimal weights
    rounds, expected = next((k, P) for k, P in enumerate(recurrence(graph), 1) if np.linalg.norm(P - 1 / 110, 2) < 1e-3)
    schedule = design("chebyshev", 110, graph=graph)
    assert schedule.period == rounds
    np.testing.assert_allclose(period_product(schedule), expected, atol=1e-5)
    assert period_error(schedule) <= 1e-3 < period_error(design("chebyshev", 110, graph=graph, rounds=rounds - 1))


def test_small_graphs_accelerate_their_optimal_weights():
    schedule, best = design("chebyshev", 40, graph=SENSORS), design(SENSORS, weights="fdla")
    slem = np.linalg.norm(best.round(0).to_dense() - 1 / 40, 2)
    assert schedule.period == pytest.approx(np.arccosh(1000) / np.arccosh(1 / slem), abs=1)
    assert schedule.period < worst_case_rounds(best) / 4
    assert period_error(schedule) <= 1e-3
    assert Schedule.loads(schedule.dumps()) == schedule


@pytest.mark.integration
@pytest.mark.parametrize(("graph", "rounds"), [("ring", 100), pytest.param("path", 199, marks=pytest.mark.integration)])
def test_long_periods_are_exact_up_to_rounding(graph, rounds):
    schedule = design("chebyshev", 200, graph=graph)
    assert schedule.period == rounds
    assert period_error(schedule) < 1e-10
    assert period_error(schedule, np.float32) < 1e-2
    assert not schedule.claims.exact_averaging


def test_exactness_is_proved_only_for_integer_eigenvalues():
    for graph, nodes, period, status in (("petersen", 10, 2, "proved"), ("path", 10, 9, "numerical")):
        proof = analyze(design("chebyshev", nodes, graph=graph, rounds=period + 3)).exact_averaging
        assert (proof.period, proof.status) == (period, status)
    assert analyze(design("chebyshev", 10, graph="path", rounds=8)).exact_averaging.status == "false"


@pytest.mark.integration
def test_eigenvalues_are_not_used_as_roots_if_rounding_errors_grow():
    lollipop = nx.lollipop_graph(30, 90)  # it has fewer than 120 distinct eigenvalues
    schedule = design("chebyshev", 120, graph=lollipop)
    assert schedule.period > 120
    assert period_error(schedule) <= 1e-3


@pytest.mark.parametrize(
    "name", ["chebyshev", "chebyshev:graph=complete", "chebyshev:rounds=1", "null-cascade", "ring"]
)
def test_amplifying_rounds_are_detected_by_their_norm(name):
    rounds = [W.to_dense() for W in as_schedule(name, 12).rounds]
    nameless = Schedule.cyclic(rounds)
    expected = max(np.linalg.norm(W - 1 / 12, 2) for W in rounds) > 1 + 1e-9
    assert step_amplifies_error(nameless.rule) == expected == (name == "chebyshev")
    assert step_amplifies_error(with_failures(nameless, link_failures=0.1).rule) == expected


@pytest.mark.integration
def test_chebyshev_is_ranked_only_for_the_goal_agreement():
    graph = nx.random_geometric_graph(14, 0.45, seed=3)
    offered, left_out = (
        next(c for c in recommend(graph, goal=goal).candidates if c.name == "chebyshev")
        for goal in ("agreement", "training")
    )
    assert offered.ranked
    assert offered.schedule == design("chebyshev", 14, graph=graph)
    assert offered.schedule.origin.rounds_per_step == offered.schedule.period
    assert not left_out.ranked
    assert "amplify" in left_out.why


def test_bad_input():
    with pytest.raises(InputError, match="rounds must be at least 1"):
        design("chebyshev", 8, rounds=0)
    with pytest.raises(GraphError, match="undirected"):
        design("chebyshev", 3, graph=nx.cycle_graph(3, nx.DiGraph))
    with pytest.raises(GraphError, match="connected"):
        design("chebyshev", 4, graph=nx.Graph([(0, 1), (2, 3)]))
    with pytest.raises(GraphError, match="all eigenvalues"):
        design("chebyshev", 5000, graph="ring")
