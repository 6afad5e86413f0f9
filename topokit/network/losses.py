"""Read each link's loss rate from a table, a frame or a matrix, and match its nodes with those of a schedule."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, TypeAlias
from unicodedata import normalize

import numpy as np
from numpy.typing import ArrayLike

from topokit.errors import InputError, did_you_mean, listed, located
from topokit.kinds.failing import check_probability
from topokit.kinds.link_losses import LinkLosses
from topokit.node_names import integer_of
from topokit.readers.edge_tables import edge_columns
from topokit.readers.matrix_files import table_of, unpacked
from topokit.readers.table_extras import explained, totals_row, units_row
from topokit.text.columns import LOSSES, Column, by_headings, filled, summary, with_roles
from topokit.text.files import Row, Table, as_text, read_bytes, read_number
from topokit.text.frames import Frame, has_same_names, is_frame, is_numbered, table_of_frame

PERCENT = re.compile(r"(?i)%|percent|pct")


@dataclass(frozen=True)
class LossTable:
    """Loss rates between named nodes: the place of each row, its two nodes and its rate."""

    origin: str
    rows: tuple[tuple[str, str, str, float], ...]
    notes: tuple[str, ...] = ()

    def of_nodes(self, nodes: int, labels: Sequence[int | str] | None) -> LinkLosses:
        """Match the names with the nodes' `labels`. Without labels, the names must be the numbers."""
        numbers = {_plain(name): k for k, name in enumerate(labels or range(nodes))}
        ends = []
        with located(self.origin):
            for place, *names, _ in self.rows:
                for name in map(_plain, names):
                    if name not in numbers:
                        advice = did_you_mean(name, numbers) if labels and name[:1].isalpha() else ""
                        known = advice or f"its nodes are {listed(numbers, most=4)}"
                        raise InputError(f"{place}: the schedule has no node {name[:40]!r}; {known}")
                    ends.append(numbers[name])
            return LinkLosses(nodes, ends[::2], ends[1::2], [row[-1] for row in self.rows], labels)


LinkFailuresLike: TypeAlias = "float | str | Path | Frame | ArrayLike | LossTable | LinkLosses"


def as_link_failures(what: LinkFailuresLike, nodes: int, labels: Sequence[int | str] | None) -> float | LinkLosses:
    """Convert the argument ``link_failures`` of `topokit.with_failures` for a schedule with these nodes and labels.

    Examples
    --------
    >>> as_link_failures(0.1, 2, None), as_link_failures([[0, 0.2], [0.2, 0]], 2, None).rates([0], [1]).tolist()
    (0.1, [0.2])
    """
    if isinstance(what, LinkLosses):
        return what
    if isinstance(what, LossTable):
        return what.of_nodes(nodes, labels)
    if not has_own_rates(what):
        return check_probability(what, "link")
    if isinstance(what, str | os.PathLike):
        return read_losses(what).of_nodes(nodes, labels)
    if is_frame(what) and not _is_plain_matrix(what):
        return _of_frame(what).of_nodes(nodes, labels)
    return _of_matrix(what, nodes, labels)


def has_own_rates(what: Any) -> bool:
    """Return whether `what` is a file, a table or a matrix of rates, as opposed to one or several probabilities."""
    if isinstance(what, list | tuple):
        return bool(what) and all(isinstance(row, list | tuple) for row in what)
    if isinstance(what, str):
        return read_number(what.removesuffix("%")) is None
    return isinstance(what, os.PathLike | LossTable | LinkLosses) or getattr(what, "ndim", 0) == 2


def name_of_losses(what: Any) -> str:
    """Name the links' own rates in a table of results: by their file, if they have one."""
    origin = what.origin if isinstance(what, LossTable) else what
    return os.fspath(origin) if isinstance(origin, str | os.PathLike) else "own rates"


def read_losses(path: str | os.PathLike[str], header: str | None = None) -> LossTable:
    """Read a table with the roles source, target and loss, which `header` may give to its columns."""
    data = read_bytes(Path(path))
    with located(os.fspath(path)):
        return _of_table(os.fspath(path), table_of(as_text(unpacked(data))), header)


