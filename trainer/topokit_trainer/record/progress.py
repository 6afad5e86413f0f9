"""How far a run is, on the last line of a terminal."""

from __future__ import annotations

import sys
import time
from datetime import timedelta

from topokit_trainer.record.telemetry import Reporter

EVERY = 0.5  # seconds between two updates


class ProgressLine:
    """A line of standard error that is rewritten. ``report`` gets the lines that stay; without it nothing is said."""

    def __init__(self, report: Reporter | None, steps: int) -> None:
        self.report, self.steps = report, steps
        self._shown = report is not None and sys.stderr.isatty()
        self._first, self._since, self._next, self._width = steps, 0.0, 0.0, 0

    def show(self, step: int) -> None:
        """Show the step, steps a second and the time that is left."""
        now = time.perf_counter()
        if step <= self._first:  # the first step of a run also prepares the others
            self._first, self._since, self._next = step, now, now
            return
        if not self._shown or now < self._next:
            return
        rate, self._next = (step - self._first) / (now - self._since), now + EVERY
        left = timedelta(seconds=round((self.steps - step) / rate))
        text = f"step {step} of {self.steps}  {rate:.3g} steps/s  {left} left"
        # The cursor goes back: whatever another process says begins at the left.
        sys.stderr.write(f"\r{text.ljust(self._width)}\r")
        sys.stderr.flush()
        self._width = len(text)

    def say(self, line: str) -> None:
        """Report a line that stays."""
        if self.report is not None:
            self.close()
            self.report(line)

    def close(self) -> None:
        """Leave the line empty."""
        if self._width:
            sys.stderr.write(f"\r{' ' * self._width}\r")
            sys.stderr.flush()
            self._width = 0
