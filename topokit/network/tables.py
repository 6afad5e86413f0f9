"""The rows of a links file, sorted into its tables: hosts, sites, the fabric, and links as a list or as matrices."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Any, TypeAlias

from topokit.errors import InputError, prefixing_errors
from topokit.network.columns import (
    COLUMNS_BY_TABLE,
    MISSING_MEASUREMENT_WORDS,
    QUANTITY_COLUMNS,
    REQUIRED_COLUMNS,
    explain_missing_header,
    find_unit,
    find_unnamed_link_columns,
    is_rate_unit,
    normalise_quantity,
    normalise_unit,
    table_of_header,
    validate_columns,
)
from topokit.network.measurements import Measurements, PairMeasurements, parse_link_end
from topokit.network.quantities import TIME_UNITS, parse_rate, parse_seconds
from topokit.network.unclear_columns import require_clear_measurements
from topokit.text.cells import Row, Table, match_rows_to_column_names
from topokit.text.columns import (
    HEADING_PATTERNS,
    IGNORED_ROLE,
    LINK_ROLES,
    MEASUREMENT_ROLES,
    InputColumn,
    apply_header_roles,
    assign_roles_by_heading,
    describe_titles,
    find_header,
    format_header_with_role,
    parse_heading,
    parse_on_off,
    read_columns,
    refuse_totals_in_matrix,
)
from topokit.text.files import read_number
from topokit.text.pairs import may_mean_no_link, numbers_the_columns, read_link_state
from topokit.text.words import names_a_total

Rows: TypeAlias = list[tuple[int, dict[str, str]]]  # a table's rows: each row's line number and cells by column

# If only a column's name implies bit/s, a lower rate suggests a different unit.
MIN_PLAUSIBLE_BYTES_PER_SECOND = 1000
NO_MATRIX_UNIT_MESSAGE = "without a unit; write the unit into the first cell of the matrix, such as Mbit/s or ms"
UNITS_OF_UNUSED_VALUES = {"bandwidth": "Mbit/s", "latency": "ms", "rtt": "ms"}  # any will do


def read_tables(
    table: Table, measurements: Measurements, header: str | None = None, given: Collection[str] = ()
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

    def __init__(self, file: Table, measurements: Measurements, given: Collection[str]) -> None:
        self.file = file
        self.given = given
        self.rows = file.rows
        commas = (re.search("[0-9],[0-9]", cell) for _, cells in file.rows for cell in cells)
        self.decimal_comma = file.separator == ";" or (file.separator != "," and any(commas))
        self.measurements = measurements
        self.notes = measurements.notes
        self.tables: dict[str, Rows] = {"host": [], "site": [], "fabric": []}
        self.header_lines: dict[str, int] = {}  # the line number of each table's header
        self.table = ""
        self.columns: list[InputColumn] = []
        self.has_given_roles = False  # whether the user named the roles of the columns
        self.link_lines: dict[Any, int] = {}  # the line number of each link, to detect duplicates
        self.unnamed_times_line = 0  # the header of a matrix that does not say whether its times are round trips

    def read_with_roles(self, header: str) -> None:
        """Read all rows as one table of links, with the roles of ``--header``."""
        data = read_columns(self.file, lambda rows, k: _is_table_start(rows, k) or numbers_the_columns(rows, k))
        self.notes += data.notes
        self.table = "from"
        self.has_given_roles = True
        columns = apply_header_roles(data.columns, header, LINK_ROLES)
        self.columns = validate_columns(self.table, columns, self.notes, is_given=True)
        for line, cells in data.rows:
            with prefixing_errors(f"line {line}"):
                self._read_row(line, cells)

    def read_at(self, position: int) -> int:
        """Read the row at `position`, or the whole matrix that starts there. Return the number of rows consumed."""
        line, cells = self.rows[position]
        if matrix := match_rows_to_column_names(self.rows, position):
            self._read_matrix(line, cells, matrix)
            return 1 + len(matrix)
        with prefixing_errors(f"line {line}"):
            if self.table != "from" and (columns := find_unnamed_link_columns(self.rows, position)):
                self._begin_table("from", position, columns)
            elif table := table_of_header(cells):
                self._begin_table(table, position, assign_roles_by_heading(cells, COLUMNS_BY_TABLE[table]))
            elif titles := self._find_titles(position):
                self.notes += describe_titles(titles)
                return len(titles)
            else:
                self._refuse_broken_matrix(position)
                self._read_row(line, cells)
        return 1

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
        self.columns = validate_columns(table, columns, self.notes)

    def finish(self) -> None:
        """Refuse a matrix of times that may be round trips. Beside bandwidths, such a matrix has one-way times."""
        self.measurements.header = self.header_lines.get("from")
        has_bandwidths = any(measured.bandwidths for measured in self.measurements.pairs.values())
        # Times without bandwidths often come from ping or a cloud provider's table, which both report round trips.
        if self.unnamed_times_line and not (has_bandwidths or self.measurements.only_pairs):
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
        titles, header, _ = find_header(self.file._replace(rows=rows), _is_table_start)
        if header is None or not _is_table_start(rows, len(titles)):
            return []
        # A row with several cells and a number is a link that lacks its header.
        if any(len(cells) > 1 and (not is_first or cells[-1][:1].isdigit()) for _, cells in titles):
            return []
        return titles

    def _is_total(self, name: str, cells: Sequence[str]) -> bool:
        """Return whether neither a row's first word nor the next one names a host of another row."""
        words = {cell for cell in cells[cells.index(name) :][:2] if cell[:1].isalpha()}
        return sum(not words.isdisjoint(other) for _, other in self.rows) == 1

    def _read_row(self, line: int, cells: Sequence[str]) -> None:
        name = next(filter(None, cells))
        if names_a_total(name) and self._is_total(name, cells):
            self.notes.append(f"line {line} was skipped as a total")
            return
        if not self.table:
            raise InputError(explain_missing_header(cells))
        if len(cells) > len(self.columns):
            headings = ",".join(column.heading for column in self.columns)
            raise InputError(f"there are {len(cells)} cells under {len(self.columns)} columns ({headings})")
        cells_by_role = {}
        has_success = any(column.role in ("success", "connected") for column in self.columns)
        may_hide_failures = self.table == "from" and not self.has_given_roles and not has_success
        for column, cell in zip(self.columns, cells, strict=False):
            if column.role != IGNORED_ROLE and cell:
                if column.role in QUANTITY_COLUMNS:
                    cells_by_role[column.role] = self._read_quantity(column, cell)
                else:
                    cells_by_role[column.role] = cell
            elif may_hide_failures and may_mean_no_link(column.heading, cell):
                raise InputError(
                    f"{column.heading!r} is {cell}, so the link may not exist; pass "
                    f"{format_header_with_role(self.columns, column, IGNORED_ROLE)} to ignore that column, or "
                    f"{format_header_with_role(self.columns, column, 'success')} to leave out such links"
                )
        for name in REQUIRED_COLUMNS[self.table]:
            if name not in cells_by_role:
                raise InputError(f"the column {name} is empty; expected a value")
        if self.table == "from":
            self._read_link(line, cells_by_role)
        else:
            self.tables[self.table].append((line, cells_by_role))

    def _read_quantity(self, column: InputColumn, cell: str) -> str:
        if self.measurements.only_pairs and not column.unit:
            column = column._replace(unit=UNITS_OF_UNUSED_VALUES.get(column.role, ""))
        return normalise_quantity(column, cell, self.decimal_comma)

    def _read_link(self, line: int, cells_by_role: dict[str, str]) -> None:
        source, target = cells_by_role["source"], cells_by_role["target"]
        # A link may appear twice only if the table has extra columns, such as a date, that distinguish the rows.
        if all(column.role != IGNORED_ROLE for column in self.columns) or "*" in (source, target):
            record_unique_key(
                self.link_lines, (parse_link_end(source), parse_link_end(target)), line, f"the link {source},{target}"
            )
        measured = self.measurements.of(source, target, line)
        if cells_by_role.get("success") and parse_on_off(cells_by_role["success"]) is False:
            return
        states = (column for column in self.columns if column.role == "connected")
        if not all(read_link_state(column.heading, cells_by_role.get("connected", "")) for column in states):
            return
        values = {
            name: cells_by_role[name]
            for name in MEASUREMENT_ROLES
            if cells_by_role.get(name, "").lower() not in MISSING_MEASUREMENT_WORDS
        }
        if "bandwidth" in values:
            measured.bandwidths.append(self._parse_bandwidth(values["bandwidth"]))
        if "latency" in values:
            measured.latencies.append(parse_seconds(values["latency"], "the column latency"))
        elif "rtt" in values:
            measured.add_round_trip(parse_seconds(values["rtt"], "the column rtt"))

    def _parse_bandwidth(self, text: str) -> float:
        rate = parse_rate(text, "the column bandwidth")
        heading = next(column.heading for column in self.columns if column.role == "bandwidth")
        if rate < MIN_PLAUSIBLE_BYTES_PER_SECOND and heading.lower() in ("throughput_sent", "throughput_received"):
            raise InputError(
                f"the values in the column {heading} are too small to be in bit/s; add its unit, as in {heading} "
                "[Mbit/s]"
            )
        return rate

    def _read_matrix(self, line: int, header: Sequence[str], matrix: Sequence[Row]) -> None:
        corner, *names = header
        words = re.findall(r"[a-z]+", corner.lower())
        roles = [parse_heading(word, LINK_ROLES[:2]).role for word in words]
        ends = [role for role in roles if role != IGNORED_ROLE]
        transposed = ends == ["target", "source"]  # with "To \ From" in the corner, rows are receivers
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
                for column_name, cell in zip(names, cells, strict=False):
                    if cell.strip("-") and column_name != row_name:
                        pair = (column_name, row_name) if transposed else (row_name, column_name)
                        text = normalise_quantity(column._replace(role=column_name), cell, self.decimal_comma)
                        measured = self.measurements.of(*pair, row_line)
                        self._read_cell(measured, text, f"the column {column_name}", (line, words))

    def _read_cell(self, measured: PairMeasurements, text: str, what: str, corner: Row) -> None:
        """Read a cell of a matrix. `corner` has the line and the words of the matrix's first cell."""
        if text.lower() in MISSING_MEASUREMENT_WORDS:
            return
        if text[-1].isdigit():
            raise InputError(f"{what} is {text!r}, {NO_MATRIX_UNIT_MESSAGE}")
        if text.lstrip("0123456789.,eE+- ") not in TIME_UNITS:
            measured.bandwidths.append(parse_rate(text, what))
            return
        line, words = corner
        seconds = parse_seconds(text, what)
        if any(map(HEADING_PATTERNS["rtt"].fullmatch, words)):
            measured.add_round_trip(seconds)
            return
        measured.latencies.append(seconds)
        if not any(map(HEADING_PATTERNS["latency"].fullmatch, words)):
            self.unnamed_times_line = line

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


def _is_table_start(rows: list[Row], k: int) -> bool:
    return bool(
        table_of_header(rows[k][1]) or match_rows_to_column_names(rows, k) or find_unnamed_link_columns(rows, k)
    )


def _have_common_names(column_names: Sequence[str], row_names: Sequence[str]) -> bool:
    """Return whether the cells `column_names` are names, some of which also start the rows below."""
    return bool({*column_names} & {*row_names}) and not any(
        re.match(r"[0-9.]+\s*[a-zA-Z/]+$", cell) for cell in column_names
    )
