"""Assign nodes to machines: for a network or for their data (`place`), or after a cluster has changed (`keep`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

from topokit.errors import InputError
from topokit.learned import Placement, keep_links, place, place_for_data
from topokit.learned.placement.kept_links import machine_names
from topokit.network import Network, round_seconds
from topokit.network.names import has_default_host_names, has_user_host_names, node_names
from topokit.request.caller import RefusedError
from topokit.request.model import Request
from topokit.schedule import Schedule
from topokit.system.search import deadline_of


def pinned_nodes(request: Request) -> list[int]:
    """Return the numbers of the pinned nodes. Each pin is a node's number or name, or the name of a host."""
    pins = [str(pin) for pin in request.pin]
    network = request.network
    if not pins:
        return []
    nodes_by_name: dict[str, Sequence[int]] = {str(k): [k] for k in range(request.nodes)}
    for names in reversed(request.node_names.name_lists):  # a name comes before a number
        nodes_by_name |= {name: [k] for k, name in enumerate(names)}
    if network is not None:
        nodes_by_name |= {name: [k] for k, name in enumerate(node_names(network))}
        nodes_by_name |= {host.name: host.nodes for host in network.hosts}
    unknown_pins = [pin for pin in pins if pin not in nodes_by_name]
    if unknown_pins:
        why = (
            f"there is no node {unknown_pins[0]}: pass a number from 0 to {request.nodes - 1}, or a host of the network"
        )
        raise RefusedError(request.caller.name("pin"), why)
    return [node for pin in pins for node in nodes_by_name[pin]]


def _network_and_message_bytes(request: Request) -> tuple[Network, str | float]:
    assert request.network is not None
    assert request.message_bytes is not None
    return request.network, request.message_bytes


def make_placed_round_timer(request: Request) -> Callable[[Schedule], float]:
    """Return a function that predicts the seconds of a schedule's round after a short search for its placement."""
    network, size = _network_and_message_bytes(request)
    deadline = deadline_of(request.design_time_limit)
    pinned = pinned_nodes(request)

    def seconds(schedule: Schedule) -> float:
        with suppress(InputError):  # rounds that are drawn by node number cannot be placed
            placement = place(schedule, network, size, seed=request.seed, restarts=1, deadline=deadline, pinned=pinned)
            if placement.stopped == "interrupt":
                raise KeyboardInterrupt
            return placement.seconds
        return round_seconds(schedule, network, size).seconds

    return seconds


def place_on_network(schedule: Schedule, request: Request) -> tuple[Schedule, Placement]:
    """Renumber the nodes so that rounds take the least time. Also return the result of the search."""
    network, size = _network_and_message_bytes(request)
    caller = request.caller
    deadline = deadline_of(request.placement_time_limit)
    pinned = pinned_nodes(request)
    placement = place(
        schedule, network, size, seed=request.seed, deadline=deadline, tell=caller.progress, pinned=pinned
    )
    caller.note(placement.sentence())
    host_names = {host.name for host in network.hosts}
    has_moved = placement.permutation.tolist() != list(range(schedule.nodes))
    if has_moved and host_names == set(schedule.labels or ()):
        caller.note(
            caller.fill_in_option_names(
                "{place} moved machines to other positions in the graph, so its edges now connect different machines; "
                "omit {place} to keep the original edges"
            )
        )
    return placement.relabelled(schedule), placement


def assign_to_machines(schedule: Schedule, request: Request) -> Schedule:
    """Label the nodes with their machines' names and, with `keep`, renumber them to reuse old links."""
    old = request.keep
    network = request.network
    hosts = request.all_hosts
    if hosts is None and network is not None and not has_default_host_names(network):
        hosts = network
    if network is not None and hosts is not None and (old or request.omits_hosts):
        if schedule.labels is None:
            schedule = _with_labels(schedule, node_names(network))
        if request.label_counts is not None:  # they may list the hosts that were left out
            removed = request.node_names.removed
            if removed:
                schedule = schedule.recording(removed=list(removed))
        if old is not None and machine_names(old) is None:
            # The old schedule has no labels, so assume that its nodes are in the order of all hosts, including those
            # that were left out. Any further nodes of the old schedule are machines that no longer exist.
            names = node_names(hosts)
            old = _with_labels(old, [*names, *range(len(names), old.nodes)][: old.nodes])
    if old is None:
        return with_hosts(schedule, network)
    return _renumber_to_keep_links(schedule, old, request)


def with_hosts(schedule: Schedule, network: Network | None) -> Schedule:
    """Name the nodes after the hosts that they were designed for, unless they have names, or the hosts have none."""
    if network is None or schedule.names.has_names or not has_user_host_names(network):
        return schedule
    names = node_names(network)
    # Other tables may still call the nodes by their numbers.
    return schedule.recording(labels=names, aliases=dict(zip(names, range(schedule.nodes), strict=True)))


def _with_labels(schedule: Schedule, names: Sequence[int | str]) -> Schedule:
    return schedule.recording(labels=list(names))


def _renumber_to_keep_links(schedule: Schedule, old: Schedule, request: Request) -> Schedule:
    """Renumber a schedule to reuse the links of an old schedule. Note how many are reused, and any slowdown."""
    caller = request.caller
    origin = caller.origin("keep")
    reuse = keep_links(schedule, old, network=request.network, pinned=pinned_nodes(request), seed=request.seed)
    note = f"keeps {reuse.kept} of the {reuse.links} links of {origin}"
    if request.network is not None:
        network, size = _network_and_message_bytes(request)
        before = round_seconds(schedule, network, size)
        after = round_seconds(reuse.schedule, network, size)
        if after.seconds > 1.01 * before.seconds:
            note += (
                f"; a round now takes {after.seconds:.3g} s instead of {before.seconds:.3g} s, limited by "
                f"{after.bottleneck}: pass {caller.name('pin', 'HOST')} to keep a slow host at its node number"
            )
    caller.note(note)
    if old.trees is not None:
        why = " uses trees, but {keep} designs a gossip schedule; omit {keep} to design trees again"
        caller.note(origin + caller.fill_in_option_names(why))
    return reuse.schedule


def place_for_label_counts(schedule: Schedule, request: Request) -> Schedule:
    """Renumber the nodes so that they disagree least."""
    counts = request.label_counts
    caller = request.caller
    pinned = pinned_nodes(request)
    assert counts is not None
    limit = request.placement_time_limit
    placed = place_for_data(
        schedule, counts, seed=request.seed, time_limit=limit, progress=caller.progress, pinned=pinned
    )
    if request.links is not None and placed != schedule:
        caller.note(
            caller.fill_in_option_names(
                "{place} moved nodes to other positions in the graph, so its edges now connect different nodes; to use "
                "only the graph's edges, pass {goal=training} or {learn} instead"
            )
        )
    return placed
