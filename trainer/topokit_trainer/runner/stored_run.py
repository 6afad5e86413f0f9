"""Read the folder of a run. The rest of the runner asks `StoredRun` what a folder holds.

`RunFolder` writes the folder. `RunCheckpoints` and `Snapshots` save and load the nodes' states in their own subfolders.
`topokit_trainer.compat.stored_runs` knows how the folders of released versions differ.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit.text.files import parse_json, read_bytes
from topokit_trainer.compat.stored_runs import (
    CURRENT_RULES,
    RULES_FILE,
    RULES_KEY,
    Rules,
    oldest_rules,
    rules_of_stored_run,
)
from topokit_trainer.runner.given_network import links_path
from topokit_trainer.runner.given_partition import load_partition

SETTINGS_FILE = "config.json"
RUN_FILE = "run.toml"  # the settings again, as `topokit train` accepts them
SCHEDULE_FILE = "schedule.json"
DESIGNED_FILE = "designed-schedule.json"  # the schedule that --for-data made from schedule.json
METRICS_FILE = "metrics.jsonl"
SUMMARY_FILE = "summary.json"
METHOD_FILE = "method.json"  # in each run folder of a sweep: the name and the position of the run's row
SEARCH_FILE = "search.json"  # the result of --search-active
CHECKPOINTS_FOLDER = "checkpoints"
CODE_KEY = "code"  # the entry of config.json with the hashes of the user's code
FINGERPRINT_KEY = "fingerprint"  # its entry for the data of a run without checkpoints, which would hold it
RATE_AND_SEED_SUFFIX = re.compile(r"(-lr[\d.e+-]+)?-seed\d+$")  # the end of a folder's name in a sweep


class FolderInUseError(InputError):
    """Another run is writing to the folder."""


@dataclass(frozen=True)
class StoredRun:
    """The contents of a run's folder, which may be empty or missing.

    Nothing is cached, because this rank or another may write to the folder between two calls.
    """

    folder: Path

    @classmethod
    def to_resume(cls, out: Path | None, overwrite: bool) -> StoredRun | None:
        """Return what a run continues from, or None if it has no folder or replaces the folder's contents."""
        if out is None or overwrite:
            return None
        return cls(out)

    @property
    def has_settings(self) -> bool:
        """Whether a run has begun in this folder."""
        return (self.folder / SETTINGS_FILE).exists()

    @property
    def has_metrics(self) -> bool:
        """Whether the file of the evaluations exists. It may be empty."""
        return (self.folder / METRICS_FILE).exists()

    @property
    def has_checkpoint_folder(self) -> bool:
        """Whether the run saves checkpoints, even if it has not saved one yet."""
        return (self.folder / CHECKPOINTS_FOLDER).exists()

    @property
    def is_finished(self) -> bool:
        """Whether the run has written its summary."""
        return (self.folder / SUMMARY_FILE).exists()

    @property
    def has_progress(self) -> bool:
        """Whether the run has finished or has saved a checkpoint."""
        return self.is_finished or any(self.folder.glob(f"{CHECKPOINTS_FOLDER}/step-*"))

    @property
    def has_node_states(self) -> bool:
        """Whether any run in or below this folder has a complete checkpoint or a snapshot."""
        return any(self.folder.rglob("[!.]*/rank-*.pt"))

    @property
    def is_finished_search(self) -> bool:
        """Whether the folder holds the result of a search for active nodes."""
        return (self.folder / SEARCH_FILE).exists()

    def first_run_of_search(self) -> StoredRun:
        """Return the run in which the candidates of a search for active nodes train side by side."""
        return StoredRun(self.folder / "together")

    def refuse_search(self) -> None:
        """Raise `InputError` if the folder holds a search for active nodes, whether finished or not."""
        if self.is_finished_search or self.first_run_of_search().folder.exists():
            raise InputError(f"{self.folder} holds the results of --search-active; pass a different --out for this run")

    def runs_in_subfolders(self) -> list[StoredRun]:
        """Return the runs of a sweep or a search that have metrics, sorted by name."""
        folders = sorted(file.parent for file in self.folder.glob(f"*/{METRICS_FILE}"))
        return [StoredRun(folder) for folder in folders]

    def settings(self) -> Any:
        """Return config.json, or an empty dict if it is missing. Raise `InputError` if it is damaged."""
        return _read_json(self.folder / SETTINGS_FILE)

    def settings_or_empty(self, entry: str | None = None) -> dict[str, Any]:
        """Return config.json, or the dict that is its `entry`. Whatever is missing or damaged counts as empty."""
        with suppress(InputError, ValueError, TypeError, KeyError):
            settings = self.settings()
            return dict(settings[entry] if entry else settings)
        return {}

    def salvaged_settings(self) -> dict[str, Any]:
        """Return config.json. If it is damaged, as by an edit, return the entries of those lines that are intact."""
        if not self.has_settings:
            return {}
        content = read_bytes(self.folder / SETTINGS_FILE)
        with suppress(ValueError, TypeError):
            return dict(parse_json(content))
        entries: dict[str, Any] = {}
        for line in content.splitlines():
            with suppress(ValueError):
                entries |= parse_json(b"{" + line.rstrip(b", ") + b"}")
        return entries

    def schedule(self) -> Schedule | None:
        """Return the run's schedule, or None if its file is missing. Raise `InputError` if it is damaged."""
        return _read_schedule(self.folder / SCHEDULE_FILE)

    def intact_schedule(self) -> Schedule | None:
        """Return the run's schedule, or None if its file is missing or damaged. A run can resume without the file."""
        with suppress(InputError):
            return self.schedule()
        return None

    def designed_schedule(self) -> Schedule | None:
        """Return the schedule that ``--for-data`` has designed, if any. Raise `InputError` if it is damaged."""
        return _read_schedule(self.folder / DESIGNED_FILE)

    def metrics(self) -> list[dict[str, Any]]:
        """Return the evaluations so far, skipping lines that a crash has truncated."""
        if not self.has_metrics:
            return []
        return read_lines(self.folder / METRICS_FILE)

    def summary(self) -> Any:
        """Return the summary of a finished run."""
        return parse_json((self.folder / SUMMARY_FILE).read_text())

    def method(self) -> Any:
        """Return what a sweep has stored about the run's row in its table, or an empty dict."""
        return _read_json(self.folder / METHOD_FILE)

    def checkpoints(self) -> list[Path]:
        """Return the folders of the complete checkpoints, oldest first."""
        folders = (self.folder / CHECKPOINTS_FOLDER).glob("step-*")
        return sorted(folder for folder in folders if re.fullmatch(r"step-\d{8,}", folder.name))

    def data_fingerprint(self) -> dict[str, Any]:
        """Return the fingerprint of the data that the run trained on. It is empty if the run did not store one."""
        if header_files := sorted(self._checkpoint_header_files()):
            header = _read_json(header_files[-1]).get("progress", {})
        else:  # a run on a real clock has snapshots instead
            header = _read_json(self.folder / "marks" / "run.json")
        return dict(self.settings().get(FINGERPRINT_KEY) or header.get("data", {}))

    def rules(self) -> Rules:
        """Return the rules of the stored run. A new run in a sweep gets those of the other seeds of its row."""
        if self._has_rules_file:
            return Rules(read_bytes(self.folder / RULES_FILE).decode())
        if not self.has_settings:
            # A table shows the mean of a row's seeds, so they must all train alike.
            return oldest_rules([other.rules() for other in self.runs_of_same_row()])
        return rules_of_stored_run(self.salvaged_settings(), self._intact_checkpoint_headers())

    @property
    def has_lost_rules(self) -> bool:
        """Whether `rules` can only guess, because config.json was damaged or deleted."""
        if self._has_rules_file or RULES_KEY in self.salvaged_settings():
            return False
        if not self.has_settings:
            return self.has_progress
        try:
            return not isinstance(self.settings(), dict)
        except InputError:
            return True

    @property
    def _has_rules_file(self) -> bool:
        # The file is hidden, so it may remain in a folder that the user has emptied.
        return (self.has_settings or self.has_progress) and (self.folder / RULES_FILE).exists()

    def runs_of_same_row(self) -> list[StoredRun]:
        """Return the stored runs of a sweep that differ from this one only in their seed and learning rate."""
        row, is_in_sweep = RATE_AND_SEED_SUFFIX.subn("", self.folder.name)
        if not is_in_sweep:
            return []
        runs = [StoredRun(file.parent) for file in self.folder.parent.glob(f"*-seed*/{METHOD_FILE}")]
        return [run for run in runs if RATE_AND_SEED_SUFFIX.sub("", run.folder.name) == row and run.has_settings]

    def _checkpoint_header_files(self) -> Iterator[Path]:
        return self.folder.glob(f"{CHECKPOINTS_FOLDER}/step-*/run.json")

    def _intact_checkpoint_headers(self) -> Iterator[Any]:
        for file in self._checkpoint_header_files():
            try:
                header = parse_json(read_bytes(file))
            except ValueError:  # resuming reports a damaged file
                continue
            yield header


