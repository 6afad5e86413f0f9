"""Report long waits for other ranks, which usually mean that the ranks do not make the same calls.

One thread tells the other ranks, through the store, about this rank's progress and the call in which it waits. Another
thread logs the reports, so that they appear even if the store does not answer. No wait is interrupted.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Lock, Thread
from typing import Any, NamedTuple
from weakref import WeakSet

import torch.distributed as dist

from topokit_trainer.common import torch_private
from topokit_trainer.common.logger import SKIPPED_PACKAGES, logger
from topokit_trainer.common.ranks.waits import Wait, WaitLog, format_ranks, wait_log
from topokit_trainer.mixer.checks.switch import checks_are_on

PATIENCE = 30.0  # seconds without progress, after which a wait is reported
THREAD = "topokit waits"
SAME_CALLS = (
    "Unless a rank is only slow, the ranks make different calls. All must create the mixer, and call averaged(), "
    "average_state_dict() and save_average(), not only rank 0. If their numbers of steps differ, put the loop into "
    "`with mixer.join():`"
)
SLOW_LINK = "All ranks wait in this call, so a link is slow or down, or a process is suspended"


class Sighting(NamedTuple):
    """The call in which another rank waits, if any, and whether that rank has made progress lately."""

    call: str
    is_advancing: bool


class Reporter:
    """Watches the waits of this process. Times are those of `time.monotonic`."""

    def __init__(self, record: WaitLog) -> None:
        self.record = record
        self.others: dict[int, Sighting] = {}  # read only during a long wait
        self.read_at = 0.0
        self._reported: float | None = None  # the value of `progress` at the last report
        self._patience: dict[str, float] = {}  # for the calls that have been reported
        self._published = ""
        self._seen: dict[int, tuple[float, float]] = {}  # a rank's `progress`, and when it was seen to change
        self._lost_store: object = None
        self._owners: WeakSet[object] = WeakSet()
        self._threads: dict[Callable[[float], None], Thread] = {}
        self._lock = Lock()  # a thread may be about to end when a new owner arrives
        self._exiting = Event()

    def start(self, owner: object) -> None:
        """Keep the threads running for as long as `owner` exists."""
        with self._lock:
            self._owners.add(owner)
            if not self._threads:
                atexit.register(self._stop)
            for job, interval in (self.report, PATIENCE / 30), (self._use_store, PATIENCE / 6):
                if job not in self._threads or not self._threads[job].is_alive():  # threads do not survive a fork
                    self._threads[job] = Thread(target=self._repeat, args=(job, interval), name=THREAD, daemon=True)
                    self._threads[job].start()

    def _repeat(self, job: Callable[[float], None], interval: float) -> None:
        while not self._exiting.wait(interval):
            job(time.monotonic())
            with self._lock:
                if not self._owners:
                    del self._threads[job]
                    if not self._threads:
                        atexit.unregister(self._stop)
                    return

    def _stop(self) -> None:
        self._exiting.set()
        for thread in list(self._threads.values()):
            thread.join(1.0)  # a thread that is inside a store call when Python exits would abort the process

    def _blocking_wait(self) -> Wait | None:
        """Return the innermost wait that holds up the script. topokit's own threads may wait while it computes."""
        waits = reversed(self.record.waits.copy().values())
        return next((wait for wait in waits if wait.call or not wait.thread.name.startswith("topokit")), None)

    def report(self, now: float) -> None:
        """Log the current wait once, if it is long, and the other ranks are not simply working towards it."""
        wait = self._blocking_wait()
        progress = self.record.progress
        seconds = now - progress
        if wait is None or seconds < PATIENCE:
            return
        call, place = _call_of(wait)
        if progress != self._reported:
            explanation = _explain(call, wait.ranks, self.others if now - self.read_at < PATIENCE else {})
            if explanation is None or seconds < self._patience.get(call, 0.0):
                return
            self._reported = progress
            logger.warning(f"rank {_own_rank()} is still waiting after {seconds:.0f} s in {call}{place} {explanation}")
        self._patience[call] = 2 * seconds  # if this wait ends, then such waits are normal in this run

    def _use_store(self, now: float) -> None:
        with suppress(ValueError):  # there is no process group
            store = torch_private.default_store()
            if store is self._lost_store:  # PyTorch would log every further failure
                return
            try:
                self._publish_and_read(store, now)
            except RuntimeError:  # the process that hosted the store has exited
                self._lost_store = store

    def _publish_and_read(self, store: Any, now: float) -> None:
        wait = self._blocking_wait()
        own = json.dumps([self.record.progress, _call_of(wait)[0] if wait else ""])
        if own != self._published:
            store.set(f"topokit waits {dist.get_rank()}", own)
            self._published = own
        if wait is not None and now - self.record.progress > PATIENCE / 6 and self.record.progress != self._reported:
            ranks = [rank for rank in range(dist.get_world_size()) if rank != dist.get_rank()]
            texts = _read_existing_keys(store, [f"topokit waits {rank}" for rank in ranks])
            self.others = {rank: self._note_sighting(rank, text, now) for rank, text in zip(ranks, texts, strict=True)}
            self.read_at = time.monotonic()

    def _note_sighting(self, rank: int, text: bytes | None, now: float) -> Sighting:
        progress, call = json.loads(text) if text else (0.0, "")
        if rank not in self._seen or self._seen[rank][0] != progress:  # the clocks of two hosts cannot be compared
            self._seen[rank] = progress, now
        return Sighting(call, is_advancing=now - self._seen[rank][1] < PATIENCE / 2.5)


