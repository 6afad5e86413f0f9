"""Refuse a column of an edge list that has no role but could change the graph, and offer each way to read it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from topokit.errors import GraphError, join_with_and
from topokit.readers.edge_rows import TIME_ROLES, EdgeTable, ReadOptions
from topokit.text.columns import (
    IGNORED_ROLE,
    MEASUREMENT_ROLES,
    NO_LINK_WORDS,
    ON_OFF_WORDS,
    RATE_ROLES,
    InputColumn,
    format_header_with_role,
    is_number_cell,
    parse_heading,
    parse_on_off,
    possible_role,
)
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.times import detect_time_format
from topokit.text.words import heading_words

INDEX_HEADINGS = ("column 1", "unnamed: 0", "id", "index")  # pandas writes the first two
START_HEADING_PATTERN = re.compile("(?i)start|begin|onset")
ALL_PAIRS_REASON = "may say which links exist, because all pairs of nodes are listed"
ROUND_WORDS = {word + ending for word in ("round", "step", "iter", "iteration") for ending in ("", "s")}
# These words also name attributes of an edge, such as its "travel_time", whose numbers have no order.
CLOCK_WORDS = {"time", "timestamp", "epoch", "tick", "frame", "phase", "stage", "cycle", "slot", "matching"}


class Doubt(NamedTuple):
    """Why a column needs a role in ``--header``, and the role that it may have."""

    reason: str
    role: str


def require_roles_for_deciding_columns(table: EdgeTable, options: ReadOptions) -> None:
    """Refuse to pass over a column that may say which links exist, when, or how reliably."""
    doubts = {}
    for k, column in enumerate(table.columns):
        if column.is_named:
            continue
        doubt = None
        if column.role == "weight":
            doubt = _doubt_about_weights(table, column)
        elif column.role == IGNORED_ROLE:
            doubt = (
                _doubt_about_times(table, column, options)
                or _doubt_about_possible_weights(table, column, options)
                or _doubt_about_links(table, column, options)
            )
        if doubt is not None:
            doubts[k] = doubt
    if not doubts:
        return
    first, *others = doubts
    if doubts[first].role == "delivery":
        _refuse_several_columns_of_shares(table)
    error = column_error(table.columns, table.columns[first], *doubts[first])
    if not table.has_header and len(table.columns) == 3 and not any(map(parse_on_off, table.columns[2].cells)):
        error = GraphError(f"{error}; if columns 2 and 3 hold the nodes, pass --header=-,source,target")
    # With --header, nothing is asked again, so the other columns must be named now.
    further = [f"{table.columns[k].heading!r} {doubts[k].reason}" for k in others]
    if further:
        raise GraphError(f"{error}; also, {join_with_and(further, most=4)}, so replace its - if it has a role")
    raise error


def _refuse_several_columns_of_shares(table: EdgeTable) -> None:
    """Suggest no header for such a table, because one that names a single column would drop the other direction."""
    ignored = [column for column in table.columns if column.role == IGNORED_ROLE]
    headings = [repr(column.heading) for column in ignored if _has_only_shares(set(table.values(column)), column)]
    if len(headings) > 1:
        raise GraphError(
            f"{' and '.join(headings)} may hold delivery or loss rates; name the role of each column in --header: "
            "source and target for the nodes, delivery or loss (twice if each direction has a column), or - to ignore "
            "one"
        )


def _doubt_about_weights(table: EdgeTable, column: InputColumn) -> Doubt | None:
    values = table.values(column)
    if not table.has_header and not any(map(is_number_cell, values)):
        return Doubt(f"holds text, such as {column.cells[0][:40]!r}", "connected")
    if not table.has_header and table.varies_for_a_pair(column):
        return Doubt("has different values for the same pair of nodes", "time")
    if len(values) > 1 and not values.isdisjoint({"", "-1"}) and table.lists_all_pairs:
        return Doubt(ALL_PAIRS_REASON, "connected")
    return None


def _doubt_about_possible_weights(table: EdgeTable, column: InputColumn, options: ReadOptions) -> Doubt | None:
    """Doubt a column such as "trust_weight" if, as the weights, it could remove links or be a mixing matrix."""
    if possible_role(column.heading) != "weight" or "weight" in table.columns_by_role or options.keeps_attributes:
        return None
    values = table.values(column)
    numbers = set(map(read_number, values))
    has_loops = any(u == v for u, v in table.pairs)
    if None not in numbers and (0 in numbers or has_loops):
        return Doubt("may hold the weights", "weight")
    return None


def _doubt_about_times(table: EdgeTable, column: InputColumn, options: ReadOptions) -> Doubt | None:
    if parse_heading(column.heading, (*TIME_ROLES, "id", *MEASUREMENT_ROLES)).role != IGNORED_ROLE:
        return None
    if not table.time_columns and _may_hold_rounds(column):
        return Doubt("may number the rounds", "round" if options.round_length is None else "time")
    time_format = detect_time_format(column.cells[0])
    start = table.columns_by_role.get("time")
    has_only_start = start is not None and table.columns_by_role.keys().isdisjoint({"end", "duration", "state"})
    if time_format and start and has_only_start and START_HEADING_PATTERN.search(start.heading):
        return Doubt("may say when the links end", "end")
    if time_format in ("date", "time of day") and (table.time_columns or not options.is_graph):
        return Doubt("may say when the links exist", "date" if start else "time")
    return None


def _may_hold_rounds(column: InputColumn) -> bool:
    """Return whether a heading mentions rounds or times without naming them, and its cells could be rounds."""
    words = set(heading_words(column.heading))
    is_figure = not words.isdisjoint({"per", "trip", "n", "num", "total"}) and possible_role(column.heading) != "round"
    if words.isdisjoint(ROUND_WORDS | CLOCK_WORDS) or is_figure:
        return False
    numbers = [number for number in map(read_number, column.cells) if number is not None]
    if len(numbers) < len(column.cells) or len(set(numbers)) < 2 or any(number % 1 for number in numbers):
        return False
    return bool(words & ROUND_WORDS) or all(earlier <= later for earlier, later in pairwise(numbers))


def _doubt_about_links(table: EdgeTable, column: InputColumn, options: ReadOptions) -> Doubt | None:
    if column.heading.lower() in INDEX_HEADINGS:
        return None
    values = {cell.lower() for cell in table.values(column)}
    if _has_on_off_values(values):
        return Doubt("may say which links exist", "connected")
    if table.varies_for_a_pair(column):
        return Doubt("has different values for the same pair of nodes", "time")
    if table.rate_columns:
        return None
    if not (options.keeps_attributes or table.time_columns) and _has_only_shares(values, column):
        if possible_role(column.heading) == "weight":
            return Doubt("may hold the weights", "weight")
        return Doubt("may hold delivery or loss rates", "delivery")
    # A user who names a rule for the weights asks for a graph, and that rule may read the column.
    may_decide = not options.is_graph or False in map(parse_on_off, values)
    if may_decide and len(values) > 1 and table.lists_all_pairs:
        return Doubt(ALL_PAIRS_REASON, "connected")
    return None


def _has_on_off_values(values: set[str]) -> bool:
    """Return whether a column has a word such as "down", or only values such as 1 and 0, or yes and no."""
    if not values.isdisjoint(NO_LINK_WORDS):
        return True
    are_switches = all(cell in ON_OFF_WORDS or read_number(cell) in (0, 1) for cell in values)
    return are_switches and set(map(parse_on_off, values)) == {True, False}


def _has_only_shares(values: set[str], column: InputColumn) -> bool:
    """Return whether a column has percentages, or only numbers from 0 to 1, and its heading names no measurement."""
    if "%" in column.heading or any(cell.endswith("%") for cell in values):
        return True
    numbers = {read_number(cell) for cell in values - {"", *MISSING_VALUE_WORDS}}
    are_shares = all(number is not None and 0 <= number <= 1 for number in numbers) and not numbers <= {0, 1}
    return are_shares and parse_heading(column.heading, MEASUREMENT_ROLES).role == IGNORED_ROLE


def column_error(columns: Sequence[InputColumn], column: InputColumn, reason: str, role: str = "") -> GraphError:
    """Return the error that offers the values of ``--header`` that give a column this role, and that ignore it."""
    ignoring = f"{format_header_with_role(columns, column, IGNORED_ROLE)} to ignore it"
    other_roles = {each.role for each in columns if each is not column}
    if any(parse_heading(each.heading, MEASUREMENT_ROLES).role != IGNORED_ROLE for each in columns):
        advice = f"to use the bandwidths or latencies, pass the file with --links; for an edge list, pass {ignoring}"
    elif not other_roles.isdisjoint(RATE_ROLES) and not (role == "connected" and _can_have_role(columns, column, role)):
        advice = f"pass {ignoring}; a pair with several rows then gets the mean of its rates"
    elif _can_have_role(columns, column, role):
        advice = f"pass {format_header_with_role(columns, column, role)} to use it as {role}, or {ignoring}"
        if role in ("connected", "delivery"):
            advice += "; a share of the messages has the role delivery if they arrive, and loss if they are lost"
    else:
        advice = f"pass {ignoring}, or give it another role"
    return GraphError(f"{column.heading!r} {reason}; {advice}")


def _can_have_role(columns: Sequence[InputColumn], column: InputColumn, role: str) -> bool:
    """Return whether a column could be read in a role, so that the error may suggest it."""
    other_roles = {each.role for each in columns if each is not column}
    if not role or role in other_roles or (role in TIME_ROLES and "round" in other_roles):
        return False
    cells = set(column.cells)
    if role == "connected":
        return None not in map(parse_on_off, cells)
    return role not in TIME_ROLES or all(map(detect_time_format, cells))
