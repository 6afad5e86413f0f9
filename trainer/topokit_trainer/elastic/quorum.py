"""Quorums, and the run's log, which has one line of JSON for each quorum.

A quorum has one report from each site. All sites get the same reports, and draw the same conclusions without a vote.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel, ConfigDict, Field, FiniteFloat, ValidationError

from topokit.errors import InputError
from topokit.files import read_bytes
from topokit_trainer.mixer.agreement import Description, Difference, copied_parameters, first_difference, listed
from topokit_trainer.mixer.explosions import Update, explosion

FINISHED = "finished"
PROTOCOL = 4  # sites with different protocol versions cannot exchange messages
RECENT_LINES = 250  # the number of lines of the log that a joining site downloads
LOG_FOLDER = "sites"  # the subfolder of a trainer's output folder in which the callbacks write the log
NAME = r"^[A-Za-z0-9][A-Za-z0-9_.-]*$"  # the pattern of a site's name, which is also its log's file name
NOTES = ".waiting"  # the suffix of the file in which a site notes refusals until the run has a log
DATA = "data (samples, batch size)"  # a key of `SiteReport.settings`
NAME_TAKEN = "name"


class Refusal(NamedTuple):
    """Why a site is refused. `subject` is `NAME_TAKEN`, what differs, such as `DATA`, or empty."""

    reason: str
    subject: str = ""


class Download(BaseModel):
    """The status of a joining site's download of the training state from the site `donor`."""

    donor: str
    complete: bool = False


class Transfer(NamedTuple):
    """The bytes that arrived from a peer, and the seconds for which those bytes were in transit."""

    size: int
    seconds: FiniteFloat

    @property
    def rate(self) -> float | None:
        """Bytes per second; None if the transfer was too short to time."""
        return self.size / self.seconds if self.size > 0 and self.seconds > 0 else None


class Routes(BaseModel):
    """The spanning trees that one site proposes for the exact mean, designed for the measured link rates."""

    sites: list[str]  # sorted; node k of each tree is the k-th site
    trees: list[tuple[str, list[int]]] = []  # the share and the parents of each tree; empty for the default trees
    since: int = 0  # the number of the first quorum that uses these trees
    # The duration of an exchange with the previous trees. The new trees are dropped if they turn out slower.
    seconds_before: float | None = None
    retry: int = 0  # the number of the quorum that uses the default trees once, to measure their links again
    news: str = ""  # the event to log, in the first report after a change


