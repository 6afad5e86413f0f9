"""Give the columns of a table of edges their roles, or say which value of ``--header`` is needed.

A column without a known role needs ``--header`` if it could change the graph. No role is ever guessed.
Many formats put the counts of nodes and edges above the list; that line is no edge.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from topokit.errors import GraphError, count
from topokit.node_names import canonical_name, name_as_integer
from topokit.readers.edge_rows import TIME_ROLES, EdgeTable, ReadOptions, has_attribute_dict, require_known_edge_types
from topokit.readers.matrix_files import read_table_or_nested_list
from topokit.readers.rates import EVENT_COUNT_HEADINGS
from topokit.text.cells import Row, Table
from topokit.text.columns import (
    EDGE_ROLES,
    ENDPOINT_HEADING_PAIRS,
    IGNORED_ROLE,
    LINK_EVENT_WORDS,
    MEASUREMENT_ROLES,
    NO_LINK_WORDS,
    ON_OFF_WORDS,
    RATE_ROLES,
    ColumnTable,
    InputColumn,
    apply_header_roles,
    assign_roles,
    assign_roles_by_heading,
    find_header,
    format_header_option,
    format_header_with_role,
    has_sender_heading,
    is_number_cell,
    parse_heading,
    parse_on_off,
    read_columns,
    require_headings_for_all_cells,
)
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.times import detect_time_format

ENDPOINT_ROLES = ("source", "target")
UNAMBIGUOUS_SOURCE_HEADINGS = {"source", "from", "src"}  # any other heading may also be the name of a node
# The ONE simulator's events that concern messages, not links.
ONE_SIMULATOR_MESSAGE_EVENTS = {"C", "S", "DE", "A", "DR", "R"}

INDEX_HEADINGS = ("column 1", "unnamed: 0", "id", "index")  # pandas writes the first two
START_HEADING_PATTERN = re.compile("(?i)start|begin|onset")
ALL_PAIRS_REASON = "may say which links exist, because all pairs of nodes are listed"

COUNTS_OR_EDGE_ADVICE = (
    "if it holds counts, delete it; if it is an edge, add a header with the columns source and target"
)


def is_edge_header(rows: list[Row], k: int) -> bool:
    """Return whether row k has known headings for the two columns of nodes."""
    _, cells = rows[k]
    names = {cells[position] for position in _find_named_endpoints(assign_roles_by_heading(cells, EDGE_ROLES))}
    if not names:
        return False
    if UNAMBIGUOUS_SOURCE_HEADINGS & {name.lower() for name in names}:
        return True
    # Names of nodes would occur in other rows too.
    return sum(not names.isdisjoint(row) for _, row in rows) == 1


def _find_named_endpoints(columns: Sequence[InputColumn]) -> list[int]:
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
    """Mark the source and the target: the columns with such headings, or else the first two that have no other role.

    Return nothing if there are no such columns, or if a further column without a role may hold the nodes.

    Examples
    --------
    >>> columns = assign_roles_by_heading(["parent", "child", "weight"], EDGE_ROLES)
    >>> [column.role for column in with_endpoint_roles(columns)]
    ['source', 'target', 'weight']
    """
    result = [column._replace(role=IGNORED_ROLE) if column.role in ENDPOINT_ROLES else column for column in columns]
    positions = _find_named_endpoints(columns)
    if not positions:
        positions = [k for k, column in enumerate(result) if column.role == IGNORED_ROLE]
        if len(positions) < 2 or positions[1] != positions[0] + 1:  # in s,t,w, the t is no time
            return []
        if len(positions) > 2 and not _only_first_two_share_names([result[k] for k in positions]):
            return []
    for position, role in zip(positions[:2], ENDPOINT_ROLES, strict=True):
        result[position] = result[position]._replace(role=role)
    return result


def _only_first_two_share_names(columns: Sequence[InputColumn]) -> bool:
    """Return whether the first two columns have a name in common, and no other column has any of their names."""
    first, second, *others = (set(column.cells) - {""} for column in columns)
    return not first.isdisjoint(second) and all(other.isdisjoint(first | second) for other in others)


def find_edge_headings(table: Table) -> list[InputColumn]:
    """Return the columns of a header that has the two nodes and at least one known heading, or else nothing."""
    _, header, _ = find_header(table, is_edge_header)
    if header is None:
        return []
    columns = assign_roles_by_heading(header[1], EDGE_ROLES)
    if _find_named_endpoints(columns) or any(column.role != IGNORED_ROLE for column in columns):
        return with_endpoint_roles(columns)
    return []


def read_table_with_comment_header(text: str) -> Table:
    """Read a table. NumPy writes a header as a comment, which counts if it has known headings for the nodes."""
    table = read_table_or_nested_list(text)
    if not text.startswith("#") or not table.rows or find_edge_headings(table):
        return table
    names = re.findall(r"\w+", text.partition("\n")[0])
    rows = [(1, names), *table.rows]
    if len(names) == len(table.rows[0][1]) and is_edge_header(rows, 0):
        return table._replace(rows=rows)
    return table


def is_one_simulator_trace(rows: Sequence[Row]) -> bool:
    """Return whether one of the first rows is an event of the ONE simulator, such as ``10 CONN 1 2 up``."""
    return any(
        len(cells) > 4 and cells[1] == "CONN" and cells[4].lower() in LINK_EVENT_WORDS for _, cells in rows[:1000]
    )


def build_edge_table(table: Table, options: ReadOptions, notes: list[str]) -> EdgeTable:
    """Give the columns their roles. Raise `GraphError`, with a value for ``--header``, if they are unclear."""
    rows = table.rows
    is_file = table.header_rows is None
    is_simulated = is_one_simulator_trace(rows)
    if is_simulated:
        rows = [row for row in rows if ONE_SIMULATOR_MESSAGE_EVENTS.isdisjoint(row[1][1:2])]
    elif options.header is None and is_file:
        rows = drop_counts_line(rows, notes)
    attributes = {line: table.separator.join(cells[2:]) for line, cells in rows if has_attribute_dict(cells)}
    if attributes:
        rows = [(line, cells[:2] if line in attributes else cells) for line, cells in rows]
    data = read_columns(table._replace(rows=rows), is_edge_header)
    notes += data.notes
    if not data.rows:
        raise GraphError("the file contains no edges")
    header = options.header
    if header is None and is_simulated:
        header = "time,-,source,target,state" + ",-" * (len(data.columns) - 5)
    if header is not None:
        columns = _check_role_combination(apply_header_roles(data.columns, header, EDGE_ROLES), data)
        edges = EdgeTable(data.rows, columns, attributes, is_given=True, one_way="sender" in header.lower())
    elif data.headings:
        columns = _check_role_combination(_assign_roles_by_headings(data, options), data)
        edges = EdgeTable(data.rows, columns, attributes, one_way=has_sender_heading(columns))
    else:
        edges = EdgeTable(data.rows, _assign_roles_by_position(data, options, is_file), attributes, has_header=False)
    require_known_edge_types(edges)
    if not edges.is_given:
        require_roles_for_deciding_columns(edges, options)
    return edges


def _unknown_roles_error(data: ColumnTable, reason: str) -> GraphError:
    cells = ", ".join(repr(cell[:20]) for cell in data.rows[0][1][:6])
    return GraphError(
        f"{reason}; for rows such as {cells}, name the role of each of the {count(len(data.columns), 'column')} in "
        "--header: source and target for the nodes, weight, time, delivery or loss (twice if each direction has a "
        "column), or - to ignore one"
    )


def _assign_roles_by_headings(data: ColumnTable, options: ReadOptions) -> list[InputColumn]:
    """Give the columns the roles of their headings. A role that needs another one, or excludes it, is left out."""
    require_headings_for_all_cells(data)
    columns = with_endpoint_roles(assign_roles(data.columns, EDGE_ROLES))
    if not columns:
        raise _unknown_roles_error(data, f"line {data.header_line} does not name the two node columns")
    by_role = {column.role: column for column in columns}
    unused = {column.role for column in columns if column.heading.lower() in EVENT_COUNT_HEADINGS}
    if "round" in by_role and not by_role.keys().isdisjoint({"time", "date"}):
        if options.round_length is not None:
            unused.add("round")
        elif by_role["round"].heading.lower() == "round":
            unused |= {"time", "date"}
    roles = by_role.keys() - unused
    if roles.isdisjoint({"time", "date"}):
        unused |= {"end", "duration"}
    elif "end" in roles:
        unused.add("duration")
    columns = [column._replace(role=IGNORED_ROLE) if column.role in unused else column for column in columns]
    _require_cells_of_role(columns, roles)
    return columns


def _require_cells_of_role(columns: list[InputColumn], roles: Collection[str]) -> None:
    """Refuse the cells that a heading with several meanings does not explain."""
    for column in columns:
        if column.role == "state":
            wrong = next((cell for cell in column.cells if cell and cell.lower() not in LINK_EVENT_WORDS), None)
            if wrong is not None:
                role = "" if None in map(parse_on_off, column.cells) else "connected"
                raise column_error(columns, column, f"has {wrong[:40]!r}, and not up or down", role)
        if column.role in TIME_ROLES and not any(map(detect_time_format, column.cells)):
            raise column_error(columns, column, f"has {column.cells[0][:40]!r}, which is no time")
        if column.role == "date" and "time" in roles:
            time = next(each for each in columns if each.role == "time")
            if detect_time_format(time.cells[0]) not in ("time of day", "duration"):
                raise column_error(columns, column, f"may already be part of {time.heading!r}", "date")


def _check_role_combination(columns: list[InputColumn], data: ColumnTable) -> list[InputColumn]:
    """Check that the roles fit together. Without times, a link's state says whether it exists."""
    roles = {column.role for column in columns}
    if not roles >= set(ENDPOINT_ROLES):
        raise _unknown_roles_error(data, "--header needs the roles source and target")
    has_times = not roles.isdisjoint({"time", "date"})
    span_roles = roles & {"end", "duration"}
    if span_roles and not has_times:
        raise GraphError(f"--header has the role {min(span_roles)}, so it also needs the role start")
    if len(roles & {"end", "duration", "state"}) > 1 or ("round" in roles and has_times):
        raise GraphError(
            "a table may have either rounds or times, and only one of end, duration and state; write - for the other "
            "columns in --header"
        )
    if roles.isdisjoint(TIME_ROLES):
        return [column._replace(role="connected") if column.role == "state" else column for column in columns]
    if not roles.isdisjoint(RATE_ROLES):
        timeless = [IGNORED_ROLE if column.role in (*TIME_ROLES, *span_roles) else column.role for column in columns]
        without_rates = [IGNORED_ROLE if column.role in RATE_ROLES else column.role for column in columns]
        raise GraphError(
            f"a table may have either times or rates; pass {format_header_option(timeless)} for the mean rate of each "
            f"link, or {format_header_option(without_rates)} to take every row as a reliable link"
        )
    return columns


