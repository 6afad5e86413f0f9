"""Find the label counts in a text table: with or without titles, a header, units and node names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, count
from topokit.graphs.links import numbers_of_texts
from topokit.matrix import FloatArray
from topokit.readers.table_extras import are_units, is_mean, is_total
from topokit.system.sizes import COUNTED_CLASSES, COUNTED_NODES, PER_SAMPLE
from topokit.text.columns import (
    COUNTS,
    HEADINGS,
    IGNORED,
    THOUSANDS,
    Column,
    are_names,
    as_option,
    column_of,
    counts_up,
    filled,
    find_header,
    is_number,
    is_text,
    summary,
    with_roles,
)
from topokit.text.files import MISSING, Row, Table, read_number

HEADING = re.compile(r"(?i)(?!nan|null|none)[^\W\d]{3}")  # a word, unlike a missing value or a typo
ROW_NUMBERS = ("", "unnamed: 0")  # the heading of the index that pandas writes
ROUNDED = 0.02  # shares may sum to 1 with this error


class Counted(NamedTuple):
    """Label counts that are not validated yet, with the names of their rows and columns, and notes on reading them."""

    counts: FloatArray
    names: Sequence[str] | None = None
    notes: Sequence[str] = ()
    classes: Sequence[str] = ()


def by_class(nodes: Sequence[Mapping[Any, Any]]) -> tuple[list[list[Any]], list[str]]:
    """Convert one ``{label: count}`` per node to rows of equal length, and their labels. A missing label counts 0."""
    same = numbers_of_texts({label for node in nodes for label in node})  # JSON turns the label 3 into "3"
    nodes = [{same.get(label, label): number for label, number in node.items()} for node in nodes]
    labels = sorted({label for node in nodes for label in node}, key=repr)
    COUNTED_NODES.check(len(nodes))
    COUNTED_CLASSES.check(len(labels))
    return [[node.get(label, 0) for label in labels] for node in nodes], list(map(str, labels))


def node_column(header: Sequence[object]) -> int | None:
    """Return the first or the last column, if it has a heading such as ``node`` or ``client_id``."""
    ends = (0, len(header) - 1) if header else ()
    return next((k for k in ends if HEADINGS["node"].fullmatch(str(header[k]))), None)


def _role(heading: str) -> str:
    return column_of(heading, COUNTS).role if heading else "node"


def table_counts(table: Table, lines: Sequence[str] = (), roles: str | None = None) -> Counted:
    """Read the label counts in a table. `lines` are the lines of its file, and `roles` is ``--header``."""
    units = [line for line, cells in table.rows[1:] if are_units(cells)][:1]
    kept = [(line, [cell.replace("\n", " ") for cell in cells]) for line, cells in table.rows if line not in units]
    notes = [*table.notes, *(f"line {line} was skipped as a row of units" for line in units)]
    header, rows = _header_and_rows(table._replace(rows=kept), notes)
    turned = roles is None and bool(header) and _role(header[0]) == "label"
    rows = _without_totals(rows, notes, are_classes=turned)
    roles = roles or long_roles(header)
    if header and all(len(cells) == len(header) + 1 for _, cells in rows):  # R writes no cell above the names
        header = ["", *header]
    if lines:
        _require_full_rows(rows, len(header), lines, table.separator)
    columns = filled(list(map(Column, header)), rows)
    if not roles:
        columns = _with_wide_roles(columns, header, turned)
    else:
        columns = with_roles(columns, roles, COUNTS)
        notes.append(summary(columns))
    line_numbers = [line for line, _ in rows]
    return _of_columns(columns, line_numbers, header, is_file=bool(lines))._replace(notes=notes)


def _header_and_rows(table: Table, notes: list[str]) -> tuple[list[str], list[Row]]:
    """Return a table's header, which may be empty, and its rows of counts. Add notes on the skipped text."""
    rows = table.rows
    first = find_header(table, _numbers_classes, of_numbers=True)
    numeric = [k for k in range(first, len(rows)) if any(map(is_number, rows[k][1]))]
    if not numeric:
        raise InputError("the file has no row of counts; expected one row per node and one column per class")
    line = 0
    header: list[str] = []
    if first:
        line, header = rows[first - 1]
    width = max(len(cells) for _, cells in rows[first : numeric[-1] + 1])
    if len(header) < max(2, width - 1):
        header = []
    elif not table.header_rows and _numbers_classes(rows, first - 1) and _role(header[0]) not in ("node", "label"):
        notes.append(f"line {line} was read as the header, because it counts up")
    end = numeric[-1] + 1
    while is_text(rows[end - 1][1]) and len(rows[end - 1][1]) < width:  # a footer
        end -= 1
    # A last row without numbers may still be a node: a name without counts, or a full row with typos.
    while end < len(rows) and (len(rows[end][1]) == width or " " not in " ".join(rows[end][1])):
        end += 1
    num_titles = first - 1 if header else first
    skipped = [*rows[:num_titles], *rows[end:]]
    notes += [f"line {line} was skipped as text: {' '.join(cells)[:40]!r}" for line, cells in skipped[:4]]
    return header, rows[first:end]


