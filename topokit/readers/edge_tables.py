"""Give the columns of a table of edges their roles, or say which value of ``--header`` is needed.

No role is ever guessed; `unclear_columns` refuses a column without one that could change the graph.
Many formats put the counts of nodes and edges above the list; that line is no edge.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from functools import cache

import networkx as nx

from topokit.errors import GraphError, count, join_with_and
from topokit.matrix import Graph
from topokit.node_names import canonical_name, name_as_integer
from topokit.readers.edge_rows import TIME_ROLES, EdgeTable, ReadOptions, has_attribute_dict, require_known_edge_types
from topokit.readers.link_lines import has_signs_between_nodes, join_words_of_targets, split_link_lines
from topokit.readers.matrix_files import read_table_or_nested_list
from topokit.readers.rates import EVENT_COUNT_HEADINGS
from topokit.readers.unclear_columns import column_error, require_roles_for_deciding_columns
from topokit.text.cells import Row, Table
from topokit.text.columns import (
    EDGE_ROLES,
    IGNORED_ROLE,
    LINK_EVENT_WORDS,
    RATE_ROLES,
    ColumnTable,
    InputColumn,
    apply_header_roles,
    assign_roles,
    assign_roles_by_heading,
    fill_columns,
    find_header,
    format_header_of,
    format_header_option,
    has_sender_heading,
    header_test_for,
    is_header_by_name,
    is_index_sequence,
    is_number_cell,
    offer_header_names,
    parse_on_off,
    read_columns,
    require_headings_for_all_cells,
    split_header,
)
from topokit.text.pairs import (
    ENDPOINT_ROLES,
    LINK_SIGNS,
    TWO_WAY_SIGNS,
    assign_roles_by_position,
    count_data_columns,
    find_named_endpoints,
    has_named_columns,
    is_edge_header,
    link_signs,
    with_endpoint_roles,
)
from topokit.text.times import detect_time_format
from topokit.text.words import heading_words

# The ONE simulator's events that concern messages, not links.
ONE_SIMULATOR_MESSAGE_EVENTS = {"C", "S", "DE", "A", "DR", "R"}

COUNTS_OR_EDGE_ADVICE = (
    "if it holds counts, delete it; if it is an edge, add a header with the columns source and target"
)


def find_edge_headings(table: Table) -> list[InputColumn]:
    """Return the columns of a header that has the two nodes and at least one known heading, or else nothing."""
    _, header, rows = find_header(table, is_edge_header)
    if header is None:
        return []
    columns = assign_roles_by_heading(header[1], EDGE_ROLES)
    if find_named_endpoints(columns):
        return with_endpoint_roles(columns)
    if any(column.role != IGNORED_ROLE for column in columns):  # the cells show whether other columns may hold nodes
        return with_endpoint_roles(fill_columns(columns, rows)[: len(columns)])
    return []


def read_table_with_comment_header(text: str) -> Table:
    """Read a table. NumPy writes a header as a comment, which counts if it has known headings for the nodes."""
    table = split_link_lines(read_table_or_nested_list(text))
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
    is_file = table.header_rows is None
    rows = _with_joined_targets(table, options.header)
    is_simulated = is_one_simulator_trace(rows)
    if is_simulated:
        rows = [row for row in rows if ONE_SIMULATOR_MESSAGE_EVENTS.isdisjoint(row[1][1:2])]
    elif options.header is None and is_file:
        rows = drop_counts_line(rows, notes)
    rows, attributes = _split_off_attributes(rows, table.separator)
    data = read_columns(table._replace(rows=rows), header_test_for(options.header, is_edge_header))
    notes += data.notes
    if not data.rows:
        raise GraphError("the file contains no edges")
    header = options.header
    if header is None and is_simulated:
        header = "time,-,source,target,state" + ",-" * (len(data.columns) - 5)
    if header is None:
        edges = _edges_with_own_roles(data, attributes, options, is_file)
    else:
        edges = _edges_with_given_roles(data, attributes, options, header)
    require_known_edge_types(edges)
    if header is None or is_header_by_name(header):
        require_roles_for_deciding_columns(edges, options)
    return edges


def _with_joined_targets(table: Table, header: str | None) -> list[Row]:
    """Return the rows, with one cell for a target whose name has spaces, as in "hub - Meeting room"."""
    if table.separator != " " or not has_signs_between_nodes(table.rows):
        return table.rows
    headings = header.split(",") if header and not is_header_by_name(header) else find_edge_headings(table)
    return join_words_of_targets(table.rows, len(headings))


def _split_off_attributes(rows: list[Row], separator: str) -> tuple[list[Row], dict[int, str]]:
    """Return the rows without the dicts that networkx writes after the nodes, and those dicts by their line."""
    attributes = {line: separator.join(cells[2:]) for line, cells in rows if has_attribute_dict(cells)}
    if attributes:
        rows = [(line, cells[:2] if line in attributes else cells) for line, cells in rows]
    return rows, attributes


def _edges_with_given_roles(
    data: ColumnTable, attributes: dict[int, str], options: ReadOptions, header: str
) -> EdgeTable:
    """Take the roles from ``--header``."""
    is_by_name = is_header_by_name(header)
    columns = apply_header_roles(data, header, EDGE_ROLES)
    if is_by_name:
        columns = _without_conflicting_roles(columns, options)
    columns = _check_role_combination(columns, data)
    says_sender = any("sender" in role.lower() for role, _ in split_header(header))
    one_way = says_sender or (is_by_name and has_sender_heading(columns))
    return EdgeTable(data.rows, columns, attributes, is_given=True, one_way=one_way)


def _edges_with_own_roles(
    data: ColumnTable, attributes: dict[int, str], options: ReadOptions, is_file: bool
) -> EdgeTable:
    """Take the roles from the table's headings, or else from the positions of its columns."""
    has_header = has_named_columns(data)
    if has_header:
        columns = _check_role_combination(_assign_roles_by_headings(data, options), data)
    else:
        columns = _assign_roles_by_position(data, options, is_file)
    columns = _with_direction_of_arrows(columns)
    return EdgeTable(data.rows, columns, attributes, has_header=has_header, one_way=has_sender_heading(columns))


