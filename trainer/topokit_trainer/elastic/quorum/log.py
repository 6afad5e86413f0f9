"""The run's log: its entries, a site's file of them, and how that file is read while it grows.

A log has one line of JSON per quorum. A joining site downloads only the last `RECENT_LINES` lines. A returning site
that has missed more than that moves its log to the subfolder ``earlier``, and starts a new one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from pydantic import BaseModel, ValidationError

from topokit.errors import InputError
from topokit.text.files import read_bytes, rename_atomically, write_text
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum, leader_of

EARLIER = "earlier"  # the subfolder for logs that a returning site cannot continue
LOG_LINE_PATTERN = re.compile(rb'\{"time":.*"reports":')  # in the logs of all releases

RECENT_LINES = 250  # the number of lines of the log that a joining site downloads
LOG_FOLDER = "sites"  # the subfolder of a trainer's output folder in which the callbacks write the log
NOTES = ".waiting"  # the suffix of the file in which a site notes refusals, and what it waits for
NOTES_HEADING = "# the notes of a waiting site"  # its first line, which tells it from a file of the user


class Entry(BaseModel):
    """One line of the log: a quorum's reports and events, and the run's round and step counts after it."""

    model_config = SiteReport.model_config

    time: float
    round: int
    step: int
    events: list[tuple[str, str]]
    reports: list[SiteReport]

    @property
    def number(self) -> int:
        """The number of quorums that the run had before this entry's quorum."""
        return leader_of(self.reports).quorums

    def sentences(self) -> list[str]:
        """Return a line for each event, without control characters."""
        return [printable(f"round {self.round}: {site} {what}") for site, what in self.events]


def printable(text: str) -> str:
    """Replace control characters by spaces, so that text from a log cannot control a terminal."""
    return "".join(character if character.isprintable() else " " for character in text)


def log_files(path: Path) -> list[Path]:
    """Return the logs in a folder, or else in its subfolder `LOG_FOLDER`; or the path itself if it is not a folder."""
    if not path.is_dir():
        return [path]
    return sorted(path.glob("*.jsonl")) or sorted(path.glob(f"{LOG_FOLDER}/*.jsonl"))


def quorum_of(line: str | bytes) -> Quorum:
    """Return the quorum that a line of the log records."""
    return Quorum(Entry.model_validate_json(line).reports)


def first_number(lines: Sequence[str | bytes]) -> int:
    """Return the number of the quorum at which a log begins, or 0 if `lines` is not a log."""
    return _number_of(lines[0]) if lines else 0


@lru_cache(maxsize=8)  # a site asks for the first line of its log in every step
def _number_of(line: str | bytes) -> int:
    try:
        return Entry.model_validate_json(line).number
    except ValueError:
        return 0


def run_of(lines: Sequence[str | bytes]) -> str:
    """Return the identity of a log's run, which is the digest of its first quorum, or "" if `lines` is not a log."""
    try:
        # The first quorum does not name its run.
        return quorum_of(lines[-1]).leader.run or quorum_of(lines[0]).digest
    except (ValueError, IndexError):
        return ""


def read_log(path: Path) -> list[Entry]:
    """Read a site's log, or the combined logs in a folder. An incomplete last line is ignored.

    In a folder, the log that reaches the latest quorum is read. If its site joined late, other logs of the same run
    supply the earlier quorums.
    """
    logs = [read_bytes(file).split(b"\n")[:-1] for file in log_files(path)]
    combined: list[bytes] = []
    for lines in sorted(logs, key=lambda lines: first_number(lines) + len(lines), reverse=True):
        if combined and run_of(lines) != run_of(combined):
            continue
        earlier = first_number(combined) - first_number(lines) if combined else len(lines)
        if 0 < earlier <= len(lines):
            combined = lines[:earlier] + combined
    if not combined:
        raise _no_log(path)
    return parse_entries(combined, path)


def parse_entries(lines: Iterable[bytes], path: Path) -> list[Entry]:
    """Parse lines of the log at `path`; raise InputError if any line is not a valid entry."""
    try:
        entries = [Entry.model_validate_json(line) for line in lines]
    except ValidationError:
        raise _no_log(path) from None
    if not all(entry.reports for entry in entries):
        raise _no_log(path)
    return entries


def read_notes(path: Path) -> dict[str, list[str]]:
    """Return the notes of each site that waits for the run at `path`. Notes that are older than a log are ignored."""
    files = sorted([*path.glob(f"*{NOTES}"), *path.glob(f"{LOG_FOLDER}/*{NOTES}")])
    logged = max((log.stat().st_mtime for log in log_files(path) if log.exists()), default=0.0)
    notes = {}
    for file in [path.with_suffix(NOTES)] if path.is_file() else files:
        with suppress(FileNotFoundError):  # a site removes its notes when its wait is over
            if file.stat().st_mtime >= logged:
                lines = file.read_bytes().decode(errors="replace").splitlines()
                notes[file.stem] = list(dict.fromkeys(printable(line) for line in lines if line != NOTES_HEADING))
    return notes


def _no_log(path: Path) -> InputError:
    if lines := dict.fromkeys(line for note in read_notes(path).values() for line in note):
        return InputError("\n".join([f"the run in {path} has not begun:", *lines]))
    return InputError(
        f"{path} holds no log of an elastic run; pass the Trainer's output folder, or that of ElasticMixer(log=...)"
    )


