"""Find the label counts in a text table: with or without titles, a header, units and node names."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, count
from topokit.graphs.links import map_texts_to_equal_numbers
from topokit.matrix import FloatArray
from topokit.readers.table_extras import is_mean_label, is_total_label, is_units_row
from topokit.system.sizes import LABEL_COUNT_CLASSES_LIMIT, LABEL_COUNT_NODES_LIMIT, PER_SAMPLE_ROWS_ADVICE
from topokit.text.columns import (
    GROUPED_DIGITS_PATTERN,
    HEADING_PATTERNS,
    IGNORED_ROLE,
    LABEL_COUNT_ROLES,
    InputColumn,
    apply_header_roles,
    are_mostly_words,
    count_header_rows,
    describe_column_roles,
    fill_columns,
    is_index_sequence,
    is_number_cell,
    is_text_row,
    parse_heading,
)
from topokit.text.files import MISSING_VALUE_WORDS, Row, Table, read_number

WORD_HEADING_PATTERN = re.compile(r"(?i)(?!nan|null|none)[^\W\d]{3}")  # a word, unlike a missing value or a typo
PANDAS_INDEX_HEADINGS = ("", "unnamed: 0")  # the heading of the index that pandas writes
SHARE_SUM_TOLERANCE = 0.02  # shares may sum to 1 with this error


class RawLabelCounts(NamedTuple):
    """Label counts that are not validated yet, with the names of their rows and columns, and notes on reading them.

    `columns` are those of the user's table, if a ``--header`` with their roles would give these counts. `doubt` says
    why the user must remove a column or pass that header.
    """

    counts: FloatArray
    names: Sequence[str] | None = None
    notes: Sequence[str] = ()
    classes: Sequence[str] = ()
    columns: Sequence[InputColumn] = ()
    doubt: str = ""


def count_dicts_to_rows(nodes: Sequence[Mapping[Any, Any]]) -> tuple[list[list[Any]], list[str]]:
    """Convert one ``{label: count}`` per node to rows of equal length, and their labels. A missing label counts 0."""
    # JSON turns the label 3 into "3".
    as_number = map_texts_to_equal_numbers({label for node in nodes for label in node})
    nodes = [{as_number.get(label, label): number for label, number in node.items()} for node in nodes]
    labels = sorted({label for node in nodes for label in node}, key=repr)
    LABEL_COUNT_NODES_LIMIT.check(len(nodes))
    LABEL_COUNT_CLASSES_LIMIT.check(len(labels))
    return [[node.get(label, 0) for label in labels] for node in nodes], list(map(str, labels))


def find_node_column(header: Sequence[object]) -> int | None:
    """Return the first or the last column, if it has a heading such as ``node`` or ``client_id``."""
    ends = (0, len(header) - 1) if header else ()
    return next((k for k in ends if HEADING_PATTERNS["node"].fullmatch(str(header[k]))), None)


def _role_of_heading(heading: str) -> str:
    return parse_heading(heading, LABEL_COUNT_ROLES).role if heading else "node"


def counts_from_table(table: Table, lines: Sequence[str] = (), roles: str | None = None) -> RawLabelCounts:
    """Read the label counts in a table. `lines` are the lines of its file, and `roles` is ``--header``."""
    units = [line for line, cells in table.rows[1:] if is_units_row(cells)][:1]
    data_rows = [(line, [cell.replace("\n", " ") for cell in cells]) for line, cells in table.rows if line not in units]
    notes = [*table.notes, *(f"line {line} was skipped as a row of units" for line in units)]
    header, rows = _split_header_and_rows(table._replace(rows=data_rows), notes)
    is_transposed = roles is None and bool(header) and _role_of_heading(header[0]) == "label"
    rows = _drop_total_rows(rows, notes, are_classes=is_transposed)
    roles = roles or long_format_roles(header)
    if header and all(len(cells) == len(header) + 1 for _, cells in rows):  # R writes no cell above the names
        header = ["", *header]
    if lines:
        _require_full_rows(rows, len(header), lines, table.separator)
    columns = fill_columns(list(map(InputColumn, header)), rows)
    doubt = ""
    if not roles:
        columns, doubt = _assign_wide_format_roles(columns, header, is_transposed)
    else:
        columns = apply_header_roles(columns, roles, LABEL_COUNT_ROLES)
        notes.append(describe_column_roles(columns))
    line_numbers = [line for line, _ in rows]
    raw = _counts_from_columns(columns, line_numbers, header, is_file=bool(lines))
    is_wide_file = bool(lines) and not roles  # a frame's index may have become a column that the user does not see
    return raw._replace(notes=notes, columns=columns if is_wide_file else (), doubt=doubt)


def _split_header_and_rows(table: Table, notes: list[str]) -> tuple[list[str], list[Row]]:
    """Return a table's header, which may be empty, and its rows of counts. Add notes on the skipped text."""
    rows = table.rows
    first = count_header_rows(table, _is_numeric_header, of_numbers=True)
    numeric = [k for k in range(first, len(rows)) if any(map(is_number_cell, rows[k][1]))]
    if not numeric:
        raise InputError("the file has no row of counts; expected one row per node and one column per class")
    line = 0
    header: list[str] = []
    if first:
        line, header = rows[first - 1]
    width = max(len(cells) for _, cells in rows[first : numeric[-1] + 1])
    if len(header) < max(2, width - 1):
        header = []
    elif (
        not table.header_rows
        and _is_numeric_header(rows, first - 1)
        and _role_of_heading(header[0]) not in ("node", "label")
    ):
        notes.append(f"line {line} was read as the header, because it counts up")
    end = numeric[-1] + 1
    while is_text_row(rows[end - 1][1]) and len(rows[end - 1][1]) < width:  # a footer
        end -= 1
    # A last row without numbers may still be a node: a name without counts, or a full row with typos.
    while end < len(rows) and (len(rows[end][1]) == width or " " not in " ".join(rows[end][1])):
        end += 1
    num_titles = first - 1 if header else first
    skipped = [*rows[:num_titles], *rows[end:]]
    notes += [f"line {line} was skipped as text: {' '.join(cells)[:40]!r}" for line, cells in skipped[:4]]
    return header, rows[first:end]


