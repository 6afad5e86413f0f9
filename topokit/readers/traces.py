"""Read links that change by round: a table of rounds, times, intervals or events, or a list of graphs."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from decimal import Decimal
from fractions import Fraction
from functools import partial
from itertools import groupby, pairwise
from math import ceil, floor
from typing import Any, NamedTuple

import networkx as nx

from topokit.errors import GraphError, InputError, count
from topokit.graphs.attributes import (
    RoundAttributes,
)
from topokit.graphs.links import (
    ZERO_WEIGHT_NOTE,
    Links,
    WeightedEdges,
    is_zero_weight,
    ordered_node_labels,
    relabel,
    renumber_rounds,
)
from topokit.matrix import Graph
from topokit.readers.edge_rows import EdgeTable
from topokit.system.sizes import TRACE_CONTACTS_LIMIT, TRACE_NODE_ROUNDS_LIMIT, TRACE_ROUNDS_LIMIT
from topokit.text.columns import InputColumn
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.pairs import is_marked_absent
from topokit.text.times import SECONDS_PER_DAY, RoundLength, detect_time_format, read_times, round_seconds

# The round lengths that messages suggest.
SUGGESTED_ROUND_LENGTHS = (
    "1ms",
    "10ms",
    "100ms",
    "1s",
    "10s",
    "30s",
    "1min",
    "5min",
    "15min",
    "1h",
    "6h",
    "1d",
    "7d",
    "30d",
    "365d",
)
TIME_IN_DATE_PATTERN = re.compile(r",?[ T]+[0-9]{1,2}:.*")  # beside a column of times, it must not count twice
INFINITE_TIME = Decimal("Infinity")
SPREADSHEET_DATE_RANGE = range(36_526, 73_051)  # the years 2000 to 2099
DURATION_ROLES = {"end": "intervals", "duration": "intervals", "state": "up and down events"}


class Contact(NamedTuple):
    """The link in a row of the table, which exists from `start` until just before `end`."""

    row: int
    start: Decimal
    end: Decimal


class ContactTrace(NamedTuple):
    """The contacts in a table. Times are in seconds, or are the numbers of rounds."""

    contacts: list[Contact]
    times: list[Decimal]  # the distinct times that belong to the trace, ascending
    end: Decimal  # the last time at which a contact begins or ends
    nodes: int

    def count_rounds(self, length: Decimal) -> int:
        """Count the rounds. A contact that ends with a round does not begin another one."""
        first = self.times[0]
        until_last_start = floor((self.times[-1] - first) / length) + 1
        until_last_end = ceil((self.end - first) / length)
        return max(until_last_start, until_last_end)

    def check(self, period: int, length: Decimal) -> None:
        """Raise `InputError` if the rounds exceed a limit."""
        TRACE_ROUNDS_LIMIT.check(period)
        TRACE_NODE_ROUNDS_LIMIT.check(period * self.nodes)
        duration = sum(min(end, self.end) - start for _, start, end in self.contacts if end > start)
        TRACE_CONTACTS_LIMIT.check(floor(duration / length))

    def suggest_round_length(self, most: int = TRACE_ROUNDS_LIMIT.most) -> str:
        """Suggest the shortest usual round length that stays within the limits, and gives at `most` so many rounds."""
        for text in SUGGESTED_ROUND_LENGTHS:
            period = self.count_rounds(round_seconds(text))
            try:
                self.check(period, round_seconds(text))
            except InputError:
                continue
            if period <= most:
                return f"--round-length {text} gives {count(period, 'round')}"
        return "pass --round-length with the unit of the times, as in --header time_ns,source,target"


class TableRounds(NamedTuple):
    """The rounds of a table."""

    edges: list[WeightedEdges]
    provenance: dict[str, Any]
    graphs: Callable[[], Iterator[Graph]] | None  # with the values of further columns, if there are any


def split_table_into_rounds(
    table: EdgeTable, length: RoundLength | None, directed: bool, notes: list[str]
) -> TableRounds:
    """Divide the rows into rounds. A row without nodes marks an empty round."""
    is_numbered = "round" in table.columns_by_role
    if is_numbered and length is not None:
        raise GraphError("the file numbers its rounds; for --round-length, give that column the role time in --header")
    trace = _read_contact_trace(table, length is not None, directed, notes)
    seconds = Decimal(1) if length is None else round_seconds(length)
    one_round_per_time = length is None and not is_numbered
    duration_roles = DURATION_ROLES.keys() & table.columns_by_role
    if one_round_per_time and duration_roles:
        advice = trace.suggest_round_length(most=30 + 2 * len(trace.contacts))
        raise GraphError(f"{DURATION_ROLES[min(duration_roles)]} need the length of a round; for instance, {advice}")
    period = len(trace.times) if one_round_per_time else trace.count_rounds(seconds)
    try:
        trace.check(period, seconds)
    except InputError as error:
        condition = "if --header gives the rounds the role time, " if is_numbered else ""
        raise GraphError(f"{error}; {condition}{trace.suggest_round_length()}{_advice_on_time_unit(trace)}") from None
    first = trace.times[0]
    if period == 1 and len(trace.times) > 1 and int(first) in SPREADSHEET_DATE_RANGE:
        raise GraphError(
            "all times fall into one round; if they count days, as in spreadsheets, name them date in --header"
        )
    split_rows = partial(_assign_rows_to_rounds, trace, period, seconds, one_round_per_time)
    rounds = split_rows([(u, v, weight) for (u, v), weight in zip(table.pairs, _read_row_weights(table), strict=True)])
    graphs = partial(_graphs_with_attributes, table, split_rows) if table.own_columns else None
    notes += _notes_on_rounds(table, trace, length, period)
    if length is None:
        return TableRounds(rounds, {}, graphs)
    is_dated = any(detect_time_format(cells[0]) == "date" for cells in table.time_columns)
    clock = {"round_seconds": float(seconds), "start": float(first), "dated": is_dated}
    return TableRounds([list(dict.fromkeys(edges)) for edges in rounds], {"trace": clock}, graphs)


def split_by_round_numbers(
    numbers: Sequence[int], links: Iterable[int], nodes: int, notes: list[str]
) -> Callable[[WeightedEdges], list[WeightedEdges]]:
    """Return the function that divides edges into rounds, as a column with these `numbers` would.

    Only the edges at the positions `links` exist. The others mark a round.
    """
    starts = list(map(Decimal, numbers))
    contacts = [Contact(row, starts[row], starts[row]) for row in links]
    trace = ContactTrace(contacts, sorted(set(starts)), max(starts), nodes)
    length = Decimal(1)
    period = trace.count_rounds(length)
    try:
        trace.check(period, length)
    except InputError as error:
        raise GraphError(f"{error}; number the rounds 0, 1, 2, ...") from None
    notes += _notes_on_round_numbers(trace, period, "graph", notes_skips=True)
    return partial(_assign_rows_to_rounds, trace, period, length, False)


def _graphs_with_attributes(
    table: EdgeTable, split_rows: Callable[[WeightedEdges], list[WeightedEdges]]
) -> Iterator[Graph]:
    """Yield a graph for each round, with one edge for each of its rows."""
    for edges in split_rows([(u, v, table.own_attributes(row)) for row, (u, v) in enumerate(table.pairs)]):
        graph: Graph = nx.MultiDiGraph()
        graph.add_edges_from(edges)
        yield graph


def _assign_rows_to_rounds(
    trace: ContactTrace, period: int, seconds: Decimal, one_round_per_time: bool, edge_of_row: WeightedEdges
) -> list[WeightedEdges]:
    """Put the edge of each contact into all rounds during which it exists."""
    first = trace.times[0]
    if one_round_per_time:
        round_at = {time: rank for rank, time in enumerate(trace.times)}
    else:
        round_at = {time: int((time - first) // seconds) for time in trace.times}
    rounds: list[WeightedEdges] = [[] for _ in range(period)]
    for row, start, end in trace.contacts:
        edge = edge_of_row[row]
        rounds[round_at[start]].append(edge)
        if end > start:
            stop = period if end == INFINITE_TIME else ceil((end - first) / seconds)
            for edges in rounds[round_at[start] + 1 : stop]:
                edges.append(edge)
    return rounds


def _advice_on_time_unit(trace: ContactTrace) -> str:
    if trace.times[0] > 10**11:  # as seconds since 1970, this is after the year 5000
        return "; if the times are not seconds, name them time_ms or time_ns in --header"
    return ""


def _notes_on_rounds(table: EdgeTable, trace: ContactTrace, length: RoundLength | None, period: int) -> list[str]:
    if length is not None:
        note = f"a round lasts {float(round_seconds(length)):.12g} s, and has every link that exists during it"
        return [note + _advice_on_time_unit(trace)]
    if "round" not in table.columns_by_role:
        return ["each distinct time is one round; for rounds of equal length, pass --round-length"]
    return _notes_on_round_numbers(trace, period, "file", notes_skips="state" not in table.columns_by_role)


def _notes_on_round_numbers(trace: ContactTrace, period: int, source: str, *, notes_skips: bool) -> list[str]:
    notes = []
    if trace.times[0] != 0:
        notes.append(f"round {trace.times[0]:.0f} of the {source} is round 0 of the schedule")
    if period > len(trace.times) and notes_skips:
        notes.append(f"the {source} skips {count(period - len(trace.times), 'round')}, in which no node communicates")
    return notes


def _read_row_weights(table: EdgeTable) -> list[Fraction | float | None]:
    if "weight" not in table.columns_by_role:
        return [None] * len(table.rows)
    cells = table.columns_by_role["weight"].cells
    values = {cell: read_number(cell) for cell in set(cells)}
    for (line, _), cell, is_link in zip(table.rows, cells, table.row_is_link, strict=True):
        if cell and is_link and values[cell] is None:
            raise GraphError(f"line {line}: the weight {cell[:40]!r} is not a finite number")
    return [values[cell] for cell in cells]


def _read_contact_trace(table: EdgeTable, needs_unit: bool, directed: bool, notes: list[str]) -> ContactTrace:
    """Convert any kind of rows into contacts with a start and an end."""
    lines = [line for line, _ in table.rows]
    clock = table.columns_by_role.get("round") or table.columns_by_role.get("time") or table.columns_by_role["date"]
    if clock.role == "round":
        _require_integer_rounds(clock, lines)
    span = table.columns_by_role.get("end") or table.columns_by_role.get("duration")
    # Without durations or dates, only the order of the times matters, and their unit may be unknown.
    other_time_roles = {*DURATION_ROLES, "date"} - {clock.role}
    if clock.role != "round" and not other_time_roles.isdisjoint(table.columns_by_role):
        needs_unit = True
    clock_times = _read_times_or_dates(clock, lines) if needs_unit else _read_times_for_ordering(clock, lines)
    starts = _start_times(table, clock, clock_times, lines)
    nodes = len({*table.columns_by_role["source"].cells, *table.columns_by_role["target"].cells} - {""})
    if "state" in table.columns_by_role:
        contacts = _contacts_from_events(table, starts, directed, notes)
        times = sorted({min(starts), *(contact.start for contact in contacts)})
        return ContactTrace(contacts, times, max(starts), nodes)
    ends = starts
    if span is not None:
        durations = _read_durations(span._replace(unit=span.unit or clock.unit), clock, clock_times, lines)
        ends = [start + duration for start, duration in zip(starts, durations, strict=True)]
    contacts = [Contact(row, starts[row], ends[row]) for row, is_link in enumerate(table.row_is_link) if is_link]
    times = sorted(dict.fromkeys(starts))
    return ContactTrace(contacts, times, max({times[-1], *ends} - {INFINITE_TIME}), nodes)


def _start_times(table: EdgeTable, clock: InputColumn, clock_times: list[Decimal], lines: list[int]) -> list[Decimal]:
    """Add each row's date to its time, if the table has both. Times of day without dates must not pass midnight."""
    if clock.role == "time" and "date" in table.columns_by_role:
        dates = table.columns_by_role["date"]
        cells = [TIME_IN_DATE_PATTERN.sub("", cell) for cell in dates.cells]
        days = _read_times_or_dates(dates._replace(cells=cells), lines)
        return [day + time for day, time in zip(days, clock_times, strict=True)]
    if detect_time_format(clock.cells[0]) == "time of day":
        _refuse_midnight_wraparound(clock_times, lines)
    return clock_times


