"""When the nodes of asynchronous gossip average, and with whom. All time is simulated."""

from itertools import pairwise

import networkx as nx
import numpy as np
import pytest

from topokit import design
from topokit_trainer.common.averaging.acid import acid_dynamics_of, mixing_interval
from topokit_trainer.common.averaging.pairing import MAX_CREDIT_LAG, MAX_IDLE_BACKOFFS, PairingPolicy

from support.oracles.paired_events import CURVATURES, PoissonPolicy, achieved_shares, events_of, steady_losses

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


def test_on_a_ring_each_step_has_one_averaging_and_partners_mostly_alternate():
    partners = [partner for [partner] in partners_by_step(policy_of(0.5, 0.5), 1000)]
    assert 0.75 < np.mean([one != other for one, other in pairwise(partners)]) < 0.9


def test_a_node_keeps_the_rate_of_its_other_edges_without_a_dead_neighbour():
    policy = policy_of(0.5, 0.5)
    assert 100 <= sum(map(len, partners_by_step(policy, 200, reachable={1}))) <= 103
    assert 1 <= len(spend(policy)) <= 4, "and makes up for only a few averagings when the neighbour is back"


def test_a_node_without_steps_earns_each_step_of_the_others_once():
    policy = policy_of(0.5, 0.5)
    averagings = 0
    for clock in [*range(51), 50, 50, 3]:
        policy.follow(clock)
        averagings += len(spend(policy))
    assert averagings == 50 - MAX_CREDIT_LAG


def test_a_restarted_node_does_not_make_up_for_the_whole_run():
    policy = policy_of(0.5, 0.5)
    policy.follow(10**6)
    assert len(spend(policy)) == 4


def test_a_slow_node_sets_the_pace_soon_after_the_fast_one_stops():
    fast, slow = policy_of(1.0), policy_of(1.0)
    partners_by_step(fast, 1000)
    slow.follow(fast.clock)
    partners_by_step(slow, 11)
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
    shares = achieved_shares(schedule, events_of(schedule, 500, **timing))
    assert 0.8 < shares.min() <= shares.max() < 1.1


@pytest.mark.integration
@pytest.mark.parametrize(
    ("nodes", "rate"), [(16, 1), *(pytest.param(64, rate, marks=pytest.mark.slow) for rate in (0.25, 0.5, 1, 2, 4))]
)
def test_small_learning_rates_gain_over_poisson_credits_and_large_ones_still_converge(nodes, rate):
    schedule = design("pairwise", nodes, rate=rate)
    events = events_of(schedule, 300)
    baseline = events_of(schedule, 300, policy=PoissonPolicy)
    for acid, max_curvature in ((False, 1.6), (True, 0.8)):
        dynamics = acid_dynamics_of(schedule, acid)
        losses = steady_losses(nodes, events, dynamics, mixing_interval(rate))
        ratios = losses / steady_losses(nodes, baseline, dynamics, 1 / rate)
        assert ratios[0] < 0.9
        assert ratios[max_curvature >= CURVATURES].max() < 2
