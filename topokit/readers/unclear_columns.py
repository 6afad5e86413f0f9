"""Ask for ``--header`` if another role for a column could change a graph, and suggest its value if that is clear."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from topokit.errors import GraphError
from topokit.graphs.sketch import AXES
from topokit.readers.edge_rows import CLOCKS, EVENTS, SWITCHES, EdgeTable, is_on
from topokit.text.columns import EDGES, IGNORED, Column, as_option, column_of, counts_up
from topokit.text.files import MISSING, Row, read_number
from topokit.text.times import form_of, read_times

IDENTIFIER = re.compile(r"(?i)((edge|link|row)[ _]?)?(id|index|key|label|name)|unnamed: 0|column 1")
START = re.compile("(?i)start|begin|onset")
LASTS = re.compile("(?i)duration|until|finish|(?<![a-z])end(?![a-z])")
MENTIONS_RATES = re.compile("(?i)(?<![a-z])(delivery|pdr|prr|loss)(?![a-z])")
POSITIONS = (
    "the rows seem to be the positions of nodes, but topokit needs their links; list those as source,target, or "
    "create them with networkx.random_geometric_graph(nodes, radius, pos=positions)"
)
ROLES = (
    "give each column a role in --header: source and target for the nodes; delivery if it is the share of messages "
    "that arrive, or loss if it is the share that is lost (write either twice if each direction has a column); "
    "connected if only 0 means no link; time for rounds without rates; or - to ignore it. A pair with several rows "
    "then gets the mean of its rates"
)


class Doubt(NamedTuple):
    """A reason to ask for ``--header``. It is `mild` if a note is enough when the user has asked for one graph."""

    reason: str
    mild: bool = False


def unclear(rows: list[Row], columns: list[Column], reason: str) -> GraphError:
    """Return the error for a table whose columns of nodes are unknown."""
    row = " ".join(rows[0][1])[:60]
    advice = _advice_on_rates(columns)
    if advice:
        return GraphError(f"{reason}; {advice}")
    guess = suggestion(columns) if len(columns) > 1 else "--header source,target"
    if guess is None:
        headings = {column.heading.lower() for column in columns}
        if any(headings.issuperset(axes) for axes in AXES):
            return GraphError(f"{reason}; {POSITIONS}")
        advice = f"name the role of each of the {len(columns)} columns in --header: source, target, and - to ignore one"
        return GraphError(f"{reason}; for rows such as {row!r}, {advice}")
    advice = f"name the role of each column: for {row!r}, pass {guess} (- ignores one)"
    if "time" in guess:
        advice += ", and for rounds of equal length, --round-length 5min or the like"
    return GraphError(f"{reason}; {advice}")


def _advice_on_rates(columns: Sequence[Column]) -> str:
    """List the roles if an unused column may hold rates. A suggested header would drop them, and link dead pairs."""
    for column in columns:
        if column.role != IGNORED:
            continue
        if "%" in column.heading or MENTIONS_RATES.search(column.heading) or _may_be_rates(column.cells):
            return f"{column.heading!r} may hold rates, so {ROLES}"
    return ""


def require_clear(table: EdgeTable, notes: list[str], *, is_graph: bool, needs_times: bool) -> None:
    """Raise `GraphError` if another role for a column could change the answer."""
    doubts = sorted(_doubts(table), key=lambda doubt: doubt.mild)
    if needs_times and not table.has_header and len(table.columns) > 2:
        doubts = [Doubt("no column is known to hold the times")]
    if not doubts:
        return
    gravest = doubts[0]
    message = f"{gravest.reason}; {_ways_out(table, gravest)}"
    if not (gravest.mild and is_graph):
        raise GraphError(message)
    notes.append(message)


def _ways_out(table: EdgeTable, doubt: Doubt) -> str:
    """Name the values of ``--header`` that use and that ignore the doubtful column."""
    roles = [each.role for each in table.columns]
    weight = table.used.get("weight")
    doubted = set()
    if table.columns[-1].heading == f"column {len(roles)}":  # without headings, every role is a guess
        doubted.update(roles)
    if weight and weight.heading in doubt.reason:
        doubted.add("weight")
        # As a weight, a 0 would remove its link, and a pair could have only one value.
        if not (doubt.mild and all(map(read_number, weight.cells))):
            roles[roles.index("weight")] = IGNORED
    columns = [each._replace(role=IGNORED) if each.role in doubted else each for each in table.columns]
    guess = suggestion(columns, table.one_way)
    ignoring = f"{as_option(roles, table.one_way)} to take every row as a link"
    advice = _advice_on_rates(columns)
    if advice or table.rates:
        return advice or ROLES
    if guess is None or guess == as_option(roles, table.one_way):
        return f"pass {ignoring}, or give that column a role such as time, duration, connected or state"
    if "connected" in guess and "connected" not in roles:
        guess += " (0 or empty means no link)"
        if table.clocks:
            ignoring += "; if a link lasts until a later row ends it, write state for connected"
    return f"pass {guess} to use it, or {ignoring}"


def _doubts(table: EdgeTable) -> Iterator[Doubt]:
    """Yield the reasons why the roles that were not given by the user may lead to a wrong answer."""
    for column in table.columns:
        if column.role != IGNORED:
            continue
        keys = list(zip(table.pairs, *table.clocks, strict=True))
        if _may_end_links(table, column):
            yield Doubt(f"{column.heading!r} may say how long the links last")
        elif column_of(column.heading, EDGES).role not in (*CLOCKS, "end") and not _has_times(column.cells):
            yield from _of_ignored(table, column, keys)
        elif any(table.values(column)) and not _adds_no_time(table, column):
            is_mild = not table.clocks and _are_distinct(keys)
            yield Doubt(f"{column.heading!r} may say when the links exist", mild=is_mild)
    if "weight" in table.used:
        yield from _of_weights(table, table.used["weight"])
    first, *others = table.columns
    is_unnamed = others[-1].heading == f"column {len(table.columns)}" and first.role == "source"
    if is_unnamed and others[1:] and _precedes_nodes(first.cells, others[0].cells, others[1].cells):
        yield Doubt("column 1 may hold times or number the rows", mild=True)


def _may_end_links(table: EdgeTable, column: Column) -> bool:
    """Return whether a column may hold the ends or the durations that a table with times lacks."""
    clock = table.used.get("time") or table.used.get("date")
    if clock is None or table.used.keys() & {"end", "duration", "state"} or IDENTIFIER.fullmatch(column.heading):
        return False
    return bool(START.search(clock.heading) or LASTS.search(column.heading)) and any(map(form_of, column.cells))


def _precedes_nodes(first: Sequence[str], second: Sequence[str], third: Sequence[str]) -> bool:
    """Return whether the first column may hold times or row numbers, and the next two the nodes."""
    if _has_times(first):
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
    return _ascends(first) and not has_loops


def _of_ignored(table: EdgeTable, column: Column, keys: Sequence[object]) -> Iterator[Doubt]:
    """Yield the doubt about an ignored column without times. `keys` are the nodes and the time of each row."""
    values = table.values(column)
    name = column.heading
    if len(values) < 2 and values.isdisjoint(EVENTS):
        return
    is_id = IDENTIFIER.fullmatch(name) and _are_distinct(column.cells)
    if is_id and (_are_distinct(keys) or counts_up(column.cells)):
        return
    if _are_switches(values) or _says_absent(values, column, is_measured=bool(table.rates)):
        yield Doubt(f"{name!r} may say which links exist")
    elif _varies(column, keys):
        yield Doubt(f"pairs of nodes repeat with different values in {name!r}")
    elif table.lists_all_pairs and not table.rates:
        is_measured = len(values) > 2 and False not in map(is_on, values)
        yield Doubt(f"all pairs of nodes are listed, so {name!r} may say which links exist", mild=is_measured)
    elif len(values) == 2 and _varies(column, table.pairs):
        yield Doubt(f"{name!r} may say when links go up and down")
    elif column_of(name, EDGES).role in ("state", "connected"):
        yield Doubt(f"{name!r} may say which links exist", mild=True)
    elif not table.clocks and _ascends(column.cells):
        yield Doubt(f"{name!r} ascends, so it may hold times", mild=True)


def _says_absent(values: set[str], column: Column, *, is_measured: bool) -> bool:
    """Return whether a column has zeros or words that may say that a link does not exist."""
    is_loss = column_of(column.heading, ["loss"]).role != IGNORED  # a link with the loss 0 is the best
    has_zeros = 0 in map(read_number, values) and not counts_up(column.cells) and not (is_loss or is_measured)
    return has_zeros or not {"down", "false", "failed"}.isdisjoint(map(str.lower, values))


def _of_weights(table: EdgeTable, column: Column) -> Iterator[Doubt]:
    """Yield the reasons why the column that was taken for the weights may hold something else."""
    values = table.values(column)
    if not table.has_header and (_ascends(column.cells) or _has_times(column.cells)):
        yield Doubt("column 3 may hold times", mild=not table.zeros)
    if not table.has_header and _varies(column, table.pairs):
        yield Doubt("pairs of nodes repeat with different values in column 3")
    # A column without a heading may hold distances, of which 0 is a link.
    if table.zeros and not (table.has_header or len(values) == 2 or table.lists_all_pairs):
        yield Doubt(f"a 0 in {column.heading!r} may mean that there is no link", mild=True)
    has_missing_values = not {"", "-1", "inf", *MISSING}.isdisjoint(map(str.lower, values))
    if values and all(cell[:1].isalpha() and cell.lower() not in MISSING for cell in values):
        yield Doubt(f"{column.heading} holds text, such as {column.cells[0][:40]!r}")
    elif len(values) > 1 and has_missing_values and table.lists_all_pairs:
        yield Doubt(f"all pairs of nodes are listed, so {column.heading!r} may say which links exist")


def _adds_no_time(table: EdgeTable, column: Column) -> bool:
    """Return whether a second clock only repeats the one that is used, or subdivides its numbered rounds."""
    if not table.clocks or form_of(table.clocks[0][0]) in ("time of day", "duration"):
        return False
    repeats = not _varies(column, list(zip(*table.clocks, strict=True)))
    if "round" in table.used:
        return repeats or not _varies(table.used["round"], column.cells)
    try:
        lines = [line for line, _ in table.rows]
        times = (read_times(Column("", unit="s", cells=cells), lines) for cells in (table.clocks[0], column.cells))
        others = [other for _, other in sorted(zip(*times, strict=True))]
    except GraphError:  # such as the names of weekdays
        return repeats
    return repeats and others == sorted(others)  # times that start again on each day have another order


def _varies(column: Column, keys: Sequence[object]) -> bool:
    """Return whether rows with the same key differ in a column."""
    return len(set(zip(keys, column.cells, strict=True))) > len(set(keys))


def _are_distinct(cells: Sequence[object]) -> bool:
    return len(set(cells)) == len(cells)


def _are_switches(values: set[str]) -> bool:
    return all(cell.lower() in SWITCHES or read_number(cell) in (0, 1) for cell in values)


def _may_be_rates(cells: Sequence[str]) -> bool:
    """Return whether a column has fractions and zeros, of which 0 may be the best link as well as none."""
    numbers = {number for number in map(read_number, set(cells)) if number is not None}
    return 0 in numbers and 0 <= min(numbers) <= max(numbers) <= 1 and not numbers <= {0, 1}


def _has_times(cells: Sequence[str]) -> bool:
    """Return whether a column begins with dates, times of day, or seconds since 1970."""
    first = cells[:5]
    is_unix = len(set(first)) > 1 and all(re.fullmatch(r"1[0-9]{9}(\.[0-9]+)?", cell) for cell in first)
    return is_unix or all(form_of(cell) in ("date", "time of day", "duration") for cell in first)


def _ascends(cells: Sequence[str]) -> bool:
    """Return whether a column holds ascending numbers that are not the fractions of sorted mixing weights."""
    numbers = [number for number in map(read_number, cells) if number is not None]
    if len(numbers) != len(cells) or len(cells) <= 3:
        return False
    return numbers[0] < numbers[-1] and numbers[-1] >= 1 and numbers == sorted(numbers)


def node_columns(columns: Sequence[Column]) -> list[int]:
    """Return the first of each two adjacent columns that may hold nodes: they share names, but seldom within a row."""
    without_loops = []
    with_loops = []
    for k, (one, other) in enumerate(pairwise(column.cells for column in columns)):
        names = {*one, *other}
        loop_share = sum(map(str.__eq__, one, other)) / len(one)
        are_names = len(names) > 2 and not _has_times(one) and not any((read_number(name) or 0) % 1 for name in names)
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


def suggestion(columns: Sequence[Column], one_way: bool = False) -> str | None:
    """Return the option with the roles that the cells show, or None unless exactly two columns can hold the nodes."""
    roles = _roles_with_nodes(columns)
    if roles is None:
        return None
    sources = columns[roles.index("source")].cells
    targets = columns[roles.index("target")].cells
    pairs = list(zip(sources, targets, strict=True))
    for k, column in enumerate(columns):
        if roles[k] == IGNORED and _is_informative(column, may_be_index=k == 0 and _are_distinct(pairs)):
            start: Sequence[str] = ()
            if k > 0 and roles[k - 1] == "time":
                start = columns[k - 1].cells
            role = _likely_time(column, start) or _likely_value(column.cells, _are_distinct(pairs))
            lacks_start = role in ("end", "duration") and {"time", "date"}.isdisjoint(roles)
            has_two_weights = role == "weight" and not one_way and _varies(column, list(map(frozenset, pairs)))
            if not (role in roles or lacks_start or has_two_weights):
                roles[k] = role
    return as_option(roles, one_way)


def _roles_with_nodes(columns: Sequence[Column]) -> list[str] | None:
    """Return the columns' roles with a source and a target, or None if it is unclear which columns those are."""
    roles = [column.role for column in columns]
    if not {"source", "target"} <= set(roles):
        roles = [IGNORED if role in ("source", "target") else role for role in roles]
        candidates = [0] if len(columns) == 2 else node_columns(columns)
        if len(candidates) != 1:
            return None
        source = candidates[0]
        roles[source : source + 2] = ["source", "target"]
    return roles


