"""All printing: results go to standard output; notes and errors go to standard error."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, TextIO

from topokit.tables import format_table

if TYPE_CHECKING:
    from topokit.weights.optimal import Progress

EVERY = 1.0  # seconds between two lines of progress


class Output:
    """The printer that all commands share."""

    quiet = False  # whether notes are dropped; results and errors are always printed

    def text(self, text: str = "") -> None:
        """Print a human-readable result."""
        self.data(f"{text}\n")

    def data(self, text: str) -> None:
        """Write a result to standard output unchanged."""
        _write(sys.stdout, text)

    def binary(self, data: bytes) -> None:
        """Write a binary result to standard output."""
        sys.stdout.flush()
        sys.stdout.buffer.write(data)

    def json(self, value: Any, *, indent: int | None = None) -> None:
        """Print a result as JSON without colour or wrapping, on one line unless `indent` is set."""
        self.text(json.dumps(value, indent=indent, allow_nan=False, default=lambda array: array.tolist()))

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[object]], *, as_note: bool = False) -> None:
        """Print aligned columns. Lines are never wrapped, so that a table that is piped or saved keeps its columns."""
        say = self.note if as_note else self.text
        for line in format_table(columns, rows):
            say(line)

    def note(self, text: str) -> None:
        """Print a note to standard error, unless `quiet` is set."""
        if not self.quiet:
            _write(sys.stderr, f"{text}\n")

    def error(self, text: str) -> None:
        """Print an error to standard error, even if `quiet` is set. Lines after the first are indented."""
        _write(sys.stderr, "error: " + text.replace("\n", "\n  ") + "\n")


out = Output()


def _write(stream: TextIO, text: str) -> None:
    try:
        stream.write(text)
    except UnicodeEncodeError:  # for example, a non-ASCII file name on an ASCII terminal
        stream.write(text.encode(stream.encoding or "ascii", "backslashreplace").decode(stream.encoding or "ascii"))


class Ticker:
    """Print the progress of a search once per second. Shorter searches print nothing."""

    def __init__(self) -> None:
        self.last = 0.0

    def __call__(self, progress: Progress) -> None:
        """Print the progress, unless it was printed less than a second ago."""
        if progress.seconds < self.last:
            self.last = 0.0  # another search has begun
        if progress.seconds - self.last >= EVERY:
            self.last = progress.seconds
            out.note(progress.sentence())
