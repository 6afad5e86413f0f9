"""Decide which node of a schedule each rank plays, and keep its models on the schedule's links."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from hashlib import sha256
from itertools import chain, islice
from statistics import mode
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, join_with_and
from topokit.network.names import node_names_from_hosts
from topokit.node_names import Name, NodeNames, name_as_integer
from topokit.schedule import Schedule
from topokit_trainer.common.ranks.firewalls import Routes
from topokit_trainer.common.ranks.node_split import NodeSplit
from topokit_trainer.common.ranks.waits import MAX_LISTED_RANKS, format_ranks
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.same_design import in_place_of, is_same_design
from topokit_trainer.common.transport.broadcast_trees import communicating_pairs

NODE_ENV_VARIABLE = "TOPOKIT_NODE"
BY_RANK = "by-rank"
MAX_LISTED_HOSTS = 32
HOW_TO_CHOOSE_NODES = (
    f"set {NODE_ENV_VARIABLE} (or node=) to each rank's own node, "
    f"or to {BY_RANK} to give the nodes to the ranks in order"
)


class Claim(NamedTuple):
    """What a rank tells the others: its `node`, if it has named one, its host, and what it knows of the schedule."""

    node: str
    host: str
    rounds: str
    names: str
    has_given_links: bool

    @classmethod
    def of(cls, schedule: Schedule, node: Name | None) -> Claim:
        """Return the claim of this rank."""
        all_names = repr((schedule.names.name_lists, _host_names_from_placement(schedule)))
        names_hash = sha256(all_names.encode()).hexdigest()[:16]
        return cls(
            node=_requested_node(node),
            host=socket.gethostname(),
            rounds=schedule.content_hash,
            names=names_hash,
            has_given_links=schedule.names.is_given,
        )


def agree_on_schedule(
    schedule: Schedule, claims: Sequence[Claim], rank: int, gather: Callable[[Any], list[Any]]
) -> tuple[Schedule, list[Claim]]:
    """Take rank 0's schedule if it is another result of this rank's design, and return it with the new claims.

    All ranks pass the same `claims`. They communicate only if these differ. The callers refuse differences that remain.
    """
    if len({claim.rounds for claim in claims}) == 1:
        return schedule, list(claims)
    return exchange_schedule(schedule, claims, rank, gather)


def exchange_schedule(
    schedule: Schedule, claims: Sequence[Claim], rank: int, gather: Callable[[Any], list[Any]]
) -> tuple[Schedule, list[Claim]]:
    """Like `agree_on_schedule`, but call `gather` twice, whatever the claims are."""
    text = gather(schedule.dumps() if rank == 0 and not schedule.has_function else None)[0]
    if text is not None and claims[rank].rounds != claims[0].rounds:
        first = Schedule.loads(text, "the schedule of rank 0")
        if is_same_design(first, schedule):
            schedule = in_place_of(schedule, first)
    own = Claim.of(schedule, None)._replace(node=claims[rank].node)
    return schedule, [Claim(*claim) for claim in gather(own)]


def assign_nodes_to_ranks(world: World, schedule: Schedule, claims: Sequence[Claim]) -> tuple[World, str]:
    """Return the `World` whose ranks are in the order of their nodes, and a note on who plays which.

    All ranks pass the same `claims`, so all raise the same errors.
    """
    if world.size == 1:
        return world, ""
    if world.size > schedule.nodes or len({claim.rounds for claim in claims}) > 1:  # the callers explain both
        return world, ""
    if len({claim.names for claim in claims}) > 1:
        raise InputError(f"the ranks have other names for the nodes of {schedule.name}; use one schedule file on all")
    split = world.split(schedule.nodes)
    nodes = _resolve_nodes_of_ranks(schedule, claims, split)
    if nodes is not None and nodes != sorted(nodes):
        world = world.among(sorted(range(world.size), key=nodes.__getitem__))
    if any(claim.has_given_links for claim in claims):
        world = _restrict_routes_to_links(world, schedule)
    return world, _describe_assignment(schedule, claims, nodes, split)


def _restrict_routes_to_links(world: World, schedule: Schedule) -> World:
    """Return the `World` whose large messages pass only between ranks that the schedule links."""
    pairs = communicating_pairs(schedule, world.size)
    if not pairs:
        return world
    linked = np.eye(world.size, dtype=bool)
    linked[tuple(np.transpose(pairs))] = True
    usable = linked | linked.T
    if world.routes is not None:
        usable = usable & world.routes.linked
    return replace(world, routes=Routes.if_needed(usable) or world.routes)


def _describe_assignment(
    schedule: Schedule, claims: Sequence[Claim], nodes: list[list[int]] | None, split: NodeSplit
) -> str:
    """Say which host plays which node, if the nodes stand for particular machines."""
    is_chosen = nodes is not None or any(claim.node for claim in claims)
    has_names = schedule.names.has_names or _host_names_from_placement(schedule)
    has_several_hosts = len({claim.host for claim in claims}) > 1
    if has_several_hosts:
        needs_note = has_names or schedule.names.is_given
    else:
        needs_note = has_names and not is_chosen
    if not needs_note:
        return ""
    roles = []
    for rank, claim in enumerate(claims):
        own = split.nodes_of(rank) if nodes is None else nodes[rank]
        names = [schedule.names.name_lists[0][node] for node in own]
        roles.append(f"rank {rank} on {claim.host} plays {join_with_and(names, 3)}")
    role_list = join_with_and(roles, MAX_LISTED_HOSTS if has_several_hosts else MAX_LISTED_RANKS)
    if is_chosen:
        return role_list
    reason = "no host is named like a node" if has_several_hosts else "all ranks share one host"
    return f"{reason}, so {role_list}; to choose, set {NODE_ENV_VARIABLE} on each rank"


def node_name(schedule: Schedule, number: int) -> Name:
    """Return what the user's graph calls a node."""
    if schedule.labels is None:
        return number
    return schedule.labels[number]


