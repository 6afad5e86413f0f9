"""Tell a table of edges from a matrix, and find its header."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import dropwhile
from typing import NamedTuple

import numpy as np

from topokit.errors import GraphError, count
from topokit.readers.counts_line import drop_counts_line
from topokit.readers.edge_rows import LINK_EVENT_WORDS, TIME_ROLES, EdgeTable, has_attribute_dict, parse_on_off
from topokit.readers.matrix_files import find_named_matrix_rows, is_column_number_row, read_table_or_nested_list
from topokit.readers.rates import rate_column_for_name
from topokit.readers.unclear_columns import find_node_column_pairs, require_unambiguous_columns, unclear_columns_error
from topokit.text.columns import (
    EDGE_ROLES,
    IGNORED_ROLE,
    RATE_ROLES,
    InputColumn,
    apply_header_roles,
    assign_roles_by_heading,
    count_header_rows,
    fill_columns,
    is_index_sequence,
)
from topokit.text.files import GRID_NODE_PATTERN, Row, Table, read_number
from topokit.text.times import RoundLength, detect_time_format

ENDPOINT_ROLES = ("source", "target")
UNAMBIGUOUS_SOURCE_HEADINGS = {"source", "from", "src"}  # any other heading may also be the name of a node
# These are headings only together.
ENDPOINT_HEADING_PAIRS = [("host", "peer"), ("node1", "node2"), ("u", "v"), ("i", "j")]
NETWORK_ATTRIBUTES = {"bandwidth", "capacity", "delay", "latency", "rtt"}  # edge attributes that are not mixing weights
# The ONE simulator's events that concern messages, not links.
ONE_SIMULATOR_MESSAGE_EVENTS = {"C", "S", "DE", "A", "DR", "R"}
EDGES_OR_MATRIX_ADVICE = (
    "for edges, pass --header source,target,weight; for a matrix, name its rows and columns, or save it as .npy"
)


class ReadOptions(NamedTuple):
    """How the user asked to read a file; see `topokit.as_schedule`."""

    directed: bool | None = None
    header: str | None = None
    round_length: RoundLength | None = None
    is_graph: bool = False  # whether the user passed it as a graph, or with a rule for its weights
    merges: bool = False  # whether only the union of all rounds is needed
    returns_weights: bool = False  # whether each edge must have a single weight, whichever rule follows
    may_be_apart: bool = False  # whether one doubly stochastic matrix need not connect its nodes
    uses_rates: bool = True  # whether headings and attributes such as "loss" give the links' rates


def find_edge_header(table: Table) -> tuple[int, list[InputColumn]]:
    """Return the number of rows above the edges, and the header's columns if it names those of the two nodes."""
    first = count_header_rows(table, _is_edge_header_row)
    if not first:
        return first, []
    _, headings = table.rows[first - 1]
    columns = assign_roles_by_heading(headings, EDGE_ROLES)
    positions = _find_endpoint_columns(columns)
    if not positions:
        return first, []
    columns = [InputColumn(column.heading) if column.role in ENDPOINT_ROLES else column for column in columns]
    for position, role in zip(positions, ENDPOINT_ROLES, strict=True):
        columns[position] = columns[position]._replace(role=role)
    return first, columns


def _is_edge_header_row(rows: list[Row], k: int) -> bool:
    """Return whether row k has headings for the two columns of nodes."""
    _, cells = rows[k]
    names = {cells[position] for position in _find_endpoint_columns(assign_roles_by_heading(cells, EDGE_ROLES))}
    if not names:
        return False
    if UNAMBIGUOUS_SOURCE_HEADINGS & {name.lower() for name in names}:
        return True
    # Names of nodes would occur in other rows too.
    return sum(not names.isdisjoint(row) for _, row in rows) == 1