def _is_numeric_header(rows: list[Row], k: int) -> bool:
    """Return whether a row contains numbers, and yet is a header."""
    corner, *others = rows[k][1]
    numbers = sum(map(is_number_cell, others))
    if not numbers:
        return False
    below = [cells[0] for _, cells in rows[k + 1 : k + LABEL_COUNT_NODES_LIMIT.most] if any(map(is_number_cell, cells))]
    # Numbered classes may stand beside the headings of totals.
    classes = [
        cell for cell in others if not (is_total_label(cell) or (numbers > 1 and WORD_HEADING_PATTERN.match(cell)))
    ]
    if _role_of_heading(corner) in ("node", "label"):
        return bool(corner) or is_index_sequence(classes) or is_index_sequence(below) or are_mostly_words(below)
    if k and len(rows[k - 1][1]) == len(rows[k][1]):  # below a header, 1, 2, 3 are a node's counts
        return False
    if is_number_cell(corner):
        return len(classes) > 1 and is_index_sequence([corner, *classes])
    return is_index_sequence(classes) and (len(classes) > 2 or not are_mostly_words(below))


def long_format_roles(header: Sequence[str]) -> str | None:
    """Return the roles of a table with one row per node and class, if the header has just these columns."""
    has_index = len(header) == 4 and not header[0]  # pandas numbers the rows
    start = 1 if has_index else 0
    roles = [_role_of_heading(heading) for heading in header[start:]]
    # A header that begins with "label" belongs to a table with one row per class, unless a node and a count follow.
    if sorted(roles) != sorted(LABEL_COUNT_ROLES):
        if len(roles) != 3 or roles.count(IGNORED_ROLE) > 1 or "label" not in roles[1:]:
            return None
        if header[start].casefold() in PANDAS_INDEX_HEADINGS and "count" not in roles:  # each row may be one sample
            return None
        missing = set(LABEL_COUNT_ROLES) - set(roles)
        if len(missing) == 1 and IGNORED_ROLE in roles:
            roles[roles.index(IGNORED_ROLE)] = missing.pop()
        else:
            roles = list(LABEL_COUNT_ROLES)
    return ",".join([IGNORED_ROLE] * start + roles)


