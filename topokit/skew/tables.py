"""Find the label counts in a text table: with one row per node, per class, or per node and class."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, count
from topokit.graphs.links import map_texts_to_equal_numbers
from topokit.matrix import FloatArray
from topokit.skew.unclear_columns import is_word_cell, refuse_long_table, require_clear_count_columns
from topokit.system.sizes import LABEL_COUNT_CLASSES_LIMIT, LABEL_COUNT_NODES_LIMIT, PER_SAMPLE_ROWS_ADVICE
from topokit.text.cells import Row, Table
from topokit.text.columns import (
    GROUPED_DIGITS_PATTERN,
    HEADING_PATTERNS,
    IGNORED_ROLE,
    LABEL_COUNT_ROLES,
    ColumnTable,
    HeaderTest,
    InputColumn,
    apply_header_names,
    apply_header_roles,
    are_mostly_words,
    assign_roles,
    describe_column_roles,
    fill_columns,
    header_test_for,
    is_header_by_name,
    is_index_sequence,
    is_number_cell,
    offer_header_names,
    parse_heading,
    read_columns,
)
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.words import is_total_heading

INDEX_HEADING_PATTERN = re.compile(r"(?i)|unnamed: \d+|([a-z]+[\W_])?(c?id|idx|index)")  # pandas writes the first two
SHARE_SUM_TOLERANCE = 0.02  # shares may sum to 1 with this error


class RawLabelCounts(NamedTuple):
    """Label counts that are not validated yet, with the names of their rows and columns, and notes on reading them."""

    counts: FloatArray
    names: Sequence[str] | None = None
    notes: Sequence[str] = ()
    classes: Sequence[str] = ()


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
    return "count" if is_total_heading(heading) else parse_heading(heading, LABEL_COUNT_ROLES).role


def counts_from_table(table: Table, lines: Sequence[str] = (), roles: str | None = None) -> RawLabelCounts:
    """Read the label counts in a table. `lines` are the lines of its file, and `roles` is ``--header``."""
    data = _read_count_columns(table, header_test_for(roles, _is_header))
    if not any(is_number_cell(cell) for _, cells in data.rows for cell in cells):
        raise InputError("the file has no row of counts; expected one row per node and one column per class")
    if lines:
        _require_full_rows(data.rows, len(data.headings), lines, table.separator)
    notes = list(data.notes)
    given_roles = roles or long_format_roles(data.headings)
    if roles and is_header_by_name(roles):
        columns = _assign_roles_by_name(data, roles)
        notes.append(describe_column_roles(columns))
    elif given_roles:
        columns = apply_header_roles(data, given_roles, LABEL_COUNT_ROLES)
        notes.append(describe_column_roles(columns))
    else:
        if _is_transposed(data):
            notes += [f"the row {cells[0]} was left out" for _, cells in data.rows if is_total_heading(cells[0])]
            class_rows = [(line, cells) for line, cells in data.rows if not is_total_heading(cells[0])] or data.rows
            data = data._replace(rows=class_rows, columns=fill_columns(data.columns, class_rows))
        columns = _assign_wide_format_roles(data)
        left_out = [column.heading for column in columns if column.role == IGNORED_ROLE]
        notes += [f"the column {heading} was left out" for heading in left_out]
    raw = _counts_from_columns(columns, [line for line, _ in data.rows], data.headings, is_file=bool(lines))
    return raw._replace(notes=notes)


def _read_count_columns(table: Table, is_header: HeaderTest) -> ColumnTable:
    """Split a table into its header and its data. The margins that pandas calls "All" are totals."""
    rows = [(line, [cell.replace("\n", " ") for cell in cells]) for line, cells in table.rows]
    data = read_columns(table._replace(rows=rows), is_header, of_numbers=True)
    if data.rows and data.headings[-1:] == data.rows[-1][1][:1] == ["All"]:
        rows = [(line, ["Total" if cell == "All" else cell for cell in cells]) for line, cells in rows]
        return read_columns(table._replace(rows=rows), is_header, of_numbers=True)
    return data


def _is_header(rows: list[Row], k: int) -> bool:
    """Return whether a row begins with a heading such as ``node``, or has the numbers of the classes."""
    corner, *others = rows[k][1]
    below = [cells for _, cells in rows[k + 1 : k + 1 + LABEL_COUNT_NODES_LIMIT.most]]
    if not others or not below or not any(map(is_number_cell, below[0])):  # a title may begin with any word
        return False
    if _role_of_heading(corner) in ("node", "label"):
        return True
    if k and len(rows[k - 1][1]) == len(rows[k][1]):  # below a header, 0, 1, 2 are a node's counts
        return False
    labels = [read_number(cell) for cell in (corner, *others) if is_number_cell(cell)]
    are_labels = len(set(labels)) == len(labels) > 1 and all(label is not None and label % 1 == 0 for label in labels)
    if are_labels and -1 in labels:  # no count is negative
        return True
    if is_number_cell(corner):
        return len(others) > 1 and read_number(corner) == 0 and is_index_sequence([corner, *others])
    return _is_cross_table(corner, others, below, are_labels=are_labels)


def _is_cross_table(corner: str, others: Sequence[str], below: Sequence[list[str]], *, are_labels: bool) -> bool:
    """Return whether a row that begins with a word or an empty cell is a header, as pandas and R write it.

    A row such as "alice,0,1" above other names could also be a node, so `require_clear_count_columns` asks.
    """
    names = [cells[0] for cells in below]
    numbers = list(filter(is_number_cell, others))
    are_class_numbers = len(numbers) > 1 and is_index_sequence(numbers)
    if not corner:
        return are_class_numbers or are_mostly_words(names) or (are_labels and is_index_sequence(names))
    if are_class_numbers and not are_mostly_words(names):  # a word above numbered nodes is a heading
        return True
    # No node has a word such as "total" in a column of counts.
    above_counts = [cell for cell, lower in zip(others, below[0][1:], strict=False) if is_number_cell(lower)]
    return are_class_numbers and any(map(is_word_cell, above_counts))


def long_format_roles(header: Sequence[str]) -> str | None:
    """Return the roles of a table with one row per node and class, if the header has just these columns.

    One of the three may have any heading, unless the first is the label, as in a table with one row per class.
    """
    has_index = len(header) == 4 and not header[0]  # pandas numbers the rows
    start = 1 if has_index else 0
    roles = [_role_of_heading(heading) for heading in header[start:]]
    missing = set(LABEL_COUNT_ROLES) - set(roles)
    if len(roles) == 3 and len(missing) == 1 and IGNORED_ROLE in roles and "label" in roles[1:]:
        roles[roles.index(IGNORED_ROLE)] = missing.pop()
    if sorted(roles) != sorted(LABEL_COUNT_ROLES):
        return None
    return ",".join([IGNORED_ROLE] * start + roles)


def _is_transposed(data: ColumnTable) -> bool:
    return bool(data.headings) and _role_of_heading(data.headings[0]) == "label"


def _assign_wide_format_roles(data: ColumnTable) -> list[InputColumn]:
    """Give roles to the columns of a table with one row per node, or per class if its first heading is the label."""
    headings = data.headings
    is_transposed = _is_transposed(data)
    row_limit, column_limit = LABEL_COUNT_NODES_LIMIT, LABEL_COUNT_CLASSES_LIMIT
    if is_transposed:
        row_limit, column_limit = column_limit, row_limit
    row_limit.check(len(data.rows))
    column_limit.check(len(data.columns) - 2)  # without a name and a total
    if any(heading.casefold() in ("label", "class") for heading in headings[1:]):
        refuse_long_table(data)
        raise InputError(
            f"the labels are in one column, but no column is known to hold their counts; {PER_SAMPLE_ROWS_ADVICE}; "
            f"otherwise, {offer_header_names(headings, LABEL_COUNT_ROLES)}"
        )
    roles = ["count"] * len(data.columns)
    for k, heading in enumerate(headings):
        if is_total_heading(heading) or INDEX_HEADING_PATTERN.fullmatch(heading):
            roles[k] = IGNORED_ROLE
    name_column = 0 if is_transposed else _find_name_column(data)
    if name_column is not None:
        roles[name_column] = "label" if is_transposed else "node"
    columns = [column._replace(role=role) for column, role in zip(data.columns, roles, strict=True)]
    require_clear_count_columns(columns, data, are_classes=not is_transposed)
    return columns


def _assign_roles_by_name(data: ColumnTable, header: str) -> list[InputColumn]:
    """Give the columns that ``--header`` names their roles. Unless it names counts, the other columns hold them."""
    columns = apply_header_names(data, header, LABEL_COUNT_ROLES, _assign_unnamed_roles)
    roles = {column.role for column in columns}
    has_named_counts = any(column.is_named and column.role == "count" for column in columns)
    if not has_named_counts and not {"node", "label"} <= roles:
        require_clear_count_columns(columns, data, are_classes="label" not in roles)
    return columns


def _assign_unnamed_roles(columns: Sequence[InputColumn], roles: Collection[str]) -> list[InputColumn]:
    """Give the `roles` that ``--header`` has left to the columns that it does not name."""
    is_long = "node" not in roles and "label" not in roles
    result = []
    for column in assign_roles(columns, [role for role in roles if role != "count"]):
        is_total = is_total_heading(column.heading) and not is_long
        is_index = INDEX_HEADING_PATTERN.fullmatch(column.heading) or column.heading == "column 1"
        is_count = "count" in roles and column.role == IGNORED_ROLE and not (is_total or is_index)
        result.append(column._replace(role="count") if is_count else column)
    return result


def _find_name_column(data: ColumnTable) -> int | None:
    """Return the column with a heading such as ``node`` or ``id``, or else the first one that has names."""
    headings = data.headings
    for k, heading in enumerate(headings):
        if HEADING_PATTERNS["node"].fullmatch(heading):
            return k
    if _has_names_beside_row_numbers(data):
        return 1
    for k, heading in enumerate(headings):
        if INDEX_HEADING_PATTERN.fullmatch(heading):
            return k
    is_cross_table = len(headings) > 2 and not is_number_cell(headings[0]) and all(map(is_number_cell, headings[1:3]))
    if is_cross_table and not is_total_heading(headings[0]):
        return 0
    for k, column in enumerate(data.columns):
        # Words that are the same in all rows are a setting of the experiment, such as its topology.
        if are_mostly_words(column.cells) and len(set(column.cells)) > 1:
            return k
    return None


def _has_names_beside_row_numbers(data: ColumnTable) -> bool:
    """Return whether pandas or R has numbered the rows, and the next column has a different name in each."""
    if len(data.headings) < 2 or data.headings[0]:
        return False
    numbers, names = (column.cells for column in data.columns[:2])
    return is_index_sequence(numbers) and are_mostly_words(names) and len(set(names)) == len(names)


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
    return _counts_from_long_format(cells, counts, lines)


def _counts_from_long_format(cells: Mapping[str, list[str]], counts: FloatArray, lines: list[int]) -> RawLabelCounts:
    """Read a table with one row per node and class. `cells` has the cells of each role."""
    nodes: dict[str, dict[str, float]] = {}
    totals = set(filter(is_total_heading, set(cells["label"])))
    for k, (node, label) in enumerate(zip(cells["node"], cells["label"], strict=True)):
        if counts.shape[1] != 1 or not (node and label and cells["count"][k]):
            raise InputError(f"line {lines[k]}: expected a node, a label and one count")
        if label in totals:
            continue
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
