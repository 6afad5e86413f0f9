"""Compare training runs: aggregate over seeds, and pick each method's learning rate by validation loss."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from math import inf
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from topokit.errors import InputError
from topokit.files import read_bytes, write_text
from topokit.schedule import Schedule
from topokit.tables import Mean, distinct, find_column, format_table, is_number, latex_text, to_csv, to_html, to_latex
from topokit_trainer.runner.config import TrainConfig, config_from_arguments, stored_settings
from topokit_trainer.runner.record.telemetry import DESIGNED_FILE, METHOD_FILE, Metrics, quality_of, read_metrics

OLD_COLUMNS = {"MB sent a node": "MB sent per node"}  # earlier names that `Runs.table` still accepts
SENT = "MB sent per node"


@dataclass(frozen=True)
class Record:
    """A training run with its evaluations.

    Attributes
    ----------
    rows : sequence of dict
        The metrics of each evaluation.
    given : dict or None
        The names of the data, model and functions that a script passed to the trainer.
    method : str
        The label of the run's row in the comparison table. If it is empty, the run's name is used.
    position : int
        The position of the run in its sweep.
    designed : Schedule or None
        With ``--for-data``, the schedule that the run mixed with.
    """

    name: str
    config: TrainConfig
    schedule: Schedule | None
    rows: Sequence[Metrics]
    finished: bool = True
    given: dict[str, str] | None = None
    method: str = ""
    position: int = 0
    designed: Schedule | None = None

    @property
    def topology(self) -> str:
        """A key that is equal for runs with the same schedule."""
        return self.name if self.schedule is None else self.schedule.content_hash

    def apart_from(self, *settings: str) -> str:
        """Return a key that is equal for finished runs that differ only in the named settings."""
        others = self.config.trajectory() | dict.fromkeys(settings)
        return json.dumps([self.topology, others, self.given, self.finished or self.name])


def read_record(folder: Path, name: str | None = None) -> Record:
    """Read a run's folder. Only the metrics file is required."""
    rows = read_metrics(folder)
    settings = _read_json(folder / "config.json")
    row = _read_json(folder / METHOD_FILE)
    along = folder / "schedule.json"
    return Record(
        name or str(folder),
        config_from_arguments(stored_settings(settings)),
        Schedule.load(along) if along.exists() else None,
        rows,
        (folder / "summary.json").exists(),
        settings.get("given"),
        row.get("method", ""),
        row.get("position", 0),
        Schedule.load(folder / DESIGNED_FILE) if (folder / DESIGNED_FILE).exists() else None,
    )


def write_method(folder: Path, method: str, position: int) -> None:
    """Store the name of a run's method and the run's position in its sweep, for `compare_runs`."""
    row = {"method": method, "position": position}
    if _read_json(folder / METHOD_FILE) != row:
        write_text(folder / METHOD_FILE, json.dumps(row) + "\n")


def _read_json(file: Path) -> Any:
    try:
        return json.loads(read_bytes(file)) if file.exists() else {}
    except ValueError as error:
        raise InputError(f"{file} is not JSON: {error}") from None


