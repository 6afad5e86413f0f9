"""Read measured delivery and loss rates, and combine the two directions of each link."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from math import prod
from statistics import mean
from typing import Any, NamedTuple, TypeAlias

import networkx as nx

from topokit.errors import GraphError, count, join_with_and
from topokit.matrix import Graph
from topokit.text.columns import PERCENT_PATTERN, RATE_ROLES, InputColumn, is_no_share, parse_heading
from topokit.text.files import read_number

NodePair: TypeAlias = tuple[Hashable, Hashable]
EVENT_COUNT_HEADINGS = ("lost", "losses", "failures")  # beside other columns of a graph, these hold numbers of events
SYMMETRIC_LOSS_NOTE = (
    "each link has the same loss in both directions, and got that rate; to multiply them, pass a column delivery"
)
DELIVERY_HEADER_ADVICE = "if its entries are delivery rates, pass --header delivery (in Python, header=)"


class RateCell(NamedTuple):
    """Where the rate from one node to another is. Two columns hold the two directions of a link."""

    source: Hashable
    target: Hashable
    columns: Sequence[InputColumn]
    row: int
    place: str


class MeasuredDelivery(NamedTuple):
    """The share of the messages from one node to another that arrive, and where it was given."""

    source: Hashable
    target: Hashable
    delivery: Decimal  # so that a loss of 7% remains exactly 0.07
    place: str
    role: str = "delivery"  # how the user gave the rate

    @property
    def pair(self) -> NodePair:
        """The source and the target."""
        return self.source, self.target


def read_delivery_rates(
    cells: Iterable[RateCell], notes: list[str], *, may_repeat: bool = False
) -> list[MeasuredDelivery]:
    """Read one rate for each direction.

    Pairs `may_repeat` if the user has left out a column, such as a time, that tells their rows apart.
    """
    rates_by_pair: dict[NodePair, list[MeasuredDelivery]] = {}
    for u, v, columns, row, place in cells:
        delivery = prod(
            (_parse_delivery_rate(column, column.cells[row], place) for column in columns), start=Decimal(1)
        )
        rows = rates_by_pair.setdefault((u, v), [])
        rows.append(MeasuredDelivery(u, v, delivery, place, columns[0].role))
        if delivery != rows[0].delivery and not may_repeat:
            raise GraphError(
                f"{place}: {u} - {v} has another rate than in {rows[0].place}; give it one row, or for the mean of "
                "its rows, pass --header with - for the column that tells them apart"
            )
    if may_repeat and any(len(rows) > 1 for rows in rates_by_pair.values()):
        notes.append("pairs with several rows got the mean of their rates")
        return [rows[0]._replace(delivery=mean(row.delivery for row in rows)) for rows in rates_by_pair.values()]
    return [rows[0] for rows in rates_by_pair.values()]


def _parse_delivery_rate(column: InputColumn, cell: str, place: str) -> Decimal:
    """Read a cell with a delivery or a loss rate, and return the share of the messages that arrive."""
    if not cell:
        reliable_rate = 1 if column.role == "delivery" else 0
        raise GraphError(
            f"{place}: the {column.role} is ''; enter a rate for a link that was not measured, such as "
            f"{reliable_rate} if it is reliable, or delete the row"
        )
    number = read_number(cell.removesuffix("%").strip())
    share = None
    if number is not None:
        share = Decimal(repr(float(number)))
        if PERCENT_PATTERN.search(f"{column.heading} {column.unit} {cell}"):
            share /= 100
    if share is None or not share.is_finite() or not 0 <= share <= 1:
        advice = "if it is no share of the messages, rename it, or write - for it in --header"
        raise GraphError(
            f"{place}: the {column.role} is {cell[:40]!r}; expected 0 to 1, or a percentage with % in "
            f"the cell or in the heading; {advice}"
        )
    if column.role == "delivery":
        return share
    return 1 - share


@lru_cache(maxsize=100)
def rate_column_for_name(name: str) -> InputColumn | None:
    """Return the column of rates that a heading or the name of an edge's attribute stands for, if any.

    Examples
    --------
    >>> rate_column_for_name("PDR").role, rate_column_for_name("weight")
    ('delivery', None)
    """
    column = parse_heading(name, RATE_ROLES)
    if column.role in RATE_ROLES and not is_no_share(column) and name.lower() not in EVENT_COUNT_HEADINGS:
        return column
    return None


def find_rate_attribute(attributes: Mapping[Any, Any]) -> list[InputColumn]:
    """Return the first attribute of an edge that is a rate, as a column with one cell, or nothing."""
    for name, value in attributes.items():
        column = rate_column_for_name(str(name))
        if column is not None:
            return [column._replace(cells=[str(value)])]
    return []


def has_loss_rates(graph: Graph) -> bool:
    """Return whether an edge of a networkx graph has a delivery or loss rate."""
    return any(find_rate_attribute(data) for *_, data in graph.edges(data=True) if data)


def has_both_directions(rows: Iterable[MeasuredDelivery]) -> bool:
    """Return whether the rows are directions and not links, because some pair has a row for each direction."""
    pairs = {row.pair for row in rows}
    return any((v, u) in pairs for u, v in pairs)


def require_enough_reverse_rows(rows: Sequence[MeasuredDelivery]) -> None:
    """Refuse to take rows for directions if most pairs have only one, and the others do not connect the nodes."""
    pairs = {row.pair for row in rows}
    with_reverse = [row.pair for row in rows if (row.target, row.source) in pairs]
    num_without_reverse = len(pairs) - len(with_reverse)
    if not with_reverse or len(with_reverse) > 2 * num_without_reverse:
        return
    graph: Graph = nx.Graph(with_reverse)
    graph.add_nodes_from(node for pair in pairs for node in pair)
    if not nx.is_connected(graph):
        u, v = with_reverse[0]
        raise GraphError(
            f"{u} - {v} is listed in both directions, but too few other pairs are; list each "
            "link once, or all in both directions, or for one-way links, pass --directed"
        )


def has_symmetric_losses(rows: Sequence[MeasuredDelivery]) -> bool:
    """Return whether the rows repeat each link's loss in its other direction, as a symmetric matrix does."""
    if not has_both_directions(rows) or rows[0].role != "loss":
        return False
    link_rates = {(frozenset(row.pair), row.delivery) for row in rows}
    links = {link for link, _ in link_rates}
    return len(link_rates) == len(links)


