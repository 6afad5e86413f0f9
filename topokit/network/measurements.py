"""Turn measurements between pairs of hosts into links, handling repeated, failed and missing measurements."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median

from topokit.errors import InputError, count
from topokit.network.columns import LINK_COLUMNS
from topokit.network.parts import Link, LinkEnd
from topokit.system.sizes import LINKS_FILE_NODES_LIMIT

Pair = tuple[LinkEnd, LinkEnd]


@dataclass
class PairMeasurements:
    """The measurements from one source to one target: bandwidths in bytes per second, one-way latencies in seconds."""

    line: int  # the line in the file where this pair first appears
    bandwidths: list[float] = field(default_factory=list)
    latencies: list[float] = field(default_factory=list)

    def add_round_trip(self, seconds: float) -> None:
        """Record half of a round-trip time as a one-way latency."""
        self.latencies.append(seconds / 2)


@dataclass
class Measurements:
    """All link measurements that were read from a file, in file order."""

    notes: list[str]
    pairs: dict[Pair, PairMeasurements] = field(default_factory=dict)
    names: list[str] = field(default_factory=list)  # the host names in column order, if the file has a matrix
    header: int | None = None  # the line number of the link table's header
    only_pairs: bool = False  # whether the values only say which pairs are linked, and so need no units

    def of(self, source: str, target: str, line: int) -> PairMeasurements:
        """Return the record of measurements from `source` to `target`, creating it if necessary.

        A pair whose record stays empty gets no link.
        """
        return self.pairs.setdefault((parse_link_end(source), parse_link_end(target)), PairMeasurements(line))

    def links(self, bandwidth: float | None, latency: float | None) -> list[tuple[int, Link]]:
        """Convert the measurements to links, and return each link with its line number in the file.

        `bandwidth` is used for all links if the file has no bandwidths, and `latency` for the links that have none.
        """
        self._require_rows()
        has_bandwidths = any(measured.bandwidths for measured in self.pairs.values())
        has_latencies = any(measured.latencies for measured in self.pairs.values())
        if self.only_pairs and not has_bandwidths:
            bandwidth = math.inf
        linked = dict.fromkeys(self._linked_pairs())
        _check_default_values(has_bandwidths, has_latencies, bandwidth)
        self._check_default_latency(list(linked), has_latencies, latency)
        links = []
        for pair in linked:
            measured = self.pairs[pair]
            rate = bandwidth
            if rate is None:
                rate = median(measured.bandwidths)
            delay = median(self._latencies_or_reverse(pair) or [latency or 0.0])
            links.append((measured.line, Link(*pair, rate, delay)))
        failed = [pair for pair in self.pairs if pair not in linked]
        self._refuse_hidden_failures(failed, list(linked))
        if not has_latencies and latency is None:
            if self.names:
                advice = "add a second matrix with ms in its first cell"
            else:
                advice = "pass --latency or add a latency column"
            self.notes.append(f"latencies are assumed to be 0; to set them, {advice}")
        self._note_missing_and_repeated(failed)
        return links

    def add_ways_back(self, *, exact: bool) -> None:
        """Copy each link to the reverse direction, if the file has no ``*``, and no pair in both directions.

        Parameters
        ----------
        exact : bool
            If true, never add reverse links. This applies to files with a table of hosts, such as those that
            `Network.save` writes.
        """
        listed = [pair for pair in self._linked_pairs() if pair[0] != pair[1]]
        failed = [pair for pair, measured in self.pairs.items() if not measured.bandwidths and not measured.latencies]
        if not listed or any(None in pair for pair in self.pairs):
            return
        # Host names are compared case-insensitively.
        directions = set(map(_casefold_pair, listed))
        if any(_casefold_pair(pair)[::-1] in directions for pair in listed + failed):
            return
        if exact:
            self.notes.append(
                "each pair is listed once, and a row applies to one direction; add rows for the reverse directions"
            )
            return
        for pair in listed:
            forward = self.pairs[pair]
            reverse = self.pairs.setdefault(pair[::-1], PairMeasurements(forward.line))
            reverse.bandwidths = forward.bandwidths
            reverse.latencies = reverse.latencies or forward.latencies

    def _linked_pairs(self) -> list[Pair]:
        """Return the pairs that have a bandwidth; in a file without bandwidths, the pairs that have a latency."""
        with_bandwidth = [pair for pair, measured in self.pairs.items() if measured.bandwidths]
        return with_bandwidth or [pair for pair, measured in self.pairs.items() if measured.latencies]

    def _check_default_latency(self, linked: Sequence[Pair], has_latencies: bool, latency: float | None) -> None:
        """Raise `InputError` if no link needs `latency`, or if it is None although only some links have their own."""
        untimed = [pair for pair in linked if not self._latencies_or_reverse(pair)]
        if latency is not None and not untimed:
            raise InputError("the file already has latencies: remove --latency")
        missing = [(u, v) for u, v in untimed if u != v or u is None]  # a host needs no latency to itself
        if missing and has_latencies and latency is None and not self.only_pairs:
            raise InputError(
                f"line {self.pairs[missing[0]].line}: the link {_format_pair(missing[0])} has no latency, unlike other "
                "links; write it into the file, or pass --latency for all links without one"
            )

    def _refuse_hidden_failures(self, failed: Sequence[Pair], linked: Sequence[Pair]) -> None:
        """Raise `InputError` if a pair's measurement failed, but a row with ``*`` would still give it a link."""
        wildcard_pairs = {pair for pair in linked if None in pair}
        for source, target in failed:
            for wider in ((source, None), (None, target), (None, None)):
                if wider in wildcard_pairs and (source != target or source is None):
                    raise InputError(
                        f"line {self.pairs[source, target].line}: the link {_format_pair((source, target))} has no "
                        f"bandwidth, but line {self.pairs[wider].line} gives it one through the wildcard '*'; write "
                        "the link's bandwidth, or replace the wildcard by a list of the links that exist"
                    )

    def _require_rows(self) -> None:
        if self.pairs:
            return
        if self.header is None:
            raise InputError(
                f"the file has no table of links; expected a line {','.join(LINK_COLUMNS)} and rows below it"
            )
        raise InputError(f"line {self.header}: the table of links is empty; expected rows such as '*,*,1Gbit/s,50us'")

    def _latencies_or_reverse(self, pair: Pair) -> list[float]:
        """Return the latencies of a pair or, if it has none, those of the reverse direction."""
        return self.pairs[pair].latencies or self.pairs.get(pair[::-1], PairMeasurements(0)).latencies

    def _note_missing_and_repeated(self, failed: Sequence[Pair]) -> None:
        if failed:
            first = f"{_format_pair(failed[0])} in line {self.pairs[failed[0]].line}"
            self.notes.append(f"{count(len(failed), 'pair')} without a measurement skipped, the first {first}")
        repeated = [pair for pair, each in self.pairs.items() if max(len(each.bandwidths), len(each.latencies)) > 1]
        if repeated:
            self.notes.append(
                f"repeated measurements are replaced by their median, for example {_format_pair(repeated[0])}"
            )