class Runs:
    """Training runs in one table, as `compare_runs` returns them.

    Attributes
    ----------
    records : list
        All runs that have an evaluation.
    methods : dict of str to list
        The rows of the table. Each name maps to runs that differ only in their seed.
    notes : list of str
        How the learning rates were chosen, which runs were skipped, and which row has which label.
    """

    def __init__(self, records: Sequence[Record], labels: Sequence[str] = ()) -> None:
        self.records = [run for run in records if run.rows]
        self.notes = [f"{run.name} holds no evaluation yet" for run in records if not run.rows]
        chosen = [self._best(rates) for rates in _by_method_and_rate(self.records)]
        folders = [folder for folder, _ in chosen]
        names = distinct([runs[0].method or folder for folder, runs in chosen], folders)
        if labels:
            renamed = _labels_of_rows(names, folders, labels)
            self.notes += [f"{name} is labelled {label}" for name, label in renamed.items()]
            names = distinct([renamed.get(name, name) for name in names], folders)
        self.methods = {name: runs for name, (_, runs) in zip(names, chosen, strict=True)}

    def _best(self, rates: dict[float, list[Record]]) -> tuple[str, list[Record]]:
        """Return the name that a method's folders share, and its runs at the rate with the lowest validation loss."""
        if len(rates) == 1:
            [runs] = rates.values()
            return re.sub(r"-seed\d+$", "", runs[0].name), runs
        last = {lr: [run.rows[-1]["validation_loss"] for run in rates[lr]] for lr in sorted(rates)}
        losses = {lr: inf if None in values else fmean(values) for lr, values in last.items()}
        best = min(losses, key=losses.__getitem__)
        folder = re.sub(r"-lr[\d.e+-]+-seed\d+$", "", rates[best][0].name)
        found = ", ".join(f"{lr:g}: {loss:.4g}" for lr, loss in losses.items())
        edge = {min(rates): "; also try a lower lr", max(rates): "; also try a higher lr"}.get(best, "")
        name = rates[best][0].method or folder
        self.notes.append(f"{name}: lr {best:g} chosen by validation loss ({found}){edge}")
        return folder, rates[best]

    def table(self, columns: Sequence[str] | None = None) -> tuple[list[str], list[list[Any]]]:
        """Return the headings and rows of the table. Cells show the mean ± the sample standard deviation over seeds.

        Each of `columns` is a heading, the start of a heading, or the name of a metric in ``metrics.csv``.
        """
        headings, rows = self._cells(columns)
        return headings, [[str(cell) if isinstance(cell, Mean) else cell for cell in row] for row in rows]

    def to_latex(self, columns: Sequence[str] | None = None) -> str:
        """Return the table as LaTeX, which needs the booktabs package. The default columns fit the width of a page."""
        headings, rows = self._cells(columns or self._main_columns())
        return to_latex([latex_text(heading.replace("_", " ")) for heading in headings], rows)

    def to_csv(self, columns: Sequence[str] | None = None) -> str:
        """Return the table as CSV at full precision. Each mean is followed by its sample standard deviation."""
        (_, *headings), rows = self._cells(columns)
        lines = []
        for name, *cells in rows:
            line = {"run": name, "seeds": len(self.methods[name])}
            for heading, cell in zip(headings, cells, strict=True):
                mean, deviation = (cell.value, *cell.spread) if isinstance(cell, Mean) else (cell, None)
                if deviation is None and is_number(mean) and line["seeds"] > 1:
                    deviation = 0
                line |= {heading: mean, f"{heading} std": deviation}
            lines.append(line)
        measured = [[heading] if heading == "lr" else [heading, f"{heading} std"] for heading in headings]
        return to_csv(["run", "seeds", *chain.from_iterable(measured)], lines)

    def _columns(self) -> dict[str, Callable[[Record], Any]]:
        """Return the function that reads each of the usual columns from a run."""
        quality = quality_of(run.rows[-1] for run in self.records)
        return {
            "lr": lambda run: run.config.lr,
            "steps": _steps,
            quality: partial(_last, quality),
            "nodes' mean": partial(_last, f"node_{quality}_mean"),
            "worst node": partial(_last, f"node_{quality}_worst"),
            "loss": partial(_last, "loss"),
            "consensus": partial(_last, "consensus_distance"),
            SENT: lambda run: run.rows[-1]["bytes_sent_per_node"] / 1e6,
            "seconds": partial(_last, "seconds"),
        }

    def _main_columns(self) -> list[str]:
        """Return the default columns in LaTeX. Rates and steps are shown if they differ, or if a run is unfinished."""
        read = self._columns()
        values = {key: {read[key](run) for run in self.records} for key in ("lr", "steps", "nodes' mean")}
        shown = {
            "lr": len(values["lr"]) > 1,
            "steps": len(values["steps"]) > 1 or not all(map(is_number, values["steps"])),
            quality_of(run.rows[-1] for run in self.records): True,
            "nodes' mean": values["nodes' mean"] != {None},
            SENT: True,
        }
        return [key for key in shown if shown[key]]

    def _cells(self, columns: Sequence[str] | None) -> tuple[list[str], list[list[Any]]]:
        usual = self._columns()
        metrics = [key for run in self.records for key, value in run.rows[-1].items() if is_number(value)]
        read = {key: partial(_last, key) for key in metrics} | usual
        keys = [OLD_COLUMNS.get(key, key) for key in columns or ()]
        keys = [key if key in read else find_column(key, dict(zip(usual, usual, strict=True))) for key in keys]
        keys = keys or [key for key in usual if key != "lr" or len({run.config.lr for run in self.records}) > 1]
        return ["run", *keys], [
            [name, *(_over_seeds([read[key](run) for run in runs]) for key in keys)]
            for name, runs in self.methods.items()
        ]

    def __str__(self) -> str:
        return "\n".join(format_table(*self.table()))

    def _repr_html_(self) -> str:
        return to_html(*self.table())


