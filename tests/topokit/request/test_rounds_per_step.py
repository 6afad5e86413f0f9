"""Design and analysis for several rounds per step, against the dense products of each step's rounds."""

import json
from functools import reduce

import networkx as nx
import numpy as np
import pytest
from scipy.linalg import solve_discrete_lyapunov

from topokit import InputError, Schedule, analyze, compare, design, recommend, steady_distance, with_failures
from topokit.convergence import drift
from topokit.convergence.drift import (
    CORRECTION_LEAK,
    TARGET_EIGENVALUE,
    DriftRule,
    StepOperators,
    drift_rule,
    largest_gain,
)
from topokit.convergence.stability import quasi_global_instability_warning, stabilising_scaling
from topokit.kinds.steps import LazyMatrixProduct
from topokit.learned.rounds.baselines import edge_colouring_links, schedule_with_common_weight
from topokit.network import Network, seconds_per_step
from topokit.request.ranking import Candidate
from topokit.request.training import TrainingRecommendation
from topokit.skew.steady import distance_with_drift_correction, estimate_distance
from topokit_cli.main import main

pytestmark = pytest.mark.usefixtures("always_short_searches")

SEVERAL = {"rounds_per_step": 4, "message_dtype": "int8"}


def pairs(graph, weight):
    edges = np.array(sorted(map(sorted, graph.edges)))
    return schedule_with_common_weight("pairs", len(graph), edge_colouring_links(len(graph), edges, 1), weight)


def products(schedule, rounds, scale=1.0):
    eye = np.eye(schedule.nodes)
    scaled = [eye + scale * (schedule.round(t).to_dense() - eye) for t in range(rounds * (schedule.period or 480))]
    return [reduce(np.matmul, scaled[t : t + rounds][::-1]) for t in range(0, len(scaled), rounds)]


def corrected_step(W, gain, memory=1.0):
    """Return the matrices A and B of (e, d) <- A (e, d) + B g, without the mean."""
    eye = np.eye(len(W))
    centre = eye - 1 / len(W)
    B = np.vstack((W @ centre, gain * (W - eye)))
    return np.hstack((memory * B, B + np.vstack((0 * eye, (1 - CORRECTION_LEAK) * centre)))), B


def test_a_transposed_product_applies_its_factors_in_reverse():
    first, second = np.random.default_rng(0).integers(9, size=(2, 3, 3))
    assert np.array_equal(LazyMatrixProduct([first, second]).transpose() @ np.eye(3), (second @ first).T)


@pytest.mark.parametrize("nodes", [11, pytest.param(150, marks=pytest.mark.integration)])
@pytest.mark.parametrize("rounds", [2, 3])
def test_the_steady_distance_is_that_of_the_products(nodes, rounds):
    schedule = design("one-peer-exponential", nodes) if rounds == 3 else pairs(nx.lollipop_graph(3, nodes - 3), 0.7)
    expected = steady_distance(Schedule.cyclic(products(schedule, rounds)))
    assert steady_distance(schedule, rounds_per_step=rounds) == pytest.approx(
        expected, rel=1e-3 if nodes < 99 else 0.05
    )


@pytest.mark.integration
@pytest.mark.parametrize("name", ["random-matching", "ring"])
def test_random_rounds_have_about_the_distance_of_their_products(name):
    schedule = with_failures(design(name, 12), link_failures=0.3 * (name == "ring"))
    expected = steady_distance(Schedule.cyclic(products(schedule, 3)))
    assert estimate_distance(schedule, rounds_per_step=3).value == pytest.approx(expected, rel=0.12)


@pytest.mark.parametrize(("rounds", "dense_nodes"), [(1, 64), (2, 0), (3, 64), (4, 0)])
@pytest.mark.parametrize("is_fixed", [False, True])
def test_the_gain_limit_is_where_the_products_become_unstable(rounds, dense_nodes, is_fixed, monkeypatch):
    monkeypatch.setattr(drift, "MAX_DENSE_NODES", dense_nodes)
    monkeypatch.setattr("topokit.kinds.caching.RESULT_CACHE", {})
    schedule = design("grid", 12, weights="laplacian") if is_fixed else pairs(nx.lollipop_graph(5, 5), 0.8)
    rule = drift_rule(schedule.rule, "", rounds_per_step=rounds)

    def growth(gain):
        steps = [corrected_step(W, gain)[0] for W in products(schedule, rounds, rule.scaling.scale)]
        return abs(np.linalg.eigvals(reduce(np.matmul, steps[::-1]))).max()

    assert growth(rule.gain()) < 1
    assert growth(0.8 * rule.limit) < 1 < growth(1.25 * rule.limit)


