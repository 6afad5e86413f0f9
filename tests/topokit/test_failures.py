"""Failing links and nodes, against the specification, an enumeration of all outcomes, and Monte Carlo."""

import json
from itertools import combinations, islice, product

import numpy as np
import pytest

import topokit
from topokit import InputError, Schedule, ScheduleError, analyze, design, with_failures
from topokit.analysis.sentences import answer
from topokit.convergence import failures
from topokit.convergence.failing_round import FailingRound
from topokit.convergence.failures import convergence_under_failures, expected_errors

PUSH = np.array([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]])


def thinned(W, works, *, push_sum=False):
    """Return W without the links that do not work; `works` may have leading axes."""
    left = W * works * (1 - np.eye(len(W)))
    return left + np.eye(len(W)) * (1 - left.sum(axis=-2 if push_sum else -1, keepdims=True))


def monte_carlo(base, p, q, rounds, runs):
    """Return each run's squared error and drift after the rounds, averaged over the initial values."""
    n, random = base.nodes, np.random.default_rng(0)
    P = np.eye(n)
    for t in range(rounds):
        links, up = np.triu(random.random((runs, n, n)) >= p, 1), random.random((runs, n, 1)) >= q
        works = (links | links.swapaxes(1, 2)) & up & up.swapaxes(1, 2)
        P = thinned(base.round(t).to_dense(), works, push_sum=base.mixing == "column-stochastic") @ P
    P = P / P.sum(axis=2, keepdims=True) - 1 / n
    return n / (n - 1) * np.array([P.var(axis=1).sum(axis=1), (P.mean(axis=1) ** 2).sum(axis=1)])


@pytest.mark.parametrize("what", ["torus", "one-peer-exponential", "random-matching", PUSH])
def test_rounds_follow_the_specification(what):
    base = topokit.as_schedule(what, None if what is PUSH else 9)
    failing = with_failures(base, link_failures=0.25, node_failures=0.125, seed=7)
    for t in range(6):
        W = base.round(t).to_dense()
        words = iter(np.random.Philox(key=[7, t], counter=[0, 1, 0, 0]).random_raw(50).tolist())
        up = [next(words) >= 2**61 for _ in W]
        works = np.zeros_like(W)
        for u, v in combinations(range(len(W)), 2):
            if W[u, v] or W[v, u]:
                works[u, v] = works[v, u] = next(words) >= 2**62 and up[u] and up[v]
        assert failing.round(t).to_dense() == pytest.approx(thinned(W, works, push_sum=what is PUSH))


@pytest.mark.parametrize(("p", "q"), [(0.3, 0), (0, 0.2), (0.3, 0.2)])
def test_second_moments_equal_the_sum_over_all_outcomes(p, q):
    W = np.array([[0.5, 0.7, 0, -0.2], [0.1, 0.6, 0.3, 0], [0, 0, 0.6, 0.4], [0.5, 0, 0.25, 0.25]])
    X = np.cov(np.random.default_rng(0).standard_normal((4, 6)))
    forward, backward = np.zeros((2, 4, 4))
    for outcome in product([0, 1], repeat=8):
        chance = np.abs(np.array(outcome) - np.repeat([q, p], 4)).prod()
        links = np.roll(np.diag(outcome[4:]), 1, axis=1)
        V = thinned(W, (links + links.T) * np.outer(outcome[:4], outcome[:4]))
        forward += chance * V @ X @ V.T
        backward += chance * V.T @ X @ V
    rule = with_failures(Schedule.cyclic([W], mixing="row-stochastic"), link_failures=p, node_failures=q).rule
    assert FailingRound(rule, 0).forward(X) == pytest.approx(forward)
    assert FailingRound(rule, 0).backward(X) == pytest.approx(backward)


@pytest.mark.parametrize("name", ["ring", "base-2", "one-peer-exponential"])
def test_error_and_drift_agree_with_monte_carlo(name):
    base = design(name, 6)
    *_, exact = islice(expected_errors(with_failures(base, link_failures=0.2, node_failures=0.1).rule), 7)
    runs = monte_carlo(base, 0.2, 0.1, rounds=7, runs=4000)
    assert (np.abs(runs.mean(axis=1) - exact) <= 4 * runs.std(axis=1) / 4000**0.5 + 1e-12).all()


def test_the_ranking_of_25_nodes_changes_with_the_failures():
    table = topokit.compare(["euclid", "base-2", "one-peer-exponential"], 25, link_failures=[0, 0.1, 0.3])
    assert [row.report.simulated_rounds for row in table.compared] == [7, 21, 35, 9, 33, 56, 19, 20, 29]
    assert [row["expected_rounds"] for row in table.rows[2::3]] == [40, 68, 32]
    assert [row["drift"] > 0 for row in table.rows] == [False] * 7 + [True] * 2