def _plain(name: object) -> str:
    """Spell a node's name as the readers of graphs do, for which 7 and "7.0" are the same node."""
    number = integer_of(name)
    return normalize("NFC", str(name)) if number is None else str(number)


def _is_plain_matrix(frame: Any) -> bool:
    return frame.shape[0] == frame.shape[1] and is_numbered(frame.index) and is_numbered(frame.columns)


def _of_matrix(what: Any, nodes: int, labels: Sequence[int | str] | None) -> LinkLosses:
    expected = f"a matrix of loss rates must be a dense array of {nodes} x {nodes} numbers"
    try:
        matrix = np.asarray(what, dtype=np.float64)
    except (TypeError, ValueError):
        raise InputError(
            f"{expected}; for a list of links, pass a frame with the columns source, target, loss"
        ) from None
    if matrix.shape != (nodes, nodes):
        raise InputError(f"{expected}, got the shape {matrix.shape}")
    source, target = np.nonzero(~np.isnan(matrix))
    return LinkLosses(nodes, source, target, matrix[source, target], labels)


def _of_frame(frame: Any) -> LossTable:
    origin = "the frame of loss rates"
    with located(origin):
        if not has_same_names(frame):
            table = table_of_frame(frame)
            headless = table._replace(rows=table.rows[1:], header_rows=0)
            return _of_table(origin, headless if is_numbered(frame.columns) else table, None)
        cells = [(f"row {u}", str(u), str(v), str(cell)) for v in frame for u, cell in frame[v].dropna().items()]
        return LossTable(origin, tuple((place, u, v, _rate(place, cell, "")) for place, u, v, cell in cells))


def _of_table(origin: str, table: Table, header: str | None) -> LossTable:
    rows, columns = _columns(table, header)
    used = {column.role: column for column in columns}
    unit = "%" if PERCENT.search(f"{used['loss'].heading} {header}") else ""
    found = []
    with explained(table.rows, units_row, totals_row):
        for (line, _), u, v, cell in zip(rows, *(used[role].cells for role in LOSSES), strict=True):
            if not u or u != v:  # a self-loop has no rate
                found.append((f"line {line}", u, v, _rate(f"line {line}", cell, unit)))
    is_plain = [column.heading.lower() for column in columns] == list(LOSSES)
    return LossTable(origin, tuple(found), (*table.notes, *([] if is_plain else [summary(columns)])))


def _columns(table: Table, header: str | None) -> tuple[list[Row], list[Column]]:
    """Return the rows below the header, and the columns with their roles."""
    first, named = edge_columns(table) if table.rows else (0, [])
    rows = table.rows[first:]
    if not rows:
        raise InputError("the table has no links; expected rows of source,target,loss")
    columns = by_headings(table.rows[first - 1][1], ["loss"]) if first else []
    for k, column in enumerate(named):
        if column.role in LOSSES:
            columns[k] = column
    columns = filled(columns, rows)
    if header is not None or (not first and len(columns) == len(LOSSES)):
        columns = with_roles(columns, header or ",".join(LOSSES), LOSSES)
    elif first and len(columns) > (width := len(table.rows[first - 1][1])):  # as with decimal commas without quotes
        line, cells = next(row for row in rows if len(row[1]) > width)
        raise InputError(f"line {line} has {len(cells)} cells, but the header has {width}")
    if missing := [role for role in LOSSES if all(column.role != role for column in columns)]:
        raise InputError(
            f"no column has the role {missing[0]}; name the columns source, target and loss, or pass one role for each "
            "column in --header, with - for unused ones; the loss is the share of messages that do not arrive, which "
            "is 1 minus the delivery rate"
        )
    return rows, columns


def _rate(place: str, cell: str, unit: str) -> float:
    number = read_number(cell.removesuffix("%").strip())
    if number is not None and (unit or cell.endswith("%")):
        number = float(Decimal(repr(float(number))) / 100)  # so that 7% is exactly 0.07
    if number is None or not 0 <= number <= 1:
        raise InputError(
            f"{place}: the loss is {cell[:40]!r}; expected 0 to 1, or a percentage with % in the cell or in the heading"
        )
    return float(number)
