"""The spectral gap is one number everywhere, and agrees with its definition in dense NumPy."""

import networkx as nx
import numpy as np
import pytest

import topokit
from topokit import Report, Schedule, design
from topokit.convergence import sustained
from topokit.kinds import Sampled


def product_of(schedule):
    return np.linalg.multi_dot([np.eye(schedule.round(0).nodes), *(W.to_dense() for W in schedule.rounds[::-1])])


def by_definition(schedule):
    n, P = schedule.nodes, product_of(schedule)
    if schedule.period == 1:
        return 1 - np.sort(np.abs(np.linalg.eigvals(P)))[-2]
    state, rounds = np.tile(np.eye(n), (schedule.copies, 1)), 0
    while (error := np.linalg.norm(state[:n] - 1 / n, 2)) > 1e-3:
        state, rounds = P @ state, rounds + schedule.period
    return 1.0 if error < 1e-12 else 1 - error ** (1 / rounds)


def directed(nodes, period):
    random, eye = np.random.default_rng(5), np.eye(nodes)
    rounds = [0.4 * eye + 0.35 * np.roll(eye, 1, 0) + 0.25 * random.permutation(eye) for _ in range(period)]
    return topokit.as_schedule(rounds)


def check_everywhere(schedule, expected):
    report, gap = topokit.analyze(schedule), topokit.spectral_gap(schedule)
    assert gap == pytest.approx(expected, rel=1e-7)
    compared = topokit.compare([schedule], columns=["gap"]).rows[0]["gap_per_round"]
    data = report.to_dict()
    assert [report.spectral_gap, data["gap_per_round"], compared] == pytest.approx([gap] * 3)
    assert dict(report.lines())["spectral gap"].startswith(f"{gap:.4g} ")
    assert data["spectral_gap"] == pytest.approx(gap)
    assert data["slem"] == (pytest.approx(1 - gap) if schedule.period == 1 else None)


@pytest.mark.parametrize(
    "name", ["ring", "grid", "complete", "exponential", "one-peer-exponential", "base-2", "ceca-2p"]
)
def test_the_gap_of_named_topologies_matches_its_definition(name):
    schedule = design(name, 12)
    check_everywhere(schedule, by_definition(schedule))


@pytest.mark.parametrize("period", [1, 3])
@pytest.mark.parametrize("dense_limit", [1000, 10])
def test_products_that_are_not_normal_on_both_sides_of_the_dense_limit(monkeypatch, period, dense_limit):
    monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", dense_limit)
    schedule = directed(50, period)
    check_everywhere(schedule, by_definition(schedule))


@pytest.mark.slow
def test_a_large_period_that_is_not_normal():
    schedule = directed(1010, 4)
    assert topokit.spectral_gap(schedule) == pytest.approx(by_definition(schedule), rel=1e-7)


@pytest.mark.parametrize("nodes", [64, 1024])
def test_de_bruijn_has_the_gap_one_at_every_size(nodes):
    table = topokit.compare("de-bruijn", nodes, columns=["gap"])
    assert (table.rows[0]["gap_per_round"], topokit.spectral_gap("de-bruijn", nodes), table.left_out) == (1, 1, ())


def test_a_gap_that_takes_too_long_is_a_lower_bound_and_says_so(monkeypatch):
    monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", 10)
    monkeypatch.setattr(sustained, "MAX_WORK_PER_PASS", 1)
    schedule = directed(50, 2)
    gap_of_one_period = 1 - np.linalg.norm(product_of(schedule) - 1 / 50, 2) ** 0.5
    with pytest.warns(RuntimeWarning, match="may be larger"):
        assert gap_of_one_period < topokit.spectral_gap(schedule) < by_definition(schedule)
    assert "may be larger" in topokit.compare([schedule], columns=["gap"]).left_out[0]


@pytest.mark.parametrize("dense_limit", [1000, 10])
def test_push_sum_has_the_asymptotic_gap(monkeypatch, dense_limit):
    monkeypatch.setattr("topokit.spectral.periods.DENSE_LIMIT", dense_limit)
    schedule = topokit.design_graph(nx.gnp_random_graph(80, 0.1, seed=1, directed=True), "push-sum")
    check_everywhere(schedule, 1 - np.sort(np.abs(np.linalg.eigvals(product_of(schedule))))[-2])


def test_the_gap_of_random_rounds_follows_from_the_expected_squared_error():
    rounds = directed(8, 2).rounds
    square = sum(W.to_dense().T @ W.to_dense() for W in rounds) / 2
    schedule = Schedule.of(Sampled(rounds, [0.5, 0.5], seed=0))
    check_everywhere(schedule, 1 - np.linalg.norm(square - 1 / 8, 2) ** 0.5)
    assert "per round, in expectation" in str(topokit.analyze(schedule))


def test_a_tiny_gap_has_a_small_relative_error():
    gap = Report.of(design("ring", 50_000).rule).gap_per_round
    assert gap == pytest.approx(4 / 3 * np.sin(np.pi / 50_000) ** 2, rel=1e-10, abs=0)


def test_a_schedule_that_does_not_average_has_no_gap():
    assert topokit.analyze("tree-push-pull", 7).spectral_gap is None
    with pytest.raises(topokit.InputError, match="has no spectral gap"):
        topokit.spectral_gap("tree-push-pull", 7)
