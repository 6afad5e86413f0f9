"""The role of each site in a round.

A quorum has one report from each site. All sites get the same reports, and draw the same conclusions without a vote.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from topokit.errors import join_with_and
from topokit_trainer.elastic.quorum.reports import FINISHED, Download, Routes, SiteReport
from topokit_trainer.mixer.agreement import (
    SHOWN,
    Description,
    Difference,
    copied_parameters,
    first_difference,
    short_hash,
    unequal_buffers,
)
from topokit_trainer.mixer.explosions import FACTOR, LASTING, Update, explosion, is_outsized

NAME_TAKEN = "name"
HAS_FINISHED = "the run has finished"
IDLE = 1e-6  # the factor of a given weight in a round without steps; gossip needs weights above 0
OUTSIZED = (
    f"has had updates more than {FACTOR} times as long as the others' for {LASTING} rounds, and they are averaged; "
    "check its loss, data and learning rate"
)


class Refusal(NamedTuple):
    """Why a site is refused. `subject` is `NAME_TAKEN`, `HAS_FINISHED`, what differs, such as `DATA`, or empty."""

    reason: str
    subject: str = ""


class Quorum:
    """The role of each site in a round, derived from the reports of all sites.

    Attributes
    ----------
    leader : SiteReport
        The report that defines the run's state: that of a site with the longest history. Ties go to the history
        that most sites have, and a run that is training takes precedence over a loaded checkpoint. Until a site
        trains, the leader is one of the largest group of sites whose descriptions agree. In a new run, it has the
        weights that most sites have.
    descriptions : dict
        The descriptions that sites have sent, by digest.
    dispute : str
        If no site trains yet and more sites are needed for a majority, what the sites disagree on. The quorum then
        runs no round.
    tied : bool
        Whether some sites have their `min_sites`, and there is no majority. Once one gives up, those sites are refused.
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
        self.digest = short_hash(repr([(r.replica, r.head) for r in self.reports]))
        self.descriptions = _descriptions(self.reports)
        self.leader = leader_of(self.reports)
        self.accepted: dict[str, SiteReport] = {}
        self.refused: dict[str, Refusal] = {}
        self.dispute = ""
        self.tied = False
        self._admit()
        self._count_votes()
        self.current = {site: r for site, r in self.accepted.items() if r.head == self.leader.head}
        self.steps = max((r.steps for r in self.current.values()), default=0)
        self.unfrozen = sorted({index for r in self.current.values() for index in r.unfrozen})
        resting = [set(r.resting) for r in self.current.values() if r.steps]
        self.resting = sorted(set.intersection(*resting)) if resting else []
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
        awaited = min(r.min_sites for r in voters if r not in rivals)
        leads = votes[self.leader.replica] > votes[rival.replica]
        if leads and (len(present) >= awaited or 2 * votes[self.leader.replica] > awaited):
            return
        difference = self._difference(rival, self.leader)
        assert difference is not None
        self.dispute = difference.between(self._side_of(rival), self._side_of(self.leader))
        done_waiting = [] if leads else [r for r in present if len(present) >= r.min_sites]
        self.tied = bool(done_waiting)
        refusal = Refusal(f"the sites disagree, and no side has a majority: {self.dispute}", difference.subject)
        gives_up = any(r.gives_up for r in done_waiting)
        self.refused = {r.replica: refusal for r in done_waiting if gives_up}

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
            return Refusal(HAS_FINISHED, HAS_FINISHED)
        return None

    def _assign_donors(self) -> None:
        # While gradients are averaged, a site that takes no steps has an old state.
        steps = {site: r.lockstep.step if r.lockstep else 0 for site, r in self.current.items()}
        current = [site for site in steps if steps[site] == max(steps.values())]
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

    def weights(self) -> dict[str, float]:
        """Return the weight of each current site in this round's mean, in any unit.

        A site counts by its samples, unless weights are given. If a site does not know its samples, all ranks are
        assumed to have equal batches.
        """
        reports = self.current
        if all(r.weight for r in reports.values()):
            return {site: (r.weight or 0) * (1 if r.steps else IDLE) for site, r in reports.items()}
        if all(r.samples for r in reports.values() if r.steps):
            return {site: max(r.samples, 1) for site, r in reports.items()}
        return {site: max(r.steps * max(len(r.addresses), 1), 1) for site, r in reports.items()}

    def exploded(self) -> dict[str, str]:
        """Map each current site whose update has exploded to a description. Such a site discards its update."""
        verdicts = {site: explosion(own, others) for site, own, others in self._updates() if own.is_suspect}
        return {site: why for site, why in verdicts.items() if why}

    def outsized(self) -> dict[str, int]:
        """Map each site whose update is far longer than the others', but is averaged, to its rounds in a row."""
        sites = [site for site, own, others in self._updates() if is_outsized(own, others)]
        return {site: self.current[site].outsized + 1 for site in sites if site not in self.exploded()}

    def _updates(self) -> Iterator[tuple[str, Update, list[Update]]]:
        """Yield each current site that has taken steps, its update, and the updates of the other sites."""
        updates = {site: report.update for site, report in self.current.items() if report.update is not None}
        for site, own in updates.items():
            yield site, own, [update for other, update in updates.items() if other != site]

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
        events += [(site, what) for site, report in self.accepted.items() for what in self._deviations(report)]
        events += [(site, OUTSIZED) for site, rounds in self.outsized().items() if rounds == LASTING]
        events += [(site, f"is left out: {why}") for site, why in self.left_out().items()]
        for site, report in self.members.items():
            for what, peers in report.fetched.items():
                events += [(site, f"got no {what} from {peer}") for peer, arrived in peers.items() if not arrived]
        if self.routes is not None and self.routes.news:
            events.append((self.routes.sites[0], self.routes.news))
        return events

    def _deviations(self, report: SiteReport) -> Iterator[str]:
        """Describe how the model of an accepted site differs from the leader's."""
        leader = self.leader
        own, right = (self.descriptions.get(r.described, Description()) for r in (report, leader))
        if not leader.quorums and report.fingerprint != leader.fingerprint:
            yield f"gets the initial weights of {leader.site}, because its own differ"
        if names := copied_parameters(own, right):
            yield f"gets the frozen {join_with_and(names, SHOWN)} of {leader.site}, because its own differ"
        if names := unequal_buffers(own, right):
            buffers = join_with_and(names, SHOWN)
            yield f"has other values than {leader.site} in the non-persistent {buffers}; constants are not copied"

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
    if (report.described, report.settings) == (other.described, other.settings):
        return None
    is_known = report.described != other.described and {report.described, other.described} <= descriptions.keys()
    here, there = (descriptions[r.described] if is_known else Description() for r in (report, other))
    return first_difference(here.with_settings(report.settings), there.with_settings(other.settings))


