"""The table of a comparison: its rows and columns, and its output formats."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from html import escape
from typing import Any

from topokit.analysis.cells import eigenvalues_text, shown_rounds
from topokit.analysis.in_steps import COSTS_PER_ROUND, cell_in_steps, heading_with_unit, lockstep_cell_in_steps
from topokit.analysis.line_registry import Cell, Column, metric_columns
from topokit.analysis.report import Goal, Report
from topokit.schedule import Schedule
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.system.lazy_fields import lazy_field, with_lazy_fields
from topokit.system.pickling import PickledWithoutCaches
from topokit.text.inexact import Inexact, qualified_mean
from topokit.text.tables import (
    Mean,
    add_weightings_to_labels,
    as_plain_label,
    find_column,
    format_for_display,
    format_table,
    is_number,
    latex_comment,
    to_csv,
    to_data_frame,
    to_html,
    to_latex,
)

NAME_COLUMN = Column("name", "schedule", "topology", of_row=True)
WEIGHTS_COLUMN = Column("weights", "weights", "weights", of_row=True)
SWEEP_COLUMNS = (  # the columns that can differ between schedules of the same topology
    Column("nodes", "nodes", "$n$"),
    WEIGHTS_COLUMN,
    Column("seed", "seed", "seed", of_row=True),
)
FAILURE_COLUMNS = (
    Column("link_failures", "link failures", "link failures", of_row=True),
    Column("node_failures", "node failures", "node failures", of_row=True),
)
CONDITIONS_COLUMN = Column("conditions", "failures", "failures", of_row=True)  # only if the rows' own failures differ
PER_STEP_COLUMNS = tuple(  # only with several rounds per step
    Column(f"{cost}_per_step", heading, heading, of_row=True)
    for cost, heading in (("messages", "messages/step"), ("bytes", "bytes/step"), ("seconds", "s/step"))
)
# Only if the rows were designed for different numbers.
ROUNDS_PER_STEP_COLUMN = Column("rounds_per_step", "rounds/step", "rounds/step", of_row=True)
COST_PER_ROUND_KEYS = dict(zip((column.key for column in PER_STEP_COLUMNS), COSTS_PER_ROUND, strict=True))
EIGENVALUES_COLUMN = Column("eigenvalues", "eigenvalues", "eigenvalues", compute=eigenvalues_text)
# Only the goal of agreement adds this column, which is also filled for random rounds.
ROUNDS_TO_AGREE_COLUMN = Column("rounds_to_agree", "rounds to agree", "rounds", marked=shown_rounds)
# The heading "rounds". People read the rounds to agree in it, also those of random rounds, which have no worst case.
ROUNDS_COLUMN = Column("worst_case_rounds", "rounds", "rounds", marked=shown_rounds)
DISTANCE_ERROR_COLUMN = Column("steady_distance_error", "error", "error")
# With pairwise schedules, rows and CSV keep these columns in rounds, and add them in steps under these keys.
STEP_KEYS = {
    "gap_per_round": "gap_per_step",
    "worst_case_rounds": "steps_to_agree",
    "rounds_to_agree": "steps_to_agree",
}
# The columns of a LaTeX table if the user selects none. Together, they fit the width of a page.
DEFAULT_LATEX_KEYS = (
    "name",
    "max_degree",
    "period",
    "gap_per_round",
    "exact_averaging",
    "worst_case_rounds",
    "seconds_to_shrink",
)
MAX_LATEX_TABLE_CHARACTERS = 90  # the width of a page
# What a table or a plot may add to a heading: that the gap is a bound, or the settings of the steady distance.
HEADING_SUFFIX = re.compile(r", at least$| \((memory [^(),]+|(memory [^(),]+, )?\d+ rounds)\)$")


@dataclass(frozen=True)
class Compared:
    """One row of a comparison: a schedule, its report and additional cells.

    The row of an all-reduce baseline has neither a schedule nor a report; all its values are in `cells`.
    """

    name: str
    cells: dict[str, Cell]
    report: Report | None = None
    schedule: Schedule | None = None
    # False hides a bound that is not comparable with the other rows, except in CSV and JSON.
    shows_transient: bool = True
    label: str = ""  # replaces the name in LaTeX and in legends
    has_own_label: bool = False  # whether the user chose the label

    @property
    def weights(self) -> str | None:
        """The name of the schedule's weighting, or None if its construction fixes the weights."""
        return None if self.schedule is None else self.schedule.origin.weights

    @property
    def typeset_label(self) -> str:
        """The label for LaTeX and figures. Only a label that the user chose may hold formulas."""
        label = self.label or self.name
        return label if self.has_own_label else as_plain_label(label)

    def cell(self, column: Column) -> Cell:
        """Return the value in a column, or None if there is no value."""
        if column.of_row or self.report is None:
            return self.cells.get(column.key)
        return column.read(self.report)

    def shown(self, column: Column) -> Cell | Mean:
        """Return the value in a column as people read it: marked if it is inexact, and in steps for pairs."""
        if self.report is None:
            return self.cell(column)
        if not column.of_row:
            return column.shown(self.report)
        cell: Cell = cell_in_steps(column.key, self.cell(column), self.report)
        return cell

    def to_dict(self) -> dict[str, Any]:
        """Return the whole report as a JSON-serializable dict. For an all-reduce, return its cells."""
        return dict(self.cells) if self.report is None else self.report.to_dict()


