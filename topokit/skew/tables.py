"""Find the label counts in a text table: with or without titles, a header, node names and totals."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, count, listed
from topokit.files import MISSING, Row, Table
from topokit.graphs.matrix_files import read_number
from topokit.matrix import FloatArray
from topokit.sizes import COUNTED_CLASSES, COUNTED_NODES

NUMBERED = r"s?([\W_]*(id|name|index|number|no))?\W*"
NODE = re.compile(rf"|unnamed: 0|id|name|index|(node|client|worker|rank|site|host|machine|party|user|device){NUMBERED}")
CLASS = re.compile(rf"(label|class|classe|category|target){NUMBERED}")
COUNT = re.compile(r"counts?|n|size|samples|n(um)?[ _]samples|share|proportion")
TOTAL = re.compile(r"(grand )?(totals?|sum|all)([ _]samples)?\W*")
THOUSANDS = re.compile(r"[1-9][0-9]{0,2}([.,'\u2019\s])[0-9]{3}(\1[0-9]{3})*")
ROW_NUMBERS = ("", "unnamed: 0")  # the heading of the index that pandas writes
ROUNDED = 0.02  # shares may sum to 1 with this error


class Counted(NamedTuple):
    """Label counts that are not validated yet, the names of their rows, and notes on how they were read."""

    counts: FloatArray
    names: Sequence[str] | None = None
    notes: Sequence[str] = ()


def by_class(nodes: Sequence[Mapping[Any, Any]]) -> list[list[Any]]:
    """Convert one ``{label: count}`` per node to rows of equal length. A missing label counts as 0."""
    labels = sorted({label for node in nodes for label in node}, key=repr)
    COUNTED_NODES.check(len(nodes))
    COUNTED_CLASSES.check(len(labels))
    return [[node.get(label, 0) for label in labels] for node in nodes]


def node_column(header: Sequence[object]) -> int | None:
    """Return the first or the last column, if it has a heading such as ``node`` or ``client_id``."""
    ends = (0, len(header) - 1) if header else ()
    return next((k for k in ends if header[k] != "" and NODE.fullmatch(str(header[k]).casefold())), None)


def table_counts(table: Table, lines: Sequence[str]) -> Counted:
    """Read the label counts in a table. `lines` are the lines of its text."""
    header, rows, notes = _header_and_rows([row for row in table.rows if not row[1][0].startswith("```")])
    notes = [*table.notes, *notes]
    words = [cell.casefold() for cell in header]
    if columns := _long_columns(words):
        return _of_long_table(rows, columns, notes)
    turned = bool(words and CLASS.fullmatch(words[0]))
    (COUNTED_CLASSES if turned else COUNTED_NODES).check(len(rows) - _is_total(rows[-1][1][0]))
    (COUNTED_NODES if turned else COUNTED_CLASSES).check(len(rows[0][1]) - 2)  # without a name and a total
    header = _with_corner(header, rows)
    rows = _padded(rows, len(header), lines, table.separator)
    header, rows = _without_totals(header, rows, notes)
    if header and header[0].casefold() in ROW_NUMBERS and _has_ids_beside_index(header, rows):
        header, rows = _without_columns(header, rows, {0})
    named = 0 if turned else _column_of_names(header, rows)
    names = None if named is None else [cells[named].removesuffix(".0") for _, cells in rows]
    classes, rows = _without_columns(header, rows, {named})
    counts = _numbers(rows)
    if turned:
        counts, names, classes = counts.T, classes, names or []
    return Counted(counts, names if any(names or ()) else None, [*notes, _summary(counts, names, classes)])


def _with_corner(header: list[str], rows: list[Row]) -> list[str]:
    """Add the empty cell above the names, which R does not write."""
    if header and all(len(cells) == len(header) + 1 for _, cells in rows):
        return ["", *header]
    return header


def _summary(counts: FloatArray, names: Sequence[str] | None, classes: Sequence[str]) -> str:
    """Say what was read, so that the user notices if node ids were taken for a class."""
    of_nodes, of_classes = (f" ({listed(each, most=4)})" if each else "" for each in (names, classes))
    return f"read {count(len(counts), 'node')}{of_nodes} and {counts.shape[1]} classes{of_classes}"


def _is_number(cell: str) -> bool:
    return read_number(cell.removesuffix("%")) is not None or bool(THOUSANDS.fullmatch(cell))


def _is_total(cell: str) -> bool:
    return bool(TOTAL.fullmatch(cell.casefold()))


def _counts_up(cells: Sequence[str]) -> bool:
    """Return whether the cells are 0, 1, 2, ... or 1, 2, 3, ..., as programs number rows and columns."""
    numbers = [cell.removesuffix(".0") for cell in cells]
    return any(numbers == [str(start + k) for k in range(len(cells))] for start in (0, 1))


def _header_and_rows(rows: list[Row]) -> tuple[list[str], list[Row], list[str]]:
    """Split a table into its header, which may be empty, its rows of counts, and notes on the skipped text."""
    numeric = [k for k, (_, cells) in enumerate(rows) if any(map(_is_number, cells))]
    if not numeric:
        raise InputError("the file has no row of counts; expected one row per node and one column per class")
    first, last = numeric[0], numeric[-1]
    width = max(len(cells) for _, cells in rows[first : last + 1])
    while first < last and _is_text(rows[first][1]) and not _is_header(rows[first : last + 1]):
        first += 1
    first += first < last and _is_header(rows[first : last + 1])
    while last > first and _is_text(rows[last][1]) and len(rows[last][1]) < width:
        last -= 1
    # A last row without numbers may still be a node: a name without counts, or a full row with typos.
    while last + 1 < len(rows) and (len(rows[last + 1][1]) == width or " " not in " ".join(rows[last + 1][1])):
        last += 1
    header = rows[first - 1][1] if first and len(rows[first - 1][1]) > 1 else []
    if len(header) < width - 1:
        header = []
    skipped = [*rows[: first - bool(header)], *rows[last + 1 :]]
    notes = [f"line {line} was skipped as text: {' '.join(cells)[:40]!r}" for line, cells in skipped[:4]]
    return header, rows[first : last + 1], notes


def _is_text(cells: Sequence[str]) -> bool:
    """Return whether a row is a title or a footer that contains a number, and not a row with a typo."""
    return not _is_number(cells[0]) and _are_names(cells[1:])


def _is_header(rows: list[Row]) -> bool:
    """Return whether the first row names the columns, although it contains numbers."""
    (_, (corner, *others)), below = rows[0], [cells[0] for _, cells in rows[1:]]
    others = [cell for cell in others if not _is_total(cell)]
    if _is_number(corner):
        return len(others) > 1 and _counts_up([corner, *others])
    if not corner:
        return _counts_up(others) or _counts_up(below) or _are_names(below)
    if NODE.fullmatch(corner.casefold()) or CLASS.fullmatch(corner.casefold()):
        return True
    return _counts_up(others) and (len(others) > 2 or not _are_names(below))


def _are_names(cells: Sequence[str]) -> bool:
    return 2 * sum(bool(cell) and not _is_number(cell) for cell in cells) > len(cells)


def _long_columns(words: Sequence[str]) -> list[int]:
    """Return the columns of the node, the label and the count, if the header has just these."""
    start = int(len(words) == 4 and not words[0])  # pandas numbers the rows
    found = [k for kind in (NODE, CLASS, COUNT) for k in range(start, len(words)) if kind.fullmatch(words[k])]
    if len(words) - start != 3 or len(found) < 2 or not any(map(CLASS.fullmatch, words[start + 1 :] or words)):
        return []
    return found if len(found) == 3 else [start, start + 1, start + 2]


def _of_long_table(rows: list[Row], columns: Sequence[int], notes: list[str]) -> Counted:
    """Read a table with one row per node and class."""
    for line, cells in rows:
        if len(cells) != max(columns) + 1:
            raise InputError(f"line {line} has {count(len(cells), 'cell')}; expected a node, a label and a count")
    node, label, number = columns
    values = _numbers([(line, [cells[number]]) for line, cells in rows])[:, 0]
    nodes: dict[str, dict[str, float]] = {}
    for (line, cells), value in zip(rows, values.tolist(), strict=True):
        if cells[label] in nodes.setdefault(cells[node], {}):
            raise InputError(f"line {line}: node {cells[node]} already has a count for the label {cells[label]}")
        nodes[cells[node]][cells[label]] = value
    counts = np.array(by_class(list(nodes.values())))
    return Counted(counts, list(nodes), [*notes, _summary(counts, list(nodes), [])])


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


def _without_totals(header: list[str], rows: list[Row], notes: list[str]) -> tuple[list[str], list[Row]]:
    """Drop a last row and any columns that are called "total", and add a note."""
    if _is_total(rows[-1][1][0]):
        notes.append(f"line {rows[-1][0]} was skipped as a total")
        rows = rows[:-1]
    totals = {k for k, cell in enumerate(header) if _is_total(cell)}
    notes += [f"the column {header[k]} was skipped as a total" for k in sorted(totals)]
    return _without_columns(header, rows, totals)


def _without_columns(
    header: list[str], rows: list[Row], columns: Collection[int | None]
) -> tuple[list[str], list[Row]]:
    def kept(cells: Sequence[str]) -> list[str]:
        return [cell for k, cell in enumerate(cells) if k not in columns]

    return kept(header), [(line, kept(cells)) for line, cells in rows]


def _has_ids_beside_index(header: Sequence[str], rows: list[Row]) -> bool:
    """Return whether the first column only numbers the rows, and another column holds the nodes' ids."""
    return node_column(header[1:]) is not None and all(cells[0].isdecimal() for _, cells in rows)


def _column_of_names(header: Sequence[str], rows: list[Row]) -> int | None:
    """Return the column that holds the nodes' names or numbers, or None if all columns are classes."""
    column = [cells[0] for _, cells in rows]
    if _are_names(column) or (header and NODE.fullmatch(header[0].casefold())):
        return 0
    if header and NODE.fullmatch(header[-1].casefold()):
        return len(header) - 1
    stems = [cell.removesuffix(".0").rstrip("0123456789") for cell in header]
    if len(set(stems[1:])) == 1 and len(stems) > 2:  # numbered classes, such as class_0 and class_1
        return None if stems[0] == stems[1] else 0
    return 0 if len(column) > 2 and len(rows[0][1]) > 2 and _counts_up(column) else None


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