def _find_endpoint_columns(columns: list[InputColumn]) -> list[int]:
    """Return the places of the source and the target, or nothing if the row is not a header."""
    roles = [column.role for column in columns]
    names = [column.heading.lower() for column in columns]
    pairs = [[*map(names.index, pair)] for pair in ENDPOINT_HEADING_PAIRS if set(pair) <= set(names)]
    if set(ENDPOINT_ROLES) <= set(roles):
        if pairs and "from" in names:  # from and to may also be times
            return []
        return [roles.index(role) for role in ENDPOINT_ROLES]
    others = [k for k, role in enumerate(roles) if role not in TIME_ROLES]
    are_two_adjacent = len(columns) == 3 and others in ([0, 1], [1, 2])
    if are_two_adjacent and all(roles[k] in (IGNORED_ROLE, *ENDPOINT_ROLES) for k in others):  # t,a,b, but not s,t,w
        pairs.append(others)
    if not pairs or any(map(detect_time_format, names)):  # a header has no numbers or dates
        return []
    return pairs[0]


def read_table_with_comment_header(text: str) -> Table:
    """Read a table. NumPy writes a header as a comment, which counts if it names rounds or a direction."""
    table = read_table_or_nested_list(text)
    if text.startswith("% "):  # the comments of KONECT
        return table._replace(rows=list(dropwhile(lambda row: row[1][0].startswith("%"), table.rows)))
    if not text.startswith("#") or not table.rows:
        return table
    _, own_columns = find_edge_header(table)
    if own_columns:
        return table
    names = re.findall(r"\w+", text.partition("\n")[0])
    with_header = table._replace(rows=[(1, names), *table.rows])
    _, columns = find_edge_header(with_header)
    # A title such as "# round robin pairs" also has three words, so the nodes' columns need known names.
    is_known = any(name.lower() in (*UNAMBIGUOUS_SOURCE_HEADINGS, "sender", "i", "u") for name in names)
    changes_graph = _has_time_column(columns) or _has_sender_heading(columns)
    _, first_cells = table.rows[0]
    if changes_graph and is_known and len(names) == len(first_cells):
        return with_header
    return table


def _has_time_column(columns: list[InputColumn]) -> bool:
    return any(column.role in TIME_ROLES for column in columns)


def _has_sender_heading(columns: list[InputColumn]) -> bool:
    return any(column.role == "source" and "sender" in column.heading.lower() for column in columns)


def _is_one_simulator_event(row: Row) -> bool:
    """Return whether a row is a connection event of the ONE simulator, such as ``10 CONN 1 2 up``."""
    _, cells = row
    return len(cells) > 4 and cells[1] == "CONN" and cells[4].lower() in LINK_EVENT_WORDS


def build_edge_table(table: Table, options: ReadOptions, notes: list[str]) -> EdgeTable:
    """Give the columns their roles. Raise `GraphError`, with a value for ``--header``, if they are unclear."""
    if options.header is None and table.header_rows is None:
        table = table._replace(rows=drop_counts_line(table.rows, notes))
    first, known_header = find_edge_header(table)
    header = known_header or _read_unrecognized_header(table, first, options, notes)
    if header and first > 1:
        notes.append(f"the lines above the header in line {table.rows[first - 1][0]} were skipped")
    rows = table.rows[first:] if header else table.rows
    if not rows:
        raise GraphError("the file contains no edges")
    if any(map(_is_one_simulator_event, rows[:1000])):
        return _read_one_simulator_table(rows, header, options, notes)
    without_attributes = [(line, cells[:2] if has_attribute_dict(cells) else cells) for line, cells in rows]
    columns = fill_columns(header, without_attributes)
    del without_attributes  # the list may be long
    if options.header is not None:
        return _apply_header_option(rows, columns, options.header)
    if not header:
        columns = _assign_roles_by_position(rows, columns, table.separator)
    elif not known_header:
        raise unclear_columns_error(
            rows, columns, f"line {table.rows[first - 1][0]} does not name the two node columns"
        )
    elif _has_time_column(columns) and len(columns) > len(header):
        line, cells = next(row for row in rows if len(row[1]) > len(header))
        raise unclear_columns_error(
            rows, fill_columns([], rows), f"line {line} has {len(cells)} cells, but the header has {len(header)}"
        )
    edges = EdgeTable(rows, columns, has_header=bool(header), one_way=_has_sender_heading(columns))
    return _verify_column_roles(edges, options, notes)