def rules_of_run(out: Path | None, overwrite: bool) -> Rules:
    """Return the rules of the run that is, or will be, stored in `out`."""
    stored = StoredRun.to_resume(out, overwrite)
    return CURRENT_RULES if stored is None else stored.rules()


def resolve_run_paths(settings: Mapping[str, Any], file: str | Path) -> dict[str, Any]:
    """Return the settings of `file`. If it is a run's own run.toml, they point to the folder that it lies in.

    A run writes its paths as they were passed. They are wrong in another working directory, and after the folder was
    moved. In a copy of the folder, they would continue the original.
    """
    resolved = dict(settings)
    folder = Path(file).parent
    stored = StoredRun(folder)
    is_run_folder = stored.has_settings or stored.has_progress
    if Path(file).name != RUN_FILE or not is_run_folder or "out" not in settings:
        return resolved
    if isinstance(settings.get("partition"), str):  # with another --out, the split is not in the new folder yet
        resolved["partition"] = load_partition(settings["partition"], folder)
    if "links" in settings:
        resolved["links"] = links_path(settings["links"], folder)
    written_folder = Path(settings["out"])
    if written_folder.resolve() == folder.resolve():  # the paths are still right
        return resolved
    # A path that the user has edited stays as it is.
    has_own_schedule = settings.get("schedule") == str(written_folder / SCHEDULE_FILE)
    recorded_out = stored.salvaged_settings().get("out")
    if recorded_out is None:  # config.json is lost, but a run writes the two paths so that they match
        has_own_out = has_own_schedule
    else:
        has_own_out = settings["out"] == recorded_out
    if not has_own_out:
        return resolved
    if folder.name in ("", ".."):  # tables show the folder's name
        folder = folder.resolve()
    resolved["out"] = str(folder)
    if has_own_schedule:
        resolved["schedule"] = str(folder / SCHEDULE_FILE)
    return resolved