def node_of_single_rank(schedule: Schedule | None, node: Name | None) -> Name:
    """Return the node of a single rank that tries a script: the one that it is named like, or else the first."""
    if schedule is None or schedule.labels is None:
        return name_as_integer(_requested_node(node)) or 0
    nodes = _resolve_nodes_of_ranks(
        schedule, [Claim.of(schedule, node)], NodeSplit(schedule.nodes, ranks=schedule.nodes)
    )
    if nodes is None:
        return node_name(schedule, 0)
    return node_name(schedule, nodes[0][0])


def _resolve_nodes_of_ranks(schedule: Schedule, claims: Sequence[Claim], split: NodeSplit) -> list[list[int]] | None:
    """Return the nodes of each rank, or None if the ranks keep their order."""
    requested = [claim.node for claim in claims if claim.node]
    names_by_host, known_names = _node_names_for_hosts(schedule)
    host_of = [_match_host_spelling(claim.host, known_names) for claim in claims]
    sizes = _node_counts_of_ranks(host_of, names_by_host, split)
    unnamed_ranks = [rank for rank, claim in enumerate(claims) if not claim.node]
    machines = [host_of[rank] for rank in unnamed_ranks]
    host_of_each_node = [host_of[rank] for rank in unnamed_ranks for _ in range(sizes[rank])]
    hosts = node_names_from_hosts(host_of_each_node)
    is_trial = len(set(machines)) == 1 and not known_names.issuperset(hosts)  # one machine stands in for all
    if set(requested) == {BY_RANK}:
        return None
    if not requested and (is_trial or known_names.isdisjoint([*machines, *hosts])):
        return None
    if requested and max(sizes) > 1:
        raise InputError(f"a rank can name its node only if it has one; start {schedule.nodes} ranks, or omit it")
    names = names_by_host if known_names.issuperset(requested) else schedule.names
    requested_nodes = _look_up_nodes(names, requested, "the ranks' nodes")
    host_nodes = _look_up_nodes(names_by_host, hosts, "the hosts")
    nodes = []
    for claim, size in zip(claims, sizes, strict=True):
        remaining_nodes = requested_nodes if claim.node else host_nodes
        nodes.append(list(islice(remaining_nodes, size)))
    _check_assignment(schedule, nodes, split)
    return nodes


