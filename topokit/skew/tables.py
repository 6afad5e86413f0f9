"""Find the label counts in a text table: with or without titles, a header, units and node names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, count
from topokit.matrix import FloatArray
from topokit.readers.table_extras import are_units, is_mean, is_total
from topokit.system.sizes import COUNTED_CLASSES, COUNTED_NODES
from topokit.text.columns import (
    COUNTS,
    HEADINGS,
    IGNORED,
    as_option,
    by_headings,
    column_of,
    counts_up,
    filled,
    summary,
    with_roles,
)
from topokit.text.files import MISSING, Row, Table, read_number

HEADING = re.compile(r"(?i)(?!nan|null|none)[^\W\d]{3}")  # a word, unlike a missing value or a typo
THOUSANDS = re.compile(r"[1-9][0-9]{0,2}([.,'\u2019\s])[0-9]{3}(\1[0-9]{3})*")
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


def table_counts(table: Table, lines: Sequence[str], roles: str | None = None) -> Counted:
    """Read the label counts in a table. `lines` are the lines of its text, and `roles` is ``--header``."""
    units = [line for line, cells in table.rows[1:] if are_units(cells)][:1]
    kept = [(line, [cell.replace("\n", " ") for cell in cells]) for line, cells in table.rows if line not in units]
    header, rows, notes = _header_and_rows(kept)
    notes = [*table.notes, *(f"line {line} was skipped as a row of units" for line in units), *notes]
    turned = roles is None and bool(header) and _role(header[0]) == "label"
    rows = _without_totals(rows, notes, are_classes=turned)
    roles = roles or _long_roles(header)
    header = _with_corner(header, rows)
    if roles:
        return _of_roles(header, _padded(rows, len(header), lines, table.separator), roles, notes)
    (COUNTED_CLASSES if turned else COUNTED_NODES).check(len(rows))
    (COUNTED_NODES if turned else COUNTED_CLASSES).check(len(rows[0][1]) - 2)  # without a name and a total
    rows = _padded(rows, len(header), lines, table.separator)
    if header and header[0].casefold() in ROW_NUMBERS and _has_ids_beside_index(header, rows):
        header, rows = _without_column(header, rows, 0)
    named = 0 if turned else _column_of_names(header, rows)
    _refuse_text_columns(header, rows, named)
    names = [] if named is None else [cells[named].removesuffix(".0") for _, cells in rows]
    classes, rows = _without_column(header, rows, named)
    counts = _numbers(rows)
    if turned:
        counts, names, classes = counts.T, classes, names
    return Counted(counts, names if any(names) else None, notes, classes)


def _with_corner(header: list[str], rows: list[Row]) -> list[str]:
    """Add the empty cell above the names, which R does not write."""
    if header and all(len(cells) == len(header) + 1 for _, cells in rows):
        return ["", *header]
    return header


def _is_number(cell: str) -> bool:
    return read_number(cell.removesuffix("%")) is not None or bool(THOUSANDS.fullmatch(cell))


def _header_and_rows(rows: list[Row]) -> tuple[list[str], list[Row], list[str]]:
    """Split a table into its header, which may be empty, its rows of counts, and notes on the skipped text."""
    numeric = [k for k, (_, cells) in enumerate(rows) if any(map(_is_number, cells))]
    if not numeric:
        raise InputError("the file has no row of counts; expected one row per node and one column per class")
    first, last = numeric[0], numeric[-1]
    width = max(len(cells) for _, cells in rows[first : last + 1])
    first += _titles(rows[first : last + 1], width)
    first, notes = _first_row_of_counts(rows, first, last, width)
    last = _last_row_of_counts(rows, first, last, width)
    header = rows[first - 1][1] if first and len(rows[first - 1][1]) > 1 else []
    if len(header) < width - 1:
        header = []
    skipped = [*rows[: first - bool(header)], *rows[last + 1 :]]
    notes += [f"line {line} was skipped as text: {' '.join(cells)[:40]!r}" for line, cells in skipped[:4]]
    return header, rows[first : last + 1], notes


def _first_row_of_counts(rows: list[Row], first: int, last: int, width: int) -> tuple[int, list[str]]:
    """Return `first`, or the next index if that row is a header with numbers, and a note if that was a guess."""
    line, (corner, *_) = rows[first]
    is_labelled = _role(corner) in ("node", "label")
    is_below_header = first > 0 and len(rows[first - 1][1]) == width  # then 1, 2, 3 are a node's counts
    may_be_header = first < last and (is_labelled or not is_below_header)
    if not may_be_header or not _is_header(rows[first : last + 1]):
        return first, []
    if is_labelled:
        return first + 1, []
    return first + 1, [f"line {line} was read as the header, because it counts up"]


def _last_row_of_counts(rows: list[Row], first: int, last: int, width: int) -> int:
    """Return the index of the table's last row, given the `last` row that has a number, which may be a footer."""
    while last > first and _is_text(rows[last][1]) and len(rows[last][1]) < width:
        last -= 1
    # A last row without numbers may still be a node: a name without counts, or a full row with typos.
    while last + 1 < len(rows) and (len(rows[last + 1][1]) == width or " " not in " ".join(rows[last + 1][1])):
        last += 1
    return last