def columns_named(names: Sequence[str], *, shows_rounds_to_agree: bool = False) -> tuple[Column, ...]:
    """Find columns by their key or any of their headings, or else by a prefix or a substring.

    The heading "rounds" has the key of the worst case, unless the table `shows_rounds_to_agree`.
    """
    by_full_name = _columns_by_full_name()
    by_full_name["rounds"] = ROUNDS_TO_AGREE_COLUMN if shows_rounds_to_agree else ROUNDS_COLUMN
    by_full_name["steps"] = by_full_name["rounds"]
    headings = {column.key: column.heading for column in _abbreviable_columns()}
    columns = []
    for name in names:
        full_name = HEADING_SUFFIX.sub("", name)
        if full_name not in by_full_name:
            full_name = find_column(name, headings, by_full_name)
        columns.append(by_full_name[full_name])
    return tuple(columns)


def _abbreviable_columns() -> tuple[Column, ...]:
    """Return the columns that a part of their name selects. More of them would make such parts ambiguous."""
    return (NAME_COLUMN, *metric_columns(), *SWEEP_COLUMNS, *FAILURE_COLUMNS, EIGENVALUES_COLUMN)


def _columns_by_full_name() -> dict[str, Column]:
    """Return all columns by their keys, and by their headings in text, LaTeX and HTML."""
    by_name: dict[str, Column] = {}
    for column in (
        *_abbreviable_columns(),
        ROUNDS_TO_AGREE_COLUMN,
        DISTANCE_ERROR_COLUMN,
        CONDITIONS_COLUMN,
        *PER_STEP_COLUMNS,
    ):
        for name in (column.key, column.heading, column.latex, column.title):
            if name:
                by_name.setdefault(name, column)
    for name, column in list(by_name.items()):
        by_name.setdefault(heading_with_unit(column.key, name, "step"), column)
        by_name.setdefault(heading_with_unit(column.key, name, "round"), column)
    return by_name


def split_column_names(text: str) -> list[str]:
    """Split a list of columns at its commas, except for those within a heading.

    Examples
    --------
    >>> split_column_names("gap, peers,1000x, simulated")
    ['gap', 'peers', '1000x, simulated']
    """
    full_names = _columns_by_full_name()
    names: list[str] = []
    for part in text.split(","):
        if names:
            joined = f"{names[-1]},{part}".strip()
            if HEADING_SUFFIX.sub("", joined) in full_names:
                names[-1] = joined
                continue
        names.append(part.strip())
    return names


