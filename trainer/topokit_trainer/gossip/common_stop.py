"""Let any rank stop all ranks after the same step, although ranks do not wait for each other between rounds.

A rank writes its request to the launcher's store, where the other ranks' watchdog threads find it. Each rank answers
with the last step that it has begun, and all ranks continue up to the largest answer. So no rank waits for a message
that a stopped rank would have sent.
"""

from __future__ import annotations

import time
from threading import Lock
from typing import Any

from topokit_trainer.common.ranks.world import World, collective
from topokit_trainer.gossip.rank_texts import LAST_ROUNDS_KEY

POLL_SECONDS = 0.02
PURPOSE = "an agreement on the last step"


class CommonStop:
    """One rank's part in a stop. Until a rank requests the stop, only `answer` uses the store.

    Attributes
    ----------
    reason : str
        The reason of the first request, once this rank has answered it. Until then, it is empty.
    """

    def __init__(self, store: Any, world: World, name: str) -> None:
        self.reason = ""
        self._store = store
        self._world = world
        self._name = name
        self._begun = 0
        self._last_step: int | None = None
        self._lock = Lock()

    def request(self, reason: str) -> None:
        """Ask all ranks to stop. This does not wait for them."""
        if not self.reason:
            with collective(PURPOSE):
                self._store.compare_set(self._name, "", reason)
                self.answer()

    def answer(self) -> None:
        """Answer a request, if there is one. A thread must poll this, because the program may be waiting for a peer."""
        if self.reason or not self._store.check([self._name]):
            return
        reason = self._store.get(self._name).decode()
        with self._lock:
            if not self.reason:
                self.reason = reason
                self._store.set(f"{self._name} {self._world.rank}", str(self._begun))

    def begin_step(self, step: int) -> bool:
        """Return whether this rank may begin step number `step`. All ranks get the same result."""
        with self._lock:
            if not self.reason:
                self._begun = step
                return True
        return not self.is_reached(step - 1)

    def is_reached(self, steps: int) -> bool:
        """Return whether the ranks stop after at most `steps` steps. After a request, this waits for all answers."""
        if not self.reason:
            return False
        if self._last_step is None:
            self._last_step = self._wait_for_answers()
        return steps >= self._last_step

    def _wait_for_answers(self) -> int:
        ranks = range(self._world.size)
        keys = [f"{self._name} {rank}" for rank in ranks]
        with collective(PURPOSE):
            while True:
                # Look for exits first, because a rank may have answered just before its exit.
                has_rank_ended = self._store.check([LAST_ROUNDS_KEY])
                if self._store.check(keys):
                    return max(map(int, self._store.multi_get(keys)))
                if has_rank_ended:  # it will never answer, and the run cannot go on without it
                    return self._begun
                self._world.require_alive(PURPOSE, ranks)
                time.sleep(POLL_SECONDS)
