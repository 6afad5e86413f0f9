"""Recognise totals, units and columns of text in a table of numbers, to name them as the cause of an error."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from topokit.errors import InputError
from topokit.text.files import MISSING_VALUE_WORDS, NAME_WITH_COMMAS_PATTERN, Row, read_number

TOTAL_LABEL_PATTERN = re.compile(
    r"(grand |row |col(umn)? )?(totals?|sums?|all|overall|mean|average|avg)([ _]samples)?\W*"
)
MEAN_LABEL_PATTERN = re.compile(r"(grand |row |col(umn)? )?(mean|average|avg)\W*")
UNIT_PATTERN = re.compile(
    r"[\[(][^\d]*[\])]|%|units?:?|samples|images|counts?|weights?|[mu\N{MICRO SIGN}]?s(ec)?|[kmgt]?(bit|b)(/s|ps)"
)
TIME_OF_DAY_PATTERN = re.compile(r"[0-9]{1,2}:[0-9]{2}")
TOTAL_TOLERANCE = 0.01  # the relative error of a total of rounded numbers


def is_total_label(cell: str) -> bool:
    """Return whether a cell is a word such as "Total" or "Average", which labels a summary of the other rows."""
    return bool(TOTAL_LABEL_PATTERN.fullmatch(cell.casefold()))


def is_mean_label(cell: str) -> bool:
    """Return whether a cell is a word such as "Average". It may label a summary, or name a class of ratings."""
    return bool(MEAN_LABEL_PATTERN.fullmatch(cell.casefold()))


def is_units_row(cells: Sequence[str]) -> bool:
    """Return whether a row has only units, apart from its first cell.

    Examples
    --------
    >>> is_units_row(["", "-", "Mbit/s", "[ms]"]), is_units_row(["oslo", "-", "-"]), is_units_row(["eu", "us"])
    (True, False, False)
    """
    if set(cells) == {"", "-"}:  # no column has a unit
        return True
    filled = [cell.casefold() for cell in cells[1:] if cell and cell.casefold() not in MISSING_VALUE_WORDS]
    if cells[0] and set(filled) <= {"s", "us"}:  # these are also the names of nodes
        return False
    return bool(filled) and all(map(UNIT_PATTERN.fullmatch, filled)) and read_number(cells[0]) is None


def diagnose_units_row(rows: Sequence[Row]) -> str | None:
    """Describe a row of units below a header, if there is one."""
    line = next((line for line, cells in rows[1:] if is_units_row(cells)), None)
    if not line:
        return None
    return f"line {line} is a row of units; remove it, or move the units into the header"


def diagnose_totals_row(rows: Sequence[Row]) -> str | None:
    """Describe a row that begins with a word such as "Total", unless other rows use that word as a node's name."""
    for line, cells in rows[1:]:
        name = cells[0] or next(filter(None, cells))
        if (
            name[0].isalpha()
            and is_total_label(name)
            and _count_rows_naming(name, rows) == 1
            and not _is_edge_row(cells, rows)
        ):
            return f"line {line} is a row of totals ({name}); remove it"
    return None


def _count_rows_naming(name: str, rows: Sequence[Row]) -> int:
    """Count the rows that have a name in one of their first two cells."""
    return sum(name in cells[:2] for _, cells in rows)


def _is_edge_row(cells: Sequence[str], rows: Sequence[Row]) -> bool:
    """Return whether the second cell of a row is a word that names a node in another row."""
    if len(cells) < 2 or not cells[1][:1].isalpha() or cells[1].casefold() in MISSING_VALUE_WORDS:
        return False
    return bool(cells[0]) and _count_rows_naming(cells[1], rows) > 1


def diagnose_neighbour_lists(rows: Sequence[Row]) -> str | None:
    """Describe a table in which each row begins with another node, and continues with nodes that begin other rows."""
    nodes = {cells[0] for _, cells in rows}
    are_nodes = all(len(nodes.intersection(cells)) == len(cells) for _, cells in rows)
    if are_nodes and len(nodes) == len(rows) > 3 and any(len(cells) > 2 for _, cells in rows):
        return "if each line lists a node and its neighbours, save it with spaces as .adjlist; otherwise, pass --header"
    return None


