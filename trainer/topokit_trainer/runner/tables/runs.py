"""Compare training runs: aggregate over seeds, and pick each method's best learning rate.

For a method that searches for TELEPORTATION's number of active nodes, that number is picked together with the rate.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from operator import attrgetter
from statistics import fmean, stdev
from typing import Any

import numpy as np

from topokit.errors import count, join_with_and
from topokit.matrix import FloatArray
from topokit.text.tables import (
    Mean,
    escape_latex,
    find_column,
    format_table,
    is_number,
    label_as_text,
    make_labels_unique,
    to_csv,
    to_data_frame,
    to_html,
    to_latex,
)
from topokit_trainer.runner.folder.stored_run import (
    RATE_AND_SEED_SUFFIX,
)
from topokit_trainer.runner.record.criteria import (
    PREDICTED_SECONDS,
    SECONDS_TO_TARGET,
    STEPS_TO_TARGET,
    Criterion,
    Hyperparameters,
    choose_hyperparameters,
    further_metrics,
    metric_in_words,
)
from topokit_trainer.runner.record.seed_draws import notes_on_shared_draws
from topokit_trainer.runner.record.telemetry import main_quality_metric
from topokit_trainer.runner.tables.run_record import (
    Record,
    align_evaluations,
    metric_column,
    notes_on_choice_by_test_set,
    team_sizes,
)
from topokit_trainer.runner.tables.table_rows import (
    TableRow,
    default_names_and_labels,
    group_by_method_and_hyperparameters,
    match_labels_to_rows,
    row_suffixes,
)

MB_SENT_HEADING = "MB sent per node"
ACTIVE_NODES_HEADING = "active nodes"
ACTIVE_MODELS_NOTE = "TELEPORTATION's worst node is the worst active one, and idle nodes count in no mean or consensus"
SEEDS_HEADING = "seeds"


class Runs:
    """Training runs in one table.

    Attributes
    ----------
    records : list
        All runs that have an evaluation. A search for active nodes has one record for each candidate.
    methods : dict of str to list
        The rows of the table. Each name maps to runs that differ only in their seed.
    labels : dict of str to str
        The label of each row in legends, LaTeX, notebooks and on a terminal.
    notes : list of str
        How the learning rates were chosen, which runs were skipped, which seeds share a draw, and which row
        has which label.
    missing : sequence of str
        The names of the sweep's runs that have not finished, and are not among the records.
    """

    missing: Sequence[str] = ()

    def __init__(self, records: Sequence[Record], labels: Sequence[str] = (), missing: Sequence[str] = ()) -> None:
        self.missing = [*missing, *(run.name for run in records if not run.rows)]
        self.records = [candidate for run in records if run.rows for candidate in run.candidates()]
        self.notes = _notes_on_unfinished(records)
        groups = group_by_method_and_hyperparameters(self.records)
        suffixes = row_suffixes([next(iter(choices.values()))[0] for choices in groups])
        chosen = [self._choose_best_runs(choices, suffix) for choices, suffix in zip(groups, suffixes, strict=True)]
        self.labels = self._name_rows(chosen, labels)
        self.methods = {name: row.runs for name, row in zip(self.labels, chosen, strict=True)}
        self.notes += _notes_on_rows(self.methods)
        if self.missing:
            self.notes.append(self.note_on_missing)

    @property
    def note_on_missing(self) -> str:
        """The one of the `notes` that names the missing runs, or an empty string."""
        if not self.missing:
            return ""
        return f"the table lacks {count(len(self.missing), 'run')}: {join_with_and(self.missing, most=3)}"

    @property
    def why_incomplete(self) -> str:
        """Why the rows cannot be ranked yet, or an empty string if they can."""
        if self.missing:
            return f"{count(len(self.missing), 'run')} {'is' if len(self.missing) == 1 else 'are'} missing"
        unfinished = {run.name for run in self.records if run.schedule and not (run.finished or run.divergence)}
        if unfinished:
            return f"{count(len(unfinished), 'run')} {'is' if len(unfinished) == 1 else 'are'} unfinished"
        if self._seed_counts_differ:
            return "the rows have different numbers of seeds"
        return ""

    @property
    def _seed_counts_differ(self) -> bool:
        return len({len(runs) for runs in self.methods.values()}) > 1

    def _name_rows(self, rows: Sequence[TableRow], labels: Sequence[str]) -> dict[str, str]:
        """Return the label of each row by its name, in the order of `rows`. The user's `labels` replace both."""
        folders = [row.folder for row in rows]
        names, row_labels = default_names_and_labels(rows)
        if labels:
            renamed = match_labels_to_rows(names, row_labels, folders, labels)
            self.notes += [f"{name} is labelled {label}" for name, label in renamed.items()]
            row_labels = [renamed.get(name, label) for name, label in zip(names, row_labels, strict=True)]
            row_labels = make_labels_unique(row_labels, folders)
            names = make_labels_unique([renamed.get(name, name) for name in names], folders)
        return dict(zip(names, row_labels, strict=True))

    def _choose_best_runs(self, choices: dict[Hyperparameters, list[Record]], suffix: str) -> TableRow:
        """Return a method's runs with the best choice, and add a note on why it is the best."""
        best = next(iter(choices))
        if len(choices) == 1:
            folder = re.sub(r"-seed\d+$", "", choices[best][0].name)
            return TableRow(folder, choices[best], suffix)
        # A race repeats only the best choice with further seeds, which must not count for it or against it.
        common_seeds = set.intersection(*({run.config.seed for run in seeds} for seeds in choices.values()))
        tried = {}
        for choice, runs in choices.items():
            tried[choice] = [run for run in runs if run.config.seed in common_seeds] or runs
        finals = {choice: [run.rows[-1] for run in tried[choice]] for choice in sorted(tried)}
        diverged = {choice for choice, seeds in tried.items() if any(run.has_diverged for run in seeds)}
        is_tuned = any(run.is_tuned for runs in choices.values() for run in runs)
        failed_at = _rate_given_up(choices, common_seeds) if is_tuned else inf
        criteria = choices[best][0].criteria
        best, reason = choose_hyperparameters(finals, criteria, diverged, failed_at=failed_at, is_tuned=is_tuned)
        first = choices[best][0]
        folder = RATE_AND_SEED_SUFFIX.sub("", first.name)
        name = (first.method or folder) + suffix
        self.notes.append(f"{name}: {reason}")
        self.notes += _notes_on_versions(name, choices)
        self._note_shared_costs(name, first)
        return TableRow(folder, choices[best], suffix)

    def _note_shared_costs(self, name: str, run: Record) -> None:
        """Add a note if a run has trained several numbers of active nodes together."""
        if run.active is not None and run.schedule is not None and len(team_sizes(run.schedule)) > 1:
            inner = (run.schedule.origin.parameters or {})["inner"]
            self.notes.append(
                f"{name}: the bytes and seconds include the candidates that trained at the same time; for those of "
                f"the best one, train with teleportation:active={run.active},inner={inner}"
            )

    def table(
        self, columns: Sequence[str] | None = None, *, labelled: bool = False
    ) -> tuple[list[str], list[list[Any]]]:
        """Return the headings and rows of the table. Cells show the mean ± the sample standard deviation over seeds.

        Each of `columns` is a heading, the start of a heading, or the name of a metric in ``metrics.csv``. Rows start
        with their names, or if `labelled` with their labels.
        """
        headings, rows = self._headings_and_rows(columns, labelled=labelled)
        for row in rows:
            row[0] = label_as_text(row[0])
        return headings, [[str(cell) if isinstance(cell, Mean) else cell for cell in row] for row in rows]

    def tried_rates(self, *, labelled: bool = False) -> tuple[list[str], list[list[Any]]]:
        """Return the headings and the rows of a table with each run that ``--lr tune`` has trained."""
        records = [run for run in self.records if run.is_tuned]
        metrics = _deciding_metrics(records)
        chosen = {(run.name, run.active) for seeds in self.methods.values() for run in seeds}
        has_search = any(run.search for run in records)
        order = {method: k for k, method in enumerate(dict.fromkeys(run.method for run in records))}
        rows = []
        for run in sorted(records, key=lambda run: (order[run.method], run.config.lr)):
            row: list[Any] = [(labelled and run.label) or run.method, run.config.lr, run.config.seed]
            if has_search:
                row.append(run.active)
            row += [run.rows[-1].get(metric) for metric in metrics]
            if run.has_diverged:
                row.append("diverged")
            else:
                row.append("chosen" if (run.name, run.active) in chosen else "")
            rows.append(row)
        headings = ["run", "lr", "seed", ACTIVE_NODES_HEADING] if has_search else ["run", "lr", "seed"]
        return [*headings, *map(metric_in_words, metrics), ""], rows

    def to_latex(self, columns: Sequence[str] | None = None) -> str:
        """Return the table as LaTeX, which needs the booktabs package. The default columns fit the width of a page."""
        headings, rows = self._headings_and_rows(columns or self._default_latex_columns(), labelled=True)
        table = to_latex([escape_latex(metric_in_words(heading)) for heading in headings], rows)
        if self.missing:
            return f"% This table is incomplete, because {self.why_incomplete}.\n{table}"
        return table

    def to_csv(self, columns: Sequence[str] | None = None) -> str:
        """Return the table as CSV at full precision. Each mean is followed by its sample standard deviation."""
        return to_csv(*self._flat_rows(columns))

    def to_pandas(self, columns: Sequence[str] | None = None) -> Any:
        """Return the columns of `to_csv` as a pandas DataFrame. Raise `InputError` if pandas is not installed."""
        headings, lines = self._flat_rows(columns)
        return to_data_frame(headings, lines)

    def _flat_rows(self, columns: Sequence[str] | None) -> tuple[list[str], list[dict[str, Any]]]:
        """Return the headings and the rows, with a column of its own for each standard deviation."""
        (_, *headings), rows = self._headings_and_rows(columns)
        lines = []
        for name, *cells in rows:
            line = {"run": name, "seeds": len(self.methods[name])}
            for heading, cell in zip(headings, cells, strict=True):
                mean = cell
                deviation: float | None = None
                if isinstance(cell, Mean):
                    mean = cell.value
                    (deviation,) = cell.spread
                if deviation is None and is_number(mean) and line["seeds"] > 1:
                    deviation = 0
                line |= {heading: mean, f"{heading} std": deviation}
            lines.append(line)
        csv_columns = ["run", "seeds"]
        for heading in headings:
            if heading == SEEDS_HEADING:
                continue
            csv_columns.append(heading)
            if heading not in ("lr", ACTIVE_NODES_HEADING):  # all seeds share these
                csv_columns.append(f"{heading} std")
        return csv_columns, [{key: line[key] for key in csv_columns} for line in lines]

    def curves(self, metric: str) -> dict[str, tuple[FloatArray, FloatArray]]:
        """Return the steps of each row's evaluations, and a metric's mean over the seeds. Missing values are NaN."""
        Criterion(metric).require_in({key: None for run in self.records for key in run.rows[-1]})
        curves = {}
        for name, seeds in self.methods.items():
            by_seed = [(metric_column(rows, "step"), metric_column(rows, metric)) for rows in align_evaluations(seeds)]
            steps, values = np.mean(by_seed, axis=0)
            curves[name] = steps, values
        return curves

    @property
    def further_metrics(self) -> list[str]:
        """The metrics of the runs' problems, and the user's own."""
        # The first evaluations count too, because a run that diverged has no values in its last.
        return further_metrics(run.rows[k] for run in self.records for k in (0, -1))

    @property
    def quality(self) -> str | None:
        """The main test metric of the models, or None if all runs solve problems."""
        finals = [run.rows[-1] for run in self.records if not run.is_problem]
        return main_quality_metric(finals) if finals else None

    @property
    def minor_columns(self) -> set[str]:
        """The headings that a narrow table leaves out."""
        results = self._result_metrics()
        minor = {"loss", "excess loss", "consensus", "seconds"} - {self.quality}
        if "distance to optimum" in results:
            minor.add("gradient norm")
        if "steps to target" in results and all(map(is_number, self._steps_of_shown_runs())):
            minor |= {"steps", "worst node"}
        if self.has(PREDICTED_SECONDS):
            minor.add(MB_SENT_HEADING)
        return minor

    def _steps_of_shown_runs(self) -> list[Any]:
        return [_steps_cell(run) for seeds in self.methods.values() for run in seeds]

    def has(self, metric: str) -> bool:
        """Return whether the last evaluation of any run has a metric."""
        return any(metric in run.rows[-1] for run in self.records)

    def _result_metrics(self) -> dict[str, str]:
        """Return the metrics that say how good a run is, by their headings."""
        times = [key for key in (STEPS_TO_TARGET, SECONDS_TO_TARGET, PREDICTED_SECONDS) if self.has(key)]
        keys = [*times[:2], *self.further_metrics]  # the seconds to a target replace those of the whole run
        taken = ("run", "seeds", "steps", "worst node", "consensus", ACTIVE_NODES_HEADING)
        further = {}
        for key in keys:
            heading = metric_in_words(key)
            if heading in taken:
                heading = f"own {heading}"
            further[heading] = key
        quality = self.quality
        if quality is None:
            return further
        nodes = {"nodes' mean": f"node_{quality}_mean", "worst node": f"node_{quality}_worst"}
        return {quality: quality, **nodes, "loss": "loss", **further}

    def _column_getters(self) -> dict[str, Callable[[Record], Any]]:
        """Return the function that reads each of the usual columns from a run."""
        readers: dict[str, Callable[[Record], Any]] = {"lr": lambda run: run.config.lr}
        if any(run.search for run in self.records):
            readers[ACTIVE_NODES_HEADING] = attrgetter("active")
        readers["steps"] = _steps_cell
        for heading, metric in self._result_metrics().items():
            readers[heading] = partial(_final_metric, metric)
        readers["consensus"] = partial(_final_metric, "consensus_distance")
        readers[MB_SENT_HEADING] = lambda run: run.rows[-1]["bytes_sent_per_node"] / 1e6
        readers["seconds"] = partial(_final_metric, "seconds")
        return readers

    def _default_latex_columns(self) -> list[str]:
        """Return the default columns in LaTeX. Rates and steps are shown if they differ, or if a run is unfinished."""
        read = self._column_getters()
        values = {key: {read[key](run) for run in self.records} for key in read}
        values["steps"] = set(self._steps_of_shown_runs())
        shown = {
            "worst node": False,
            "lr": len(values["lr"]) > 1,
            "steps": len(values["steps"]) > 1 or not all(map(is_number, values["steps"])),
            "nodes' mean": values.get("nodes' mean") != {None},
        }
        return [key for key in read if shown.get(key, True) and key not in self.minor_columns]

    def _headings_and_rows(
        self, columns: Sequence[str] | None, *, labelled: bool = False
    ) -> tuple[list[str], list[list[Any]]]:
        """Return the headings and the rows of the table, with a `Mean` where the seeds differ."""
        usual = self._column_getters()
        readers = _metric_readers(self.records) | usual
        keys = []
        for name in columns or ():
            key = name
            if key not in readers and key != SEEDS_HEADING:
                key = find_column(key, {heading: heading for heading in usual})
            keys.append(key)
        if not keys:
            rates_differ = len({run.config.lr for run in self.records}) > 1
            keys = [key for key in usual if key != "lr" or rates_differ]
        if self._seed_counts_differ and SEEDS_HEADING not in keys:
            keys.insert(0, SEEDS_HEADING)
        rows = []
        for name, runs in self.methods.items():
            title = self.labels[name] if labelled else name
            cells = []
            for key in keys:
                if key == SEEDS_HEADING:
                    cells.append(len(runs))
                else:
                    cells.append(_mean_over_seeds([readers[key](run) for run in runs]))
            rows.append([title, *cells])
        return ["run", *keys], rows

    def __str__(self) -> str:
        return "\n".join(format_table(*self.table()))

    def _repr_html_(self) -> str:
        return to_html(*self.table(labelled=True))