def _read_times_for_ordering(clock: InputColumn, lines: Sequence[int]) -> list[Decimal]:
    """Read times of which only the order matters."""
    times = read_times(clock._replace(unit="s"), lines)
    if clock.unit or times == sorted(times):
        return times
    return read_times(clock, lines)  # refuses points that may mark thousands, which would explain the disorder


def _read_times_or_dates(column: InputColumn, lines: Sequence[int], endless: Collection[str] = ()) -> list[Decimal]:
    """Read a column of times, or of dates, whose numbers count days unless they have the form 20240131."""
    if column.role != "date":
        return read_times(column, lines, endless)
    dates = [cell for cell in column.cells if cell not in endless]
    if dates and all(len(cell) == 8 and cell.isdecimal() for cell in dates):
        with_hyphens = {cell: f"{cell[:4]}-{cell[4:6]}-{cell[6:]}" for cell in dates}
        column = column._replace(cells=[with_hyphens.get(cell, cell) for cell in column.cells])
    elif dates and not column.unit and (read_number(dates[0]) or 0) < 10**6:
        column = column._replace(unit="d")
    return read_times(column, lines, endless)


def _require_integer_rounds(rounds: InputColumn, lines: Sequence[int]) -> None:
    for cell in dict.fromkeys(rounds.cells):
        if cell.isdecimal():
            continue
        number = read_number(cell)
        if number is None or number % 1:
            line = lines[rounds.cells.index(cell)]
            raise GraphError(
                f"line {line}: the round {cell[:40]!r} is not a whole number; for times, name the column 'time'"
            )


