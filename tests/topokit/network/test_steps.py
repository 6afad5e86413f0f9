"""The seconds of a step: against the cycles of a graph, and against a simulation of one message after another."""

import math
from dataclasses import replace
from itertools import pairwise, permutations

import networkx as nx
import numpy as np
import pytest

from topokit import as_schedule, design, recommend
from topokit.errors import InputError, LinkError
from topokit.learned import Limits, learn_on_network
from topokit.network import Link, Network, round_seconds, seconds_per_step

pytestmark = pytest.mark.integration

N, CARD, SIZE, COMPUTE = 6, 2e6, 1e4, 0.03
RNG = np.random.default_rng(0)
LATENCY, RATE = RNG.uniform(0.001, 0.1, (N, N)), RNG.uniform(5e5, 2e6, (N, N))  # [sender, receiver]
LINKS = tuple(Link(i, j, float(RATE[i, j]), float(LATENCY[i, j])) for i, j in permutations(range(N), 2))
FAR = Network(Network.uniform(N, CARD).hosts, LINKS, window=math.inf)


def delays(W):
    """Return the seconds of each message, as Marfoq et al. define them."""
    sent = [(j, i) for i, j in np.argwhere(W.to_dense()).tolist() if i != j]
    senders, receivers = zip(*sent, strict=True)
    share = {(j, i): CARD / max(senders.count(j), receivers.count(i)) for j, i in sent}
    return {pair: LATENCY[pair] + SIZE / min(RATE[pair], share[pair]) for pair in sent}


