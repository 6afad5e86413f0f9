"""Replay: the script runs once for each site on one machine, and the log replaces the lighthouse.

Each site looks up its next report in the log, to learn how many steps to take and which messages to treat as lost.
Steps whose result was lost in the recorded run are skipped.

A resumed run replays only if the site that saved the checkpoint also loaded it. With an exact mean, a round can differ
if a site missed a message and died in the same round, because no log records that message as lost.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import torch.distributed as dist

from topokit.errors import CheckError, InputError, TopokitError
from topokit_trainer.common.addresses import LOOPBACK
from topokit_trainer.common.ranks.loopback import local_rank_variables, store_at
from topokit_trainer.compat.formats import advice_on_failed_replay, require_replayable
from topokit_trainer.elastic.quorum.log import Entry, read_log
from topokit_trainer.elastic.quorum.reports import FINISHED, PROTOCOL, SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum, leader_of

REPLAY = "TOPOKIT_REPLAY"  # an environment variable: the folder with the log and the sites' rendezvous store


class Replay:
    """Replaces the lighthouse for one site during a replay, by returning the quorums recorded in a log."""

    def __init__(self, folder: Path, site: str) -> None:
        self._folder = folder
        self._site = site
        self._next = 0  # the index of the next quorum
        self._quorums = [Quorum(entry.reports) for entry in read_log(folder)]
        self._sites = sorted({site for quorum in self._quorums for site in quorum.members})
        self._last = max(k for k, quorum in enumerate(self._quorums) if site in quorum.members)
        self._store = dist.FileStore(str(folder / "store"), -1)  # type: ignore[attr-defined]
        self._store.set_timeout(timedelta(days=1))

    @property
    def protocol(self) -> int:
        """The protocol with which the recorded run began."""
        return self._quorums[0].leader.protocol

    @property
    def sites(self) -> int:
        """The number of sites that ever took part in the recorded run."""
        return len(self._sites)

    @property
    def ahead(self) -> SiteReport | None:
        """The report that this site sent next in the recorded run. None if its steps before then were discarded."""
        if self._next == len(self._quorums):
            return None
        quorum = self._quorums[self._next]
        if self._next <= self._last:
            return quorum.current.get(self._site)
        ends = (self._site, FINISHED, self._quorums[self._last].digest)
        return next((r for r in quorum.reports if (r.site, r.leaves, r.head) == ends), None)

    def is_due(self, steps: int) -> bool:
        """Return whether, in the recorded run, this site's next regular round came after `steps` local steps."""
        ahead = self.ahead
        return ahead is None or (ahead.steps == steps and not ahead.leaves and not ahead.closing)

    def ends_sync_round(self, steps: int) -> bool:
        """Return whether a regular round of averaged gradients ends after `steps` steps.

        A site must take every step that any site has completed, even if it was lost before it could report that step.
        """
        ahead = self.ahead
        if ahead is not None and (ahead.closing or ahead.leaves or self.undoes(steps)):
            return False
        # A site that has missed the next quorum may bring its steps to a later one.
        following = self._quorums[self._next : None if ahead is None else self._next + 1]
        head = self._quorums[self._next - 1].digest
        return steps >= max((r.steps for quorum in following for r in quorum.reports if r.head == head), default=0)

    def undoes(self, steps: int) -> bool:
        """Return whether, in the recorded run, this site undid the step that followed `steps` steps of this round."""
        ahead = self.ahead
        return ahead is not None and ahead.lockstep is not None and ahead.lockstep.has_lost and ahead.steps == steps

    def closes(self, steps: int) -> bool:
        """Return whether, in the recorded run, this site requested a closing round after `steps` local steps.

        A site requests a closing round when it saves the averaged model, or before it leaves the run.
        """
        return self.ahead is not None and self.ahead.closing and self.ahead.steps == steps

    def has_lost(self, what: str, peer: str) -> bool:
        """Return whether, in the recorded run, the item `what` from `peer` failed to arrive in the current round."""
        return self.ahead is not None and not self.ahead.fetched.get(what, {}).get(peer, True)

    def lost_at(self) -> dict[str, int]:
        """Map each peer whose stream broke in this recorded round to the index of the first lost transfer."""
        if self.ahead is None or self.ahead.lockstep is not None:  # `undoes` stands for a broken exchange of gradients
            return {}
        lost = [peer for peer, arrived in self.ahead.fetched.get("message", {}).items() if not arrived]
        return {peer: self.ahead.lost_at.get(peer, 0) for peer in lost}

    def quorum(self, report: SiteReport) -> list[SiteReport]:
        """Return the recorded reports of this site's next quorum, once all replaying sites have reached it.

        Raise `CheckError` if the parameter fingerprint in `report` differs from the one in the log.
        """
        known = self.ahead
        if known and known.lockstep and report.lockstep and known.lockstep.step != report.lockstep.step:
            known = None  # the site has resumed from an earlier step than the others, and will copy their state
        if known and not (known.leaves and known.steps) and known.fingerprint != report.fingerprint:
            why = (
                f"{self._site} has parameters that differ from line {self._next + 1} of the log; a replay needs the "
                "same script, seed, data and kind of processor"
            )
            (self._folder / "differs").write_text(why)
            raise CheckError(why)
        while True:
            self._store.set(f"{self._next} {self._site}", json.dumps(report.addresses))
            addresses = {site: json.loads(self._store.get(f"{self._next} {site}")) for site in self._sites}
            if self._next == len(self._quorums):
                (self._folder / f"{self._site}.done").touch()
                if report.leaves:
                    return [report]
                raise SystemExit(0)
            quorum = self._quorums[self._next]
            self._next += 1
            if self._site in quorum.accepted:
                return [SiteReport(**dict(r, addresses=addresses.get(r.site, []))) for r in quorum.reports]


