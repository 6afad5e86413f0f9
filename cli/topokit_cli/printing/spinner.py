"""The line that shows on a terminal what a silent command is doing, and for how long it has run."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import cycle

from topokit_cli.printing.terminal import terminal_width

SHOW_AFTER_SECONDS = 1.0  # seconds without output after which the line appears
REDRAW_SECONDS = 0.2  # seconds between two frames


def shorten(line: str, width: int) -> str:
    """Drop the last clauses of a line until it fits. If the first is too long, drop words, so that no number is cut.

    Examples
    --------
    >>> shorten("gap 0.125, no graph has a gap above 0.25", 38), shorten("search 1: gap 0.125", 17)
    ('gap 0.125', 'search 1: gap ...')
    """
    while len(line) > width and ", " in line:
        line = line.rpartition(", ")[0]
    if len(line) <= width:
        return line
    words = line[: width - len("...")].rpartition(" ")[0]
    return f"{words} ..."[:width]


class Spinner:
    """A line on standard error that a thread redraws, so that a computation need not report anything.

    rich's live display is not used: it hides the cursor, which stays hidden if the command is killed, and every fast
    command would have to import it.
    """

    def __init__(self) -> None:
        self.text = ""  # nothing is drawn while this is empty
        self._lock = threading.RLock()
        self._drawn_length = 0
        self._last_output_time = 0.0

    @contextmanager
    def showing(self, text: str) -> Iterator[None]:
        """Show the line whenever the block has been silent for a while."""
        self.text = text
        self._last_output_time = time.monotonic()
        done = threading.Event()
        threading.Thread(target=self._redraw_until, args=(done,), daemon=True).start()
        try:
            yield
        finally:
            with self.paused():
                done.set()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep the line off the screen during the block."""
        with self._lock:
            self._draw("")
            yield
            self._last_output_time = time.monotonic()

    def _redraw_until(self, done: threading.Event) -> None:
        start = time.monotonic()
        frames = cycle("|/-\\")
        while not done.wait(REDRAW_SECONDS):
            with self._lock:
                now = time.monotonic()
                if not done.is_set() and now - self._last_output_time >= SHOW_AFTER_SECONDS:
                    line = ""
                    if self.text:
                        line = shorten(f"{next(frames)} [{now - start:.0f} s] {self.text}", terminal_width() - 1)
                    self._draw(line)

    def _draw(self, line: str) -> None:
        if line or self._drawn_length:
            with suppress(OSError):  # a closed terminal must not end the computation
                sys.stderr.write(f"\r{line.ljust(self._drawn_length)}\r")
                sys.stderr.flush()
            self._drawn_length = len(line)