def _assign_roles_by_position(data: ColumnTable, options: ReadOptions, is_file: bool) -> list[InputColumn]:
    """Give the columns of a table without a header their roles by position: source, target and weight."""
    line, cells = data.rows[0]
    width = len(data.columns)
    if width < 2:
        raise GraphError(f"line {line}: an edge needs source,target, found {cells[0][:40]!r}")
    longest = next(row for row in data.rows if len(row[1]) == width)
    if width > 2 and longest[1][-1].endswith("}"):
        raise GraphError(
            f"line {longest[0]} has more than two words before its attributes; if the names of the nodes contain "
            "spaces, save the graph with networkx.write_graphml"
        )
    shortest = min(data.rows, key=lambda row: len(row[1]))
    if width > 2 and len(shortest[1]) < width and is_file:
        raise _unknown_roles_error(
            data,
            f"line {longest[0]} has {width} cells, but line {shortest[0]} has {len(shortest[1])} (if each line lists a "
            "node and its neighbours, save the file as .adjlist)",
        )
    if width > 3:
        raise _unknown_roles_error(data, f"line {line}: {width} columns without a header")
    if width == 3 and options.round_length is not None:
        raise _unknown_roles_error(data, "there is no header, and a column may hold times")
    if width == 3 and is_file and not _begin_with_nodes(data.columns):
        raise _unknown_roles_error(
            data, "there is no header, and a column may hold times, or the part of a name with a comma but no quotes"
        )
    return [column._replace(role=role) for column, role in zip(data.columns, (*ENDPOINT_ROLES, "weight"), strict=False)]


