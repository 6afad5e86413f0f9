"""Channels and links, for methods in which a receiver keeps state about each sender.

A channel is a group of neighbours that receive from a node in the same rounds, and therefore get the same messages. On
a static graph, each node has one channel. In one-peer rounds, each node has one channel per partner. A channel's state
changes only in rounds in which the node sends on that channel, so the node's other neighbours need no update.

If random rounds can link any two nodes, no two neighbours always receive together, so a node has one channel for each
other node.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import TypeVar

import numpy as np

from topokit.errors import InputError
from topokit.kinds import Drawn, Kind, Matchings
from topokit.kinds.failing import Failing
from topokit.kinds.kind import pair_averages
from topokit.matrix import IntArray, MixingMatrix
from topokit.schedule import Schedule
from topokit.spectral import is_symmetric
from topokit_trainer.common.mixing.operators import MixingOperator
from topokit_trainer.common.mixing.rounds import Route, off_diagonal_entries, route_rows
from topokit_trainer.common.ranks.world import World

Rows = TypeVar("Rows", int, IntArray)


class Channels:
    """Groups each node's neighbours into channels. The neighbours in a channel receive in the same rounds.

    Attributes
    ----------
    count : int
        The largest number of channels that any node has.
    edges : ndarray
        All directed edges in ascending order, each encoded as ``receiver * nodes + sender``.
    """

    def __init__(self, schedule: Schedule) -> None:
        self.nodes = n = schedule.nodes
        if links_any_pair(schedule.rule):
            receiver, sender = np.nonzero(~np.eye(n, dtype=bool))
            self.edges = receiver * n + sender
            self._channel_of_edge = receiver - (receiver > sender)  # a node has no channel to itself
        else:
            groups = _edge_ids_by_group(schedule)
            self.edges = np.unique(np.concatenate(groups))
            self._channel_of_edge = self._number_channels(groups)
        self.count = int(self._channel_of_edge.max(initial=0)) + 1

    def _number_channels(self, groups: Sequence[IntArray]) -> IntArray:
        """Return the sender's channel of each edge, given the groups of edges that are used together."""
        is_in_group = np.stack([np.isin(self.edges, group) for group in groups])
        # Edges that are in the same groups have the same pattern.
        _, pattern = np.unique(np.packbits(is_in_group, axis=0), axis=1, return_inverse=True)
        # Channels of a sender are numbered in the order in which they first open.
        first_group = is_in_group.argmax(axis=0)
        sender = self.edges % self.nodes
        channel_keys = np.stack((sender, first_group, pattern.reshape(-1)))
        channels, channel_of_edge = np.unique(channel_keys, axis=1, return_inverse=True)
        return channel_of_edge.reshape(-1) - np.searchsorted(channels[0], sender)

    def channel_index(self, receiver: IntArray, sender: IntArray) -> IntArray:
        """Return, for each pair of a receiver and a sender, the index of the sender's channel that connects them."""
        return self._channel_of_edge[np.searchsorted(self.edges, receiver * self.nodes + sender)]


@dataclass(frozen=True)
class ChannelRound:
    """One rank's plan for one round of gossip, on tensors that have one row per channel of each local node.

    A channel is open in a round if its node sends on it in that round.

    Attributes
    ----------
    route : Route
        The rows that are sent to and received from each other rank.
    operator : MixingOperator
        Mixes the rows of the open channels.
    rows : ndarray
        The rows of the open channels.
    owners : ndarray
        The local node that each of `rows` belongs to.
    fan_out : ndarray
        The number of nodes that receive each row in `rows`.
    remote_rows : ndarray
        The index in `ChannelPlans.arriving` of each row that is received in this round.
    senders, receivers : ndarray
        The two nodes of each message that this rank sends, in the order of `rows`.
    """

    route: Route
    operator: MixingOperator
    rows: IntArray
    owners: IntArray
    fan_out: IntArray
    remote_rows: IntArray
    senders: IntArray
    receivers: IntArray