def _titles(rows: list[Row], width: int) -> int:
    """Count the titles at the top of some rows that contain numbers."""
    if all(len(cells) == width and _is_text(cells) for _, cells in rows):  # these are counts beside columns of text
        return 0
    titles = 0
    while titles < len(rows) - 1 and _is_text(rows[titles][1]) and not _is_header(rows[titles:]):
        titles += 1
    return titles


def _is_text(cells: Sequence[str]) -> bool:
    """Return whether a row is a title or a footer that contains a number, and not a row with a typo."""
    return not _is_number(cells[0]) and _are_names(cells[1:])


def _is_header(rows: list[Row]) -> bool:
    """Return whether the first row names the columns, although it contains numbers."""
    (_, (corner, *others)), below = rows[0], [cells[0] for _, cells in rows[1:]]
    # Numbered classes may stand beside the headings of totals.
    beside_numbers = sum(map(_is_number, others)) > 1
    others = [cell for cell in others if not (is_total(cell) or (beside_numbers and HEADING.match(cell)))]
    if _is_number(corner):
        return len(others) > 1 and counts_up([corner, *others])
    if not corner:
        return counts_up(others) or counts_up(below) or _are_names(below)
    if _role(corner) in ("node", "label"):
        return True
    return counts_up(others) and (len(others) > 2 or not _are_names(below))


def _are_names(cells: Sequence[str]) -> bool:
    return 2 * sum(bool(cell) and not _is_number(cell) for cell in cells) > len(cells)


def _long_roles(header: Sequence[str]) -> str | None:
    """Return the roles of a table with one row per node and class, if the header has just these columns."""
    start = int(len(header) == 4 and not header[0])  # pandas numbers the rows
    roles = [_role(heading) for heading in header[start:]]
    # A header that begins with "label" belongs to a table with one row per class, unless a node and a count follow.
    if sorted(roles) != sorted(COUNTS):
        if len(roles) != 3 or roles.count(IGNORED) > 1 or "label" not in roles[1:]:
            return None
        missing = set(COUNTS) - set(roles)
        is_clear = len(missing) == 1 and IGNORED in roles
        roles = [min(missing) if role == IGNORED else role for role in roles] if is_clear else list(COUNTS)
    return ",".join([IGNORED] * start + roles)


def _of_roles(header: Sequence[str], rows: list[Row], roles: str, notes: list[str]) -> Counted:
    """Read a table whose columns have known roles: with one row per node, per class, or per node and class."""
    columns = with_roles(filled(by_headings(header, ()), rows), roles, COUNTS)
    cells = {column.role: column.cells for column in columns}
    counted = [column for column in columns if column.role == "count"]
    counts = _numbers([(line, [column.cells[k] for column in counted]) for k, (line, _) in enumerate(rows)])
    headings = [column.heading for column in counted] if header else []
    notes = [*notes, summary(columns)]
    if "label" not in cells:
        return Counted(counts, cells.get("node"), notes, headings)
    if "node" not in cells:
        return Counted(counts.T, headings or None, notes, cells["label"])
    nodes: dict[str, dict[str, float]] = {}
    for k, (node, label) in enumerate(zip(cells["node"], cells["label"], strict=True)):
        if len(counted) != 1 or not (node and label and cells["count"][k]):
            raise InputError(f"line {rows[k][0]}: expected a node, a label and one count")
        if label in nodes.setdefault(node, {}):
            raise InputError(f"line {rows[k][0]}: node {node} already has a count for the label {label}")
        nodes[node][label] = counts[k, 0]
    table, classes = by_class(list(nodes.values()))
    return Counted(np.array(table), list(nodes), notes, classes)