def _assign_wide_format_roles(
    columns: list[InputColumn], header: Sequence[str], is_transposed: bool
) -> tuple[list[InputColumn], str]:
    """Give roles to the columns of a table with one row per node, or per class if it `is_transposed`.

    Also return the doubt about a column of text, if there is one; see `RawLabelCounts`.
    """
    if is_transposed:
        row_limit, column_limit = LABEL_COUNT_CLASSES_LIMIT, LABEL_COUNT_NODES_LIMIT
    else:
        row_limit, column_limit = LABEL_COUNT_NODES_LIMIT, LABEL_COUNT_CLASSES_LIMIT
    row_limit.check(len(columns[0].cells))
    column_limit.check(len(columns) - 2)  # without a name and a total
    has_ids = find_node_column(header[1:]) is not None and header[0].casefold() in PANDAS_INDEX_HEADINGS
    has_index = has_ids and all(map(str.isdecimal, columns[0].cells))
    start = 1 if has_index else 0
    name_column = 0 if is_transposed else _find_name_column(columns, header, start)
    text_columns = [k for k, column in enumerate(columns) if k != name_column and _has_only_words(column)]
    roles = [IGNORED_ROLE if k < start or k in text_columns else "count" for k in range(len(columns))]
    if name_column is not None:
        roles[name_column] = "label" if is_transposed else "node"
    if any(k != name_column and heading.casefold() in ("label", "class") for k, heading in enumerate(header)):
        raise InputError(
            f"the labels are in one column, but no column is known to hold their counts; {PER_SAMPLE_ROWS_ADVICE}; "
            "otherwise, name the roles node, label and count with --header"
        )
    doubt = ""
    if text_columns:
        heading, _, _, cells = columns[text_columns[0]]
        subject = heading if heading.startswith("column ") else f"the column {heading}"
        example = next(filter(None, cells))[:40]
        doubt = f"{subject} holds text, such as {example!r}; remove it"
    return [column._replace(role=role) for column, role in zip(columns, roles, strict=True)], doubt


def _find_name_column(columns: list[InputColumn], header: Sequence[str], start: int) -> int | None:
    """Return the column that has a heading such as ``node``, or else the first column of distinct words, or None."""
    if header and _role_of_heading(header[start]) == "node":
        return start
    distinct = [k for k, column in enumerate(columns) if len(set(column.cells)) == len(column.cells)]
    if are_mostly_words(columns[start].cells):
        if start in distinct:
            return start
        # Words that repeat may be a setting of the experiment, such as its topology.
        with_node_heading = [k for k in distinct if _role_of_heading(columns[k].heading) == "node"]
        if with_node_heading:
            return with_node_heading[0]
        if len(set(columns[start].cells)) > 1:
            return start
    if len(header) - 1 in distinct and _role_of_heading(header[-1]) == "node":
        return len(header) - 1
    return next((k for k in distinct if _has_only_words(columns[k])), None)


def _has_only_words(column: InputColumn) -> bool:
    return not any(map(is_number_cell, column.cells)) and not {*map(str.casefold, column.cells)} <= {
        "",
        *MISSING_VALUE_WORDS,
    }


