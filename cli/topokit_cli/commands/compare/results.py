"""The results of ``topokit compare``: its table, and with failures a column for each probability."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from topokit.analysis.cells import mark_like_rounds
from topokit.analysis.line_registry import Column
from topokit.analysis.lines import THEORY_COLUMNS
from topokit.analysis.shared_failures import OWN_RATES_PREFIX
from topokit.analysis.table import ROUNDS_COLUMN
from topokit.analysis.winners import LOWER_BOUND_CAVEAT
from topokit.errors import join_with_and
from topokit.kinds.failing import describe_failures
from topokit.text.inexact import AtLeast, qualified_mean
from topokit.text.tables import add_weightings_to_labels, format_for_display, is_number
from topokit_cli.printing.output import out
from topokit_cli.printing.result import Block, Table, TableResult, View
from topokit_cli.printing.schedules import COSTS_LEGEND, DISTANCE_LEGEND, note_negative_weights

if TYPE_CHECKING:
    from topokit import Comparison, Report

MAX_LATEX_COLUMNS = 8  # the most columns of a LaTeX table that fit on a page
MAIN_KEYS = (  # the columns of the short table, in their order
    "name",
    "gap_per_round",
    "steady_distance",
    "rounds_per_step",
    "max_degree",
    "worst_case_rounds",
    "drift",
    "messages_to_shrink",
    "seconds_to_shrink",
    "exact_averaging",
    "conditions",
)
ROUNDS_TITLE = "Rounds to reduce the expected consensus error 1000-fold, from the worst start:"
DRIFT_TITLE = "Directed rounds also move the mean, by this fraction of the initial error:"


@dataclass(frozen=True)
class ComparisonResult(TableResult):
    """Schedules side by side."""

    table: Comparison
    is_sweep: bool  # whether there are several numbers of nodes, seeds or probabilities of failures

    def headline(self) -> str:
        """Return which schedule is best."""
        return self.table.answer

    @property
    def pipes_headline(self) -> bool:
        """Whether there is a goal. Without one, a pipe gets a plain table."""
        return bool(self.table.goal)

    def print_json(self) -> None:
        """Print the selected columns, or else the whole report of each row."""
        if self.table.selected:
            out.json(self.table.rows, indent=2)
        else:
            out.json([row.to_dict() for row in self.table.compared], indent=2)
        self._report_missing_rows()

    def print_csv(self) -> None:
        """Print one row per schedule and seed."""
        out.data(self.table.to_csv())
        self._report_missing_rows()

    def _report_missing_rows(self) -> None:
        """Name the rows that a format for programs cannot mention, even with --quiet."""
        for note in self.table.missing_rows:
            out.warning(note)

    def print_latex(self) -> None:
        """Print the table, and say if it is too wide for a page."""
        table = self.table
        out.data(table.to_latex())
        self._report_missing_rows()
        if not table.selected:
            out.note("only the main columns are shown, so that the table fits a page; select others with --columns")
        elif len(table.columns) > MAX_LATEX_COLUMNS:
            out.note(f"{len(table.columns)} columns do not fit on a page: select fewer, such as --columns gap,exact")

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the table with its main columns first. Columns that the user selected are all shown."""
        table = self.table
        if table.selected:
            yield Table(*table.table(), keys=3 if self.is_sweep else 1)
        else:
            main_columns, other_columns = _split_off_main_columns(table)
            columns = main_columns if view is View.SHORT else [*main_columns, *other_columns]
            yield Table(*replace(table, columns=tuple(columns)).table())
            yield from _legends(table, main_columns)
            if view is View.SHORT:
                yield f"See {len(other_columns)} more columns with --all."
        yield from table.missing_rows
        if out.terminal:
            note_negative_weights((row.name, row.schedule) for row in table.compared)
        self._print_row_notes()

    def _print_row_notes(self) -> None:
        if self.is_sweep:
            return
        for row in self.table.compared:
            if row.report is None:
                continue
            for note in row.report.notes_so_far:
                is_about_input = row.schedule is not None and note in row.schedule.notes  # the table has those
                forms_in_table = {note, f"{row.name}: {note}", f"{row.name} on {row.report.nodes} nodes: {note}"}
                if not is_about_input and forms_in_table.isdisjoint(self.table.left_out):
                    out.note(f"{row.name}: {note}")