def _with_direction_of_arrows(columns: list[InputColumn]) -> list[InputColumn]:
    """Call the nodes sender and receiver if there are arrows between them, so that the links are one-way."""
    if link_signs(columns) <= TWO_WAY_SIGNS:
        return columns
    headings = {"source": "sender", "target": "receiver"}
    return [column._replace(heading=headings.get(column.role, column.heading)) for column in columns]


def _unknown_roles_error(data: ColumnTable, reason: str) -> GraphError:
    cells = ", ".join(repr(cell[:20]) for cell in data.rows[0][1][:6])
    return GraphError(
        f"{reason}; for rows such as {cells}, name the role of each of the {count(len(data.columns), 'column')} in "
        "--header: source and target for the nodes, weight, time, delivery or loss (twice if each direction has a "
        "column), or - to ignore one"
    )


def _assign_roles_by_headings(data: ColumnTable, options: ReadOptions) -> list[InputColumn]:
    """Give the columns the roles of their headings."""
    require_headings_for_all_cells(data)
    columns = with_endpoint_roles(assign_roles(data.columns, EDGE_ROLES))
    if not columns:
        advice = offer_header_names(data.headings, ENDPOINT_ROLES)
        raise GraphError(f"line {data.header_line} does not name the two node columns; {advice}")
    return _without_conflicting_roles(columns, options)


def _without_conflicting_roles(columns: list[InputColumn], options: ReadOptions) -> list[InputColumn]:
    """Leave out a heading's role if it needs another one, or excludes it. Those from ``--header`` stay."""
    by_role = {column.role: column for column in columns}
    unused = {column.role for column in columns if column.heading.lower() in EVENT_COUNT_HEADINGS}
    if "round" in by_role and not by_role.keys().isdisjoint({"time", "date"}):
        if options.round_length is not None:
            unused.add("round")
        elif "round" in heading_words(by_role["round"].heading):
            unused |= {"time", "date"}
    roles = by_role.keys() - unused
    if roles.isdisjoint({"time", "date"}):
        unused |= {"end", "duration"}
    elif "end" in roles:
        unused.add("duration")
    unused -= {column.role for column in columns if column.is_named}
    columns = [column._replace(role=IGNORED_ROLE) if column.role in unused else column for column in columns]
    _require_cells_of_role(columns, roles)
    return columns


