"""Sequences for hosts of several GPUs, where messages inside a host are cheap and messages between hosts are expensive.

Node number = host * (GPUs per host) + local rank, as launchers number their ranks.
"""

from __future__ import annotations

from math import lcm

import numpy as np

from topokit.building.find_topology import find_topology
from topokit.constructions.kronecker import hyper_cuboid_rounds, kronecker_with_identities
from topokit.matrix import MixingMatrix
from topokit.registry import Promise, topology
from topokit.topologies.common import rectangle_sides, rectangle_size_error
from topokit.topologies.underlying import inner_topology_size_error, underlying_rounds


def _two_level_size_error(
    nodes: int, hosts: int | None = None, gpus: int | None = None, outer: str = "exponential"
) -> str | None:
    reason = rectangle_size_error(nodes, (2, 2), hosts=hosts, gpus=gpus)
    if reason is not None:
        return reason
    num_hosts, _ = rectangle_sides(nodes, hosts, gpus)
    outer_reason = inner_topology_size_error(num_hosts, outer)
    if outer_reason is not None:
        return f"of {num_hosts} hosts cannot use {outer} between the hosts, because that topology {outer_reason}"
    return None


def _two_level_promise(
    nodes: int, hosts: int | None = None, gpus: int | None = None, outer: str = "exponential"
) -> Promise:
    hosts, gpus = rectangle_sides(nodes, hosts, gpus)
    entry, parameters = find_topology(outer)
    if entry.promise:
        outer_promise = entry.promise(hosts, **parameters)
    else:
        outer_promise = Promise(degree=hosts - 1, period=1 if entry.kind == "static" else None)
    period = None
    if outer_promise.period is not None:
        period = 2 * outer_promise.period
    outer_mean_degree = outer_promise.mean_degree
    if outer_mean_degree is None:
        outer_mean_degree = outer_promise.degree
    return Promise(
        degree=max(gpus - 1, outer_promise.degree),
        period=period,
        exact=outer_promise.exact,
        mean_degree=(gpus - 1 + outer_mean_degree) / 2,
    )


@topology(
    "two-level",
    "sequence",
    summary="alternates between averaging inside each host and mixing between hosts with any other topology",
    source="folklore (hierarchical averaging)",
    obstacle=_two_level_size_error,
    directed=True,
    sizes="hosts x GPUs, at least 2 x 2",
    degree="max(GPUs - 1, outer's)",
    period="2 x outer's",
    exact="if outer is",
    promise=_two_level_promise,
    instead=("one-peer-exponential",),
    nested="outer",
)
def two_level(
    nodes: int, hosts: int | None = None, gpus: int | None = None, outer: str = "exponential"
) -> tuple[MixingMatrix, ...]:
    """Build rounds that alternate between averaging inside every host and mixing between the hosts.

    Even rounds are I (x) J_G: the G GPUs of every host average exactly (an all-reduce over the fast links). Odd rounds
    are W_t (x) I_G, W_t being the rounds of the outer topology among the hosts: every local rank mixes with the same
    local rank of other hosts. The product of two such rounds is W_t (x) J_G.

    One round with the matrix W_t (x) J_G would do the same, but would send G times as many messages between hosts:
    every GPU would send to all G GPUs of a neighbouring host instead of one.

    Parameters
    ----------
    hosts, gpus : int, optional
        Number of hosts, and of GPUs per host, G: at least 2 each. If only one is given, the other is derived from
        `nodes`. Default: the factors of `nodes` closest to each other, with no more hosts than GPUs per host.
    outer : str, default "exponential"
        Name of a static topology or a sequence among the hosts. It uses its default weights, and the seed 0.

    Examples
    --------
    >>> inside, between = two_level(4)
    >>> inside.to_dense().tolist()[0], between.to_dense().tolist()[0]
    ([0.5, 0.5, 0.0, 0.0], [0.5, 0.0, 0.5, 0.0])
    """
    hosts, gpus = rectangle_sides(nodes, hosts, gpus)
    inside = hyper_cuboid_rounds((gpus, hosts))[0]
    rounds = []
    for W in underlying_rounds(hosts, outer, seed=0):
        between = kronecker_with_identities(1, W, gpus)
        rounds += [inside, between]
    return tuple(rounds)


