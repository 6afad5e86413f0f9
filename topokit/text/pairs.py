"""The rules that all tables of pairs share: which columns hold the nodes, and which rows are links.

Edge lists, links files and tables of loss rates are such tables.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from topokit.errors import InputError, prefixing_errors
from topokit.text.cells import Row
from topokit.text.columns import (
    EDGE_ROLES,
    IGNORED_ROLE,
    LINK_ROLES,
    MEASUREMENT_ROLES,
    NO_LINK_WORDS,
    ColumnTable,
    InputColumn,
    assign_roles_by_heading,
    is_index_sequence,
    is_number_cell,
    parse_heading,
    parse_on_off,
    possible_role,
)
from topokit.text.words import heading_words

ENDPOINT_ROLES = ("source", "target")
# These name the source and the target only together.
ENDPOINT_HEADING_PAIRS = [("host", "peer"), ("node1", "node2"), ("u", "v"), ("i", "j")]
UNAMBIGUOUS_SOURCE_HEADINGS = {"source", "from", "src"}  # any other heading may also be the name of a node
UNNAMED_INDEX_HEADINGS = ("", "column 1", "unnamed: 0")  # pandas and R write their row numbers below an empty heading
# The signs in lines such as "a -> b".
FORWARD_SIGNS = {"->", "-->", "=>", "\N{RIGHTWARDS ARROW}"}
BACKWARD_SIGNS = {"<-", "<--", "\N{LEFTWARDS ARROW}"}
TWO_WAY_SIGNS = {"-", "--", "<->", "<-->", "<=>", "\N{LEFT RIGHT ARROW}", "\N{EN DASH}", "\N{EM DASH}"}
LINK_SIGNS = FORWARD_SIGNS | BACKWARD_SIGNS | TWO_WAY_SIGNS
# Below a heading with one of these words, 0 or "no" may mean that there is no link.
LINK_STATE_WORDS = {"connected", "reachable", "success", "ok", "alive", "active", "up", "online", "enabled", "exists"}
LINK_STATE_WORDS |= {"available", "working", "state", "status"}


def is_edge_header(rows: list[Row], k: int) -> bool:
    """Return whether row k has known headings for the two columns of nodes, or is the default header of pandas."""
    _, cells = rows[k]
    if numbers_the_columns(rows, k):
        return True
    names = {cells[position] for position in find_named_endpoints(assign_roles_by_heading(cells, EDGE_ROLES))}
    if not names:
        return False
    if UNAMBIGUOUS_SOURCE_HEADINGS & {name.lower() for name in names}:
        return True
    # Names of nodes would occur in other rows too.
    return sum(not names.isdisjoint(row) for _, row in rows) == 1


def numbers_the_columns(rows: list[Row], k: int) -> bool:
    """Return whether row k is ",0,1" above numbered rows, or "0,1" above nodes that are no numbers."""
    _, cells = rows[k]
    below = rows[k + 1 :]
    if list(cells[:3]) == ["", "0", "1"]:
        return is_index_sequence(cells[1:]) and all(row[0].isdecimal() for _, row in below)
    if list(cells[:2]) == ["0", "1"] and is_index_sequence(cells) and below and k == 0:
        return not any(is_number_cell(cell) for _, row in below for cell in row[:2])
    return False


def has_named_columns(data: ColumnTable) -> bool:
    """Return whether a table has a header that does more than number its columns."""
    return not is_index_sequence(list(filter(None, data.headings)))


def find_named_endpoints(columns: Sequence[InputColumn]) -> list[int]:
    """Return the places of the source and the target, or nothing if their headings do not name them."""
    roles = [column.role for column in columns]
    names = [column.heading.lower() for column in columns]
    pairs = [[*map(names.index, pair)] for pair in ENDPOINT_HEADING_PAIRS if set(pair) <= set(names)]
    if not set(ENDPOINT_ROLES) <= set(roles):
        return pairs[0] if pairs else []
    if pairs and "from" in names:  # from and to may also be times
        return []
    return [roles.index(role) for role in ENDPOINT_ROLES]


def with_endpoint_roles(columns: Sequence[InputColumn]) -> list[InputColumn]:
    """Mark the source and the target: the columns with such headings, or else the first two unknown ones.

    Return nothing if there are no such columns, or if a further unknown column may hold the nodes.

    Examples
    --------
    >>> columns = assign_roles_by_heading(["", "parent", "child", "weight"], EDGE_ROLES)
    >>> [column.role for column in with_endpoint_roles(columns)]
    ['-', 'source', 'target', 'weight']
    """
    result = [column._replace(role=IGNORED_ROLE) if column.role in ENDPOINT_ROLES else column for column in columns]
    positions = find_named_endpoints(columns) or _find_unnamed_endpoints(result)
    if not positions:
        return []
    for position, role in zip(positions, ENDPOINT_ROLES, strict=True):
        result[position] = result[position]._replace(role=role)
    return result


def _find_unnamed_endpoints(columns: Sequence[InputColumn]) -> list[int]:
    positions = [k for k, column in enumerate(columns) if _is_unknown(column)]
    if len(positions) > 2 and columns[0].heading.lower() in UNNAMED_INDEX_HEADINGS:
        positions.remove(0)
    if len(positions) < 2 or positions[1] != positions[0] + 1:  # in s,t,w, the t is no time
        return []
    if len(positions) > 2 and not _only_first_two_share_names([columns[k] for k in positions]):
        return []
    first, second = positions[:2]
    if _endpoint_roles_in(columns[first]) == {"target"} and _endpoint_roles_in(columns[second]) == {"source"}:
        return [second, first]  # as in to_city,from_city
    return [first, second]


def _is_unknown(column: InputColumn) -> bool:
    """Return whether a heading has no role in any table of pairs, so that all readers find the same nodes."""
    if possible_role(column.heading) in MEASUREMENT_ROLES:
        return False
    role = parse_heading(column.heading, (*EDGE_ROLES, *LINK_ROLES)).role
    return column.role == IGNORED_ROLE and role in (IGNORED_ROLE, *ENDPOINT_ROLES)


def _endpoint_roles_in(column: InputColumn) -> set[str]:
    return {parse_heading(word, ENDPOINT_ROLES).role for word in heading_words(column.heading)} - {IGNORED_ROLE}


def _only_first_two_share_names(columns: Sequence[InputColumn]) -> bool:
    """Return whether the first two columns have a name in common, and no other column has any of their names."""
    first, second, *others = (set(column.cells) - {""} for column in columns)
    return not first.isdisjoint(second) and all(other.isdisjoint(first | second) for other in others)


def assign_roles_by_position(data: ColumnTable, roles: Sequence[str]) -> list[InputColumn]:
    """Give the `roles` in order to the columns of a table without named columns. Surplus columns get none.

    Row numbers below an empty heading, and the signs in lines such as "a -> b", are passed over.
    """
    positions = list(range(len(data.columns)))
    if data.headings[:1] == [""]:
        positions.remove(0)
    signs = link_signs(data.columns)
    if signs:
        positions.remove(1)
    if signs and signs <= BACKWARD_SIGNS:
        positions[:2] = reversed(positions[:2])
    role_at = dict(zip(positions, roles, strict=False))
    return [column._replace(role=role_at.get(k, IGNORED_ROLE)) for k, column in enumerate(data.columns)]


def count_data_columns(data: ColumnTable) -> int:
    """Count the columns to which `assign_roles_by_position` can give a role."""
    columns = assign_roles_by_position(data, ["any"] * len(data.columns))
    return sum(column.role != IGNORED_ROLE for column in columns)


def link_signs(columns: Sequence[InputColumn]) -> set[str]:
    """Return the signs between the nodes, if all lines are such as "a -> b". They must mean the same."""
    signs = set(columns[1].cells) if len(columns) > 2 else set()
    if not signs <= LINK_SIGNS:
        return set()
    if not any(signs <= kind for kind in (FORWARD_SIGNS, BACKWARD_SIGNS, TWO_WAY_SIGNS)):
        raise InputError(
            f"the lines have different signs between the nodes ({' '.join(sorted(signs))}); write -> in all of them, "
            "with one line for each direction of a two-way link"
        )
    return signs


def read_link_state(heading: str, cell: str) -> bool:
    """Return whether a cell of the column ``connected`` says that the link exists."""
    exists = parse_on_off(cell)
    if exists is None:
        raise InputError(f"{heading} is {cell[:40]!r}; expected up or down, true or false, 1 or 0")
    return exists


def read_link_states(column: InputColumn, rows: Sequence[Row]) -> list[bool]:
    """Return for each row whether a column says that its link exists."""
    exists: dict[str, bool] = {}
    for (line, _), cell in zip(rows, column.cells, strict=True):
        if cell not in exists:
            with prefixing_errors(f"line {line}"):
                exists[cell] = read_link_state(column.heading, cell)
    return [exists[cell] for cell in column.cells]


def is_marked_absent(attributes: Mapping[Any, Any]) -> bool:
    """Return whether the attribute ``connected`` of a graph's edge says that the link does not exist."""
    return "connected" in attributes and parse_on_off(str(attributes["connected"])) is False


def may_mean_no_link(heading: str, cell: str) -> bool:
    """Return whether a cell beside a measurement may say that the link does not exist, although it has no role.

    Examples
    --------
    >>> may_mean_no_link("remark", "down"), may_mean_no_link("is_alive", "0"), may_mean_no_link("retries", "0")
    (True, True, False)
    """
    if cell.lower() in NO_LINK_WORDS:
        return True
    words = heading_words(heading)
    is_state = bool(words) and words[-1] in LINK_STATE_WORDS
    return is_state and bool(cell) and parse_on_off(cell) is False
