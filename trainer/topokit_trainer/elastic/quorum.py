"""Quorums, and their log: one line of JSON for each. Every site has all of it.

A quorum has one report of each site. All sites get the same reports, and draw the same conclusions without a vote.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from hashlib import sha256
from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from topokit.errors import InputError
from topokit.files import read_bytes

FINISHED = "finished"
NAME = r"^[A-Za-z0-9][A-Za-z0-9_.-]*$"  # of a site, and of its log


class Report(BaseModel):
    """What a site tells the others at the end of its local steps."""

    site: str = Field(pattern=NAME)
    replica: str  # new at every start of the site
    addresses: list[tuple[str, int]] = []  # of its ranks
    grouped: bool = False  # whether they have a process group
    threads: int = 1
    settings: dict[str, str] = {}  # what all sites must have alike
    quorums: int = 0  # that its state has gone through
    head: str = ""  # the digest of the last of them
    steps: int = 0  # local steps since then
    fetched: dict[str, dict[str, bool]] = {}  # since then: what, from which site, and whether it arrived
    fingerprint: str = ""  # of its parameters
    leaves: str = ""  # FINISHED, or an error


class Quorum:
    """The roles of the sites in a round.

    leader: a report with the longest history; among such, of the majority
    current: the sites that share this history, and gossip
    donors: for each other site, the current one whose state it takes
    members: both kinds, which take the next local steps
    refused: why a replica is no member
    """

    def __init__(self, reports: Iterable[Report]) -> None:
        self.reports = sorted(reports, key=lambda r: (r.site, r.replica))
        self.digest = sha256(repr([(r.replica, r.head) for r in self.reports]).encode()).hexdigest()[:16]
        heads, settings = Counter(r.head for r in self.reports), [r.settings for r in self.reports]
        self.leader = leader = max(
            self.reports,
            key=lambda r: (r.leaves in ("", FINISHED), r.quorums, heads[r.head], settings.count(r.settings)),
        )
        self.members: dict[str, Report] = {}
        self.refused: dict[str, str] = {}
        for r in sorted((r for r in self.reports if not r.leaves), key=lambda r: r.head != leader.head):
            if key := next((k for k, value in leader.settings.items() if r.settings.get(k, value) != value), None):
                self.refused[r.replica] = f"its {key} is {r.settings[key]}, and must be {leader.settings[key]}"
            elif r.site in self.members:
                self.refused[r.replica] = "another site has this name; give each its own, by TOPOKIT_SITE"
            elif not self.members and r.head != leader.head:
                self.refused[r.replica] = "the run has finished"
            else:
                self.members[r.site] = r
        self.current = {site: r for site, r in self.members.items() if r.head == leader.head}
        self.steps = max((r.steps for r in self.current.values()), default=0)
        donors, joiners = list(self.current), [site for site in self.members if site not in self.current]
        # A joiner that does not reach its donor gets another one at the next quorum.
        self.donors = {site: donors[k % len(donors)] for k, site in enumerate(joiners, leader.quorums)}

    def events(self, before: Collection[str]) -> list[tuple[str, str]]:
        """Return sites and what has happened to them, given the members of the quorum before."""
        reasons = {r.site: r.leaves for r in self.reports if r.leaves}
        gone = {site: reasons.get(site, "no answer") for site in before if site not in self.current}
        return [
            *((site, why if why == FINISHED else f"left: {why}") for site, why in gone.items()),
            *((site, "began the run") for site in self.current if not before),
            *((site, f"joined with the state of {donor}") for site, donor in self.donors.items()),
            *((r.site, f"was refused: {self.refused[r.replica]}") for r in self.reports if r.replica in self.refused),
            *(
                (site, f"got no {what} from {peer}")
                for site, r in self.members.items()
                for what, peers in r.fetched.items()
                for peer, arrived in peers.items()
                if not arrived
            ),
        ]


class Entry(BaseModel):
    """A quorum, and the rounds and steps of the run after it."""

    time: float
    round: int
    step: int
    events: list[tuple[str, str]]
    reports: list[Report]

    def sentences(self) -> list[str]:
        """Return a line for each event, without control characters."""
        lines = (f"round {self.round}: {site} {what}" for site, what in self.events)
        return ["".join(c if c.isprintable() else " " for c in line) for line in lines]


def read_log(path: Path) -> list[Entry]:
    """Read a site's log, or the longest one in a folder; a last line that is not complete is left out."""
    files = sorted(path.glob("*.jsonl")) if path.is_dir() else [path]
    lines = max((read_bytes(file).split(b"\n")[:-1] for file in files), key=len, default=[])
    try:
        entries = [Entry.model_validate_json(line) for line in lines]
    except ValidationError:
        entries = []
    if not entries or not all(entry.reports for entry in entries):
        raise InputError(f"{path} holds no log of an elastic run; give the folder of ElasticMixer(log=...)")
    return entries