def _begin_with_nodes(columns: Sequence[InputColumn]) -> bool:
    """Return whether the first two of three columns are a star, or share no fewer names than the last two."""
    first, second, third = (set(column.cells) for column in columns)
    if first.isdisjoint(second) and any(" " in name for name in second):  # as in the line 0,0 0,1
        return False
    return len(first) == 1 or len(second) == 1 or len(first & second) >= len(second & third)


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


def drop_counts_line(rows: list[Row], notes: list[str]) -> list[Row]:
    """Remove a first line such as ``nodes``, ``nodes edges`` or ``nodes nodes edges`` that counts the rows below.

    Raise `GraphError` if it may as well be an edge.

    Examples
    --------
    >>> drop_counts_line([(1, ["3", "2"]), (2, ["a", "b"]), (3, ["b", "c"])], notes=[])
    [(2, ['a', 'b']), (3, ['b', 'c'])]
    """
    (line, cells), *edges = rows
    numbers = [number for number in map(name_as_integer, cells) if number is not None and number >= 0]
    if not edges or len(numbers) != len(cells) or len(cells) > 3:
        return rows
    pairs = {frozenset(map(canonical_name, pair)) for pair in {tuple(row[:2]) for _, row in edges}}
    names = frozenset().union(*pairs)
    if len(numbers) == 1:  # as DecentralizePy writes it
        if numbers[0] != len(names):
            raise GraphError(f"line {line}: {cells[0]} is not an edge, nor the number of nodes, which is {len(names)}")
        return edges
    repeats_nodes = len(numbers) == 3 and numbers[0] == numbers[1]  # rows, columns and entries, as in MatrixMarket
    counts = numbers[1:] if repeats_nodes else numbers[:2]
    # A file may list both directions of an edge.
    if all(sorted(counts) != sorted((len(names), size)) for size in (len(edges), len(pairs))):
        return rows
    if _may_be_edge(numbers, edges, names):
        raise GraphError(
            f"line {line}: {' '.join(cells)} may count the nodes and edges, or be an edge; {COUNTS_OR_EDGE_ADVICE}"
        )
    notes.append(
        f"line {line} was read as the counts of {count(len(names), 'node')} and "
        f"{count(sum(counts) - len(names), 'edge')}, not as an edge; if it is an edge, add a header with the "
        "columns source and target"
    )
    return edges


def _may_be_edge(numbers: Sequence[int], edges: list[Row], names: frozenset[str]) -> bool:
    """Return whether a row is as long as an edge, is not the only loop, and leaves no gap in the nodes' numbers."""
    u, v = numbers[:2]
    if all(len(row) != len(numbers) for _, row in edges):
        return False
    if u == v and all(len(set(row[:2])) > 1 for _, row in edges):
        return False
    new_nodes = {node for node in (u, v) if str(node) not in names}
    return len(new_nodes) < 2 and all(str(node - 1) in names for node in new_nodes)