def diagnose_names_with_commas(rows: Sequence[Row]) -> str | None:
    """Describe rows that may be two names with commas. A header for their cells would then describe another graph.

    Examples
    --------
    >>> diagnose_names_with_commas([(1, ["rack1", "gpu0 rack2", "gpu1"])])[:58]
    "line 1 may be the two nodes 'rack1,gpu0' and 'rack2,gpu1';"
    """
    if len(rows) > 1 and len(rows[0][1]) == 1:  # a header without commas
        rows = rows[1:]
    pairs = [re.split(r"[\s;|]+", ",".join(cells))[:2] for _, cells in rows]
    have_commas = all(len(pair) == 2 and all(map(NAME_WITH_COMMAS_PATTERN.fullmatch, pair)) for pair in pairs)
    if not rows or not have_commas:
        return None
    if any(TIME_OF_DAY_PATTERN.match(target) for _, target in pairs):  # the space is within a date and time
        return None
    source, target = pairs[0]
    return (
        f"line {rows[0][0]} may be the two nodes {source!r} and {target!r}; if so, write each line as "
        f'"{source}","{target}"; otherwise, name the columns in a first line with commas, such as source,target'
    )


def diagnose_matrix_totals(matrix: Any) -> str | None:
    """Describe the totals of a square matrix whose last row and last column are the sums of the others."""
    matrix = np.asarray(matrix, dtype=np.float64)  # it may hold fractions
    # With two nodes, a row may equal the sum of the others by chance.
    if len(matrix) > 3 and _last_row_is_sum(matrix) and _last_row_is_sum(matrix.T):
        return "the last row and the last column are the totals of the others; remove them"
    return None


def diagnose_extra_row_or_column(rows: Sequence[Row]) -> str | None:
    """Describe a row or a column without which the numbers of a table would be a square matrix."""
    body = [(line, cells) for line, cells in rows if any(read_number(cell) is not None for cell in cells)]
    width = max((len(cells) for _, cells in body), default=0)
    if len(body) < 3 or abs(width - len(body)) > 3:
        return None
    table = np.full((len(body), width), np.nan)
    for k, (_, cells) in enumerate(body):
        table[k, : len(cells)] = np.array(list(map(read_number, cells)), dtype=np.float64)
    is_text = np.isnan(table).all(axis=0)
    numbers = table[:, ~is_text]
    surplus = numbers.shape[1] - len(numbers)
    if surplus == 0 and is_text[1:].any():
        column = 1 + int(is_text[1:].argmax())
        example = next((cells[column] for _, cells in body if any(cells[column : column + 1])), "")
        return f"column {column + 1} holds text, such as {example[:40]!r}; remove it"
    if surplus == -1 and _last_row_is_sum(numbers):
        return f"line {body[-1][0]} is a row of totals; remove it"
    if surplus == 1 and _last_row_is_sum(numbers.T):
        return "the last column of numbers holds the totals of the rows; remove it"
    if surplus == 1 and (np.diff(numbers[:, 0]) == 1).all():
        return "the first column numbers the rows; remove it, or put the same numbers above the columns"
    return None


def _last_row_is_sum(numbers: Any) -> bool:
    """Return whether the last row is the sum of the other rows."""
    with np.errstate(over="ignore", invalid="ignore"):
        return bool(numbers[-1].any() and np.allclose(numbers[:-1].sum(axis=0), numbers[-1], rtol=TOTAL_TOLERANCE))


def raise_if_diagnosed(cause: str | None) -> None:
    """Raise `InputError` if a function of this module has found something."""
    if cause is not None:
        raise InputError(cause) from None


@contextmanager
def diagnose_input_errors(rows: Sequence[Row], *finders: Callable[[Sequence[Row]], str | None]) -> Iterator[None]:
    """If the block raises `InputError`, replace its message by the first cause that a finder sees in the rows."""
    try:
        yield
    except InputError:
        for find_cause in finders or (
            diagnose_units_row,
            diagnose_totals_row,
            diagnose_neighbour_lists,
            diagnose_names_with_commas,
            diagnose_extra_row_or_column,
        ):
            raise_if_diagnosed(find_cause(rows))
        raise
