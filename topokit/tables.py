"""Format tables as plain text, CSV, LaTeX and HTML."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import TypeGuard

LATEX_ESCAPES = {letter: f"\\{letter}" for letter in "{}&%$#_"}
LATEX_ESCAPES |= {"\\": r"\textbackslash{}", "^": r"\textasciicircum{}", "~": r"\textasciitilde{}"}


def format_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Format a table as lines of text. Numeric columns are right-aligned, and others left-aligned."""
    body = [list(row) for row in rows]
    cells = [list(columns), *([show(value) for value in row] for row in body)]
    widths = [max(len(row[i]) for row in cells) for i in range(len(columns))]
    right = [all(row[i] is None or is_number(row[i]) for row in body) for i in range(len(columns))]
    return [
        "  ".join(
            cell.rjust(width) if to_right else cell.ljust(width)
            for cell, width, to_right in zip(row, widths, right, strict=True)
        ).rstrip()
        for row in cells
    ]


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a cell is a number. Booleans do not count."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def show(value: object) -> str:
    """Format a value for display: four significant digits, yes or no for booleans, and ``-`` for None.

    Examples
    --------
    >>> show(0.20907), show(True), show(None), show(1234567), show(0.0)
    ('0.2091', 'yes', '-', '1234567', '0')
    """
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.4g}"
    return str(value)


def to_csv(columns: Sequence[str], rows: Sequence[Mapping[str, object]]) -> str:
    """Write rows as CSV: numbers at full precision, an empty cell for None."""
    text = io.StringIO()
    writer = csv.DictWriter(text, fieldnames=list(columns), lineterminator="\n")
    writer.writeheader()
    writer.writerows({column: row[column] for column in columns} for row in rows)
    return text.getvalue()


def to_latex(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    r"""Return a LaTeX table in booktabs style. Cells are escaped, but headings are not: they must be LaTeX.

    Examples
    --------
    >>> print(to_latex(["topology", "$h$"], [["de_bruijn", 1.5e7], ["ring", None]]), end="")
    \begin{tabular}{lr}
    \toprule
    topology & $h$ \\
    \midrule
    de\_bruijn & $1.5 \times 10^{7}$ \\
    ring & -- \\
    \bottomrule
    \end{tabular}
    """
    words = [any(isinstance(row[i], str | bool) for row in rows) for i in range(len(headings))]
    lines = [
        rf"\begin{{tabular}}{{{''.join('l' if word else 'r' for word in words)}}}",
        r"\toprule",
        " & ".join(headings) + r" \\",
        r"\midrule",
        *(" & ".join(map(_cell, row)) + r" \\" for row in rows),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    return "".join(f"{line}\n" for line in lines)


def _cell(value: object) -> str:
    if value is None:
        return "--"
    text = show(value)
    if is_number(value):
        return re.sub(r"^(.*)e([+-])0*(\d+)$", lambda m: rf"${m[1]} \times 10^{{{m[2].strip('+')}{m[3]}}}$", text)
    return "".join(LATEX_ESCAPES.get(letter, letter) for letter in text)


def to_html(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return an HTML table, for display in a notebook."""
    lines = [("th", headings), *(("td", [show(value) for value in row]) for row in rows)]
    cells = ("".join(f"<{tag}>{escape(text)}</{tag}>" for text in line) for tag, line in lines)
    return f"<table>{''.join(f'<tr>{line}</tr>' for line in cells)}</table>"


def distinct(names: Sequence[str], sources: Sequence[str]) -> list[str]:
    """Make repeated names unique by appending their sources: ``ring-8 (mine.json)``."""
    found: list[str] = []
    for name, source in zip(names, sources, strict=True):
        label = name if names.count(name) == 1 else f"{name} ({source})"
        while label in found:
            label += "'"
        found.append(label)
    return found
