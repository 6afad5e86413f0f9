"""What `analyze` reports for a schedule of trees: exact averaging, lower bounds on the time, and the bottleneck."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

import numpy as np

from topokit.errors import ScheduleError, count, join_with_and
from topokit.kinds.trees import Tree
from topokit.matrix import FloatArray
from topokit.network.capacities import Capacities, Limit
from topokit.network.model import Network
from topokit.network.names import node_display_name
from topokit.network.parts import Host, Link, Site
from topokit.network.quantities import format_size
from topokit.network.tree_cost import cost_of_trees
from topokit.schedule import Schedule
from topokit.text.inexact import format_lower_bound
from topokit.trees.certificate import PROVENANCE_KEY, stored_design
from topokit.trees.packing import pack_trees
from topokit.trees.time_bounds import latency_bound, narrowest_cut, price_bound

BOUND_TOLERANCE = 1e-6  # the stored bound may exceed the recomputed bound by this fraction
MAX_NAMED_NODES = 3  # the most nodes of a cut that the report names

MIN_BOTTLENECK_SAVING = 0.02  # a network part is a bottleneck if doubling its bandwidth saves this fraction of the time
SATURATED_LOAD = 0.97  # a rate limit counts as saturated at this fraction of the highest load
MAX_NAMED_PARTS = 3
PART_NOUNS = {"card": "network card", "inside": "intra-host connection"}

PlaceT = TypeVar("PlaceT", Host, Site)


@dataclass(frozen=True)
class Bottleneck:
    """The parts of a network that limit its trees, and the fraction of time saved by doubling their bandwidth."""

    parts: tuple[str, ...]
    name: str
    saving: float

    def sentence(self) -> str:
        """Describe the bottleneck and the possible saving in one sentence."""
        if self.saving < MIN_BOTTLENECK_SAVING:
            return "latency and the CPU time per piece; doubling the busiest bandwidths would save under 2%"
        pronoun = "its" if len(self.parts) == 1 else "their"
        return f"{self.name}: doubling {pronoun} bandwidth would save {self.saving:.0%}"


@dataclass(frozen=True)
class TreeBounds:
    """Time of one averaging on the network that the trees were designed for, and its bounds, recomputed from the file.

    Attributes
    ----------
    message_bytes, seconds : float
        The size of the vector, and the predicted seconds.
    bound : float
        The maximum of `price_bound`, `latency_bound` and `cut_bound`.
    price_bound, latency_bound : float
        Lower bounds for all schedules that sum each entry along a spanning tree and return it along the same edges.
    cut_bound : float
        Lower bound for every algorithm that sends the vector at this size.
    cut : tuple of str
        The nodes on one side of the cut that gives `cut_bound`.
    bottleneck : Bottleneck
    """

    message_bytes: float
    seconds: float
    bound: float
    price_bound: float
    latency_bound: float
    cut_bound: float
    cut: tuple[str, ...]
    bottleneck: Bottleneck

    def sentence(self) -> str:
        """Describe the proved bound and the schedules that it applies to."""
        bound = format_lower_bound(self.bound, 4)
        ratio = ""
        if self.bound:
            ratio = f" ({self.seconds / self.bound:.2f} times the bound)"
        return (
            f"{self.seconds:.4g} s predicted for {format_size(self.message_bytes)}{ratio}; proved: no schedule that "
            f"sums each entry along a tree and returns it along the same edges takes less than {bound} s"
        )

    def cut_sentence(self) -> str:
        """Describe the bound from the narrowest cut."""
        side = ", ".join(self.cut[:MAX_NAMED_NODES])
        if len(self.cut) > MAX_NAMED_NODES:
            side += f" and {len(self.cut) - MAX_NAMED_NODES} more"
        bound = format_lower_bound(self.cut_bound, 4)
        return f"{bound} s for any exact mean without compression: one vector must leave {side}, and one must enter"


@dataclass(frozen=True)
class TreeProof:
    """The result of verifying a schedule of trees: their number, their largest depth, and bounds on their time.

    `bounds` is None if the schedule does not store the network that it was designed for, or has only one node.
    """

    trees: int
    depth: int
    bounds: TreeBounds | None

    def sentence(self) -> str:
        """Explain why the trees give the exact mean."""
        return (
            f"{count(self.trees, 'tree')}, depth {self.depth}; proved exact: each root sums every node once, "
            "and the shares add up to 1"
        )


def prove_trees(schedule: Schedule) -> TreeProof | None:
    """Check a schedule of trees and its certificate; None for other kinds of schedules.

    Raises
    ------
    ScheduleError
        If the certificate is malformed, or its prices do not prove the bound that the file claims.

    Examples
    --------
    >>> from topokit import design
    >>> from topokit.network import Network
    >>> schedule = design("tree-packing", 4, network=Network.uniform(4, "1Gbit/s"), message_bytes="1GB")
    >>> bounds = prove_trees(schedule).bounds
    >>> round(bounds.bound, 6), round(bounds.cut_bound, 6), bounds.bottleneck.sentence()
    (12.0, 8.0, '4 network cards: doubling their bandwidth would save 50%')
    """
    trees = schedule.trees
    if trees is None:
        return None
    # Exactness needs no further check: `Tree` validates that each node has one path to the root, and `Trees` validates
    # that the shares add up to 1.
    return TreeProof(len(trees), max(tree.depth for tree in trees), _verify_stored_bounds(schedule, trees))


def _verify_stored_bounds(schedule: Schedule, trees: Sequence[Tree]) -> TreeBounds | None:
    stored = stored_design(schedule)
    if stored is None or schedule.nodes == 1:
        return None
    size = stored.message_bytes
    capacities = Capacities(stored.network)
    prices = stored.price_array(capacities)
    from_prices = price_bound(capacities, prices) * size
    from_latency = latency_bound(capacities)
    cut = narrowest_cut(stored.network)
    bound = max(from_prices, from_latency, cut.byte_seconds * size)
    if stored.bound > bound * (1 + BOUND_TOLERANCE):
        raise ScheduleError(
            f"provenance.{PROVENANCE_KEY} claims a lower bound of {stored.bound:.6g} s, but its prices prove only "
            f"{bound:.6g} s; design the trees again"
        )
    seconds = cost_of_trees(trees, capacities, size).seconds
    return TreeBounds(
        message_bytes=size,
        seconds=seconds,
        bound=bound,
        price_bound=from_prices,
        latency_bound=from_latency,
        cut_bound=cut.byte_seconds * size,
        cut=tuple(node_display_name(stored.network, node) for node in cut.nodes),
        bottleneck=find_bottleneck(trees, capacities, prices, size, seconds),
    )


def find_bottleneck(
    trees: Sequence[Tree], capacities: Capacities, prices: FloatArray, size: float, seconds: float
) -> Bottleneck:
    """Find the parts of the network whose bandwidth limits the trees, and the gain from doubling it.

    If one rate limit has more than half of the total dual price, only that limit is doubled first. If this saves
    little, all limits that have a positive price or are saturated are doubled together. Each attempt designs the trees
    again for the faster network, so the saving accounts for latency and for the next bottleneck.
    """
    parents = np.array([tree.parents for tree in trees])
    shares = np.array([float(tree.share) for tree in trees])
    load = capacities.loads(parents) @ shares
    is_saturated = (load > 0) & (load >= SATURATED_LOAD * load.max())
    if prices.max() > prices.sum() / 2:
        single = _evaluate_doubling([capacities.limits[int(prices.argmax())]], capacities, size, seconds)
        if single.saving >= MIN_BOTTLENECK_SAVING:
            return single
    limits = [capacities.limits[k] for k in np.flatnonzero(is_saturated | (prices > 0))]
    return _evaluate_doubling(limits, capacities, size, seconds)


def _evaluate_doubling(limits: Sequence[Limit], capacities: Capacities, size: float, seconds: float) -> Bottleneck:
    # The send and receive limits of a network card, an uplink or a link count as one part of the network.
    parts = list(dict.fromkeys(Limit(limit.part, tuple(sorted(limit.where))) for limit in limits))
    names = tuple(map(capacities.name_of, parts))
    if len(parts) <= MAX_NAMED_PARTS:
        name = join_with_and(names)
    else:
        part_counts = Counter(PART_NOUNS.get(part.part, part.part) for part in parts)
        name = join_with_and([count(number, noun) for noun, number in part_counts.items()])
    doubled_seconds = pack_trees(with_doubled_bandwidth(capacities.network, parts), size).seconds
    return Bottleneck(names, name, max(0.0, 1 - doubled_seconds / seconds))


def with_doubled_bandwidth(network: Network, parts: Sequence[Limit]) -> Network:
    """Return a copy of the network in which the rates of the given parts are doubled, in both directions."""
    hosts = list(network.hosts)
    sites = list(network.sites)
    links = list(network.links)
    fabric = network.fabric
    window = network.window
    bandwidth, latency = network.bare_links
    for part, where, _ in parts:
        if part == "fabric":
            fabric *= 2
        elif part == "uplink":
            sites[where[0]] = _with_doubled_rates(sites[where[0]])
        elif part == "card":
            hosts[where[0]] = _with_doubled_rates(hosts[where[0]])
        elif part == "inside":
            hosts[where[0]] = replace(hosts[where[0]], inside=2 * hosts[where[0]].inside)
        else:
            links += [Link(u, v, 2 * float(bandwidth[u, v]), float(latency[u, v])) for u, v in (where, where[::-1])]
            if network.limited_by_window(where, where[::-1]).any():
                window = 2 * network.window
    return replace(network, hosts=tuple(hosts), sites=tuple(sites), links=tuple(links), fabric=fabric, window=window)


def _with_doubled_rates(place: PlaceT) -> PlaceT:
    return replace(place, send=2 * place.send, receive=2 * place.receive, both=2 * place.both)