def _numbers_classes(rows: list[Row], k: int) -> bool:
    """Return whether a row contains numbers, and yet is a header."""
    corner, *others = rows[k][1]
    numbers = sum(map(is_number, others))
    if not numbers:
        return False
    below = [cells[0] for _, cells in rows[k + 1 : k + COUNTED_NODES.most] if any(map(is_number, cells))]
    # Numbered classes may stand beside the headings of totals.
    classes = [cell for cell in others if not (is_total(cell) or (numbers > 1 and HEADING.match(cell)))]
    if _role(corner) in ("node", "label"):
        return bool(corner) or counts_up(classes) or counts_up(below) or are_names(below)
    if k and len(rows[k - 1][1]) == len(rows[k][1]):  # below a header, 1, 2, 3 are a node's counts
        return False
    if is_number(corner):
        return len(classes) > 1 and counts_up([corner, *classes])
    return counts_up(classes) and (len(classes) > 2 or not are_names(below))


def long_roles(header: Sequence[str]) -> str | None:
    """Return the roles of a table with one row per node and class, if the header has just these columns."""
    has_index = len(header) == 4 and not header[0]  # pandas numbers the rows
    start = 1 if has_index else 0
    roles = [_role(heading) for heading in header[start:]]
    # A header that begins with "label" belongs to a table with one row per class, unless a node and a count follow.
    if sorted(roles) != sorted(COUNTS):
        if len(roles) != 3 or roles.count(IGNORED) > 1 or "label" not in roles[1:]:
            return None
        if header[start].casefold() in ROW_NUMBERS and "count" not in roles:  # each row may be one sample
            return None
        missing = set(COUNTS) - set(roles)
        if len(missing) == 1 and IGNORED in roles:
            roles[roles.index(IGNORED)] = missing.pop()
        else:
            roles = list(COUNTS)
    return ",".join([IGNORED] * start + roles)


def _with_wide_roles(columns: list[Column], header: Sequence[str], turned: bool) -> list[Column]:
    """Give roles to the columns of a table with one row per node, or per class if it is `turned`."""
    if turned:
        row_limit, column_limit = COUNTED_CLASSES, COUNTED_NODES
    else:
        row_limit, column_limit = COUNTED_NODES, COUNTED_CLASSES
    row_limit.check(len(columns[0].cells))
    column_limit.check(len(columns) - 2)  # without a name and a total
    has_ids = node_column(header[1:]) is not None and header[0].casefold() in ROW_NUMBERS
    has_index = has_ids and all(map(str.isdecimal, columns[0].cells))
    start = 1 if has_index else 0
    named = 0 if turned else _column_of_names(columns, header, start)
    texts = [k for k, column in enumerate(columns) if k != named and _has_only_words(column)]
    roles = [IGNORED if k < start or k in texts else "count" for k in range(len(columns))]
    if named is not None:
        roles[named] = "label" if turned else "node"
    if any(k != named and heading.casefold() in ("label", "class") for k, heading in enumerate(header)):
        raise InputError(
            f"the labels are in one column, but no column is known to hold their counts; {PER_SAMPLE}; otherwise, name "
            "the roles node, label and count with --header"
        )
    if texts:
        heading, _, _, cells = columns[texts[0]]
        called = heading if heading.startswith("column ") else f"the column {heading}"
        example = next(filter(None, cells))[:40]
        raise InputError(f"{called} holds text, such as {example!r}; remove it, or pass {as_option(roles)}")
    return [column._replace(role=role) for column, role in zip(columns, roles, strict=True)]


def _column_of_names(columns: list[Column], header: Sequence[str], start: int) -> int | None:
    """Return the column that has a heading such as ``node``, or else the first column of distinct words, or None."""
    if are_names(columns[start].cells) or (header and _role(header[start]) == "node"):
        return start
    distinct = [k for k, column in enumerate(columns) if len(set(column.cells)) == len(column.cells)]
    if len(header) - 1 in distinct and _role(header[-1]) == "node":
        return len(header) - 1
    return next((k for k in distinct if _has_only_words(columns[k])), None)