def _refuse_midnight_wraparound(times: Sequence[Decimal], lines: Sequence[int]) -> None:
    """Refuse times of day that ascend, except for long steps back. Sorting them would mix the days."""
    steps_back = {line: a - b for line, (a, b) in zip(lines[1:], pairwise(times), strict=True) if a > b}
    if steps_back and min(steps_back.values()) > SECONDS_PER_DAY // 2 and max(times) < SECONDS_PER_DAY:
        raise GraphError(
            f"line {min(steps_back)}: the times seem to pass midnight; add a column 'date', or sort the rows"
        )


def _read_durations(
    span: InputColumn, clock: InputColumn, starts: Sequence[Decimal], lines: Sequence[int]
) -> list[Decimal]:
    """Return the duration of each row from a column of ends or durations. -1 or no value means that it never ends."""
    is_positive = span.role == "duration" or min(starts) >= 0
    endless = {cell for cell in set(span.cells) if cell.lower() in ("", "inf", "nat", *MISSING_VALUE_WORDS)}
    endless |= {cell for cell in set(span.cells) if is_positive and read_number(cell) == -1}
    if span.role != "end":
        durations = _read_times_or_dates(span, lines, endless)
    else:
        ends = _read_times_or_dates(span._replace(role=clock.role), lines, endless)
        example = next((cell for cell in span.cells if cell not in endless), clock.cells[0])
        if detect_time_format(example) != detect_time_format(clock.cells[0]):
            raise GraphError(f"write the start and the end in one form, unlike {clock.cells[0]!r} and {example!r}")
        durations = [end - start for start, end in zip(starts, ends, strict=True)]
    for line, duration in zip(lines, durations, strict=True):
        if duration < 0:
            raise GraphError(f"line {line}: the link ends before it starts; check the role of {span.heading!r}")
    return durations