def _require_cells_of_role(columns: list[InputColumn], roles: Collection[str]) -> None:
    """Refuse the cells that a heading with several meanings does not explain."""
    for column in columns:
        if column.is_named:
            continue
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
    if "round" in roles and has_times:
        raise _exclusive_roles_error(columns, "either rounds or times", {"round"}, {"time", "date", *span_roles})
    if len(roles & {"end", "duration", "state"}) > 1:
        first, *others = (role for role in ("end", "duration", "state") if role in roles)
        raise _exclusive_roles_error(columns, "only one of end, duration and state", {first}, others)
    if roles.isdisjoint(TIME_ROLES):
        return [column._replace(role="connected") if column.role == "state" else column for column in columns]
    if not roles.isdisjoint(RATE_ROLES):
        time_roles = (*TIME_ROLES, *span_roles)
        raise GraphError(
            f"a table may have either times ({_quote_headings(columns, time_roles)}) or rates "
            f"({_quote_headings(columns, RATE_ROLES)}); pass {_header_without(columns, time_roles)} for the mean rate "
            f"of each link, or {_header_without(columns, RATE_ROLES)} to take every row as a reliable link"
        )
    return columns


def _exclusive_roles_error(
    columns: Sequence[InputColumn], rule: str, one: Collection[str], other: Collection[str]
) -> GraphError:
    return GraphError(
        f"a table may have {rule}; pass {_header_without(columns, other)} to use {_quote_headings(columns, one)}, or "
        f"{_header_without(columns, one)} to use {_quote_headings(columns, other)}"
    )


def _quote_headings(columns: Sequence[InputColumn], roles: Collection[str]) -> str:
    return join_with_and(repr(column.heading) for column in columns if column.role in roles)


def _header_without(columns: Sequence[InputColumn], roles: Collection[str]) -> str:
    return format_header_of([each._replace(role=IGNORED_ROLE) if each.role in roles else each for each in columns])


def _assign_roles_by_position(data: ColumnTable, options: ReadOptions, is_file: bool) -> list[InputColumn]:
    """Give the columns of a table without a header their roles by position: source, target and weight."""
    line, cells = data.rows[0]
    width = count_data_columns(data)
    if width < 2:
        raise GraphError(f"line {line}: an edge needs source,target, found {cells[0][:40]!r}")
    if width > 2:
        _require_regular_rows(data, is_file)
    if is_file and not data.headings and len(data.rows) > 1:
        _refuse_numbers_of_columns(line, cells)
    has_only_data = width == len(data.columns)  # an index or an arrow shows where the nodes are
    if is_file and has_only_data and _may_number_the_rows(data.columns):
        raise _row_numbers_error(data)
    if width > 3:
        raise _unknown_roles_error(data, f"line {line}: {width} columns without a header{_advice_on_quotes(cells)}")
    columns = assign_roles_by_position(data, (*ENDPOINT_ROLES, "weight"))
    if width == 3:
        _require_clear_weights(data, columns, options, is_file)
    return columns


def _refuse_numbers_of_columns(line: int, cells: Sequence[str]) -> None:
    """Refuse a first line 0,1,2, which pandas writes above unnamed columns. The line 0,1 is an edge, as in networkx."""
    if len(cells) < 3 or list(cells) != list(map(str, range(len(cells)))):
        return
    roles = [*ENDPOINT_ROLES, "weight", *[IGNORED_ROLE] * (len(cells) - 3)]
    as_header = format_header_option([f"{role}={cell}" for role, cell in zip(roles, cells, strict=True)])
    raise GraphError(
        f"line {line} may number the columns, as pandas does, or be an edge from 0 to 1 of weight 2; if it is a "
        f"header, pass {as_header}, and if it is an edge, pass {format_header_option(roles)} (in Python, header=, "
        "as in topokit.design)"
    )


def _require_regular_rows(data: ColumnTable, is_file: bool) -> None:
    """Refuse rows whose attributes follow more than two words, and a file whose rows have different lengths."""
    long_line, longest = max(data.rows, key=lambda row: len(row[1]))
    if longest[-1].endswith("}"):
        raise GraphError(
            f"line {long_line} has more than two words before its attributes; if the names of the nodes contain "
            "spaces, save the graph with networkx.write_graphml"
        )
    short_line, shortest = min(data.rows, key=lambda row: len(row[1]))
    if len(shortest) < len(longest) and is_file:
        raise _unknown_roles_error(
            data,
            f"line {long_line} has {len(longest)} cells, but line {short_line} has {len(shortest)} (if each line lists "
            f"a node and its neighbours, save the file as .adjlist){_advice_on_quotes(longest)}",
        )


