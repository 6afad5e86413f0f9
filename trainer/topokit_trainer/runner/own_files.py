"""Tell the files of a run from those of the user, so that a run replaces and deletes only its own.

The names in `RUN_NAMES` belong to topokit once a folder holds a run. A folder that has one of them, but no run, is
refused. In the run's subfolders, only the entries that match `ENTRY_PATTERNS` belong to it.
"""

from __future__ import annotations

import re
import shutil
from contextlib import suppress
from pathlib import Path

from topokit.errors import InputError, join_with_and
from topokit.text.files import read_bytes
from topokit_trainer.runner.stored_run import (
    CHECKPOINTS_FOLDER,
    DESIGNED_FILE,
    IDENTITY_FILE,
    METHOD_FILE,
    METRICS_FILE,
    RUN_FILE,
    SCHEDULE_FILE,
    SEARCH_FILE,
    SETTINGS_FILE,
    SETTINGS_KEYS,
    SNAPSHOTS_FOLDER,
    SUMMARY_FILE,
    StoredRun,
    keys_of_json,
)

AVERAGED_MODEL_FILE = "averaged-model.pt"
EARLIER_MODELS_FOLDER = "earlier-models"  # those of a finished run, before each of its extensions
LAUNCHER_LOG = "launcher.jsonl"
RESULT_FILES = (SUMMARY_FILE, AVERAGED_MODEL_FILE, "plot.png")
UNFINISHED_CHECKPOINT_PATTERN = r"\.step-\d{8,}\.tmp|\.shared-[0-9a-f]{32}"
ENTRY_PATTERNS = {
    CHECKPOINTS_FOLDER: rf"step-\d{{8,}}|{UNFINISHED_CHECKPOINT_PATTERN}",
    SNAPSHOTS_FOLDER: r"\d{8,}|stopped|run\.json",
    EARLIER_MODELS_FOLDER: r"step-\d{8,}\.pt",
    "ranks": r"rank-\d{5,}\.jsonl",
}
RUN_NAMES = (
    SETTINGS_FILE,
    IDENTITY_FILE,
    RUN_FILE,
    SCHEDULE_FILE,
    DESIGNED_FILE,
    METRICS_FILE,
    "metrics.csv",
    METHOD_FILE,
    SEARCH_FILE,
    LAUNCHER_LOG,
    *RESULT_FILES,
    *ENTRY_PATTERNS,
)


def refuse_foreign_files(folder: Path) -> None:
    """Raise `InputError` if a run in this folder could replace a file that topokit has not written."""
    if StoredRun(folder).holds_run or StoredRun(folder).first_run_of_search().holds_run:
        # Many programs write a config.json, such as `save_pretrained`. A damaged one may be the run's own.
        keys = keys_of_json(folder / SETTINGS_FILE)
        if keys and not keys >= SETTINGS_KEYS:
            raise InputError(
                f"{folder / SETTINGS_FILE} does not hold the settings of a run, and the run would replace it; move "
                "that file, or pass another --out"
            )
        return
    names = [name for name in RUN_NAMES if _is_taken(folder / name)]
    if names:
        raise InputError(
            f"the folder {folder} holds no run, but it has {join_with_and(names)}, which a run would write; pass "
            "another --out, such as a new subfolder"
        )


def _is_taken(path: Path) -> bool:
    """Return whether a path holds more than a run leaves if it ends before it has written its settings."""
    if not path.exists():
        return False
    if path.name in ENTRY_PATTERNS and path.is_dir():
        return any(not re.fullmatch(UNFINISHED_CHECKPOINT_PATTERN, entry.name) for entry in path.iterdir())
    if path.name == LAUNCHER_LOG and path.is_file():
        return not re.match(rb'\{"time": [\d.]+, "kind": "started", "rank": ', read_bytes(path))
    return True


def keep_model_before_extension(folder: Path, steps: int) -> None:
    """Copy the model of a finished run that will now continue to `steps`, because its next model may be worse."""
    stored = StoredRun(folder)
    model = folder / AVERAGED_MODEL_FILE
    if not stored.is_finished or not model.exists():
        return
    former_steps = stored.salvaged_settings().get("steps", 0)
    if former_steps >= steps:
        return
    if not stored.summary()["finished"]:  # it has diverged, so the model is older, and has been copied already
        return
    copy = folder / EARLIER_MODELS_FOLDER / f"step-{former_steps:08d}.pt"
    try:
        copy.parent.mkdir(exist_ok=True)
        shutil.copy(model, copy)
    except OSError as error:
        raise InputError(f"cannot write {copy}: {error.strerror}") from error


def remove_states_and_results(folder: Path) -> None:
    """Remove what a new run would not replace at its start. The user's files in the run's subfolders stay."""
    for name in RESULT_FILES:
        (folder / name).unlink(missing_ok=True)
    for name, pattern in ENTRY_PATTERNS.items():
        remove_entries(folder / name, pattern)
        with suppress(OSError):  # it is missing, or has other files
            (folder / name).rmdir()


def remove_entries(folder: Path, pattern: str) -> None:
    """Remove the files and subfolders whose names match a regular expression."""
    for entry in list(folder.glob("*")):
        if not re.fullmatch(pattern, entry.name):
            continue
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
