"""The lower bounds never exceed what dense matrices give."""

import numpy as np
import pytest

from topokit import design, worst_case_rounds
from topokit.convergence.lower_bounds import error_stays_above, min_mean_degree


@pytest.mark.parametrize("name", ["generalized-de-bruijn", "inner-outer-exponential", "euclid", "ring"])
def test_the_power_method_bound_is_below_and_close_to_the_norm(name):
    schedule, product = design(name, 30), np.eye(30)
    for steps in range(12):
        norm = np.linalg.norm(product - 1 / 30, 2)
        assert not error_stays_above(schedule.rounds, steps, norm + 1e-12)
        assert norm < 1e-12 or error_stays_above(schedule.rounds, steps, norm / 2)
        product = schedule.round(steps).to_dense() @ product


@pytest.mark.parametrize("name", ["random-matching", "random-groups", "epidemic"])
@pytest.mark.parametrize("peers", [1, 3])
def test_random_rounds_satisfy_the_lower_bound_on_the_degree(name, peers):
    schedule = design(name, 31, peers=peers)
    mean = np.mean([np.count_nonzero(schedule.round(t).to_dense()) / 31 - 1 for t in range(100)])
    assert 0.9 * mean < min_mean_degree(31, schedule.claims.expected_contraction) <= mean + 1e-9


@pytest.mark.slow
def test_rounds_are_counted_if_lanczos_fails_on_early_norms():
    schedule = design("euclid", 10007)
    values = np.random.default_rng(1).standard_normal(schedule.nodes)
    rounds = worst_case_rounds(schedule)
    for step in range(rounds):
        assert values.std() > 1e-3
        values = schedule.round(step) @ values
    assert values.std() < 1e-3


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("period", [1, 3])
def test_the_worst_case_without_a_product_is_that_of_dense_norms(period, seed, monkeypatch):
    monkeypatch.setattr("topokit.convergence.consensus.prefers_dense_product", lambda _: False)
    rng = np.random.default_rng(seed)
    identity = np.eye(60)
    rounds = [0.6 * identity + 0.3 * rng.permutation(identity) + 0.1 * rng.permutation(identity) for _ in range(period)]
    error = identity - 1 / 60
    expected = 0
    while np.linalg.norm(error, 2) > 0.001:
        error = rounds[expected % period] @ error
        expected += 1
    assert worst_case_rounds(rounds) == expected
