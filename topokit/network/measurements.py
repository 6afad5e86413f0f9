"""Turn measurements between pairs of hosts into links, handling repeated, failed and missing measurements."""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError, count
from topokit.matrix import BoolArray
from topokit.network.columns import LINK_COLUMNS
from topokit.network.pairs import Pairs, concatenate_pairs, find_keys, merge_repeated_pairs
from topokit.network.parts import LinkEnd
from topokit.system.sizes import LINKS_FILE_NODES_LIMIT


class Measurements:
    """All link measurements that were read from a file, in file order.

    With `only_pairs`, the values only say which pairs are linked, and so need no units.
    """

    def __init__(self, notes: list[str], *, only_pairs: bool = False) -> None:
        self.notes = notes
        self.only_pairs = only_pairs
        self.names: list[str] = []  # the host names in column order, if the file has a matrix
        self.header: int | None = None  # the line number of the link table's header
        self.ends: dict[LinkEnd, int] = {}  # the index of each source or target, in file order
        self.parts: list[Pairs] = []

    def parse_pairs(self, sources: ArrayLike, targets: ArrayLike, lines: ArrayLike) -> Pairs:
        """Return these pairs without values, for `add_pairs`. A pair that never gets a value gets no link."""
        texts = np.array([sources, targets], dtype=object).T.ravel().tolist()
        index_of = {text: self.ends.setdefault(parse_link_end(text), len(self.ends)) for text in dict.fromkeys(texts)}
        indices = np.fromiter(map(index_of.__getitem__, texts), np.int64)
        lines = np.asarray(lines, dtype=np.int64)
        return Pairs(
            source=indices[0::2],
            target=indices[1::2],
            line=lines,
            bandwidth=np.full(len(lines), np.nan),
            latency=np.full(len(lines), np.nan),
        )

    def add_pairs(self, pairs: Pairs) -> None:
        """Record the result of `parse_pairs`."""
        self.parts.append(pairs)

    def add(
        self, source: str, target: str, line: int, *, bandwidth: float = math.nan, round_trip: float = math.nan
    ) -> Pairs:
        """Record one measurement, and return it. Half of a round trip is the one-way latency."""
        pair = self.parse_pairs([source], [target], [line])
        pair.bandwidth[0] = bandwidth
        pair.latency[0] = round_trip / 2
        self.add_pairs(pair)
        return pair

    @property
    def has_bandwidths(self) -> bool:
        """Whether any pair has a bandwidth."""
        return not all(np.isnan(part.bandwidth).all() for part in self.parts)

    def has_wildcard(self, pairs: Pairs) -> BoolArray:
        """Return for each pair whether its source or its target is ``*``."""
        wildcard = self.ends.get(None, -1)
        return np.asarray((pairs.source == wildcard) | (pairs.target == wildcard))

    def links(self, bandwidth: float | None, latency: float | None, *, exact: bool) -> Pairs:
        """Return the links, whose sources and targets are indices into `ends`.

        `bandwidth` is used for all links if the file has no bandwidths, and `latency` for the links that have none.
        If `exact`, a row never applies to the reverse direction. This is for files with a table of hosts, such as those
        that `Network.save` writes.
        """
        self._require_rows()
        measured = concatenate_pairs(self.parts)
        pairs, is_repeated = merge_repeated_pairs(measured)
        if self._lists_each_pair_once(pairs):
            if exact:
                self.notes.append(
                    "each pair is listed once, and a row applies to one direction; add rows for the reverse directions"
                )
            else:
                pairs, is_repeated = merge_repeated_pairs(_with_ways_back(measured, pairs))
        has_bandwidths = not np.isnan(pairs.bandwidth).all()
        has_latencies = not np.isnan(pairs.latency).all()
        if self.only_pairs and not has_bandwidths:
            bandwidth = math.inf
        _check_default_values(has_bandwidths, has_latencies, bandwidth)
        links = pairs.select(pairs.is_linked)
        failed = pairs.select(~pairs.is_linked)
        if bandwidth is not None:
            links.bandwidth[:] = bandwidth
        is_untimed = np.isnan(links.latency)
        links.latency[is_untimed] = pairs.latencies_of(links.select(is_untimed).reverse())
        is_untimed = np.isnan(links.latency)
        self._check_default_latency(links.select(is_untimed), has_latencies, latency)
        links.latency[is_untimed] = latency or 0.0
        self._refuse_hidden_failures(failed, links)
        if not has_latencies and latency is None:
            if self.names:
                advice = "add a second matrix with ms in its first cell"
            else:
                advice = "pass --latency or add a latency column"
            self.notes.append(f"latencies are assumed to be 0; to set them, {advice}")
        self._note_missing_and_repeated(failed, pairs.select(is_repeated))
        return links

    def _lists_each_pair_once(self, pairs: Pairs) -> bool:
        """Return whether the file has no ``*``, and no pair in both directions."""
        is_listed = pairs.is_linked & (pairs.source != pairs.target)
        if not is_listed.any() or None in self.ends:
            return False
        has_failed = np.isnan(pairs.bandwidth) & np.isnan(pairs.latency)
        # Host names are compared case-insensitively.
        spellings: dict[str, int] = {}
        folded = np.array([spellings.setdefault(str(end).casefold(), k) for k, end in enumerate(self.ends)])
        folded_pairs = pairs._replace(source=folded[pairs.source], target=folded[pairs.target])
        directions = folded_pairs.keys[is_listed]
        reverse_directions = folded_pairs.reverse().keys[is_listed | has_failed]
        return not (find_keys(directions, reverse_directions) >= 0).any()

    def _check_default_latency(self, untimed: Pairs, has_latencies: bool, latency: float | None) -> None:
        """Raise `InputError` if no link needs `latency`, or if it is None although only some links have their own."""
        if latency is not None and not untimed.line.size:
            raise InputError("the file already has latencies: remove --latency")
        missing = self._without_loops(untimed)  # a host needs no latency to itself
        if missing.line.size and has_latencies and latency is None and not self.only_pairs:
            raise InputError(
                f"line {missing.line[0]}: the link {self._format_pair(missing)} has no latency, unlike other "
                "links; write it into the file, or pass --latency for all links without one"
            )

    def _refuse_hidden_failures(self, failed: Pairs, links: Pairs) -> None:
        """Raise `InputError` if a pair's measurement failed, but a row with ``*`` would still give it a link."""
        if None not in self.ends:
            return
        wildcard = self.ends[None]
        wide = links.select(self.has_wildcard(links))
        wide_lines = {(source, target): line for source, target, line, _, _ in zip(*wide, strict=True)}
        failed = self._without_loops(failed)
        for k, (source, target) in enumerate(zip(failed.source, failed.target, strict=True)):
            for wider in ((source, wildcard), (wildcard, target), (wildcard, wildcard)):
                if wider in wide_lines:
                    raise InputError(
                        f"line {failed.line[k]}: the link {self._format_pair(failed, k)} has no "
                        f"bandwidth, but line {wide_lines[wider]} gives it one through the wildcard '*'; write "
                        "the link's bandwidth, or replace the wildcard by a list of the links that exist"
                    )

    def _without_loops(self, pairs: Pairs) -> Pairs:
        return pairs.select((pairs.source != pairs.target) | self.has_wildcard(pairs))

    def _require_rows(self) -> None:
        if self.ends:
            return
        if self.header is None:
            raise InputError(
                f"the file has no table of links; expected a line {','.join(LINK_COLUMNS)} and rows below it"
            )
        raise InputError(f"line {self.header}: the table of links is empty; expected rows such as '*,*,1Gbit/s,50us'")

    def _note_missing_and_repeated(self, failed: Pairs, repeated: Pairs) -> None:
        if failed.line.size:
            first = f"{self._format_pair(failed)} in line {failed.line[0]}"
            self.notes.append(f"{count(failed.line.size, 'pair')} without a measurement skipped, the first {first}")
        if repeated.line.size:
            self.notes.append(
                f"repeated measurements are replaced by their median, for example {self._format_pair(repeated)}"
            )

    def _format_pair(self, pairs: Pairs, entry: int = 0) -> str:
        names = ["*" if end is None else end for end in self.ends]
        return f"from {names[pairs.source[entry]]} to {names[pairs.target[entry]]}"


def _with_ways_back(measured: Pairs, pairs: Pairs) -> Pairs:
    """Copy the measurements of each link to its reverse direction, which keeps any latencies of its own.

    `pairs` has each pair of `measured` once.
    """
    listed = pairs.select(pairs.is_linked & (pairs.source != pairs.target))
    back = measured.select(find_keys(listed.keys, measured.keys) >= 0).reverse()
    back.latency[~np.isnan(pairs.latencies_of(back))] = np.nan
    return concatenate_pairs([measured, back])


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
