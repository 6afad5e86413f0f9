"""A site's part in deciding who may train: it describes itself on request, and reports or raises refusals.

A description has a line for each tensor, so reports carry only its digest. If the digests in a quorum differ, the sites
meet again at once, and one site for each digest sends the description. A long one travels in parts.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from statistics import median_high

from topokit.errors import InputError
from topokit_trainer.common.logger import logger
from topokit_trainer.elastic.connections.clock import now
from topokit_trainer.elastic.data.batch_queue import OTHER_DATA
from topokit_trainer.elastic.quorum.log import Entry, LogFile, printable
from topokit_trainer.elastic.quorum.reports import DATA, PROTOCOL, SiteReport
from topokit_trainer.elastic.quorum.roles import HAS_FINISHED, NAME_TAKEN, Quorum
from topokit_trainer.mixer.agreement import Description, short_hash

TIE_SECONDS = 30.0  # how long sites that disagree in equal numbers wait for another site to break the tie
# By `Refusal.subject`; other subjects are differences.
ADVICE = {
    DATA: f"; {OTHER_DATA}",
    HAS_FINISHED: "; copy the model from one of its sites, or start this site again to begin a new run",
    NAME_TAKEN: "",
    "": "",
}
PAUSE = 0.2  # seconds between the quorums of sites that disagree


class Admission:
    """Holds this site's description, and acts on the refusals and disputes of each quorum.

    Parameters
    ----------
    ask : callable
        Sends this site's report, and returns the reports of all sites.
    announce : bool
        Whether this process prints events.
    """

    def __init__(
        self, identity: SiteReport, ask: Callable[[SiteReport], list[SiteReport]], log: LogFile, *, announce: bool
    ) -> None:
        self._site = identity.site
        self._replica = identity.replica
        self._ask = ask
        self._log = log
        self._announce = announce
        self._tied_since: float | None = None
        self._name_was_taken = False
        self._last_told: list[str] = []
        self._unlogged: dict[str, tuple[str, str]] = {}  # the refusals in quorums that ran no round, by replica
        self.describe(Description())

    def describe(self, description: Description) -> None:
        """Set the description of this site."""
        self.description = description
        self._digest = short_hash(description.model_dump_json())

    def adopt(self, quorum: Quorum) -> None:
        """Take over the leader's description, because a site that takes part gets the run's state."""
        if description := quorum.descriptions.get(quorum.leader.described):
            self.describe(description)

    def ask(self, report: SiteReport) -> list[SiteReport]:
        """Send `report`, and return the reports of a quorum that has the descriptions of all sites that may differ."""
        gives_up = self._tied_since is not None and now() - self._tied_since >= TIE_SECONDS
        report = report.model_copy(update={"described": self._digest, "gives_up": gives_up})
        reports = self._ask(report)
        while lack_descriptions(reports):
            is_first = report.replica == min(r.replica for r in reports if r.described == self._digest)
            reports = self._ask(report.model_copy(update={"description": self.description if is_first else None}))
        return reports

    def admits(self, quorum: Quorum) -> bool:
        """Return whether this site may take part, or has to attend another quorum. Raise `InputError` if refused."""
        if not quorum.tied:
            self._tied_since = None
        elif self._tied_since is None:
            self._tied_since = now()
        refusal = quorum.refused.get(self._replica)
        if quorum.dispute:
            self.tell_refusals(quorum)
        if quorum.dispute and refusal is None:
            self._tell([f"{self._site} waits for more sites to decide which is right: {quorum.dispute}"])
            time.sleep(PAUSE)
            return False
        if refusal is None:
            return True
        if refusal.subject == NAME_TAKEN and not self._name_was_taken:  # the namesake may be this site's old process
            self._name_was_taken = True
            return False
        advice = ADVICE.get(refusal.subject, "; make the sites agree, and start this site again")
        raise InputError(f"{self._site} cannot join: {refusal.reason}{advice}")

    def tell_refusals(self, quorum: Quorum) -> None:
        """Report the refusals of a quorum that runs no round, and therefore gets no line in the log."""
        refused = [r for r in quorum.reports if r.replica in quorum.refused and r.replica != self._replica]
        reasons = {r.replica: (r.site, quorum.refused[r.replica].reason) for r in refused}
        self._tell([f"{site} was refused: {reason}" for site, reason in reasons.values()])
        self._unlogged |= reasons

    def take_events(self, history: Sequence[str]) -> list[tuple[str, str]]:
        """Return the refusals since the last line of `history`, as events for the next line."""
        events = [(site, f"had been refused: {reason}") for site, reason in self._unlogged.values()]
        if events and history:  # a site that has just joined has the line of its donor, which may have seen them too
            logged = Entry.model_validate_json(history[-1]).events
            events = [event for event in events if event not in logged]
        self._unlogged = {}
        return events

    def _tell(self, lines: list[str]) -> None:
        if lines and lines != self._last_told:
            self._last_told = lines
            text = "\n".join(map(printable, lines))
            self._log.note(text)
            if self._announce:
                logger.info(text)


def awaited_by(quorum: Quorum) -> str:
    """Return what the run is waiting for before it begins or resumes, or an empty string."""
    if not quorum.starting:
        return ""
    if quorum.leader.join_only and not quorum.leader.quorums:
        return "a run to join"
    wishes = [report.min_sites for report in quorum.accepted.values()]
    # One site cannot begin a run early, perhaps with the wrong weights. It can resume a run that has lost a site.
    needed = min(wishes) if quorum.leader.quorums else median_high(wishes)
    if len(quorum.accepted) >= needed:
        return ""
    if not quorum.leader.quorums:
        return f"{needed} sites"
    return (
        f"{needed} sites, to resume from the latest of their checkpoints; if a site is gone for good, restart one "
        "of the others with a smaller min_sites"
    )


def lack_descriptions(reports: Sequence[SiteReport]) -> bool:
    """Return whether the sites have to meet again, because they differ and have not all been described."""
    digests = {report.described for report in reports if report.described}
    # A site of another protocol gets the descriptions for which it waits, but its own is not needed.
    needed = digests & {report.described for report in reports if report.protocol == PROTOCOL}
    return len(digests) > 1 and not needed <= {report.described for report in reports if report.description}