def test_two_nodes_keep_their_error_with_the_probability_of_a_failure():
    report = analyze(with_failures("complete", 2, link_failures=0.25))
    assert (report.failures.rounds, report.failures.without_failures, report.messages_to_shrink) == (10, 1, 10)
    assert report.gap_per_round == pytest.approx(0.5)


@pytest.mark.parametrize("name", ["ring", "one-peer-exponential"])
def test_rare_failures_do_not_change_the_gap(name):
    base = design(name, 6)
    assert with_failures(base) is base
    assert topokit.spectral_gap(with_failures(base, link_failures=1e-12)) == pytest.approx(topokit.spectral_gap(base))


def test_a_long_period_does_not_underflow():
    long = Schedule.cyclic([np.full((2, 2), 0.5)] * 200)
    assert topokit.spectral_gap(with_failures(long, link_failures=0.01)) == pytest.approx(0.9)


def test_negative_weights_can_diverge():
    # Without failures, the rounds multiply the difference of the two nodes by -9 and by 0.
    base = Schedule.cyclic([np.array([[-4.0, 5], [5, -4]]), np.full((2, 2), 0.5)])
    report = analyze(with_failures(base, link_failures=0.1))
    assert (report.failures.diverges, report.failures.rounds, report.gap_per_round) == (True, None, None)


def test_a_schedule_that_diverges_slowly_has_no_steady_distance():
    # The link with the negative weight always works, and the links that make up for it mostly fail.
    weights = np.array([[0.52, -0.02, 0.5], [-0.02, 0.52, 0.5], [0.5, 0.5, 0]])
    losses = np.array([[0, 0, 0.99], [0, 0, 0.99], [0.99, 0.99, 0]])
    failing = with_failures(weights, link_failures=losses)
    assert 0 < topokit.skew.steady_distance(failing) < np.inf  # the memory hides the growth
    report = analyze(failing, goal="training")
    assert report.failures.diverges
    assert report.steady_distance is None
    assert "diverges" in str(report).splitlines()[0]
    table = topokit.compare([weights], link_failures=losses, goal="training")
    assert table.rows[0]["steady_distance"] is None
    assert any("diverges" in note for note in table.left_out)
    with pytest.raises(InputError, match="diverge"):
        topokit.steady_distance(failing)


@pytest.mark.parametrize("name", ["ring", "base-2", "one-peer-exponential"])
def test_the_worst_case_equals_that_of_all_outcomes(name):
    base = design(name, 5)
    moments = []  # E[W (x) W] of each round
    for W in map(np.asarray, base.rounds):
        u, v = np.nonzero(np.triu(W + W.T, 1))
        moments.append(0)
        for outcome in product([0, 1], repeat=len(u)):
            works = np.zeros((5, 5))
            works[u, v] = works[v, u] = outcome
            moments[-1] += np.abs(np.array(outcome) - 0.2).prod() * np.kron(thinned(W, works), thinned(W, works))
    whole = np.eye(25)
    rounds = 0
    while np.linalg.norm(((np.eye(5) - 0.2).ravel() @ whole).reshape(5, 5), 2) > 1e-6:
        whole = moments[rounds % base.period] @ whole
        rounds += 1
    report = analyze(with_failures(base, link_failures=0.2))
    assert f"needs {rounds} rounds instead of {analyze(base).worst_case_rounds} " in answer(report)


@pytest.mark.integration
@pytest.mark.parametrize(("name", "nodes"), [("ring", 40), ("directed-ring", 24)])
def test_an_extrapolation_agrees_with_the_exact_result(name, nodes, monkeypatch):
    exact = analyze(with_failures(name, nodes, link_failures=0.2, node_failures=0.05))
    monkeypatch.setattr(failures, "max_exactly_computed_rounds", lambda _: 150)
    found = analyze(with_failures(name, nodes, link_failures=0.2, node_failures=0.05))
    assert (exact.failures.method, found.failures.method) == ("exact", "extrapolated")
    assert abs(found.failures.rounds - exact.failures.rounds) <= 2 * found.failures.margin
    assert found.failures.worst_case == pytest.approx(exact.failures.worst_case, rel=0.005)
    assert found.gap_per_round == pytest.approx(exact.gap_per_round, rel=0.005)


