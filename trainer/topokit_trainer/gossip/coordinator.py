"""Coordination through the launcher's store: joining loops of unequal lengths, and a watchdog for ranks that ended.

A rank that leaves its loop sets a key, which the watchdogs of the others poll. From then on these publish each step
that they begin. The rank that has left shadows it without a batch, until all have arrived.

With NCCL the GPU waits, and the program goes on until it asks for a value. Where the GPU waits for a rank that has
ended, the watchdog aborts the process group, so that the program can report it.
"""

from __future__ import annotations

import json
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Lock, Thread, current_thread
from typing import Any, NamedTuple
from uuid import uuid4

import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import _abort_process_group, _get_default_store

from topokit.errors import InputError, TopokitError
from topokit_trainer.local.timing import Span
from topokit_trainer.ranks.world import PeerLostError, World, name_ranks

STALL = 1.0  # seconds that a GPU waits for a message before the watchdog checks whether the peer has ended
AVERAGE, JOIN, UNFREEZE = "average", "join", "unfreeze"  # what ranks join for
CATCH_UP = 10  # most rounds that a rank shadows outside of `GossipMixer.join`
COLLECTIVE = "averaged(), average_state_dict() and save_average() are for all ranks together, not for rank 0 alone"
BACKOFF = 1e-3, 0.1  # seconds between two polls of the store, at first and at most


class Counters(NamedTuple):
    """The steps and the measurements of the consensus distance that a rank has begun."""

    steps: int = 0
    measured: int = 0


class Arrival(NamedTuple):
    """A rank that has left its loop: its counters now, what it joins for, and its steps when it left."""

    begun: Counters
    what: str
    came: int


