"""What the rows of a table of edges say, once its columns have roles: links, directions and weights."""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import compress
from typing import Any, NamedTuple

from topokit.errors import GraphError
from topokit.graphs.links import ONE_WAY_HEADER_NOTE
from topokit.text.cells import Row
from topokit.text.columns import IGNORED_ROLE, RATE_ROLES, InputColumn, format_header_with_role
from topokit.text.files import MISSING_VALUE_WORDS, read_number
from topokit.text.pairs import read_link_states
from topokit.text.times import RoundLength

TIME_ROLES = ("round", "time", "date")
ONE_WAY_ARROWS_NOTE = "the arrows make the links one-way; for two-way links, pass --undirected"


class ReadOptions(NamedTuple):
    """How the user asked to read a file; see `topokit.as_schedule`."""

    directed: bool | None = None
    header: str | None = None
    round_length: RoundLength | None = None
    is_graph: bool = False  # whether the user passed it as a graph, or with a rule for its weights
    merges: bool = False  # whether only the union of all rounds is needed
    returns_weights: bool = False  # whether each edge must have a single weight, whichever rule follows
    may_be_apart: bool = False  # whether one doubly stochastic matrix need not connect its nodes
    keeps_attributes: bool = False  # whether the user's own code gets the columns that have no role


@dataclass(frozen=True)
class EdgeTable:
    """The rows of a table of edges below its header, and the same cells by column."""

    rows: list[Row]
    columns: list[InputColumn]
    attribute_texts: Mapping[int, str]  # by line, the dict that networkx writes after the nodes
    has_header: bool = True
    is_given: bool = False  # whether the user named the roles
    one_way: bool = False  # whether the headings imply a direction

    @cached_property
    def columns_by_role(self) -> dict[str, InputColumn]:
        """The columns by their roles."""
        return {column.role: column for column in self.columns if column.role != IGNORED_ROLE}

    @cached_property
    def pairs(self) -> list[tuple[str, str]]:
        """The source and the target in each row."""
        return list(zip(self.columns_by_role["source"].cells, self.columns_by_role["target"].cells, strict=True))

    @property
    def time_columns(self) -> list[Sequence[str]]:
        """The cells of the columns that say when a link exists."""
        return [self.columns_by_role[role].cells for role in TIME_ROLES if role in self.columns_by_role]

    @cached_property
    def rate_columns(self) -> list[InputColumn]:
        """The columns of delivery or loss rates: none, one, or one for each direction."""
        return [column for column in self.columns if column.role in RATE_ROLES]

    @cached_property
    def lists_all_pairs(self) -> bool:
        """Whether every pair of more than three nodes has a row, at every time."""
        pairs = {frozenset(pair) for pair in set(self.pairs) if pair[0] != pair[1]}
        nodes = len(frozenset().union(*pairs))
        times = len(set(zip(*self.time_columns, strict=True)))
        return nodes > 3 and len(pairs) == nodes * (nodes - 1) // 2 and len(self.rows) >= times * len(pairs)

    @cached_property
    def own_columns(self) -> list[InputColumn]:
        """The columns that a user's weighting gets under their headings."""
        if not self.has_header:
            return []
        roles = (IGNORED_ROLE, "weight", "connected", "duration", *RATE_ROLES)
        return [column for column in self.columns if column.role in roles and column.heading != "weight"]

    @cached_property
    def _own_values(self) -> list[Mapping[str, float | str]]:
        return [_values_by_cell(column) for column in self.own_columns]

    def own_attributes(self, row: int) -> dict[str, float | str]:
        """Return the values of a row in the `own_columns`, except for missing ones."""
        attributes = {}
        for column, values in zip(self.own_columns, self._own_values, strict=True):
            if column.cells[row] in values:
                attributes[column.heading] = values[column.cells[row]]
        return attributes

    def values(self, column: InputColumn) -> set[str]:
        """Return the distinct cells of a column, outside the rows of self-loops."""
        return {cell for cell, (u, v) in zip(column.cells, self.pairs, strict=True) if u != v}

    def varies_for_a_pair(self, column: InputColumn) -> bool:
        """Return whether two rows with the same nodes and the same time differ in a column."""
        keys = list(zip(self.pairs, *self.time_columns, strict=True))
        return len(set(zip(keys, column.cells, strict=True))) > len(set(keys))

    def read_link_states(self, role: str) -> list[bool]:
        """Return for each row whether a column says that the link exists. Without that column, all links exist."""
        if role not in self.columns_by_role:
            return [True] * len(self.rows)
        return read_link_states(self.columns_by_role[role], self.rows)

    @cached_property
    def zero_weight_cells(self) -> set[str]:
        """The spellings of the weight 0, which means that there is no link."""
        if "weight" not in self.columns_by_role:
            return set()
        return {cell for cell in self.values(self.columns_by_role["weight"]) if read_number(cell) == 0}

    @cached_property
    def row_is_link(self) -> list[bool]:
        """Whether each row stands for a link. The other rows only name nodes, or a time."""
        weights: Sequence[str] = [""] * len(self.rows)
        if self.zero_weight_cells:
            weights = self.columns_by_role["weight"].cells
        rows = zip(self.pairs, self.read_link_states("connected"), weights, strict=True)
        return [is_up and any(pair) and weight not in self.zero_weight_cells for pair, is_up, weight in rows]