class ChannelPlans:
    """Computes and caches this rank's `ChannelRound` for each round of a schedule.

    Parameters
    ----------
    cached_random_rounds : int
        The number of plans to cache for a random schedule. Random rounds repeat only if the same run is repeated.

    Attributes
    ----------
    rows : int
        The number of local rows. Row ``c * len(local) + k`` is channel c of this rank's k-th node.
    route_of_all_channels : Route
        The route of a round in which all channels are open.
    arriving : list of (int, int)
        The node and the channel of each row that this rank receives in any round.
    """

    def __init__(self, schedule: Schedule, world: World, cached_random_rounds: int = 1) -> None:
        self.channels = channels = Channels(schedule)
        self.links_any_pair = links_any_pair(schedule.rule)
        self._schedule = schedule
        self._world = world
        self.local = world.local_nodes(schedule.nodes)
        self._split = split = world.split(schedule.nodes)
        self.rows = channels.count * len(self.local)
        self._max_rows = channels.count * int(split.sizes.max())  # of any rank
        receiver, sender = np.divmod(channels.edges, channels.nodes)
        sender_rank, row = self._rank_and_row_of(sender, receiver)
        self.route_of_all_channels, _ = route_rows(world.rank, sender_rank, row, split.rank_of[receiver], self.rows)
        self._arriving_ids = _received_row_ids(self.route_of_all_channels, self._max_rows)
        rank, row = np.divmod(self._arriving_ids, self._max_rows)
        numbers, node_on_rank = np.divmod(row, split.sizes[rank])
        nodes = split.starts[rank] + node_on_rank
        self.arriving: list[tuple[int, int]] = list(zip(nodes.tolist(), numbers.tolist(), strict=True))
        cache_size = cached_random_rounds if schedule.period is None else 1024
        self._cached_plan = lru_cache(cache_size)(self._plan_round)

    def node_and_channel_of(self, row: Rows) -> tuple[Rows, Rows]:
        """Return the node and the channel number of a row of this rank's tensors, or of each row in an array.

        A channel is a group of neighbours that get the same messages from a node. Each node has one row per channel.
        """
        channel, node_on_rank = divmod(row, len(self.local))
        return self.local.start + node_on_rank, channel

    def __call__(self, round_number: int) -> ChannelRound:
        """Return this rank's plan for a round."""
        period = self._schedule.period
        if period is not None:
            round_number %= period
        return self._cached_plan(round_number)

    def _rank_and_row_of(self, node: IntArray, receiver: IntArray) -> tuple[IntArray, IntArray]:
        """Return the rank that holds each node, and the row on that rank of the node's channel to `receiver`."""
        split = self._split
        rank = split.rank_of[node]
        return rank, self.channels.channel_index(receiver, node) * split.sizes[rank] + split.row_of[node]

    def _plan_round(self, round_number: int) -> ChannelRound:
        rank = self._world.rank
        matrix = self._schedule.round(round_number)
        # Only some of a function's rounds were checked before the run. All ranks draw this one, so all raise.
        if self._schedule.rule.is_black_box and not is_symmetric(matrix):
            raise InputError(
                f"compressed gossip needs symmetric mixing matrices, and round {round_number} of {self._schedule.name} "
                "is asymmetric; return an undirected graph or a symmetric matrix in every round"
            )
        receiver, sender, weight = off_diagonal_entries(matrix)
        receiver_rank, receiver_row = self._rank_and_row_of(receiver, sender)
        sender_rank, sender_row = self._rank_and_row_of(sender, receiver)
        channel = sender_row // self._split.sizes[sender_rank]
        order = np.lexsort((sender, channel, receiver_row))  # sort each row's neighbours by channel, then by node
        receiver_rank, receiver_row = receiver_rank[order], receiver_row[order]
        sender_rank, sender_row = sender_rank[order], sender_row[order]

        route, index = route_rows(rank, sender_rank, sender_row, receiver_rank, self.rows)
        fan_out = np.bincount(sender_row[sender_rank == rank], minlength=self.rows)
        open_rows = np.flatnonzero(fan_out)
        # The operator sees only the open rows, followed by the received rows.
        index = np.where(index < self.rows, np.searchsorted(open_rows, index), index - self.rows + open_rows.size)
        is_received_here = receiver_rank == rank
        indptr = np.searchsorted(receiver_row[is_received_here], [*open_rows, self.rows])
        operator = MixingOperator(open_rows.size, indptr, index, weight[order][is_received_here])
        remote_rows = np.searchsorted(self._arriving_ids, _received_row_ids(route, self._max_rows))
        owners = open_rows % len(self.local)
        (own,) = np.nonzero(sender_rank == rank)
        own = order[own[np.argsort(sender_row[own], kind="stable")]]
        return ChannelRound(
            route, operator, open_rows, owners, fan_out[open_rows], remote_rows, sender[own], receiver[own]
        )


