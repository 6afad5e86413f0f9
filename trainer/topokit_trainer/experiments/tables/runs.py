"""Compare training runs: aggregate over seeds, and pick each method's best learning rate.

For a method that searches for TELEPORTATION's number of active nodes, that number is picked together with the rate.
So are the values of ``--choose``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from functools import partial
from math import floor, log10
from operator import attrgetter
from statistics import fmean, stdev
from typing import Any, Self

import numpy as np

from topokit.errors import InputError, count, join_with_and
from topokit.matrix import FloatArray
from topokit.text.answers import finite_means
from topokit.text.tables import (
    Mean,
    escape_latex,
    find_column,
    format_for_display,
    format_table,
    is_number,
    label_as_text,
    make_labels_unique,
    to_csv,
    to_data_frame,
    to_html,
    to_latex,
)
from topokit_trainer.experiments.tables.baselines import PAIRED_SETTINGS, PairedRow, find_baselines, require_baselines
from topokit_trainer.experiments.tables.paired import BySeed, Difference, paired_difference
from topokit_trainer.experiments.tables.run_record import (
    Record,
    align_evaluations,
    metric_column,
    team_sizes,
)
from topokit_trainer.experiments.tables.table_rows import (
    TableRow,
    default_names_and_labels,
    group_by_method_and_hyperparameters,
    match_labels_to_rows,
    row_suffixes,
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
    notes_on_choice_by_test_set,
    rank_hyperparameters,
)
from topokit_trainer.runner.record.seed_draws import notes_on_shared_draws
from topokit_trainer.runner.record.telemetry import main_quality_metric

MB_SENT_HEADING = "MB sent per node"
ACTIVE_NODES_HEADING = "active nodes"
ACTIVE_MODELS_NOTE = "TELEPORTATION's worst node is the worst active one, and idle nodes count in no mean or consensus"
CHOSEN_ON_TEST_SET_NOTE = (
    "the test set has chosen among these runs of an earlier release; to choose on validation data, train them again"
)
SEEDS_HEADING = "seeds"
ACCEPTED_HEADING = "resumed despite"
SKIPPED_HEADING = "skipped messages"
# The columns that get no difference from a baseline, apart from those of chosen values.
SETTING_HEADINGS = ("lr", ACTIVE_NODES_HEADING, "steps", SEEDS_HEADING)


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
    baseline : str or None
        The name of the row, or the method, whose differences from the others the table shows.
    baselines : dict of str to str
        The name of the row that is subtracted from each row.
    """

    missing: Sequence[str] = ()
    baseline: str | None = None
    _compared: Sequence[str] = ()  # the columns whose differences are shown

    def __init__(self, records: Sequence[Record], labels: Sequence[str] = (), missing: Sequence[str] = ()) -> None:
        self.missing = [*missing, *(run.name for run in records if not run.rows)]
        self.records = [candidate for run in records if run.rows for candidate in run.candidates()]
        self.notes = _notes_on_unfinished(records)
        self.baselines: dict[str, str] = {}
        groups = group_by_method_and_hyperparameters(self.records)
        suffixes = row_suffixes([next(iter(choices.values()))[0] for choices in groups])
        chosen = [self._choose_best_runs(choices, suffix) for choices, suffix in zip(groups, suffixes, strict=True)]
        self.labels = self._name_rows(chosen, labels)
        self.methods = {name: row.runs for name, row in zip(self.labels, chosen, strict=True)}
        self._rivals = {name: row.rivals or [row.runs] for name, row in zip(self.labels, chosen, strict=True)}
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
    def rivals(self) -> dict[str, list[list[Record]]]:
        """For each row, the seeds of each rate and chosen value that has competed for it, with the best first."""
        records = {(run.name, run.active): run for run in self.records}  # they may have got predicted seconds since
        return {
            name: [[records[run.name, run.active] for run in seeds] for seeds in rivals]
            for name, rivals in self._rivals.items()
        }

    @property
    def ranked(self) -> dict[str, list[Record]]:
        """The `methods` that are ranked. Rows that the last sweep of their folder lacks are only shown."""
        current = {name: runs for name, runs in self.methods.items() if not _is_left_over(runs)}
        return current or self.methods

    @property
    def why_incomplete(self) -> str:
        """Why the rows cannot be ranked yet, or an empty string if they can."""
        if self.missing:
            return f"{count(len(self.missing), 'run')} {'is' if len(self.missing) == 1 else 'are'} missing"
        current = [run for run in self.records if not run.is_of_earlier_sweep]
        unfinished = {run.name for run in current if run.schedule and not (run.finished or run.divergence)}
        if unfinished:
            return f"{count(len(unfinished), 'run')} {'is' if len(unfinished) == 1 else 'are'} unfinished"
        if len({len(runs) for runs in self.ranked.values()}) > 1:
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
            return TableRow(_name_without_seed(choices[best][0]), choices[best], suffix)
        rivals = _runs_of_last_sweep(choices) or choices
        is_tuned = any(run.is_tuned for runs in rivals.values() for run in runs)
        ruled_out = _ruled_out_by_first_seed(rivals) if is_tuned else set()
        # A race repeats only the best choice with further seeds, which must not count for it or against it.
        seeds_of_rivals = [{run.config.seed for run in rivals[choice]} for choice in rivals.keys() - ruled_out]
        common_seeds = set.intersection(*seeds_of_rivals)
        tried = {}
        for choice, runs in rivals.items():
            tried[choice] = [run for run in runs if run.config.seed in common_seeds] or runs
        finals = {choice: [run.rows[-1] for run in runs] for choice, runs in tried.items()}
        diverged = {choice for choice, seeds in tried.items() if any(run.has_diverged for run in seeds)}
        criteria = next(iter(rivals.values()))[0].criteria
        best, reason = next(iter(rivals)), "the folder's last sweep has only this choice"
        if len(rivals) > 1:
            best, reason = choose_hyperparameters(finals, criteria, diverged, ruled_out=ruled_out, is_tuned=is_tuned)
            if len(rivals[best]) < len(choices[best]):
                reason += "; only the seeds of the folder's last sweep have chosen"
        first = choices[best][0]
        folder = _name_without_seed(first).removesuffix(f"-lr{first.config.lr:g}")
        name = (first.row_name or folder) + suffix
        self.notes.append(f"{name}: {reason}")
        if first.was_chosen_on_test_set and CHOSEN_ON_TEST_SET_NOTE not in self.notes:
            self.notes.append(CHOSEN_ON_TEST_SET_NOTE)
        self.notes += _notes_on_versions(name, choices)
        self._note_shared_costs(name, first)
        ranked = sorted(rank_hyperparameters(finals, criteria), key=lambda choice: choice in ruled_out)
        return TableRow(folder, choices[best], suffix, [choices[choice] for choice in ranked])

    def _note_shared_costs(self, name: str, run: Record) -> None:
        """Add a note if a run has trained several numbers of active nodes together."""
        if run.active is not None and run.schedule is not None and len(team_sizes(run.schedule)) > 1:
            inner = (run.schedule.origin.parameters or {})["inner"]
            self.notes.append(
                f"{name}: the bytes and seconds include the candidates that trained at the same time; for those of "
                f"the best one, train with teleportation:active={run.active},inner={inner}"
            )

    @property
    def ranking_criterion(self) -> Criterion | None:
        """What the rows are ranked by: the first of the usual criteria for which a row has a result with every seed."""
        for criterion in self._ranking_criteria():
            rows = [self.final_values(name, criterion.metric) for name in self.ranked]
            if any(finite_means({"": list(row.values())}) for row in rows):
                return criterion
        return None

    def _ranking_criteria(self) -> list[Criterion]:
        if not self.records:
            return []
        first = self.records[0]
        criteria = first.criteria
        if first.criterion is None and first.config.has_model_target:
            criteria = first.criteria_on_test_set
        if self.has(SECONDS_TO_TARGET):
            return [Criterion(SECONDS_TO_TARGET), *criteria]
        quality = self.quality
        if quality and first.criterion is None and not first.config.has_model_target:
            return [Criterion(quality, maximize=quality == "accuracy")]
        return criteria

    def final_values(self, name: str, metric: str) -> BySeed:
        """Return the last value of a metric for each seed of a row. It is None if the run has none."""
        return {run.config.seed: run.rows[-1].get(metric) for run in self.methods[name]}

    def differences(self, baseline: str, metric: str | None = None) -> dict[str, Difference]:
        """Return each other row's difference from a baseline, with its 95 % confidence interval.

        Runs with the same seed are paired, as in `scipy.stats.ttest_rel`. Each interval holds for its own row, without
        a correction for the number of rows.

        Parameters
        ----------
        baseline : str
            The name or the label of a row, which is subtracted from all others. Or a method with several rows, such as
            "D-SGD": each row is then paired with that method at the same number of nodes, partition and budget.
        metric : str, optional
            A heading of the table, or a metric of ``metrics.csv``. Default: what the rows are ranked by, such as the
            test accuracy or the steps to the target.

        Returns
        -------
        dict of str to tuple
            ``(mean, low, high)`` of the row minus the baseline, by the name that the printed table, `to_pandas` and
            `curves` have for the row. Only the seeds that both rows have count. With one seed, the ends are None. If a
            run has diverged or missed its target, or a row has no baseline, the mean is None too.

        Raises
        ------
        InputError
            If there is no such row or metric, or if a row would have several baselines.

        Notes
        -----
        A table names a winner only if it beats every other row in the same paired test. With one seed, that test cannot
        tell the rows apart. If all seeds give the same difference, as counted steps may, there is no interval, and
        the test uses only the sign, so two rows need six seeds. If another row lacks a result with some seeds, the test
        compares it on its other seeds, and leaves it out if it has none.

        Examples
        --------
        >>> from topokit_trainer import sweep
        >>> runs = sweep(["ring", "complete"], nodes=8, problem="quadratic:zeta=3", seed=[0, 1, 2], steps=20)
        >>> mean, low, high = runs.differences("ring", metric="consensus")["complete"]
        >>> low < mean < high < 0
        True
        """
        baselines = require_baselines(baseline, self._paired_rows())
        column = self._find_column(metric or self._ranked_metric())
        if column in self._setting_headings:
            raise InputError(f"{column} is a setting; a difference needs a result, such as {self._ranked_metric()}")
        return self._differences(baselines, column)

    def _paired_rows(self) -> dict[str, PairedRow]:
        firsts = {name: runs[0] for name, runs in self.methods.items()}
        return {name: PairedRow.of(self.labels[name], run.schedule, run.config) for name, run in firsts.items()}

    def with_baseline(self, baseline: str | None, columns: Sequence[str] = ()) -> Self:
        """Return a copy whose tables also show the `differences` in `columns`, by default in the ranking's metric.

        If runs are missing, the baseline may be among them. The table then has no differences yet.
        """
        if baseline is None:
            return self
        rows = self._paired_rows()
        result = copy(self)
        if self.missing and not find_baselines(baseline, rows):
            result.notes = [*self.notes, f"there are no differences yet, because no row is called {baseline}"]
            return result
        result.baselines = require_baselines(baseline, rows)
        subtracted = set(result.baselines.values())
        result.baseline = subtracted.pop() if len(subtracted) == 1 else baseline
        result._compared = [key for key in map(self._find_column, columns) if key not in self._setting_headings]
        result.notes = [*self.notes, result._note_on_differences(result.baseline)]
        if unpaired := [name for name in rows if name not in result.baselines]:
            names = join_with_and(unpaired, most=3)
            result.notes.append(f"{names}: no row of {baseline} has the same {join_with_and(PAIRED_SETTINGS)}")
        return result

    def _note_on_differences(self, baseline: str) -> str:
        seeds = [{run.config.seed for run in runs} for runs in self.methods.values()]
        note = f"a difference is the row minus {label_as_text(self.labels.get(baseline, baseline))}"
        if baseline not in self.labels:
            note += f" at the same {join_with_and(PAIRED_SETTINGS)}"
        if all(len(self.methods[name]) == 1 for name in self.baselines.values()):
            return f"{note}; its 95 % interval needs a second seed"
        pairs = "paired by seed" if all(each == seeds[0] for each in seeds) else "on the seeds that both have"
        return f"{note}, {pairs}, with its 95 % interval"

    def shown_differences(self) -> dict[str, dict[str, Difference]]:
        """Return the differences from `baseline` that the table shows, by their column, and then by the row's name."""
        if self.baseline is None:
            return {}
        columns = self._compared or [self._find_column(self._ranked_metric())]
        return {column: self._differences(self.baselines, column) for column in columns}

    def _differences(self, baselines: Mapping[str, str], column: str) -> dict[str, Difference]:
        read = (_metric_readers(self.records) | self._column_getters())[column]
        rows = {name: {run.config.seed: read(run) for run in runs} for name, runs in self.methods.items()}
        differences = {}
        for name, row in rows.items():
            if name not in baselines:
                differences[name] = Difference(None, None, None)
            elif baselines[name] != name:
                differences[name] = paired_difference(row, rows[baselines[name]])
        return differences

    def _ranked_metric(self) -> str:
        """Return the heading of the `ranking_criterion`, or its metric if the table has no column for it."""
        criterion = self.ranking_criterion
        metric = criterion.metric if criterion else "loss"
        return next((heading for heading, key in self._result_metrics().items() if key == metric), metric)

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
        table = "".join(f"% {note}\n" for note in _notes_on_accepted_changes(self.methods)) + table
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
        (_, *headings), rows = self._headings_and_rows(columns, with_differences=False)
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
        shared_by_seeds = self._setting_headings - {"steps"}
        for heading in headings:
            if heading == SEEDS_HEADING:
                continue
            csv_columns.append(heading)
            if heading not in shared_by_seeds:
                csv_columns.append(f"{heading} std")
        for column, differences in self.shown_differences().items():
            keys = [f"{column} difference", f"{column} difference low", f"{column} difference high"]
            csv_columns += keys
            for line in lines:
                line.update(zip(keys, differences.get(line["run"], (None, None, None)), strict=True))
        if any(run.accepted for runs in self.methods.values() for run in runs):
            csv_columns.append(ACCEPTED_HEADING)
            for line in lines:
                changes = dict.fromkeys(change for run in self.methods[line["run"]] for change in run.accepted)
                line[ACCEPTED_HEADING] = "; ".join(changes)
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
        if self.baseline is not None:
            minor.add("worst node")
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
        for heading, option in self.chosen_options.items():
            readers[heading] = partial(_chosen_value, option)
        readers["steps"] = _steps_cell
        for heading, metric in self._result_metrics().items():
            readers[heading] = partial(_final_metric, metric)
        readers["consensus"] = partial(_final_metric, "consensus_distance")
        readers[MB_SENT_HEADING] = lambda run: run.rows[-1]["bytes_sent_per_node"] / 1e6
        readers["seconds"] = partial(_final_metric, "seconds")
        if any(run.skipped_messages is not None for run in self.records):
            readers[SKIPPED_HEADING] = attrgetter("skipped_messages")
        return readers

    @property
    def chosen_options(self) -> dict[str, str]:
        """The options of ``--choose``, by their headings."""
        return {metric_in_words(name): name for run in self.records if run.choice for name in run.choice.values}

    @property
    def _setting_headings(self) -> set[str]:
        return {*SETTING_HEADINGS, *self.chosen_options}

    def _find_column(self, name: str) -> str:
        """Return the heading or the metric that a name selects. A heading may be abbreviated."""
        usual = self._column_getters()
        if name in usual or name == SEEDS_HEADING or name in _metric_readers(self.records):
            return name
        return find_column(name, {heading: heading for heading in usual})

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
        self, columns: Sequence[str] | None, *, labelled: bool = False, with_differences: bool = True
    ) -> tuple[list[str], list[list[Any]]]:
        """Return the headings and the rows of the table, with a `Mean` where the seeds differ."""
        usual = self._column_getters()
        readers = _metric_readers(self.records) | usual
        keys = [self._find_column(name) for name in columns or ()]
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
        headings = ["run", *keys]
        shown = self.shown_differences() if with_differences else {}
        for column, differences in shown.items():
            place = headings.index(column) + 1 if column in headings else len(headings)
            headings.insert(place, f"{column} difference")
            for name, row in zip(self.methods, rows, strict=True):
                row.insert(place, _difference_cell(differences.get(name)))
        return headings, rows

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


