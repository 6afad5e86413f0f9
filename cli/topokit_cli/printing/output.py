"""All printing: results go to standard output; notes and errors go to standard error."""

from __future__ import annotations

import json
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any, TextIO

from topokit.errors import EdgeWeightsWarning, InputWarning, MissingRowWarning
from topokit.system import shell
from topokit.system.search import Progress, ProgressMessage
from topokit.text.tables import format_table, is_terminal
from topokit_cli.printing.spinner import Spinner
from topokit_cli.printing.terminal import (
    COMMAND_PATTERN,
    bold,
    format_terminal_table,
    terminal_width,
    wrap_python_line,
    wrap_text,
)

PROGRESS_INTERVAL_SECONDS = 1.0  # seconds between two lines of progress in a log

spinner = Spinner()


class Output:
    """The printer that all commands share. It fits text to a terminal, and never wraps text that is piped or saved."""

    quiet = False  # whether notes are dropped; results and errors are always printed
    command_words: tuple[str, ...] = ("topokit",)
    _results_are_notes = False
    _printed_warnings: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        """The command line that is running, for advice that adds an option to it."""
        return shell.join(self.command_words)

    def command_without(self, *flags: str) -> list[str]:
        """Return the words of the running command, without these options and their values."""
        remaining = []
        for previous, word in pairwise(["", *self.command_words]):
            if previous not in flags and word.partition("=")[0] not in flags:
                remaining.append(word)
        return remaining

    @contextmanager
    def warnings_as_notes(self) -> Iterator[None]:
        """Print each `InputWarning` of the block as a note, once, even if a result has it among its notes too.

        A `RuntimeWarning`, which is how the trainer warns, is printed like the commands' own warnings.
        """
        show_others = warnings.showwarning

        def show(message: Warning | str, category: type[Warning], *where: Any, **more: Any) -> None:
            if category is RuntimeWarning:
                return self.note(f"warning: {message}")
            if category is not InputWarning:
                return show_others(message, category, *where, **more)
            self.note(str(message))
            self._printed_warnings += (str(message),)

        self._printed_warnings = ()
        with warnings.catch_warnings(action="always", category=InputWarning):
            warnings.simplefilter("ignore", EdgeWeightsWarning)  # its note names the file
            warnings.simplefilter("ignore", MissingRowWarning)  # the result names the row
            warnings.showwarning = show
            yield

    @contextmanager
    def results_as_notes(self) -> Iterator[None]:
        """Print the block's text and tables as notes, which keeps standard output free for a file."""
        self._results_are_notes = True
        try:
            yield
        finally:
            self._results_are_notes = False

    @property
    def stream(self) -> TextIO:
        """The stream to which results go."""
        return sys.stderr if self._results_are_notes else sys.stdout

    @property
    def terminal(self) -> bool:
        """Whether results go to a terminal, where commands print their short form."""
        return is_terminal(self.stream)

    def answer(self, sentence: str) -> None:
        """Print the sentence that answers the command."""
        if self.terminal:
            sentence = bold(sentence, self.stream)
        self.data(f"{sentence}\n")

    def text(self, text: str = "") -> None:
        """Print a human-readable result."""
        self.data(f"{_wrap_if_terminal(text, self.stream)}\n")

    def code(self, line: str) -> None:
        """Print an indented command or line of Python. On a terminal, it is broken so that it still runs."""
        if self.terminal and not COMMAND_PATTERN.match(line):  # `text` wraps shell commands
            line = wrap_python_line(line, terminal_width())
        self.text(line)

    def data(self, text: str) -> None:
        """Write a result unchanged."""
        if not (self._results_are_notes and self.quiet):
            _write(self.stream, text)

    def binary(self, data: bytes) -> None:
        """Write a binary result to standard output."""
        sys.stdout.flush()
        sys.stdout.buffer.write(data)

    def json(self, value: Any, *, indent: int | None = None) -> None:
        """Print a result as JSON without colour or wrapping, on one line unless `indent` is set."""
        self.data(json.dumps(value, indent=indent, allow_nan=False, default=lambda array: array.tolist()) + "\n")

    def table(self, columns: Sequence[str], rows: Iterable[Sequence[object]], *, keys: int = 1) -> None:
        """Print aligned columns, under their headings if there are any. `result.Table` explains `keys`."""
        if self.terminal:
            lines = [format_terminal_table(columns, list(rows), self.stream, keys)]
        else:
            lines = format_table(columns, rows)
            if not any(columns):
                del lines[0]
        self.data("\n".join(lines) + "\n")

    def note(self, text: str) -> None:
        """Print a note to standard error, unless `quiet` is set."""
        if not (self.quiet or text.endswith(self._printed_warnings)):
            _write(sys.stderr, f"{_wrap_if_terminal(text, sys.stderr)}\n")

    def warning(self, text: str) -> None:
        """Print to standard error that a result is incomplete, even if `quiet` is set."""
        _write(sys.stderr, f"{_wrap_if_terminal(text, sys.stderr)}\n")

    def notes(self, label: str, notes: Iterable[str]) -> None:
        """Print each note after a label, such as the name of the file that it is about."""
        for note in notes:
            self.note(f"{label}: {note}")

    def advise(self, purpose: str, command: str) -> None:
        """Print the command to run next, as a note. It must run as printed."""
        line = f"{purpose}: {command}"
        if is_terminal(sys.stderr) and len(line) > terminal_width():
            line = f"{purpose}:\n  {command}"
        self.note(line)

    def status(self, text: str) -> None:
        """Set the text of the terminal's progress line. An empty text hides the line."""
        spinner.text = text

    def error(self, text: str) -> None:
        """Print an error to standard error, even if `quiet` is set. Lines after the first are indented."""
        _write(sys.stderr, _wrap_if_terminal(f"error: {text}", sys.stderr, margin=2).replace("\n", "\n  ") + "\n")


out = Output()


def _wrap_if_terminal(text: str, stream: TextIO, margin: int = 0) -> str:
    if not is_terminal(stream):
        return text
    return wrap_text(text, terminal_width() - margin)


def _write(stream: TextIO, text: str) -> None:
    with spinner.paused():
        try:
            stream.write(text)
        except UnicodeEncodeError:  # for example, a non-ASCII file name on an ASCII terminal
            encoding = stream.encoding or "ascii"
            text = text.replace("A²CiD²", "A2CiD2")  # unlike escapes, this keeps the columns aligned
            stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        if is_terminal(stream):
            stream.flush()  # with TTY_COMPATIBLE, results and notes keep their order in a pipe


class ProgressPrinter:
    """Show the progress of a search: in the progress line of a terminal, and otherwise as one note per second."""

    def __init__(self) -> None:
        self.last_note_seconds = 0.0

    def __call__(self, progress: Progress) -> None:
        """Show the progress."""
        if is_terminal(sys.stderr):
            if isinstance(progress, ProgressMessage):
                out.status(progress.text)  # without the time, because the line has its own clock
            else:
                out.status(progress.sentence())
            return
        if progress.seconds < self.last_note_seconds:
            self.last_note_seconds = 0.0  # another search has begun
        if progress.seconds - self.last_note_seconds >= PROGRESS_INTERVAL_SECONDS:
            self.last_note_seconds = progress.seconds
            out.note(progress.sentence())
