"""The rate limits of a network, and the limits that a message between each pair of nodes counts against."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.errors import LinkError
from topokit.matrix import FloatArray, IntArray
from topokit.network.model import Network
from topokit.network.names import node_display_name
from topokit.network.parts import Host, Site
from topokit.system.pickling import PickledWithoutCaches

NetworkPart = Literal["fabric", "uplink", "card", "inside", "link"]
Direction = Literal["send", "receive", "both"]


class Limit(NamedTuple):
    """One rate limit of a network, such as the send rate of a network card.

    Attributes
    ----------
    part : {"fabric", "uplink", "card", "inside", "link"}
        The kind of network component that this limit belongs to.
    where : tuple of int
        The index of the site (uplink) or host (card, inside), the source and target of a link, nothing for the fabric.
    direction : {"send", "receive", "both"}
        For a network card or an uplink, whether the limit applies to sending, to receiving, or to their sum.
    """

    part: NetworkPart
    where: tuple[int, ...]
    direction: Direction = "both"


class _LimitGroup(NamedTuple):
    """Rate limits of one kind. In each array of `used`, [i, j] is the limit that a message from i to j uses, or -1."""

    limits: list[Limit]
    rates: list[float]
    used: list[IntArray]


class Capacities(PickledWithoutCaches):
    """The rate limits of a network in array form, for computing the load that spanning trees put on each limit.

    Attributes
    ----------
    limits : list of Limit
        The rate limits that are finite. The first entry is a placeholder that means "no limit".
    byte_seconds : ndarray of shape (limits,)
        The inverse of each limit's rate.
    used : ndarray of int, shape (slots, n, n)
        The limits that a message from i to j counts against, as indices into `limits`; unused slots hold 0.
    linked : ndarray of bool, shape (n, n)
        The pairs that can be an edge of a tree: those with links in both directions.
    latency : ndarray of shape (n, n)
        The one-way latency; infinite between pairs that are not linked.

    Raises
    ------
    LinkError
        If the linked pairs do not connect all nodes.
    """

    def __init__(self, network: Network) -> None:
        _require_connected(network)
        self.network = network
        self.nodes = network.nodes
        self.linked = network.linked
        self.latency = np.where(self.linked, network.link_matrices[1], np.inf)
        self.limits = [Limit("fabric", (-1,))]
        rates = [np.inf]
        slots = []
        for group in _limit_groups(network):
            finite = np.flatnonzero(np.isfinite(group.rates))
            # The extra last entry maps the index -1 to "no limit".
            limit_index = np.zeros(len(group.rates) + 1, dtype=np.int64)
            limit_index[finite] = len(self.limits) + np.arange(finite.size)
            self.limits += [group.limits[k] for k in finite]
            rates += [group.rates[k] for k in finite]
            slots += [np.where(self.linked, limit_index[used], 0) for used in group.used]
        self.byte_seconds: FloatArray = 1 / np.array(rates)
        self.limits_by_pair: IntArray = np.array([slot for slot in slots if slot.any()] or slots[:1])

    @cached_property
    def bottleneck_candidates(self) -> IntArray:
        """The indices of the rate limits that can be the bottleneck when averaging along trees.

        A tree sends equally much in both directions of each edge. For each part of the network, only the tightest of
        its send, receive and combined limits therefore matters.
        """
        max_seconds: dict[tuple[NetworkPart, frozenset[int]], float] = {}
        tightest_of_part = {}
        for k, limit in enumerate(self.limits[1:], start=1):
            seconds = self.byte_seconds[k]
            if limit.direction == "both":
                seconds = seconds * 2
            part = (limit.part, frozenset(limit.where))
            if seconds > max_seconds.get(part, 0.0):
                max_seconds[part] = seconds
                tightest_of_part[part] = k
        return np.array(sorted(tightest_of_part.values()), dtype=np.int64)

    def name_of(self, limit: Limit) -> str:
        """Describe the part of the network that has this limit, for messages to the user."""
        if limit.part == "fabric":
            return "the fabric between the hosts"
        if limit.part == "uplink":
            return f"{self.network.sites[limit.where[0]].name}'s uplink"
        if limit.part == "link":
            one, other = (node_display_name(self.network, node) for node in limit.where)
            what = "TCP window" if self.network.limited_by_window(*limit.where) else "link"
            return f"the {what} between {one} and {other}"
        host = self.network.hosts[limit.where[0]].name
        if limit.part == "card":
            return f"{host}'s network card"
        return f"the connection inside {host}"

    def loads(self, parents: IntArray) -> sparse.csc_array:
        """Return the seconds per byte for which each tree keeps each rate limit busy, shape (limits, trees).

        `parents` holds the parent of each node in each tree, shape (trees, n), with -1 for the root.
        """
        tree, child = np.nonzero(parents >= 0)
        parent = parents[tree, child]
        used = np.concatenate((self.limits_by_pair[:, child, parent], self.limits_by_pair[:, parent, child]))
        columns = np.broadcast_to(tree, used.shape)
        limited = used > 0
        entries = (self.byte_seconds[used[limited]], (used[limited], columns[limited]))
        return sparse.csc_array(entries, shape=(len(self.limits), len(parents)))

    def edge_costs(self, prices: FloatArray) -> FloatArray:
        """Return the cost of using each pair of nodes as a tree edge, shape (n, n), given a price for each limit.

        The cost is the price-weighted load of sending one byte in each direction. It is infinite for unlinked pairs.
        """
        one_way = (prices * self.byte_seconds)[self.limits_by_pair].sum(axis=0)
        return np.where(self.linked, one_way + one_way.T, np.inf)


def _require_connected(network: Network) -> None:
    parts, part_of = connected_components(network.linked, directed=False)
    if parts > 1:
        other = node_display_name(network, int(np.argmax(part_of != part_of[0])))
        raise LinkError(
            f"no path leads from {node_display_name(network, 0)} to {other} over links that exist in both directions; "
            "a tree sends up and down the same edges, so add the missing links"
        )


def _limit_groups(network: Network) -> Iterator[_LimitGroup]:
    source_host, target_host = np.meshgrid(network.host_of, network.host_of, indexing="ij")
    yield _LimitGroup([Limit("fabric", ())], [network.fabric], [np.where(source_host != target_host, 0, -1)])
    yield from _send_receive_limits("uplink", network.sites, network.site_of)
    yield from _send_receive_limits("card", network.hosts, network.host_of)
    insides = [Limit("inside", (k,)) for k in range(len(network.hosts))]
    yield _LimitGroup(
        insides, [host.inside for host in network.hosts], [np.where(source_host == target_host, source_host, -1)]
    )
    pairs = np.argwhere(network.linked)
    link_index = np.full(source_host.shape, -1)
    link_index[network.linked] = np.arange(len(pairs))
    links = [Limit("link", tuple(pair), "send") for pair in pairs.tolist()]
    # The rates of uplinks are separate limits, but their latency lowers the rate that a link's TCP window allows.
    rates = np.minimum(network.bare_links[0][network.linked], network.window_rate(*pairs.T))
    yield _LimitGroup(links, rates.tolist(), [link_index])


def _send_receive_limits(part: NetworkPart, places: Sequence[Host | Site], place_of: IntArray) -> Iterator[_LimitGroup]:
    """Yield the send, receive and combined rate limits of the hosts' network cards, or of the sites' uplinks."""
    source_place, target_place = np.meshgrid(place_of, place_of, indexing="ij")
    outgoing = np.where(source_place != target_place, source_place, -1)
    incoming = np.where(source_place != target_place, target_place, -1)
    ends: dict[Direction, list[IntArray]] = {"send": [outgoing], "receive": [incoming], "both": [outgoing, incoming]}
    for direction, used in ends.items():
        limits = [Limit(part, (k,), direction) for k in range(len(places))]
        yield _LimitGroup(limits, [getattr(place, direction) for place in places], used)