class LinkEnds:
    """The endpoints of the schedule's links that belong to this rank's nodes.

    Each link has one endpoint at each of its two nodes. Endpoints are sorted by node, and then by the order in which
    their links are first used.

    Attributes
    ----------
    owner : ndarray
        The local node of each endpoint.
    neighbour : ndarray
        The node at the opposite end of each endpoint's link.
    of_nodes : list of slice
        The range of endpoints of each local node.
    """

    def __init__(self, schedule: Schedule, world: World) -> None:
        n = schedule.nodes
        self.local = world.local_nodes(n)
        self._rank = world.rank
        self._rank_of = world.split(n).rank_of
        edges, first_use = np.unique(np.concatenate(_edge_ids_by_group(schedule)), return_index=True)
        edges = edges[np.lexsort((first_use, edges % n))]
        neighbour, owner = np.divmod(edges, n)
        ascending = np.argsort(edges)
        # The other end of each link.
        opposite_end = ascending[np.searchsorted(edges, owner * n + neighbour, sorter=ascending)]
        bounds = np.searchsorted(owner, np.arange(self.local.start, self.local.stop + 1)).tolist()
        self._local_ends = slice(bounds[0], bounds[-1])
        self.owner = owner[self._local_ends]
        self.neighbour = neighbour[self._local_ends]
        self._opposite_end = opposite_end[self._local_ends]
        self.of_nodes = [slice(first - bounds[0], last - bounds[0]) for first, last in pairwise(bounds)]

    def route(self, ends: IntArray) -> tuple[Route, IntArray]:
        """Plan an exchange in which each endpoint in `ends` (ascending) swaps one row with the opposite endpoint.

        Return the route, and for each endpoint the index of the opposite endpoint's row. Local rows are indexed first,
        followed by the received rows.
        """
        opposite = self._opposite_end[ends]
        peer = self._rank_of[self.neighbour[ends]]
        is_remote = peer != self._rank
        arriving = np.sort(opposite[is_remote])
        opposite_row = np.searchsorted(ends, opposite - self._local_ends.start)
        opposite_row[is_remote] = ends.size + np.searchsorted(arriving, opposite[is_remote])
        peers = np.unique(peer[is_remote]).tolist()
        sends = {other: np.flatnonzero(peer == other) for other in peers}
        receives = {other: np.sort(opposite[rows]) for other, rows in sends.items()}
        return Route(sends, receives), opposite_row


def links_any_pair(rule: Kind) -> bool:
    """Return whether the rounds are drawn by a sampler or a user's function, and not from given graphs."""
    return isinstance(rule, Drawn) or rule.is_black_box


def require_symmetric_rounds(schedule: Schedule, algorithm: str) -> None:
    """Raise `InputError` if the schedule has failures or an asymmetric round."""
    rule = schedule.rule
    if isinstance(rule, Failing):
        raise InputError(
            f"{algorithm} keeps state that all neighbours must update alike, so it cannot use {schedule.name}; omit "
            "the failures, or use plain gossip"
        )
    if links_any_pair(rule):
        has_symmetric_rounds = not rule.violates("symmetric")
    else:  # TELEPORTATION has no connections, and its hand-overs go one way
        has_symmetric_rounds = rule.connections() is not None and all(map(is_symmetric, _edge_group_matrices(schedule)))
    if not has_symmetric_rounds:
        raise InputError(
            f"{algorithm} needs symmetric mixing matrices, and {schedule.name} has asymmetric ones; use an undirected "
            "schedule, such as 'ring' or 'base-2'"
        )


def require_fixed_symmetric_graphs(schedule: Schedule, algorithm: str) -> None:
    """Raise `InputError` if the schedule has failures or an asymmetric round, or can connect any pair at random."""
    if not isinstance(schedule.rule, Failing) and schedule.rule.connections() is None:
        raise InputError(
            f"{algorithm} keeps state for every possible neighbour, and in {schedule.name} any two nodes can be "
            "neighbours; use a schedule of fixed graphs (cyclic, sampled from a list, or matchings)"
        )
    require_symmetric_rounds(schedule, algorithm)


def _edge_group_matrices(schedule: Schedule) -> Sequence[MixingMatrix]:
    """Split the schedule's edges into groups that are always used in the same rounds; return one matrix per group."""
    rule = schedule.rule
    if isinstance(rule, Matchings):
        chances = list(zip(rule.matchings, rule.probabilities, strict=True))
        always_used = [edges for edges, p in chances if p == 1]
        groups = [np.concatenate([np.zeros((0, 2), dtype=np.int64), *always_used])]
        groups += [edges for edges, p in chances if 0 < p < 1]
        return [pair_averages(rule.nodes, edges, rule.weight) for edges in groups]
    return rule.connections() or ()


def _edge_ids_by_group(schedule: Schedule) -> list[IntArray]:
    """Return the edges of each matrix in `_edge_group_matrices`, encoded as ``receiver * nodes + sender``."""
    groups = map(off_diagonal_entries, _edge_group_matrices(schedule))
    return [target * schedule.nodes + source for target, source, _ in groups]


def _received_row_ids(route: Route, max_rows: int) -> IntArray:
    """Return an ID for each row that this rank receives: ``sender's rank * most_rows + row index on the sender``."""
    parts = [peer * max_rows + sender_rows for peer, sender_rows in sorted(route.receives.items())]
    if not parts:
        return np.zeros(0, dtype=np.int64)
    return np.concatenate(parts)