class SiteReport(BaseModel):
    """The status that a site sends to all other sites for a quorum, at the end of its local steps."""

    model_config = ConfigDict(ser_json_inf_nan="strings")  # JSON has no number for a loss that is NaN

    site: str = Field(pattern=NAME)
    replica: str  # an identifier that changes whenever the site restarts
    protocol: int = 1  # 1 in the logs of topokit 0.1
    addresses: list[tuple[str, int]] = []  # the host and port of each of the site's ranks
    # For each peer without a direct connection: the site that relays the bytes, or "" for the lighthouse's host.
    relayed: dict[str, str] = {}
    grouped: bool = False  # whether the site's ranks have a process group
    threads: int = 1
    settings: dict[str, str] = {}  # the part of the description that may come later; up to protocol 3, all of it
    described: str = ""  # the digest of the site's description
    description: Description | None = None  # sent only if the digests in a quorum differ; see `admission`
    gives_up: bool = False  # whether the site has waited long enough for another site to break a tie
    run: str = ""  # the run whose state the site has, identified by the digest of that run's first quorum
    live: bool = False  # whether the site has trained since it started, as opposed to only loading a checkpoint
    join_only: bool = False
    min_sites: int = 1  # the number of sites with which this site would begin or resume a run
    quorums: int = 0  # the number of quorums that the site's state includes
    head: str = ""  # the digest of the last of those quorums
    steps: int = 0  # local steps since that quorum
    update: Update | None = None  # the norm of those steps' change, and of the site's earlier changes
    not_finite: bool = False  # whether the site has discarded those steps because of NaN or Inf
    used_batches: int | None = None  # batches used since that quorum; None in old logs, meaning one per step
    prefetched_batches: int = 0  # batches that the site has prefetched, and keeps for the next round
    fetched: dict[str, dict[str, bool]] = {}  # for each item and peer, whether the download succeeded
    lost_at: dict[str, int] = {}  # for each site whose message broke off, the first transfer that was lost
    fingerprint: str = ""  # a hash of the site's parameters
    segments: str = ""  # with an exact mean, the hash of each segment of the site's slow weights and outer momentum
    stale: bool = False  # whether those tensors may differ from other sites' by more than rounding
    unfrozen: list[int] = []  # the parameters that were frozen at the start and are trained now
    download: Download | None = None
    closing: bool = False  # whether the site requests an early round, in order to save the model or to leave
    resumes: bool = False  # whether the site has just loaded its own checkpoint, and can continue its local steps
    leaves: str = ""  # why the site leaves: FINISHED or an error message; empty if the site stays
    routes: Routes | None = None  # the trees for this quorum; only the previous quorum's first site proposes any
    # The rest is measured since the site's previous report. Times are durations, because the sites' clocks differ.
    loss: float | None = None  # the mean of what the script has passed to `ElasticMixer.report`
    first_batch: str = ""  # a hash, from a callback with its own data
    step_seconds: FiniteFloat = 0.0  # spent on local steps
    quorum_seconds: FiniteFloat = 0.0  # spent waiting for the other sites at the previous quorum
    exchange_seconds: FiniteFloat = 0.0  # spent on the outer step after that quorum
    received: dict[str, Transfer] = {}  # by peer


