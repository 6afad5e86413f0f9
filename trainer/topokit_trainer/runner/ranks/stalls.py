"""Limit the time for which a process that has stopped making progress can defer SIGTERM."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Event, RLock

ALONE_SECONDS = 30.0  # the minimum for a single process; ranks wait for each other, so theirs is the run's time-out
POLL_SECONDS = 0.1


class StallLimit:
    """Measures the steps and evaluations of a run, and tells when one takes far longer than all before it.

    Parameters
    ----------
    minimum : float
        The seconds that a step or an evaluation may always take. It may also take twice as long as the longest so far.

    Attributes
    ----------
    longest : float
        The seconds of the longest step or evaluation. A resumed run sets it, because it does not evaluate at its start.
    """

    def __init__(self, minimum: float) -> None:
        self._minimum = minimum
        self.longest = 0.0
        self._progress_at = time.monotonic()
        self._saving = RLock()

    @property
    def seconds(self) -> float:
        """The time without progress after which the run counts as stuck."""
        return max(self._minimum, 2 * self.longest)

    def restart(self) -> None:
        """Do not count the time since the last progress."""
        self._progress_at = time.monotonic()

    def record_progress(self) -> None:
        """Record that a step or an evaluation has ended."""
        self.longest = max(self.longest, time.monotonic() - self._progress_at)
        self.restart()

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Let this block take any time, because it writes the run's state."""
        with self._saving:
            yield
            self.restart()

    def wait_for_stall(self, is_over: Event) -> bool:
        """Return True once the run is stuck, counting from this call, or False once `is_over` is set.

        After True, the caller must end the process, because no further `saving` block can begin.
        """
        called_at = time.monotonic()
        while not is_over.wait(POLL_SECONDS):
            self._saving.acquire()
            if time.monotonic() - max(called_at, self._progress_at) > self.seconds:
                return True
            self._saving.release()
        return False
