"""The rows of a links file, sorted into its tables: hosts, sites, the fabric, and links as a list or as matrices."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Collection, Sequence
from functools import cached_property
from itertools import repeat
from typing import Any, TypeAlias

import numpy as np

from topokit.errors import InputError, prefixing_errors
from topokit.network.columns import (
    COLUMNS_BY_TABLE,
    MISSING_MEASUREMENT_WORDS,
    QUANTITY_COLUMNS,
    REQUIRED_COLUMNS,
    explain_missing_header,
    find_table_headers,
    find_unit,
    find_unnamed_link_columns,
    is_rate_unit,
    normalise_quantity,
    normalise_unit,
    require_column_for_each_cell,
    require_value,
    table_of_header,
    validate_columns,
)
from topokit.network.link_rows import LinkRowsReader
from topokit.network.measurements import Measurements
from topokit.network.pairs import Pairs
from topokit.network.plain_quantities import read_plain_quantities
from topokit.network.quantities import TIME_UNITS, parse_rate, parse_seconds
from topokit.network.unclear_columns import require_clear_measurements
from topokit.text.cells import Row, match_rows_to_column_names
from topokit.text.columns import (
    HEADING_PATTERNS,
    IGNORED_ROLE,
    LINK_ROLES,
    InputColumn,
    apply_header_roles,
    assign_roles_by_heading,
    describe_titles,
    find_header,
    header_test_for,
    is_header_by_name,
    parse_heading,
    read_columns,
    refuse_totals_in_matrix,
)
from topokit.text.files import read_number
from topokit.text.flat_rows import Cells, FlatRows, FlatTable, is_among
from topokit.text.pairs import numbers_the_columns
from topokit.text.words import names_a_total

Rows: TypeAlias = list[tuple[int, dict[str, str]]]  # a table's rows: each row's line number and cells by column

NO_MATRIX_UNIT_MESSAGE = "without a unit; write the unit into the first cell of the matrix, such as Mbit/s or ms"
UNITS_OF_UNUSED_VALUES = {"bandwidth": "Mbit/s", "latency": "ms", "rtt": "ms"}  # any will do


def read_tables(
    table: FlatTable, measurements: Measurements, header: str | None = None, given: Collection[str] = ()
) -> dict[str, Rows]:
    """Return the rows of the tables of hosts, sites and the fabric, and add the links to `measurements`.

    `given` has the roles, bandwidth or latency, for which the user has passed a value.
    """
    reader = _LinksFileParser(table, measurements, given)
    if header is None:
        position = 0
        while position < len(table.rows):
            position += reader.read_at(position)
    else:
        reader.read_with_roles(header)
    reader.finish()
    return reader.tables


def record_unique_key(lines: dict[Any, int], key: Any, line: int, what: str) -> None:
    """Record in `lines` the line on which `key` appears. Raise `InputError` if the key has appeared before."""
    if key in lines:
        raise InputError(f"{what} already appears in line {lines[key]}")
    lines[key] = line


class _LinksFileParser:
    """A parser that reads the rows of a links file in order, and tracks which table the current row belongs to."""

    def __init__(self, file: FlatTable, measurements: Measurements, given: Collection[str]) -> None:
        self.file = file
        self.given = given
        self.rows = file.rows
        self.decimal_comma = _has_decimal_commas(file)
        self.measurements = measurements
        self.notes = measurements.notes
        self.tables: dict[str, Rows] = {"host": [], "site": [], "fabric": []}
        self.header_lines: dict[str, int] = {}  # the line number of each table's header
        self.table = ""
        self.columns: list[InputColumn] = []
        self.link_rows: LinkRowsReader  # set by the header of the links
        self.unnamed_times_line = 0  # the header of a matrix that does not say whether its times are round trips

    def read_with_roles(self, header: str) -> None:
        """Read all rows as one table of links, with the roles of ``--header``."""
        is_header = header_test_for(header, lambda rows, k: _is_table_start(rows, k) or numbers_the_columns(rows, k))
        data = read_columns(self.file.as_table(), is_header)
        self.notes += data.notes
        columns = apply_header_roles(data, header, LINK_ROLES)
        is_by_name = is_header_by_name(header)
        if is_by_name:  # the other columns are read as without the option
            rows = [(data.header_line, data.headings), *data.rows]
            only_pairs = self.measurements.only_pairs
            require_clear_measurements("from", columns, rows, given=self.given, only_pairs=only_pairs, is_first=True)
        columns = self._with_needed_units(validate_columns("from", columns, self.notes, is_given=not is_by_name))
        reader = LinkRowsReader(
            columns, self.measurements, decimal_comma=self.decimal_comma, has_given_roles=not is_by_name
        )
        reader.read(self._without_totals(FlatRows.of(data.rows)))

    def read_at(self, position: int) -> int:
        """Read the row at `position`, or the matrix or the links that start there. Return the number of rows read."""
        line, cells = self.rows[position]
        if matrix := match_rows_to_column_names(self.rows, position):
            self._read_matrix(line, cells, matrix)
            return 1 + len(matrix)
        with prefixing_errors(f"line {line}"):
            if self.table != "from" and (columns := find_unnamed_link_columns(self.rows, position)):
                self._begin_table("from", position, columns)
                return 1
            if table := table_of_header(cells):
                self._begin_table(table, position, assign_roles_by_heading(cells, COLUMNS_BY_TABLE[table]))
                return 1
            if titles := self._find_titles(position):
                self.notes += describe_titles(titles)
                return len(titles)
            self._refuse_broken_matrix(position)
        return self._read_data(position)

    def _read_data(self, position: int) -> int:
        """Read one row of a small table, or all links up to the next row that may begin something else."""
        if self.table == "from":
            end = self._possible_starts[bisect_right(self._possible_starts, position)]
            self.link_rows.read(self._without_totals(self.rows[position:end]))
            return end - position
        for line, cells in self._without_totals(self.rows[position : position + 1]):
            with prefixing_errors(f"line {line}"):
                self._read_row(line, cells)
        return 1

    @cached_property
    def _possible_starts(self) -> list[int]:
        """The positions of all headers, titles and matrices, among a few others, and the end of the file."""
        first_cells = self.rows.column(0)
        distinct_first_cells = set(first_cells)
        starts = {*find_table_headers(self.rows), len(self.rows)}
        starts.update(np.flatnonzero(self.rows.sizes == 1).tolist())
        # Each name of a matrix's column also begins a row.
        row_names = set(map(str.casefold, distinct_first_cells))
        last_cells = map(str.casefold, self.rows.last_cells())
        ends_in_name = np.fromiter(map(row_names.__contains__, last_cells), bool)
        for k in np.flatnonzero(ends_in_name).tolist():
            if not first_cells[k][:1].isdigit() and match_rows_to_column_names(self.rows, k):
                starts.add(k)
        # In a broken matrix, at least one name does.
        corners = {cell for cell in distinct_first_cells if "b" in cell.lower() and is_rate_unit(find_unit(cell))}
        for k in np.flatnonzero(is_among(first_cells, corners)).tolist():
            if not distinct_first_cells.isdisjoint(self.rows[k][1][1:]):
                starts.add(k)
        return sorted(starts)

    def _begin_table(self, table: str, position: int, columns: Sequence[InputColumn]) -> None:
        require_clear_measurements(
            table,
            columns,
            self.rows[position:],
            given=self.given,
            only_pairs=self.measurements.only_pairs,
            is_first=not (self.header_lines or self.measurements.names),
        )
        line, _ = self.rows[position]
        self.table = table
        record_unique_key(self.header_lines, table, line, f"the table with the column {table}")
        self.columns = self._with_needed_units(validate_columns(table, columns, self.notes))
        if table == "from":
            self.link_rows = LinkRowsReader(self.columns, self.measurements, decimal_comma=self.decimal_comma)

    def _with_needed_units(self, columns: list[InputColumn]) -> list[InputColumn]:
        """Give the measurements a unit, if they have none and their values do not matter."""
        if not self.measurements.only_pairs:
            return columns
        return [column._replace(unit=column.unit or UNITS_OF_UNUSED_VALUES.get(column.role, "")) for column in columns]

    def finish(self) -> None:
        """Refuse a matrix of times that may be round trips. Beside bandwidths, such a matrix has one-way times."""
        self.measurements.header = self.header_lines.get("from")
        # Times without bandwidths often come from ping or a cloud provider's table, which both report round trips.
        if self.unnamed_times_line and not (self.measurements.has_bandwidths or self.measurements.only_pairs):
            raise InputError(
                f"line {self.unnamed_times_line}: these times may be round trips or one way; write 'RTT ms' or "
                "'latency ms' into the first cell, with their unit"
            )

    def _find_titles(self, position: int) -> list[Row]:
        """Return the rows between `position` and a header. Below the first table, a title has only one cell."""
        if self.table == "fabric" and not self.tables["fabric"]:  # its row may also have only one cell
            return []
        is_first = not (self.header_lines or self.measurements.names)
        if not is_first and len(self.rows[position][1]) > 1:
            return []
        rows = self.rows[position:]
        titles, header, _ = find_header(self.file._replace(rows=rows).as_table(), _is_table_start)
        if header is None or not _is_table_start(rows, len(titles)):
            return []
        # A row with several cells and a number is a link that lacks its header.
        if any(len(cells) > 1 and (not is_first or cells[-1][:1].isdigit()) for _, cells in titles):
            return []
        return titles

    def _is_total(self, name: str, cells: Sequence[str]) -> bool:
        """Return whether neither a row's first word nor the next one names a host of another row."""
        words = {cell for cell in cells[cells.index(name) :][:2] if cell[:1].isalpha()}
        places = np.flatnonzero(is_among(self.rows.cells, words))
        return len(np.unique(np.searchsorted(self.rows.starts, places, side="right"))) == 1

    def _without_totals(self, rows: FlatRows) -> FlatRows:
        """Leave out the rows of totals, with a note."""
        names = rows.column(0)
        for k in np.flatnonzero(names == "").tolist():
            names[k] = next(filter(None, rows[k][1]))
        total_names = {name for name in set(names) if not name[:1].isdigit() and names_a_total(name)}
        is_total = is_among(names, total_names)
        for k in np.flatnonzero(is_total).tolist():
            is_total[k] = self._is_total(names[k], rows[k][1])
        self.notes += [f"line {line} was skipped as a total" for line in rows.lines[is_total]]
        return rows[~is_total]

    def _read_row(self, line: int, cells: Sequence[str]) -> None:
        """Read a row of the hosts, the sites or the fabric."""
        if not self.table:
            raise InputError(explain_missing_header(cells))
        require_column_for_each_cell(len(cells), self.columns)
        cells_by_role = {}
        for column, cell in zip(self.columns, cells, strict=False):
            if column.role in QUANTITY_COLUMNS and cell:
                cells_by_role[column.role] = normalise_quantity(column, cell, self.decimal_comma)
            elif column.role != IGNORED_ROLE and cell:
                cells_by_role[column.role] = cell
        for role in REQUIRED_COLUMNS[self.table]:
            require_value(role, role in cells_by_role)
        self.tables[self.table].append((line, cells_by_role))

    def _read_matrix(self, line: int, header: Sequence[str], matrix: Sequence[Row]) -> None:
        corner, *names = header
        words = re.findall(r"[a-z]+", corner.lower())
        roles = [parse_heading(word, LINK_ROLES[:2]).role for word in words]
        ends = [role for role in roles if role != IGNORED_ROLE]
        transposed = ends == ["target", "source"]  # with "To \ From" in the corner, rows are receivers
        is_round_trip = any(map(HEADING_PATTERNS["rtt"].fullmatch, words))
        is_one_way = any(map(HEADING_PATTERNS["latency"].fullmatch, words))
        with prefixing_errors(f"line {line}"):
            refuse_totals_in_matrix(names)
            unit = find_unit(corner)
            column = InputColumn(corner, "", normalise_unit(unit) or "")
        self.measurements.names = self.measurements.names or names
        self.table = ""
        for row_line, (row_name, *cells) in matrix:
            with prefixing_errors(f"line {row_line}"):
                if len(cells) > len(names):
                    raise InputError(
                        f"this matrix row has {len(cells)} values, but the header names {len(names)} hosts"
                    )
                others = np.array(names[: len(cells)], dtype=object)
                values = np.array(cells, dtype=object)
                is_link = np.fromiter(map(str.strip, cells, repeat("-")), object).astype(bool) & (others != row_name)
                pairs = self._read_matrix_row(row_line, row_name, others[is_link], values[is_link], column, transposed)
            if is_round_trip:
                pairs.latency[:] /= 2
            elif not is_one_way and not np.isnan(pairs.latency).all():
                self.unnamed_times_line = line
            self.measurements.add_pairs(pairs)

    def _read_matrix_row(
        self, line: int, name: str, others: Cells, cells: Cells, corner: InputColumn, transposed: bool
    ) -> Pairs:
        """Read the cells between the host `name` and the `others`. Each cell may be a rate or a time."""
        names = np.full(len(others), name, dtype=object)
        sources, targets = (others, names) if transposed else (names, others)
        pairs = self.measurements.parse_pairs(sources, targets, np.full(len(others), line))
        are_rates = corner.unit not in TIME_UNITS
        values = pairs.bandwidth if are_rates else pairs.latency
        values[:] = read_plain_quantities(cells, corner.unit, self.decimal_comma, are_rates=are_rates)
        for k in np.flatnonzero(np.isnan(values)).tolist():
            text = normalise_quantity(corner._replace(role=others[k]), cells[k], self.decimal_comma)
            what = f"the column {others[k]}"
            if text.lower() in MISSING_MEASUREMENT_WORDS:
                continue
            if text[-1].isdigit():
                raise InputError(f"{what} is {text!r}, {NO_MATRIX_UNIT_MESSAGE}")
            if text.lstrip("0123456789.,eE+- ") in TIME_UNITS:
                pairs.latency[k] = parse_seconds(text, what)
            else:
                pairs.bandwidth[k] = parse_rate(text, what)
        return pairs

    def _refuse_broken_matrix(self, position: int) -> None:
        """Raise `InputError` if the rows look like a matrix, but its row names differ from its column names."""
        corner, *column_names = self.rows[position][1]
        if self.table == "from" and not is_rate_unit(find_unit(corner)):  # "us" may be a host name, not microseconds
            return
        if (
            not self.table
            and len(column_names) + 1 == len(self.rows) - position
            and all(read_number(cell) is not None for cell in (corner, *column_names))
        ):
            raise InputError(
                "a matrix needs names: add a first row such as 'RTT ms,a,b,c', whose first cell has the unit, and "
                "begin each row with its name"
            )
        row_names = [cells[0] for _, cells in self.rows[position + 1 : position + 1 + len(column_names)]]
        is_list = bool(corner) and not any(cell[:1].isalpha() for cell in column_names[1:])
        may_be_matrix = bool(find_unit(corner)) or not (self.table or is_list)
        if may_be_matrix and len(column_names) > 1 and _have_common_names(column_names, row_names):
            unmatched = (
                name for name in column_names + row_names if column_names.count(name) != 1 or row_names.count(name) != 1
            )
            odd_name = next(unmatched, corner)
            if names_a_total(odd_name):
                raise InputError(f"the column {odd_name} holds totals; remove it")
            raise InputError(
                f"a matrix needs the same names for its rows and its columns, each once; see {odd_name!r}; "
                "give a host that only sends or only receives an empty column or row, or remove it"
            )


def _has_decimal_commas(file: FlatTable) -> bool:
    if file.separator in ",;":
        return file.separator == ";"
    text = "\n".join(file.rows.cells.tolist())
    return "," in text and bool(re.search("[0-9],[0-9]", text))


def _is_table_start(rows: Sequence[Row], k: int) -> bool:
    return bool(
        table_of_header(rows[k][1]) or match_rows_to_column_names(rows, k) or find_unnamed_link_columns(rows, k)
    )


def _have_common_names(column_names: Sequence[str], row_names: Sequence[str]) -> bool:
    """Return whether the cells `column_names` are names, some of which also start the rows below."""
    return bool({*column_names} & {*row_names}) and not any(
        re.match(r"[0-9.]+\s*[a-zA-Z/]+$", cell) for cell in column_names
    )
