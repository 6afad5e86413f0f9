"""Counts the bytes that arrive from a peer, and shows the progress of long transfers on stderr.

All durations count only the time in which bytes were in transit, as measured by `FlowClock`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from threading import Lock
from typing import Any

from tqdm import tqdm

from topokit_trainer.common.logger import logger

READ_SIZE = 1 << 18  # bytes to read at a time, so that a progress bar moves on a slow link
BAR_AFTER = 2.0  # seconds of a transfer before a terminal shows a bar
LINE_EVERY = 30.0  # seconds between two lines of progress where stderr is not a terminal


class TransferProgress:
    """Tracks the progress of one transfer, and shows it on stderr.

    Parameters
    ----------
    label : str or None
        The text in front of the progress bar. With None, nothing is shown.
    count : callable
        Called with the bytes and the seconds of every `advance`.
    """

    def __init__(self, label: str | None, count: Callable[[int, float], None]) -> None:
        self._label = label
        self._count = count
        self._lock = Lock()
        self._total: int | None = None
        self._done = 0
        self._seconds = 0.0
        self._next_line = LINE_EVERY
        self._bar: tqdm[Any] | None = None

    def expect(self, size: int) -> None:
        """Declare that `size` more bytes will complete the transfer."""
        with self._lock:
            self._total = self._done + size
            if self._bar is not None:
                self._bar.total = self._total

    def advance(self, size: int, seconds: float) -> None:
        """Count bytes that have arrived, and the seconds that they took."""
        self._count(size, seconds)
        with self._lock:
            self._done += size
            self._seconds += seconds
            if self._bar is not None:
                self._bar.update(size)
            elif self._label is not None and self._seconds >= BAR_AFTER:
                self._show(self._label)

    def _show(self, label: str) -> None:
        if sys.stderr.isatty():
            self._bar = tqdm(desc=label, total=self._total, initial=self._done, unit="B", unit_scale=True, leave=False)
        elif self._seconds >= self._next_line:
            self._next_line = self._seconds + LINE_EVERY
            line = tqdm.format_meter(
                self._done, self._total or 0, self._seconds, ncols=0, prefix=label, unit="B", unit_scale=True
            )
            logger.info(line)

    def close(self) -> None:
        """Remove the bar. Bytes that arrive later are still counted."""
        with self._lock:
            self._label = None
            if self._bar is not None:
                self._bar.close()
                self._bar = None


class Meter:
    """Counts the bytes that arrive from one peer, and the seconds that they take.

    Parameters
    ----------
    peer : str, optional
        The peer's name in progress bars. With None, no progress is shown.

    Attributes
    ----------
    exchange : TransferProgress
        The combined progress of all messages of the current exchange.

    Examples
    --------
    >>> meter = Meter("oslo")
    >>> meter.exchange.advance(1000, 0.25)
    >>> with meter.item() as progress:
    ...     progress.advance(500, 0.25)
    >>> meter.take()
    (1500, 0.5)
    """

    def __init__(self, peer: str | None = None) -> None:
        self._peer = peer
        self._lock = Lock()
        self._bytes = 0
        self._seconds = 0.0
        self.exchange = self._progress("exchange with")

    @contextmanager
    def item(self) -> Iterator[TransferProgress]:
        """Yield the progress of one download, such as that of a state."""
        with closing(self._progress("download from")) as progress:
            yield progress

    def end_exchange(self) -> None:
        """Remove the progress bar of the exchange."""
        self.exchange.close()
        self.exchange = self._progress("exchange with")

    def take(self) -> tuple[int, float]:
        """Return the bytes and seconds since the last call, including those of unfinished transfers."""
        with self._lock:
            taken = (self._bytes, self._seconds)
            self._bytes = 0
            self._seconds = 0.0
        return taken

    def _progress(self, what: str) -> TransferProgress:
        return TransferProgress(None if self._peer is None else f"{what} {self._peer}", self._count)

    def _count(self, size: int, seconds: float) -> None:
        with self._lock:
            self._bytes += size
            self._seconds += seconds
