"""Which release's rules a run follows: those with which it began, or with which the other seeds of its sweep began."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from pathlib import Path

from topokit.text.files import read_bytes

CURRENT_RULES = "0.11"
RELEASES = ("0.9", "0.10", CURRENT_RULES)  # the first also stands for all earlier ones
RULES_FILE = ".partition-rule"  # in runs with the user's own split
RATE_AND_SEED = re.compile(r"(-lr[\d.e+-]+)?-seed\d+$")  # the end of a folder's name in a sweep


def rules_of_run(folder: Path | None, overwrite: bool) -> str:
    """Return one of `RELEASES` for the run that is, or will be, stored in `folder`."""
    if folder is None or overwrite:
        return CURRENT_RULES
    if (folder / "config.json").exists():
        return _rules_of_stored_run(folder)
    # A table shows the mean of a row's seeds, so they must all train alike.
    stored = [_rules_of_stored_run(other) for other in _stored_runs_of_row(folder)]
    return min(stored, key=RELEASES.index, default=CURRENT_RULES)


def _stored_runs_of_row(folder: Path) -> list[Path]:
    """Return the runs of a sweep that differ from the one in `folder` only in their seed and learning rate."""
    row, is_in_sweep = RATE_AND_SEED.subn("", folder.name)
    if not is_in_sweep:
        return []
    runs = [file.parent for file in folder.parent.glob("*-seed*/method.json")]
    return [run for run in runs if RATE_AND_SEED.sub("", run.name) == row and (run / "config.json").exists()]


def _rules_of_stored_run(folder: Path) -> str:
    if (folder / RULES_FILE).exists():
        return read_bytes(folder / RULES_FILE).decode()
    settings = read_bytes(folder / "config.json")
    if b'"node": null' not in settings:  # 0.10 added this setting
        return "0.9"
    if b'"rounds_per_step":' not in settings:  # and 0.11 this one
        return "0.10"
    # Resuming rewrites the settings, but the checkpoints still show how the run began; see `RunProgress`.
    for header in folder.glob("checkpoints/step-*/run.json"):
        with suppress(ValueError, KeyError, TypeError):  # resuming reports a damaged file
            if json.loads(read_bytes(header))["progress"].get("link_groups", 1) is not None:
                return "0.10"
    return CURRENT_RULES
