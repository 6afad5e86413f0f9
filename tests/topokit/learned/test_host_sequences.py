"""Learned sequences on hosts, against rational arithmetic and predicted seconds."""

from itertools import permutations

import numpy as np
import pytest

from topokit.errors import InputError
from topokit.learned import host_sequence, learn_sequence
from topokit.learned.sequences.learned_sequence import sequence_seconds
from topokit.network import Host, Link, Network, consensus_seconds
from topokit.schedule import Schedule
from topokit.topologies import base_graph, one_peer_exponential

from support.oracles.fraction_products import wrong_entries

pytestmark = pytest.mark.integration

MBIT = 125_000.0


def uneven_hosts(rates, sizes, inside=10_000.0):
    starts = np.cumsum([0, *sizes])
    hosts = tuple(
        Host(f"h{k}", tuple(range(starts[k], starts[k + 1])), rate * MBIT, rate * MBIT) for k, rate in enumerate(rates)
    )
    inner = [Link(host.name, host.name, inside * MBIT) for host in hosts]
    return Network(hosts, (Link(None, None, 10_000 * MBIT), *inner))


def between(W, network):
    return network.host_of[W.target] != network.host_of[W.source]


def test_two_hosts_need_one_message_each_way():
    network = uneven_hosts([100, 100], [2, 5])
    found = host_sequence(network, 1e6)
    assert not wrong_entries(found.rounds)
    assert sum(between(W, network).sum() for W in found.rounds) == 2
    [[(*names, weight)]] = found.details["exchanges"]
    assert (sorted(names), weight) == (["h0", "h1"], pytest.approx(10 / 7))


@pytest.mark.parametrize("nonnegative", [False, True])
@pytest.mark.parametrize(
    ("rates", "sizes", "seconds"),  # with any weights, one message of the slowest host is enough; else it needs 3 or 4
    [([1000, 500, 100], [2, 3, 4], (1.153, 2.417)), ([114, 83, 13, 192], [5, 6, 3, 1], (8.12, 24.3))],
)
def test_host_sequences_are_exact_and_take_the_predicted_time(nonnegative, rates, sizes, seconds):
    network, seen = uneven_hosts(rates, sizes), []
    found = host_sequence(network, 1e7, nonnegative=nonnegative, on_better=seen.append)
    assert not wrong_entries(found.rounds)
    judge = consensus_seconds(Schedule.cyclic(found.rounds), network, 1e7)
    assert judge.worst_seconds * (1 - 1e-9) <= found.seconds <= seconds[nonnegative]
    for each in seen:
        if nonnegative:
            assert min(W.to_dense().min() for W in each.rounds) >= -1e-12
        exchanged = [W for W in each.rounds if between(W, network).any()]
        for W, exchanges in zip(exchanged, each.details["exchanges"], strict=True):
            assert sum(w for *_, w in exchanges) == pytest.approx(W.weight[between(W, network)].sum() / 2)


def test_a_slow_host_exchanges_once():
    network = uneven_hosts([1000, 500, 250, 100], [8] * 4)
    found = host_sequence(network, 1e7)
    # 0.8 s for the slowest card; the next slowest has to tell before, and to be told after: twice 0.32 s.
    assert found.exact
    assert found.seconds == pytest.approx(0.8 + 2 * 0.32 + 4 * 0.008)
    others = [sequence_seconds(rounds, network, 1e7) for rounds in (base_graph(32), one_peer_exponential(32))]
    assert found.seconds < min(others) / 5


@pytest.mark.parametrize(("rates", "nonnegative", "seconds"), [([100] * 4, True, 0.2416), ([100] * 8, False, 0.2432)])
def test_equal_hosts_average_exactly_in_the_expected_time(rates, nonnegative, seconds):
    """With nonnegative weights four hosts exchange all at once, three messages each."""
    found = host_sequence(uneven_hosts(rates, [4] * len(rates)), 1e6, nonnegative=nonnegative, steps=20)
    assert found.exact
    assert found.seconds == pytest.approx(seconds)


def test_a_smaller_host_does_not_keep_the_others_from_being_exact():
    """Groups of different sizes agree by one round, in which some hosts have two peers."""
    equal, other = (host_sequence(uneven_hosts([100] * 12, [2] * 11 + [last]), 1e6, steps=1) for last in (2, 1))
    assert not wrong_entries(other.rounds)
    assert other.seconds < 1.6 * equal.seconds


def test_a_single_host_needs_no_exchanges_between_hosts():
    found = host_sequence(Network.uniform(8, 100.0, nodes_per_host=8, inside_bandwidth=100.0), 100)
    assert found.exact
    assert found.seconds == pytest.approx(1.0)
    assert found.details["exchanges"] == []


def test_host_sequences_respect_the_degree_and_the_allowed_pairs():
    network = uneven_hosts([100, 100, 100], [2, 2, 2])
    allowed = np.ones((6, 6), dtype=bool)
    for i, j in ((0, 2), (0, 4), (2, 4)):
        allowed[i, j] = allowed[j, i] = False
    found = host_sequence(network, 1e6, degree=1, allowed=allowed)
    for W in found.rounds:
        apart = W.target != W.source
        assert allowed[W.target[apart], W.source[apart]].all()
        assert W.in_degree.max() <= 1
    allowed[2, 3] = allowed[3, 2] = False
    with pytest.raises(InputError, match="host h1 may not exchange"):
        host_sequence(network, 1e6, allowed=allowed)


def test_hosts_may_be_linked_by_any_of_their_nodes():
    hosts = (Host("a", (0, 1), 100.0, 100.0), Host("b", (2, 3), 100.0, 100.0))
    inside = (Link("a", "a", 1e4), Link("b", "b", 1e4))
    network = Network(hosts, (*inside, Link(1, 3, 50.0), Link(3, 1, 50.0)))
    found = host_sequence(network, 100.0)
    assert found.exact
    assert found.seconds == pytest.approx(2 + 2 * 0.01)
    with pytest.raises(InputError, match="hosts a and b are not connected"):
        host_sequence(Network(hosts, (*inside, Link(1, 3, 50.0))), 100.0)


@pytest.mark.parametrize(("degree", "nonnegative"), [(1, True), (2, False)])
def test_the_degree_limit_holds_if_one_node_per_host_is_linked(degree, nonnegative):
    hosts = tuple(Host(f"h{k}", (2 * k, 2 * k + 1), 100.0, 100.0) for k in range(3))
    links = [Link(host.name, host.name, 1e4) for host in hosts]
    links += [Link(i, j, 1e3) for i, j in permutations((0, 2, 4), 2)]
    found = host_sequence(Network(hosts, tuple(links)), 100.0, degree=degree, nonnegative=nonnegative)
    assert max(int(W.in_degree.max()) for W in found.rounds) <= degree
    assert found.contraction < 0.6


@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.slow)])
def test_a_star_network_gets_a_converging_sequence(nodes):
    hosts = tuple(Host(f"h{k}", (k,), 100.0, 100.0) for k in range(nodes))
    links = [Link(i, j, 100.0) for k in range(1, nodes) for i, j in ((0, k), (k, 0))]
    found = learn_sequence(nodes, network=Network(hosts, tuple(links)), message_bytes=100, steps=2)
    assert found.contraction < 1
    assert all(W.in_degree.max() <= 1 and W.weight.min() >= 0 for W in found.rounds)
