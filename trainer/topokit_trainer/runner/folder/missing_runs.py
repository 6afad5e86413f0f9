"""The runs that a sweep still lacks, as hidden files in its folder. They tell `compare_runs` that it sees only a part.

Each shard writes a file of its own, which lists the runs that this shard does not know to be finished. So a run is
missing if all files list it. The last sweep that was started in the folder counts: it removes the files of any other.
A sweep without shards that has finished every run leaves no file.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from topokit.errors import InputError
from topokit.text.files import parse_json, read_bytes, write_text
from topokit_trainer.runner.folder.writer import make_folder

PREFIX = ".topokit-missing-"


def store_missing_runs(folder: Path, sweep: str, shard: tuple[int, int] | None, names: list[str]) -> None:
    """Store the `names` for one shard, or for the whole sweep. `sweep` is a hash that is equal for all shards."""
    is_complete = shard is None and not names
    for file in folder.glob(f"{PREFIX}*.json"):
        if is_complete or not file.name.startswith(f"{PREFIX}{sweep}-"):
            with suppress(OSError):  # another shard has removed it, or the folder is read-only
                file.unlink()
    if not is_complete:
        number, total = shard or (0, 1)
        make_folder(folder)
        write_text(folder / f"{PREFIX}{sweep}-{number % total}-{total}.json", json.dumps({"missing": names}) + "\n")


def read_missing_runs(folder: Path) -> list[str]:
    """Return the runs that no shard has reported as finished. A shard that is still at work may have finished some."""
    missing: list[str] | None = None
    for file in sorted(folder.glob(f"{PREFIX}*.json")):
        try:
            names = list(map(str, parse_json(read_bytes(file))["missing"]))
        except (InputError, ValueError, LookupError, TypeError) as error:
            if not file.exists():  # the sweep has just ended
                continue
            raise InputError(f"{file} is damaged; remove it, and repeat the sweep") from error
        if missing is None:
            missing = names
        else:
            listed = set(names)
            missing = [name for name in missing if name in listed]
    return missing or []
