"""Lower bounds on the time to compute an exact mean: from dual prices, from latency, and from network cuts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from topokit.matrix import BoolArray, FloatArray
from topokit.network.capacities import Capacities
from topokit.network.model import Network
from topokit.trees.growth import minimum_spanning_tree_cost


def price_bound(capacities: Capacities, prices: FloatArray) -> float:
    """Return a lower bound on the seconds per byte of any set of trees, given a dual price for each rate limit.

    The largest busy time of any rate limit is at least the price-weighted mean of all busy times. That mean equals the
    share-weighted mean cost of the trees, so it is at least the cost of a minimum spanning tree.
    """
    if not prices.any():
        return 0.0
    return minimum_spanning_tree_cost(capacities.edge_costs(prices / prices.sum()))


def latency_bound(capacities: Capacities) -> float:
    """Return a lower bound on the seconds of averaging along trees, from latency alone.

    For each root, add the largest shortest-path latency to the root and the largest from it. The bound is the minimum.
    """
    distances = shortest_path(csgraph_from_dense(capacities.latency, null_value=np.inf))
    return float((distances.max(axis=0) + distances.max(axis=1)).min())


class Cut(NamedTuple):
    """A cut of the network: the nodes on one side, and the seconds that each byte needs to cross it."""

    nodes: tuple[int, ...]
    byte_seconds: float


def narrowest_cut(network: Network) -> Cut:
    """Search for the cut with the least bandwidth, which gives a lower bound for any averaging algorithm.

    Every algorithm must send one vector across the cut in each direction. The candidates are each node, host and site,
    and the groups that form when the fastest links are joined first. The search may miss a narrower cut; the bound is
    then weaker, but still valid.
    """
    bandwidth = np.nan_to_num(network.link_matrices[0], nan=0.0, posinf=np.inf)
    best = Cut((0,), 0.0)
    for inside in _candidate_cuts(network, bandwidth):
        if inside.all() or not inside.any():
            continue
        rate = min(_max_rate_across_cut(network, bandwidth, inside), _max_rate_across_cut(network, bandwidth, ~inside))
        if 1 / rate > best.byte_seconds * (1 + 1e-9):
            smaller_side = inside if 2 * inside.sum() <= inside.size else ~inside
            best = Cut(tuple(np.flatnonzero(smaller_side).tolist()), 1 / rate)
    return best


def _candidate_cuts(network: Network, bandwidth: FloatArray) -> Iterator[BoolArray]:
    nodes = np.arange(network.nodes)
    for site in range(len(network.sites)):
        yield network.site_of == site
    for host in range(len(network.hosts)):
        yield network.host_of == host
    if len(network.hosts) < network.nodes:
        yield from (nodes == node for node in nodes)
    group = nodes.copy()
    for pair in np.argsort(-np.minimum(bandwidth, bandwidth.T), axis=None, kind="stable").tolist():
        one, other = divmod(pair, network.nodes)
        if group[one] != group[other]:
            group[group == group[other]] = group[one]
            yield group == group[one]


def _max_rate_across_cut(network: Network, bandwidth: FloatArray, inside: BoolArray) -> float:
    """Return an upper bound on the send rate from the nodes `inside` to the rest, with equal traffic both ways."""
    rates = [float(bandwidth[np.ix_(inside, ~inside)].sum())]
    for places, place_of in ((network.hosts, network.host_of), (network.sites, network.site_of)):
        senders = set(place_of[inside].tolist())
        receivers = set(place_of[~inside].tolist())
        if (senders & receivers) - {-1}:
            continue  # some bytes cross this cut without leaving their host or site
        for side, direction in ((senders, "send"), (receivers, "receive")):
            if -1 not in side:
                rates.append(sum(getattr(places[k], direction) for k in side))
                rates.append(sum(places[k].both for k in side) / 2)
        if places is network.hosts:
            rates.append(network.fabric / 2)
    return min(rates)