@pytest.mark.integration
def test_a_long_ring_has_the_gap_of_its_expected_round():
    report = analyze(with_failures("ring", 256, link_failures=0.1))
    assert report.gap_per_round == pytest.approx(0.9 * (2 - 2 * np.cos(2 * np.pi / 256)) / 3, rel=0.01)
    assert report.failures.worst_case == pytest.approx(report.failures.worst_case_without_failures / 0.9, rel=0.01)


def test_a_slow_schedule_without_a_steady_rate_gets_a_lower_bound(monkeypatch):
    monkeypatch.setattr("topokit.convergence.failing_products.MAX_EXTRAPOLATION_CHANGE", 0)
    monkeypatch.setattr(failures, "MAX_WORK", 1e7)
    table = topokit.compare("ring", 25, link_failures=0.1)
    assert table.rows[0]["expected_rounds"] is None
    assert "needs over " in table.left_out[0]


@pytest.mark.parametrize(
    ("name", "nodes"), [("one-peer-exponential", 100), pytest.param("base-2", 25, marks=pytest.mark.slow)]
)
def test_the_simulation_agrees_with_the_exact_result(name, nodes, monkeypatch):
    rule = with_failures(name, nodes, link_failures=0.1).rule
    exact = convergence_under_failures(rule)
    monkeypatch.setattr(failures, "MAX_WORK", 0)
    simulated = convergence_under_failures(rule)
    assert (exact.method, simulated.method) == ("exact", "simulated")
    assert abs(simulated.rounds - exact.rounds) <= simulated.margin <= 3
    assert simulated.drift == pytest.approx(exact.drift, rel=0.15)


def test_a_simulation_that_misses_rare_failures_has_a_wide_margin():
    base = Schedule.cyclic([np.full((2, 2), 0.5)], mixing="column-stochastic")
    found = convergence_under_failures(with_failures(base, link_failures=1e-4).rule)
    assert found.method == "simulated"
    assert abs(found.rounds - 2) <= found.margin


def test_random_matchings_follow_their_closed_form():
    found = convergence_under_failures(with_failures("random-matching", 100, link_failures=0.3).rule)
    assert abs(found.rounds - np.log(1e-6) / np.log(1 - 0.7 * 50 / 99)) <= found.margin


@pytest.mark.slow
def test_push_sum_agrees_with_monte_carlo():
    base = topokit.as_schedule(PUSH)
    found = convergence_under_failures(with_failures(base, link_failures=0.2).rule)
    before, _ = monte_carlo(base, 0.2, 0, found.rounds - found.margin - 1, 50_000).mean(axis=1)
    after, drift = monte_carlo(base, 0.2, 0, found.rounds + found.margin, 50_000).mean(axis=1)
    assert before > 1e-6 > max(after, drift)
    assert found.drift == 0


@pytest.mark.parametrize(
    ("name", "words"),
    [("tree-packing", "trees"), ("teleportation:active=2", "TELEPORT"), ("ceca-2p", "two cop"), ("pairwise", "pairs")],
)
def test_schedules_without_plain_rounds_are_refused(name, words):
    with pytest.raises(InputError, match=f"failures cannot be added to .*{words}"):
        with_failures(name, 4, node_failures=0.1)


@pytest.mark.parametrize("p", [1, 10, -0.1, float("nan"), "0.1", [0.1]])
def test_other_values_than_probabilities_are_refused(p):
    with pytest.raises(InputError, match="at least 0 and below 1"):
        with_failures("ring", 4, link_failures=p)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"nodes": 3}, "base: nodes is 3; expected 2"),
        ({"kind": "failures"}, 'base: kind is "failures"'),
        ({"rounds": [{"target": [0, 1], "source": [1, 0], "weight": [1, 2]}]}, "sums to 2"),
    ],
)
def test_the_base_schedule_in_a_file_is_validated(change, words):
    content = with_failures("complete", 2, link_failures=0.1).content()
    content["base"] |= change
    with pytest.raises(ScheduleError, match=words):
        Schedule.loads(json.dumps(content))


def test_a_rough_simulation_agrees_with_the_exact_result_within_its_margin(monkeypatch):
    rule = with_failures("one-peer-exponential", 12, link_failures=0.2).rule
    exact = convergence_under_failures(rule)
    monkeypatch.setattr("topokit.convergence.failures.max_exactly_computed_rounds", lambda _: 0)
    rough = convergence_under_failures(rule, rough=True)
    assert (exact.method, rough.method) == ("exact", "simulated")
    assert abs(rough.rounds - exact.rounds) <= rough.margin <= exact.rounds / 5
    assert rough.drift == pytest.approx(exact.drift, rel=0.25)
