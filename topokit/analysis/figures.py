"""Declare the metrics of a report. Each is a property of a base class of `Report` with the decorator `figure`.

The property computes the metric, its docstring is the glossary entry on the HTML page, and the decorator holds its
label and columns. Text, JSON, CSV, LaTeX and HTML output are generated from these entries, in the order of their
definition.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import isfinite
from typing import Any, NamedTuple, TypeVar

from topokit.skew.memories import with_memory
from topokit.text.tables import Mean, show

Cell = str | int | float | bool | None
MethodT = TypeVar("MethodT", bound=Callable[..., Any])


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
        The report attribute that tables for people show instead, which may have an error.
    """

    key: str
    heading: str
    latex: str
    path: str = ""
    of_row: bool = False
    last: bool = False
    title: str = ""
    marked: str = ""

    def read(self, report: Any) -> Cell:
        """Return this column's value in a report, or None if there is no finite value."""
        value = report
        for name in (self.path or self.key).split("."):
            value = None if value is None else getattr(value, name)
        cell: Cell = None if isinstance(value, float) and not isfinite(value) else value
        return cell

    def shown(self, report: Any) -> Cell | Mean:
        """Return this column's value in a report, with its error if it is a rough estimate."""
        return getattr(report, self.marked) if self.marked else self.read(report)


class Figure(NamedTuple):
    """A metric that `figure` has registered."""

    attribute: str
    label: str
    meaning: str
    columns: tuple[Column, ...]
    say: Callable[[Any], str] | None

    def text(self, report: Any) -> str | None:
        """Return the text that a report prints for this metric, or None if the metric has no value."""
        value = getattr(report, self.attribute)
        if value is None or isinstance(value, str):
            return value
        if self.say is not None:
            return self.say(value)
        return str(value.sentence()) if hasattr(value, "sentence") else show(value)


FIGURES: list[Figure] = []


def figure(label: str, *columns: Column, say: Callable[[Any], str] | None = None) -> Callable[[MethodT], MethodT]:
    """Return a decorator that registers a property as a metric, with its `label` and its comparison `columns`.

    The value is formatted by `say` if given, and otherwise by its own ``sentence`` method if it has one.
    """

    def register(method: MethodT) -> MethodT:
        FIGURES.append(Figure(method.__name__, label, " ".join((method.__doc__ or "").split()), columns, say))
        return method

    return register


def columns() -> list[Column]:
    """Return the columns of all metrics."""
    return sorted((column for each in FIGURES for column in each.columns), key=lambda column: column.last)


def column_with_memory(column: Column, memory: float, rounds_per_step: int) -> Column:
    """Add the memory and the rounds per step to the headings of the steady distance."""
    if column.key != "steady_distance":
        return column
    heading, latex = (with_memory(text, memory, rounds_per_step) for text in (column.heading, column.latex))
    return replace(column, heading=heading, latex=latex)
