"""Ask for ``--header`` if another role for a column could change a graph, and suggest its value if that is clear."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from topokit.errors import GraphError
from topokit.graphs.provenance import COORDINATE_NAME_PAIRS
from topokit.readers.edge_rows import LINK_EVENT_WORDS, ON_OFF_WORDS, TIME_ROLES, EdgeTable, parse_on_off
from topokit.text.columns import (
    EDGE_ROLES,
    IGNORED_ROLE,
    InputColumn,
    format_header_option,
    is_index_sequence,
    parse_heading,
)
from topokit.text.files import MISSING_VALUE_WORDS, Row, read_number
from topokit.text.times import detect_time_format, read_times

ID_HEADING_PATTERN = re.compile(r"(?i)((edge|link|row)[ _]?)?(id|index|key|label|name)|unnamed: 0|column 1")
START_HEADING_PATTERN = re.compile("(?i)start|begin|onset")
END_HEADING_PATTERN = re.compile("(?i)duration|until|finish|(?<![a-z])end(?![a-z])")
RATE_HEADING_PATTERN = re.compile("(?i)(?<![a-z])(delivery|pdr|prr|loss)(?![a-z])")
NODE_POSITIONS_ADVICE = (
    "the rows seem to be the positions of nodes, but topokit needs their links; list those as source,target, or "
    "create them with networkx.random_geometric_graph(nodes, radius, pos=positions)"
)
HEADER_ROLES_ADVICE = (
    "give each column a role in --header: source and target for the nodes; delivery if it is the share of messages "
    "that arrive, or loss if it is the share that is lost (write either twice if each direction has a column); "
    "connected if only 0 means no link; time for rounds without rates; or - to ignore it. A pair with several rows "
    "then gets the mean of its rates"
)


class ColumnAmbiguity(NamedTuple):
    """A reason to ask for ``--header``. It is `mild` if a note is enough when the user has asked for one graph."""

    reason: str
    mild: bool = False


def unclear_columns_error(rows: list[Row], columns: list[InputColumn], reason: str) -> GraphError:
    """Return the error for a table whose columns of nodes are unknown."""
    row = " ".join(rows[0][1])[:60]
    advice = _advice_on_rates(columns)
    if advice:
        return GraphError(f"{reason}; {advice}")
    guess = suggest_header_option(columns) if len(columns) > 1 else "--header source,target"
    if guess is None:
        headings = {column.heading.lower() for column in columns}
        if any(headings.issuperset(axes) for axes in COORDINATE_NAME_PAIRS):
            return GraphError(f"{reason}; {NODE_POSITIONS_ADVICE}")
        advice = f"name the role of each of the {len(columns)} columns in --header: source, target, and - to ignore one"
        return GraphError(f"{reason}; for rows such as {row!r}, {advice}")
    advice = f"name the role of each column: for {row!r}, pass {guess} (- ignores one)"
    if "time" in guess:
        advice += ", and for rounds of equal length, --round-length 5min or the like"
    return GraphError(f"{reason}; {advice}")


def _advice_on_rates(columns: Sequence[InputColumn]) -> str:
    """List the roles if an unused column may hold rates. A suggested header would drop them, and link dead pairs."""
    for column in columns:
        if column.role != IGNORED_ROLE:
            continue
        if "%" in column.heading or RATE_HEADING_PATTERN.search(column.heading) or _may_be_rates(column.cells):
            return f"{column.heading!r} may hold rates, so {HEADER_ROLES_ADVICE}"
    return ""


def require_unambiguous_columns(table: EdgeTable, notes: list[str], *, is_graph: bool, needs_times: bool) -> None:
    """Raise `GraphError` if another role for a column could change the answer."""
    doubts = sorted(_find_ambiguities(table), key=lambda doubt: doubt.mild)
    if needs_times and not table.has_header and len(table.columns) > 2:
        doubts = [ColumnAmbiguity("no column is known to hold the times")]
    if not doubts:
        return
    gravest = doubts[0]
    message = f"{gravest.reason}; {_advice_on_header(table, gravest)}"
    if not (gravest.mild and is_graph):
        raise GraphError(message)
    notes.append(message)


def _advice_on_header(table: EdgeTable, doubt: ColumnAmbiguity) -> str:
    """Name the values of ``--header`` that use and that ignore the doubtful column."""
    roles = [column.role for column in table.columns]
    weight = table.columns_by_role.get("weight")
    doubted = set()
    if table.columns[-1].heading == f"column {len(roles)}":  # without headings, every role is a guess
        doubted.update(roles)
    if weight and weight.heading in doubt.reason:
        doubted.add("weight")
        # As a weight, a 0 would remove its link, and a pair could have only one value.
        if not (doubt.mild and all(map(read_number, weight.cells))):
            roles[roles.index("weight")] = IGNORED_ROLE
    columns = [column._replace(role=IGNORED_ROLE) if column.role in doubted else column for column in table.columns]
    guess = suggest_header_option(columns, table.one_way)
    advice_to_ignore = f"{format_header_option(roles, table.one_way)} to take every row as a link"
    advice = _advice_on_rates(columns)
    if advice or table.rate_columns:
        return advice or HEADER_ROLES_ADVICE
    if guess is None or guess == format_header_option(roles, table.one_way):
        return f"pass {advice_to_ignore}, or give that column a role such as time, duration, connected or state"
    if "connected" in guess and "connected" not in roles:
        guess += " (0 or empty means no link)"
        if table.time_columns:
            advice_to_ignore += "; if a link lasts until a later row ends it, write state for connected"
    return f"pass {guess} to use it, or {advice_to_ignore}"


def _find_ambiguities(table: EdgeTable) -> Iterator[ColumnAmbiguity]:
    """Yield the reasons why the roles that were not given by the user may lead to a wrong answer."""
    for column in table.columns:
        if column.role != IGNORED_ROLE:
            continue
        keys = list(zip(table.pairs, *table.time_columns, strict=True))
        if _may_hold_end_times(table, column):
            yield ColumnAmbiguity(f"{column.heading!r} may say how long the links last")
        elif parse_heading(column.heading, EDGE_ROLES).role not in (*TIME_ROLES, "end") and not _looks_like_times(
            column.cells
        ):
            yield from _ignored_column_ambiguities(table, column, keys)
        elif any(table.values(column)) and not _is_redundant_time_column(table, column):
            is_mild = not table.time_columns and _are_distinct(keys)
            yield ColumnAmbiguity(f"{column.heading!r} may say when the links exist", mild=is_mild)
    if "weight" in table.columns_by_role:
        yield from _weight_column_ambiguities(table, table.columns_by_role["weight"])
    first, *others = table.columns
    is_unnamed = others[-1].heading == f"column {len(table.columns)}" and first.role == "source"
    if is_unnamed and others[1:] and _may_be_time_or_index_column(first.cells, others[0].cells, others[1].cells):
        yield ColumnAmbiguity("column 1 may hold times or number the rows", mild=True)


def _may_hold_end_times(table: EdgeTable, column: InputColumn) -> bool:
    """Return whether a column may hold the ends or the durations that a table with times lacks."""
    time_column = table.columns_by_role.get("time") or table.columns_by_role.get("date")
    if (
        time_column is None
        or table.columns_by_role.keys() & {"end", "duration", "state"}
        or ID_HEADING_PATTERN.fullmatch(column.heading)
    ):
        return False
    return bool(
        START_HEADING_PATTERN.search(time_column.heading) or END_HEADING_PATTERN.search(column.heading)
    ) and any(map(detect_time_format, column.cells))


def _may_be_time_or_index_column(first: Sequence[str], second: Sequence[str], third: Sequence[str]) -> bool:
    """Return whether the first column may hold times or row numbers, and the next two the nodes."""
    if _looks_like_times(first):
        return True
    # Weights would seldom have the same values as nodes, and yet hardly ever equal the node beside them.
    are_nodes = 2 * len(set(second) & set(third)) >= len(set(third)) > 2
    if not are_nodes:
        return False
    first_values = set(first)
    shared_with_nodes = first_values & {*second, *third}
    if len(first_values) > 3 and 2 * len(shared_with_nodes) < len(first_values):
        return True
    has_loops = sum(map(str.__eq__, second, third)) > 0.01 * len(first)
    return _are_ascending_numbers(first) and not has_loops


def _ignored_column_ambiguities(
    table: EdgeTable, column: InputColumn, keys: Sequence[object]
) -> Iterator[ColumnAmbiguity]:
    """Yield the doubt about an ignored column without times. `keys` are the nodes and the time of each row."""
    values = table.values(column)
    name = column.heading
    if len(values) < 2 and values.isdisjoint(LINK_EVENT_WORDS):
        return
    is_id = ID_HEADING_PATTERN.fullmatch(name) and _are_distinct(column.cells)
    if is_id and (_are_distinct(keys) or is_index_sequence(column.cells)):
        return
    if _are_on_off_values(values) or _may_mark_absent_links(values, column, is_measured=bool(table.rate_columns)):
        yield ColumnAmbiguity(f"{name!r} may say which links exist")
    elif _varies_within_key(column, keys):
        yield ColumnAmbiguity(f"pairs of nodes repeat with different values in {name!r}")
    elif table.lists_all_pairs and not table.rate_columns:
        is_measured = len(values) > 2 and False not in map(parse_on_off, values)
        yield ColumnAmbiguity(f"all pairs of nodes are listed, so {name!r} may say which links exist", mild=is_measured)
    elif len(values) == 2 and _varies_within_key(column, table.pairs):
        yield ColumnAmbiguity(f"{name!r} may say when links go up and down")
    elif parse_heading(name, EDGE_ROLES).role in ("state", "connected"):
        yield ColumnAmbiguity(f"{name!r} may say which links exist", mild=True)
    elif not table.time_columns and _are_ascending_numbers(column.cells):
        yield ColumnAmbiguity(f"{name!r} ascends, so it may hold times", mild=True)


def _may_mark_absent_links(values: set[str], column: InputColumn, *, is_measured: bool) -> bool:
    """Return whether a column has zeros or words that may say that a link does not exist."""
    is_loss = parse_heading(column.heading, ["loss"]).role != IGNORED_ROLE  # a link with the loss 0 is the best
    has_zeros = 0 in map(read_number, values) and not is_index_sequence(column.cells) and not (is_loss or is_measured)
    return has_zeros or not {"down", "false", "failed"}.isdisjoint(map(str.lower, values))


def _weight_column_ambiguities(table: EdgeTable, column: InputColumn) -> Iterator[ColumnAmbiguity]:
    """Yield the reasons why the column that was taken for the weights may hold something else."""
    values = table.values(column)
    if not table.has_header and (_are_ascending_numbers(column.cells) or _looks_like_times(column.cells)):
        yield ColumnAmbiguity("column 3 may hold times", mild=not table.zero_weight_cells)
    if not table.has_header and _varies_within_key(column, table.pairs):
        yield ColumnAmbiguity("pairs of nodes repeat with different values in column 3")
    # A column without a heading may hold distances, of which 0 is a link.
    if table.zero_weight_cells and not (table.has_header or len(values) == 2 or table.lists_all_pairs):
        yield ColumnAmbiguity(f"a 0 in {column.heading!r} may mean that there is no link", mild=True)
    has_missing_values = not {"", "-1", "inf", *MISSING_VALUE_WORDS}.isdisjoint(map(str.lower, values))
    if values and all(cell[:1].isalpha() and cell.lower() not in MISSING_VALUE_WORDS for cell in values):
        yield ColumnAmbiguity(f"{column.heading} holds text, such as {column.cells[0][:40]!r}")
    elif len(values) > 1 and has_missing_values and table.lists_all_pairs:
        yield ColumnAmbiguity(f"all pairs of nodes are listed, so {column.heading!r} may say which links exist")


def _is_redundant_time_column(table: EdgeTable, column: InputColumn) -> bool:
    """Return whether a second clock only repeats the one that is used, or subdivides its numbered rounds."""
    if not table.time_columns or detect_time_format(table.time_columns[0][0]) in ("time of day", "duration"):
        return False
    repeats = not _varies_within_key(column, list(zip(*table.time_columns, strict=True)))
    if "round" in table.columns_by_role:
        return repeats or not _varies_within_key(table.columns_by_role["round"], column.cells)
    try:
        lines = [line for line, _ in table.rows]
        times = (
            read_times(InputColumn("", unit="s", cells=cells), lines) for cells in (table.time_columns[0], column.cells)
        )
        second_times = [other for _, other in sorted(zip(*times, strict=True))]
    except GraphError:  # such as the names of weekdays
        return repeats
    return repeats and second_times == sorted(second_times)  # times that start again on each day have another order


def _varies_within_key(column: InputColumn, keys: Sequence[object]) -> bool:
    """Return whether rows with the same key differ in a column."""
    return len(set(zip(keys, column.cells, strict=True))) > len(set(keys))


def _are_distinct(cells: Sequence[object]) -> bool:
    return len(set(cells)) == len(cells)


def _are_on_off_values(values: set[str]) -> bool:
    return all(cell.lower() in ON_OFF_WORDS or read_number(cell) in (0, 1) for cell in values)


def _may_be_rates(cells: Sequence[str]) -> bool:
    """Return whether a column has fractions and zeros, of which 0 may be the best link as well as none."""
    numbers = {number for number in map(read_number, set(cells)) if number is not None}
    return 0 in numbers and 0 <= min(numbers) <= max(numbers) <= 1 and not numbers <= {0, 1}


def _looks_like_times(cells: Sequence[str]) -> bool:
    """Return whether a column begins with dates, times of day, or seconds since 1970."""
    first = cells[:5]
    is_unix = len(set(first)) > 1 and all(re.fullmatch(r"1[0-9]{9}(\.[0-9]+)?", cell) for cell in first)
    return is_unix or all(detect_time_format(cell) in ("date", "time of day", "duration") for cell in first)


def _are_ascending_numbers(cells: Sequence[str]) -> bool:
    """Return whether a column holds ascending numbers that are not the fractions of sorted mixing weights."""
    numbers = [number for number in map(read_number, cells) if number is not None]
    if len(numbers) != len(cells) or len(cells) <= 3:
        return False
    return numbers[0] < numbers[-1] and numbers[-1] >= 1 and numbers == sorted(numbers)


def find_node_column_pairs(columns: Sequence[InputColumn]) -> list[int]:
    """Return the first of each two adjacent columns that may hold nodes: they share names, but seldom within a row."""
    without_loops = []
    with_loops = []
    for k, (one, other) in enumerate(pairwise(column.cells for column in columns)):
        names = {*one, *other}
        loop_share = sum(map(str.__eq__, one, other)) / len(one)
        are_names = (
            len(names) > 2 and not _looks_like_times(one) and not any((read_number(name) or 0) % 1 for name in names)
        )
        if not are_names or loop_share >= 0.3:
            continue
        overlap = len(set(one) & set(other)) / len(names)
        if overlap <= 0.2:
            continue
        if loop_share > 0.02:
            with_loops.append(k)
        else:
            without_loops.append(k)
    return without_loops or with_loops


def suggest_header_option(columns: Sequence[InputColumn], one_way: bool = False) -> str | None:
    """Return the option with the roles that the cells show, or None unless exactly two columns can hold the nodes."""
    roles = _guess_node_roles(columns)
    if roles is None:
        return None
    sources = columns[roles.index("source")].cells
    targets = columns[roles.index("target")].cells
    pairs = list(zip(sources, targets, strict=True))
    for k, column in enumerate(columns):
        if roles[k] == IGNORED_ROLE and _is_informative_column(column, may_be_index=k == 0 and _are_distinct(pairs)):
            start: Sequence[str] = ()
            if k > 0 and roles[k - 1] == "time":
                start = columns[k - 1].cells
            role = _guess_time_role(column, start) or _guess_value_role(column.cells, _are_distinct(pairs))
            lacks_start = role in ("end", "duration") and {"time", "date"}.isdisjoint(roles)
            has_two_weights = (
                role == "weight" and not one_way and _varies_within_key(column, list(map(frozenset, pairs)))
            )
            if not (role in roles or lacks_start or has_two_weights):
                roles[k] = role
    return format_header_option(roles, one_way)


def _guess_node_roles(columns: Sequence[InputColumn]) -> list[str] | None:
    """Return the columns' roles with a source and a target, or None if it is unclear which columns those are."""
    roles = [column.role for column in columns]
    if not {"source", "target"} <= set(roles):
        roles = [IGNORED_ROLE if role in ("source", "target") else role for role in roles]
        candidates = [0] if len(columns) == 2 else find_node_column_pairs(columns)
        if len(candidates) != 1:
            return None
        source = candidates[0]
        roles[source : source + 2] = ["source", "target"]
    return roles


