"""The log of an elastic run: one line of JSON for each quorum. Every site has all of it."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel, ValidationError

from topokit.errors import InputError
from topokit.files import read_bytes
from topokit_trainer.elastic.quorum import Report


class Entry(BaseModel):
    """A quorum, and the rounds and steps of the run after it."""

    time: float
    round: int
    step: int
    events: list[tuple[str, str]]
    reports: list[Report]

    def sentences(self) -> list[str]:
        """Return a line for each event, without control characters."""
        lines = (f"round {self.round}: {site} {what}" for site, what in self.events)
        return ["".join(c if c.isprintable() else " " for c in line) for line in lines]


def read_log(path: Path) -> list[Entry]:
    """Read a site's log, or the longest one in a folder; a last line that is not complete is left out."""
    files = sorted(path.glob("*.jsonl")) if path.is_dir() else [path]
    lines = max((read_bytes(file).split(b"\n")[:-1] for file in files), key=len, default=[])
    try:
        entries = [Entry.model_validate_json(line) for line in lines]
    except ValidationError:
        entries = []
    if not entries or not all(entry.reports for entry in entries):
        raise InputError(f"{path} holds no log of an elastic run; give the folder of ElasticMixer(log=...)")
    return entries
