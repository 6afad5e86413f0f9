"""What the cells of a table of edges show: which rows are links, and whether a column may have another role."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from topokit.columns import EDGES, IGNORED, Column, as_option, column_of, counts_up
from topokit.errors import GraphError
from topokit.files import MISSING, Row, read_number
from topokit.graphs.times import form_of

EVENTS = {"up": True, "down": False, "connect": True, "disconnect": False}
SWITCHES = EVENTS | dict.fromkeys(("true", "t", "yes", "y", "on", "x"), True)
SWITCHES |= dict.fromkeys(("false", "f", "no", "n", "off", "failed", "", "inf", *MISSING), False)
CLOCKS = ("round", "time", "date")
IDENTIFIER = re.compile(r"(?i)((edge|link|row)[ _]?)?(id|index|key|label|name)|unnamed: 0|column 1")


class Doubt(NamedTuple):
    """A reason to ask for ``--header``. It is `mild` if a note is enough when the user has asked for one graph."""

    reason: str
    mild: bool = False


def is_on(cell: str) -> bool | None:
    """Return whether a cell such as 1, False or "down" says that a link exists, or None if it says neither."""
    number = read_number(cell)
    return SWITCHES.get(cell.lower()) if number is None or number < 0 else number != 0


@dataclass(frozen=True)
class EdgeTable:
    """The rows of a table of edges below its header, and the same cells by column."""

    rows: list[Row]
    columns: list[Column]
    has_header: bool
    is_given: bool = False  # whether the user named the roles
    one_way: bool = False  # whether the headings imply a direction

    @cached_property
    def used(self) -> dict[str, Column]:
        """The columns by their roles."""
        return {column.role: column for column in self.columns if column.role != IGNORED}

    @cached_property
    def pairs(self) -> list[tuple[str, str]]:
        """The source and the target in each row."""
        return list(zip(self.used["source"].cells, self.used["target"].cells, strict=True))

    @property
    def clocks(self) -> list[Sequence[str]]:
        """The cells of the columns that say when a link exists."""
        return [self.used[role].cells for role in CLOCKS if role in self.used]

    @cached_property
    def lists_all_pairs(self) -> bool:
        """Whether every pair of more than three nodes has a row, at every time."""
        pairs = {frozenset(pair) for pair in set(self.pairs) if pair[0] != pair[1]}
        nodes = len(frozenset().union(*pairs))
        times = len(set(zip(*self.clocks, strict=True)))
        return nodes > 3 and len(pairs) == nodes * (nodes - 1) // 2 and len(self.rows) >= times * len(pairs)

    def values(self, column: Column) -> set[str]:
        """Return the distinct cells of a column, outside the rows of self-loops."""
        return {cell for cell, (u, v) in zip(column.cells, self.pairs, strict=True) if u != v}

    def switches(self, role: str) -> list[bool]:
        """Return for each row whether a column says that the link exists. Without that column, all links exist."""
        if role not in self.used:
            return [True] * len(self.rows)
        heading, _, _, cells = self.used[role]
        meanings = {cell: is_on(cell) for cell in dict.fromkeys(cells)}
        for cell, meaning in meanings.items():
            if meaning is None:
                line = self.rows[cells.index(cell)][0]
                raise GraphError(f"line {line}: {heading} is {cell[:40]!r}; expected up or down, true or false, 1 or 0")
        return [bool(meanings[cell]) for cell in cells]

    @cached_property
    def zeros(self) -> set[str]:
        """The spellings of the weight 0, if it surely means that there is no link. Elsewhere, it may be a distance."""
        cells = self.values(self.used["weight"]) if "weight" in self.used else set()
        zeros = {cell for cell in cells if read_number(cell) == 0}
        is_sure = zeros and (self.is_given or len(cells) == 2 or self.lists_all_pairs)
        return zeros if is_sure else set()

    @cached_property
    def linked(self) -> list[bool]:
        """Whether each row stands for a link. The other rows only name nodes, or a time."""
        weights = self.used["weight"].cells if self.zeros else [""] * len(self.rows)
        rows = zip(self.pairs, self.switches("connected"), weights, strict=True)
        return [is_up and any(pair) and weight not in self.zeros for pair, is_up, weight in rows]


def doubts(table: EdgeTable) -> Iterator[Doubt]:
    """Yield the reasons why the roles that were not given by the user may lead to a wrong answer."""
    for column in table.columns:
        if column.role == IGNORED and not (IDENTIFIER.fullmatch(column.heading) and _are_distinct(column.cells)):
            yield from _of_ignored(table, column)
    if "weight" in table.used:
        yield from _of_weights(table, table.used["weight"])
    if table.columns[-1].heading == f"column {len(table.columns)}" and len(table.rows) > 3:
        first, *others = (column.cells for column in table.columns)
        has_later_nodes = table.columns[0].role == "source" and node_columns(table.columns) == 1
        if (has_later_nodes and _overlap(first, others[0]) < _overlap(*others[:2])) or _has_times(first):
            yield Doubt("column 1 may hold times or number the rows", mild=True)


def _of_ignored(table: EdgeTable, column: Column) -> Iterator[Doubt]:
    values = table.values(column)
    name = column.heading
    is_clock = column_of(name, EDGES).role in (*CLOCKS, "end") or _has_times(column.cells)
    if len(values) < 2 and not is_clock and values.isdisjoint(EVENTS):
        return
    keys = list(zip(table.pairs, *table.clocks, strict=True))
    if is_clock:
        if any(values) and not _adds_no_time(table, column):
            yield Doubt(f"{name!r} may say when the links exist", mild=not table.clocks and _are_distinct(keys))
    elif _are_switches(values) or (0 in map(read_number, values) and not counts_up(column.cells)):
        yield Doubt(f"{name!r} may say which links exist")
    elif _varies(column, keys):
        yield Doubt(f"pairs of nodes repeat with different values in {name!r}")
    elif table.lists_all_pairs:
        is_measured = len(values) > 2 and False not in map(is_on, values)
        yield Doubt(f"all pairs of nodes are listed, so {name!r} may say which links exist", mild=is_measured)
    elif len(values) == 2 and _varies(column, table.pairs):
        yield Doubt(f"{name!r} may say when links go up and down")
    elif not table.clocks and _ascends(column.cells):
        yield Doubt(f"{name!r} ascends, so it may hold times", mild=True)


def _of_weights(table: EdgeTable, column: Column) -> Iterator[Doubt]:
    values = table.values(column)
    if not table.has_header and (_ascends(column.cells) or _has_times(column.cells)):
        yield Doubt("column 3 may hold times", mild=True)
    if not table.has_header and _varies(column, table.pairs):
        yield Doubt("pairs of nodes repeat with different values in column 3")
    if not table.zeros and 0 in map(read_number, values):
        yield Doubt(f"a 0 in {column.heading!r} may mean that there is no link", mild=True)
    if values and all(cell[:1].isalpha() and cell.lower() not in MISSING for cell in values):
        yield Doubt(f"{column.heading} holds text, such as {column.cells[0][:40]!r}")
    elif len(values) > 1 and not values.isdisjoint({"", "-1", "inf", *MISSING}) and table.lists_all_pairs:
        yield Doubt(f"all pairs of nodes are listed, so {column.heading!r} may say which links exist")


def _adds_no_time(table: EdgeTable, column: Column) -> bool:
    """Return whether a second clock only repeats the one that is used, or subdivides its numbered rounds."""
    if not table.clocks or form_of(table.clocks[0][0]) == "time of day":
        return False
    is_finer = "round" in table.used and not _varies(table.used["round"], column.cells)
    return is_finer or not _varies(column, list(zip(*table.clocks, strict=True)))


def _varies(column: Column, keys: Sequence[object]) -> bool:
    """Return whether rows with the same key differ in a column."""
    return len(set(zip(keys, column.cells, strict=True))) > len(set(keys))


def _are_distinct(cells: Sequence[object]) -> bool:
    return len(set(cells)) == len(cells)


def _are_switches(values: set[str]) -> bool:
    return all(cell.lower() in SWITCHES or read_number(cell) in (0, 1) for cell in values)


def _has_times(cells: Sequence[str]) -> bool:
    """Return whether a column begins with dates, times of day, or seconds since 1970."""
    first = cells[:5]
    is_unix = len(set(first)) > 1 and all(re.fullmatch(r"1[0-9]{9}(\.[0-9]+)?", cell) for cell in first)
    return is_unix or all(form_of(cell) in ("date", "time of day") for cell in first)


def _ascends(cells: Sequence[str]) -> bool:
    """Return whether a column holds ascending numbers that are not the fractions of sorted mixing weights."""
    numbers = [number for number in map(read_number, cells) if number is not None]
    return len(numbers) == len(cells) > 3 and numbers[0] < numbers[-1] >= 1 and numbers == sorted(numbers)


def _overlap(one: Sequence[str], other: Sequence[str]) -> float:
    return len(set(one) & set(other)) / len({*one, *other})


def node_columns(columns: Sequence[Column]) -> int | None:
    """Return the first of two adjacent columns that seem to hold nodes: they share names, but seldom within a row."""
    found = []
    for k, (one, other) in enumerate(pairwise(column.cells for column in columns)):
        names = {*one, *other}
        loops = sum(map(str.__eq__, one, other)) / len(one)
        are_names = len(names) > 2 and not _has_times(one) and not any((read_number(name) or 0) % 1 for name in names)
        if are_names and loops < 0.3 and _overlap(one, other) > 0.2:
            found.append((loops > 0.02, len(names), k))
    return min(found)[2] if found else None


def suggestion(columns: Sequence[Column], one_way: bool = False) -> str:
    """Guess the roles from the cells of the columns that have none, and return the option that names them."""
    roles = [column.role for column in columns]
    if not {"source", "target"} <= set(roles):
        roles = [IGNORED if role in ("source", "target") else role for role in roles]
        first = node_columns(columns)
        if first is None:
            first = int(len(roles) > 2 and bool(form_of(columns[0].cells[0])) and not form_of(columns[2].cells[0]))
        roles[first : first + 2] = ["source", "target"]
    pairs = list(zip(*(columns[roles.index(role)].cells for role in ("source", "target")), strict=True))
    for k, column in enumerate(columns):
        is_informative = len(set(column.cells)) > 1 or _has_times(column.cells)
        is_index = k == 0 and counts_up(column.cells) and _are_distinct(pairs)
        if roles[k] == IGNORED and is_informative and not is_index:
            start = columns[k - 1].cells if k and roles[k - 1] == "time" else None
            roles[k] = next((role for role in _fitting_roles(column.cells, start, pairs) if role not in roles), IGNORED)
    return as_option(roles, one_way)


def _fitting_roles(cells: Sequence[str], start: Sequence[str] | None, pairs: Sequence[object]) -> Iterator[str]:
    """Yield the roles that the cells could have, the likeliest first. `start` is the column before, if it has times."""
    form = form_of(cells[0])
    if set(map(str.lower, cells)) <= EVENTS.keys():
        yield "state"
    elif form == "date" and ":" not in cells[0] and start is None:
        yield "date"
    elif (
        start
        and form
        and all((read_number(a) or 0) <= (read_number(b) or 0) for a, b in zip(start, cells, strict=True))
    ):
        yield "end"
    elif _ascends(cells) or _has_times(cells):
        yield "time"
    elif _are_switches(set(cells)) or (_are_distinct(pairs) and set(map(is_on, cells)) == {True, False}):
        yield "connected"
    elif form:
        yield "weight" if _are_distinct(pairs) else "time"