def _read_unrecognized_header(table: Table, first: int, options: ReadOptions, notes: list[str]) -> list[InputColumn]:
    """Return the columns of a header that does not name the nodes' columns, unless it may as well be an edge."""
    line, cells = table.rows[first - 1]
    columns = assign_roles_by_heading(cells, EDGE_ROLES) if first else []
    if first == 1 and is_index_sequence(cells):
        notes.append(f"line {line} was read as the header, because it counts up; if it is a link, add a header")
    has_known_heading = any(column.role != IGNORED_ROLE for column in columns)
    if options.header is not None or table.header_rows or len(columns) > 2 or has_known_heading:
        return columns
    if first:
        names = " and ".join(cells)
        notes.append(f"line {line}: if {names} are column headers and not nodes, pass --header source,target")
    return []


def _verify_column_roles(table: EdgeTable, options: ReadOptions, notes: list[str]) -> EdgeTable:
    """Check the roles against the cells."""
    if not table.has_header and any(
        column.role == IGNORED_ROLE and "-1" in column.cells for column in table.columns[2:3]
    ):
        return table  # CAIDA's relationships, of which 0 is also a link
    columns = [column._replace(role=_verified_role(table, column, options)) for column in table.columns]
    table = replace(table, columns=columns)
    require_unambiguous_columns(table, notes, is_graph=options.is_graph, needs_times=options.round_length is not None)
    return table


def _read_one_simulator_table(
    rows: list[Row], header: list[InputColumn], options: ReadOptions, notes: list[str]
) -> EdgeTable:
    """Read the connection events in a trace of the ONE simulator."""
    link_rows = [row for row in rows if ONE_SIMULATOR_MESSAGE_EVENTS.isdisjoint(row[1][1:2])]
    if len(link_rows) < len(rows):
        notes.append(f"{count(len(rows) - len(link_rows), 'line')} about the ONE simulator's messages skipped")
    columns = fill_columns(header, link_rows)
    default_roles = "time,-,source,target,state" + ",-" * (len(columns) - 5)
    return _apply_header_option(link_rows, columns, options.header or default_roles)


def _apply_header_option(rows: list[Row], columns: list[InputColumn], header: str) -> EdgeTable:
    """Give the columns the roles in ``--header``, and check that these fit together."""
    given_columns = apply_header_roles(columns, header, EDGE_ROLES)
    roles = {column.role for column in given_columns}
    if not roles >= set(ENDPOINT_ROLES):
        raise unclear_columns_error(rows, columns, "--header needs the roles source and target")
    has_times = not roles.isdisjoint({"time", "date"})
    span_roles = roles & {"end", "duration"}
    if span_roles and not has_times:
        raise GraphError(f"--header has the role {min(span_roles)}, so it also needs the role start")
    if len(roles & {"end", "duration", "state"}) > 1 or ("round" in roles and has_times):
        raise GraphError("--header may name either rounds or times, and only one of end, duration and state")
    if _has_time_column(given_columns) and not roles.isdisjoint(RATE_ROLES):
        raise GraphError(
            "--header may name either times or rates; for the mean rate of each link, write - for the times"
        )
    if not _has_time_column(given_columns):
        given_columns = [
            column._replace(role="connected") if column.role == "state" else column for column in given_columns
        ]
    return EdgeTable(rows, given_columns, has_header=True, is_given=True, one_way="sender" in header.lower())


def _assign_roles_by_position(rows: list[Row], columns: list[InputColumn], separator: str) -> list[InputColumn]:
    """Give the columns of a table without a header their roles by position: source, target and weight."""
    line, cells = rows[0]
    if len(columns) < 2:
        raise GraphError(f"line {line}: an edge needs source,target, found {cells[0][:40]!r}")
    if len(columns) > 3:
        bad_lines = [k for k, row in rows if row[-1].endswith("}") and not has_attribute_dict(row)]
        if bad_lines:
            raise GraphError(
                f"line {bad_lines[0]} has more than two words before its attributes; if the names of the nodes contain "
                "spaces, save the graph with networkx.write_graphml"
            )
    if separator != "|" and len(columns) > 3 and len(cells) > 3:
        raise unclear_columns_error(rows, columns, f"line {line}: {len(cells)} columns without a header")
    roles = dict(enumerate(ENDPOINT_ROLES))
    if separator != "|":  # in CAIDA's files, the third column is a relationship
        roles[2] = "weight"
    return [column._replace(role=roles.get(k, IGNORED_ROLE)) for k, column in enumerate(columns)]


