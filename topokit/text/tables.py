"""Format tables as plain text, CSV, LaTeX and HTML."""

from __future__ import annotations

import csv
import io
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from itertools import accumulate
from math import floor, isclose, isfinite, log10
from typing import Any, TextIO, TypeGuard

from topokit.errors import InputError, did_you_mean
from topokit.text.inexact import Inexact

LATEX_REPLACEMENTS = {letter: f"\\{letter}" for letter in "{}&%$#_"}
LATEX_REPLACEMENTS |= {"\\": r"\textbackslash{}", "^": r"\textasciicircum{}", "~": r"\textasciitilde{}"}
LATEX_REPLACEMENTS |= {letter: f"${letter}$" for letter in "<>|"}  # LaTeX's default text font has other glyphs there
LATEX_REPLACEMENTS |= {letter: f"{{{letter}}}" for letter in "[*"}  # at the start of a row, they would be options of \\
LATEX_REPLACEMENTS["±"] = r"$\pm$"
LATEX_ESCAPES = str.maketrans(LATEX_REPLACEMENTS)
INLINE_MATH_PATTERN = re.compile(r"((?<!\\)\$(?!\s)[^$\n]+(?<![\s\\])\$(?!\d))")
UNSAFE_LATEX_PATTERN = re.compile(
    r"[%&#]|\^\^|\\(\\|input|include|open|read|write|csname|catcode|[egx]?def|let|begin|end)"
)
# A label as `make_labels_unique` writes it.
LABEL_WITH_DETAILS_PATTERN = re.compile(r"(?P<name>.*) \((?P<details>.*)\)(?P<primes>'*)")
# Labels use the short name that ``--weights`` accepts, so that a legend fits one column of a paper.
SHORT_WEIGHTING_NAMES = {"metropolis-hastings": "metropolis"}
OWN_WEIGHTS_LABEL = "own weights"  # tells a built-in sequence from its optimized version
MAX_FIXED_POINT_DIGITS = 7  # a column of LaTeX whose numbers would need more digits uses powers of ten


@dataclass(frozen=True)
class Mean:
    """A cell with a mean over seeds. Its `spread` is the standard deviation, or the minimum and the maximum."""

    value: float
    spread: tuple[float, ...] = ()

    def __str__(self) -> str:
        template_by_length = ("", " ± {:.2g}", " ({:.4g} to {:.4g})")
        return format_for_display(self.value) + template_by_length[len(self.spread)].format(*self.spread)