def _has_only_words(column: Column) -> bool:
    return not any(map(is_number, column.cells)) and not {*map(str.casefold, column.cells)} <= {"", *MISSING}


def _of_columns(columns: list[Column], lines: list[int], header: Sequence[str], is_file: bool) -> Counted:
    """Read a table whose columns have roles: with one row per node, per class, or per node and class."""
    last = {column.role: column.cells for column in columns}
    cells = {role: [cell.removesuffix(".0") for cell in own] for role, own in last.items()}
    counted = [column for column in columns if column.role == "count"]
    count_rows = [(line, [column.cells[k] for column in counted]) for k, line in enumerate(lines)]
    counts = _numbers(count_rows, is_file)
    del count_rows  # the list may be long
    headings = [heading for heading, column in zip(header, columns, strict=False) if column.role == "count"]
    if "label" not in cells:
        has_names = any(cells.get("node", ()))
        return Counted(counts, cells["node"] if has_names else None, classes=headings)
    if "node" not in cells:
        return Counted(counts.T, headings or None, classes=cells["label"])
    nodes: dict[str, dict[str, float]] = {}
    for k, (node, label) in enumerate(zip(cells["node"], cells["label"], strict=True)):
        if counts.shape[1] != 1 or not (node and label and cells["count"][k]):
            raise InputError(f"line {lines[k]}: expected a node, a label and one count")
        if label in nodes.setdefault(node, {}):
            raise InputError(f"line {lines[k]}: node {node} already has a count for the label {label}; {PER_SAMPLE}")
        nodes[node][label] = counts[k, 0]
    table, classes = by_class(list(nodes.values()))
    return Counted(np.array(table), list(nodes), classes=classes)


def _require_full_rows(rows: list[Row], columns: int, lines: Sequence[str], separator: str) -> None:
    """Raise `InputError` if a row has too few or too many cells. Empty cells at its end count."""
    lengths = [len(cells) for _, cells in rows]
    width = columns or max(lengths)
    for (line, _), length in zip(rows, lengths, strict=True):
        written = length
        if separator != " ":
            written = max(length, lines[line - 1].count(separator) + 1)
        if length > width or written < width:
            other = "the header" if columns else f"line {rows[lengths.index(width)][0]}"
            raise InputError(
                f"line {line} has {count(length, 'cell')}, but {other} has {width}; expected one count per class, "
                "with 0 for a class that a node lacks"
            )


def _without_totals(rows: list[Row], notes: list[str], *, are_classes: bool) -> list[Row]:
    """Drop the last rows if they begin with a word such as "Total". They need not be complete, or hold numbers."""
    end = len(rows)
    while end > 1:
        _, cells = rows[end - 1]
        name = next(filter(None, cells))
        if not is_total(name):
            break
        if are_classes and is_mean(name):  # its values tell whether it is a class
            break
        end -= 1
    notes += [f"line {line} was skipped as a total" for line, _ in rows[end:]]
    return rows[:end]


def _require_counts(rows: list[Row], values: Mapping[str, Any]) -> None:
    """Raise `InputError` for the first cell whose value is negative, or is not a number."""
    for line, row in rows:
        wrong = next((cell for cell in row if values[cell] is None or values[cell] < 0), None)
        if wrong is not None:
            advice = "; write 0 for a class that a node lacks" if wrong.casefold() in MISSING else ""
            raise InputError(f"line {line}: {wrong[:40]!r} is not a count; expected a number of at least 0{advice}")


def _numbers(rows: list[Row], is_file: bool) -> FloatArray:
    """Convert the cells to numbers. An empty cell is 0. In a file, 1.200 is 1200 if all other cells are whole."""
    cells = {cell for _, row in rows for cell in row}
    grouped = {cell: float(re.sub(r"\D", "", cell)) for cell in cells if THOUSANDS.fullmatch(cell)}
    values: dict[str, Any] = {cell: read_number(cell.removesuffix("%").strip() or "0") for cell in cells}
    values |= {cell: number for cell, number in grouped.items() if values[cell] is None}
    _require_counts(rows, values)
    numbers = np.array([[values[cell] for cell in row] for _, row in rows], dtype=np.float64)
    are_shares = any(np.allclose(numbers.sum(axis=1), whole, rtol=ROUNDED) for whole in (1, 100))
    if are_shares or not is_file or not all(map(str.isdecimal, cells - {"", *grouped})):
        return numbers
    return np.array([[grouped.get(cell, values[cell]) for cell in row] for _, row in rows], dtype=np.float64)
