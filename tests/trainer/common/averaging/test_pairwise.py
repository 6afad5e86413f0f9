"""Averagings of several nodes in one process: nothing is lost, the ratio is met, nobody waits for ever."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist

from topokit_trainer.common.averaging import pairing
from topokit_trainer.common.averaging import pairwise as module
from topokit_trainer.common.averaging.acid import AcidDynamics
from topokit_trainer.common.averaging.node_state import NodeState
from topokit_trainer.common.averaging.pairwise import PairwiseGossip
from topokit_trainer.common.ranks.peers import Peers
from topokit_trainer.common.transport.peer_link import PeerLink

from support.oracles.second_moments import Lifted
from support.runner.async_workers import eventually

ACID = AcidDynamics(0.3, 0.5, 1.0)
RING = nx.cycle_graph(4)


@pytest.fixture(autouse=True)
def patient_nodes(monkeypatch):
    """Do not let a busy machine look like a broken connection."""
    monkeypatch.setattr(module, "ANSWER_TIMEOUT_SECONDS", 60.0)
    monkeypatch.setattr(module, "IDLE_TIMEOUT_SECONDS", 60.0)


def rates_of(graph, rate=1.0):
    """Give each edge its rate: the mean of what its ends would spend on it."""
    return {(i, j): rate * (1 / graph.degree(i) + 1 / graph.degree(j)) / 2 for i, j in graph.edges}


class Node:
    """One node with everything that it needs to gossip."""

    def __init__(self, rank, graph, store, rate, dynamics, late, columns):
        self.peers = Peers(rank, len(graph), store, lost_after=60.0)
        self.start = torch.from_numpy(np.random.default_rng([3, rank]).normal(size=columns))
        near = {i + j - rank: each for (i, j), each in rates_of(graph, rate).items() if rank in (i, j)}
        self.rate = sum(near.values())
        self.state = NodeState([self.start], dynamics, 1 / self.rate)
        self.gossip = PairwiseGossip(self.peers, self.state, near, np.random.default_rng([7, rank]), late)

    def learn(self, gradients, pace):
        """Take random steps, each followed by credit; give their sum."""
        steps, draw = torch.zeros_like(self.start), np.random.default_rng([5, self.peers.rank])
        for _ in range(gradients):
            time.sleep(pace)
            step = torch.from_numpy(draw.normal(size=len(steps)))
            self.state.step(lambda x, step=step: x[0].add_(step))
            self.gossip.count_step()
            steps += step
        return steps


@contextmanager
def nodes_of(graph, rate=1.0, dynamics=ACID, late=False, columns=20):
    """Nodes that average; at the end they are asked whether anything went wrong."""
    store = dist.HashStore()
    with ThreadPoolExecutor(len(graph)) as pool:
        nodes = list(pool.map(lambda rank: Node(rank, graph, store, rate, dynamics, late, columns), graph))
        for node in nodes:
            node.gossip.start()
        try:
            yield nodes
        finally:
            for stop in [node.gossip.stop for node in nodes] + [node.peers.close for node in nodes]:
                stop()
    assert [node.gossip.error for node in nodes] == [None] * len(nodes)


def have_averaged(nodes, least):
    """Return whether each node has `least` averagings. If not, give all the credits of one more gradient."""
    if min(node.gossip.averagings for node in nodes) >= least:
        return True
    for node in nodes:
        node.gossip.count_step()
    return False


def train(graph, gradients, pace, slow=None, least=0, **options):
    """Gossip while all take gradients; check that nothing is lost, and give averagings for each gradient.

    A busy machine averages less often than it should, so credits go on until each node has `least` averagings.
    """
    with nodes_of(graph, **options) as nodes, ThreadPoolExecutor(len(nodes)) as pool:
        counts = [gradients // 10 if rank == slow else gradients for rank in graph]
        paces = [10 * pace if rank == slow else pace for rank in graph]
        steps = sum(pool.map(Node.learn, nodes, counts, paces))
        eventually(lambda: have_averaged(nodes, least))
        for node in nodes:
            node.gossip.stop()
        pairs = [node.state.clone_both_copies() for node in nodes]
    total = sum(x[0] + (tilde or x)[0] for x, tilde in pairs)
    assert (total - 2 * steps - 2 * sum(node.start for node in nodes)).abs().max() < 1e-11
    assert np.ptp([x[0].numpy() for x, _ in pairs], axis=0).max() > 1e-6, "gradients keep nodes apart"
    return np.array([node.gossip.averagings for node in nodes]) / counts


@pytest.mark.integration
@pytest.mark.parametrize("graph", [RING, nx.star_graph(3), nx.complete_graph(2)], ids=["ring", "star", "pair"])
def test_the_sum_is_conserved_and_all_nodes_average(graph):
    assert train(graph, 40, 0.005, least=5).min() > 0.1


@pytest.mark.integration
def test_a_slow_node_still_takes_part_in_averagings():
    assert train(RING, 60, 0.01, slow=3, least=4)[3] > 0.5


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_no_deadlock_whatever_the_graph(seed):
    graph = nx.gnp_random_graph(8, 0.35, seed=seed)
    graph.add_edges_from((i, i + 1) for i in range(7))
    train(graph, 300, 0.002, rate=2.0, late=bool(seed % 2))


@pytest.fixture
def pair(monkeypatch):
    monkeypatch.setattr(pairing, "MAX_JITTER", 0.0)
    with nodes_of(nx.complete_graph(2), dynamics=AcidDynamics()) as nodes:
        yield nodes


def test_a_node_may_owe_one_credit_and_unused_credits_are_capped(pair):
    asking, asked = (node.gossip for node in pair)
    asking.count_step()
    asking.count_step()
    eventually(lambda: asking.averagings == asked.averagings == 1)
    time.sleep(0.2)
    assert (asking.averagings, asked.averagings) == (1, 1), "the second one was refused"
    asked.count_step()
    eventually(lambda: asked.averagings == 2)
    for _ in range(100):
        asking.count_step()
    assert asking._policy._credit <= 4.0


def test_requests_stop_when_no_node_takes_steps(pair, monkeypatch):
    monkeypatch.setattr(pairing, "MAX_IDLE_BACKOFFS", 3)
    asking = pair[0].gossip
    asking.count_step()
    asking.count_step()
    eventually(lambda: not asking._policy.wants_to_ask)
    assert asking.averagings == 1


def test_a_paused_node_neither_asks_nor_accepts(pair):
    paused, other = (node.gossip for node in pair)
    paused.pause()
    paused.count_step()
    other.count_step()
    eventually(lambda: other._policy._backoff > 4 * pairing.MIN_BACKOFF_SECONDS)  # it has been declined several times
    assert paused.averagings == 0
    paused.resume()
    eventually(lambda: paused.averagings == other.averagings == 1)


def test_an_unresponsive_neighbour_only_delays_averaging(pair, monkeypatch):
    monkeypatch.setattr(module, "ANSWER_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(module, "AVOID_NEIGHBOUR_SECONDS", 0.1)
    asking, other = pair
    engage, other.gossip._answer_request = other.gossip._answer_request, lambda connection: connection.close()
    asking.gossip.count_step()
    eventually(lambda: asking.gossip._avoid_until)
    assert (asking.gossip.averagings, asking.gossip._policy.wants_to_ask) == (0, True)
    assert torch.equal(asking.state.snapshot()[0], asking.start)
    other.gossip._answer_request = engage
    eventually(lambda: asking.gossip.averagings == 1)


class LateAcknowledgement:
    """Holds back the acknowledgement of one node until `release`. Its partner stops waiting for it at once."""

    def __init__(self, gossip):
        self._released = Event()
        self._arrives = True
        average = gossip._average_with_peer

        def stalling(link, *arguments, **keywords):
            link.send_json = lambda message: self._acknowledge(link, message)
            link.is_stalled = True
            average(link, *arguments, **keywords)

        gossip._average_with_peer = stalling

    def _acknowledge(self, link, message):
        assert self._released.wait(60)
        if not self._arrives:
            raise TimeoutError
        PeerLink.send_json(link, message)

    def release(self, arrives=True):
        self._arrives = arrives
        self._released.set()


@pytest.fixture
def pending(monkeypatch):
    """Two nodes, the first of which has a pending averaging, and the acknowledgement that it waits for."""
    exchange = PeerLink.exchange

    def impatient(link, *arguments):
        received = exchange(link, *arguments)
        if not hasattr(link, "is_stalled"):
            link.connection.settimeout(0.01)
        return received

    monkeypatch.setattr(PeerLink, "exchange", impatient)
    monkeypatch.setattr(module, "PENDING_POLL_SECONDS", 0.01)
    monkeypatch.setattr(pairing, "MAX_JITTER", 0.0)
    with nodes_of(nx.complete_graph(2)) as (waiting, stalled):
        acknowledgement = LateAcknowledgement(stalled.gossip)
        waiting.gossip.count_step()
        eventually(lambda: waiting.gossip._pending)
        waiting.gossip.pause()
        yield waiting, stalled, acknowledgement
        acknowledgement.release()


def test_after_a_stall_both_partners_apply_the_averaging(pending):
    waiting, stalled, acknowledgement = pending
    waiting.state.step(lambda x: x[0].add_(1.0))
    acknowledgement.release()
    waiting.gossip.stop()
    stalled.gossip.stop()
    assert waiting.gossip.averagings == stalled.gossip.averagings == 1
    _, expected = by_equations(np.stack([waiting.start, stalled.start]), [[], [0, 1]], ACID)
    np.testing.assert_allclose(waiting.state.snapshot()[0], expected[0] + 1, atol=1e-12)
    np.testing.assert_allclose(stalled.state.snapshot()[0], expected[1], atol=1e-12)
    total = waiting.state.midpoint()[0] + stalled.state.midpoint()[0]
    np.testing.assert_allclose(total, waiting.start + stalled.start + 1, atol=1e-12)


def test_if_the_stalled_partner_abandons_the_averaging_neither_applies_it(pending):
    *nodes, acknowledgement = pending
    acknowledgement.release(arrives=False)
    for node in nodes:
        node.gossip.stop()
        assert node.gossip.averagings == 0
        assert torch.equal(node.state.snapshot()[0], node.start)


@pytest.mark.parametrize("end", ["discard_pending", "finish_pending", "stop"])
def test_a_pending_averaging_that_was_given_up_is_not_applied_later(pending, end):
    waiting, stalled, acknowledgement = pending
    [link] = waiting.gossip._pending
    waiting.peers.lost_after = 0.05
    getattr(waiting.gossip, end)()
    acknowledgement.release()
    eventually(lambda: link.connection.fileno() == -1)
    stalled.gossip.stop()
    assert waiting.gossip.averagings == 0
    assert torch.equal(waiting.state.snapshot()[0], waiting.start)


def test_a_node_neither_asks_nor_accepts_a_rank_that_is_not_allowed(pair):
    strict, other = (node.gossip for node in pair)
    allowed = set()
    strict.is_allowed = allowed.__contains__
    strict.count_step()
    other.count_step()
    eventually(lambda: min(node._policy._backoff for node in (strict, other)) > 4 * pairing.MIN_BACKOFF_SECONDS)
    assert strict.averagings == 0
    allowed.add(1)
    other.count_step()
    eventually(lambda: strict.averagings)


def test_fetch_from_copies_the_state_of_another_node(pair):
    one, other = pair
    one.gossip.fetch_from(1)
    assert torch.equal(one.state.snapshot()[0], other.start)
    other.peers.listener.close()
    with pytest.raises(OSError):  # noqa: PT011 (the system's words)
        one.gossip.fetch_from(1)


def test_an_error_in_a_background_thread_is_recorded(pair):
    gossip, pair[0].gossip.state = pair[0].gossip, None
    gossip.count_step()
    eventually(lambda: gossip.error is not None)
    assert isinstance(gossip.error, AttributeError)
    gossip.error = None


def at_rest(nodes):
    """Return whether all credits are spent, and both partners have finished the last averaging."""
    return all(node.gossip._policy._credit <= 0 for node in nodes) and not any(node.gossip._is_busy for node in nodes)


def can_spend(rank, graph, nodes):
    """Return whether a further credit would pay a debt or find a partner. Otherwise threads would race for one."""
    policies = [node.gossip._policy for node in nodes]
    return policies[rank]._credit <= -1 or any(policies[peer].accepts(rank) for peer in graph[rank])


def on_a_simulated_clock(graph, dynamics, units):
    """Give credits at Poisson times, and stop the clock while nodes average. Yield each time, pair (if any) and x."""
    now, draw = 0.0, np.random.default_rng(1)
    with nodes_of(graph, dynamics=dynamics, columns=200) as nodes:
        pair = []
        while now < units:
            yield now, pair, np.stack([node.state.snapshot()[0].numpy() for node in nodes])
            now += draw.exponential(1 / len(nodes))
            before = [node.gossip.averagings for node in nodes]
            nodes[draw.choice([rank for rank in graph if can_spend(rank, graph, nodes)])].gossip.count_step()
            while not at_rest(nodes):
                time.sleep(0.0005)
            pair = [rank for rank, node in enumerate(nodes) if node.gossip.averagings > before[rank]]


def by_equations(start, pairs, dynamics):
    """Yield x after each pair, by the equations of A2CiD2. Both partners then mix their copies for one unit."""
    x, tilde = start.copy(), start.copy()
    for pair in pairs:
        difference = x[pair] - x[pair[::-1]]
        x[pair] -= dynamics.alpha * difference
        tilde[pair] -= dynamics.alpha_tilde * difference
        flow = (tilde[pair] - x[pair]) * (1 - np.exp(-2 * dynamics.eta)) / 2
        x[pair] += flow
        tilde[pair] -= flow
        yield x.copy()


@pytest.mark.slow
def test_real_nodes_follow_the_equations_and_agree_about_as_fast_as_with_poisson_clocks(monkeypatch):
    """On a ring of 8, with one averaging for each node and unit of time in the mean, from random starting points.

    The exact rate is that of the expected distance, which rare slow runs dominate. It bounds a single run only from
    below: with Poisson clocks too, a typical accelerated run is a third faster.
    """
    monkeypatch.setattr(module, "ANSWER_TIMEOUT_SECONDS", 60.0)
    monkeypatch.setattr(module, "IDLE_TIMEOUT_SECONDS", 60.0)
    # Only the test gives credits, and any neighbour may take them.
    monkeypatch.setattr(pairing.PairingPolicy, "follow", lambda policy, clock: None)
    monkeypatch.setattr(pairing, "MAX_EDGE_DEBT", np.inf)
    monkeypatch.setattr(pairing, "MAX_JITTER", 0.0)
    units, graph, rates = 120, nx.cycle_graph(8), []
    for dynamics in (AcidDynamics(0.289281, 0.5, 0.987669), AcidDynamics()):
        times, pairs, states = zip(*on_a_simulated_clock(graph, dynamics, units), strict=True)
        np.testing.assert_allclose(states, list(by_equations(states[0], pairs, dynamics)), rtol=0, atol=1e-12)
        ratio = sum(map(len, pairs)) / (8 * units)
        assert 0.85 < ratio < 1.15
        edges = rates_of(graph, ratio)
        exact = Lifted(8, list(edges), list(edges.values()), dynamics.eta, dynamics.alpha, dynamics.alpha_tilde).rate
        rates.append(-np.polyfit(times, np.log(np.var(states, axis=1).sum(axis=1)), 1)[0])
        assert rates[-1] > 0.75 * exact
    accelerated, plain = rates
    assert accelerated > plain
