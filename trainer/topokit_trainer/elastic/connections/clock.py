"""The clock of all deadlines, which stands still while this process is suspended.

``time.monotonic`` goes on while a process is stopped, while a call holds Python's GIL, and on Windows while the machine
sleeps. A site would take that time for the silence of a peer or of the lighthouse.

A thread that waits for a deadline reads this clock at least once per `TICK`. A longer gap between two readings thus
means that the process did not run, or that no thread had a deadline. The clock skips such a gap, so it is of no use
for measuring durations.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from threading import Condition, Lock

TICK = 0.2  # seconds
LONGEST_GAP = 0.3  # seconds; a tick, plus the time that a busy system takes to wake a thread


class _Clock:
    def __init__(self) -> None:
        self._lock = Lock()
        self._read_at = time.monotonic()
        self._seconds = 0.0

    def read(self) -> float:
        with self._lock:
            read_before = self._read_at
            self._read_at = time.monotonic()
            self._seconds += min(self._read_at - read_before, LONGEST_GAP)
            return self._seconds


_CLOCK = _Clock()


def now() -> float:
    """Return the clock's value in seconds."""
    return _CLOCK.read()


def after(seconds: float) -> float:
    """Return the deadline that is `seconds` from now."""
    return now() + seconds


def wait_for(changed: Condition, condition: Callable[[], object], timeout: float) -> bool:
    """Do what ``changed.wait_for(condition, timeout)`` does, by this clock."""
    deadline = after(timeout)
    while not condition():
        seconds = deadline - now()
        if seconds <= 0:
            return False
        changed.wait(min(seconds, TICK))
    return True
