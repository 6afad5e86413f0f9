"""The registry of a report's lines and columns. The functions in `lines` register with the decorator `report_line`.

Text, CSV, LaTeX and HTML output are generated from these entries, in the order of their definition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import singledispatch
from math import isfinite
from typing import Any, NamedTuple, TypeVar

from topokit.analysis.in_steps import cell_in_steps, heading_with_unit, lockstep_cell_in_steps
from topokit.skew.decay_factors import append_distance_settings
from topokit.text.tables import Mean, format_for_display

Cell = str | int | float | bool | None
FunctionT = TypeVar("FunctionT", bound=Callable[[Any], str | None])


@dataclass(frozen=True)
class Column:
    """A column of a comparison.

    Attributes
    ----------
    key
        Name of the column in CSV and JSON.
    heading, latex
        Heading of the column in text, and in LaTeX.
    path
        Dotted path of the report attribute that the column shows. Default: the key.
    of_row
        Whether the comparison supplies the value, instead of the report.
    last
        Whether the column comes after the columns of all other metrics.
    title
        Label in an HTML report, which has room for more words. Default: the heading.
    marked
        Returns what tables for people show instead of a report's value, which may have an error.
    compute
        Returns a report's value, if that is not an attribute.
    """

    key: str
    heading: str
    latex: str
    path: str = ""
    of_row: bool = False
    last: bool = False
    title: str = ""
    marked: Callable[[Any], Cell | Mean] | None = None
    compute: Callable[[Any], Cell] | None = None

    def read(self, report: Any) -> Cell:
        """Return this column's value in a report, or None if there is no finite value."""
        if self.compute is not None:
            return self.compute(report)
        value = report
        for name in (self.path or self.key).split("."):
            value = getattr(value, name)
            if value is None:
                return None
        if isinstance(value, float) and not isfinite(value):
            return None
        cell: Cell = value
        return cell

    def shown(self, report: Any) -> Cell | Mean:
        """Return this column's value as people read it: marked if it is inexact, and in steps for pairs."""
        value = self.read(report) if self.marked is None else self.marked(report)
        cell: Cell | Mean = cell_in_steps(self.key, value, report)
        return cell


class ReportLine(NamedTuple):
    """A line of a report that `report_line` has registered."""

    label: str
    meaning: str  # the glossary entry on the HTML page
    columns: tuple[Column, ...]
    text: Callable[[Any], str | None]  # returns the line for a report, or None if it does not apply


REPORT_LINES: list[ReportLine] = []


def report_line(label: str, *columns: Column, metric: object = None) -> Callable[[FunctionT], FunctionT]:
    """Return a decorator that registers a function as a line of reports, with its `label` and comparison `columns`.

    The line's glossary entry is the docstring of `metric`, a property of `Report`, or else that of the function.
    """

    def register(function: FunctionT) -> FunctionT:
        meaning = " ".join(((metric or function).__doc__ or "").split())
        REPORT_LINES.append(ReportLine(label, meaning, columns, function))
        return function

    return register


@singledispatch
def headline(report: object) -> str:
    """Return the sentence above a report's lines. `sentences` registers it, because it imports `Report`."""
    raise NotImplementedError


def metric_columns() -> list[Column]:
    """Return the columns of all metrics."""
    return sorted((column for each in REPORT_LINES for column in each.columns), key=lambda column: column.last)


def with_distance_heading(column: Column, memory: float, rounds_per_step: int) -> Column:
    """Add the memory and the rounds per step to the headings of the steady distance."""
    if column.key != "steady_distance":
        return column
    heading = append_distance_settings(column.heading, memory, rounds_per_step)
    latex = append_distance_settings(column.latex, memory, rounds_per_step)
    title = append_distance_settings(column.title, memory, rounds_per_step)
    return replace(column, heading=heading, latex=latex, title=title)


def format_lines(report: Any, lines: Iterable[ReportLine]) -> list[tuple[str, str]]:
    """Return the label and the text of each of the lines that applies to a report, and then the notes on them."""
    formatted = []
    for line in lines:
        text = line.text(report)
        if text:
            formatted.append((line.label, text))
    return formatted + [("note", note) for note in report.notes_so_far]


def key_metrics_as_text(report: Any, *, in_steps: bool = False) -> dict[str, str]:
    """Return the metrics that a comparison would show, as a dict from label to text. Missing ones are omitted."""
    shown = (
        with_distance_heading(column, report.memory, report.rounds_per_step)
        for column in metric_columns()
        if not column.of_row
    )
    cells = {}
    for column in shown:
        heading = column.title or column.heading
        cell = column.shown(report)
        if in_steps and not report.averagings_per_step:
            cell = lockstep_cell_in_steps(column.key, cell, report.rounds_per_step, report)
        if in_steps or report.averagings_per_step:
            heading = heading_with_unit(column.key, heading, "step")
        cells[heading] = cell
    return {heading: format_for_display(value) for heading, value in cells.items() if value is not None}
