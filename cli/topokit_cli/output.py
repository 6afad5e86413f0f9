"""The one place that prints: results go to standard output, everything said about them to standard error."""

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
    """The sink of all commands."""

    quiet = False  # whether notes are dropped; results and errors are always printed

    def text(self, text: str = "") -> None:
        """Print lines of a result, for people."""
        self.data(f"{text}\n")

    def data(self, text: str) -> None:
        """Write a result to standard output as it is."""
        _write(sys.stdout, text)

    def binary(self, data: bytes) -> None:
        """Write a result that is no text to standard output."""
        sys.stdout.flush()
        sys.stdout.buffer.write(data)

    def json(self, value: Any, *, indent: int | None = None) -> None:
        """Print a result as JSON, for machines: never coloured, never wrapped; one line unless indented."""
        self.text(json.dumps(value, indent=indent, allow_nan=False, default=lambda array: array.tolist()))

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[object]], *, as_note: bool = False) -> None:
        """Print aligned columns. Lines are never wrapped, so that a table that is piped or saved keeps its columns."""
        say = self.note if as_note else self.text
        for line in format_table(columns, rows):
            say(line)

    def note(self, text: str) -> None:
        """Say something about what is done, on standard error."""
        if not self.quiet:
            _write(sys.stderr, f"{text}\n")

    def error(self, text: str) -> None:
        """Say why the command failed, on standard error, whether quiet or not; further lines are indented."""
        _write(sys.stderr, "error: " + text.replace("\n", "\n  ") + "\n")


out = Output()


def _write(stream: TextIO, text: str) -> None:
    try:
        stream.write(text)
    except UnicodeEncodeError:  # a terminal that knows ASCII alone, and a file name that does not
        stream.write(text.encode(stream.encoding or "ascii", "backslashreplace").decode(stream.encoding or "ascii"))


class Ticker:
    """Say how far a search is, once a second; what takes less passes in silence."""

    def __init__(self) -> None:
        self.last = 0.0

    def __call__(self, progress: Progress) -> None:
        """Say it, unless that was done a moment ago."""
        if progress.seconds < self.last:
            self.last = 0.0  # another search has begun
        if progress.seconds - self.last >= EVERY:
            self.last = progress.seconds
            out.note(progress.sentence())
