"""What the rows of a table of edges say, once its columns have roles: links, directions and weights."""

from __future__ import annotations

import ast
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import Any

from topokit.errors import GraphError
from topokit.graphs.links import ONE_WAY_HEADER
from topokit.text.columns import IGNORED, RATES, Column, as_option
from topokit.text.files import MISSING, Row, read_number

EVENTS = {"up": True, "down": False, "connect": True, "disconnect": False}
SWITCHES = EVENTS | dict.fromkeys(("true", "t", "yes", "y", "on", "x"), True)
SWITCHES |= dict.fromkeys(("false", "f", "no", "n", "off", "failed", "", "inf", *MISSING), False)
CLOCKS = ("round", "time", "date")


def is_on(cell: str) -> bool | None:
    """Return whether a cell such as 1, False or "down" says that a link exists, or None if it says neither."""
    number = read_number(cell)
    if number is None or number < 0:
        return SWITCHES.get(cell.lower())
    return number != 0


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
    def rates(self) -> list[Column]:
        """The columns of delivery or loss rates: none, one, or one for each direction."""
        return [column for column in self.columns if column.role in RATES]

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
        """The spellings of the weight 0, which means that there is no link."""
        if "weight" not in self.used:
            return set()
        return {cell for cell in self.values(self.used["weight"]) if read_number(cell) == 0}

    @cached_property
    def linked(self) -> list[bool]:
        """Whether each row stands for a link. The other rows only name nodes, or a time."""
        weights: Sequence[str] = [""] * len(self.rows)
        if self.zeros:
            weights = self.used["weight"].cells
        rows = zip(self.pairs, self.switches("connected"), weights, strict=True)
        return [is_up and any(pair) and weight not in self.zeros for pair, is_up, weight in rows]


def is_directed(table: EdgeTable, asked: bool | None, notes: list[str]) -> bool:
    """Decide by Gephi's column ``Type``, or as `asked`, or by a one-way header, unless each row has its reverse."""
    kinds = table.used["type"].cells if "type" in table.used else ()
    for kind in filter(None, dict.fromkeys(kinds)):
        place = f"line {table.rows[kinds.index(kind)][0]}"
        directed = {"directed": True, "undirected": False}.get(kind.lower())
        if directed is None:
            roles = [IGNORED if column.role == "type" else column.role for column in table.columns]
            ignoring = as_option(roles, table.one_way)
            raise GraphError(
                f"{place}: the type of an edge must be 'Directed' or 'Undirected', not {kind!r}; pass "
                f"{ignoring} to ignore each column marked -, or write delivery or loss for columns of rates"
            )
        if asked not in (None, directed):
            raise GraphError(
                f"{place}: the edge is {kind!r}, which conflicts with an earlier edge or with the requested direction"
            )
        asked = directed
    if asked is None and table.one_way:
        others = (column.cells for role, column in table.used.items() if role not in ("source", "target"))
        rows = set(zip(table.pairs, *others, strict=True))
        if any((pair[::-1], *rest) not in rows for pair, *rest in rows):
            notes.append(ONE_WAY_HEADER)
            return True
    if asked is None and not all(table.linked):
        _require_two_way(table)
    return bool(asked)


def _require_two_way(table: EdgeTable) -> None:
    """Refuse a table in which a link exists, while another row says that its reverse does not."""
    keys = list(zip(table.pairs, *table.clocks, strict=True))
    absent = set(keys) - set(compress(keys, table.linked))
    for (line, _), ((u, v), *when) in compress(zip(table.rows, keys, strict=True), table.linked):
        if ((v, u), *when) in absent:
            raise GraphError(
                f"line {line}: {u!r} has a link to {v!r}, but the reverse link is listed as absent; pass --directed, "
                "or --undirected to use each link in both directions"
            )


def has_attributes(cells: Sequence[str]) -> bool:
    """Return whether a row has a Python dict after its nodes, as networkx writes the attributes of an edge."""
    return len(cells) > 2 and cells[2].startswith("{")


def _attribute_columns(table: EdgeTable) -> dict[str, Column]:
    """Return the columns that become edge attributes, by name: the weights, and those that topokit chose to ignore."""
    columns = {}
    if not table.is_given:
        for number, column in enumerate(table.columns, 1):
            if column.role != IGNORED:
                continue
            if column.heading.lower() == "weight":  # under this name, it would not be ignored
                columns[f"column {number}"] = column
            else:
                columns[column.heading] = column
    if "weight" in table.used:
        columns["weight"] = table.used["weight"]
    return columns


def attributes_in(table: EdgeTable, row: int, separator: str) -> dict[str, Any]:
    """Return the weight in a row and its ignored cells, or the Python dict that networkx writes in their place."""
    line, cells = table.rows[row]
    if not has_attributes(cells):
        columns = _attribute_columns(table)
        return {name: column.cells[row] for name, column in columns.items() if column.cells[row]}
    text = separator.join(cells[2:])
    try:
        return dict(ast.literal_eval(text))
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
        raise GraphError(f"line {line}: {text!r} cannot be read as edge attributes such as {{'weight': 0.5}}") from None