@with_lazy_fields
@dataclass(frozen=True)
class Comparison(PickledWithoutCaches):
    """A table that compares schedules, as returned by `topokit.compare`.

    In text, notebook and LaTeX output, schedules that differ only in their seed are merged into one row, which shows
    the mean, the minimum and the maximum. If the weightings differ, a column or the rows' names show them.

    If a schedule is pairwise, these outputs count all rows in gradient steps. `rows` and CSV count rounds, which for
    pairs are single averagings, and have the steps under ``steps_to_agree``. The gap of pairs is always that of a step.

    Attributes
    ----------
    left_out : tuple of str
        Notes on what was omitted from the table and why: schedules that do not exist, all-reduces that need a missing
        link, and bounds that are not comparable. Notes also say if edge weights were ignored.
    selected : bool
        Whether the columns were selected. If not, `to_latex` shows only the main columns.
    goal : {"agreement", "training"} or None
        The goal of the comparison. With one, the printed table begins with the `answer`.
    answer : str
        A sentence that names the best schedule, by the goal's measure. Without a goal, it is that of agreement.
    missing_rows : tuple of str
        Those of the notes that name rows which were left out. Text, HTML and LaTeX output ends with them.
    """

    compared: tuple[Compared, ...]
    columns: tuple[Column, ...]
    left_out: tuple[str, ...] = ()
    selected: bool = True
    goal: Goal | None = None
    answer: str = lazy_field(default="")
    missing_rows: tuple[str, ...] = ()

    @cached_property
    def rows(self) -> list[dict[str, Cell]]:
        """One dict per schedule, which maps column keys to values. The steady distance adds the key of its error."""
        columns = self._exported_columns
        if any(column.key == "steady_distance" for column in columns):
            columns.append(DISTANCE_ERROR_COLUMN)
        rows = []
        for compared in self.compared:
            row = {column.key: compared.cell(column) for column in columns}
            for key, column in self._columns_in_steps.items():
                value = self.shown(compared, column)
                row[key] = float(value) if is_number(value) else None
            rows.append(row)
        return rows

    @cached_property
    def has_pairs(self) -> bool:
        """Whether a schedule is pairwise, and so all rows are counted in steps."""
        return any(row.report and row.report.averagings_per_step for row in self.compared)

    @property
    def _columns_in_steps(self) -> dict[str, Column]:
        if not self.has_pairs:
            return {}
        return {STEP_KEYS[column.key]: column for column in self.columns if column.key in STEP_KEYS}

    @property
    def _exported_columns(self) -> list[Column]:
        """The columns, and the rounds to agree under their own key if random rounds have no worst case to show."""
        has_random_rounds = any(row.report and row.report.period is None for row in self.compared)
        if has_random_rounds and ROUNDS_COLUMN in self.columns and ROUNDS_TO_AGREE_COLUMN not in self.columns:
            return [*self.columns, ROUNDS_TO_AGREE_COLUMN]
        return list(self.columns)

    @property
    def _exported_keys(self) -> list[str]:
        return [*(column.key for column in self._exported_columns), *self._columns_in_steps]

    def shown(self, row: Compared, column: Column) -> Cell | Mean:
        """Return a cell as people read it, in the unit of its `heading`."""
        cell = row.shown(column)
        # The cells of pairs are in steps already, and an all-reduce runs once per step.
        if self.has_pairs and row.report and not row.report.averagings_per_step:
            cell = lockstep_cell_in_steps(column.key, cell, row.report.rounds_per_step, row.report)
        return cell

    def heading(self, column: Column, *, latex: bool = False) -> str:
        """Return the heading of a column. If rounds and steps differ, it names its unit."""
        heading = column.latex if latex else column.heading
        if column.key == "gap_per_round" and self.rounds_per_step == 1 and "round" not in heading:
            return heading  # a spectral gap is that of one step
        if self.has_pairs:
            return heading_with_unit(column.key, heading, "step")
        if self.rounds_per_step > 1:
            return heading_with_unit(column.key, heading, "round")
        return heading

    @property
    def memory(self) -> float:
        """The memory of the steady distance, which is the same in all rows."""
        return next((row.report.memory for row in self.compared if row.report), DEFAULT_DECAY)

    @property
    def rounds_per_step(self) -> int:
        """The rounds after each training step, if they are the same in all rows, and otherwise 1."""
        rounds = {row.report.rounds_per_step for row in self.compared if row.report}
        return rounds.pop() if len(rounds) == 1 else 1

    def to_csv(self) -> str:
        """Return the rows as CSV, with numbers at full precision."""
        return to_csv(self._exported_keys, self.rows)

    def to_latex(self) -> str:
        """Return the table in LaTeX, for the package booktabs. One metric gets a column per size, if they fit."""
        main_keys = {*DEFAULT_LATEX_KEYS, CONDITIONS_COLUMN.key}
        if self.goal == "training":
            main_keys.add("steady_distance")
        if self.has_pairs and all(column.key != "worst_case_rounds" for column in self.columns):
            main_keys.add(ROUNDS_TO_AGREE_COLUMN.key)
        columns = [column for column in self.columns if self.selected or column.key in main_keys]
        headings, rows = self._table_with_merged_seeds(columns, latex=True)
        is_sweep_of_one_metric = columns[:-1] == [NAME_COLUMN, *SWEEP_COLUMNS]
        by_size = _sizes_as_columns(rows) if is_sweep_of_one_metric else None
        table = to_latex(headings, rows) if by_size is None else to_latex(*by_size, title=headings[-1])
        return table + "".join(map(latex_comment, self.missing_rows))

    def to_pandas(self) -> Any:
        """Return the rows as a pandas DataFrame. Raise `InputError` if pandas is not installed."""
        return to_data_frame(self._exported_keys, self.rows)

    def table(self) -> tuple[list[str], list[list[Cell | Mean]]]:
        """Return the headings and the rows of the printed table."""
        return self._table_with_merged_seeds(self.columns)

    def __str__(self) -> str:
        lines = [*format_table(*self.table()), *self.missing_rows]
        if self.goal:
            lines = [self.answer, *lines]
        return "\n".join(lines)

    __repr__ = __str__

    def _repr_html_(self) -> str:
        html = to_html(*self.table()) + "".join(f"<p>{escape(note)}</p>" for note in self.missing_rows)
        if self.goal:
            return f"<p>{escape(self.answer)}</p>{html}"
        return html

    def _table_with_merged_seeds(
        self, shown: Sequence[Column], *, latex: bool = False
    ) -> tuple[list[str], list[list[Cell | Mean]]]:
        """Return the headings and rows of the table, with rows that differ only in their seed merged."""
        columns = [column for column in shown if column.key != "seed"]
        if self.has_pairs:  # the costs of a round are shown per step, and would appear twice
            keys = {column.key for column in columns}
            columns = [column for column in columns if COST_PER_ROUND_KEYS.get(column.key) not in keys]
        table = []
        for group in _group_by_all_but_seed(self._rows_as_shown(columns, latex=latex)):
            table.append([_merge_seed_cells([row[column.key] for row in group]) for column in columns])
        headings = [self.heading(column, latex=latex) for column in columns]
        return headings, table

    def _rows_as_shown(self, columns: Sequence[Column], *, latex: bool) -> list[dict[str, Any]]:
        """Return the rows with the names and the cells that a table with these columns shows."""
        names = [row.name for row in self.compared]
        if latex:
            names = [row.typeset_label for row in self.compared]
        if WEIGHTS_COLUMN not in columns:
            names = add_weightings_to_labels(names, [row.weights for row in self.compared])
        rows = []
        for place, compared in enumerate(self.compared):
            row: dict[str, Any] = self.rows[place] | {column.key: self.shown(compared, column) for column in columns}
            row["name"] = names[place]
            if not compared.shows_transient:
                row = row | {column.key: None for column in columns if is_transient_column(column)}
            rows.append(row)
        return rows


