"""The run's log, which has one line of JSON for each quorum, and how it is read."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from pydantic import BaseModel, ValidationError

from topokit.errors import InputError
from topokit.text.files import read_bytes
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.quorum.roles import Quorum, leader_of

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