def replay(entries: Sequence[Entry], script: Sequence[str]) -> None:
    """Replay a log by running `script`, a path and its arguments, once for each site.

    Raise `CheckError` if any site's parameters differ from the fingerprints in the log.
    """
    for entry in entries:
        require_replayable(leader_of(entry.reports).protocol, PROTOCOL)
    if entries[0].number:
        raise InputError(
            f"the log begins at round {entries[0].round}, because its site joined late, and a replay needs all rounds; "
            "copy the logs of the sites that were there before into the same folder"
        )
    sites = {site: report for entry in entries for site, report in Quorum(entry.reports).members.items()}
    with TemporaryDirectory() as folder, ExitStack() as stack:
        Path(folder, "log.jsonl").write_text("".join(f"{e.model_dump_json()}\n" for e in entries), encoding="utf-8")
        running = {}  # the site of each process
        stores = []  # a store ends with its last reference
        errors = Path(folder, "stderr")
        stderr = stack.enter_context(errors.open("ab"))
        # Show stderr only once a site has created its mixer, which opens the store. Earlier errors get one line.
        started = Path(folder, "store").exists
        unread = stack.enter_context(errors.open(errors="replace"))

        @stack.callback
        def show_stderr() -> None:
            if started():
                sys.stderr.write(unread.read())

        for site, report in sites.items():
            environment = os.environ | {REPLAY: folder, "TOPOKIT_SITE": site, "OMP_NUM_THREADS": str(report.threads)}
            variables_of_ranks: list[dict[str, str]] = [{}]
            if report.grouped:
                # torchrun would open its store to other machines.
                stores.append(store_at(LOOPBACK))
                size = len(report.addresses)
                variables_of_ranks = [local_rank_variables(rank, size, stores[-1]) for rank in range(size)]
            for variables in variables_of_ranks:
                process = subprocess.Popen([sys.executable, *script], env=environment | variables, stderr=stderr)
                running[stack.enter_context(process)] = site
                stack.callback(process.terminate)
        while running:
            time.sleep(0.05)
            show_stderr()
            for process in [process for process in running if process.poll() is not None]:
                if (differs := Path(folder, "differs")).exists():
                    advice = advice_on_failed_replay(leader_of(entries[0].reports).protocol)
                    raise CheckError(differs.read_text() + advice)
                site = running.pop(process)
                status = process.returncode
                has_ended = site not in running.values()
                if status or (has_ended and not Path(folder, f"{site}.done").exists()):
                    why = f"{site} did not complete the replay: {script[0]} ended with status {status}"
                    raise TopokitError(why if started() else why + _before_start(errors.read_text(errors="replace")))


def _before_start(stderr: str) -> str:
    """Return the error text for a script that exited before creating its mixer. It quotes the script's first error."""
    error = re.search(r"\b(\w+Error|error): .*", stderr)
    return f" before it trained{f' ({error[0]})' if error else ''}; pass the run's arguments after --"
