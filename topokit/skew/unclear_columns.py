"""Refuse the columns of label counts that may hold something else, and offer each way to read the table.

Values never give a column its role, but they can make it unclear.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from itertools import combinations

import numpy as np

from topokit.errors import InputError, join_with_and
from topokit.matrix import FloatArray
from topokit.text.columns import (
    GROUPED_DIGITS_PATTERN,
    IGNORED_ROLE,
    LABEL_COUNT_ROLES,
    SUMMARY_HEADING_PATTERN,
    ColumnTable,
    InputColumn,
    format_header_option,
    is_index_sequence,
    is_number_cell,
    parse_heading,
)
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.words import COUNTING_WORDS, SIZE_WORDS, TOTAL_WORDS, heading_words, is_total_heading

NUMBERED_HEADING_PATTERN = re.compile(r"(\D*?)-?[0-9]+(\.0)?")
CODE_PATTERN = re.compile(r"[A-Z]{1,3}")  # as in the sleep stages W, N1, N2, N3 and REM
MIN_ROWS_FOR_SUMS = 5  # in fewer rows, a class may be the sum of the others by chance
MAX_LONG_TABLE_COLUMNS = 8


def says_class(heading: str) -> bool:
    """Return whether a heading such as ``class_total`` says that it names a class."""
    return heading.lower().startswith(("class", "label"))


def find_unclear_classes(headings: Sequence[str]) -> list[str]:
    """Return the headings that may not name a class.

    These are words such as "All", a word for sizes that most classes lack, and any other word beside numbered classes.

    Examples
    --------
    >>> find_unclear_classes(["class_0", "class_1", "seed", "class_other"]), find_unclear_classes(["cat", "dog", "n"])
    (['seed'], ['n'])
    >>> find_unclear_classes(["ill", "well", "patient_count"]), find_unclear_classes(["Y", "N"])
    (['patient_count'], [])
    """
    odd = _find_odd_among_numbered(headings)
    word_lists = list(map(heading_words, headings))
    times = Counter(word for words in word_lists for word in set(words))
    num_letters = sum(len(heading) == 1 and heading.isalpha() for heading in headings)
    unclear = []
    for heading, words in zip(headings, word_lists, strict=True):
        size_words = (TOTAL_WORDS | SIZE_WORDS | COUNTING_WORDS).intersection(words)
        if all(len(word) == 1 for word in words) and (num_letters > 1 or len(words) > 1):  # as in Y and N, or N/A
            size_words = set()
        may_be_size = any(2 * times[word] <= len(headings) for word in size_words)
        if not says_class(heading) and (may_be_size or heading in odd or SUMMARY_HEADING_PATTERN.fullmatch(heading)):
            unclear.append(heading)
    return unclear


def _find_odd_among_numbered(headings: Sequence[str]) -> set[str]:
    """Return the other headings, if at least half are one word with a number."""
    stems = [match[1] if (match := NUMBERED_HEADING_PATTERN.fullmatch(heading)) else None for heading in headings]
    numbered = Counter(stem for stem in stems if stem is not None)
    if not numbered:
        return set()
    common_stem, times = numbered.most_common(1)[0]
    if times < 2 or 2 * times < len(headings):
        return set()
    odd = {heading for heading, stem in zip(headings, stems, strict=True) if stem != common_stem}
    if CODE_PATTERN.fullmatch(common_stem):
        return {heading for heading in odd if not CODE_PATTERN.fullmatch(heading)}
    return odd


def find_sum_of_others(counts: FloatArray) -> int | None:
    """Return the column that is the sum of the others in every row, if at least two of these have samples.

    Examples
    --------
    >>> find_sum_of_others(np.array([[1.0, 3, 2], [4, 4, 0]])), find_sum_of_others(np.array([[5.0, 5], [7, 7]]))
    (1, None)
    """
    if np.count_nonzero(counts.any(axis=0)) < 3:
        return None
    is_sum = np.isclose(2 * counts, counts.sum(axis=1, keepdims=True), rtol=1e-9, atol=0).all(axis=0)
    return int(is_sum.argmax()) if is_sum.any() else None


def _find_column_beside_shares(counts: FloatArray) -> int | None:
    """Return the one column without which every row sums to 100, or to 1, up to the rounding of its shares."""
    num_shares = counts.shape[1] - 1
    if num_shares < 2:
        return None
    sums = counts.sum(axis=1, keepdims=True)
    is_whole = (counts % 1 == 0).all(axis=0)
    are_others_whole = is_whole.sum() - is_whole == num_shares
    # Each percentage is off by less than half of its last digit, and the errors mostly cancel.
    percent_error = np.minimum(np.where(are_others_whole, 0.49, 0.051) * num_shares, 3)
    # Fractions are not all whole, so a class with a single sample is not taken for them.
    fraction_error = np.where(are_others_whole, -1, min(0.0051 * num_shares, 0.03))
    for whole, error in ((100, percent_error), (1, fraction_error)):
        completes_sums = (abs(sums - whole) <= error).all(axis=0)
        is_extra = (abs(sums - counts - whole) <= error).all(axis=0) & ~completes_sums
        if is_extra.sum() == 1:  # equal classes could each be left out
            return int(is_extra.argmax())
    return None


def _doubts_from_values(columns: Sequence[InputColumn], positions: Sequence[int]) -> dict[int, str]:
    """Return the place of a column among `positions` whose values look like totals, with the reason."""
    if len(positions) < 3:
        return {}
    values = {cell: _count_in_cell(cell) for k in positions for cell in set(columns[k].cells)}
    counts = np.array([[values[cell] for cell in columns[k].cells] for k in positions]).T
    has_enough_rows = len(counts) >= MIN_ROWS_FOR_SUMS
    total = find_sum_of_others(counts)
    # The letter n is a class beside other letters, but it is also the usual heading of a size.
    if total is not None and (has_enough_rows or columns[positions[total]].heading.lower() == "n"):
        return {positions[total]: "is the sum of the other columns in every row"}
    extra = _find_column_beside_shares(counts) if has_enough_rows else None
    if extra is not None:
        return {positions[extra]: "stands beside shares that are complete without it"}
    return {}


def _count_in_cell(cell: str) -> float:
    """Return the number in a cell, or NaN. The reader of the counts reports cells that have none."""
    number = read_number(cell.removesuffix("%").strip() or "0")
    if number is None and GROUPED_DIGITS_PATTERN.fullmatch(cell):
        return float(re.sub(r"\D", "", cell))
    return np.nan if number is None else float(number)


def is_word_cell(cell: str) -> bool:
    """Return whether a cell begins with a letter, and is no missing value such as "NA"."""
    return cell[:1].isalpha() and cell.lower() not in MISSING_VALUE_WORDS


def _has_only_words(column: InputColumn) -> bool:
    words = {cell.casefold() for cell in column.cells} - {"", *MISSING_VALUE_WORDS}
    return bool(words) and not any(map(is_number_cell, words))


def _find_doubts(columns: Sequence[InputColumn], positions: Sequence[int], *, has_header: bool) -> dict[int, str]:
    """Return the places of the unclear columns among `positions`, each with its reason if the heading is none."""
    doubts = {k: "holds text" for k in positions if _has_only_words(columns[k])}
    numeric = [k for k in positions if k not in doubts]
    if has_header:
        unclear = set(find_unclear_classes([columns[k].heading for k in numeric]))
        doubts |= {k: "" for k in numeric if columns[k].heading in unclear}
    by_values = _doubts_from_values(columns, [k for k in numeric if k not in doubts])
    return doubts | {k: reason for k, reason in by_values.items() if not says_class(columns[k].heading)}


def require_clear_count_columns(columns: Sequence[InputColumn], data: ColumnTable, *, are_classes: bool) -> None:
    """Refuse the columns and rows that may hold something else than counts, and offer both readings.

    With ``--header``, nothing is asked again, so one error must name all unclear columns.
    """
    roles = [column.role for column in columns]
    names = _row_names(columns)
    may_number_nodes = not names and len(data.rows) > 2 and is_index_sequence(columns[0].cells)
    start = 1 if may_number_nodes else 0
    positions = [k for k in range(start, len(roles)) if roles[k] == "count"]
    doubts = _find_doubts(columns, positions, has_header=bool(data.headings))
    if len(set(names)) < len(names):
        refuse_long_table(data)
        if len(positions) - len(doubts) > 1:
            return  # no --header would help, and the repeated name is reported later
    elif doubts and _may_be_long_table(data, len(positions)):
        refuse_long_table(data)
    ignoring = [IGNORED_ROLE if k in doubts else role for k, role in enumerate(roles)]
    reasons = _describe_doubts(columns, doubts, "class" if are_classes else "node")
    further = f"; also, {reasons}, so write count for its - if it has counts" if doubts else ""
    if _may_begin_with_class_numbers(data, names):
        line, (corner, *_) = data.rows[0]
        raise InputError(
            f"line {line} may number the classes; if so, write node in place of {corner!r}, and if it has the counts "
            f"of a node, pass {format_header_option(['node', *ignoring[1:]])}{further}"
        )
    if may_number_nodes:
        raise InputError(
            f"the first column may number the nodes; if so, pass {format_header_option(['node', *ignoring[1:]])}, and "
            f"if it is a class, pass {format_header_option(ignoring)}{further}"
        )
    if names and SUMMARY_HEADING_PATTERN.fullmatch(names[-1]):
        raise InputError(
            f"line {data.rows[-1][0]}: {names[-1]} may be a total; remove it, or to keep it, pass "
            f"{format_header_option(ignoring)}{further}"
        )
    if doubts:
        raise InputError(f"{reasons}; {_offer_both_readings(roles, ignoring, doubts)}")


def _row_names(columns: Sequence[InputColumn]) -> Sequence[str]:
    """Return the cells of the column that names the nodes or the labels, or nothing if there is none."""
    return next((column.cells for column in columns if column.role in ("node", "label")), ())


def _describe_doubts(columns: Sequence[InputColumn], doubts: dict[int, str], what: str) -> str:
    by_heading = [repr(columns[k].heading) for k, reason in doubts.items() if not reason]
    parts = [f"{columns[k].heading!r} {reason}" for k, reason in doubts.items() if reason]
    if by_heading:
        parts.append(f"{join_with_and(by_heading, most=4)} may not be a {what}")
    return join_with_and(parts, most=4)


def _offer_both_readings(roles: list[str], ignoring: list[str], doubts: dict[int, str]) -> str:
    keeping = [IGNORED_ROLE if doubts.get(k) == "holds text" else role for k, role in enumerate(roles)]
    them = "it" if len(doubts) == 1 else "them"
    options = []
    if ignoring.count("count") > 1:
        options.append(f"to ignore {them}, pass {format_header_option(ignoring)}")
    if keeping != ignoring and keeping.count("count") > 1:
        options.append(f"to keep the counts, pass {format_header_option(keeping)}")
    return ", and ".join(options) or "expected one row per node, and at least 2 columns of counts"


def _may_begin_with_class_numbers(data: ColumnTable, names: Sequence[str]) -> bool:
    """Return whether a first row such as "alice,0,1" could be the header of a cross table as well as a node."""
    _, (corner, *cells) = data.rows[0]
    cells = list(filter(is_number_cell, cells))  # a header may go on with a heading such as "region"
    if data.headings or len(data.rows) < 3 or len(cells) < 2:
        return False
    if not names:  # above numbered nodes, any labels may follow a word
        labels = list(map(_count_in_cell, cells))
        are_labels = all(label % 1 == 0 for label in labels) and len(set(labels)) == len(labels)
        return are_labels and is_word_cell(corner) and all(map(is_number_cell, data.columns[0].cells[1:]))
    if not is_index_sequence(cells):
        return False
    if read_number(cells[0]) == 1:
        return True
    return _has_counts_above_1(data) and not _is_named_like_another(corner, names[1:])


def _has_counts_above_1(data: ColumnTable) -> bool:
    """Return whether a row has more than shares, among which 0 and 1 are those of a node."""
    return any(_count_in_cell(cell) > 1 for _, cells in data.rows for cell in cells[1:])


def _is_named_like_another(name: str, others: Sequence[str]) -> bool:
    """Return whether a name differs from another only in its digits, or both are single characters."""
    stem = re.sub("[0-9]", "", name)
    if stem == name:  # "clinic" may be the heading above clinic1 and clinic2
        return len(name) == 1 and any(len(other) == 1 for other in others)
    return any(re.sub("[0-9]", "", other) == stem for other in others)


def _may_be_long_table(data: ColumnTable, num_count_columns: int) -> bool:
    """Return whether the two columns before the last have text, or all combinations of their values."""
    if not num_count_columns <= len(LABEL_COUNT_ROLES) <= len(data.columns):
        return False
    first, second = data.columns[-3:-1]
    is_grid = len(set(first.cells)) * len(set(second.cells)) == len(data.rows)
    return is_grid or _has_only_words(first) or _has_only_words(second)


def refuse_long_table(data: ColumnTable) -> None:
    """Say how to read a table that has one row per node and class, but lacks the headings for that."""
    if len(data.columns) > MAX_LONG_TABLE_COLUMNS:
        return
    distinct = [len(set(column.cells)) for column in data.columns]
    repeating = [k for k, size in enumerate(distinct) if 1 < size < len(data.rows)]
    for node, label in combinations(repeating, 2):
        pairs = set(zip(data.columns[node].cells, data.columns[label].cells, strict=True))
        numeric = [k for k in range(label + 1, len(data.columns)) if all(map(is_number_cell, data.columns[k].cells))]
        has_several_rows_per_node = 3 * distinct[node] < 2 * len(data.rows)  # one repeated name is a mistake
        if len(pairs) == len(data.rows) and numeric and has_several_rows_per_node:
            raise _long_table_error(data.columns, node, label, numeric)


def _long_table_error(columns: Sequence[InputColumn], node: int, label: int, numeric: Sequence[int]) -> InputError:
    role_of = [parse_heading(column.heading, LABEL_COUNT_ROLES).role for column in columns]
    if role_of[node] == "label" or role_of[label] == "node":
        node, label = label, node
    named_counts = [k for k in numeric if role_of[k] == "count" or is_total_heading(columns[k].heading)]
    count = (named_counts or numeric)[0]
    roles = [IGNORED_ROLE] * len(columns)
    roles[node], roles[label], roles[count] = LABEL_COUNT_ROLES
    return InputError(
        f"the table may have one row per node and class; if {columns[node].heading!r} holds the nodes, "
        f"{columns[label].heading!r} the labels and {columns[count].heading!r} the counts, pass "
        f"{format_header_option(roles)}, and otherwise name the role of each column in --header"
    )