def _deciding_metrics(records: Sequence[Record]) -> list[str]:
    """Return the first two criteria by which the runs were chosen, unless no run has a value for them."""
    finals = [run.rows[-1] for run in records]
    criteria = dict.fromkeys(criterion.metric for run in records for criterion in run.criteria[:2])
    return [metric for metric in criteria if any(row.get(metric) is not None for row in finals)]


def _metric_readers(records: Sequence[Record]) -> dict[str, Callable[[Record], Any]]:
    """Return a function for each numeric metric, which reads its final value from a run."""
    readers: dict[str, Callable[[Record], Any]] = {}
    for run in records:
        for metric, value in run.rows[-1].items():
            if value is None or is_number(value):
                readers[metric] = partial(_final_metric, metric)
    return readers


def _rate_given_up(choices: Mapping[Hyperparameters, Sequence[Record]], trial_seeds: set[int]) -> float:
    """Return the lowest rate at which a further seed has failed and then trained at a lower rate, or else infinity."""
    lowest_rates: dict[int, float] = {}  # by seed
    given_up = inf
    for choice, runs in sorted(choices.items(), key=lambda item: item[0]):
        trial = next((run for run in runs if run.config.seed in trial_seeds), None)
        for run in runs:
            has_retreated = lowest_rates.setdefault(run.config.seed, choice.lr) < choice.lr
            if trial and run.config.seed not in trial_seeds and has_retreated and run.fails_beside(trial):
                given_up = min(given_up, choice.lr)
    return given_up