def _contacts_from_events(
    table: EdgeTable, times: Sequence[Decimal], directed: bool, notes: list[str]
) -> list[Contact]:
    """Pair each event that turns a link on with the next one that turns it off. The rows may be in any order."""
    is_up = table.read_link_states("state")
    links = table.pairs
    if not directed:
        links = [(min(u, v), max(u, v)) for u, v in links]
    events = sorted((times[row], link, row) for row, link in enumerate(links) if table.row_is_link[row])
    up_since_row: dict[tuple[str, str], int] = {}
    contacts = []
    ignored_lines = []
    for (time, link), simultaneous in groupby(events, key=lambda event: event[:2]):
        row_by_state = {is_up[row]: row for *_, row in simultaneous}
        up_row = row_by_state.get(True)
        if up_row is not None and False in row_by_state:
            # A link that was up stays up, and another one exists for a moment.
            contacts.append(Contact(up_row, time, time))
        elif up_row is not None:
            up_since_row.setdefault(link, up_row)
        elif link in up_since_row:
            row = up_since_row.pop(link)
            contacts.append(Contact(row, times[row], time))
        else:
            line, _ = table.rows[row_by_state[False]]
            ignored_lines.append(line)
    if ignored_lines:
        notes.append(
            f"{count(len(ignored_lines), 'down event')} of links that were not up ignored, first in line "
            f"{ignored_lines[0]}"
        )
    return contacts + [Contact(row, times[row], INFINITE_TIME) for row in up_since_row.values()]


def links_of_graphs(graphs: Sequence[Graph]) -> Links:
    """Read one graph for each round. Nodes are matched by name, and a graph need not list its idle nodes.

    Examples
    --------
    >>> links_of_graphs([nx.Graph(["ab"]), nx.Graph(), nx.Graph(["cb"])]).rounds
    [[(0, 1, None)], [], [(2, 1, None)]]
    """
    TRACE_ROUNDS_LIMIT.check(len(graphs))
    directed = any(graph.is_directed() for graph in graphs)
    union: Graph = nx.DiGraph() if directed else nx.Graph()
    rounds: list[WeightedEdges] = []
    has_zeros = False
    for graph in graphs:
        view = graph.to_directed(as_view=True) if directed else graph
        all_edges: WeightedEdges = [
            (u, v, data.get("weight")) for u, v, data in view.edges(data=True) if not is_marked_absent(data)
        ]
        union.add_nodes_from(graph.nodes(data=True))
        rounds.append([(u, v, weight) for u, v, weight in all_edges if u == v or not is_zero_weight(weight)])
        union.add_edges_from(edge[:2] for edge in rounds[-1])
        has_zeros |= len(rounds[-1]) < len(all_edges)
    if not union.number_of_edges():
        raise GraphError("none of the graphs has an edge")
    number = {name: k for k, name in enumerate(ordered_node_labels(union))}
    notes = [ZERO_WEIGHT_NOTE] if has_zeros else []
    return Links(
        relabel(union),
        renumber_rounds(rounds, number),
        form="list of graphs",
        notes=notes,
        name="graphs",
        round_attributes=RoundAttributes(list(graphs).copy, number),
    )
