"""Renumber a schedule so that it reuses the links of an older schedule, after a cluster has changed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from topokit.convergence.message_cost import measured_round_indices
from topokit.errors import InputError, warn_user
from topokit.learned.placement.assignment import search_assignment
from topokit.learned.placement.renumbering import renumbered, require_renumberable, validate_pinned_nodes
from topokit.matrix import BoolArray, IntArray
from topokit.matrix.traffic import messages_of_matrix
from topokit.network import Network
from topokit.network.model import require_network
from topokit.network.names import node_names_from_hosts
from topokit.node_names import NodeNames
from topokit.schedule import Schedule
from topokit.schedule.model import require_schedule
from topokit.schedule.recipe import hash_of_inputs, with_further_requests
from topokit.system.arguments import checks_keywords
from topokit.system.search import Search

MAX_NODES = 512  # at this size, the search takes seconds
MAX_RESTARTS = 40  # number of restarts for up to 64 nodes; larger schedules get fewer


class KeptLinks(NamedTuple):
    """A renumbered schedule, which reuses `kept` of the old schedule's `links` links."""

    schedule: Schedule
    kept: int
    links: int


@checks_keywords
def keep_links(
    schedule: Schedule, old: Schedule, *, network: Network | None = None, pinned: Iterable[int] = (), seed: int = 0
) -> KeptLinks:
    """Renumber the nodes of a schedule so that it reuses as many links of an old schedule as a search can find.

    A link is a pair of machines that exchange a message in any round. Machines are matched by name if both schedules
    name them, and otherwise by node number. Each node number keeps its name and its placement.

    Parameters
    ----------
    schedule : Schedule
        A schedule of at most 512 nodes, of a kind that `renumbered` accepts.
    old : Schedule
        The old schedule, of any kind and any number of nodes.
    network : Network, optional
        Pairs without a link in this network are avoided.
    pinned : iterable of int
        Nodes that keep their number.

    Raises
    ------
    InputError
        If there are too many nodes, a pinned node does not exist, or the schedule draws its rounds by node number.

    Examples
    --------
    The old ring has its machines in a different order, and the last machine has been removed:

    >>> from topokit import design
    >>> old = renumbered(design("ring", 6), [0, 2, 4, 1, 3, 5])
    >>> found = keep_links(design("ring", 5), old)
    >>> found.kept, found.links
    (4, 6)
    """
    require_schedule(schedule)
    require_schedule(old, "old")
    if network is not None:
        require_network(network)
    n = schedule.nodes
    require_renumberable(schedule)
    pinned_nodes = validate_pinned_nodes(pinned, n)
    if n > MAX_NODES:
        raise InputError(
            f"{n} nodes are too many to renumber so that they keep the old links; expected at most {MAX_NODES}"
        )
    new_links = _communicating_pairs(schedule)
    old_links = _communicating_pairs(old)
    names = machine_names(schedule)
    old_names = machine_names(old)
    if names is None or old_names is None:
        known_names = names or old_names
        if known_names:
            warn_user(NodeNames(len(known_names), known_names).match(None, "the older schedule").note)
        names = list(range(n))
        old_names = list(range(old.nodes))
    old_number_of = {name: k for k, name in enumerate(old_names)}
    shared_nodes = [k for k, name in enumerate(names) if name in old_number_of]
    old_numbers = [old_number_of[names[k]] for k in shared_nodes]
    reusable = np.zeros((n, n))  # the old links, with the new numbers of their machines
    reusable[np.ix_(shared_nodes, shared_nodes)] = old_links[np.ix_(old_numbers, old_numbers)]
    reward = reusable.copy()
    if network is not None:
        reward[~network.linked] -= new_links.sum()  # the penalty for a missing link outweighs all reused links together
        np.fill_diagonal(reward, 0)
    flow = new_links.astype(np.float64)
    rng = np.random.default_rng(seed)
    search: Search[IntArray] = Search()

    def cost(place: IntArray) -> tuple[float, float]:
        return -float((flow * reward[np.ix_(place, place)]).sum()), 0.0

    search_assignment(
        search, flow, -reward, pinned_nodes, rng, cost, restarts=min(MAX_RESTARTS, MAX_RESTARTS * 64 // n)
    )
    if search.stopped == "interrupt":  # the result cannot say that it is unfinished
        raise KeyboardInterrupt
    place = search.best
    kept = int((new_links * reusable[np.ix_(place, place)]).sum()) // 2
    links = int(old_links.sum()) // 2
    result = schedule
    if not np.array_equal(place, np.arange(n)):
        result = renumbered(schedule, place, placement=schedule.placement)
        if schedule.labels is not None:
            result = result.recording(labels=list(schedule.labels))
    inputs = hash_of_inputs("keep_links", schedule, np.argwhere(reusable), network, pinned_nodes, seed)
    return KeptLinks(with_further_requests(result, inputs), kept, links)


def machine_names(schedule: Schedule) -> list[int | str] | None:
    """Return the machine name of each node, from the labels or else the placement. None if there is neither."""
    if schedule.labels is not None:
        return list(schedule.labels)
    hosts = {place.node: place.host for place in schedule.placement or () if place.host is not None}
    if len(hosts) != schedule.nodes:
        return None
    return list(node_names_from_hosts([hosts[k] for k in range(schedule.nodes)]))


def _communicating_pairs(schedule: Schedule) -> BoolArray:
    """Return a mask of the pairs that ever exchange a message, shape (n, n).

    For random schedules, only the first 100 rounds may be examined.
    """
    rule = schedule.rule
    is_linked = np.zeros((schedule.nodes, schedule.nodes), dtype=bool)
    if schedule.trees is not None:  # the mixing matrix of trees joins all pairs, so use their actual messages
        messages = rule.phases(0)
    else:
        rounds = rule.connections()
        if rounds is None:
            messages = [phase for t in measured_round_indices(rule) for phase in rule.phases(t)]
        else:
            messages = [messages_of_matrix(W, rule.copies) for W in rounds]
    for phase in messages:
        is_linked[phase.source, phase.target] = True
    return is_linked | is_linked.T
