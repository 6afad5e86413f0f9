"""Read the rows of a table of links, one column at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from topokit.errors import InputError
from topokit.matrix import BoolArray, FloatArray
from topokit.network.columns import (
    MISSING_MEASUREMENT_WORDS,
    normalise_quantity,
    require_column_for_each_cell,
    require_value,
)
from topokit.network.measurements import Measurements
from topokit.network.pairs import Pairs
from topokit.network.plain_quantities import read_plain_quantities
from topokit.network.quantities import parse_rate, parse_seconds
from topokit.text.columns import IGNORED_ROLE, MEASUREMENT_ROLES, InputColumn, format_header_with_role, parse_on_off
from topokit.text.flat_rows import Cells, FlatRows, is_among
from topokit.text.pairs import ENDPOINT_ROLES, may_mean_no_link, read_link_state

# If only a column's name implies bit/s, a lower rate suggests a different unit.
MIN_PLAUSIBLE_BYTES_PER_SECOND = 1000


class _QuantityColumn:
    """A column of rates or times. Plain numbers are converted at once, and other cells only where they are needed."""

    def __init__(self, column: InputColumn, cells: Cells, decimal_comma: bool) -> None:
        self.column = column
        self.cells = cells
        is_rate = column.role == "bandwidth"
        self.parse = parse_rate if is_rate else parse_seconds
        self.plain_values = read_plain_quantities(cells, column.unit, decimal_comma, are_rates=is_rate)
        other_cells = set(cells[np.isnan(self.plain_values)])
        self.texts = {cell: normalise_quantity(column, cell, decimal_comma) for cell in other_cells}

    def read(self, is_needed: BoolArray) -> FloatArray:
        """Return the values in the rows that are needed. Other rows, and failed measurements, have NaN."""
        values = np.where(is_needed, self.plain_values, np.nan)
        for row in np.flatnonzero(is_needed & np.isnan(values)).tolist():
            text = self.texts[self.cells[row]]
            if text.lower() not in MISSING_MEASUREMENT_WORDS:
                values[row] = self.parse(text, f"the column {self.column.role}")
        return values


class LinkRowsReader:
    """Adds the rows below one header to the measurements. With `has_given_roles`, the user gave each column a role."""

    def __init__(
        self,
        columns: Sequence[InputColumn],
        measurements: Measurements,
        *,
        decimal_comma: bool,
        has_given_roles: bool = False,
    ) -> None:
        self.columns = columns
        self.measurements = measurements
        self.decimal_comma = decimal_comma
        self.by_role = {column.role: column for column in columns}
        self.may_hide_failures = not has_given_roles and self.by_role.keys().isdisjoint({"success", "connected"})
        self.unique_links: list[Pairs] = []  # those read so far that must not appear again

    def read(self, rows: FlatRows) -> None:
        """Add the rows. An `InputError` names the first invalid line."""
        if not rows:
            return
        try:
            self._read_columns(rows)
            return
        except InputError as error:
            if len(rows) == 1:
                raise InputError(f"line {rows[0][0]}: {error}") from None
        # The first column with an error need not have the first invalid line, so that is found by bisection.
        middle = len(rows) // 2
        self.read(rows[:middle])
        self.read(rows[middle:])

    def _read_columns(self, rows: FlatRows) -> None:
        """Add all rows, or raise `InputError` for any invalid cell and add none."""
        require_column_for_each_cell(rows.sizes.max(), self.columns)
        cells_by_role = {}
        quantities = {}
        for position, column in enumerate(self.columns):
            cells = rows.column(position)
            cells_by_role[column.role] = cells
            if column.role in MEASUREMENT_ROLES:
                quantities[column.role] = _QuantityColumn(column, cells, self.decimal_comma)
            elif column.role == IGNORED_ROLE and self.may_hide_failures and not column.is_named:
                self._refuse_hidden_failures(column, cells)
        for role in ENDPOINT_ROLES:
            require_value(role, all(cells_by_role[role]))
        sources, targets = cells_by_role["source"], cells_by_role["target"]
        pairs = self.measurements.parse_pairs(sources, targets, rows.lines)
        unique_links = self._require_new_links(pairs, sources, targets)
        self._fill_values(pairs, quantities, self._find_working_links(cells_by_role))
        self.measurements.add_pairs(pairs)
        self.unique_links.append(unique_links)

    def _refuse_hidden_failures(self, column: InputColumn, cells: Cells) -> None:
        for cell in set(cells):
            if cell[:1] in ("", *"123456789"):  # this spares the test for a column of dates or counts
                continue
            if may_mean_no_link(column.heading, cell):
                raise InputError(
                    f"{column.heading!r} is {cell}, so the link may not exist; pass "
                    f"{format_header_with_role(self.columns, column, IGNORED_ROLE)} to ignore that column, or "
                    f"{format_header_with_role(self.columns, column, 'success')} to leave out such links"
                )

    def _require_new_links(self, pairs: Pairs, sources: Cells, targets: Cells) -> Pairs:
        """Refuse a link that has appeared before, and return the `pairs` that must not appear again."""
        # A link may appear twice only if the table has extra columns, such as a date, that distinguish the rows.
        if IGNORED_ROLE in self.by_role:
            pairs = pairs.select(self.measurements.has_wildcard(pairs))
        keys = np.concatenate([each.keys for each in (*self.unique_links, pairs)])
        ordered = np.sort(keys)
        repeated = ordered[1:][ordered[1:] == ordered[:-1]]
        if repeated.size:
            lines = np.concatenate([each.line for each in (*self.unique_links, pairs)])
            first_line = lines[keys == repeated[0]][0]
            # `read` shows only the error of a single row.
            raise InputError(f"the link {sources[0]},{targets[0]} already appears in line {first_line}")
        return pairs

    def _find_working_links(self, cells_by_role: dict[str, Cells]) -> BoolArray:
        """Return for each row whether the columns ``success`` and ``connected`` allow its link."""
        works = np.ones(len(cells_by_role["source"]), dtype=bool)
        if "success" in cells_by_role:
            works = _test_cells(cells_by_role["success"], lambda cell: not cell or parse_on_off(cell) is not False)
        if "connected" in cells_by_role:
            heading = self.by_role["connected"].heading
            states = cells_by_role["connected"][works]
            works[works.copy()] = _test_cells(states, lambda cell: read_link_state(heading, cell))
        return works

    def _fill_values(self, pairs: Pairs, quantities: dict[str, _QuantityColumn], works: BoolArray) -> None:
        if "bandwidth" in quantities:
            pairs.bandwidth[:] = quantities["bandwidth"].read(works)
            self._require_plausible_rates(pairs.bandwidth)
        if "latency" in quantities:
            pairs.latency[:] = quantities["latency"].read(works)
        if "rtt" in quantities:
            lacks_latency = works & np.isnan(pairs.latency)
            round_trips = quantities["rtt"].read(lacks_latency)
            pairs.latency[lacks_latency] = round_trips[lacks_latency] / 2

    def _require_plausible_rates(self, rates: FloatArray) -> None:
        heading = self.by_role["bandwidth"].heading
        has_implied_unit = heading.lower() in ("throughput_sent", "throughput_received")
        if has_implied_unit and (rates < MIN_PLAUSIBLE_BYTES_PER_SECOND).any():
            raise InputError(
                f"the values in the column {heading} are too small to be in bit/s; add its unit, as in {heading} "
                "[Mbit/s]"
            )


def _test_cells(cells: Cells, test: Callable[[str], bool]) -> BoolArray:
    """Apply a test to all cells, with one call for each distinct cell."""
    return is_among(cells, set(filter(test, set(cells))))
