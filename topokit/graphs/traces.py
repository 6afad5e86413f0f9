"""Read links that change by round: a table with a column of rounds or times, or a list of graphs."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from fractions import Fraction
from operator import itemgetter

import networkx as nx

from topokit.errors import GraphError, count
from topokit.files import Row, read_number
from topokit.graphs.edge_tables import Header
from topokit.graphs.links import Edges, Links, node_order, relabel, renumbered
from topokit.matrix import Graph
from topokit.sizes import TRACE

TIME_OF_DAY = re.compile(r"([0-9]{1,4}):([0-5][0-9])(?::([0-5][0-9](?:\.[0-9]+)?))?")


def with_readable_clock(rows: list[Row], header: Header) -> tuple[Header, str | None]:
    """Ignore a column of rounds or times that holds none. Also say why, unless it is empty, as Gephi writes it."""
    if header.clock is None:
        return header, None
    column = header.columns.index(header.clock)
    doubt = None
    for line, cells in rows:
        if column < len(cells) and cells[column]:
            try:
                _time(cells[column], line)
            except GraphError as error:
                doubt = doubt or f"{error}, so its column cannot be read as rounds"
            else:
                return header, None
    header = header._replace(columns=["" if name == header.clock else name for name in header.columns])
    return with_readable_clock(rows, header) if header.clock else (header, doubt)


def rounds_of_table(rows: list[Row], header: Header, notes: list[str]) -> tuple[list[Edges], list[Row]]:
    """Return the edges of each round, and the first row of each link. A row without nodes marks an empty round."""
    width = len(header.columns)
    columns = [*header.columns, "weight"]  # without such a column, the weight is an empty cell after the others
    read = itemgetter(*map(columns.index, (str(header.clock), "source", "target", "weight")))
    edges_at: dict[str, Edges] = {}
    lines: dict[str, int] = {}
    links: dict[tuple[str, str], Row] = {}
    for line, cells in rows:
        if len(cells) > width:
            raise GraphError(f"line {line} has {len(cells)} cells, but the header has {width}")
        when, source, target, weight = read(cells + [""] * width)
        lines.setdefault(when, line)
        edges = edges_at.setdefault(when, [])
        if source or target:
            links.setdefault((source, target), (line, cells))
            edges.append((source, target, _weight(weight, line) if weight else None))
    if not links:
        return [], []
    numbers = _round_numbers(lines, notes) if header.clock == "round" else _ranks_of_times(lines, notes)
    period = max(numbers.values()) + 1
    TRACE.check(period)
    rounds: list[Edges] = [[] for _ in range(period)]
    for when, edges in edges_at.items():
        rounds[numbers[when]] += edges
    return rounds, list(links.values())


def _weight(cell: str, line: int) -> Fraction | float:
    weight = read_number(cell)
    if weight is None:
        raise GraphError(f"line {line}: the weight {cell[:40]!r} is not a finite number")
    return weight


def _round_numbers(lines: Mapping[str, int], notes: list[str]) -> dict[str, int]:
    """Count the rounds from 0. Numbers that the file skips are rounds without links."""
    numbers = {}
    for cell, line in lines.items():
        number = read_number(cell)
        if number is None or number % 1:
            raise GraphError(
                f"line {line}: the round {cell[:40]!r} is not a whole number; for times, name the column 'time'"
            )
        numbers[cell] = int(number)
    present = set(numbers.values())
    first = min(present)
    if first:
        notes.append(f"round {first} of the file is round 0 of the schedule")
    if skipped := max(present) - first + 1 - len(present):
        notes.append(f"the file skips {count(skipped, 'round')}, in which no node communicates")
    return {cell: number - first for cell, number in numbers.items()}


def _ranks_of_times(lines: Mapping[str, int], notes: list[str]) -> dict[str, int]:
    """Count the distinct times from 0, in ascending order."""
    times = {cell: _time(cell, line) for cell, line in lines.items()}
    ranks = {time: rank for rank, time in enumerate(sorted(set(times.values())))}
    notes.append("each distinct time is one round; for rounds of a fixed length, add a column 'round'")
    return {cell: ranks[time] for cell, time in times.items()}


def _time(cell: str, line: int) -> Fraction | float:
    with suppress(ValueError):  # nanoseconds since 1970 have more digits than a float
        return int(cell)
    if (number := read_number(cell)) is not None:
        return number
    if found := TIME_OF_DAY.fullmatch(cell):
        hours, minutes, seconds = map(float, found.groups("0"))
        return 3600 * hours + 60 * minutes + seconds
    with suppress(ValueError):
        moment = datetime.fromisoformat(cell.replace("/", "-"))
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    raise GraphError(f"line {line}: the time {cell[:40]!r} is neither a number nor of the form 2024-01-31 09:30:00")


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
    for graph in graphs:
        edges = (graph.to_directed(as_view=True) if directed else graph).edges
        union.add_nodes_from(graph.nodes(data=True))
        union.add_edges_from(edges())
        rounds.append(list(edges(data="weight")))
    if not union.number_of_edges():
        raise GraphError("none of the graphs has an edge")
    number = {name: k for k, name in enumerate(node_order(union))}
    return Links(relabel(union), renumbered(rounds, number), "list of graphs", name="graphs")
