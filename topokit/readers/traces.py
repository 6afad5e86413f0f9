"""Read links that change by round: a table of rounds, times, intervals or events, or a list of graphs."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from decimal import Decimal
from fractions import Fraction
from itertools import groupby, pairwise
from math import ceil, floor
from typing import Any, NamedTuple

import networkx as nx

from topokit.errors import GraphError, InputError, count
from topokit.graphs.links import NO_LINK, Edges, Links, is_zero, node_order, relabel, renumbered
from topokit.matrix import Graph
from topokit.readers.edge_rows import EdgeTable
from topokit.system.sizes import TRACE, TRACE_CONTACTS, TRACE_NODES
from topokit.text.columns import Column
from topokit.text.files import MISSING, read_number
from topokit.text.times import DAY, RoundLength, form_of, read_times, round_seconds

# The round lengths that messages suggest.
LENGTHS = ("1ms", "10ms", "100ms", "1s", "10s", "30s", "1min", "5min", "15min", "1h", "6h", "1d", "7d", "30d", "365d")
CLOCK_IN_DATE = re.compile(r",?[ T]+[0-9]{1,2}:.*")  # beside a column of times, it must not count twice
NEVER = Decimal("Infinity")
SPREADSHEET_DAYS = range(36_526, 73_051)  # the years 2000 to 2099
LASTING = {"end": "intervals", "duration": "intervals", "state": "up and down events"}


class Contact(NamedTuple):
    """The link in a row of the table, which exists from `start` until just before `end`."""

    row: int
    start: Decimal
    end: Decimal


class Trace(NamedTuple):
    """The contacts in a table. Times are in seconds, or are the numbers of rounds."""

    contacts: list[Contact]
    times: list[Decimal]  # the distinct times that belong to the trace, ascending
    end: Decimal  # the last time at which a contact begins or ends
    nodes: int

    def period(self, length: Decimal) -> int:
        """Count the rounds. A contact that ends with a round does not begin another one."""
        first = self.times[0]
        until_last_start = floor((self.times[-1] - first) / length) + 1
        until_last_end = ceil((self.end - first) / length)
        return max(until_last_start, until_last_end)

    def check(self, period: int, length: Decimal) -> None:
        """Raise `InputError` if the rounds exceed a limit."""
        TRACE.check(period)
        TRACE_NODES.check(period * self.nodes)
        duration = sum(min(end, self.end) - start for _, start, end in self.contacts if end > start)
        TRACE_CONTACTS.check(floor(duration / length))

    def fitting_length(self, most: int = TRACE.most) -> str:
        """Suggest the shortest usual round length that stays within the limits, and gives at `most` so many rounds."""
        for text in LENGTHS:
            period = self.period(round_seconds(text))
            try:
                self.check(period, round_seconds(text))
            except InputError:
                continue
            if period <= most:
                return f"--round-length {text} gives {count(period, 'round')}"
        return "pass --round-length with the unit of the times, as in --header time_ns,source,target"


def rounds_of_table(
    table: EdgeTable, length: RoundLength | None, directed: bool, notes: list[str]
) -> tuple[list[Edges], dict[str, Any]]:
    """Return the edges of each round, and entries for the provenance. A row without nodes marks an empty round."""
    is_numbered = "round" in table.used
    if is_numbered and length is not None:
        raise GraphError("the file numbers its rounds; for --round-length, give that column the role time in --header")
    trace = _trace(table, length is not None, directed, notes)
    seconds = Decimal(1) if length is None else round_seconds(length)
    by_rank = length is None and not is_numbered
    lasting = LASTING.keys() & table.used
    if by_rank and lasting:
        advice = trace.fitting_length(most=30 + 2 * len(trace.contacts))
        raise GraphError(f"{LASTING[min(lasting)]} need the length of a round; for instance, {advice}")
    period = len(trace.times) if by_rank else trace.period(seconds)
    try:
        trace.check(period, seconds)
    except InputError as error:
        way = "if --header gives the rounds the role time, " if is_numbered else ""
        raise GraphError(f"{error}; {way}{trace.fitting_length()}{_about_unit(trace)}") from None
    first = trace.times[0]
    if period == 1 and len(trace.times) > 1 and int(first) in SPREADSHEET_DAYS:
        raise GraphError(
            "all times fall into one round; if they count days, as in spreadsheets, name them date in --header"
        )
    rounds = _rounds(table, trace, period, seconds, by_rank)
    notes += _notes(table, trace, length, period)
    if length is None:
        return rounds, {}
    is_dated = any(form_of(cells[0]) == "date" for cells in table.clocks)
    clock = {"round_seconds": float(seconds), "start": float(first), "dated": is_dated}
    return [list(dict.fromkeys(edges)) for edges in rounds], {"trace": clock}


def _rounds(table: EdgeTable, trace: Trace, period: int, seconds: Decimal, by_rank: bool) -> list[Edges]:
    """Put each contact into all rounds during which it exists."""
    first = trace.times[0]
    if by_rank:
        round_at = {time: rank for rank, time in enumerate(trace.times)}
    else:
        round_at = {time: int((time - first) // seconds) for time in trace.times}
    weights = _weights(table)
    rounds: list[Edges] = [[] for _ in range(period)]
    for row, start, end in trace.contacts:
        edge = (*table.pairs[row], weights[row])
        rounds[round_at[start]].append(edge)
        if end > start:
            stop = period if end == NEVER else ceil((end - first) / seconds)
            for edges in rounds[round_at[start] + 1 : stop]:
                edges.append(edge)
    return rounds


def _about_unit(trace: Trace) -> str:
    if trace.times[0] > 10**11:  # as seconds since 1970, this is after the year 5000
        return "; if the times are not seconds, name them time_ms or time_ns in --header"
    return ""


def _notes(table: EdgeTable, trace: Trace, length: RoundLength | None, period: int) -> list[str]:
    if length is not None:
        lasts = f"a round lasts {float(round_seconds(length)):.12g} s, and has every link that exists during it"
        return [lasts + _about_unit(trace)]
    if "round" not in table.used:
        return ["each distinct time is one round; for rounds of equal length, pass --round-length"]
    notes = []
    if trace.times[0] != 0:
        notes.append(f"round {trace.times[0]:.0f} of the file is round 0 of the schedule")
    if period > len(trace.times) and "state" not in table.used:
        notes.append(f"the file skips {count(period - len(trace.times), 'round')}, in which no node communicates")
    return notes


def _weights(table: EdgeTable) -> list[Fraction | float | None]:
    if "weight" not in table.used:
        return [None] * len(table.rows)
    cells = table.used["weight"].cells
    values = {cell: read_number(cell) for cell in set(cells)}
    for (line, _), cell, is_link in zip(table.rows, cells, table.linked, strict=True):
        if cell and is_link and values[cell] is None:
            raise GraphError(f"line {line}: the weight {cell[:40]!r} is not a finite number")
    return [values[cell] for cell in cells]


def _trace(table: EdgeTable, needs_unit: bool, directed: bool, notes: list[str]) -> Trace:
    """Convert any kind of rows into contacts with a start and an end."""
    lines = [line for line, _ in table.rows]
    clock = table.used.get("round") or table.used.get("time") or table.used["date"]
    if clock.role == "round":
        _require_whole(clock, lines)
    span = table.used.get("end") or table.used.get("duration")
    # Without durations or dates, only the order of the times matters, and their unit may be unknown.
    other_time_roles = {*LASTING, "date"} - {clock.role}
    if clock.role != "round" and not other_time_roles.isdisjoint(table.used):
        needs_unit = True
    clock_times = _times(clock, lines) if needs_unit else _ordering_times(clock, lines)
    starts = clock_times
    if clock.role == "time" and "date" in table.used:
        dates = table.used["date"]
        days = _times(dates._replace(cells=[CLOCK_IN_DATE.sub("", cell) for cell in dates.cells]), lines)
        starts = [day + time for day, time in zip(days, clock_times, strict=True)]
    elif form_of(clock.cells[0]) == "time of day":
        _refuse_midnight(clock_times, lines)
    nodes = len({*table.used["source"].cells, *table.used["target"].cells} - {""})
    if "state" in table.used:
        contacts = _of_events(table, starts, directed, notes)
        times = sorted({min(starts), *(contact.start for contact in contacts)})
        return Trace(contacts, times, max(starts), nodes)
    ends = starts
    if span is not None:
        durations = _durations(span._replace(unit=span.unit or clock.unit), clock, clock_times, lines)
        ends = [start + duration for start, duration in zip(starts, durations, strict=True)]
    contacts = [Contact(row, starts[row], ends[row]) for row, is_link in enumerate(table.linked) if is_link]
    times = sorted(dict.fromkeys(starts))
    return Trace(contacts, times, max({times[-1], *ends} - {NEVER}), nodes)


def _ordering_times(clock: Column, lines: Sequence[int]) -> list[Decimal]:
    """Read times of which only the order matters."""
    times = read_times(clock._replace(unit="s"), lines)
    if clock.unit or times == sorted(times):
        return times
    return read_times(clock, lines)  # refuses points that may mark thousands, which would explain the disorder


def _times(column: Column, lines: Sequence[int], endless: Collection[str] = ()) -> list[Decimal]:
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


def _require_whole(rounds: Column, lines: Sequence[int]) -> None:
    for cell in dict.fromkeys(rounds.cells):
        if cell.isdecimal():
            continue
        number = read_number(cell)
        if number is None or number % 1:
            line = lines[rounds.cells.index(cell)]
            raise GraphError(
                f"line {line}: the round {cell[:40]!r} is not a whole number; for times, name the column 'time'"
            )


def _refuse_midnight(times: Sequence[Decimal], lines: Sequence[int]) -> None:
    """Refuse times of day that ascend, except for long steps back. Sorting them would mix the days."""
    back = {line: a - b for line, (a, b) in zip(lines[1:], pairwise(times), strict=True) if a > b}
    if back and min(back.values()) > DAY // 2 and max(times) < DAY:
        raise GraphError(f"line {min(back)}: the times seem to pass midnight; add a column 'date', or sort the rows")


def _durations(span: Column, clock: Column, starts: Sequence[Decimal], lines: Sequence[int]) -> list[Decimal]:
    """Return the duration of each row from a column of ends or durations. -1 or no value means that it never ends."""
    is_positive = span.role == "duration" or min(starts) >= 0
    endless = {cell for cell in set(span.cells) if cell.lower() in ("", "inf", "nat", *MISSING)}
    endless |= {cell for cell in set(span.cells) if is_positive and read_number(cell) == -1}
    if span.role != "end":
        durations = _times(span, lines, endless)
    else:
        ends = _times(span._replace(role=clock.role), lines, endless)
        example = next((cell for cell in span.cells if cell not in endless), clock.cells[0])
        if form_of(example) != form_of(clock.cells[0]):
            raise GraphError(f"write the start and the end in one form, unlike {clock.cells[0]!r} and {example!r}")
        durations = [end - start for start, end in zip(starts, ends, strict=True)]
    for line, duration in zip(lines, durations, strict=True):
        if duration < 0:
            raise GraphError(f"line {line}: the link ends before it starts; check the role of {span.heading!r}")
    return durations


def _of_events(table: EdgeTable, times: Sequence[Decimal], directed: bool, notes: list[str]) -> list[Contact]:
    """Pair each event that turns a link on with the next one that turns it off. The rows may be in any order."""
    is_up = table.switches("state")
    links = table.pairs
    if not directed:
        links = [(min(u, v), max(u, v)) for u, v in links]
    events = sorted((times[row], link, row) for row, link in enumerate(links) if table.linked[row])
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
    return contacts + [Contact(row, times[row], NEVER) for row in up_since_row.values()]


def links_of_graphs(graphs: Sequence[Graph]) -> Links:
    """Read one graph for each round. Nodes are matched by name, and a graph need not list its idle nodes.

    Examples
    --------
    >>> links_of_graphs([nx.Graph(["ab"]), nx.Graph(), nx.Graph(["cb"])]).rounds
    [[(0, 1, None)], [], [(2, 1, None)]]
    """
    TRACE.check(len(graphs))
    directed = any(graph.is_directed() for graph in graphs)
    union: Graph = nx.DiGraph() if directed else nx.Graph()
    rounds: list[Edges] = []
    has_zeros = False
    for graph in graphs:
        view = graph.to_directed(as_view=True) if directed else graph
        listed: Edges = list(view.edges(data="weight"))
        union.add_nodes_from(graph.nodes(data=True))
        rounds.append([(u, v, weight) for u, v, weight in listed if u == v or not is_zero(weight)])
        union.add_edges_from(edge[:2] for edge in rounds[-1])
        has_zeros |= len(rounds[-1]) < len(listed)
    if not union.number_of_edges():
        raise GraphError("none of the graphs has an edge")
    number = {name: k for k, name in enumerate(node_order(union))}
    notes = [NO_LINK] if has_zeros else []
    return Links(relabel(union), renumbered(rounds, number), form="list of graphs", notes=notes, name="graphs")