def _notes_on_rows(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    """Say what the table does not show: shared draws, failing links, divergence, and choices by the test set."""
    notes = notes_on_shared_draws({name: [run.schedule for run in runs] for name, runs in methods.items()})
    notes += _notes_on_link_loss_rates(methods)
    notes += _notes_on_variants(methods)
    notes += [f"{run.name}: {run.divergence}" for runs in methods.values() for run in runs if run.divergence]
    for name, (run, *_) in methods.items():
        notes += [f"{name}: {note}" for note in notes_on_choice_by_test_set(run.schedule, run.config)]
        if run.schedule is not None and run.schedule.kind == "teleport" and not run.is_problem:
            notes.append(ACTIVE_MODELS_NOTE)
    return list(dict.fromkeys(notes))


def _notes_on_variants(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    """Say why runs with the same settings have separate rows."""
    notes = []
    for runs in methods.values():
        if runs[0].variant:
            names = join_with_and([run.name for run in runs], most=3)
            notes.append(f"{names}: the same settings as in another row, but {runs[0].variant.rstrip(' 0123456789')}")
    return notes


def _notes_on_versions(name: str, choices: Mapping[Hyperparameters, Sequence[Record]]) -> list[str]:
    versions = sorted({run.version for runs in choices.values() for run in runs})
    if len(versions) == 1:
        return []
    return [f"{name}: topokit {join_with_and(versions)} began its runs; to train all with one, pass --overwrite"]


def _rows_with_loss_rates(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    schedules = {name: runs[0].schedule for name, runs in methods.items()}
    return [name for name, schedule in schedules.items() if schedule and schedule.origin.loss_rates == "applied"]


def _notes_on_link_loss_rates(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    """Say which rows fail at their graph's loss rates, if others do not. Their names do not show that."""
    lossy = _rows_with_loss_rates(methods)
    if not 0 < len(lossy) < len(methods):
        return []
    return [f"{join_with_and(lossy)}: the links fail at their own loss rates, which the other rows do not have"]


def _notes_on_unfinished(records: Sequence[Record]) -> list[str]:
    notes = [f"{run.name} holds no evaluation yet" for run in records if not run.rows]
    for run in records:
        if run.rows and run.rows[-1].get("estimated") and not run.finished:
            notes.append(f"{run.name} is unfinished, and some of its metrics are estimates")
    return notes


def _final_metric(metric: str, run: Record) -> Any:
    return run.rows[-1].get(metric)


def _steps_cell(run: Record) -> Any:
    if run.divergence:
        return "diverged"
    done = run.rows[-1]["step"]
    if run.finished or not run.schedule:
        return done
    return f"{done} of {run.config.steps}"


def _mean_over_seeds(values: list[Any]) -> Any:
    if len(set(values)) == 1:
        return values[0]
    if None in values:
        return None
    if "diverged" in values:
        return f"diverged in {values.count('diverged')} of {len(values)}"
    return Mean(fmean(values), (stdev(values),))
