"""Measures what arrives from a peer, and shows the progress of long transfers on stderr.

The clock runs only while bytes are under way: from the first byte of an item or a message to its last byte. The time
in which the sender is still computing, or waiting for a third site, says nothing about the link.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Lock
from typing import Any

from tqdm import tqdm

READ_SIZE = 1 << 18  # bytes to read at a time, so that a progress bar moves on a slow link
BAR_AFTER = 2.0  # seconds of a transfer before a terminal shows a bar
LINE_EVERY = 30.0  # seconds between two lines of progress where stderr is not a terminal


class Progress:
    """The progress of one transfer. Several threads may call `advance`.

    label: what is transferred; with None, nothing is shown
    clock: returns the seconds for which the link has been busy
    """

    def __init__(self, label: str | None, clock: Callable[[], float], count: Callable[[int], None]) -> None:
        self._label = label
        self._clock = clock
        self._count = count
        self._lock = Lock()
        self._began = clock()
        self._total: int | None = None
        self._done = 0
        self._next_line = LINE_EVERY
        self._bar: tqdm[Any] | None = None

    def expect(self, size: int) -> None:
        """Declare that `size` more bytes will complete the transfer."""
        with self._lock:
            self._total = self._done + size

    def advance(self, size: int) -> None:
        """Count bytes that have arrived."""
        self._count(size)
        with self._lock:
            self._done += size
            if self._bar is not None:
                self._bar.update(size)
            elif self._label is not None:
                self._show(self._label, self._clock() - self._began)

    def _show(self, label: str, seconds: float) -> None:
        if seconds < BAR_AFTER or sys.stderr is None:
            return
        if sys.stderr.isatty():
            self._bar = tqdm(desc=label, total=self._total, initial=self._done, unit="B", unit_scale=True, leave=False)
        elif seconds >= self._next_line:
            self._next_line = seconds + LINE_EVERY
            line = tqdm.format_meter(self._done, self._total, seconds, ncols=0, prefix=label, unit="B", unit_scale=True)
            print(line, file=sys.stderr, flush=True)

    def close(self) -> None:
        """Remove the bar. Bytes that arrive later are still counted."""
        with self._lock:
            self._label = None
            if self._bar is not None:
                self._bar.close()
                self._bar = None


class Meter:
    """Counts the bytes that arrive from one peer, and the seconds they need. Parallel transfers share their seconds.

    peer: its name in progress bars; with None, no progress is shown

    Examples
    --------
    >>> meter = Meter(clock=iter([7.0, 7.5]).__next__)
    >>> with meter.message() as progress:
    ...     progress.advance(1000)
    >>> meter.take()
    (1000, 0.5)
    """

    def __init__(self, peer: str | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._peer = peer
        self._clock = clock
        self._lock = Lock()
        self._running = 0  # transfers under way
        self._since = 0.0  # when the first of them began
        self._bytes = 0
        self._seconds = 0.0
        self._taken = (0, 0.0)
        self._exchange = self._progress("exchange with")

    @contextmanager
    def item(self) -> Iterator[Progress]:
        """Time the download of an item, such as a state. Enter when its first byte has arrived."""
        progress = self._progress("download from")
        try:
            with self._timed():
                yield progress
        finally:
            progress.close()

    @contextmanager
    def message(self) -> Iterator[Progress]:
        """Time one message of an exchange. Enter when its first byte has arrived."""
        with self._timed():
            yield self._exchange

    def end_exchange(self) -> None:
        """Remove the progress bar that the messages of an exchange share."""
        self._exchange.close()
        self._exchange = self._progress("exchange with")

    def take(self) -> tuple[int, float]:
        """Return the bytes and seconds since the last call, including those of transfers that are under way."""
        size, seconds = self._taken
        self._taken = (self._bytes, self._busy_seconds())
        return self._taken[0] - size, self._taken[1] - seconds

    def _progress(self, what: str) -> Progress:
        return Progress(None if self._peer is None else f"{what} {self._peer}", self._busy_seconds, self._count)

    def _count(self, size: int) -> None:
        with self._lock:
            self._bytes += size

    def _busy_seconds(self) -> float:
        with self._lock:
            if self._running:
                return self._seconds + self._clock() - self._since
            return self._seconds

    @contextmanager
    def _timed(self) -> Iterator[None]:
        with self._lock:
            if not self._running:
                self._since = self._clock()
            self._running += 1
        try:
            yield
        finally:
            with self._lock:
                self._running -= 1
                if not self._running:
                    self._seconds += self._clock() - self._since
