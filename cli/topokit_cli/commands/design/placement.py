"""Assign nodes to machines: for a network or for their data (--place), or after a cluster has changed (--keep)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from topokit.errors import InputError
from topokit.learned import Placement, keep_links, place, place_for_data
from topokit.learned.placement.kept_links import machines_of
from topokit.network import Network, round_seconds
from topokit.network.names import node_names
from topokit.schedule import Schedule
from topokit.skew import LabelCounts
from topokit.system.search import deadline_of
from topokit_cli.commands.design.options import DesignOptions
from topokit_cli.options.shared import refuse
from topokit_cli.options.sources import read_schedule
from topokit_cli.printing.output import Ticker, out


def pinned_nodes(pins: Sequence[str], nodes: int, network: Network | None, names: Sequence[str] | None) -> list[int]:
    """Return the numbers of the pinned nodes. Each pin is a node number, one of the nodes' `names`, or a host name."""
    if not pins:
        return []
    named: dict[str, Sequence[int]] = {str(k): [k] for k in range(nodes)}
    named |= {name: [k] for k, name in enumerate(names or ())}
    if network is not None:
        named |= {name: [k] for k, name in enumerate(node_names(network))}
        named |= {host.name: host.nodes for host in network.hosts}
    if strange := [pin for pin in pins if pin not in named]:
        refuse("--pin", f"there is no node {strange[0]}: pass a number from 0 to {nodes - 1}, or a host of --links")
    return [node for pin in pins for node in named[pin]]


def placed_seconds(network: Network, options: DesignOptions, pinned: Sequence[int]) -> Callable[[Schedule], float]:
    """Return a function that predicts the seconds of a schedule's round after a short search for its placement."""
    size = options.network.model_size or ""
    deadline = deadline_of(options.shares[0])

    def seconds(schedule: Schedule) -> float:
        with suppress(InputError):  # rounds that are drawn by node number cannot be placed
            found = place(schedule, network, size, seed=options.seed, restarts=1, deadline=deadline, pinned=pinned)
            if found.stopped == "interrupt":
                raise KeyboardInterrupt
            return found.seconds
        return round_seconds(schedule, network, size).seconds

    return seconds


def placed(
    schedule: Schedule, network: Network, options: DesignOptions, pinned: Sequence[int]
) -> tuple[Schedule, Placement]:
    """Renumber the nodes so that rounds take the least time. Also return the result of the search."""
    found = place(
        schedule,
        network,
        options.network.model_size or "",
        seed=options.seed,
        deadline=deadline_of(options.shares[1]),
        tell=Ticker(),
        pinned=pinned,
    )
    out.note(found.sentence())
    hosts, moved = {host.name for host in network.hosts}, found.permutation.tolist() != list(range(schedule.nodes))
    if moved and hosts == set(schedule.provenance.get("labels", ())):
        out.note(
            "--place moved machines to other positions in the graph, so its edges now connect different machines; "
            "omit --place to keep the original edges"
        )
    return found.relabelled(schedule), found


def on_machines(schedule: Schedule, network: Network | None, options: DesignOptions, pinned: Sequence[int]) -> Schedule:
    """Label the nodes with their machines' names and, with --keep, renumber them to reuse old links."""
    old = None if options.keep is None else read_schedule(options.keep)
    links, avoid = options.network.links, options.network.avoid
    if network is not None and links is not None and (old or avoid):
        if schedule.labels is None:
            schedule = _named(schedule, node_names(network))
        if old is not None and machines_of(old) is None:
            # The old schedule has no labels, so assume that its nodes are in the order of the links file before
            # --avoid. Any further nodes of the old schedule are machines that no longer exist.
            names = node_names(options.network.load_links() if avoid else network)
            old = _named(old, [*names, *range(len(names), old.nodes)][: old.nodes])
    return schedule if old is None else _kept(schedule, old, network, options, pinned)


def _named(schedule: Schedule, names: Sequence[int | str]) -> Schedule:
    return replace(schedule, provenance={**schedule.provenance, "labels": list(names)})


def _kept(
    schedule: Schedule, old: Schedule, network: Network | None, options: DesignOptions, pinned: Sequence[int]
) -> Schedule:
    """Renumber a schedule to reuse the links of an old schedule. Print how many are reused, and any slowdown."""
    found = keep_links(schedule, old, network=network, pinned=pinned, seed=options.seed)
    told = f"keeps {found.kept} of the {found.links} links of {options.keep}"
    if network is not None and options.network.model_size is not None:
        before, after = (round_seconds(x, network, options.network.model_size) for x in (schedule, found.schedule))
        if after.seconds > 1.01 * before.seconds:
            told += (
                f"; a round now takes {after.seconds:.3g} s instead of {before.seconds:.3g} s, limited by "
                f"{after.bottleneck}: pass --pin HOST to keep a slow host at its node number"
            )
    out.note(told)
    if old.trees is not None:
        out.note(f"{options.keep} uses trees, but --keep designs a gossip schedule; omit --keep to design trees again")
    return found.schedule


def placed_for_data(schedule: Schedule, counts: LabelCounts, options: DesignOptions, pinned: Sequence[int]) -> Schedule:
    """Renumber the nodes so that they disagree least."""
    placed = place_for_data(
        schedule, counts, seed=options.seed, time_limit=options.shares[1], progress=Ticker(), pinned=pinned
    )
    if options.graph is not None and placed != schedule:
        out.note(
            "--place moved nodes to other positions in the graph, so its edges now connect different nodes; to use "
            "only the graph's edges, pass --learn instead"
        )
    return placed