def scaled_for_eigenvalue(rule):
    scaling = stabilising_scaling(rule, TARGET_EIGENVALUE, TARGET_EIGENVALUE)
    return DriftRule(scaling, largest_gain(rule, scaling.scale))


def test_only_large_weights_that_do_not_average_exactly_are_scaled_for_a_larger_gain():
    swaps = pairs(nx.lollipop_graph(5, 5), 0.7).rule
    assert drift_rule(swaps, "").limit > 1.3 * scaled_for_eigenvalue(swaps).limit
    assert drift_rule(swaps, "", scale_weights=False).scaling.scale == 1
    for schedule in (pairs(nx.lollipop_graph(5, 5), 0.5), design("base-2", 17), design("one-peer-exponential", 24)):
        assert drift_rule(schedule.rule, "") == scaled_for_eigenvalue(schedule.rule)


def test_quasi_global_momentum_is_judged_by_the_product():
    ring = design("directed-ring", 10)
    found = [bool(quasi_global_instability_warning(ring.rule, "", rounds_per_step=k)) for k in (1, 20)]
    assert found == [True, False]


def test_the_corrected_distance_solves_its_linear_system():
    ring = design("ring", 12)
    rule = drift_rule(ring.rule, "", rounds_per_step=2)
    A, B = corrected_step(products(ring, 2)[0], rule.gain(), 0.9)
    noise = solve_discrete_lyapunov(A, B @ B.T)[:12, :12].trace() / 11 * (1 - 0.9**2)
    bias = np.square(0.1 * np.linalg.solve(np.eye(24) - A, B)[:12]).sum() / 11
    assert distance_with_drift_correction(StepOperators(ring.rule, 2), rule, None, 0.9) == pytest.approx(
        np.sqrt(noise * bias), rel=0.03
    )


@pytest.mark.parametrize(("score", "winner"), [(0.2, "small weights"), (0.103, "swaps")])
def test_the_distance_as_trained_decides_unless_it_ties(score, winner):
    swaps = Candidate("swaps", {}, True, "", max_degree=1, steady_distance=0.1, score=score)
    small = Candidate("small weights", {}, True, "", max_degree=1, steady_distance=0.2, score=0.1)
    assert TrainingRecommendation(8, (swaps, small), peers_tried=(1,)).enough.name == winner


@pytest.mark.integration
def test_a_design_is_searched_and_measured_for_whole_steps(tmp_path, capsys):
    ranking = recommend(nx.lollipop_graph(4, 6), goal="training", max_degree=1, rounds_per_step=4)
    best = ranking.best
    assert (best.name, best.period % 4, best.settings) == ("learned-rounds", 0, {"correct_drift": True, **SEVERAL})
    assert all(c.score > best.score for c in ranking.candidates[1:] if c.ranked)
    assert analyze(best.schedule).steady_distance == pytest.approx(best.steady_distance)
    best.schedule.save(path := tmp_path / "rounds.json")
    for command in ("analyze", "compare"):
        assert main([command, str(path), "--json"]) == 0
        report = np.ravel(json.loads(capsys.readouterr().out))[0]
        assert report["steady_distance"] == pytest.approx(best.steady_distance)
        assert report["messages_per_step"] == pytest.approx(4 * best.messages_per_round)


@pytest.mark.integration
def test_bytes_and_seconds_count_all_rounds():
    link = {"network": Network.uniform(8, "8Mbit/s"), "message_bytes": "1MB"}  # one second per message
    assert seconds_per_step(design("base-2", 8), **link, step_seconds=0.5, rounds_per_step=4) == pytest.approx(4.5)
    ring, *all_reduces = compare("ring", 8, rounds_per_step=3, **link).rows
    assert (ring["bytes_per_step"], ring["seconds_per_step"]) == pytest.approx((6e6, 6))
    assert min(row["seconds_per_step"] for row in all_reduces) == pytest.approx(1.75)
    best = recommend("base-2", 8, goal="training", step_seconds=0.5, rounds_per_step=4, **link).best
    assert (best.steady_distance, best.settings) == (0, SEVERAL)
    assert best.seconds == pytest.approx(0.5 + 264 / 256)


@pytest.mark.parametrize("function", [analyze, compare, recommend, steady_distance])
def test_other_values_than_a_few_whole_rounds_are_refused(function):
    for rounds in (0, 2.5, True, "4", 1000):
        with pytest.raises(InputError, match="rounds_per_step must be a whole number from 1 to 64"):
            function("ring", 6, rounds_per_step=rounds)


def test_rounds_per_step_is_refused_for_agreement():
    with pytest.raises(InputError, match="only training has steps"):
        recommend(6, rounds_per_step=2)
