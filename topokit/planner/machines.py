"""Which machines might train: all, the fast ones, the well connected ones, one site, or sites as replicas."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from topokit.matrix import FloatArray
from topokit.network import Network
from topokit.network.sites import find_sites

Machines = tuple[int, ...]
GAP = 1.2  # times: what is less slow than the next machine is as fast
TRIED = 3  # gaps, sites, and sizes of sites
PEERS = 32  # by whose links a machine is judged
MOST_CLUSTERED = 2000  # hosts among which sites are looked for


def groupings(network: Network, size: float, pace: FloatArray) -> Iterator[list[Machines]]:
    """Yield the nodes by host, and by site; each group has its fastest first."""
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
    """Return sets of two or more nodes, but not of all, that may be faster than all."""
    rates, nodes = _rates(network), network.nodes
    found = []
    for score in (pace, rates):
        order = np.argsort(-score, kind="stable")
        gaps = score[order[:-1]] / score[order[1:]]
        found += [order[: k + 1] for k in np.argsort(-gaps)[:TRIED] if gaps[k] > GAP]
    order = np.argsort(-pace * rates, kind="stable")
    found += [order[: nodes >> halvings] for halvings in range(1, nodes.bit_length())]
    for groups in grouped:
        found += map(np.array, sorted(groups, key=lambda group: -pace[list(group)].sum())[:TRIED])
    return list(dict.fromkeys(tuple(sorted(some.tolist())) for some in found if len(some) > 1))


def clique(network: Network, pace: FloatArray) -> list[Machines]:
    """Return the nodes of a greedy clique of the links, as an all-reduce and FSDP need; none if it has one node."""
    linked, found = network.linked, list[int]()
    for node in np.argsort(-pace * _rates(network), kind="stable").tolist():
        if linked[node, found].all():
            found.append(node)
    return [tuple(sorted(found))] if len(found) > 1 else []


def meshes(groups: list[Machines]) -> Iterator[tuple[Machines, int]]:
    """Yield nodes site by site, and how many each site gives: a device mesh needs equally many."""
    for each in sorted({len(group) for group in groups} - {1})[:TRIED]:
        nodes = tuple(node for group in groups if len(group) >= each for node in sorted(group[:each]))
        if len(nodes) > each:
            yield nodes, each


def _rates(network: Network) -> FloatArray:
    """Return the mean rate of each node's exchanges with some others."""
    n = network.nodes
    own, offset = np.meshgrid(np.arange(n), np.arange(1, n, max(1, n // PEERS)))
    ends = np.stack((own, (own + offset) % n))
    cards = np.array([min(host.send, host.receive) for host in network.hosts])[network.host_of]
    rates = np.minimum(network.link(ends, ends[::-1])[0], cards[ends]).min(axis=0)
    return np.asarray(np.nan_to_num(rates, nan=1e-15, posinf=1e15).mean(axis=0))