def _split_off_main_columns(table: Comparison) -> tuple[list[Column], list[Column]]:
    """Return the columns of the short table, and the others with the theory last."""
    columns = {column.key: column for column in table.columns}
    if any(row.shown(ROUNDS_COLUMN) is not None for row in table.compared):
        columns[ROUNDS_COLUMN.key] = ROUNDS_COLUMN
    for key in ("rounds_to_agree", "expected_rounds"):  # they would repeat that column
        columns.pop(key, None)
    main_keys = list(MAIN_KEYS)
    if _counts_per_step(table):
        main_keys = ["name", "steady_distance", "max_degree", "conditions", "messages_per_step", "seconds_per_step"]
    elif "seconds_to_shrink" in columns:  # 80 characters have no room for all
        main_keys.remove("gap_per_round" if table.goal == "training" else "steady_distance")
    main_columns = [columns.pop(key) for key in main_keys if key in columns]
    return main_columns, sorted(columns.values(), key=lambda column: column.key in THEORY_COLUMNS)


def _counts_per_step(table: Comparison) -> bool:
    return table.rounds_per_step > 1 and table.goal == "training"


def _legends(table: Comparison, columns: list[Column]) -> Iterator[str]:
    if not _counts_per_step(table):
        yield COSTS_LEGEND.replace("Rounds", "Steps") if table.has_pairs else COSTS_LEGEND
    if any(column.key == "steady_distance" for column in columns):
        yield DISTANCE_LEGEND
    for failures in dict.fromkeys(str(row.cells.get("conditions")) for row in table.compared):
        if failures.startswith(OWN_RATES_PREFIX):
            origin = failures.removeprefix(OWN_RATES_PREFIX)
            yield f'Failures "{failures}": each link fails at its own loss rate, from the graph {origin}.'


class FailureProbabilities(NamedTuple):
    """The probabilities of failures in one column."""

    links: Any  # a number, or the name of a file with each link's rate
    nodes: Any  # a number


ReportGrid: TypeAlias = dict[str, dict[FailureProbabilities, list["Report"]]]  # each cell has one report per seed
MetricGetter: TypeAlias = Callable[[Any], Any]  # returns a metric of a report


class FailuresResult(ComparisonResult):
    """Schedules side by side, at each probability of failures."""

    def headline(self) -> str:
        """Return which schedule is fastest with the most failures."""
        grid = _group_reports(self.table)
        if self._is_on_network:
            return _fastest_schedule_sentence(grid, _get_seconds, "seconds")
        return _fastest_schedule_sentence(grid, _get_rounds, "rounds")

    @property
    def _is_on_network(self) -> bool:
        return any(row.report is not None and row.report.prediction is not None for row in self.table.compared)

    def blocks(self, view: View) -> Iterator[Block]:
        """Yield the rounds, the seconds and the drift. The full view has one row per schedule and probability."""
        if view is not View.SHORT:
            yield Table(*self.table.table())
            yield from self.table.missing_rows
            return
        grid = _group_reports(self.table)
        reports = [row.report for row in self.table.compared if row.report is not None]
        yield _metric_table(ROUNDS_TITLE, grid, _rounds_cell, peers=True)
        if any(report.failures and report.failures.margin for report in reports):
            yield "Values with ± are extrapolated, or simulated with about 95% confidence."
        if self._is_on_network:
            yield _metric_table("Seconds of these rounds:", grid, _get_seconds)
        drifting = {name: row for name, row in grid.items() if any(_rounded_drift(cell[0]) for cell in row.values())}
        if drifting:
            yield _metric_table(DRIFT_TITLE, drifting, _rounded_drift)
        yield "See the messages with --all."
        yield from self.table.missing_rows


