"""When the nodes of asynchronous gossip average, and with whom. All time is simulated."""

from itertools import chain, pairwise

import networkx as nx
import numpy as np
import pytest

from topokit import design
from topokit_trainer.common.averaging.acid import acid_dynamics_of, mixing_interval
from topokit_trainer.common.averaging.pairing import MAX_CREDIT_LAG, MAX_IDLE_BACKOFFS, PairingPolicy

from support.oracles.paired_events import CURVATURES, PoissonPolicy, averagings_by_edge, events_of, steady_losses

HUBS = nx.barabasi_albert_graph(12, 2, seed=0)


def policy_of(*rates, **options):
    return PairingPolicy(dict(enumerate(rates)), np.random.default_rng(0), **options)


def spend(policy, reachable=range(9)):
    """Return the partners of all averagings that are due, if every reachable neighbour accepts."""
    partners = []
    while policy.wants_to_ask and (partner := policy.choose_partner(reachable)) is not None:
        policy.record_averaging(partner, asked=True)
        partners.append(partner)
    return partners


def partners_by_step(policy, steps, reachable=range(9)):
    partners = []
    for _ in range(steps):
        policy.count_step()
        partners.append(spend(policy, reachable))
    return partners


@pytest.mark.parametrize("rate", [0.1, 0.5, 1, 2.5, 10])
def test_a_node_stays_within_two_averagings_of_its_rate(rate):
    counts = [len(partners) for partners in partners_by_step(policy_of(rate / 2, rate / 2), 200)]
    assert np.abs(np.cumsum(counts) - rate * np.arange(1, 201)).max() < 2


def test_on_a_ring_partners_mostly_alternate():
    partners = chain.from_iterable(partners_by_step(policy_of(0.5, 0.5), 1000))
    assert 0.8 < np.mean([one != other for one, other in pairwise(partners)]) < 0.95


def test_a_node_keeps_the_rate_of_its_other_edges_without_a_dead_neighbour():
    policy = policy_of(0.5, 0.5)
    assert 100 <= sum(map(len, partners_by_step(policy, 200, reachable={1}))) <= 103
    assert 1 <= len(spend(policy)) <= 5, "and makes up for only a few averagings when the neighbour is back"


def test_a_node_without_steps_earns_each_step_of_the_others_once():
    policy = policy_of(0.5, 0.5)
    averagings = 0
    for clock in [*range(51), 50, 50, 3]:
        policy.follow(clock)
        averagings += len(spend(policy))
    assert averagings == pytest.approx(50 - MAX_CREDIT_LAG, abs=1)


def test_a_restarted_node_does_not_make_up_for_the_whole_run():
    policy = policy_of(0.5, 0.5)
    policy.follow(10**6)
    assert len(spend(policy)) in (4, 5)


def test_a_slow_node_sets_the_pace_soon_after_the_fast_one_stops():
    fast, slow = policy_of(1.0), policy_of(1.0)
    partners_by_step(fast, 1000)
    slow.follow(fast.clock)
    partners_by_step(slow, 12)
    fast.follow(slow.clock)
    assert fast.wants_to_ask


@pytest.mark.parametrize("busy", [False, True])
def test_without_steps_a_node_stops_asking_unless_a_neighbour_is_busy(busy):
    policy = policy_of(1.0)
    policy.count_step()
    for _ in range(MAX_IDLE_BACKOFFS):
        assert policy.choose_partner({0}) == 0
        policy.record_refusal(0, busy=busy)
        assert policy.choose_partner({0}) is None
        assert 0 < policy.back_off() < 0.1
    assert policy.wants_to_ask == busy
    policy.count_step()
    assert policy.wants_to_ask


@pytest.mark.parametrize(
    ("exchange_steps", "other", "waits"),
    [(10, "busy", True), (10, "paused", False), (10, "dead", False), (1, "busy", False)],
)
def test_on_a_slow_link_a_node_waits_for_a_busy_neighbour_instead_of_repeating(exchange_steps, other, waits):
    policy = policy_of(0.5, 0.5)
    for _ in range(2):
        for _ in range(exchange_steps):
            policy.count_step()
        policy.record_averaging(0, asked=True)
    if other != "dead":
        policy.record_refusal(1, busy=other == "busy")
    policy.back_off()
    policy.count_step()
    assert policy.choose_partner({0}) == (None if waits else 0)
    assert (policy.accepts(0), policy.accepts(1)) == (not waits, True)
    partners_by_step(policy, exchange_steps, reachable=())
    assert policy.accepts(0), "a hub may be busy all the time"


def test_with_a_high_latency_a_node_is_free_for_longer_than_it_asks():
    policy = policy_of(0.5, 0.5)
    pauses = []
    for _ in range(200):
        policy.record_refusal(0, seconds=0.2)
        policy.record_refusal(1, seconds=0.2)
        pauses.append(policy.back_off())
    assert 0.4 < np.mean(pauses) < 1.0


def test_ad_psgd_draws_one_independent_partner_for_each_of_its_own_steps():
    policy = policy_of(3.0, 1.0, ad_psgd=True)
    policy.follow(100)
    for _ in range(10):
        assert policy.accepts(0)
        policy.record_averaging(0, asked=False)
    partners = [partner for [partner] in partners_by_step(policy, 2000)]
    assert np.mean(partners) == pytest.approx(1 / 4, abs=0.03)
    assert np.mean([one != other for one, other in pairwise(partners)]) == pytest.approx(3 / 8, abs=0.04)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [{}, {"rate": 0.25}, {"graph": "star"}, {"graph": "complete"}, {"graph": HUBS, "rates": "optimal"}],
    ids=["ring", "rare", "star", "complete", "optimal"],
)
@pytest.mark.parametrize(
    "timing",
    [{"spread": 0.5}, {"speeds": {0: 0.25, 1: 0.25, 4: 0, 5: 0, 6: 0}}],
    ids=["irregular steps", "slow and evaluating neighbours"],
)
def test_each_edge_gets_its_rate(options, timing):
    schedule = design("pairwise", 12, **options)
    achieved, expected = averagings_by_edge(schedule, events_of(schedule, 500, **timing))
    assert (achieved >= np.floor(0.9 * expected)).all()
    assert (achieved <= np.ceil(1.1 * expected)).all()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("nodes", "rate", "spread"),
    [(16, 1, 0.01), *(pytest.param(64, rate, 0.1, marks=pytest.mark.slow) for rate in (0.25, 0.5, 1, 2, 4))],
)
def test_small_learning_rates_gain_over_poisson_credits_and_large_ones_still_converge(nodes, rate, spread):
    schedule = design("pairwise", nodes, rate=rate)
    events = events_of(schedule, 300, spread=spread)
    baseline = events_of(schedule, 300, spread=spread, policy=PoissonPolicy)
    for acid, max_curvature in ((False, 1.6), (True, 0.8)):
        dynamics = acid_dynamics_of(schedule, acid)
        losses = steady_losses(nodes, events, dynamics, mixing_interval(rate))
        ratios = losses / steady_losses(nodes, baseline, dynamics, 1 / rate)
        assert ratios[0] < 0.9
        assert ratios[max_curvature >= CURVATURES].max() < 2