class Quorum:
    """The role of each site in a round, derived from the reports of all sites.

    Attributes
    ----------
    leader : SiteReport
        The report that defines the run's state: that of a site with the longest history. Ties go to the history
        that most sites have, and a run that is training takes precedence over a loaded checkpoint. Until a site
        trains, the leader is one of the largest group of sites whose descriptions agree.
    descriptions : dict
        The descriptions that sites have sent, by digest.
    dispute : str
        If no site trains yet and more sites are needed for a majority, what the sites disagree on. The quorum then
        runs no round.
    tied : bool
        Whether the awaited sites are present, and there is still no majority. Once a site gives up, all are refused.
    current : dict
        The reports of the sites that have the leader's history. These sites average in this round.
    donors : dict
        Maps each site that joins in this round to the current site from which it downloads the state.
    members : dict
        The reports of the sites that take the next local steps: the current sites and those that join now.
    followers : dict
        Maps each site that is still downloading the state to its donor.
    refused : dict
        Maps the `SiteReport.replica` of each rejected site to the reason.
    closing : bool
        Whether any site needs the round's result at once. No site then overlaps the exchange with local steps.
    routes : Routes or None
        The trees that a current site has proposed, if they are for exactly the current sites.
    resuming : set of str
        The current sites that want to resume the local steps of their checkpoints. If this set is not empty, the quorum
        runs no round and is not logged.
    starting : bool
        Whether no site is training yet, so that the run begins, or resumes from checkpoints.
    """

    def __init__(self, reports: Iterable[SiteReport]) -> None:
        self.reports = sorted(reports, key=lambda r: (r.site, r.replica))
        self.digest = sha256(repr([(r.replica, r.head) for r in self.reports]).encode()).hexdigest()[:16]
        self.descriptions = _descriptions(self.reports)
        self.leader = _leader(self.reports)
        self.accepted: dict[str, SiteReport] = {}
        self.refused: dict[str, Refusal] = {}
        self.dispute = ""
        self.tied = False
        self._admit()
        self._count_votes()
        self.current = {site: r for site, r in self.accepted.items() if r.head == self.leader.head}
        self.steps = max((r.steps for r in self.current.values()), default=0)
        self.unfrozen = sorted({index for r in self.current.values() for index in r.unfrozen})
        self.closing = any(r.closing for r in self.current.values())
        self.resuming = {site for site, r in self.current.items() if r.resumes}
        self.starting = not any(r.live for r in self.accepted.values())
        self.routes = _routes(self.current)
        self.donors: dict[str, str] = {}
        self.followers: dict[str, str] = {}
        self._assign_donors()
        self.members = {site: r for site, r in self.accepted.items() if site not in self.followers}

    def _admit(self) -> None:
        for report in sorted(self.reports, key=lambda r: r.head != self.leader.head):
            if report.leaves:
                continue
            if refusal := self._objection(report):
                self.refused[report.replica] = refusal
            else:
                self.accepted[report.site] = report

    def _difference(self, report: SiteReport, other: SiteReport) -> Difference | None:
        return _difference(report, other, self.descriptions)

    def _side_of(self, report: SiteReport) -> list[str]:
        """Return the names of the sites that agree with `report`."""
        return [r.site for r in self.reports if not self._difference(r, report)]

    def _count_votes(self) -> None:
        """Set `dispute` and `tied` if the sites that are refused may still turn out to be right."""
        voters = _voters(self.reports, self.leader)
        rivals = [r for r in voters if self._difference(r, self.leader)]
        if not rivals or any(r.live for r in voters):
            return
        votes = _votes(voters, self.descriptions)
        rival = max(rivals, key=lambda r: votes[r.replica])
        present = [r for r in self.reports if not r.leaves]
        awaited = min(r.min_sites for r in present)
        is_complete = len(present) >= awaited
        leads = votes[self.leader.replica] > votes[rival.replica]
        if leads and (is_complete or 2 * votes[self.leader.replica] > awaited):
            return
        difference = self._difference(rival, self.leader)
        assert difference is not None
        sentence = difference.between(self._side_of(rival), self._side_of(self.leader))
        self.tied = is_complete
        if self.tied and any(r.gives_up for r in present):
            refusal = Refusal(f"the sites disagree, and no side has a majority: {sentence}", difference.subject)
            self.refused = {r.replica: refusal for r in present}
        else:
            self.dispute = sentence

    def _objection(self, report: SiteReport) -> Refusal | None:
        leader = self.leader
        if difference := self._difference(report, leader):
            return Refusal(difference.against(self._side_of(leader)), difference.subject)
        if report.run not in ("", leader.run):
            return Refusal(
                f"it has the state of the run {report.run}, and {leader.site} trains the run {leader.run}; stop the "
                f"sites of the run {leader.run}, or use another lighthouse. Start the sites that have no checkpoint "
                "with join_only=True"
            )
        if report.site in self.accepted:
            return Refusal("another site has this name; set a different TOPOKIT_SITE on each site", NAME_TAKEN)
        if not self.accepted and report.head != leader.head:
            return Refusal("the run has finished")
        return None

    def _assign_donors(self) -> None:
        current = list(self.current)
        joiners = [site for site in self.accepted if site not in self.current]
        # A joiner that does not reach its donor gets a different donor at the next quorum.
        for number, site in enumerate(joiners, self.leader.quorums):
            download = self.download_of(site)
            if download is None:
                self.donors[site] = current[number % len(current)]
            elif download.complete:
                self.donors[site] = download.donor
            else:
                self.followers[site] = download.donor

    def exploded(self) -> dict[str, str]:
        """Map each current site whose update has exploded to a description. Such a site discards its update."""
        updates = {site: report.update for site, report in self.current.items() if report.update is not None}
        verdicts = {
            site: explosion(own, (update for other, update in updates.items() if other != site))
            for site, own in updates.items()
            if own.is_suspect
        }
        return {site: why for site, why in verdicts.items() if why}

    def left_out(self) -> dict[str, str]:
        """Map each current site whose local steps are not part of this round to the reason."""
        broken = {site: "its parameters are not finite" for site, report in self.current.items() if report.not_finite}
        return broken | self.exploded()

    def download_of(self, site: str) -> Download | None:
        """Return the download that `site` began at an earlier quorum. None if it has none, or its donor has left."""
        download = self.accepted[site].download
        return download if download is not None and download.donor in self.current else None

    def has_initial_weights(self, site: str) -> bool:
        """Return whether this quorum begins a new run, and the joining `site` already has its donor's weights."""
        if self.leader.quorums or self.unfrozen:
            return False
        return self.accepted[site].fingerprint == self.current[self.donors[site]].fingerprint

    def events(self, before: Collection[str]) -> list[tuple[str, str]]:
        """Return this quorum's events as (site, description) pairs. `before` lists the previous quorum's members."""
        events = [(site, self._absence(site)) for site in before if site not in self.current]
        if not before:
            events += [(site, "began the run") for site in self.current]
        events += [(site, f"joined with the state of {donor}") for site, donor in self.donors.items()]
        events += [(r.site, f"was refused: {no.reason}") for r in self.reports if (no := self.refused.get(r.replica))]
        for site, report in self.accepted.items():
            own, right = (self.descriptions.get(r.described, Description()) for r in (report, self.leader))
            if names := copied_parameters(own, right):
                events.append((site, f"gets the frozen {listed(names)} of {self.leader.site}, because its own differ"))
        events += [(site, f"is left out: {why}") for site, why in self.left_out().items()]
        for site, report in self.members.items():
            for what, peers in report.fetched.items():
                events += [(site, f"got no {what} from {peer}") for peer, arrived in peers.items() if not arrived]
        if self.routes is not None and self.routes.news:
            events.append((self.routes.sites[0], self.routes.news))
        return events

    def _absence(self, site: str) -> str:
        if site in self.accepted and self.accepted[site].download is not None:
            return "needed longer than a round for its download, and joins later"
        reason = next((r.leaves for r in self.reports if r.site == site and r.leaves), "no answer")
        return reason if reason == FINISHED else f"left: {reason}"