def _is_informative_column(column: InputColumn, may_be_index: bool) -> bool:
    is_index = (
        may_be_index
        and is_index_sequence(column.cells)
        and parse_heading(column.heading, TIME_ROLES).role == IGNORED_ROLE
    )
    return not is_index and (len(set(column.cells)) > 1 or _looks_like_times(column.cells))


def _guess_time_role(column: InputColumn, start: Sequence[str]) -> str | None:
    """Guess which part of the time a column holds, if any. `start` is the column before, if it has times."""
    cells = column.cells
    form = detect_time_format(cells[0])
    if not form:
        return None
    end_word = END_HEADING_PATTERN.search(column.heading)
    if end_word:
        return "duration" if end_word[0].lower() == "duration" else "end"
    if (form == "date" and ":" not in cells[0] and not start) or column.heading.lower() == "day":
        return "date"
    if start and all((read_number(a) or 0) <= (read_number(b) or 0) for a, b in zip(start, cells, strict=True)):
        return "end"
    if _are_ascending_numbers(cells) or _looks_like_times(cells):
        return "time"
    return None


def _guess_value_role(cells: Sequence[str], pairs_differ: bool) -> str:
    """Guess the role of a column that is not clearly a time. `pairs_differ` if no pair of nodes has two rows."""
    if set(map(str.lower, cells)) <= LINK_EVENT_WORDS.keys():
        return "state"
    if _are_on_off_values(set(cells)) or (pairs_differ and set(map(parse_on_off, cells)) == {True, False}):
        return "connected"
    if not detect_time_format(cells[0]):
        return IGNORED_ROLE
    return "weight" if pairs_differ else "time"