def _by_method_and_rate(records: Sequence[Record]) -> list[dict[float, list[Record]]]:
    """Group the runs by table row, and within each row by learning rate."""
    keys = [run.apart_from("seed", "lr") if run.config.validate else run.apart_from("seed") for run in records]
    named = {key: run.method for key, run in zip(keys, records, strict=True) if run.method}
    rows: dict[tuple[str, str, int], dict[float, list[Record]]] = {}
    seen = Counter[tuple[str, str]]()
    for key, run in zip(keys, records, strict=True):
        method = run.method or named.get(key, "")  # a seed that was trained on its own joins its method
        # A run that repeats a seed is not an independent sample, so it gets its own table row.
        seen[run.apart_from(), method] += 1
        repeat = seen[run.apart_from(), method]
        joined = replace(run, method=method) if repeat == 1 else run
        rows.setdefault((key, method, repeat), {}).setdefault(run.config.lr, []).append(joined)
    return list(rows.values())


def _last(metric: str, run: Record) -> Any:
    return run.rows[-1].get(metric)


def _steps(run: Record) -> Any:
    done = run.rows[-1]["step"]
    return done if run.finished or not run.schedule else f"{done} of {run.config.steps}"


def _labels_of_rows(names: Sequence[str], folders: Sequence[str], labels: Sequence[str]) -> dict[str, str]:
    """Map row names to labels. Either all labels are ``NAME=LABEL``, or there is one per row, in order.

    NAME may also be the name that the folders of a row share.
    """
    known = dict(zip([*folders, *names], [*names, *names], strict=True))
    rows = [_row_named_in(label, list(known)) for label in labels]
    listed = ", ".join(names)
    if not any(rows):
        if len(labels) != len(names):
            raise InputError(f"expected one label for each of {listed}; got {len(labels)}")
        return dict(zip(names, labels, strict=True))
    renamed: dict[str, str] = {}
    for row, label in zip(rows, labels, strict=True):
        if row is None:
            raise InputError(f"the label {label!r} names no row; expected NAME=LABEL, with NAME one of {listed}")
        if known[row] in renamed:
            raise InputError(f"the row {row} has two labels; pass only one")
        renamed[known[row]] = label.removeprefix(f"{row}=")
    return renamed


def _row_named_in(label: str, names: Sequence[str]) -> str | None:
    """Return the NAME of a label ``NAME=LABEL``. The longest match wins, because a name may contain ``=``."""
    return max((name for name in names if label.startswith(f"{name}=")), key=len, default=None)


def _over_seeds(values: list[Any]) -> Any:
    if len(set(values)) == 1:
        return values[0]
    return None if None in values else Mean(fmean(values), (stdev(values),))


def compare_runs(folders: str | Path | Iterable[str | Path], labels: Sequence[str] = ()) -> Runs:
    """Read training runs into one table.

    Parameters
    ----------
    folders : path, or several
        Run folders, or folders that contain run folders.
    labels : sequence of str, optional
        ``NAME=LABEL`` for each row to rename, or one label per row, in order. Default: the names and the order of
        ``topokit train``'s table for a sweep, and otherwise the folder names.

    Returns
    -------
    Runs
        Runs that differ only in their seed share one row. If runs with ``validate`` also differ in their learning rate,
        the row shows the rate with the lowest mean validation loss.

    Examples
    --------
    >>> compare_runs("nowhere")  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    topokit.errors.InputError: nowhere holds no run: ...
    """
    given = list(map(Path, [folders] if isinstance(folders, str | Path) else folders))
    records = []
    for folder in given:
        whole = (folder / "metrics.jsonl").exists() or (folder / "search.json").exists()
        inside = [] if whole else sorted(path.parent for path in folder.glob("*/metrics.jsonl"))
        found = [read_record(run, run.name if len(given) == 1 else None) for run in inside] or [read_record(folder)]
        records += sorted(found, key=lambda run: run.position)
    return Runs(records, labels)