class LogFile:
    """Writes a run's history to a log file, one line per quorum. If `path` is None, nothing is written."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._written = 0
        if path is not None:
            _refuse_foreign_files(path)

    def require_new(self) -> None:
        """Raise `InputError` if starting a new run would overwrite an existing log."""
        if self._path is not None and not self._written and self._path.exists():
            raise InputError(f"a new run would replace {self._path}; use another log folder, or load a checkpoint")

    def note(self, text: str) -> None:
        """Append `text` to the notes that ``topokit sites`` shows while this site waits."""
        if self._path is not None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.with_suffix(NOTES).open("a", encoding="utf-8") as file:
                if not file.tell():
                    file.write(f"{NOTES_HEADING}\n")
                file.write(f"{text}\n")

    def clear_notes(self) -> None:
        """Remove the notes, because the wait is over."""
        if self._path is not None:
            self._path.with_suffix(NOTES).unlink(missing_ok=True)

    def write(self, history: Sequence[str], *, anew: bool = False) -> None:
        """Append the lines of `history` that have not been written yet.

        With `anew`, write all lines of `history`, as is needed when the history was downloaded from another site.
        """
        if self._path is None:
            return
        if anew or not self._written:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_text(self._path, _keep_earlier_lines(self._path, history[0]) + "".join(history))
        else:
            with self._path.open("a", encoding="utf-8", newline="") as file:
                file.writelines(history[self._written :])
        self._written = len(history)


def _refuse_foreign_files(log: Path) -> None:
    """Raise `InputError` if a site would replace or delete a file that topokit has not written."""
    notes = log.with_suffix(NOTES)
    foreign = None
    if first_line := _first_line_of(log):
        if not LOG_LINE_PATTERN.match(first_line):
            foreign = log
    elif _first_line_of(notes) not in (b"", NOTES_HEADING.encode()):
        foreign = notes
    if foreign:
        raise InputError(f"this site would replace {foreign}, which topokit has not written; use another log folder")


def _first_line_of(path: Path) -> bytes:
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return next((line.strip() for line in file if line.strip()), b"")


def _keep_earlier_lines(path: Path, first_line: str) -> str:
    """Return the lines of the log at `path` that precede `first_line`.

    If the log does not lead up to that line, move the file to a subfolder, because it may be the only copy of its
    quorums.
    """
    leader = quorum_of(first_line).leader
    if not leader.quorums or not path.exists():
        return ""
    lines = read_bytes(path).decode(errors="replace").split("\n")[:-1]
    start = first_number(lines)
    if start >= leader.quorums:
        return ""
    earlier = lines[: leader.quorums - start]
    if earlier and _digest_of(earlier[-1]) == leader.head:
        return "".join(f"{line}\n" for line in earlier)
    (path.parent / EARLIER).mkdir(exist_ok=True)
    rename_atomically(path, path.parent / EARLIER / f"{path.stem}-{start}-{start + len(lines)}.jsonl")
    return ""


def _digest_of(line: str) -> str | None:
    try:
        return quorum_of(line).digest
    except ValueError:
        return None


class LogFollower:
    """Reads a growing log incrementally, like ``tail -f``. The log need not exist yet.

    If `path` is a folder, the log that reaches the latest quorum is followed.

    Attributes
    ----------
    lines : int
        The number of the run's quorums up to the last line that has been read.
    """

    def __init__(self, path: Path) -> None:
        self.lines = 0
        self._path = path
        self._cursors: dict[Path, _Cursor] = {}
        self._longest: _Cursor | None = None

    @property
    def writers(self) -> list[str]:
        """The names of the sites whose log files are being read."""
        return [file.stem for file in self._cursors]

    def read(self) -> tuple[list[Entry], bool]:
        """Return the entries added since the last call, and whether they start at the first line of the log.

        Reading restarts at the first line if the log has been replaced.
        """
        if self._longest is not None and self._longest.is_replaced():
            self.lines = 0
            self._cursors = {}
            self._longest = None
        from_start = not self.lines
        self._cursors = {file: self._cursors.get(file) or _Cursor(file) for file in log_files(self._path)}
        new: list[bytes] = []
        added = {cursor: cursor.read() for cursor in self._cursors.values()}
        for cursor in sorted(added, key=lambda cursor: cursor.lines - len(added[cursor])):
            lines = added[cursor]
            if cursor.lines > self.lines:  # the logs of all sites have the same quorums
                new += lines[self.lines - cursor.lines :]
                self.lines = cursor.lines
                self._longest = cursor
        return parse_entries(new, self._path), from_start


class _Cursor:
    """The read position in a log file, which is always at the end of a complete line."""

    def __init__(self, file: Path) -> None:
        self.lines = 0
        self._file = file
        self._offset = 0
        self._last_line = b""

    def is_replaced(self) -> bool:
        """Return whether the file was rewritten, which shows as a change in the last line that was read."""
        return self._bytes(self._offset - len(self._last_line), len(self._last_line)) != self._last_line

    def read(self) -> list[bytes]:
        """Return the complete lines after the position, or all lines of a file that was replaced."""
        if self.is_replaced():
            self.lines = 0
            self._offset = 0
            self._last_line = b""
        lines = self._bytes(self._offset).split(b"\n")[:-1]
        if lines:
            if not self._offset:  # the log of a site that joined late lacks the first quorums
                self.lines = first_number(lines)
            self.lines += len(lines)
            self._offset += sum(len(line) + 1 for line in lines)
            self._last_line = lines[-1] + b"\n"
        return lines

    def _bytes(self, offset: int, size: int = -1) -> bytes:
        try:
            with self._file.open("rb") as file:
                file.seek(offset)
                return file.read(size)
        except FileNotFoundError:
            return b""