def _routes(current: Mapping[str, SiteReport]) -> Routes | None:
    proposals = [report.routes for report in current.values() if report.routes is not None]
    return next((routes for routes in proposals if routes.sites == sorted(current)), None)


def _descriptions(reports: Sequence[SiteReport]) -> dict[str, Description]:
    return {r.described: r.description for r in reports if r.description}


def _difference(report: SiteReport, other: SiteReport, descriptions: Mapping[str, Description]) -> Difference | None:
    if report.protocol != other.protocol:
        advice = "install the same version of topokit on all sites"
        return Difference("protocol version", str(report.protocol), str(other.protocol), advice)
    is_known = report.described != other.described and {report.described, other.described} <= descriptions.keys()
    here, there = (descriptions[r.described] if is_known else Description() for r in (report, other))
    return first_difference(here.with_settings(report.settings), there.with_settings(other.settings))


def _voters(reports: Sequence[SiteReport], first: SiteReport) -> list[SiteReport]:
    """Return the sites whose majority decides how the run of `first` begins or resumes.

    A run that is training is right, and sites without a checkpoint cannot outvote a checkpoint.
    """
    if first.live or first.leaves or not any(r.described for r in reports):  # up to protocol 3, there was no vote
        return []
    return [r for r in reports if r.run == first.run and not r.leaves]


def _votes(voters: Sequence[SiteReport], descriptions: Mapping[str, Description]) -> dict[str, int]:
    """Return for each replica the number of `voters` that agree with it. If some are training, only those count."""
    counted = [r for r in voters if r.live] or voters
    return {r.replica: sum(not _difference(other, r, descriptions) for other in counted) for r in voters}


def _leader(reports: Sequence[SiteReport]) -> SiteReport:
    heads = Counter(r.head for r in reports)
    training = Counter(r.run for r in reports if r.live and not r.leaves)  # live runs outrank checkpoints
    described = [(r.described, r.settings) for r in reports]

    def precedence(r: SiteReport) -> tuple[int, ...]:
        sound = r.leaves in ("", FINISHED)
        waits = r.join_only and not r.quorums
        return sound, training[r.run], r.quorums, not waits, heads[r.head], described.count((r.described, r.settings))

    first = max(reports, key=precedence)
    voters = _voters(reports, first)
    votes = _votes(voters, _descriptions(reports))
    return max(voters, key=lambda r: (votes[r.replica], precedence(r)), default=first)