class Coordinator:
    """The keys of one mixer in the launcher's store, and the thread that polls them."""

    def __init__(self, world: World) -> None:
        self.world = world
        # The store may hold keys of other mixers, and of an earlier attempt.
        self._store = PrefixStore(f"topokit gossip {world.first(uuid4().hex)}", _get_default_store())
        self._own = Counters()
        self._joins = 0
        self._shadowed = False  # whether another rank has left its loop, and follows this one's counters
        self._compared = False
        self._lock = Lock()  # both threads publish
        self._publish()
        self._waits: deque[tuple[int, Span]] = deque()  # with the numbers of their rounds, from 1
        self._round = 0
        self._lost: PeerLostError | None = None
        self._closed = Event()
        self._watchdog: Thread | None = None

    # Waiting for messages

    @contextmanager
    def waiting(self, round_number: int) -> Iterator[None]:
        """Around a wait for peers in a round (from 1): time it, and name the lost rank if it fails."""
        if self._watchdog is None:
            self._watchdog = Thread(target=self._watch, name="topokit gossip: watchdog", daemon=True)
            self._watchdog.start()
        self._round = round_number
        try:
            if self._lost is not None:
                raise self._lost
            self._waits.append((round_number, Span(self.world.device)))
            try:
                yield
            finally:
                self._waits[-1][1].end()
        except PeerLostError as error:
            who = "another rank" if error.peer is None else f"rank {error.peer}"
            raise TopokitError(
                f"in round {round_number} of gossip, rank {self.world.rank} waited for {who}, which has ended or does "
                f"not answer ({error.reason}); it has failed, or taken fewer steps than the others"
            ) from None

    def waited(self) -> float:
        """Return the seconds of the waits that have come to an end since the last call."""
        seconds = 0.0
        while self._waits and self._waits[0][1].over:
            seconds += self._waits.popleft()[1].seconds
        return seconds

    def _watch(self) -> None:
        """Poll whether another rank has left its loop, and whether a GPU waits for one that has ended."""
        while not self._closed.wait(STALL / 2):
            with suppress(dist.DistError, RuntimeError):  # whoever held the store has ended
                if not self._shadowed and self._store.check([f"left {self._joins + 1}"]):
                    self._shadowed = True
                    self._publish()
                waits = [(number, span) for number, span in tuple(self._waits) if not span.over]
                if waits and waits[0][1].lasted() > STALL and waits[0][1].left and self._lost is None:
                    self._abort_if_ended(waits[0][0])

    def _abort_if_ended(self, round_number: int) -> None:
        """Abort the messages for which the GPU waits, if a rank has ended before that round."""
        for rank in range(self.world.size):
            if self._store.check([f"ended {rank}"]) and int(self._store.get(f"ended {rank}")) < round_number:
                self._lost = PeerLostError("a round of gossip", RuntimeError("its mixer is gone"), rank)
                _abort_process_group(self.world.group)

    def close(self) -> None:
        """Stop the watchdog, and publish the last round of this rank."""
        self._closed.set()
        if self._watchdog is not None and self._watchdog is not current_thread():
            self._watchdog.join(STALL)  # a thread that is still at the store when Python ends would abort the process
        with suppress(dist.DistError, RuntimeError):  # whoever held the store has ended
            self._store.set(f"ended {self.world.rank}", str(self._round))

    # Leaving a loop

    def begin(self, steps: int) -> None:
        """Note that this rank begins a step of this number."""
        self._note(self._own._replace(steps=steps))

    def measure(self) -> None:
        """Note that this rank is about to measure the consensus distance."""
        self._note(self._own._replace(measured=self._own.measured + 1))

    def resume(self, steps: int) -> None:
        """Resume from a saved number of steps, which is compared with the others' before the next step."""
        self._own, self._compared = self._own._replace(steps=steps), False
        self._publish()

    def join(self, what: str, rounds: int, take_step: Callable[[], int], measure: Callable[[], object]) -> bool:
        """Shadow the other ranks until all have left their loops; return whether one asks for the averaged model.

        take_step: takes a step without a batch, and returns the number of rounds that are done
        """
        self._joins += 1
        name, came, first = f"arrived {self._joins}", self._own.steps, rounds
        try:
            self._require_same_step()
        except PeerLostError:
            for rank in range(self.world.size):
                self._require_alive(rank, name)
            raise
        self._shadowed = True
        self._store.set(f"left {self._joins}", "")
        missing, pause = deque(range(self.world.size)), BACKOFF[0]
        self._write(name, Arrival(self._own, what, came))
        while True:
            # Read first: a rank that has seen all arrive goes on.
            begun = [Counters(*each) for each in self._read("begun")]
            while missing and self._store.check([f"{name} {missing[0]}"]):
                missing.popleft()
            arrivals = [] if missing else [Arrival(Counters(*own), *rest) for own, *rest in self._read(name)]
            if len({each.begun for each in arrivals}) == 1:
                break
            done = [each.begun for each in arrivals] or begun
            steps = [max(one.steps, other.steps) for one, other in zip(begun, done, strict=True)]
            if max(steps) > self._own.steps:
                if what != JOIN and rounds - first >= CATCH_UP:
                    rank = steps.index(max(steps))
                    if what == UNFREEZE:
                        raise InputError(_unfrozen(self.world.rank, came, rank))
                    raise InputError(
                        f"rank {rank} waits for a message in a round of gossip that rank {self.world.rank} has not "
                        f"taken: after {first} rounds it has left its training loop, or asked for the averaged model; "
                        f"give all ranks equally many steps, or put the loop into `with mixer.join():`; {COLLECTIVE}"
                    )
                rounds = take_step()
            elif any(each.measured > self._own.measured for each in (*begun, *done)):
                measure()
            else:
                self._require_alive(missing[0] if missing else steps.index(min(steps)), name)
                time.sleep(pause)
                pause = min(2 * pause, BACKOFF[1])
                continue
            pause = BACKOFF[0]
            self._write(name, Arrival(self._own, what, came))
        self._shadowed = False
        whats = [each.what for each in arrivals]
        if UNFREEZE in whats and (others := [rank for rank, each in enumerate(whats) if each != UNFREEZE]):
            rank = whats.index(UNFREEZE)
            raise InputError(_unfrozen(rank, arrivals[rank].came, others[0]))
        steps = [each.came for each in arrivals]
        if len(set(steps)) > 1 and JOIN not in whats:
            warnings.warn(
                f"ranks have taken different numbers of steps ({_by_steps(steps)}); those with fewer have taken part "
                "in the last rounds without a batch; where loops are uneven, put them into `with mixer.join():`",
                RuntimeWarning,
                stacklevel=5,
            )
        return any(each.what == AVERAGE for each in arrivals)

    def _require_alive(self, rank: int, name: str) -> None:
        if not self._store.check([f"ended {rank}"]):
            return
        key = f"{name} {rank}"  # read second: the rank may have arrived before it ended
        if not self._store.check([key]) or json.loads(self._store.get(key))[0][0] < self._own.steps:
            raise InputError(f"rank {rank} has ended, and rank {self.world.rank} waits for it: {COLLECTIVE}")

    def _require_same_step(self) -> None:
        """Before the first step, make sure that all ranks go on from the same one."""
        if self._compared:
            return
        self._compared = True
        steps = self.world.gather(self._own.steps)
        if len(set(steps)) > 1:
            raise InputError(
                f"ranks go on from the states of different steps ({_by_steps(steps)}); on all of them, load model, "
                "optimizer and mixer as they were after the same step"
            )

    def _note(self, own: Counters) -> None:
        self._require_same_step()
        self._own = own
        if self._shadowed:
            self._publish()

    def _publish(self) -> None:
        with self._lock:
            self._write("begun", self._own)

    def _write(self, name: str, value: Sequence[object]) -> None:
        self._store.set(f"{name} {self.world.rank}", json.dumps(value))

    def _read(self, name: str) -> list[list[Any]]:
        return [json.loads(each) for each in self._store.multi_get([f"{name} {k}" for k in range(self.world.size)])]


def _unfrozen(rank: int, steps: int, other: int) -> str:
    return (
        f"rank {rank} has unfrozen a layer after {steps} steps, and rank {other} trains without it; unfreeze it on all "
        "ranks after the same number of steps"
    )


def _by_steps(steps: Sequence[int]) -> str:
    """Say which ranks have taken how many steps."""
    ranks = {count: [rank for rank, own in enumerate(steps) if own == count] for count in sorted(set(steps))}
    return "; ".join(f"{name_ranks(those)}: {count}" for count, those in ranks.items())
