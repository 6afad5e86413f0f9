"""Measure the time during which the bytes of a stream are in transit.

A sender that has nothing to send announces a pause at once, with its offset in the stream. The clock starts when a
frame begins to arrive, and stops when all bytes before a pause have arrived. The clock therefore excludes the time in
which the sender computes or waits for a third site, and the time until the reader asks for the bytes.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from threading import Lock


class FlowClock:
    """Measures how long one stream's bytes are in transit, excluding the sender's pauses. It is thread-safe."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._lock = Lock()
        self._since: float | None = None  # None while the clock is stopped
        self._seconds = 0.0
        self._begun = 0  # bytes of the frames that have begun to arrive
        self._arrived = 0
        self._paused_at = 0  # the offset of the sender's latest pause

    def frame_begins(self, size: int) -> None:
        """Note that the header of a frame has arrived."""
        with self._lock:
            self._begun += size
            if self._since is None:
                self._since = self._now()

    def frame_ends(self, size: int) -> None:
        """Note that the whole frame has arrived."""
        with self._lock:
            self._arrived += size
            self._stop_if_idle()

    def sender_pauses(self, offset: int) -> None:
        """Record that the sender has paused at `offset`. Earlier frames may still arrive on other connections."""
        with self._lock:
            self._paused_at = max(self._paused_at, offset)
            self._stop_if_idle()

    def stop(self) -> None:
        """Stop the clock until the next frame begins. Call this when the receiver itself delays the stream."""
        with self._lock:
            self._stop()

    def take(self) -> float:
        """Return the transit time in seconds that has accumulated since the last call, and reset it."""
        with self._lock:
            seconds = self._seconds
            self._seconds = 0.0
            if self._since is not None:
                now = self._now()
                seconds += now - self._since
                self._since = now
            return seconds

    def _stop_if_idle(self) -> None:
        if self._begun == self._arrived == self._paused_at:
            self._stop()

    def _stop(self) -> None:
        if self._since is not None:
            self._seconds += self._now() - self._since
            self._since = None
