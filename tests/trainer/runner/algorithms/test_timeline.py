"""The events of the timed clock, against the rates that the speeds and the network allow."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from topokit import design
from topokit.network import Network, Site
from topokit_trainer.runner.algorithms.pairwise.timeline import (
    AveragingEnd,
    AveragingStart,
    GradientEnd,
    LinkTimes,
    Timeline,
)


def simulate(seconds, network=None, graph="ring", steps=200, size=1e6, **how):
    """Return the events, the gradients of each node, the averagings of each edge, and the seconds."""
    rule = design("pairwise", len(seconds), graph=graph).rule
    timeline = Timeline(rule, np.array(seconds), LinkTimes(network, rule.edges, size), seed=0, **how)
    events = timeline.advance(steps * len(seconds))
    gradients = np.bincount([event.node for event in events if isinstance(event, GradientEnd)])
    edges = Counter(tuple(sorted(event)) for event in events if isinstance(event, AveragingEnd))
    return events, gradients, edges, timeline.now


@pytest.mark.parametrize("step", [0.1, 3600])
def test_slow_nodes_take_fewer_steps_but_average_as_often(step):
    seconds = step * np.array([4, 4, 1, 1, 1, 1])
    _, gradients, edges, now = simulate(seconds)
    assert gradients == pytest.approx(now / seconds, rel=0.04)
    assert list(edges.values()) == pytest.approx([now / step / 2] * 6, rel=0.15)


def test_ad_psgd_averages_once_for_each_gradient():
    _, gradients, edges, _ = simulate([0.4, 0.1, 0.1, 0.1], ad_psgd=True)
    assert edges.total() == pytest.approx(gradients.sum(), abs=4)


def test_a_node_averages_with_one_partner_at_a_time_and_keeps_computing():
    events, gradients, edges, _ = simulate([0.1] * 5, Network.uniform(5, "5MB/s", "1ms"), "complete", steps=50)
    assert gradients.tolist() == simulate([0.1] * 5, steps=50)[1].tolist()
    assert edges.total() > 20
    busy = set()
    for event in events:
        if isinstance(event, AveragingStart):
            assert busy.isdisjoint(event)
            busy.update(event)
        elif isinstance(event, AveragingEnd):
            busy.difference_update(event)


@pytest.mark.parametrize(("duplex", "seconds"), [("full", 0.5), ("half", 1.0)])
def test_the_hub_of_a_star_limits_the_rate(duplex, seconds):
    _, _, edges, now = simulate([0.1] * 4, Network.uniform(4, "2MB/s", duplex=duplex), "star")
    assert 0.85 < edges.total() * seconds / now <= 1


def test_pairs_share_an_uplink():
    network = replace(Network.uniform(4, "1GB/s"), sites=(Site("even", (0, 2), 2e6, 2e6),))
    _, _, edges, now = simulate([0.1] * 4, network)
    assert 0.9 < edges.total() * 0.5 / now <= 1


def test_a_slow_network_does_not_split_a_ring():
    _, _, edges, _ = simulate([0.1] * 4, Network.uniform(4, "20Mbit/s"))
    assert len(edges) == 4
    assert min(edges.values()) > max(edges.values()) / 3


def test_requests_on_long_links_do_not_keep_colliding():
    _, gradients, edges, _ = simulate([0.5] * 8, Network.uniform(8, "1Gbit/s", "50ms"), steps=50, size=8)
    assert 2 * edges.total() / gradients.sum() > 0.5


def test_a_small_exchange_takes_three_round_trips():
    times = LinkTimes(Network.uniform(2, "1GB/s", "50ms"), np.array([[0, 1]]), size=8)
    assert times.reserve_exchange(1, 0, now=times.request_seconds(1, 0)) == pytest.approx(0.3)