def read_metrics(folder: Path) -> list[dict[str, Any]]:
    """Read the evaluations of a run. Raise `InputError` if the folder does not hold a single run."""
    stored = StoredRun(folder)
    if stored.is_finished_search:
        raise InputError(
            f"{folder} holds the results of --search-active, not a single run; its runs are {folder / 'together'} and "
            f"{folder / 'everyone'}"
        )
    if not stored.has_metrics:
        raise InputError(f"{folder} holds no run: {folder / METRICS_FILE} is missing")
    return stored.metrics()


def read_lines(path: Path) -> list[dict[str, Any]]:
    """Read a file of JSON lines, skipping lines that a crash has truncated."""
    entries = []
    for line in read_bytes(path).splitlines():
        with suppress(ValueError):
            entries.append(parse_json(line))
    return entries


def _read_json(file: Path) -> Any:
    """Read a JSON file of a run. A missing file counts as empty."""
    try:
        content = parse_json(read_bytes(file)) if file.exists() else {}
    except ValueError as error:
        raise InputError(f"{file} is not JSON: {error}") from None
    if not isinstance(content, dict):
        raise InputError(f"{file} is damaged: it must hold a JSON object")
    return content


def _read_schedule(file: Path) -> Schedule | None:
    return Schedule.load(file) if file.exists() else None