def _group_reports(table: Comparison) -> ReportGrid:
    several_sizes = len({row.get("nodes") for row in table.rows}) > 1
    names = [row.name for row in table.compared]
    if several_sizes:
        names = [f"{row['name']}-{row['nodes']}" for row in table.rows]
    names = add_weightings_to_labels(names, [row.weights for row in table.compared])
    grid: ReportGrid = {}
    for name, row in zip(names, table.compared, strict=True):
        if row.report is None or row.report.failures is None:
            continue
        conditions = row.cells.get("conditions")
        if conditions:
            name += f" (further failures: {conditions})"
        probabilities = FailureProbabilities(row.cells.get("link_failures", 0), row.cells.get("node_failures", 0))
        grid.setdefault(name, {}).setdefault(probabilities, []).append(row.report)
    return grid


def _failure_severity(probabilities: FailureProbabilities) -> tuple[float, float]:
    """Order columns by the failures of links, and then of nodes. A file of rates comes after all numbers."""
    if isinstance(probabilities.links, str):
        return 1, probabilities.nodes
    return probabilities


def _fastest_schedule_sentence(grid: ReportGrid, get_metric: MetricGetter, unit: str) -> str:
    """Name the fastest schedule at the links' own rates or else the highest probabilities, and the largest size."""
    columns = list(next(iter(grid.values())))
    worst = max(columns, key=_failure_severity)
    nodes = max(row[worst][0].nodes for row in grid.values())
    costs = {
        name: _summarize_seeds(row[worst], get_metric) for name, row in grid.items() if row[worst][0].nodes == nodes
    }
    when = f"If {_describe_failures(*worst)} fail"
    if len(costs) < len(grid):
        when = f"With {nodes} nodes, if {_describe_failures(*worst)} fail"
    lowest_cost = min(filter(is_number, costs.values()), default=None)
    if lowest_cost is None:
        return f"{when}, no schedule agrees within the rounds that were followed."
    names = [name for name, cost in costs.items() if cost == lowest_cost]
    if len(costs) == 1:
        return f"{when}, {names[0]} needs {format_for_display(lowest_cost)} {unit}."
    verb = "need" if len(names) > 1 else "needs"
    sentence = f"{when}, {join_with_and(names, most=3)} {verb} the fewest {unit}: {format_for_display(lowest_cost)}."
    if isinstance(lowest_cost, AtLeast):
        return f"{sentence} {LOWER_BOUND_CAVEAT}"
    return sentence


def _describe_failures(links: float | str, nodes: float) -> str:
    if not isinstance(links, str):
        return describe_failures(links, nodes)
    text = f"links as in {Path(links).name}"
    if nodes:
        text += f" and {describe_failures(0, nodes)}"
    return text


def _metric_table(title: str, grid: ReportGrid, get_metric: MetricGetter, *, peers: bool = False) -> Table:
    columns = list(next(iter(grid.values())))
    headings = ["schedule"]
    if peers:
        headings.append("peers")
    for probabilities in columns:
        if any(probabilities):
            headings.append(_describe_failures(*probabilities).replace(" of the", ""))
        else:
            headings.append("no failures")
    rows = []
    for name, row in grid.items():
        cells: list[Any] = [name]
        if peers:
            cells.append(max(report.out_degree.max for report in row[columns[0]]))
        cells += [_summarize_seeds(row[probabilities], get_metric) for probabilities in columns]
        rows.append(cells)
    return Table(headings, rows, title=title)


def _summarize_seeds(reports: list[Report], get_metric: MetricGetter) -> Any:
    """Return the mean over the seeds, or their different values if some are not numbers."""
    values = list(map(get_metric, reports))
    if len(set(values)) == 1:
        return values[0]
    if all(map(is_number, values)):
        return qualified_mean(values)
    return ", ".join(dict.fromkeys(map(format_for_display, values)))


def _get_rounds(report: Any) -> Any:
    return mark_like_rounds(report, report.rounds_to_agree)


def _get_seconds(report: Any) -> Any:
    return mark_like_rounds(report, report.prediction.consensus.seconds)


def _rounds_cell(report: Any) -> Any:
    rounds = _get_rounds(report)
    if rounds is None:
        return report.failures.rounds_text
    if report.failures.margin:
        return f"{rounds} ± {report.failures.margin}"
    return rounds


def _rounded_drift(report: Any) -> Any:
    drift = report.failures.drift
    if not drift:
        return drift
    return float(f"{drift:.2g}")