def _is_informative(column: Column, may_be_index: bool) -> bool:
    is_index = may_be_index and counts_up(column.cells) and column_of(column.heading, CLOCKS).role == IGNORED
    return not is_index and (len(set(column.cells)) > 1 or _has_times(column.cells))


def _likely_time(column: Column, start: Sequence[str]) -> str | None:
    """Guess which part of the time a column holds, if any. `start` is the column before, if it has times."""
    cells = column.cells
    form = form_of(cells[0])
    if not form:
        return None
    lasts = LASTS.search(column.heading)
    if lasts:
        return "duration" if lasts[0].lower() == "duration" else "end"
    if (form == "date" and ":" not in cells[0] and not start) or column.heading.lower() == "day":
        return "date"
    if start and all((read_number(a) or 0) <= (read_number(b) or 0) for a, b in zip(start, cells, strict=True)):
        return "end"
    if _ascends(cells) or _has_times(cells):
        return "time"
    return None


def _likely_value(cells: Sequence[str], pairs_differ: bool) -> str:
    """Guess the role of a column that is not clearly a time. `pairs_differ` if no pair of nodes has two rows."""
    if set(map(str.lower, cells)) <= EVENTS.keys():
        return "state"
    if _are_switches(set(cells)) or (pairs_differ and set(map(is_on, cells)) == {True, False}):
        return "connected"
    if not form_of(cells[0]):
        return IGNORED
    return "weight" if pairs_differ else "time"