def _counts_from_columns(
    columns: list[InputColumn], lines: list[int], header: Sequence[str], is_file: bool
) -> RawLabelCounts:
    """Read a table whose columns have roles: with one row per node, per class, or per node and class."""
    cells_by_role = {column.role: column.cells for column in columns}
    cells = {role: [cell.removesuffix(".0") for cell in role_cells] for role, role_cells in cells_by_role.items()}
    count_columns = [column for column in columns if column.role == "count"]
    count_rows = [(line, [column.cells[k] for column in count_columns]) for k, line in enumerate(lines)]
    counts = _parse_count_cells(count_rows, is_file)
    del count_rows  # the list may be long
    headings = [heading for heading, column in zip(header, columns, strict=False) if column.role == "count"]
    if "label" not in cells:
        has_names = any(cells.get("node", ()))
        return RawLabelCounts(counts, cells["node"] if has_names else None, classes=headings)
    if "node" not in cells:
        return RawLabelCounts(counts.T, headings or None, classes=cells["label"])
    nodes: dict[str, dict[str, float]] = {}
    for k, (node, label) in enumerate(zip(cells["node"], cells["label"], strict=True)):
        if counts.shape[1] != 1 or not (node and label and cells["count"][k]):
            raise InputError(f"line {lines[k]}: expected a node, a label and one count")
        if label in nodes.setdefault(node, {}):
            raise InputError(
                f"line {lines[k]}: node {node} already has a count for the label {label}; {PER_SAMPLE_ROWS_ADVICE}"
            )
        nodes[node][label] = counts[k, 0]
    table, classes = count_dicts_to_rows(list(nodes.values()))
    return RawLabelCounts(np.array(table), list(nodes), classes=classes)


def _require_full_rows(rows: list[Row], columns: int, lines: Sequence[str], separator: str) -> None:
    """Raise `InputError` if a row has too few or too many cells. Empty cells at its end count."""
    lengths = [len(cells) for _, cells in rows]
    width = columns or max(lengths)
    for (line, _), length in zip(rows, lengths, strict=True):
        num_written = length
        if separator != " ":
            num_written = max(length, lines[line - 1].count(separator) + 1)
        if length > width or num_written < width:
            other = "the header" if columns else f"line {rows[lengths.index(width)][0]}"
            raise InputError(
                f"line {line} has {count(length, 'cell')}, but {other} has {width}; expected one count per class, "
                "with 0 for a class that a node lacks"
            )


def _drop_total_rows(rows: list[Row], notes: list[str], *, are_classes: bool) -> list[Row]:
    """Drop the last rows if they begin with a word such as "Total". They need not be complete, or hold numbers."""
    end = len(rows)
    while end > 1:
        _, cells = rows[end - 1]
        name = next(filter(None, cells))
        if not is_total_label(name):
            break
        if are_classes and is_mean_label(name):  # its values tell whether it is a class
            break
        end -= 1
    notes += [f"line {line} was skipped as a total" for line, _ in rows[end:]]
    return rows[:end]


def _require_nonnegative_numbers(rows: list[Row], values: Mapping[str, Any]) -> None:
    """Raise `InputError` for the first cell whose value is negative, or is not a number."""
    for line, row in rows:
        wrong = next((cell for cell in row if values[cell] is None or values[cell] < 0), None)
        if wrong is not None:
            advice = "; write 0 for a class that a node lacks" if wrong.casefold() in MISSING_VALUE_WORDS else ""
            raise InputError(f"line {line}: {wrong[:40]!r} is not a count; expected a number of at least 0{advice}")


def _parse_count_cells(rows: list[Row], is_file: bool) -> FloatArray:
    """Convert the cells to numbers. An empty cell is 0. In a file, 1.200 is 1200 if all other cells are whole."""
    cells = {cell for _, row in rows for cell in row}
    with_thousands = {cell: float(re.sub(r"\D", "", cell)) for cell in cells if GROUPED_DIGITS_PATTERN.fullmatch(cell)}
    values: dict[str, Any] = {cell: read_number(cell.removesuffix("%").strip() or "0") for cell in cells}
    values |= {cell: number for cell, number in with_thousands.items() if values[cell] is None}
    _require_nonnegative_numbers(rows, values)
    numbers = np.array([[values[cell] for cell in row] for _, row in rows], dtype=np.float64)
    are_shares = any(np.allclose(numbers.sum(axis=1), whole, rtol=SHARE_SUM_TOLERANCE) for whole in (1, 100))
    if are_shares or not is_file or not all(map(str.isdecimal, cells - {"", *with_thousands})):
        return numbers
    return np.array([[with_thousands.get(cell, values[cell]) for cell in row] for _, row in rows], dtype=np.float64)