def _voters(reports: Sequence[SiteReport], first: SiteReport) -> list[SiteReport]:
    """Return the sites whose majority decides how the run of `first` begins or resumes.

    A run that is training is right, and sites without a checkpoint cannot outvote a checkpoint.
    """
    if first.live or first.leaves or not any(r.described for r in reports):
        return []
    return [r for r in reports if r.run == first.run and not r.leaves]


def _votes(voters: Sequence[SiteReport], descriptions: Mapping[str, Description]) -> dict[str, int]:
    """Return for each replica the number of `voters` that agree with it. If some are training, only those count."""
    # Comparing large descriptions is slow, so compare only one site of each kind.
    kinds = {r.replica: repr((r.protocol, r.described, r.settings)) for r in voters}
    examples = {kinds[r.replica]: r for r in voters}
    counted = Counter(kinds[r.replica] for r in [r for r in voters if r.live] or voters)
    votes = {
        kind: sum(sites for other, sites in counted.items() if not _difference(examples[other], r, descriptions))
        for kind, r in examples.items()
    }
    return {replica: votes[kind] for replica, kind in kinds.items()}


def leader_of(reports: Sequence[SiteReport]) -> SiteReport:
    """Return `Quorum.leader`."""
    heads = Counter(r.head for r in reports)
    training = Counter(r.run for r in reports if r.live and not r.leaves)  # live runs outrank checkpoints
    described = [(r.described, r.settings) for r in reports]
    initial = Counter(r.fingerprint for r in reports if not r.quorums)

    def precedence(r: SiteReport) -> tuple[int, ...]:
        sound = r.leaves in ("", FINISHED)
        waits = r.join_only and not r.quorums
        alike = heads[r.head], 0 if r.quorums else initial[r.fingerprint], described.count((r.described, r.settings))
        return sound, training[r.run], r.quorums, not waits, *alike

    first = max(reports, key=precedence)
    voters = _voters(reports, first)
    votes = _votes(voters, _descriptions(reports))
    return max(voters, key=lambda r: (votes[r.replica], precedence(r)), default=first)
