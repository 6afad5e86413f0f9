"""Infer from the sites' reports which links exist between the sites, and how fast those links are."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from statistics import median_low
from typing import TypeAlias

import numpy as np
from scipy.sparse.csgraph import connected_components

from topokit.errors import InputError
from topokit.matrix import BoolArray
from topokit.network import Host, Link, Network
from topokit.network.parts import RESERVED_HOST_NAMES
from topokit_trainer.elastic.quorum.reports import SiteReport, Transfer

Pair: TypeAlias = tuple[str, str]  # a sender and a receiver

REMEMBERED = 9  # the number of recent transfers that are stored for each link
# A transfer measures bandwidth, and not just latency, if it is large, or if it is too slow for any latency to explain.
LARGE = 1 << 18  # bytes
SMALLEST = 1 << 14  # bytes; a smaller transfer arrives in one burst, so its rate is meaningless
SLOW = 2.0  # seconds


def host_name(site: str) -> str:
    """Return the name of a site in a links file, which would read a number as a node and ``host`` as a header.

    Such names get a leading underscore, which no site's name has.

    Examples
    --------
    >>> host_name("oslo"), host_name("7"), site_of_host("_7")
    ('oslo', '_7', '7')
    """
    return f"_{site}" if site.isdecimal() or site in RESERVED_HOST_NAMES else site


def site_of_host(host: str) -> str:
    """Return the site whose name in a links file is `host`."""
    site = host.removeprefix("_")
    return site if host_name(site) == host else host


def relayed_pairs(reports: Iterable[SiteReport]) -> frozenset[Pair]:
    """Return the pairs of sites that cannot connect directly, in both orders."""
    pairs = {(report.site, peer) for report in reports for peer in report.relayed}
    return frozenset(pairs | {(peer, site) for site, peer in pairs})


def usable_links(sites: Sequence[str], relayed: frozenset[Pair], existing: BoolArray | None = None) -> BoolArray:
    """Return a boolean matrix of the pairs of sites that a tree may use as edges.

    All direct links are usable. A relayed link is usable only if no path of direct links joins its two sites.

    Parameters
    ----------
    existing : ndarray of bool, optional
        The pairs that have a direct or a relayed link. By default, all pairs do.
    """
    if existing is None:
        existing = ~np.eye(len(sites), dtype=bool)
    direct = existing & np.array([[(one, other) not in relayed for other in sites] for one in sites])
    _, part = connected_components(direct, directed=False)
    usable: BoolArray = direct | (existing & (part[:, None] != part))
    return usable


def with_links(network: Network, usable: BoolArray, rate: Callable[[int, int], float | None] | None = None) -> Network:
    """Return a copy of `network` with only the `usable` links.

    If ``rate(source, target)`` returns a number, that number replaces the link's bandwidth.
    """
    bandwidth, latency = replace(network, sites=()).link_matrices  # shared uplinks remain limits of their own
    links = []
    for source, target in np.argwhere(usable).tolist():
        measured = None if rate is None else rate(source, target)
        links.append(Link(source, target, measured or float(bandwidth[source, target]), float(latency[source, target])))
    return replace(network, links=tuple(links))


def measures_bandwidth(transfer: Transfer) -> bool:
    """Return whether a transfer is large or slow enough that its rate reflects bandwidth rather than latency."""
    return transfer.size >= LARGE or (transfer.size >= SMALLEST and transfer.seconds >= SLOW)


class LinkRates:
    """The recently measured rates of each link, in bytes per second.

    If transfers ran concurrently over a shared connection, each rate reflects only that transfer's share.
    """

    def __init__(self) -> None:
        self._measured: dict[Pair, deque[Transfer]] = {}
        self._small: dict[Pair, deque[Transfer]] = {}

    @property
    def measured(self) -> list[Pair]:
        """The links whose bandwidth has been measured."""
        return list(self._measured)

    def add(self, reports: Iterable[SiteReport]) -> None:
        """Add the transfers of one quorum's reports."""
        for report in reports:
            for peer, transfer in report.received.items():
                if transfer.size >= SMALLEST and transfer.rate is not None:
                    pair = (peer, report.site)
                    kind = self._measured if self._counts(pair, transfer) else self._small
                    kind.setdefault(pair, deque(maxlen=REMEMBERED)).append(transfer)

    def _counts(self, pair: Pair, transfer: Transfer) -> bool:
        if measures_bandwidth(transfer):
            return True
        # If the last measurement was a small, slow transfer, a fast transfer of similar size must be able to revise it.
        last = self._measured[pair][-1] if pair in self._measured else None
        return last is not None and last.size < LARGE and transfer.size >= 0.9 * last.size

    def at_most(self, pair: Pair, transfers: int) -> float:
        """Return the highest rate among a link's last `transfers` measurements, or infinity if it has fewer."""
        rates = _rates(self._measured.get(pair, ()))
        return max(rates[-transfers:]) if len(rates) >= transfers else math.inf

    def likely(self, pair: Pair) -> float | None:
        """Return a cautious estimate of a link's rate, or None if the link was never measured.

        The estimate reflects a slowdown after two transfers, but a speedup only after up to five.
        """
        if pair not in self._measured:
            return None
        rates = _rates(self._measured[pair])
        return min(max(rates[-2:]), median_low(rates))

    def guessed(self, pair: Pair) -> float:
        """Estimate the rate of a link whose bandwidth has not been measured.

        Use the rate of the link's small transfers, or else of the opposite direction, or else the median of all links.
        """
        if pair in self._small:
            return median_low(_rates(self._small[pair]))
        opposite = self.likely((pair[1], pair[0]))
        if opposite is not None:
            return opposite
        return median_low(rate for known in self._measured if (rate := self.likely(known)))


def _rates(transfers: Iterable[Transfer]) -> list[float]:
    return [transfer.rate for transfer in transfers if transfer.rate is not None]


def measured_network(sites: Sequence[str], rates: LinkRates, relayed: frozenset[Pair]) -> tuple[Network, list[Pair]]:
    """Build a `Network` from the measured rates, for writing a links file.

    Also return the pairs of sites whose rates were guessed because they were not measured.
    """
    known = {pair: rate for pair in rates.measured if set(pair) <= set(sites) and (rate := rates.likely(pair))}
    if not known:
        raise InputError(
            "the log has no transfer that is large enough to measure a bandwidth; two sites must exchange at least "
            f"{LARGE // 1024} KiB in one round, because smaller transfers measure only latency"
        )
    links = []
    unmeasured = []
    for source, target in np.argwhere(usable_links(sites, relayed)).tolist():
        pair = (sites[source], sites[target])
        rate = known.get(pair) or rates.guessed(pair)
        rounded = float(f"{8 * rate:.3g}") / 8  # three digits, in bit/s
        links.append(Link(host_name(pair[0]), host_name(pair[1]), rounded))
        if pair not in known:
            unmeasured.append(pair)
    hosts = tuple(Host(host_name(site), (node,)) for node, site in enumerate(sites))
    return Network(hosts, tuple(links)), unmeasured