def _node_counts_of_ranks(host_of: list[str], names: NodeNames, split: NodeSplit) -> list[int]:
    """Return how many nodes each rank will hold, once the ranks are in the order of their hosts' nodes."""
    first_node: dict[str, int] = {}
    for spelling in names.name_lists:
        for node, name in enumerate(spelling):
            first_node.setdefault(name, node)
    first_nodes = [first_node.get(host, first_node.get(f"{host}:0", 0)) for host in host_of]
    places = np.argsort(np.argsort(first_nodes, kind="stable"))
    sizes: list[int] = split.sizes[places].tolist()
    return sizes


def _node_names_for_hosts(schedule: Schedule) -> tuple[NodeNames, set[str]]:
    """Return the names by which hosts find their nodes, and all their spellings."""
    placed_hosts = _host_names_from_placement(schedule)
    if placed_hosts:
        names = NodeNames(schedule.nodes, placed_hosts)
    else:
        names = schedule.names
    return names, {name for spelling in names.name_lists for name in spelling if names.has_names}


def _look_up_nodes(names: NodeNames, wanted: list[str], what: str) -> Iterator[int]:
    """Return the numbers of the `wanted` nodes. An error also says how else ranks can choose their nodes."""
    try:
        return iter(names.find(wanted, what))
    except InputError as error:
        message = str(error)
        if not message.endswith("?"):
            message += "."
        raise InputError(f"{message} Otherwise, {HOW_TO_CHOOSE_NODES}") from None


def _check_assignment(schedule: Schedule, nodes: list[list[int]], split: NodeSplit) -> None:
    """Raise `InputError` unless each rank has one of the split's ranges of nodes to itself."""
    for rank, own in enumerate(nodes):
        if -1 in own:
            raise InputError(f"rank {rank} is a node that was removed from {schedule.name}; {HOW_TO_CHOOSE_NODES}")
    node = mode(chain.from_iterable(nodes))  # if any node occurs twice, the most frequent one does
    holders = [rank for rank, own in enumerate(nodes) for other in own if other == node]
    if len(holders) > 1:
        raise InputError(
            f"{format_ranks(holders)} are the same node, {node_name(schedule, node)}; {HOW_TO_CHOOSE_NODES}"
        )
    if any(len(set(split.rank_of[own])) > 1 for own in nodes):
        raise InputError(f"a rank holds consecutive nodes, and those of a host are not; start {split.nodes} ranks")


def _requested_node(node: Name | None) -> str:
    """Return the node that the argument or else the environment asks for, or an empty string."""
    if node is None:
        return os.environ.get(NODE_ENV_VARIABLE, "")
    return str(node)


def _host_names_from_placement(schedule: Schedule) -> list[str]:
    """Return the name of each node by its host, if the schedule places all of them on hosts with real names."""
    placement = sorted(schedule.placement or (), key=lambda place: place.node)
    hosts = [place.host for place in placement if place.host]
    are_unnamed = all(host == f"host{k}" for k, host in enumerate(dict.fromkeys(hosts)))
    if are_unnamed or len(hosts) < schedule.nodes:
        return []
    return node_names_from_hosts(hosts)


def _match_host_spelling(host: str, names: set[str]) -> str:
    """Spell a host's name as the nodes do. Case does not count, nor does a domain that only one side has."""
    own = f"{host.lower()}."
    known_hosts = {name.partition(":")[0] for name in names if not name.isdigit()}  # the host 10.0.0.1 is not node 10
    matches = []
    for name in known_hosts:
        other = f"{name.lower()}."
        if own.startswith(other) or other.startswith(own):
            matches.append(name)
    if len(matches) == 1:
        return matches[0]
    return host
