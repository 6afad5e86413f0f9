"""Find the network bottleneck of averaging along trees, and the time that doubling its bandwidth would save."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

import numpy as np

from topokit.errors import count, join_with_and
from topokit.kinds.trees import Tree
from topokit.matrix import FloatArray
from topokit.network.capacities import Capacities, Limit
from topokit.network.model import Network
from topokit.network.parts import Host, Link, Site
from topokit.trees.packing import pack_trees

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