def simulated(schedule, overlap, ahead, steps=1200):
    """Let node i ask `ahead[i]` rounds early, or let senders wait for no request if that is None."""
    rounds, clocks, ends = [delays(W) for W in schedule.rounds], [0.0] * N, []
    begun = []
    for t in range(steps):
        posted = [clock + (0 if overlap else COMPUTE) for clock in clocks]
        begun.append(posted)
        clocks = [clock + COMPUTE for clock in clocks]
        for (j, i), delay in rounds[t % len(rounds)].items():
            leaves = max(posted[j], begun[max(t - ahead[i], 0)][i] + LATENCY[i, j]) if ahead else posted[j]
            clocks[j], clocks[i] = max(clocks[j], leaves), max(clocks[i], leaves + delay)
        ends.append(max(clocks))
    return (ends[-1] - ends[steps // 2 - 1]) / (steps // 2)


@pytest.mark.parametrize("name", ["directed-ring", "star", "exponential", "complete"])
def test_the_published_rule_gives_the_maximum_cycle_mean(name):
    schedule = design(name, N)
    delay = delays(schedule.round(0))
    means = [np.mean([delay[e] for e in pairwise([*c, c[0]])]) for c in nx.simple_cycles(nx.DiGraph(list(delay)))]
    found = seconds_per_step(schedule, FAR, SIZE, COMPUTE, waiting="published")
    assert found == pytest.approx(COMPUTE + max(means), rel=0.005)


@pytest.mark.parametrize(("waiting", "ahead"), [("mixer", [0] * N), ("mixer", [4] * N), ("published", None)])
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("name", ["directed-ring", "path", "base-2", "one-peer-exponential"])
def test_the_rules_agree_with_a_simulation(name, overlap, waiting, ahead, monkeypatch):
    monkeypatch.setattr("topokit.network.steps.EARLY_TRIPS", (1000, 1000))
    schedule = design(name, N)
    found = seconds_per_step(schedule, FAR, SIZE, COMPUTE, overlap=overlap, waiting=waiting, early=ahead != [0] * N)
    assert found == pytest.approx(simulated(schedule, overlap, ahead), rel=0.005)


@pytest.mark.parametrize(
    ("name", "models", "ahead"),
    [
        ("directed-ring", 0.9, [0] * N),
        ("directed-ring", 1, [1] * N),
        ("directed-ring", 2.5, [2] * N),
        ("path", 1, [1, 0, 0, 0, 0, 1]),
    ],
)
def test_a_node_asks_for_as_many_rounds_as_fit_its_buffers(name, models, ahead, monkeypatch):
    monkeypatch.setattr("topokit.network.steps.EARLY_TRIPS", (1000, 1000))
    monkeypatch.setattr("topokit.network.steps.EARLY_REQUEST_MAX_BYTES", models * SIZE)
    found = seconds_per_step(design(name, N), FAR, SIZE, COMPUTE)
    assert found == pytest.approx(simulated(design(name, N), False, ahead), rel=0.005)


@pytest.mark.parametrize("name", ["ring", "base-2", "teleportation:active=2"])
def test_without_latency_equal_nodes_take_the_time_of_a_round(name):
    network = replace(Network.uniform(8, "1Gbit/s", duplex="half"), fabric=3e8, overhead=0.01)
    schedule = as_schedule(name, 8)
    expected = 2 + round_seconds(schedule, network, "100MB").seconds
    found = seconds_per_step(schedule, network, "100MB", 2)
    assert found == pytest.approx(expected) if schedule.period else 2 < found <= expected


@pytest.mark.parametrize(("pause", "waiting", "trips"), [(0.1, "mixer", 0), (9, "mixer", 3), (9, "warm", 0)])
def test_only_an_idle_connection_starts_slowly(pause, waiting, trips):
    """TCP delivers 10, 30, 70 and 150 segments of 1,448 bytes in one to four flights."""
    found = seconds_per_step(
        design("complete", 2), Network.uniform(2, 1e9, 0.05), 2e5, pause, waiting=waiting, early=False
    )
    assert found == pytest.approx(pause + 0.1 * (1 + trips), abs=0.01)


@pytest.mark.parametrize(
    ("name", "transfer", "latencies"),
    [("directed-ring", 0.49, 1), ("directed-ring", 0.51, 2), ("base-2", 0.04, 1), ("base-2", 0.06, 2)],
)
def test_nodes_ask_early_only_if_a_round_is_short(name, transfer, latencies):
    network = Network.uniform(4, 1e4 / transfer, 0.05)
    assert seconds_per_step(design(name, 4), network, 1e4, 1) == pytest.approx(1 + transfer + 0.05 * latencies)


@pytest.mark.parametrize(("megabytes", "gain"), [(16, 0.05), (40, 0.05), (70, 0)])
def test_one_early_round_saves_the_request_if_a_step_computes_for_long(megabytes, gain):
    network = replace(Network.uniform(4, "10Gbit/s", "50ms"), window=1 << 28)
    early, late = (
        seconds_per_step(design("directed-ring", 4), network, megabytes * 1e6, 1, waiting="warm", early=early)
        for early in (True, False)
    )
    assert late - early == pytest.approx(gain)


def test_bad_arguments_are_named():
    with pytest.raises(InputError, match="expected 'mixer', 'warm' or 'published'"):
        seconds_per_step(design("ring", N), FAR, SIZE, waiting="all")
    with pytest.raises(LinkError, match="no link from"):
        seconds_per_step(design("ring", N), replace(FAR, links=LINKS[1:]), SIZE)


def test_a_learned_graph_crosses_far_links_and_is_no_slower_than_the_complete_one():
    near = [Link(i, j, 1e8, 0.002) for i, j in permutations(range(6), 2) if i // 3 == j // 3]
    network = Network(Network.uniform(6, 1e8).hosts, (Link(None, None, 1e8, 0.1), *near))
    assert learn_on_network(network, 1e5).seconds == pytest.approx(0.1 + 5 * 1e5 / 1e8)
    sparse = learn_on_network(network, 1e5, Limits(6, max_degree=3))
    assert sparse.graph.degree.max() <= 3
    assert sparse.seconds < math.inf


def test_a_ranking_by_seconds_is_no_slower_than_the_complete_graph():
    network = Network.uniform(6, 1e8, 0.1)
    assert recommend(6, network=network, message_bytes=1e5).best.seconds == pytest.approx(0.1 + 5 * 1e5 / 1e8)
