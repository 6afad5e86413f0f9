"""Compare training runs: aggregate over seeds, and pick each method's learning rate by validation loss."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from topokit.errors import InputError
from topokit.files import read_bytes
from topokit.schedule import Schedule
from topokit.tables import distinct, format_table, show, to_html, to_latex
from topokit_trainer.config import TrainConfig, config_from_arguments, stored_settings
from topokit_trainer.record.telemetry import Metrics, quality_of, read_metrics

OLD_COLUMNS = {"MB sent a node": "MB sent per node"}  # earlier names that `Runs.table` still accepts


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
    """

    name: str
    config: TrainConfig
    schedule: Schedule | None
    rows: Sequence[Metrics]
    finished: bool = True
    given: dict[str, str] | None = None
    method: str = ""

    @property
    def topology(self) -> str:
        """A key that is equal for runs with the same schedule."""
        return self.name if self.schedule is None else self.schedule.content_hash

    def apart_from(self, *settings: str) -> str:
        """Return a key that is equal for finished runs that differ only in the named settings."""
        others = self.config.trajectory() | dict.fromkeys(settings)
        return json.dumps([self.topology, others, self.given, self.finished or self.name, self.method])


def read_record(folder: Path, name: str | None = None) -> Record:
    """Read a run's folder. Only the metrics file is required."""
    rows, file, along = read_metrics(folder), folder / "config.json", folder / "schedule.json"
    try:
        settings = json.loads(read_bytes(file)) if file.exists() else {}
    except ValueError as error:
        raise InputError(f"{file} is not JSON: {error}") from None
    config = config_from_arguments(stored_settings(settings))
    schedule = Schedule.load(along) if along.exists() else None
    return Record(
        name or str(folder), config, schedule, rows, (folder / "summary.json").exists(), settings.get("given")
    )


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
        tried: dict[tuple[str, int], dict[float, list[Record]]] = {}
        seen: list[str] = []
        for run in self.records:
            key = run.apart_from("seed", "lr") if run.config.validate else run.apart_from("seed")
            # A run that repeats a seed is not an independent sample, so it gets its own table row.
            seen.append(run.apart_from())
            tried.setdefault((key, seen.count(seen[-1])), {}).setdefault(run.config.lr, []).append(run)
        chosen = [self._best(rates) for rates in tried.values()]
        folders = [runs[0].name for _, runs in chosen]
        names = distinct([name for name, _ in chosen], folders)
        if labels:
            renamed = _labels_of_rows(names, labels)
            self.notes += [f"{name} is labelled {label}" for name, label in renamed.items()]
            names = distinct([renamed.get(name, name) for name in names], folders)
        self.methods = {name: runs for name, (_, runs) in zip(names, chosen, strict=True)}

    def _best(self, rates: dict[float, list[Record]]) -> tuple[str, list[Record]]:
        """Return the name of a method, and its runs at the learning rate with the lowest mean validation loss."""
        if len(rates) == 1:
            [runs] = rates.values()
            return runs[0].method or re.sub(r"-seed\d+$", "", runs[0].name), runs
        last = {lr: [run.rows[-1]["validation_loss"] for run in rates[lr]] for lr in sorted(rates)}
        losses = {lr: inf if None in values else fmean(values) for lr, values in last.items()}
        best = min(losses, key=losses.__getitem__)
        name = rates[best][0].method or re.sub(r"-lr[\d.e+-]+-seed\d+$", "", rates[best][0].name)
        found = ", ".join(f"{lr:g}: {loss:.4g}" for lr, loss in losses.items())
        edge = {min(rates): "; also try a lower lr", max(rates): "; also try a higher lr"}.get(best, "")
        self.notes.append(f"{name}: lr {best:g} chosen by validation loss ({found}){edge}")
        return name, rates[best]

    def table(self, columns: Sequence[str] | None = None) -> tuple[list[str], list[list[Any]]]:
        """Return the headings and rows of the table. Cells show the mean ± the sample standard deviation over seeds."""
        quality = quality_of(run.rows[-1] for run in self.records)
        figures: dict[str, Callable[[Record, Metrics], Any]] = {
            "lr": lambda run, _: run.config.lr,
            "steps": lambda run, row: (
                row["step"] if run.finished or not run.schedule else f"{row['step']} of {run.config.steps}"
            ),
            quality: lambda _, row: row[quality],
            "nodes' mean": lambda _, row: row[f"node_{quality}_mean"],
            "worst node": lambda _, row: row[f"node_{quality}_worst"],
            "loss": lambda _, row: row["loss"],
            "consensus": lambda _, row: row["consensus_distance"],
            "MB sent per node": lambda _, row: row["bytes_sent_per_node"] / 1e6,
            "seconds": lambda _, row: row["seconds"],
        }
        columns = columns or [key for key in figures if key != "lr" or len({r.config.lr for r in self.records}) > 1]
        columns = [OLD_COLUMNS.get(key, key) for key in columns]
        if unknown := [key for key in columns if key not in figures]:
            raise InputError(f"there is no column {unknown[0]!r}; the columns are {', '.join(figures)}")
        return ["run", *columns], [
            [name, *(_spread([figures[key](run, run.rows[-1]) for run in runs]) for key in columns)]
            for name, runs in self.methods.items()
        ]

    def to_latex(self, columns: Sequence[str] | None = None) -> str:
        """Return the table as LaTeX, which needs the booktabs package."""
        return to_latex(*self.table(columns)).replace("±", r"$\pm$")

    def __str__(self) -> str:
        return "\n".join(format_table(*self.table()))

    def _repr_html_(self) -> str:
        return to_html(*self.table())


def _labels_of_rows(names: Sequence[str], labels: Sequence[str]) -> dict[str, str]:
    """Map row names to labels. Either all labels are ``NAME=LABEL``, or there is one per row, in order."""
    rows = [_row_named_in(label, names) for label in labels]
    listed = ", ".join(names)
    if not any(rows):
        if len(labels) != len(names):
            raise InputError(f"expected one label for each of {listed}; got {len(labels)}")
        return dict(zip(names, labels, strict=True))
    renamed: dict[str, str] = {}
    for row, label in zip(rows, labels, strict=True):
        if row is None:
            raise InputError(f"the label {label!r} names no row; expected NAME=LABEL, with NAME one of {listed}")
        if row in renamed:
            raise InputError(f"the row {row} has two labels; pass only one")
        renamed[row] = label.removeprefix(f"{row}=")
    return renamed


def _row_named_in(label: str, names: Sequence[str]) -> str | None:
    """Return the NAME of a label ``NAME=LABEL``. The longest match wins, because a name may contain ``=``."""
    return max((name for name in names if label.startswith(f"{name}=")), key=len, default=None)


def _spread(values: list[Any]) -> Any:
    if len(set(values)) == 1:
        return values[0]
    return None if None in values else f"{show(fmean(values))} ± {stdev(values):.2g}"


def compare_runs(folders: str | Path | Iterable[str | Path], labels: Sequence[str] = ()) -> Runs:
    """Read training runs into one table.

    Parameters
    ----------
    folders : path, or several
        Run folders, or folders that contain run folders.
    labels : sequence of str, optional
        ``NAME=LABEL`` for each row to rename, or one label per row, in order. Default: the folder names.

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
        records += [read_record(run, run.name if len(given) == 1 else None) for run in inside] or [read_record(folder)]
    return Runs(records, labels)
