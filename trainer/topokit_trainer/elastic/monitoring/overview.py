"""Summarize a log for ``topokit sites``: the state and speed of each site, and the run's bottleneck."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from typing import NamedTuple

from topokit.errors import count, join_with_and
from topokit_trainer.elastic.quorum.log import Entry, printable
from topokit_trainer.elastic.quorum.reports import FINISHED, SiteReport, Transfer
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.links import LinkRates, Pair, measures_bandwidth

EVENTS = 10  # the number of recent events to show
NAMED = 4  # sites
ROUNDS = 3  # the number of recent rounds from which the bottleneck is determined
NOTICEABLE = 0.1  # a delay is reported if it is at least this fraction of a round
LEAST_DELAY = 0.05  # seconds per round


@dataclass
class SiteRow:
    """One site's row in the table of ``topokit sites``. A value is None if the log does not contain it.

    Attributes
    ----------
    batch : float or None
        The mean number of samples per step in the last round.
    step_seconds, waited_seconds : float or None
        The time spent on local steps, and on quorums and exchanges, summed over the whole log.
    transfer : Transfer or None
        The slowest of the incoming transfers that the site reported last.
    transfer_from : str or None
        The site that sent `transfer`.
    left_out_rounds : list of int
        The rounds in which the site's update had exploded or was not finite.
    """

    site: str
    state: str = "joining"
    ranks: int = 0
    last_round: int = 0
    local_steps: int | None = None
    batch: float | None = None
    loss: float | None = None
    steps_per_second: float | None = None
    step_seconds: float | None = None
    waited_seconds: float | None = None
    transfer_from: str | None = None
    transfer: Transfer | None = None
    left_out_rounds: list[int] = field(default_factory=list)

    def add(self, report: SiteReport) -> None:
        """Add the measurements of a report."""
        if report.loss is not None:
            self.loss = report.loss
        if report.step_seconds or report.exchange_seconds:
            self.step_seconds = (self.step_seconds or 0.0) + report.step_seconds
            self.waited_seconds = (self.waited_seconds or 0.0) + report.quorum_seconds + report.exchange_seconds
        if report.steps and report.step_seconds:
            self.steps_per_second = report.steps / report.step_seconds
        if report.steps and report.samples:
            self.batch = round(report.samples / report.steps, 1)
        if report.received:
            peer, self.transfer = max(report.received.items(), key=lambda item: item[1].seconds)
            self.transfer_from = printable(peer)


class Holdup(NamedTuple):
    """The bottleneck of a run.

    Attributes
    ----------
    sentence : str
        The explanation for the user.
    sites : tuple of str
        The slow site, or the two ends of the slow link. Empty if there is no bottleneck.
    seconds : float
        The delay that the bottleneck adds to each round.
    """

    sentence: str
    sites: tuple[str, ...] = ()
    seconds: float = 0.0


class Overview:
    """Summarizes a run's log, one entry at a time.

    Attributes
    ----------
    reports : dict
        The latest report of each site that has ever been a member.
    """

    last: Entry

    def __init__(self) -> None:
        self.rows: dict[str, SiteRow] = {}
        self.reports: dict[str, SiteReport] = {}
        self.events: deque[str] = deque(maxlen=EVENTS)
        self.rates = LinkRates()
        self._has_members = True
        self._notes: Mapping[str, Sequence[str]] = {}
        self._rounds: deque[Mapping[str, SiteReport]] = deque(maxlen=ROUNDS)

    def add(self, entry: Entry) -> None:
        """Add the next entry of the log."""
        quorum = Quorum(entry.reports)
        self.last = entry
        self._has_members = bool(quorum.members)
        self.events.extend(entry.sentences())
        self.rates.add(entry.reports)
        self.reports |= quorum.members
        self._update_rows(entry, quorum)
        if quorum.steps:
            if self._rounds and set(self._rounds[-1]) != set(quorum.current):
                self._rounds.clear()
            self._rounds.append(quorum.current)

    def _update_rows(self, entry: Entry, quorum: Quorum) -> None:
        for site, report in quorum.members.items():
            row = self.rows.setdefault(site, SiteRow(site))
            row.ranks = len(report.addresses)
            row.last_round = entry.round
            row.local_steps = report.steps if site in quorum.current else None
        for site in _without_samples(quorum.current):
            self.rows[site].batch = 0.0
        for site in quorum.left_out():
            self.rows[site].left_out_rounds.append(entry.round)
        for site, what in entry.events:
            if site in self.rows:
                self.rows[site].state = FINISHED if what == FINISHED else "gone"
        for site in quorum.accepted:
            row = self.rows.setdefault(site, SiteRow(site))
            row.state = "training" if site in quorum.current else "joining"
        for report in entry.reports:
            if report.site in self.rows and report.replica not in quorum.refused:
                self.rows[report.site].add(report)

    def add_notes(self, notes: Mapping[str, Sequence[str]]) -> bool:
        """Set what the sites wait for that were started after the last entry. Return whether that has changed."""
        is_new = notes != self._notes
        self._notes = notes
        return is_new

    def current_rows(self) -> list[SiteRow]:
        """Return the rows by name. While a site waits for the run to resume, no site is training."""
        rows = {site: SiteRow(site) for site in self._notes} | self.rows
        for site, row in rows.items():
            if site in self._notes:
                rows[site] = replace(row, state="waiting")
            elif self._notes and row.state in ("training", "joining"):
                rows[site] = replace(row, state="unknown")
        return [rows[site] for site in sorted(rows)]

    def has_ended(self, writers: Collection[str]) -> bool:
        """Return whether the log is complete: the run has ended, or all sites that write the log have finished."""
        finished = {site for site, row in self.rows.items() if row.state == FINISHED}
        return not self._has_members or finished.issuperset(writers)

    def left_out(self) -> list[str]:
        """Return a sentence for each site whose update was ever left out."""
        return [
            f"{site} was left out of {count(len(rounds), 'round')}, most recently round {rounds[-1]}: its update had "
            "exploded or was not finite. Check its learning rate and its data."
            for site, row in sorted(self.rows.items())
            if (rounds := row.left_out_rounds)
        ]

    def holdup(self) -> Holdup:
        """Return the site or link that delayed the last rounds most."""
        if self._notes:
            return Holdup("\n".join(dict.fromkeys(line for note in self._notes.values() for line in note)))
        rounds = list(self._rounds)
        if not rounds or not any(report.step_seconds for report in rounds[-1].values()):
            return Holdup("The log has no timings of a round.")
        idle = _without_samples(rounds[-1])
        working = [site for site in rounds[-1] if site not in idle]
        found = self._holdup_among(working)
        if not idle:
            return found
        note = f"The split batch gives no samples to {join_with_and(idle, NAMED)}, because that would delay the run."
        return found._replace(sentence=f"{note} {found.sentence}")

    def _holdup_among(self, sites: Sequence[str]) -> Holdup:
        rounds = list(self._rounds)
        if len(sites) == 1:
            return Holdup(f"{sites[0]} trains alone, so no site or link holds it up.")
        steps = {site: median(reports[site].step_seconds for reports in rounds) for site in sites}
        # A report describes the previous exchange, so the first report may refer to another set of sites. Skip it.
        exchanges = rounds[1:] or rounds
        exchange = median(max(reports[site].exchange_seconds for site in sites) for reports in exchanges)
        length = max(steps.values()) + exchange
        slow_site = _slow_site(steps, splits=any(report.pace for report in rounds[-1].values()))
        worst = max(slow_site, _slow_link(_transfers(exchanges, sites), exchange), key=lambda found: found.seconds)
        if worst.seconds >= max(NOTICEABLE * length, LEAST_DELAY):
            return worst
        return Holdup(f"No site or link holds the others up; the exchange takes {exchange / length:.0%} of a round.")


def _without_samples(reports: Mapping[str, SiteReport]) -> list[str]:
    """Return the sites of a split batch that have had no samples in a round in which others had some."""
    if not any(report.samples and report.pace for report in reports.values()):
        return []
    return [site for site, report in reports.items() if not report.samples]


def _slow_site(steps: Mapping[str, float], *, splits: bool) -> Holdup:
    slowest = max(steps, key=lambda site: steps[site])
    others = median(seconds for site, seconds in steps.items() if site != slowest)
    sentence = (
        f"{slowest} holds the others up: its local steps take {steps[slowest]:.2f} s per round, "
        f"and theirs take {others:.2f} s."
    )
    if not splits:
        sentence += " With split_batch=True, each site gets a share of the batch that matches its speed."
    return Holdup(sentence, (slowest,), steps[slowest] - others)


def _transfers(rounds: Sequence[Mapping[str, SiteReport]], sites: Sequence[str]) -> dict[Pair, Transfer]:
    """Return the typical transfer of each link between `sites` that the latest round used."""
    typical = {}
    for site in sites:
        for peer in sorted(rounds[-1][site].received.keys() & sites):
            transfers = [reports[site].received[peer] for reports in rounds if peer in reports[site].received]
            typical[peer, site] = sorted(transfers, key=lambda transfer: transfer.seconds)[len(transfers) // 2]
    return typical


def _slow_link(transfers: Mapping[Pair, Transfer], exchange: float) -> Holdup:
    """Find links that were busy much longer than the rest. Their delay is capped at `exchange`, the time waited."""
    if not transfers:
        return Holdup("")
    pair, longest = max(transfers.items(), key=lambda item: item[1].seconds)
    slow = {link for link, transfer in transfers.items() if transfer.seconds > longest.seconds / 2}
    rest = [transfer.seconds for link, transfer in transfers.items() if link not in slow]
    is_only_link = len({frozenset(link) for link in transfers}) == 1
    if longest.rate is None or not measures_bandwidth(longest) or not (rest or is_only_link):
        return Holdup("")
    name, sites = _name_of(slow, pair)
    sentence = (
        f"{name} holds the others up: {format_bytes(longest.size)} from {pair[0]} to {pair[1]} take "
        f"{longest.seconds:.2f} s per round, at {format_bit_rate(longest.rate)}."
    )
    return Holdup(sentence, sites, min(longest.seconds - max(rest, default=0.0), exchange))


def _name_of(slow: Collection[Pair], slowest: Pair) -> tuple[str, tuple[str, ...]]:
    """Name the site that several slow links have in common, or else the slowest link."""
    sender, receiver = slowest
    if len({frozenset(link) for link in slow}) > 1:
        if all(link[0] == sender for link in slow):
            return f"The upload of {sender}", (sender,)
        if all(link[1] == receiver for link in slow):
            return f"The download of {receiver}", (receiver,)
        for site in slowest:
            if all(site in link for link in slow):
                return f"The connection of {site}", (site,)
    one, other = sorted(slowest)
    return f"The link between {one} and {other}", (one, other)


def format_bytes(size: float) -> str:
    """Format a size with three significant digits.

    Examples
    --------
    >>> format_bytes(36), format_bytes(1_234_567), format_bytes(999_900)
    ('36 B', '1.23 MB', '1 MB')
    """
    return _with_prefix(size, "B")


def format_bit_rate(bytes_per_second: float) -> str:
    """Format a rate in bits per second, with three significant digits."""
    return _with_prefix(8 * bytes_per_second, "bit/s")


def _with_prefix(value: float, unit: str) -> str:
    for prefix in ("", "k", "M", "G"):
        if value < 999.5:
            return f"{value:.3g} {prefix}{unit}"
        value /= 1000
    return f"{value:.3g} T{unit}"