def _count_outer_and_inner_distances(hosts: int, gpus: int) -> tuple[int, int]:
    """Return the numbers of distances between hosts and inside a host: ceil(log2 hosts) and ceil(log2(G - 1))."""
    return (hosts - 1).bit_length(), (gpus - 2).bit_length()


def _inner_outer_promise(nodes: int, hosts: int | None = None, gpus: int | None = None) -> Promise:
    hosts, gpus = rectangle_sides(nodes, hosts, gpus)
    period = lcm(gpus, *_count_outer_and_inner_distances(hosts, gpus))
    # All weights are 1/2, so a product of rounds can have the entries 1/n only if n is a power of two.
    is_power_of_two = nodes & (nodes - 1) == 0
    return Promise(degree=1, period=period, exact=None if is_power_of_two else False)


@topology(
    "inner-outer-exponential",
    "sequence",
    summary="in each round, one local rank per host mixes with another host, and the other ranks mix inside the host",
    source="BlueFog (Ying, Yuan, Hu, Chen, Yin 2021, arXiv 2111.04287)",
    obstacle=lambda nodes, hosts=None, gpus=None: rectangle_size_error(nodes, (2, 3), hosts=hosts, gpus=gpus),
    directed=True,
    sizes="hosts x GPUs, at least 2 x 3",
    degree="1",
    period="lcm(G, E_in, E_out)",
    promise=_inner_outer_promise,
    instead=("one-peer-exponential",),
)
def inner_outer_exponential(nodes: int, hosts: int | None = None, gpus: int | None = None) -> tuple[MixingMatrix, ...]:
    """Build one period of BlueFog's one-peer sequence for hosts of several GPUs.

    In round t local rank t mod G of every host sends to the same local rank of the host at distance 2^(t mod E_out), so
    that one message leaves a host. The G - 1 other local ranks, in their cyclic order, send to the rank at distance
    2^(t mod E_in) among them. Every node averages its own value with the value that it receives.

    E_out is ceil(log2 hosts), and E_in is ceil(log2(G - 1)).

    As in BlueFog, a node sends to the node at the given distance; in `one_peer_exponential` it receives from that node.
    Each local rank sends outside its host only in every G-th round, so it does not use all distances if G and E_out
    have a common factor.

    Parameters
    ----------
    hosts, gpus : int, optional
        Number of hosts, at least 2, and of GPUs per host, G, at least 3. If only one is given, the other is derived
        from `nodes`. Default: the factors of `nodes` closest to each other, with no more hosts than GPUs per host.

    Examples
    --------
    Two hosts of three GPUs: in round 0 nodes 0 and 3 exchange, and so do the other two nodes of each host.

    >>> W = inner_outer_exponential(6)[0]
    >>> [int(np.flatnonzero(row)[np.flatnonzero(row) != i][0]) for i, row in enumerate(W.to_dense())]
    [3, 2, 1, 0, 5, 4]
    """
    hosts, gpus = rectangle_sides(nodes, hosts, gpus)
    num_outer_distances, num_inner_distances = _count_outer_and_inner_distances(hosts, gpus)
    node_ids = np.arange(nodes)
    host, rank = np.divmod(node_ids, gpus)
    rounds = []
    for t in range(lcm(gpus, num_outer_distances, num_inner_distances)):
        outward_rank = t % gpus
        from_host = (host - (1 << t % num_outer_distances)) % hosts
        # The position among the ranks that mix inside the host, starting after the rank that sends outside.
        place = (rank - outward_rank - 1) % gpus
        from_place = (place - (1 << t % num_inner_distances)) % (gpus - 1)
        from_rank = (outward_rank + 1 + from_place) % gpus
        source = np.where(rank == outward_rank, from_host * gpus + rank, host * gpus + from_rank)
        W = MixingMatrix.from_quotients(nodes, np.append(node_ids, node_ids), np.append(node_ids, source), 1, 2)
        rounds.append(W)
    return tuple(rounds)