def _verified_role(table: EdgeTable, column: InputColumn, options: ReadOptions) -> str:
    """Return the role of a heading if its cells and the other columns agree with it. Otherwise, ignore the column."""
    times = [
        role
        for role in TIME_ROLES[1:]
        if role in table.columns_by_role and any(map(detect_time_format, table.columns_by_role[role].cells))
    ]
    has_rounds = "round" in table.columns_by_role and any(map(detect_time_format, table.columns_by_role["round"].cells))
    if has_rounds and options.round_length is None:
        times = []
    if column.role in ("round", "date", "time", "end", "duration"):
        fits = _fits_time_role(table, column, times, has_rounds)
    else:
        fits = _fits_value_role(table, column, options, is_trace=bool(times) or has_rounds)
    return column.role if fits else IGNORED_ROLE


def _fits_time_role(table: EdgeTable, column: InputColumn, times: list[str], has_rounds: bool) -> bool:
    """Return whether a column says when its links exist. `times` has the roles of the usable dates and times."""
    match column.role:
        case "round":
            return has_rounds and not times
        case "date" if "time" in times:
            return any(column.cells) and detect_time_format(table.columns_by_role["time"].cells[0]) in (
                "time of day",
                "duration",
            )
        case "date" | "time":
            return column.role in times
        case _:  # "end" or "duration"
            return bool(times) and (column.role == "end" or "end" not in table.columns_by_role)


def _fits_value_role(table: EdgeTable, column: InputColumn, options: ReadOptions, is_trace: bool) -> bool:
    """Return whether a column of nodes, states, rates or weights can have the role of its heading."""
    match column.role:
        case "state" if is_trace:
            words = set(map(str.lower, table.values(column)))
            return (
                len(words) > 1
                and words <= LINK_EVENT_WORDS.keys()
                and not table.columns_by_role.keys() & {"end", "duration"}
            )
        case "connected":  # at several times, true and false may also be events
            meanings = set(map(parse_on_off, table.values(column)))
            return None not in meanings and (not is_trace or table.lists_all_pairs)
        case "delivery" | "loss":  # a trace has no rates
            return options.uses_rates and not is_trace and rate_column_for_name(column.heading) is not None
        case "weight":
            return column.heading.lower() != "value" or any(map(detect_time_format, column.cells))
        case _:
            return column.role != "state"


def is_long_edge_list(table: Table) -> bool:
    """Return whether a table has two columns of nodes, and too many rows for a matrix, or is the ONE simulator's."""
    first = count_header_rows(table, _is_edge_header_row)
    rows = table.rows[first : first + 1000]
    width = max((len(cells) for _, cells in rows), default=0)
    # Stacked adjacency matrices have zeros on their diagonals.
    diagonals = ("".join(row[k % width :][:1]) for k, (_, row) in enumerate(rows))
    may_be_matrices = len(rows) <= width + 1 or all(read_number(cell) == 0 for cell in diagonals)
    if any(map(_is_one_simulator_event, rows)):
        return True
    return not may_be_matrices and bool(find_node_column_pairs(fill_columns([], rows)))


def is_clearly_edge_list(table: Table) -> bool:
    """Return whether the first rows of a table can only be edges, and not matrices."""
    rows = table.rows
    if find_named_matrix_rows(rows):
        return False
    if _edge_header_columns(table) or (is_long_edge_list(table) and not _has_percent_or_negative_weights(rows)):
        return True
    first = count_header_rows(table, is_column_number_row, of_numbers=True)
    body = rows[first:] or rows
    is_narrow = all(len(cells) <= 3 or has_attribute_dict(cells) for _, cells in body)
    # With no other nodes than 0 and 1, the rows may be small matrices.
    ends = {read_number(cell) for _, cells in body for cell in cells[:2]}
    has_weights = _begins_with_weights(body, table.separator) or _has_percent_or_negative_weights(body)
    return is_narrow and not ends <= {0, 1} and not has_weights