def _name_without_seed(run: Record) -> str:
    return run.name.removesuffix(f"-seed{run.config.seed}")


def _runs_of_last_sweep(choices: Mapping[Hyperparameters, Sequence[Record]]) -> dict[Hyperparameters, list[Record]]:
    """Return the choices of a folder's last sweep. Rates that it has dropped do not decide.

    Other seeds do, because a script may be started once for each. A tuned row keeps the result of its last search.
    """
    return {
        choice: [run for run in runs if run.checked_in or not run.is_tuned]
        for choice, runs in choices.items()
        if any(run.checked_in for run in runs)
    }


def _ruled_out_by_first_seed(choices: Mapping[Hyperparameters, Sequence[Record]]) -> set[Hyperparameters]:
    """Return the choices of a tuned row at which its search has not trained all seeds."""
    seeds = {choice: sum(run.is_tuned for run in runs) for choice, runs in choices.items()}
    return {choice for choice, number in seeds.items() if number < max(seeds.values())}


def _chosen_value(option: str, run: Record) -> Any:
    return run.choice.values.get(option) if run.choice else None


class _Interval(Mean):
    """A cell with a mean and its confidence interval. As text, it has only the digits that the interval supports."""

    def __str__(self) -> str:
        numbers = [self.value, *self.spread]
        margin = self.spread[1] - self.value
        if margin > 0:
            decimals = 1 - floor(log10(margin))  # the margin has two significant digits
            numbers = [round(number, decimals) for number in numbers]
        return "{} ({} to {})".format(*map(format_for_display, numbers))


