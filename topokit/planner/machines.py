"""Which machines might train: all, the fast ones, the well connected ones, one site, or sites as replicas."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from topokit.matrix import FloatArray, IntArray
from topokit.network import Network
from topokit.network.sites import find_sites

Machines = tuple[int, ...]
GAP = 1.2  # machines whose speeds differ by a smaller factor count as equally fast
TRIED = 3  # the number of gaps, sites, and sizes of sites that are tried
PEERS = 32  # the number of links by which a machine is judged
MOST_CLUSTERED = 2000  # the largest number of hosts that are clustered into sites


def groupings(network: Network, size: float, pace: FloatArray) -> Iterator[list[Machines]]:
    """Yield partitions of the nodes: one by host, then one by site. Trivial partitions are skipped.

    `pace` is the compute speed of each node. Within each group, the fastest node comes first.
    """
    found = [[host.nodes for host in network.hosts]]
    if network.sites:
        outside = [host.nodes for host in network.hosts if (network.site_of[list(host.nodes)] < 0).all()]
        found.append([site.nodes for site in network.sites] + outside)
    elif len(network.links) > 1 and len(network.hosts) <= MOST_CLUSTERED:
        found.append(find_sites(network, size))
    for groups in found:
        if 1 < len(groups) < network.nodes:
            yield [tuple(sorted(group, key=lambda node: -pace[node])) for group in groups]


def subsets(network: Network, pace: FloatArray, grouped: list[list[Machines]]) -> list[Machines]:
    """Return subsets of the nodes that may train faster than the whole cluster. Each has at least two nodes.

    The candidates are the fastest nodes, the best connected nodes, and single hosts or sites.
    """
    rates, nodes = _rates(network), network.nodes
    found = []
    for score in (pace, rates):
        order = np.argsort(-score, kind="stable")
        gaps = score[order[:-1]] / score[order[1:]]
        found += [order[: k + 1] for k in np.argsort(-gaps)[:TRIED] if gaps[k] > GAP]
        # Without a gap, too: the nodes that are fastest together, if all wait for the slowest of them.
        together = np.arange(1, nodes + 1) * score[order]
        if together.max() > together[-1]:
            found.append(order[: together.argmax() + 1])
    order = np.argsort(-pace * rates, kind="stable")
    found += [order[: nodes >> halvings] for halvings in range(1, nodes.bit_length())]
    for groups in grouped:
        found += map(np.array, sorted(groups, key=lambda group: -pace[list(group)].sum())[:TRIED])
    return list(dict.fromkeys(tuple(sorted(some.tolist())) for some in found if len(some) > 1))


def clique(network: Network, pace: FloatArray) -> list[Machines]:
    """Greedily select nodes that are all linked to each other, as an all-reduce and FSDP require.

    Return a list with this one set of nodes, or an empty list if the set has only one node.
    """
    linked, found = network.linked, list[int]()
    for node in np.argsort(-pace * _rates(network), kind="stable").tolist():
        if linked[node, found].all():
            found.append(node)
    return [tuple(sorted(found))] if len(found) > 1 else []


def meshes(groups: list[Machines]) -> Iterator[tuple[Machines, int]]:
    """Yield device meshes that use equally many nodes from each group, as (nodes, nodes per group).

    The nodes are listed group by group. Groups that are too small are left out.
    """
    for each in sorted({len(group) for group in groups} - {1})[:TRIED]:
        nodes = tuple(node for group in groups if len(group) >= each for node in sorted(group[:each]))
        if len(nodes) > each:
            yield nodes, each


def by_host(network: Network, machines: Machines) -> list[Machines]:
    """Group nodes by their host."""
    groups: dict[int, list[int]] = {}
    for node in machines:
        groups.setdefault(int(network.host_of[node]), []).append(node)
    return [tuple(nodes) for nodes in groups.values()]


def in_launch_order(network: Network, machines: Machines) -> Machines:
    """Put the nodes of each host next to each other, because torchrun gives a host's processes consecutive ranks."""
    return tuple(node for nodes in by_host(network, machines) for node in nodes)


def effective_sites(speeds: FloatArray) -> FloatArray:
    """Return 1 / sum(w^2) for the first site, the first two, and so on, where w are their shares of a split batch.

    Examples
    --------
    >>> effective_sites(np.array([1, 1, 0.5])).round(2).tolist()
    [1.0, 2.0, 2.78]
    """
    return np.asarray(np.round(speeds.cumsum() ** 2 / (speeds**2).cumsum(), 9))


def fastest_sites(sites: list[Machines], pace: FloatArray, most: float) -> list[Machines]:
    """Select the fastest sites, as many as count as at most `most` effective sites.

    Return a list with this one set of nodes, or an empty list if the set has only one site.
    """
    speeds = np.array([len(site) * pace[list(site)].min() for site in sites])
    order = np.argsort(-speeds, kind="stable")
    chosen = order[effective_sites(speeds[order]) <= most]
    return [tuple(sorted(node for k in chosen for node in sites[k]))] if len(chosen) > 1 else []


def sampled_pairs(nodes: int) -> tuple[IntArray, IntArray]:
    """Pair each node with an evenly spaced sample of other nodes.

    Return (sources, targets), each of shape (peers, n).
    """
    own, offset = np.meshgrid(np.arange(nodes), np.arange(1, nodes, max(1, nodes // PEERS)))
    return own, (own + offset) % nodes


def _rates(network: Network) -> FloatArray:
    """Return the mean rate of each node's exchanges with some of its peers."""
    ends = np.stack(sampled_pairs(network.nodes))
    cards = np.array([min(host.send, host.receive) for host in network.hosts])[network.host_of]
    rates = np.minimum(network.link(ends, ends[::-1])[0], cards[ends]).min(axis=0)
    return np.asarray(np.nan_to_num(rates, nan=1e-15, posinf=1e15).mean(axis=0))