def _has_percent_or_negative_weights(rows: list[Row]) -> bool:
    """Return whether the first two columns hold percentages, or negative numbers in rows that sum to 1."""
    ends = [cell for _, cells in rows for cell in cells[:2]]
    if any(cell.endswith("%") for cell in ends):
        return True
    sums = (sum(read_number(cell) or 0 for cell in cells) for _, cells in rows)
    return any(cell.startswith("-") for cell in ends) and all(0.98 < total < 1.02 for total in sums)


def _edge_header_columns(table: Table) -> list[InputColumn]:
    """Return the header of edges, unless its columns of nodes hold weights, as in a matrix of the nodes u and v."""
    first, columns = find_edge_header(table)
    ends = [k for k, column in enumerate(columns) if column.role in ENDPOINT_ROLES]
    rows = [(line, [cells[k] for k in ends if k < len(cells)]) for line, cells in table.rows[first : first + 1000]]
    is_sure = bool(UNAMBIGUOUS_SOURCE_HEADINGS & {column.heading.lower() for column in columns})
    if is_sure or not _begins_with_weights(rows, table.separator):
        return columns
    return []


def is_matrix(table: Table) -> bool:
    """Return whether a table is a matrix and not a list of edges. Raise `GraphError` if it could be either."""
    if find_named_matrix_rows(table.rows):
        return True
    if _has_time_column(_edge_header_columns(table)) or is_long_edge_list(table):
        return False
    first = count_header_rows(table, is_column_number_row, of_numbers=True)
    above = table.rows[:first]
    rows = table.rows[first:]
    if not rows or any(UNAMBIGUOUS_SOURCE_HEADINGS & {cell.lower() for cell in cells} for _, cells in above):
        return False
    return _begins_with_weights(rows, table.separator) or _is_adjacency_matrix(rows, has_header=bool(above))


def _begins_with_weights(rows: list[Row], separator: str) -> bool:
    """Return whether the first two columns hold weights, where a list of edges has the names of nodes."""
    if _begins_with_coordinates(rows, separator):
        return False
    ends = [read_number(cell) for cell in {cell for _, cells in rows for cell in cells[:2]}]
    numbers = [end for end in ends if end is not None]
    return any(0 < end < 1 for end in numbers) and 2 * len(numbers) > len(ends)


def _begins_with_coordinates(rows: list[Row], separator: str) -> bool:
    """Return whether the first two columns hold names such as 0,1, and not weights with decimal commas."""
    numeric_ends = [cell for _, cells in rows for cell in cells[:2] if read_number(cell) is not None]
    if not numeric_ends or not all(map(GRID_NODE_PATTERN.fullmatch, numeric_ends)):
        return False
    if any(len(cells) > 3 and not has_attribute_dict(cells) for _, cells in rows):
        return False
    numbers = [read_number(cell) or 0 for _, cells in rows for cell in cells]
    if 0.98 < sum(numbers) / len(rows) < 1.02:  # the rows or the columns of mixing matrices sum to 1
        return False
    if separator == " ":  # spreadsheets, which write decimal commas, use other separators
        return True
    width = max(len(cells) for _, cells in rows)
    return len(rows) > width and max(numbers) > 1


def _is_adjacency_matrix(rows: list[Row], has_header: bool) -> bool:
    """Return whether the rows are an adjacency matrix. Raise `GraphError` if they could also be three edges."""
    if len(rows) < 3 or any(len(cells) != len(rows) for _, cells in rows):
        return False
    matrix = np.array([[read_number(cell) for cell in cells] for _, cells in rows], dtype=np.float64)
    is_symmetric = (matrix == matrix.T).all()
    has_zero_diagonal = not matrix.diagonal().any()
    if not (is_symmetric or has_zero_diagonal or np.isin(matrix, (0, 1)).all()):
        return False
    if has_header and len(rows) == 3 and not has_zero_diagonal:
        return False
    if len(rows) == 3 and not (is_symmetric and has_zero_diagonal):
        raise GraphError(f"these numbers could be a 3 x 3 matrix or three edges; {EDGES_OR_MATRIX_ADVICE}")
    return True
