"""A comparison with failures on a terminal: one row per schedule, and one column per probability."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from topokit.analysis.report import mark_like_rounds
from topokit.analysis.winners import LOWER_BOUND_CAVEAT
from topokit.errors import join_with_and
from topokit.kinds.failing import describe_failures
from topokit.text.bounds import AtLeast, qualified_mean
from topokit.text.tables import add_weightings_to_labels, format_for_display, is_number
from topokit_cli.commands.compare.result import ComparisonResult, with_terminal_headings
from topokit_cli.printing.output import out

if TYPE_CHECKING:
    from topokit import Comparison, Report

ROUNDS_TITLE = "Rounds to reduce the expected consensus error 1000-fold, from the worst start:"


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
    def report_has_headline(self) -> bool:
        """Whether the goal is agreement. The report then begins with the fastest schedule, in other words."""
        return self.table.goal == "agreement"

    @property
    def _is_on_network(self) -> bool:
        return any(row.report is not None and row.report.prediction is not None for row in self.table.compared)

    def print_answer(self, everything: bool) -> None:
        """Print which schedule is fastest with the most failures, and then the rounds, the seconds and the drift."""
        if everything:
            replace(self, table=with_terminal_headings(self.table)).print_report()
            return
        grid = _group_reports(self.table)
        reports = [row.report for row in self.table.compared if row.report is not None]
        out.answer(self.headline())
        _print_metric_table(ROUNDS_TITLE, grid, _rounds_cell, peers=True)
        if any(report.failures and report.failures.margin for report in reports):
            out.text("Values with ± are extrapolated, or simulated with about 95% confidence.")
        if self._is_on_network:
            _print_metric_table("Seconds of these rounds:", grid, _get_seconds)
        drifting = {name: row for name, row in grid.items() if any(_rounded_drift(cell[0]) for cell in row.values())}
        if drifting:
            _print_metric_table(
                "Directed rounds also move the mean, by this fraction of the initial error:", drifting, _rounded_drift
            )
        out.text("\nSee the messages with --all.")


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


def _print_metric_table(title: str, grid: ReportGrid, get_metric: MetricGetter, *, peers: bool = False) -> None:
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
    out.text(f"\n{title}")
    out.table(headings, rows)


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