def _check_default_values(has_bandwidths: bool, has_latencies: bool, bandwidth: float | None) -> None:
    if not has_bandwidths and not has_latencies:
        raise InputError("no link has a measurement; expected bandwidths such as 1Gbit/s, or latencies such as 50us")
    if not has_bandwidths and bandwidth is None:
        raise InputError(
            "the file has only latencies: pass --bandwidth, or add a column 'bandwidth'; a matrix of latencies needs "
            "a matrix of bandwidths below it, with Mbit/s in its first cell"
        )
    if has_bandwidths and bandwidth is not None:
        raise InputError("the file already has bandwidths: remove --bandwidth")


def _casefold_pair(pair: Pair) -> tuple[str, str]:
    return str(pair[0]).casefold(), str(pair[1]).casefold()


def _format_pair(pair: Pair) -> str:
    source, target = ("*" if end is None else end for end in pair)
    return f"from {source} to {target}"


def parse_link_end(text: str) -> LinkEnd:
    """Parse the source or target of a link: a node number, a host name, or ``*`` (returned as None)."""
    if text == "*":
        return None
    if text.isdecimal():
        return parse_node_range(text)[0]
    return text


def parse_node_range(text: str) -> range:
    """Read the number of a node, or a range such as ``0-3``."""
    first, dash, last = text.partition("-")
    if not dash:
        last = first
    bounds = (first, last)
    if not all(bound.isdecimal() and bound.isascii() and len(bound) < 10 for bound in bounds):
        raise InputError(f"nodes are {text!r}; expected numbers and ranges such as '0-3' or '0 4 8'")
    low, high = map(int, bounds)
    if high < low:
        raise InputError(f"the range of nodes {text} is empty; expected the smaller number first")
    if high >= LINKS_FILE_NODES_LIMIT.most:
        raise InputError(f"node {high} is beyond the {LINKS_FILE_NODES_LIMIT.most} nodes that a links file can have")
    return range(low, high + 1)
