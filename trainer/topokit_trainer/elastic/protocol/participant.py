"""The protocol that each site follows in the rounds of an elastic run.

A round begins with a quorum, from whose reports all sites draw the same conclusions. The sites that have the run's
state then average, and joining sites download that state. There is no voting and no rollback.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.logger import logger
from topokit_trainer.common.ranks.raw_bytes import fingerprint
from topokit_trainer.elastic.data.site_share import SiteShare
from topokit_trainer.elastic.monitoring.activity import Activity
from topokit_trainer.elastic.protocol import joining
from topokit_trainer.elastic.protocol.admission import Admission, awaited_by
from topokit_trainer.elastic.protocol.averagings import QuorumAveragings
from topokit_trainer.elastic.protocol.joining import Joining
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.protocol.repair import repair, segment_fingerprints
from topokit_trainer.elastic.protocol.site_followed import FollowedState
from topokit_trainer.elastic.protocol.site_guard import SiteGuard
from topokit_trainer.elastic.protocol.site_means import PublishedModel, average_unfrozen
from topokit_trainer.elastic.protocol.site_sync import SiteSync
from topokit_trainer.elastic.quorum.lighthouse import HEARTBEAT
from topokit_trainer.elastic.quorum.log import Entry, LogFile
from topokit_trainer.elastic.quorum.replay import Replay
from topokit_trainer.elastic.quorum.reports import DATA, FINISHED, Routes, SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.routing.rerouting import Rerouter
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.state import RunState
from topokit_trainer.mixer.agreement import short_hash


class Participant:
    """Runs one site's side of the protocol: attends each quorum, and then averages or downloads the state.

    Parameters
    ----------
    identity : SiteReport
        The fields of this site's reports that stay the same from round to round.
    ask : callable
        Sends this site's report, and returns the reports of all sites. Only rank 0 calls it.
    min_sites : int
        The number of sites to wait for before a run begins or resumes.

    Attributes
    ----------
    head : str
        The digest of the last quorum that this site's state includes.
    members : QuorumMembers
        The connections of the current quorum, and the record of lost messages.
    admission : Admission
        This site's description, and the refusals.
    activity : Activity
        The measurements for the next report.
    model : PublishedModel
        The model that this site published after the last round.
    began : float
        The ``time.monotonic`` value at which the last round began.
    guard : SiteGuard
        Discards local steps that have exploded or are not finite.
    """

    model: PublishedModel

    def __init__(
        self,
        identity: SiteReport,
        members: QuorumMembers,
        state: RunState,
        averagings: QuorumAveragings,
        ask: Callable[[SiteReport], list[SiteReport]],
        *,
        share: SiteShare | None,
        sync: SiteSync | None,
        replay: Replay | None,
        log: LogFile,
        min_sites: int,
        announce: bool,
    ) -> None:
        self.identity = identity
        self.members = members
        self.activity = Activity(members.ranks, members.meters)
        self.admission = Admission(identity, ask, log, announce=announce)
        self.head = identity.replica
        self.began = time.monotonic()
        self._stale = False  # whether the slow weights or the outer momentum may differ from those of other sites
        self.guard = SiteGuard(identity.site, state, members.ranks)
        self._followed = FollowedState(state.replica.untrained, members.ranks)
        self._site = identity.site
        self._ranks: SiteRanks = members.ranks
        self._state = state
        self._averagings = averagings
        self._rerouter = Rerouter(identity.site, averagings.schedules)
        self._share = share
        self._sync = sync
        self._replay = replay
        self._log = log
        self._min_sites = min_sites
        self._announce = announce
        self._live = False
        self._random_states: list[Tensor] | None = None  # set if a checkpoint's local steps can be resumed
        self._joining: Joining | None = None
        self._recorded_mean: joining.Recordable | None = None  # set while slow joiners need this round's result

    @property
    def sync(self) -> SiteSync | None:
        """The part of this site that averages gradients, as long as the run does so."""
        return self._sync if self._sync is not None and self._sync.is_on else None

    # Quorums

    def round(self, *, closing: bool = False) -> None:
        """Take part in the next round. Return when this site has the run's state and can take local steps.

        A site that is joining may attend several quorums before this method returns.

        Parameters
        ----------
        closing : bool
            Whether to ask all sites to complete the exchange at once, instead of overlapping it with local steps.
        """
        with self.activity.during("exchange" if self._live else "joining"):
            self._attend(closing)

    def _attend(self, closing: bool) -> None:
        told = False
        while True:
            quorum = self._meet(closing=closing)
            if quorum.leader.leaves and not quorum.accepted and self._state.has_finished:  # it needs no other site
                continue
            if not self.admission.admits(quorum):
                continue
            if not self._replay and (awaited := awaited_by(quorum)):
                self.admission.tell_refusals(quorum)
                if not told and not self._ranks.rank:
                    logger.info(f"{self._site} waits for {awaited}")
                    self._log.note(f"{self._site} waits for {awaited}")
                told = True
                time.sleep(HEARTBEAT)
            elif quorum.resuming == set(quorum.accepted):
                self.admission.tell_refusals(quorum)
                self._resume(quorum)
                return
            elif quorum.resuming:  # other sites need a round, so the resuming sites must finish their exchanges first
                self.admission.tell_refusals(quorum)
                self._random_states = None
                continue
            elif self._take_part(quorum) and not self._skips_steps(closing):
                return
            closing = False

    def _skips_steps(self, closing: bool) -> bool:
        """Return whether this site attends the next quorum without taking a step first."""
        if self._share is not None and self.sync is not None:
            return not closing and self.sync.skips_round(is_ready=self._share.is_ready)
        if self._replay:
            return self._replay.is_due(0)
        return self._share is not None and self._share.is_idle and not closing

    def leave(self) -> None:
        """Leave the run. This site attends one more quorum, so that its peers can receive its last messages."""
        with self.activity.during("exchange"):
            self.model.before_leaving()
            quorum = self._meet(leaves=FINISHED)
        if quorum.leader.head == self.head:
            self._record(quorum)

    def _meet(self, leaves: str = "", closing: bool = False) -> Quorum:
        resumes = all(self._ranks.gather(self._random_states is not None))
        if not resumes:
            self.finish_exchange()
        self._ranks.outbox.end()
        self.guard.inspect(has_trained=self._live, measures=self.sync is None)
        report = self._report(leaves, closing, resumes)
        with self.activity.during("quorum"):
            return Quorum(self._ranks.outbox.copy_during(lambda: self._reports_of_all(report)))

    def _reports_of_all(self, report: SiteReport) -> list[SiteReport]:
        if self._replay:
            return self._replay.quorum(report)
        return self._ranks.first([] if self._ranks.rank else self.admission.ask(report))

    def _report(self, leaves: str, closing: bool, resumes: bool) -> SiteReport:
        state = self._state
        members = self.members
        data = {DATA: str(state.position.data)} if state.position.data else {}
        changing = {
            "min_sites": 1 if self._state.has_finished else int(self._min_sites),
            "threads": torch.get_num_threads(),
            "settings": data,
            "relayed": self._ranks.relayed(),
            "run": state.run,
            "live": self._live,
            "quorums": state.quorums,
            "head": self.head,
            "steps": state.position.local_steps,
            "samples": self._samples(),
            "update": self.guard.update,
            "outsized": self.guard.outsized,
            "not_finite": self.guard.discarded,
            "used_batches": state.position.used_batches,
            "prefetched_batches": max(self._ranks.gather(len(state.prefetched))),
            "fetched": members.fetched,
            "lost_at": members.lost_at,
            "fingerprint": self._fingerprint(),
            "segments": segment_fingerprints(state.outer, self._ranks) if self._repairs() else "",
            "stale": self._is_stale(),
            "followed": self._followed.inspect(state.position.rounds + 1) if state.position.local_steps else "",
            "unfrozen": state.replica.trained_since_start(),
            "resting": self._resting(),
            "download": None if self._joining is None else self._joining.progress(),
            "closing": closing,
            "resumes": resumes,
            "leaves": leaves,
            "routes": None if leaves else self._routes(),
        }
        if self._share is not None:
            changing |= self._share.for_report()
        return self.identity.model_copy(update=changing | self.activity.take())

    def _resting(self) -> list[int]:
        """Return the indices of the parameters that no rank of this site trains any longer."""
        if self.sync is not None or not self._state.position.local_steps:
            return []
        return sorted(set.intersection(*map(set, self._ranks.gather(self._state.replica.resting()))))

    def _repairs(self) -> bool:
        """Return whether the sites take outer steps with an exact mean, for which their slow weights must be equal."""
        return self._state.outer.averaging.exact and self.sync is None

    def _samples(self) -> int:
        """Return the samples of this site's local steps: those that the script has reported, or else the run's."""
        position = self._state.position
        reported = sum(self._ranks.gather(position.own_samples))
        if reported or not position.data:
            return reported
        return position.used_batches * (int(position.data[1]) if self._share is None else 1)

    def _is_stale(self) -> bool:
        """Return whether the outer state may differ from that of other sites by more than rounding."""
        members = self.members
        return self._stale or members.incomplete or not all(all(peers.values()) for peers in members.fetched.values())

    def _fingerprint(self) -> str:
        """Hash the parameters. Equal ranks count once, so that sites with different numbers of ranks can be equal."""
        of_ranks = self._ranks.gather([fingerprint(x) for x in self._state.replica.stacks()])
        return short_hash(repr([one for rank, one in enumerate(of_ranks) if one not in of_ranks[:rank]]))

    def _routes(self) -> Routes | None:
        """Return the trees that this site proposes. Only rank 0 proposes trees, and never in a replay."""
        if self._ranks.rank or self._replay or not self._repairs():
            return None
        return self._rerouter.propose(self._state.history)

    # Checkpoints

    def saved(self, *, training: bool) -> dict[str, Any]:
        """Return the checkpoint entries that are specific to this site, including random states if `training`."""
        device = self.members.world.device
        on_gpu = [torch.cuda.get_rng_state(device)] if device.type == "cuda" else []
        return {
            "site": self._site,
            "rank": self._ranks.rank,
            "head": self.head,
            "fetched": self.members.fetched,
            "lost at": self.members.lost_at,
            "updates": self.guard.state_dict(),
            "changes": self._state.replica.untrained.state_dict(),
            "random": [torch.get_rng_state(), *on_gpu] if training else None,
        }

    def load(self, checkpoint: dict[str, Any]) -> None:
        """Load a checkpoint. If another site saved it, this site takes over that site's share of the data."""
        state = self._state
        state.load(checkpoint)
        self._stale = True
        state.replica.untrained.restart(state.position.rounds)
        if "changes" in checkpoint:
            state.replica.untrained.load_state_dict(checkpoint["changes"])
        saver = checkpoint["site"]
        if saver == self._site:
            self.head = checkpoint["head"]
            self.guard.load_state_dict(checkpoint["updates"])
        else:
            state.shares.swap(self._site, saver)
        renamed = {self._site: saver}
        fetched = {what: _renamed(peers, renamed) for what, peers in checkpoint["fetched"].items()}
        self.members.restore_losses(fetched, _renamed(checkpoint["lost at"], renamed))
        is_own = (saver, checkpoint["rank"]) == (self._site, self._ranks.rank)
        has_steps_left = state.position.local_steps < state.outer.pace and self.sync is None
        self._random_states = checkpoint["random"] if is_own and has_steps_left else None

    def follow(self, stacks: list[Tensor]) -> None:
        """Make weights that the script has loaded the slow weights, so that the change is no outer gradient."""
        self._state.outer.reset_slow_weights(stacks)
        self._state.replica.untrained.restart(self._state.position.rounds)
        self._stale = True

    def _resume(self, quorum: Quorum) -> None:
        """Resume the local steps that a checkpoint interrupted, without running a round first."""
        earlier = self.members
        self._begin(quorum, f"{quorum.digest}-resumed")  # the next quorum may have the same digest
        self.members.restore_losses(earlier.fetched, earlier.lost_at)
        self._publish_model()
        assert self._random_states is not None
        on_cpu, *on_gpu = self._random_states
        self._random_states = None
        torch.set_rng_state(on_cpu.cpu())
        if on_gpu and self.members.world.device.type == "cuda":
            torch.cuda.set_rng_state(on_gpu[0].cpu(), self.members.world.device)

    # Rounds

    def _begin(self, quorum: Quorum, name: str) -> None:
        self.began = time.monotonic()
        self._log.clear_notes()
        self.admission.adopt(quorum)
        if self._announce and quorum.starting and quorum.leader.quorums and self._site in quorum.current:
            logger.info(f"{self._site} resumes from its checkpoint of step {self._state.position.step}")
        self.members = self.members.of_next(quorum, self._replay)
        self._ranks.begin(name, quorum.accepted.values())

    def _publish_model(self) -> None:
        self._live = True
        self.guard.remember_buffers()
        weights = self.members.quorum.weights()
        if self.sync is not None:
            weights = self.sync.weights(self.members.quorum)
        self.model = PublishedModel(self.members, self._state.replica, weights, is_stale=self._is_stale())

    def _take_part(self, quorum: Quorum) -> bool:
        """Run the round of a quorum, and return whether this site has the run's state afterwards."""
        if not quorum.leader.quorums:
            self._log.require_new()
        self._random_states = None
        self._begin(quorum, quorum.digest)
        if self._site in quorum.current:
            self._joining = None
            if self.sync is None:
                self._average(quorum)
            else:
                self._plan(self.sync)
        elif not self._join(quorum):
            return False
        self.head = quorum.digest
        self._publish_model()
        joining.offer_state(self.members, self._state)
        if self.sync is not None and self.sync.plan.phase == "probe" and self._site in quorum.current:
            self.sync.probe()
        position = self._state.position
        # Dropout must differ between sites, and must not depend on steps that were lost.
        torch.manual_seed(int(short_hash(repr((position.seed, self._site, self._ranks.rank, position.step))), 16))
        return True

    def _average(self, quorum: Quorum) -> None:
        state = self._state
        self.guard.follow(quorum)
        self._followed.follow(self.members)
        state.end_local_steps(quorum.steps)
        if state.outer.averaging.exact:
            repair(self.members, state.outer, state.replica.stacks())
            state.replica.write_back()
        self._stale = False
        average_unfrozen(self.members, state.replica)
        if quorum.steps:
            self._begin_exchange()
        if quorum.closing or state.position.step == state.last_step:
            self.finish_exchange()
        self._record(quorum)
        if self._share is None:
            state.shares.deal(quorum)
        else:
            state.shares.split(quorum, state.position.step, state.outer.pace)

    def _plan(self, sync: SiteSync) -> None:
        """End a round of averaged gradients, and plan the next round, which may be the first of local steps."""
        state = self._state
        quorum = self.members.quorum
        self._followed.follow(self.members)
        state.end_sync_round(quorum.steps)
        state.replica.unfreeze(quorum.unfrozen)  # only a site that trains alone has changed them, and it is the donor
        sync.follow(self.members, logs=self._announce)
        plan = sync.plan
        state.follow_plan()
        state.outer.reset_slow_weights(state.replica.stacks())  # joiners and the averaged model get the slow weights
        self._stale = state.position.step != plan.first
        self._record(quorum)
        state.shares.seat(quorum, plan.counts, plan.first, int(state.position.data[1]) if state.position.data else 0)
        if not sync.is_on:
            state.end_local_steps(plan.first - state.position.step)
            state.shares.split(quorum, plan.first, state.outer.pace)

    def _begin_exchange(self) -> None:
        state = self._state
        averaging = self._averagings.of(self.members, state.position.rounds + 1, state.replica.settings.compressor)
        if isinstance(averaging, joining.Recordable) and joining.has_followers(self.members):
            averaging.results = {}
            self._recorded_mean = averaging
        self._state.begin_exchange(averaging, self.members.quorum.resting)
        self._after_advance()

    def advance_exchange(self) -> None:
        """Continue an exchange that overlaps the local steps."""
        state = self._state
        if state.outer.under_way and state.position.local_steps:
            with self.activity.during("exchange"):
                state.outer.advance(state.position.local_steps, state.replica.stacks())
                self._after_advance()

    def finish_exchange(self) -> None:
        """Complete the exchange that is in progress, if there is one."""
        if self._state.outer.under_way:
            self._state.outer.finish(self._state.replica.stacks())
            self._after_advance()

    def _after_advance(self) -> None:
        if self._state.outer.under_way:
            return
        self._state.replica.write_back()
        self.members.end_exchange()
        if self._recorded_mean is not None:
            joining.offer_result(self.members, self._recorded_mean)
            self._recorded_mean.results = None
            self._recorded_mean = None

    def _join(self, quorum: Quorum) -> bool:
        """Start, continue or load the download of the run's state. Return whether this site now has that state."""
        if quorum.leader.quorums:  # if the run ends before this site has its state, do not begin a new run
            self.identity.join_only = True
        late = quorum.download_of(self._site) is not None
        if not late:
            self._joining = Joining(self.members, self._state)
        download = self._joining
        if download is None or (late and not download.follow(self.members)):
            self._joining = None
            return False
        if self._site in quorum.followers or not late:
            others_wait = quorum.starting or quorum.leader.lockstep is not None
            download.wait(self.members, until_complete=others_wait or self._replay is not None)
            in_time = self._replay.ahead is not None if self._replay else download.progress().complete
            if late or not in_time:
                return False
        self._joining = None
        if not download.load(self.members, late=late):
            return False
        if quorum.starting:  # the download must not use up the `seconds` of the first round
            self.began = time.monotonic()
        self._state.replica.untrained.restart(self._state.position.rounds)
        self._stale = late  # the donor's state may have been repaired during the download
        self._log.write(self._state.history, anew=True)
        self._tell(Entry.model_validate_json(self._state.history[-1]))
        return True

    def _record(self, quorum: Quorum) -> None:
        entry = self._state.record(quorum, self.admission.take_events(self._state.history))
        self._log.write(self._state.history)
        self._tell(entry)

    def _tell(self, entry: Entry) -> None:
        if self._announce and entry.events:
            logger.info("\n".join(entry.sentences()))


def _renamed(by_site: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    return {names.get(site, site): value for site, value in by_site.items()}