def _difference_cell(difference: Difference | None) -> Any:
    if difference is None:
        return "baseline"
    mean, low, high = difference
    if mean is None or low is None or high is None:
        return mean
    return _Interval(mean, (low, high))


def _notes_on_rows(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    """Say what the table does not show: shared draws, failing links, divergence, and choices by the test set."""
    notes = notes_on_shared_draws({name: [run.schedule for run in runs] for name, runs in methods.items()})
    notes += _notes_on_link_loss_rates(methods)
    notes += _notes_on_variants(methods)
    notes += _notes_on_earlier_sweeps(methods)
    notes += _notes_on_accepted_changes(methods)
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


def _notes_on_earlier_sweeps(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    """Name the rows that an edit of the experiment has not reached."""
    names = [name for name, runs in methods.items() if _is_left_over(runs)]
    if not names:
        return []
    return [f"not ranked: the folder's last sweep lacks {join_with_and(names, most=3)}, whose data or code may differ"]


def _is_left_over(runs: Sequence[Record]) -> bool:
    return all(run.is_of_earlier_sweep for run in runs)


def _notes_on_accepted_changes(methods: Mapping[str, Sequence[Record]]) -> list[str]:
    """Name the rows whose results may stem from other code or data than their runs now record."""
    names_by_change: dict[str, dict[str, None]] = {}
    for name, runs in methods.items():
        for change in (change for run in runs for change in run.accepted):
            names_by_change.setdefault(change, {})[name] = None
    return [
        f"{join_with_and(list(names))}: --resume-anyway has kept earlier results, although {change}"
        for change, names in names_by_change.items()
    ]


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
    if run.config.budget is not None:
        return f"{done} so far"
    return f"{done} of {run.config.steps}"


def _mean_over_seeds(values: list[Any]) -> Any:
    if len(set(values)) == 1:
        return values[0]
    if None in values:
        return None
    if "diverged" in values:
        return f"diverged in {values.count('diverged')} of {len(values)}"
    return Mean(fmean(values), (stdev(values),))