class Entry(BaseModel):
    """One line of the log: a quorum's reports and events, and the run's round and step counts after it."""

    model_config = SiteReport.model_config

    time: float
    round: int
    step: int
    events: list[tuple[str, str]]
    reports: list[SiteReport]

    @property
    def number(self) -> int:
        """The number of quorums that the run had before this entry's quorum."""
        return _leader(self.reports).quorums

    def sentences(self) -> list[str]:
        """Return a line for each event, without control characters."""
        return [printable(f"round {self.round}: {site} {what}") for site, what in self.events]


def printable(text: str) -> str:
    """Replace control characters by spaces, so that text from a log cannot control a terminal."""
    return "".join(character if character.isprintable() else " " for character in text)


def log_files(path: Path) -> list[Path]:
    """Return the logs in a folder, or else in its subfolder `LOG_FOLDER`; or the path itself if it is not a folder."""
    if not path.is_dir():
        return [path]
    return sorted(path.glob("*.jsonl")) or sorted(path.glob(f"{LOG_FOLDER}/*.jsonl"))


def quorum_of(line: str | bytes) -> Quorum:
    """Return the quorum that a line of the log records."""
    return Quorum(Entry.model_validate_json(line).reports)


def first_number(lines: Sequence[str | bytes]) -> int:
    """Return the number of the quorum at which a log begins, or 0 if `lines` is not a log."""
    try:
        return Entry.model_validate_json(lines[0]).number
    except (ValueError, IndexError):
        return 0


def run_of(lines: Sequence[str | bytes]) -> str:
    """Return the identity of a log's run, which is the digest of its first quorum, or "" if `lines` is not a log."""
    try:
        # The first quorum, and the quorums of topokit 0.1, do not name their run.
        return quorum_of(lines[-1]).leader.run or quorum_of(lines[0]).digest
    except (ValueError, IndexError):
        return ""


def read_log(path: Path) -> list[Entry]:
    """Read a site's log, or the combined logs in a folder. An incomplete last line is ignored.

    In a folder, the log that reaches the latest quorum is read. If its site joined late, other logs of the same run
    supply the earlier quorums.
    """
    logs = [read_bytes(file).split(b"\n")[:-1] for file in log_files(path)]
    combined: list[bytes] = []
    for lines in sorted(logs, key=lambda lines: first_number(lines) + len(lines), reverse=True):
        if combined and run_of(lines) != run_of(combined):
            continue
        earlier = first_number(combined) - first_number(lines) if combined else len(lines)
        if 0 < earlier <= len(lines):
            combined = lines[:earlier] + combined
    if not combined:
        raise _no_log(path)
    return parse_entries(combined, path)


def parse_entries(lines: Iterable[bytes], path: Path) -> list[Entry]:
    """Parse lines of the log at `path`; raise InputError if any line is not a valid entry."""
    try:
        entries = [Entry.model_validate_json(line) for line in lines]
    except ValidationError:
        raise _no_log(path) from None
    if not all(entry.reports for entry in entries):
        raise _no_log(path)
    return entries


def _no_log(path: Path) -> InputError:
    files = sorted([*path.glob(f"*{NOTES}"), *path.glob(f"{LOG_FOLDER}/*{NOTES}")])
    notes = [read_bytes(file).decode(errors="replace") for file in files]
    if lines := dict.fromkeys(printable(line) for note in notes for line in note.splitlines()):
        return InputError("\n".join([f"the run in {path} has not begun:", *lines]))
    return InputError(
        f"{path} holds no log of an elastic run; pass the Trainer's output folder, or that of ElasticMixer(log=...)"
    )
