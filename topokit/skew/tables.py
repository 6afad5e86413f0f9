"""Find the label counts in a text table: with one row per node, per class, or per node and class."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from topokit.errors import InputError, count, join_with_and
from topokit.graphs.links import map_texts_to_equal_numbers
from topokit.matrix import FloatArray
from topokit.system.sizes import LABEL_COUNT_CLASSES_LIMIT, LABEL_COUNT_NODES_LIMIT, PER_SAMPLE_ROWS_ADVICE
from topokit.text.cells import Row, Table
from topokit.text.columns import (
    GROUPED_DIGITS_PATTERN,
    HEADING_PATTERNS,
    IGNORED_ROLE,
    LABEL_COUNT_ROLES,
    SUMMARY_HEADING_PATTERN,
    TOTAL_HEADING_PATTERN,
    ColumnTable,
    InputColumn,
    apply_header_roles,
    are_mostly_words,
    describe_column_roles,
    format_header_option,
    is_index_sequence,
    is_number_cell,
    parse_heading,
    read_columns,
)
from topokit.text.files import MISSING_VALUE_WORDS, read_number

INDEX_HEADING_PATTERN = re.compile(r"(?i)|unnamed: \d+|([a-z]+[\W_])?(c?id|idx|index)")  # pandas writes the first two
SIZE_HEADING_PATTERN = re.compile(
    r"(?i)((total|local|train|test|val|data(set)?|sample|client|node|n|num|number|of)[\W_]?){0,4}"
    r"(total|size|amount|samples|examples|images|instances|len)"
    r"|(n|num|number)[\W_]?(of[\W_])?(train|test|val|data|classes|labels)"
)
COUNT_HEADINGS = {"n", "num", "number", "count"}  # these may name a size or a class
NUMBERED_HEADING_PATTERN = re.compile(r"(\D*)[0-9]+(\.0)?")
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
    return parse_heading(heading, LABEL_COUNT_ROLES).role


def is_total_heading(heading: str) -> bool:
    """Return whether a heading names a total or a size, and so neither a class nor a node.

    Examples
    --------
    >>> [is_total_heading(heading) for heading in ("Total", "num_samples", "train size", "train", "class_total")]
    [True, True, True, False, False]
    """
    return bool(TOTAL_HEADING_PATTERN.fullmatch(heading) or SIZE_HEADING_PATTERN.fullmatch(heading))


def find_unclear_classes(headings: Sequence[str]) -> list[str]:
    """Return the headings that may not name a class: words such as "All", and any other word beside numbered classes.

    Examples
    --------
    >>> find_unclear_classes(["class_0", "class_1", "seed", "class_other"]), find_unclear_classes(["cat", "dog", "n"])
    (['seed'], ['n'])
    """
    stems = [match[1] if (match := NUMBERED_HEADING_PATTERN.fullmatch(heading)) else None for heading in headings]
    common_stem, times = Counter(stems).most_common(1)[0] if stems else (None, 0)
    num_numbered = times if common_stem is not None else 0
    are_numbered = num_numbered > 1 and 2 * num_numbered >= len(headings)
    unclear = []
    for heading, stem in zip(headings, stems, strict=True):
        is_summary = bool(SUMMARY_HEADING_PATTERN.fullmatch(heading)) or heading.lower() in COUNT_HEADINGS
        is_odd = are_numbered and stem != common_stem and not heading.lower().startswith(("class", "label"))
        if is_summary or is_odd:
            unclear.append(heading)
    return unclear


def counts_from_table(table: Table, lines: Sequence[str] = (), roles: str | None = None) -> RawLabelCounts:
    """Read the label counts in a table. `lines` are the lines of its file, and `roles` is ``--header``."""
    rows = [(line, [cell.replace("\n", " ") for cell in cells]) for line, cells in table.rows]
    data = read_columns(table._replace(rows=rows), _is_header, of_numbers=True)
    if data.rows and data.headings[-1:] == data.rows[-1][1][:1] == ["All"]:  # the margins of a pandas table
        rows = [(line, ["Total" if cell == "All" else cell for cell in cells]) for line, cells in rows]
        data = read_columns(table._replace(rows=rows), _is_header, of_numbers=True)
    if not any(is_number_cell(cell) for _, cells in data.rows for cell in cells):
        raise InputError("the file has no row of counts; expected one row per node and one column per class")
    if lines:
        _require_full_rows(data.rows, len(data.headings), lines, table.separator)
    notes = list(data.notes)
    given_roles = roles or long_format_roles(data.headings)
    if given_roles:
        columns = apply_header_roles(data.columns, given_roles, LABEL_COUNT_ROLES)
        notes.append(describe_column_roles(columns))
    else:
        columns = _assign_wide_format_roles(data)
        left_out = [column.heading for column in columns if column.role == IGNORED_ROLE]
        notes += [f"the column {heading} was left out" for heading in left_out]
    raw = _counts_from_columns(columns, [line for line, _ in data.rows], data.headings, is_file=bool(lines))
    return raw._replace(notes=notes)


def _is_header(rows: list[Row], k: int) -> bool:
    """Return whether a row begins with a heading such as ``node``, or numbers the classes as pandas does."""
    corner, *others = rows[k][1]
    below = [cells for _, cells in rows[k + 1 : k + 1 + LABEL_COUNT_NODES_LIMIT.most]]
    if not others or not below or not any(map(is_number_cell, below[0])):  # a title may begin with any word
        return False
    if _role_of_heading(corner) in ("node", "label"):
        return True
    if k and len(rows[k - 1][1]) == len(rows[k][1]):  # below a header, 0, 1, 2 are a node's counts
        return False
    if is_number_cell(corner):
        return len(others) > 1 and read_number(corner) == 0 and is_index_sequence([corner, *others])
    numbers = [cell for cell in others if is_number_cell(cell)]
    if len(numbers) < 2 or not is_index_sequence(numbers):
        return not corner and are_mostly_words([cells[0] for cells in below])
    # As in a cross table, the corner is empty, or is a word above numbers.
    return not corner or not are_mostly_words([cells[0] for cells in below])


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


def _assign_wide_format_roles(data: ColumnTable) -> list[InputColumn]:
    """Give roles to the columns of a table with one row per node, or per class if its first heading is the label."""
    headings = data.headings
    is_transposed = bool(headings) and _role_of_heading(headings[0]) == "label"
    row_limit, column_limit = LABEL_COUNT_NODES_LIMIT, LABEL_COUNT_CLASSES_LIMIT
    if is_transposed:
        row_limit, column_limit = column_limit, row_limit
    row_limit.check(len(data.rows))
    column_limit.check(len(data.columns) - 2)  # without a name and a total
    if any(heading.casefold() in ("label", "class") for heading in headings[1:]):
        raise InputError(
            f"the labels are in one column, but no column is known to hold their counts; {PER_SAMPLE_ROWS_ADVICE}; "
            "otherwise, name the roles node, label and count with --header"
        )
    roles = ["count"] * len(data.columns)
    for k, heading in enumerate(headings):
        if is_total_heading(heading) or INDEX_HEADING_PATTERN.fullmatch(heading):
            roles[k] = IGNORED_ROLE
    name_column = 0 if is_transposed else _find_name_column(data)
    if name_column is not None:
        roles[name_column] = "label" if is_transposed else "node"
    columns = [column._replace(role=role) for column, role in zip(data.columns, roles, strict=True)]
    _require_clear_count_columns(columns, data, are_classes=not is_transposed)
    return columns


def _find_name_column(data: ColumnTable) -> int | None:
    """Return the column with a heading such as ``node`` or ``id``, or else the first one that has names."""
    headings = data.headings
    for pattern in (HEADING_PATTERNS["node"], INDEX_HEADING_PATTERN):
        for k, heading in enumerate(headings):
            if pattern.fullmatch(heading):
                return k
    is_cross_table = len(headings) > 2 and not is_number_cell(headings[0]) and is_index_sequence(headings[1:3])
    if is_cross_table and not is_total_heading(headings[0]):
        return 0
    for k, column in enumerate(data.columns):
        # Words that are the same in all rows are a setting of the experiment, such as its topology.
        if are_mostly_words(column.cells) and len(set(column.cells)) > 1:
            return k
    return None


def _require_clear_count_columns(columns: list[InputColumn], data: ColumnTable, *, are_classes: bool) -> None:
    """Refuse the columns and rows that may hold something else than counts, and offer both readings."""
    roles = [column.role for column in columns]
    counts = [column for column in columns if column.role == "count"]
    option = format_header_option(roles)
    if "node" not in roles and are_classes and len(data.rows) > 2 and is_index_sequence(columns[0].cells):
        raise InputError(
            f"the first column may number the nodes; if so, pass {format_header_option(['node', *roles[1:]])}, and if "
            f"it is a class, pass {option}"
        )
    names = next((column.cells for column in columns if column.role in ("node", "label")), [""])
    if SUMMARY_HEADING_PATTERN.fullmatch(names[-1]):
        raise InputError(
            f"line {data.rows[-1][0]}: {names[-1]} may be a total; remove it, or to keep it, pass {option}"
        )
    texts = [column.heading for column in counts if _has_only_words(column)]
    unclear = []
    if data.headings:
        unclear = find_unclear_classes([column.heading for column in counts if column.heading not in texts])
    if not (unclear or texts):
        return
    ignoring = format_header_option(
        [IGNORED_ROLE if each.heading in unclear + texts else each.role for each in columns]
    )
    if texts:
        ignored = join_with_and([repr(heading) for heading in (*texts, *unclear)], most=4)
        raise InputError(f"{texts[0]!r} holds text; to ignore {ignored}, pass {ignoring}")
    raise InputError(
        f"{join_with_and(map(repr, unclear), most=4)} may not be a {'class' if are_classes else 'node'}; to ignore it, "
        f"pass {ignoring}, and to keep it, pass {option}"
    )


def _has_only_words(column: InputColumn) -> bool:
    words = {cell.casefold() for cell in column.cells} - {"", *MISSING_VALUE_WORDS}
    return bool(words) and not any(map(is_number_cell, words))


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
        if is_total_heading(label):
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
