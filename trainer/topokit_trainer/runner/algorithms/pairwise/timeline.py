"""Simulate when real ranks would finish their gradients and average. This is the clock of ``--clock timed``.

Each node computes one gradient after another. Meanwhile, its `PairingPolicy` decides when it asks which neighbour, as
on a real rank. A node is busy from its request to the refusal, or to the end of the averaging, and declines requests
during that time. The network gives the seconds that requests and exchanges take.

The events do not depend on the weights. So every rank simulates those of all nodes, and a resumed run repeats them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

import numpy as np

from topokit.kinds import Pairwise
from topokit.matrix import FloatArray, IntArray
from topokit.network import Network
from topokit.network.cost import pair_exchange_seconds, shared_resources
from topokit.network.steps import slow_start_trips
from topokit_trainer.common.averaging.pairing import PairingPolicy
from topokit_trainer.common.ranks.peers import MIN_HEARTBEAT_INTERVAL
from topokit_trainer.common.seeding import keyed_generator

Resource = tuple[int, int]  # a kind of shared resource, such as the sending side of network cards, and one of that kind
# The relative standard deviation of a gradient's seconds. Without any, the nodes would keep one order forever.
GRADIENT_TIME_SPREAD = 0.1
# With longer gradients, the pauses between requests grow in proportion. Otherwise, a step of a minute would simulate a
# thousand refusals for each node that waits.
LONG_GRADIENT_SECONDS = 0.5


class _EdgeTimes(NamedTuple):
    """The seconds of an exchange along one edge, if the network is otherwise idle."""

    latency: float  # one way
    transfer: float
    delay: float  # what an exchange takes besides its transfer
    loads: dict[Resource, float]  # for how long it keeps each shared resource busy


class LinkTimes:
    """Times the exchanges of models of `size` bytes along `edges`. Without a network, they take no time.

    As between real ranks, each request opens a TCP connection. Exchanges that share a network card, an uplink or the
    fabric pass through it in the order in which they began.

    Examples
    --------
    Two pairs share the network cards of two hosts:

    >>> network = Network.uniform(4, "1MB/s", nodes_per_host=2)
    >>> times = LinkTimes(network, np.array([[0, 2], [1, 3]]), size=1e6)
    >>> times.reserve_exchange(0, 2, now=0.0), times.reserve_exchange(3, 1, now=0.5)
    (1.0, 2.0)
    """

    def __init__(self, network: Network | None, edges: IntArray, size: float) -> None:
        if network is None:
            times = [_EdgeTimes(0.0, 0.0, 0.0, {})] * len(edges)
        else:
            times = _time_edges(network, edges, size)
        self._edges: dict[tuple[int, int], _EdgeTimes] = {}
        for (i, j), edge in zip(edges.tolist(), times, strict=True):
            self._edges[i, j] = self._edges[j, i] = edge
        self._busy_until = {resource: 0.0 for edge in times for resource in edge.loads}

    def request_seconds(self, node: int, partner: int) -> float:
        """Return the seconds until a request arrives: a round trip to connect, and one way for the request."""
        return 3 * self._edges[node, partner].latency

    def refusal_seconds(self, node: int, partner: int) -> float:
        """Return the seconds in which a refusal comes back."""
        return self._edges[node, partner].latency

    def reserve_exchange(self, node: int, partner: int, now: float) -> float:
        """Occupy the network with an exchange that was accepted `now`, and return the time at which it ends."""
        edge = self._edges[node, partner]
        end = now + edge.transfer
        for resource, seconds in edge.loads.items():
            busy_until = max(self._busy_until[resource], now) + seconds
            self._busy_until[resource] = busy_until
            end = max(end, busy_until)
        return end + edge.delay


def _time_edges(network: Network, edges: IntArray, size: float) -> list[_EdgeTimes]:
    transfer, _ = pair_exchange_seconds(network, edges, size)
    u, v = edges.T
    latency = (network.link(u, v)[1] + network.link(v, u)[1]) / 2
    # The answer, the asking node's model and its acknowledgement travel one after another.
    delay = 3 * latency + 2 * latency * slow_start_trips(size, transfer, latency) + network.overhead
    loads = _shared_loads(network, edges, size)
    return list(map(_EdgeTimes, latency.tolist(), transfer.tolist(), delay.tolist(), loads))


def _shared_loads(network: Network, edges: IntArray, size: float) -> list[dict[Resource, float]]:
    """Return for each edge the seconds for which its two messages keep each shared resource busy."""
    u, v = edges.T
    loads: list[dict[Resource, float]] = [{} for _ in edges]
    for kind, shared in enumerate(shared_resources(network, np.append(u, v), np.append(v, u))):
        seconds = (size / shared.rate).tolist()
        used_by_edge = shared.used.reshape(-1, len(edges)).T.tolist()
        for load, used in zip(loads, used_by_edge, strict=True):
            for index, messages in Counter(used).items():
                if index >= 0 and seconds[index] > 0:
                    load[kind, index] = messages * seconds[index]
    return loads


class GradientEnd(NamedTuple):
    """A node applies its gradient, and reads its weights for the next one."""

    node: int


class AveragingStart(NamedTuple):
    """Two nodes send each other their weights."""

    node: int
    partner: int


class AveragingEnd(NamedTuple):
    """Two nodes apply the difference of the weights that they have sent."""

    node: int
    partner: int


Event = GradientEnd | AveragingStart | AveragingEnd


class Timeline:
    """The events of all nodes. `gradient_seconds` has the mean time of each node's gradients.

    Attributes
    ----------
    now : float
        The simulated seconds so far.

    Examples
    --------
    >>> import numpy as np
    >>> from topokit import design
    >>> rule = design("pairwise", 4, graph="ring").rule
    >>> timeline = Timeline(rule, np.array([1, 1, 1, 100]), LinkTimes(None, rule.edges, 0), seed=0)
    >>> GradientEnd(3) in timeline.advance(gradients=6), round(timeline.now)
    (False, 2)
    """

    def __init__(
        self, rule: Pairwise, gradient_seconds: FloatArray, links: LinkTimes, seed: int, *, ad_psgd: bool = False
    ) -> None:
        self.now = 0.0
        self.policies = [
            PairingPolicy(rates, keyed_generator(rule.seed, "partners", node), ad_psgd=ad_psgd)
            for node, rates in enumerate(_rates_by_node(rule))
        ]
        self._links = links
        self._gradient_seconds: list[float] = gradient_seconds.tolist()
        self._pause_factor = max(1.0, min(self._gradient_seconds) / LONG_GRADIENT_SECONDS)
        # The gradients have their own generator, so that runs on different networks have the same ones.
        self._gradient_rng = keyed_generator(seed, "gradient times")
        self._heartbeat_rng = keyed_generator(seed, "heartbeats")
        self._is_busy = [False] * rule.nodes
        self._paused_until = [0.0] * rule.nodes
        self._largest_clock = 0
        self._is_heartbeat_due = False
        self._gradients = 0
        self._events: list[Event] = []
        # A heap of calls, by their time and then by the order in which they were added.
        self._calls: list[tuple[float, int, Callable[..., None], tuple[int, ...]]] = []
        self._call_numbers = count()
        for node in range(rule.nodes):
            self._start_gradient(node)

    def advance(self, gradients: int) -> list[Event]:
        """Continue until the nodes together have finished so many more gradients. Return the events in their order."""
        self._events = []
        goal = self._gradients + gradients
        while self._gradients < goal:
            self.now, _, function, arguments = heappop(self._calls)
            function(*arguments)
        return self._events

    def _call_at(self, time: float, function: Callable[..., None], *arguments: int) -> None:
        heappush(self._calls, (time, next(self._call_numbers), function, arguments))

    def _start_gradient(self, node: int) -> None:
        variance = GRADIENT_TIME_SPREAD**2
        seconds = self._gradient_seconds[node] * self._gradient_rng.gamma(1 / variance, variance)
        self._call_at(self.now + seconds, self._end_gradient, node)

    def _end_gradient(self, node: int) -> None:
        self._events.append(GradientEnd(node))
        self._gradients += 1
        self._start_gradient(node)
        policy = self.policies[node]
        policy.count_step()
        if policy.clock > self._largest_clock:  # only that one can advance the clocks of other nodes
            self._largest_clock = policy.clock
            self._schedule_heartbeat()
        self._ask_if_due(node)

    def _schedule_heartbeat(self) -> None:
        if not self._is_heartbeat_due:
            self._is_heartbeat_due = True
            self._call_at(self.now + MIN_HEARTBEAT_INTERVAL * self._heartbeat_rng.random(), self._deliver_heartbeat)

    def _deliver_heartbeat(self) -> None:
        self._is_heartbeat_due = False
        for node, policy in enumerate(self.policies):
            policy.follow(self._largest_clock)
            self._ask_if_due(node)

    def _ask_if_due(self, node: int) -> None:
        policy = self.policies[node]
        if self._is_busy[node] or self.now < self._paused_until[node] or not policy.wants_to_ask:
            return
        partner = policy.choose_partner(policy.rates)
        if partner is None:
            self._paused_until[node] = self.now + self._pause_factor * policy.back_off()
            self._call_at(self._paused_until[node], self._ask_if_due, node)
            return
        self._is_busy[node] = True
        self._call_at(self.now + self._links.request_seconds(node, partner), self._answer, node, partner)

    def _answer(self, node: int, partner: int) -> None:
        """Let `partner` answer the request of `node`."""
        policy = self.policies[partner]
        policy.follow(self.policies[node].clock)
        if self._is_busy[partner] or not policy.accepts(node):
            arrival = self.now + self._links.refusal_seconds(node, partner)
            self._call_at(arrival, self._receive_refusal, node, partner, self._is_busy[partner])
            return
        self._is_busy[partner] = True
        self._events.append(AveragingStart(node, partner))
        self._call_at(self._links.reserve_exchange(node, partner, self.now), self._end_averaging, node, partner)

    def _receive_refusal(self, node: int, partner: int, was_busy: bool) -> None:
        self._is_busy[node] = False
        seconds = self._links.request_seconds(node, partner) + self._links.refusal_seconds(node, partner)
        # A pause may grow with these seconds, and must not grow with the factor as well.
        self.policies[node].record_refusal(partner, busy=was_busy, seconds=seconds / self._pause_factor)
        self._ask_if_due(node)

    def _end_averaging(self, node: int, partner: int) -> None:
        self._events.append(AveragingEnd(node, partner))
        self.policies[node].record_averaging(partner, asked=True)
        self.policies[partner].record_averaging(node, asked=False)
        for end in (node, partner):
            self._is_busy[end] = False
            self._paused_until[end] = 0.0
            self._ask_if_due(end)


def _rates_by_node(rule: Pairwise) -> list[dict[int, float]]:
    """Return each node's neighbours, with the rates of their edges."""
    rates: list[dict[int, float]] = [{} for _ in range(rule.nodes)]
    for (u, v), rate in zip(rule.edges.tolist(), rule.rates, strict=True):
        rates[u][v] = rates[v][u] = float(rate)
    return rates