def _values_by_cell(column: InputColumn) -> Mapping[str, float | str]:
    """Read a column as numbers if it has only those and missing values, and otherwise as text."""
    cells = set(column.cells) - {""}
    numbers = {}
    for cell in cells:
        number = read_number(cell)
        if number is not None:
            numbers[cell] = float(number)
        elif cell.lower() not in MISSING_VALUE_WORDS:
            return {text: text for text in cells}
    return numbers


def require_known_edge_types(table: EdgeTable) -> None:
    """Refuse a column ``Type`` that has other words than Gephi's."""
    column = table.columns_by_role.get("type")
    if column is None:
        return
    for (line, _), cell in zip(table.rows, column.cells, strict=True):
        if cell.lower() not in ("", "directed", "undirected"):
            raise GraphError(
                f"line {line}: the type of an edge must be 'Directed' or 'Undirected', not {cell!r}; pass "
                f"{format_header_with_role(table.columns, column, IGNORED_ROLE)} to ignore each column marked -, or "
                "write delivery or loss for columns of rates"
            )


def infer_directed(table: EdgeTable, requested: bool | None, notes: list[str]) -> bool:
    """Decide by Gephi's column ``Type``, or as `requested`, or by a one-way header, unless each row has its reverse."""
    edge_types = table.columns_by_role["type"].cells if "type" in table.columns_by_role else ()
    for edge_type in filter(None, dict.fromkeys(edge_types)):
        place = f"line {table.rows[edge_types.index(edge_type)][0]}"
        directed = edge_type.lower() == "directed"
        if requested not in (None, directed):
            raise GraphError(
                f"{place}: the edge is {edge_type!r}, which conflicts with an earlier edge or with the requested "
                "direction"
            )
        requested = directed
    if requested is None and table.one_way:
        others = (column.cells for role, column in table.columns_by_role.items() if role not in ("source", "target"))
        rows = set(zip(table.pairs, *others, strict=True))
        if any((pair[::-1], *rest) not in rows for pair, *rest in rows):
            notes.append(ONE_WAY_HEADER_NOTE if table.has_header else ONE_WAY_ARROWS_NOTE)
            return True
    if requested is None and not all(table.row_is_link):
        _require_symmetric_links(table)
    return bool(requested)


def _require_symmetric_links(table: EdgeTable) -> None:
    """Refuse a table in which a link exists, while another row says that its reverse does not."""
    keys = list(zip(table.pairs, *table.time_columns, strict=True))
    absent = set(keys) - set(compress(keys, table.row_is_link))
    for (line, _), ((u, v), *when) in compress(zip(table.rows, keys, strict=True), table.row_is_link):
        if ((v, u), *when) in absent:
            raise GraphError(
                f"line {line}: {u!r} has a link to {v!r}, but the reverse link is listed as absent; pass --directed, "
                "or --undirected to use each link in both directions"
            )


def has_attribute_dict(cells: Sequence[str]) -> bool:
    """Return whether a row has a Python dict after its nodes, as networkx writes the attributes of an edge."""
    return len(cells) > 2 and cells[2].startswith("{")


def _attribute_columns(table: EdgeTable) -> dict[str, InputColumn]:
    """Return the columns that become edge attributes, by name: the weights, and those that topokit chose to ignore."""
    columns = {}
    if not table.is_given:
        for number, column in enumerate(table.columns, 1):
            if column.role != IGNORED_ROLE:
                continue
            if column.heading.lower() == "weight":  # under this name, it would not be ignored
                columns[f"column {number}"] = column
            else:
                columns[column.heading] = column
    if "weight" in table.columns_by_role:
        columns["weight"] = table.columns_by_role["weight"]
    return columns


def read_edge_attributes(table: EdgeTable, row: int) -> dict[str, Any]:
    """Return the weight in a row and its ignored cells, or the Python dict that networkx writes in their place."""
    line, _ = table.rows[row]
    if line not in table.attribute_texts:
        columns = _attribute_columns(table)
        return {name: column.cells[row] for name, column in columns.items() if column.cells[row]}
    text = table.attribute_texts[line]
    try:
        return dict(ast.literal_eval(text))
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
        raise GraphError(
            f"line {line}: {text[:80]!r} cannot be read as edge attributes such as {{'weight': 0.5}}"
        ) from None