def format_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Format a table as lines of text. Numeric columns are right-aligned, and others left-aligned."""
    body = [list(row) for row in rows]
    cells = [list(columns), *([format_for_display(value) for value in row] for row in body)]
    widths = [max(len(row[i]) for row in cells) for i in range(len(columns))]
    is_numeric = [all(row[i] is None or is_number(row[i]) for row in body) for i in range(len(columns))]
    lines = []
    for row in cells:
        padded = [
            cell.rjust(width) if align_right else cell.ljust(width)
            for cell, width, align_right in zip(row, widths, is_numeric, strict=True)
        ]
        lines.append("  ".join(padded).rstrip())
    return lines


def is_terminal(stream: TextIO) -> bool:
    """Return whether a stream is a terminal. As in rich, ``TTY_COMPATIBLE=1`` or ``0`` overrides the detection."""
    return {"0": False, "1": True}.get(os.environ.get("TTY_COMPATIBLE", ""), stream.isatty())


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a cell is a number. Booleans do not count."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def format_for_display(value: object) -> str:
    """Format a value for display: four significant digits, yes or no for booleans, and ``-`` for None.

    Examples
    --------
    >>> [format_for_display(value) for value in (0.20907, True, None, 1234567, 0.0)]
    ['0.2091', 'yes', '-', '1234567', '0']
    """
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float) and not isinstance(value, Inexact):
        if 1e4 <= abs(value) < 1e6:  # 23781 is shorter than 2.378e+04
            return f"{value:.0f}"
        return f"{value:.4g}"
    return str(value)


def to_csv(columns: Sequence[str], rows: Sequence[Mapping[str, object]]) -> str:
    """Write rows as CSV: numbers at full precision, an empty cell for None."""
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(map(escape_spreadsheet_formula, columns))
    writer.writerows([escape_spreadsheet_formula(row[column]) for column in columns] for row in rows)
    return text.getvalue()


def escape_spreadsheet_formula(cell: object) -> object:
    """Put an apostrophe before text that a spreadsheet would run as a formula. Other cells stay as they are."""
    if isinstance(cell, str) and re.match(r"\s*[-+=@].", cell):
        return f"'{cell}"
    return cell


def escape_formulas_in_plain_csv(text: str) -> str:
    """Escape the formulas in CSV that has no quotes. They get quotes, so that `read_table` restores them."""

    def escape_cell(match: re.Match[str]) -> str:
        escaped = escape_spreadsheet_formula(match[0])
        return match[0] if escaped == match[0] else f'"{escaped}"'

    return re.sub("[^,\n]+", escape_cell, text)


def to_latex(headings: Sequence[str], rows: Sequence[Sequence[object]], title: str = "") -> str:
    r"""Return a LaTeX table in booktabs style. The numbers of a column have equal decimals.

    The first column has labels, as `split_math` reads them. All other text in cells is escaped. Headings are not: they
    must be LaTeX. So must the `title`, which spans all columns but the first.

    Examples
    --------
    >>> print(to_latex(["topology", "gap", "$h$"], [["de_bruijn", 0.71, 1.5e7], ["$C_n$", 0.69972, None]]), end="")
    \begin{tabular}{lrl}
    \toprule
    topology & gap & $h$ \\
    \midrule
    de\_bruijn & 0.7100 & 1.50$\times 10^{7}$ \\
    $C_n$ & 0.6997 & -- \\
    \bottomrule
    \end{tabular}
    """
    columns = [_format_latex_column([row[i] for row in rows], has_labels=i == 0) for i in range(len(headings))]
    last = len(headings)
    spanning = []
    if title:
        spanning = [rf"& \multicolumn{{{last - 1}}}{{c}}{{{title}}} \\", rf"\cmidrule(l){{2-{last}}}"]
    lines = [
        rf"\begin{{tabular}}{{{''.join(alignment for alignment, _ in columns)}}}",
        r"\toprule",
        *spanning,
        " & ".join(headings) + r" \\",
        r"\midrule",
        *(" & ".join(row) + r" \\" for row in zip(*(cells for _, cells in columns), strict=True)),
        r"\bottomrule",
        r"\end{tabular}",
    ]
    return "".join(f"{line}\n" for line in lines)


def _format_latex_column(values: Sequence[object], *, has_labels: bool) -> tuple[str, list[str]]:
    """Return the alignment of a column, and its cells."""
    escape_cell = _label_in_latex if has_labels else escape_latex
    cells = ["--" if value is None else escape_cell(format_for_display(value)) for value in values]
    numbers = {k: number for k, number in enumerate(map(_as_finite_mean, values)) if number is not None}
    if not numbers:
        return "l", cells
    decimals = _choose_decimals(numbers.values())
    if decimals is None:
        return "l", [_format_scientific(numbers[k]) if k in numbers else cell for k, cell in enumerate(cells)]
    parts = {k: _format_fixed_point(number, decimals) for k, number in numbers.items()}
    widest = max((spread for _, spread in parts.values()), key=len)
    for k, (mean, spread) in parts.items():
        # Blank space in place of a missing or shorter spread keeps the decimal points of the means aligned.
        blank = "0" * (len(widest) - len(spread)) if spread else widest
        cells[k] = mean + spread
        if blank:
            cells[k] += rf"\phantom{{{blank}}}"
    return "r", cells


def _as_finite_mean(value: object) -> Mean | None:
    """Return a numeric cell as a `Mean`, or None if the cell is not a finite number without a qualifier."""
    number = Mean(value) if is_number(value) else value
    if not isinstance(number, Mean) or isinstance(number.value, Inexact):
        return None
    if all(map(isfinite, (number.value, *number.spread))):
        return number
    return None


def _choose_decimals(numbers: Collection[Mean]) -> int | None:
    """Return the number of decimals for a column, or None if the column needs powers of ten."""
    exponents = [floor(log10(abs(number.value))) for number in numbers if number.value] or [0]
    # Four significant digits for the largest number and at least two for the smallest, unless they end earlier.
    max_decimals = max(0, 3 - max(exponents), 1 - min(exponents))
    values = [value for number in numbers for value in (number.value, *number.spread)]
    decimals = 0
    while decimals < max_decimals and not all(isclose(round(value, decimals), value) for value in values):
        decimals += 1
    integer_digits = max(0, *exponents) + 1
    if integer_digits + decimals > MAX_FIXED_POINT_DIGITS:
        return None
    return decimals


def _format_fixed_point(number: Mean, decimals: int, unit: float = 1.0) -> tuple[str, str]:
    """Return the LaTeX of a mean and of its spread, in multiples of `unit`."""
    mean, *spread = (f"{value / unit:.{decimals}f}".replace("-", "$-$") for value in (number.value, *number.spread))
    template_by_length = ("", r" $\pm$ {}", " ({} to {})")
    return mean, template_by_length[len(spread)].format(*spread)


def _format_scientific(number: Mean) -> str:
    exponent = int(f"{number.value:.2e}".partition("e")[2])
    mean, spread = _format_fixed_point(number, 2, 10.0**exponent)
    if exponent == 0:
        return mean + spread
    digits = f"({mean}{spread})" if spread else mean
    return rf"{digits}$\times 10^{{{exponent}}}$"


def escape_latex(text: str) -> str:
    """Escape text for LaTeX."""
    return text.translate(LATEX_ESCAPES)


def _label_in_latex(label: str) -> str:
    return "".join(part if is_math else escape_latex(part) for part, is_math in split_math(label))


def latex_comment(text: str) -> str:
    """Return a line that LaTeX ignores."""
    return f"% {' '.join(text.split())}\n"


def as_plain_label(name: str) -> str:
    """Return the label that shows a name as it is. Only labels that the user chose may hold formulas.

    Examples
    --------
    >>> split_math(as_plain_label("$x$.csv"))
    [('$x$.csv', False)]
    """
    return name.replace("$", r"\$")


def label_as_text(label: str) -> str:
    """Undo `as_plain_label`, for output that typesets nothing."""
    return label.replace(r"\$", "$")


def split_math(text: str) -> list[tuple[str, bool]]:
    r"""Split a label into its parts, and return each with whether it is a formula ``$...$``.

    A formula has balanced braces, no space next to its dollar signs, and no digit after it. The rest is plain text,
    in which ``\$`` stands for a dollar sign.

    Examples
    --------
    >>> split_math("ring $C_n$"), split_math("$5 or $6")
    ([('ring ', False), ('$C_n$', True)], [('$5 or $6', False)])
    """
    parts = []
    for k, part in enumerate(INLINE_MATH_PATTERN.split(text)):
        if k % 2 == 1 and _is_safe_formula(part):
            parts.append((part, True))
        elif part:
            parts.append((label_as_text(part), False))
    return parts


def _is_safe_formula(formula: str) -> bool:
    """Return whether a formula stays within its table cell. Labels may come from other people's runs."""
    unescaped = re.sub(r"\\[{}%&#]", "", formula)
    depth_change = {"{": 1, "}": -1}
    depths = list(accumulate(depth_change.get(letter, 0) for letter in unescaped))
    is_balanced = min(depths) == 0 and depths[-1] == 0
    return is_balanced and not UNSAFE_LATEX_PATTERN.search(unescaped)


