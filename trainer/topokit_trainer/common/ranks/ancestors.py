"""What Linux shows of the processes that have started this one. On other systems, the answers are empty."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path


def ancestors() -> Iterator[int]:
    """Yield the IDs of this process's parent, of that one's parent, and so on."""
    process = os.getppid()
    while process:
        yield process
        process = parent_of(process)


def parent_of(process: int) -> int:
    """Return the ID of a process's parent, or 0."""
    return _status_field(process, 1)


def has_terminal(process: int) -> bool:
    """Return whether a process has a controlling terminal."""
    return _status_field(process, 4) != 0


def command_of(process: int) -> list[str]:
    """Return the words of a process's command line."""
    return [word for word in _read(process, "cmdline").split("\0") if word]


def first_environment(process: int) -> dict[str, str]:
    """Return the environment variables with which a process began."""
    entries = (entry.partition("=") for entry in _read(process, "environ").split("\0"))
    return {name: value for name, _, value in entries if name}


def _status_field(process: int, index: int) -> int:
    """Return a number of the process's status line. `index` counts from the field after the name."""
    fields = _read(process, "stat").rpartition(")")[2].split()
    return int(fields[index]) if fields else 0


def _read(process: int, name: str) -> str:
    try:
        return os.fsdecode(Path(f"/proc/{process}/{name}").read_bytes())
    except OSError:  # the process has ended or is another user's, or this is not Linux
        return ""
