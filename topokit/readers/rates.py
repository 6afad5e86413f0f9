"""Read measured delivery and loss rates, and combine the two directions of each link."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from decimal import Decimal
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple, TypeAlias

from topokit.errors import GraphError, count, listed
from topokit.matrix import Graph
from topokit.text.columns import PERCENT, RATES, Column, column_of
from topokit.text.files import read_number

Pair: TypeAlias = tuple[Hashable, Hashable]
COUNTED = ("lost", "losses", "failures")  # beside other columns of a graph, these hold numbers of events
ONE_RATE = "each link has the same loss in both directions, and got that rate; to multiply them, pass a column delivery"


class Measured(NamedTuple):
    """The share of the messages from one node to another that arrive, and where it was given."""

    source: Hashable
    target: Hashable
    delivery: Decimal  # so that a loss of 7% remains exactly 0.07
    place: str
    role: str = "delivery"  # how the user gave the rate


def measured(source: Hashable, target: Hashable, columns: Sequence[Column], row: int, place: str) -> Measured:
    """Read the rate in one row of the columns of `RATES`. Two columns hold the two directions of a link."""
    delivery = prod((_delivery(column, column.cells[row], place) for column in columns), start=Decimal(1))
    return Measured(source, target, delivery, place, columns[0].role)


def _delivery(column: Column, cell: str, place: str) -> Decimal:
    if not cell:
        raise GraphError(
            f"{place}: the {column.role} is ''; enter a rate for a link that was not measured, such as "
            f"{int(column.role == 'delivery')} if it is reliable, or delete the row"
        )
    number = read_number(cell.removesuffix("%").strip())
    share = None if number is None else Decimal(repr(float(number)))
    if share is not None and PERCENT.search(f"{column.heading} {column.unit} {cell}"):
        share /= 100
    if share is None or not share.is_finite() or not 0 <= share <= 1:
        other = "if it is no share of the messages, rename it, or write - for it in --header"
        raise GraphError(
            f"{place}: the {column.role} is {cell[:40]!r}; expected 0 to 1, or a percentage with % in "
            f"the cell or in the heading; {other}"
        )
    return share if column.role == "delivery" else 1 - share


@lru_cache(maxsize=100)
def rate_named(name: str) -> Column | None:
    """Return the column of rates that a heading or the name of an edge's attribute stands for, if any.

    Examples
    --------
    >>> rate_named("PDR").role, rate_named("weight")
    ('delivery', None)
    """
    column = column_of(name, RATES)
    return column if column.role in RATES and name.lower() not in COUNTED else None


def rates_among(attributes: Mapping[Any, Any]) -> list[Column]:
    """Return the first attribute of an edge that is a rate, as a column with one cell, or nothing."""
    found = ((rate_named(str(name)), value) for name, value in attributes.items())
    return [column._replace(cells=[str(value)]) for column, value in found if column is not None][:1]


def has_rates(graph: Graph) -> bool:
    """Return whether an edge of a networkx graph has a delivery or loss rate."""
    return any(rates_among(data) for *_, data in graph.edges(data=True) if data)


def has_both_directions(rows: Iterable[Measured]) -> bool:
    """Return whether the rows are directions and not links, because some pair has a row for each direction."""
    pairs = {(row.source, row.target) for row in rows}
    return any((v, u) in pairs for u, v in pairs)


def repeats_losses(rows: Sequence[Measured]) -> bool:
    """Return whether the rows repeat each link's loss in its other direction, as a symmetric matrix does."""
    rates = {(frozenset(row[:2]), row.delivery) for row in rows}
    return has_both_directions(rows) and rows[0].role == "loss" and len(rates) == len({pair for pair, _ in rates})


def link_losses(rows: Sequence[Measured], *, one_way: bool = False) -> tuple[dict[Pair, float], str]:
    """Return the loss rate of each listed pair, which is 1 if it is no link, and a note that counts those pairs.

    An exchange needs both directions, so their delivery rates multiply, unless `repeats_losses` holds. If the rows are
    directions, one without a row never delivers. With `one_way`, a direction that delivers is a link by itself.

    Examples
    --------
    >>> heard = [("a", "b", "0.9"), ("b", "a", "0.5"), ("a", "c", "1")]
    >>> link_losses([Measured(u, v, Decimal(rate), "") for u, v, rate in heard])[0]
    {('a', 'b'): 0.55, ('b', 'a'): 0.55, ('a', 'c'): 1.0}
    """
    found: dict[Pair, Measured] = {}
    for row in rows:
        if (first := found.setdefault((row.source, row.target), row)).delivery != row.delivery:
            raise GraphError(
                f"{row.place}: {row.source} - {row.target} has another rate than in {first.place}; give it one row, "
                "such as with the mean of its measurements"
            )
    needs_reverse = not one_way and has_both_directions(rows)
    is_repeated = repeats_losses(rows)
    losses, halves = {}, []
    for (u, v), row in found.items():
        back = found[v, u].delivery if (v, u) in found else Decimal(0)
        counts = (back and not is_repeated) or (needs_reverse and not back)
        losses[u, v] = float(1 - row.delivery * (back if counts else 1))
        halves += [f"{u} to {v}"] if needs_reverse and row.delivery and not back else []
    dead = len({frozenset(pair) for pair, loss in losses.items() if loss == 1}) - len(halves)
    parts = [f"{count(dead, 'pair')} with no delivery"] if dead else []
    parts += (
        [f"{count(len(halves), 'pair')} with delivery in one direction only, such as {halves[0]}"] if halves else []
    )
    advice = "; if each row is a two-way link, list no pair twice" if 2 * len(halves) > len(losses) else ""
    return losses, f"left out {listed(parts)}{advice}" if parts else ""