def compute_link_losses(
    rows: Sequence[MeasuredDelivery], *, one_way: bool = False
) -> tuple[dict[NodePair, float], str]:
    """Return the loss rate of each listed pair, which is 1 if it is no link, and a note that counts those pairs.

    An exchange needs both directions, so their delivery rates multiply, unless `has_symmetric_losses` holds. If the
    rows are directions, one without a row never delivers. With `one_way`, a direction that delivers is a link by
    itself.

    Examples
    --------
    >>> heard = [("a", "b", "0.9"), ("b", "a", "0.5"), ("a", "c", "1")]
    >>> compute_link_losses([MeasuredDelivery(u, v, Decimal(rate), "") for u, v, rate in heard])[0]
    {('a', 'b'): 0.55, ('b', 'a'): 0.55, ('a', 'c'): 1.0}
    """
    deliveries = {row.pair: row.delivery for row in rows}
    needs_reverse = not one_way and has_both_directions(rows)
    is_repeated = has_symmetric_losses(rows)
    losses = {}
    one_way_pairs = []
    for (u, v), forward_delivery in deliveries.items():
        reverse_delivery = deliveries.get((v, u), Decimal(0))
        delivery = forward_delivery
        if reverse_delivery == 0:
            if needs_reverse and delivery > 0:
                one_way_pairs.append(f"{u} to {v}")
                delivery = Decimal(0)
        elif not is_repeated:  # an exchange needs both directions
            delivery *= reverse_delivery
        losses[u, v] = float(1 - delivery)
    return losses, _describe_dropped_pairs(losses, one_way_pairs)


def _describe_dropped_pairs(losses: Mapping[NodePair, float], one_way_pairs: Sequence[str]) -> str:
    """Return a note that counts the pairs that are no links, or an empty string if there are none."""
    dropped_pairs = {frozenset(pair) for pair, loss in losses.items() if loss == 1}
    num_without_delivery = len(dropped_pairs) - len(one_way_pairs)
    parts = []
    if num_without_delivery:
        parts.append(f"{count(num_without_delivery, 'pair')} with no delivery")
    if one_way_pairs:
        parts.append(
            f"{count(len(one_way_pairs), 'pair')} with delivery in one direction only, such as {one_way_pairs[0]}"
        )
    if not parts:
        return ""
    note = f"left out {join_with_and(parts)}"
    if 2 * len(one_way_pairs) > len(losses):
        note += "; if each row is a two-way link, list no pair twice"
    return note
