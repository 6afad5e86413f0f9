"""The components of a network: hosts, sites and links."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from topokit.matrix import FloatArray, IntArray
from topokit.network.pairs import Pairs

Duplex = Literal["full", "half"]
LinkEnd = int | str | None  # a link's source or target: a node number, a host name, or None for all nodes

# These words start table headers in a links file, so they cannot name a host.
RESERVED_HOST_NAMES = {"host", "fabric", "from"}
DEFAULT_TCP_WINDOW_BYTES = 4.0 * 2**20  # bytes; Linux's largest TCP send buffer by default (net.ipv4.tcp_wmem)


@dataclass(frozen=True)
class Host:
    """A machine, whose nodes share one network card. Rates are in bytes per second.

    Attributes
    ----------
    send, receive : float
        The total rates at which its nodes can send to other hosts, and receive from them.
    both : float
        The limit on the sum of both directions; infinite for a full-duplex card.
    inside : float
        The total rate of the messages between its own nodes; infinite if only their links limit them.
    """

    name: str
    nodes: tuple[int, ...]
    send: float = math.inf
    receive: float = math.inf
    both: float = math.inf
    inside: float = math.inf

    @property
    def duplex(self) -> Duplex:
        """``"half"`` if the combined rate is less than 1.25 times the faster single direction, otherwise ``"full"``."""
        return "half" if self.both < 1.25 * max(self.send, self.receive) else "full"


@dataclass(frozen=True)
class Site:
    """Nodes in one location, which share an uplink to the rest of the network. Rates are in bytes per second.

    Attributes
    ----------
    send, receive, both : float
        The rates of the uplink, with the same meaning as in `Host`.
    latency : float
        The seconds that the uplink adds to a message that leaves the site.

    Examples
    --------
    >>> from dataclasses import replace
    >>> from topokit.network import Network
    >>> network = replace(Network.uniform(3, 100.0), sites=(Site("home", (0, 1), send=5.0, receive=20.0),))
    >>> network.link([0, 0, 2], [1, 2, 0])[0].tolist()
    [100.0, 5.0, 20.0]
    """

    name: str
    nodes: tuple[int, ...]
    send: float = math.inf
    receive: float = math.inf
    both: float = math.inf
    latency: float = 0.0


@dataclass(frozen=True)
class Link:
    """The bandwidth and the latency from some nodes to others, on an otherwise idle network.

    Attributes
    ----------
    source, target : int, str or None
        A node, the name of a host for all its nodes, or None for all nodes.
    bandwidth, latency : float
        Bytes per second, and the one-way latency in seconds.
    """

    source: LinkEnd
    target: LinkEnd
    bandwidth: float
    latency: float = 0.0


def group_index_per_node(groups: Sequence[Host | Site], nodes: int) -> IntArray:
    """Return, for each node, the index of the host or site in `groups` that contains it, or -1 if none does."""
    index = np.full(nodes, -1, dtype=np.int64)
    for k, group in enumerate(groups):
        index[list(group.nodes)] = k
    return index


class LinkTable:
    """An index of links for many look-ups at once. If several links match a pair of nodes, the last one applies."""

    @classmethod
    def of(cls, hosts: Sequence[Host], links: Sequence[Link]) -> LinkTable:
        """Index a list of links."""
        ends: dict[LinkEnd, int] = {}
        columns = Pairs(
            source=np.array([ends.setdefault(link.source, len(ends)) for link in links], dtype=np.int64),
            target=np.array([ends.setdefault(link.target, len(ends)) for link in links], dtype=np.int64),
            line=np.arange(len(links)),
            bandwidth=np.array([link.bandwidth for link in links], dtype=np.float64),
            latency=np.array([link.latency for link in links], dtype=np.float64),
        )
        return cls(hosts, list(ends), columns)

    def __init__(self, hosts: Sequence[Host], ends: Sequence[LinkEnd], links: Pairs) -> None:
        n = sum(len(host.nodes) for host in hosts)
        # Number all possible link endpoints: first the nodes, then the hosts, and last the wildcard "all nodes".
        end_index: dict[LinkEnd, int] = {end: n + k for k, end in enumerate([*(host.name for host in hosts), None])}
        self._ends = n + len(end_index)
        # Three endpoints match each node: the node itself, its host, and the wildcard.
        self._fitting = np.arange(n), n + group_index_per_node(hosts, n), np.full(n, end_index[None])
        # An end that only failed measurements name may be no host.
        numbers = np.array([end if isinstance(end, int) else end_index.get(end, -1) for end in ends], dtype=np.int64)
        sources = numbers[links.source]
        targets = numbers[links.target]
        # A sentinel above all real keys keeps the binary search within the array. Its values are NaN.
        keys = np.append(sources * self._ends + targets, self._ends**2)
        order = np.argsort(keys, kind="stable")
        is_last_of_key = np.diff(keys[order], append=-1) != 0
        self._links = order[is_last_of_key]
        self._keys = keys[self._links]
        self._bandwidths = np.append(links.bandwidth, np.nan)
        self._latencies = np.append(links.latency, np.nan)
        kind_of_end = np.repeat([0, 1, 2], [n, len(hosts), 1])
        kinds = np.flatnonzero(np.bincount(3 * kind_of_end[sources] + kind_of_end[targets]))
        self._kinds = [divmod(kind, 3) for kind in kinds.tolist()]

    def find(self, source: IntArray, target: IntArray) -> tuple[FloatArray, FloatArray]:
        """Return the bandwidth and the latency for each pair of nodes. Both are NaN if no link matches the pair."""
        link_index = np.full(source.shape, -1)
        for source_kind, target_kind in self._kinds:
            keys = self._fitting[source_kind][source] * self._ends + self._fitting[target_kind][target]
            place = np.searchsorted(self._keys, keys)
            link_index = np.maximum(link_index, np.where(self._keys[place] == keys, self._links[place], -1))
        return self._bandwidths[link_index], self._latencies[link_index]