def find_column(key: str, known: Mapping[str, str], other_headings: Iterable[str] = ()) -> str:
    """Return the name of the column that `key` selects; `known` maps the names of the columns to their headings.

    An exact match with a name or a heading is tried first, then a prefix, then a substring. The `other_headings`
    are only suggested if nothing matches.
    """
    for fits in (str.__eq__, str.startswith, str.__contains__):
        matches = [name for name, heading in known.items() if key and (fits(name, key) or fits(heading, key))]
        if len(matches) == 1:
            return matches[0]
        if matches:
            raise InputError(f"several columns match {key!r}; the columns are {', '.join(matches)}")
    message = f"there is no column {key!r}; the columns are {', '.join(known)}"
    hint = did_you_mean(key, [*known, *known.values(), *other_headings])
    if hint:
        message += f"; {hint}"
    raise InputError(message)


def to_html(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Return an HTML table, for display in a notebook."""
    lines = [_html_row("th", headings)]
    lines += [_html_row("td", map(format_for_display, row)) for row in rows]
    return f"<table>{''.join(lines)}</table>"


def _html_row(tag: str, texts: Iterable[str]) -> str:
    cells = "".join(f"<{tag}>{escape(text)}</{tag}>" for text in texts)
    return f"<tr>{cells}</tr>"


def to_data_frame(keys: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> Any:
    """Return the rows as a pandas DataFrame. Raise `InputError` if pandas is not installed."""
    try:
        import pandas
    except ImportError:
        raise InputError("a DataFrame needs pandas, which is not installed: pip install pandas") from None
    return pandas.DataFrame(rows, columns=keys)


def make_labels_unique(names: Sequence[str], sources: Sequence[str], *, joins_details: bool = False) -> list[str]:
    """Make repeated names unique by appending their sources: ``ring-8 (mine.json)``.

    With `joins_details`, a name that ends in parentheses gets its source within them: ``ring (degree 4, fdla)``.
    """
    labels: list[str] = []
    for name, source in zip(names, sources, strict=True):
        if names.count(name) == 1:
            label = name
        elif joins_details:
            label = _add_detail_to_label(name, source, {})
        else:
            label = f"{name} ({source})"
        while label in labels:
            label += "'"
        labels.append(label)
    return labels


def weightings_differ(weights: Iterable[str | None]) -> bool:
    """Return whether schedules have different weightings. None stands for a construction that fixes its weights."""
    return len(set(weights) - {None}) > 1


def add_weightings_to_labels(labels: Sequence[str], weights: Sequence[str | None]) -> list[str]:
    """Add each schedule's weighting to its label, if the weightings differ.

    Examples
    --------
    >>> add_weightings_to_labels(["ring", "mine (degree 3)", "base-2"], ["uniform", "fdla", None])
    ['ring (uniform)', 'mine (degree 3, fdla)', 'base-2']
    >>> add_weightings_to_labels(["ring", "base-2"], ["uniform", None])
    ['ring', 'base-2']
    """
    if not weightings_differ(weights):
        return list(labels)
    # A user's own weighting may have a short name.
    short_names = {name: short for name, short in SHORT_WEIGHTING_NAMES.items() if short not in weights}
    return [
        _add_detail_to_label(label, weighting, short_names) for label, weighting in zip(labels, weights, strict=True)
    ]


def _add_detail_to_label(label: str, detail: str | None, short_names: Mapping[str, str]) -> str:
    if detail is None:
        return label
    shown = short_names.get(detail, detail)
    match = LABEL_WITH_DETAILS_PATTERN.fullmatch(label)
    if match is None:
        return f"{label} ({shown})"
    details = match["details"].split(", ")
    if detail in details or shown in details:
        return label
    return f"{match['name']} ({match['details']}, {shown}){match['primes']}"
