"""Ask for ``--header`` if a column without a known role could change the graph. No role is ever guessed."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from topokit.errors import GraphError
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
)
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.times import detect_time_format

INDEX_HEADINGS = ("column 1", "unnamed: 0", "id", "index")  # pandas writes the first two
START_HEADING_PATTERN = re.compile("(?i)start|begin|onset")
ALL_PAIRS_REASON = "may say which links exist, because all pairs of nodes are listed"


class Doubt(NamedTuple):
    """Why a column needs a role in ``--header``, and the role that it may have."""

    reason: str
    role: str


def require_roles_for_deciding_columns(table: EdgeTable, options: ReadOptions) -> None:
    """Refuse to pass over a column that may say which links exist, when, or how reliably."""
    for column in table.columns:
        doubt = None
        if column.role == "weight":
            doubt = _doubt_about_weights(table, column)
        elif column.role == IGNORED_ROLE:
            doubt = _doubt_about_times(table, column, options) or _doubt_about_links(table, column, options)
        if doubt is None:
            continue
        if doubt.role == "delivery":
            _refuse_several_columns_of_shares(table)
        raise column_error(table.columns, column, doubt.reason, doubt.role)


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


def _doubt_about_times(table: EdgeTable, column: InputColumn, options: ReadOptions) -> Doubt | None:
    if parse_heading(column.heading, (*TIME_ROLES, "id", *MEASUREMENT_ROLES)).role != IGNORED_ROLE:
        return None
    time_format = detect_time_format(column.cells[0])
    start = table.columns_by_role.get("time")
    has_only_start = start is not None and table.columns_by_role.keys().isdisjoint({"end", "duration", "state"})
    if time_format and start and has_only_start and START_HEADING_PATTERN.search(start.heading):
        return Doubt("may say when the links end", "end")
    if time_format in ("date", "time of day") and (table.time_columns or not options.is_graph):
        return Doubt("may say when the links exist", "date" if start else "time")
    return None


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
    elif not other_roles.isdisjoint(RATE_ROLES):
        advice = f"pass {ignoring}; a pair with several rows then gets the mean of its rates"
    elif role and role not in other_roles:
        advice = f"pass {format_header_with_role(columns, column, role)} to use it as {role}, or {ignoring}"
        if role in ("connected", "delivery"):
            advice += "; a share of the messages has the role delivery if they arrive, and loss if they are lost"
    else:
        advice = f"pass {ignoring}, or give it another role"
    return GraphError(f"{column.heading!r} {reason}; {advice}")