def _group_by_all_but_seed(rows: Sequence[dict[str, Any]]) -> list[list[dict[str, Any]]]:
    """Group the rows that differ only in their seed. A row without a seed is a group of its own."""
    identifying_columns = (NAME_COLUMN, *SWEEP_COLUMNS, *FAILURE_COLUMNS)
    identifying_keys = [column.key for column in identifying_columns if column.key != "seed"]
    groups: dict[Any, list[dict[str, Any]]] = {}
    for place, row in enumerate(rows):
        if row.get("seed") is None:
            groups[place] = [row]
        else:
            identity = tuple(row.get(key) for key in identifying_keys)
            groups.setdefault(identity, []).append(row)
    return list(groups.values())


def _sizes_as_columns(rows: Sequence[Sequence[Any]]) -> tuple[list[str], list[list[Any]]] | None:
    """Rearrange rows of name, nodes, weights and value. Return None for one size, or for too many to fit a page."""
    sizes = sorted({nodes for _, nodes, _, _ in rows} - {None})
    values: dict[tuple[str, str], dict[int, Any]] = {}
    for name, nodes, weights, value in rows:
        values.setdefault((name, weights), {})[nodes] = value
    cell_count = sum(len(by_size) for by_size in values.values())
    if len(sizes) < 2 or cell_count < len(rows):  # rows with equal names would share a cell
        return None
    labels = add_weightings_to_labels([name for name, _ in values], [weights for _, weights in values])
    table = [[label, *map(by_size.get, sizes)] for label, by_size in zip(labels, values.values(), strict=True)]
    text_lines = format_table(["", *(f"n={size}" for size in sizes)], table)
    if max(map(len, text_lines)) > MAX_LATEX_TABLE_CHARACTERS:
        return None
    return [NAME_COLUMN.latex, *(f"$n={size}$" for size in sizes)], table


def _merge_seed_cells(cells: Sequence[Cell | Mean]) -> Cell | Mean:
    """Merge the cells of several seeds into one cell. Numbers are shown as their mean and range."""
    different = sorted({cell for cell in cells if cell is not None}, key=str)
    if not different:
        return None
    if any(isinstance(cell, Inexact) for cell in cells):  # the range of bounds would not bound the range
        return qualified_mean([cell for cell in cells if is_number(cell)])
    if len(different) == 1:
        return different[0]
    if all(is_number(cell) or isinstance(cell, Mean) for cell in different):
        numbers = [cell.value if isinstance(cell, Mean) else float(cell) for cell in cells if cell is not None]
        return Mean(sum(numbers) / len(numbers), (min(numbers), max(numbers)))
    return " or ".join(map(format_for_display, different))


def is_transient_column(column: Column) -> bool:
    """Return whether a column holds transient iterations."""
    return column.key.startswith("transient")