def _padded(rows: list[Row], columns: int, lines: Sequence[str], separator: str) -> list[Row]:
    """Restore the empty cells at the ends of rows. Raise an error if a row has too few or too many cells."""
    lengths = [len(cells) for _, cells in rows]
    width = columns or max(lengths)
    for (line, _), length in zip(rows, lengths, strict=True):
        written = length if separator == " " else max(length, lines[line - 1].count(separator) + 1)
        if length > width or written < width:
            other = "the header" if columns else f"line {rows[lengths.index(width)][0]}"
            raise InputError(
                f"line {line} has {count(length, 'cell')}, but {other} has {width}; expected one count per class, "
                "with 0 for a class that a node lacks"
            )
    return [(line, cells + [""] * (width - len(cells))) for line, cells in rows]


def _without_totals(rows: list[Row], notes: list[str], *, are_classes: bool) -> list[Row]:
    """Drop the last rows if they begin with a word such as "Total". They need not be complete, or hold numbers."""
    end = len(rows)
    while end > 1 and is_total(name := next(filter(None, rows[end - 1][1]))):
        if are_classes and is_mean(name):  # its values tell whether it is a class
            break
        end -= 1
    notes += [f"line {line} was skipped as a total" for line, _ in rows[end:]]
    return rows[:end]


def _without_column(header: list[str], rows: list[Row], column: int | None) -> tuple[list[str], list[Row]]:
    def kept(cells: Sequence[str]) -> list[str]:
        return [cell for k, cell in enumerate(cells) if k != column]

    return kept(header), [(line, kept(cells)) for line, cells in rows]


def _has_ids_beside_index(header: Sequence[str], rows: list[Row]) -> bool:
    """Return whether the first column only numbers the rows, and another column holds the nodes' ids."""
    return node_column(header[1:]) is not None and all(cells[0].isdecimal() for _, cells in rows)


def _column_of_names(header: Sequence[str], rows: list[Row]) -> int | None:
    """Return the column that has a heading such as ``node``, or else the first column of text, or None."""
    if _are_names([cells[0] for _, cells in rows]) or (header and _role(header[0]) == "node"):
        return 0
    if header and _role(header[-1]) == "node" and len({cells[-1] for _, cells in rows}) == len(rows):
        return len(header) - 1
    return next((k for k in _text_columns(rows) if len({cells[k] for _, cells in rows}) == len(rows)), None)


def _text_columns(rows: list[Row]) -> list[int]:
    """Return the columns that have words, and no number."""

    def is_text(column: Sequence[str]) -> bool:
        return not any(map(_is_number, column)) and any(cell and cell.casefold() not in MISSING for cell in column)

    return [k for k, column in enumerate(zip(*(cells for _, cells in rows), strict=True)) if is_text(column)]


def _refuse_text_columns(header: Sequence[str], rows: list[Row], named: int | None) -> None:
    """Raise `InputError` if a column other than the nodes' names holds text."""
    if texts := [k for k in _text_columns(rows) if k != named]:
        k = texts[0]
        called = f"the column {header[k]}" if header and header[k] else f"column {k + 1}"
        example = next(cells[k] for _, cells in rows if cells[k])
        roles = [IGNORED if k in texts else "node" if k == named else "count" for k in range(len(rows[0][1]))]
        raise InputError(f"{called} holds text, such as {example[:40]!r}; remove it, or pass {as_option(roles)}")


def _require_counts(rows: list[Row], values: Mapping[str, Any]) -> None:
    """Raise `InputError` for the first cell whose value is negative, or is not a number."""
    for line, row in rows:
        if (wrong := next((cell for cell in row if values[cell] is None or values[cell] < 0), None)) is not None:
            advice = "; write 0 for a class that a node lacks" if wrong.casefold() in MISSING else ""
            raise InputError(f"line {line}: {wrong[:40]!r} is not a count; expected a number of at least 0{advice}")


def _numbers(rows: list[Row]) -> FloatArray:
    """Convert the cells to numbers. An empty cell is 0, and 1.200 is 1200 if all other cells are whole numbers."""
    cells = {cell for _, row in rows for cell in row}
    grouped = {cell: float(re.sub(r"\D", "", cell)) for cell in cells if THOUSANDS.fullmatch(cell)}
    values: dict[str, Any] = {cell: read_number(cell.removesuffix("%").strip() or "0") for cell in cells}
    values |= {cell: number for cell, number in grouped.items() if values[cell] is None}
    _require_counts(rows, values)

    def table(known: Mapping[str, Any]) -> FloatArray:
        return np.array([[known[cell] for cell in row] for _, row in rows], dtype=np.float64)

    numbers = table(values)
    are_shares = any(np.allclose(numbers.sum(axis=1), whole, rtol=ROUNDED) for whole in (1, 100))
    are_whole = all(not cell or cell.isdecimal() for cell in cells - grouped.keys())
    return table(values | grouped) if are_whole and not are_shares else numbers