def _advice_on_quotes(cells: Sequence[str]) -> str:
    """Return advice for a line such as "Room 1 - hub", whose sign follows several words."""
    return "" if LINK_SIGNS.isdisjoint(cells[2:-1]) else "; if names have spaces, put them in quotes"


def _require_clear_weights(data: ColumnTable, columns: list[InputColumn], options: ReadOptions, is_file: bool) -> None:
    """Refuse a third column without a heading if it may hold something else than weights."""
    if options.round_length is not None:
        raise _unknown_roles_error(data, "there is no header, and a column may hold times")
    used = [column for column in columns if column.role != IGNORED_ROLE]
    signs = link_signs(columns)
    if signs and _may_list_neighbours(used):
        advice = "if so, write one line for each link"
        if all(map(is_number_cell, used[2].cells)):
            option = format_header_option([column.role for column in columns], one_way=not signs <= TWO_WAY_SIGNS)
            advice += f", and if it holds weights, pass {option}"
        raise GraphError(f"{used[2].heading} may hold a second neighbour; {advice}")
    if is_file and not signs and not _begin_with_nodes(used):
        raise _unknown_roles_error(
            data, "there is no header, and a column may hold times, or the part of a name with a comma but no quotes"
        )


def _may_list_neighbours(columns: Sequence[InputColumn]) -> bool:
    """Return whether each line of three cells may have a different node and two others, as in "0 -> 1, 3"."""
    first, second, third = (column.cells for column in columns)
    are_distinct = all(len(set(cells)) == 3 for cells in zip(first, second, third, strict=True))
    if not are_distinct or len(set(first)) < len(first):
        return False
    names = {*first, *second, *third}
    # The leaves of a tree may occur only in the third column, where they complete the nodes' numbers.
    are_numbered = all(map(str.isdecimal, names)) and is_index_sequence(sorted(names, key=int))
    return are_numbered or names == {*first, *second}


def _may_number_the_rows(columns: Sequence[InputColumn]) -> bool:
    """Return whether the first column counts the rows, and the next two could be the nodes.

    The first column of a weighted ring also counts. Its other columns, taken as edges, have loops or fall apart.
    With equal weights they form a star, but its centre leaves a gap in the nodes' numbers.
    """
    if len(columns) not in (3, 4) or len(columns[0].cells) < 3 or not is_index_sequence(columns[0].cells):
        return False
    numbers, sources, targets = (column.cells for column in columns[:3])
    names = {*sources, *targets}
    if not any(map(is_number_cell, names)):
        return True
    if not all(map(str.isdecimal, names)):
        return False
    if len(columns) == 4 or any(number == source for number, source in zip(numbers, sources, strict=True)):
        return True  # as a source, the first column would not give a graph without loops either
    are_equal_weights = len(set(targets)) == 1 and not is_index_sequence(sorted(names, key=int))
    if are_equal_weights and _form_one_graph(numbers, sources):
        return False
    return _form_one_graph(sources, targets)


def _form_one_graph(sources: Sequence[str], targets: Sequence[str]) -> bool:
    """Return whether two columns are the edges of a connected graph without loops."""
    graph: Graph = nx.Graph(list(zip(sources, targets, strict=True)))
    return nx.is_connected(graph) and not nx.number_of_selfloops(graph)


def _row_numbers_error(data: ColumnTable) -> GraphError:
    reason = "there is no header, and column 1 may only number the rows"
    if len(data.columns) == 4:
        return _unknown_roles_error(
            data, f"{reason} (pass --header=-,source,target,weight if so, and if column 4 has weights)"
        )
    advice = "if so, pass --header=-,source,target"
    pairs = {frozenset(cells[:2]) for _, cells in data.rows}
    if len(pairs) == len(data.rows) and all(map(is_number_cell, data.columns[2].cells)):
        advice += ", and if it holds nodes, pass --header source,target,weight"
    return GraphError(f"{reason}; {advice}")


def _begin_with_nodes(columns: Sequence[InputColumn]) -> bool:
    """Return whether the first two of three columns are a star, or share no fewer names than the last two."""
    first, second, third = (set(column.cells) for column in columns)
    if first.isdisjoint(second) and any(" " in name for name in second):  # as in the line 0,0 0,1
        return False
    return len(first) == 1 or len(second) == 1 or len(first & second) >= len(second & third)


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
    name_of = cache(canonical_name)
    pairs = {frozenset(map(name_of, row[:2])) for _, row in edges}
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
