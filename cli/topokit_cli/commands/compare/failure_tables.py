"""A comparison with failures on a terminal: one row per schedule, and one column per probability."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, TypeAlias

from topokit.errors import listed
from topokit.kinds.failing import failure_words
from topokit.text.tables import is_number, show, with_weights
from topokit_cli.commands.compare.result import ComparisonResult
from topokit_cli.printing.output import out

if TYPE_CHECKING:
    from topokit import Comparison, Report

ROUNDS = "Rounds to reduce the expected consensus error 1000-fold, from random values:"

Probabilities: TypeAlias = tuple[Any, Any]  # of links, which may be the name of a file, and of nodes
Grid: TypeAlias = dict[str, dict[Probabilities, list["Report"]]]  # each cell has one report per seed
Read: TypeAlias = Callable[[Any], Any]  # returns a metric of a report

_rounds = attrgetter("failures.rounds")
_seconds = attrgetter("prediction.consensus.seconds")


class FailuresResult(ComparisonResult):
    """Schedules side by side, at each probability of failures."""

    def print_answer(self, everything: bool) -> None:
        """Print which schedule is fastest with the most failures, and then the rounds, the seconds and the drift."""
        if everything:
            self.print_report()
            return
        grid = _grid(self.table)
        reports = [row.report for row in self.table.compared if row.report is not None]
        on_network = reports[0].prediction is not None
        out.answer(_answer(grid, _seconds, "seconds") if on_network else _answer(grid, _rounds, "rounds"))
        _show(ROUNDS, grid, _rounds_shown, peers=True)
        if any(report.failures and report.failures.margin for report in reports):
            out.text("Values with ± are extrapolated, or simulated with about 95% confidence.")
        if on_network:
            _show("Seconds of these rounds:", grid, _seconds)
        drifting = {name: row for name, row in grid.items() if any(_drift(cell[0]) for cell in row.values())}
        if drifting:
            _show("Directed rounds also move the mean, by this fraction of the initial error:", drifting, _drift)
        out.text("\nSee the messages with --all.")


def _grid(table: Comparison) -> Grid:
    several_sizes = len({row.get("nodes") for row in table.rows}) > 1
    names = [row.name for row in table.compared]
    if several_sizes:
        names = [f"{row['name']}-{row['nodes']}" for row in table.rows]
    names = with_weights(names, [row.weights for row in table.compared])
    grid: Grid = {}
    for name, row in zip(names, table.compared, strict=True):
        if row.report is None or row.report.failures is None:
            continue
        if own := row.cells.get("conditions"):
            name += f" (further failures: {own})"
        probabilities = row.cells.get("link_failures", 0), row.cells.get("node_failures", 0)
        grid.setdefault(name, {}).setdefault(probabilities, []).append(row.report)
    return grid


def _answer(grid: Grid, read: Read, unit: str) -> str:
    """Name the fastest schedule at the links' own rates or else the highest probabilities, and the largest size."""
    worst = max(next(iter(grid.values())), key=lambda each: (1, each[1]) if isinstance(each[0], str) else each)
    nodes = max(row[worst][0].nodes for row in grid.values())
    costs = {name: _cell(row[worst], read) for name, row in grid.items() if row[worst][0].nodes == nodes}
    when = f"If {_words(*worst)} fail"
    if len(costs) < len(grid):
        when = f"With {nodes} nodes, if {_words(*worst)} fail"
    least = min(filter(is_number, costs.values()), default=None)
    if least is None:
        return f"{when}, no schedule agrees within the rounds that were followed."
    names = [name for name, cost in costs.items() if cost == least]
    if len(costs) == 1:
        return f"{when}, {names[0]} needs {show(least)} {unit}."
    return f"{when}, {listed(names, most=3)} {'need' if names[1:] else 'needs'} the fewest {unit}: {show(least)}."


def _words(links: float | str, nodes: float) -> str:
    if not isinstance(links, str):
        return failure_words(links, nodes)
    return f"links as in {Path(links).name}" + (f" and {failure_words(0, nodes)}" if nodes else "")


def _show(title: str, grid: Grid, read: Read, *, peers: bool = False) -> None:
    columns = list(next(iter(grid.values())))
    headings = [_words(*each).replace(" of the", "") if any(each) else "no failures" for each in columns]
    rows = []
    for name, row in grid.items():
        degree = [max(report.out_degree.max for report in row[columns[0]])] if peers else []
        rows.append([name, *degree, *(_cell(row[each], read) for each in columns)])
    out.text(f"\n{title}")
    out.table(["schedule", *(["peers"] if peers else []), *headings], rows)


def _cell(reports: list[Report], read: Read) -> Any:
    """Return the mean over the seeds, or their different values if some are not numbers."""
    values = list(map(read, reports))
    if len(set(values)) == 1:
        return values[0]
    return fmean(values) if all(map(is_number, values)) else ", ".join(dict.fromkeys(map(show, values)))


def _rounds_shown(report: Any) -> Any:
    failures = report.failures
    return failures.rounds_text if failures.margin or failures.rounds is None else failures.rounds


def _drift(report: Any) -> Any:
    return report.failures.drift and float(f"{report.failures.drift:.2g}")
