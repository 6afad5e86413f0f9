"""The seconds that the requests and the exchanges of asynchronous gossip take on a network."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import numpy as np

from topokit.matrix import IntArray
from topokit.network import Network
from topokit.network.cost import pair_exchange_seconds, shared_resources
from topokit.network.steps import slow_start_trips

Resource = tuple[int, int]  # a kind of shared resource, such as the sending side of network cards, and one of that kind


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
