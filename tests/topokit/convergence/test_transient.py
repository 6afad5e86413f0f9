"""Effective mixing times against dense products, and transient iterations against the terms of the rate."""

from math import inf, isinf

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy.optimize import brentq

from topokit import design
from topokit.convergence.transient import effective_mixing_time, transient_iterations
from topokit.errors import InputError
from topokit.matrix import MixingMatrix

from support.oracles.fraction_products import dense_norm


def dense_time(rounds):
    return len(rounds) / (1 - dense_norm(rounds) ** 2)


@pytest.mark.parametrize("name", ["ring", "torus", "star", "exponential", "one-peer-exponential", "grid", "path"])
@pytest.mark.parametrize("nodes", [6, 16])
def test_mixing_times_of_periods_match_dense_products(name, nodes):
    schedule = design(name, nodes)
    expected = dense_time(schedule.rounds)
    for source in (schedule, schedule.rule):
        found = effective_mixing_time(source)
        assert found.value == pytest.approx(expected, rel=1e-8)
        assert found.value == found.period / found.p
        assert found.period == schedule.period
    if schedule.period == 1:
        assert effective_mixing_time(schedule.rounds[0]) == effective_mixing_time(schedule.rule)


@pytest.mark.parametrize(
    ("name", "nodes", "value", "period", "method"),
    [
        ("base-2", 25, 9, 9, "exact averaging"),
        ("complete", 7, 1, 1, "exact averaging"),
        ("od-equidyn", 64, 1.97, 1, "expected contraction"),
        ("random-matching", 8, 1.75, 1, "expected contraction"),
        ("de-bruijn", 8, 4, 4, "norm of 4 periods"),  # one round contracts nothing
    ],
)
def test_mixing_times_match_known_values(name, nodes, value, period, method):
    schedule = design(name, nodes)
    for found in map(effective_mixing_time, (schedule, schedule.rule)):
        assert (found.value, found.period, found.method) == (pytest.approx(value, rel=2e-3), period, method)


def test_mixing_time_is_infinite_without_contraction():
    swap = MixingMatrix.from_matrix(np.roll(np.eye(4), 1, axis=1))
    found = effective_mixing_time(swap)
    assert isinf(found.value)
    assert (found.p, found.method) == (0, "no contraction in 64 periods")


@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        (design("ceca-2p", 6), "one state per node, not 2 states"),
        (design("ring", 5, weights="push-sum"), "not column-stochastic rounds"),
        (design("teleportation", 6, active=(2,)), "a teleportation schedule has no effective mixing time"),
        (np.eye(3), "needs a schedule, got ndarray"),
    ],
)
def test_mixing_time_is_refused_for_schedules_of_other_algorithms(schedule, message):
    with pytest.raises(InputError, match=message):
        effective_mixing_time(schedule)


def terms(T, nodes, h, L, r0, sigma, zeta):
    """The three terms of the rate of DSGD, after T iterations."""
    return (
        np.sqrt(L * r0 * sigma**2 / (nodes * T)),
        ((L * r0) ** 2 * (sigma**2 * h + zeta**2 * h**2) / T**2) ** (1 / 3),
        L * r0 * h / T,
    )


positive = st.floats(0.05, 20)


@given(st.integers(1, 500), st.floats(1, 1e4), positive, positive, positive, st.sampled_from([0.0, 0.02, 1.0, 9.0]))
def test_the_speed_up_term_dominates_after_the_transient_iterations(nodes, h, L, r0, sigma, zeta):
    found = transient_iterations(nodes, h, smoothness=L, initial_gap=r0, noise=sigma, heterogeneity=zeta)

    def lead(log_T, together):
        first, second, third = terms(np.exp(log_T), nodes, h, L, r0, sigma, zeta)
        others = second + third if together else max(second, third)
        return np.log(first) - np.log(others)

    alone, both = (np.exp(brentq(lead, -80, 250, args=(together,))) for together in (False, True))
    assert found.non_iid * (1 - 1e-6) <= alone <= 4 * found.non_iid * (1 + 1e-6)
    # With the second term half as large as the first, both together are no larger.
    assert alone <= both <= 64 * 4 * found.non_iid * (1 + 1e-6)
    if zeta == 0:
        assert found.iid == found.non_iid == pytest.approx(alone, rel=1e-6)


@pytest.mark.parametrize(("name", "iid", "non_iid"), [("ring", 7, 11), ("torus", 5, 7), ("star", 5, 7)])
def test_orders_of_growth(name, iid, non_iid):
    """The exponents of n of the literature's table, from n = 400 to n = 900."""
    small, large = (transient_iterations(n, effective_mixing_time(design(name, n)).value) for n in (400, 900))
    span = np.log(900 / 400)
    assert np.log(large.iid / small.iid) / span == pytest.approx(iid, abs=0.06)
    assert np.log(large.non_iid / small.non_iid) / span == pytest.approx(non_iid, abs=0.12)


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ((0, 2.0), {}, "number of nodes"),
        ((4, 0.5), {}, "at least 1, got 0.5"),
        ((4, 2.0), {"noise": 0.0}, "noise must be a positive number"),
        ((4, 2.0), {"initial_gap": inf}, "initial_gap"),
        ((4, 2.0), {"heterogeneity": -0.1}, "heterogeneity must be a nonnegative number"),
    ],
)
def test_invalid_arguments_are_refused(arguments, options, message):
    with pytest.raises(InputError, match=message):
        transient_iterations(*arguments, **options)