def _read_existing_keys(store: Any, keys: list[str]) -> list[bytes | None]:
    """Return the value of each key, or None if it is missing. All ranks ask at once, so few requests must do."""
    if not keys:
        return []
    if store.check(keys):
        return list(store.multi_get(keys))
    if len(keys) == 1:
        return [None]
    half = len(keys) // 2
    return _read_existing_keys(store, keys[:half]) + _read_existing_keys(store, keys[half:])


def _own_rank() -> int:
    return dist.get_rank() if dist.is_initialized() else int(os.environ.get("RANK", "0"))


def _explain(call: str, awaited: Sequence[int], others: dict[int, Sighting]) -> str | None:
    """Say for whom `call` waits, and why. Return None if the run advances, as it does without an inactive rank."""
    stuck = {rank: other.call for rank, other in others.items() if not other.is_advancing}
    if absent := list(awaited) or [rank for rank, theirs in stuck.items() if not theirs]:
        return f"for {format_ranks(absent)}. {SAME_CALLS}"
    if len(stuck) < len(others):
        return None
    if not others:
        return f"for the other ranks, of which the launcher's store tells nothing. {SAME_CALLS}"
    if apart := [rank for rank, theirs in stuck.items() if theirs != call]:
        return f"for {format_ranks(apart)}, while rank {apart[0]} waits in {stuck[apart[0]]}. {SAME_CALLS}"
    return f"for {format_ranks(list(stuck))}. {SLOW_LINK}"


def _call_of(wait: Wait) -> tuple[str, str]:
    """Return the outermost public function of topokit in which a thread waits, and the line that has called it."""
    if wait.call:
        return wait.call, ""
    call = ""
    frame = sys._current_frames().get(wait.thread.ident or 0)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        name = frame.f_code.co_qualname.removesuffix(".__init__")
        if package == "topokit_trainer" and not any(part.startswith(("_", "<")) for part in name.split(".")):
            call = f"{name.rpartition('.')[2]}()"
        elif package == "torch" and frame.f_code.co_name == "backward":  # a split batch waits in its hooks
            call = "backward()"
        elif call and package not in SKIPPED_PACKAGES:
            return call, f" ({frame.f_code.co_filename}:{frame.f_lineno})"
        frame = frame.f_back
    return call or "a collective call", ""


_reporter = Reporter(wait_log)


def report_long_waits(owner: object) -> None:
    """Report long waits for as long as `owner` exists. The runner does not, because its ranks all run the same code."""
    if checks_are_on():
        _reporter.start(owner)


@contextmanager
def reporting_long_waits() -> Iterator[None]:
    """Report long waits inside the block, where no mixer may exist yet."""
    owner = Event()  # any object that can be referenced weakly
    report_long_waits(owner)
    yield
