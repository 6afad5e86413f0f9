"""The rows of a links file, sorted into its tables: hosts, sites, the fabric, and links as a list or as matrices."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from topokit.errors import InputError, located
from topokit.network.columns import (
    MEASURED,
    NOT_MEASURED,
    QUANTITIES,
    REQUIRED,
    TABLES,
    checked_columns,
    is_rate,
    quantity,
    table_named,
    unit_in,
    usual_unit,
    why_no_table,
)
from topokit.network.measurements import Measured, Measurements, read_end
from topokit.network.quantities import TIMES, parse_rate, parse_seconds
from topokit.readers.edge_rows import is_on
from topokit.readers.table_extras import explained, is_total, refuse, totals_row, units_row
from topokit.text.columns import (
    HEADINGS,
    IGNORED,
    LINKS,
    Column,
    as_option,
    by_headings,
    column_of,
    filled,
    find_header,
    with_roles,
)
from topokit.text.files import Row, Table, matrix_rows, read_number

Rows: TypeAlias = list[tuple[int, dict[str, str]]]  # a table's rows: each row's line number and cells by column

SLOWEST = 1000  # bytes per second. If only a column's name implies bit/s, a lower rate suggests a different unit


def read_tables(table: Table, measurements: Measurements, header: str | None = None) -> dict[str, Rows]:
    """Return the rows of the tables of hosts, sites and the fabric, and add the links to `measurements`."""
    reader = _Reader(table, measurements)
    position = 0 if header is None else reader.name_columns(header)
    with explained(table.rows, units_row):
        while position < len(table.rows):
            position += reader.read(position)
    reader.finish()
    return reader.tables


def once(lines: dict[Any, int], key: Any, line: int, what: str) -> None:
    """Record in `lines` the line on which `key` appears. Raise `InputError` if the key has appeared before."""
    if key in lines:
        raise InputError(f"{what} already appears in line {lines[key]}")
    lines[key] = line


class _PendingTime(NamedTuple):
    """A measured time. Whether it is a round trip may be known only at the end of the file."""

    measured: Measured
    role: str  # "latency" or "rtt"; a matrix may leave it empty
    seconds: float


class _Reader:
    """A parser that reads the rows of a links file in order, and tracks which table the current row belongs to."""

    def __init__(self, file: Table, measurements: Measurements) -> None:
        self.file = file
        self.rows = file.rows
        commas = (re.search("[0-9],[0-9]", cell) for _, cells in file.rows for cell in cells)
        self.decimal_comma = file.separator == ";" or (file.separator == "\t" and any(commas))
        self.measurements = measurements
        self.notes = measurements.notes
        self.tables: dict[str, Rows] = {"host": [], "site": [], "fabric": []}
        self.headers: dict[str, int] = {}  # the line number of each table's header
        self.table = ""
        self.columns: list[Column] = []
        self.is_given = False  # whether the user named the roles of the columns
        self.listed: dict[Any, int] = {}  # the line number of each link, to detect duplicates
        self.times: list[_PendingTime] = []
        self.says_only_latency = False  # cloud providers also call a round trip "latency"

    def name_columns(self, header: str) -> int:
        """Take the rows as one table of links, with the roles of ``--header``. Return the number of rows to skip."""
        first = find_header(self.file, _begins_table)
        if first > 1:
            self.notes.append(f"the lines above the header in line {self.rows[first - 1][0]} were skipped")
        own = []
        if first:
            own = by_headings(self.rows[first - 1][1], LINKS)
        columns = with_roles(filled(own, self.rows[first:]), header, LINKS)
        self.table = "from"
        self.is_given = True
        self.columns = checked_columns(self.table, columns, self.notes, is_given=True)
        return first

    def read(self, position: int) -> int:
        """Read the row at `position`, or the whole matrix that starts there. Return the number of rows consumed."""
        line, cells = self.rows[position]
        if matrix := matrix_rows(self.rows, position):
            refuse(totals_row([(line, cells), *matrix]))
            self._read_matrix(line, cells, matrix)
            return 1 + len(matrix)
        with located(f"line {line}"):
            if table := table_named(cells):
                self.table = table
                once(self.headers, self.table, line, f"the table with the column {self.table}")
                self.columns = checked_columns(table, by_headings(cells, TABLES[table]), self.notes)
            elif titles := self._titles(position):
                self.notes.append(f"the title above the header in line {self.rows[position + titles][0]} was skipped")
                return titles
            else:
                self._refuse_broken_matrix(position)
                self._read_row(line, cells)
        return 1

    def finish(self) -> None:
        """Finish reading, and interpret the times in matrices that do not say what they measure.

        These times are read as round trips if the file has no bandwidths, and as one-way latencies otherwise.
        """
        self.measurements.header = self.headers.get("from")
        # Times without bandwidths usually come from ping or a cloud provider's table, which both report round trips.
        alone = not any(measured.bandwidths for measured in self.measurements.pairs.values())
        if alone and not all(time.role for time in self.times):
            self.notes.append(
                "the times were read as round trips; write latency into the first cell if they are one way"
            )
        if alone and self.says_only_latency:
            self.notes.append("the times were read as one way; write RTT into the first cell if they are round trips")
        for measured, role, seconds in self.times:
            if role == "rtt" or (alone and not role):
                self.measurements.add_round_trip(measured, seconds)
            else:
                measured.latencies.append(seconds)

    def _titles(self, position: int) -> int:
        """Count the rows of one cell between `position` and a header. The fabric's row may also have a single cell."""
        if len(self.rows[position][1]) > 1 or (self.table == "fabric" and not self.tables["fabric"]):
            return 0
        rows = self.rows[position:]
        titles = max(0, find_header(self.file._replace(rows=rows), _begins_table) - 1)
        if _begins_table(rows, titles) and all(len(cells) == 1 for _, cells in rows[:titles]):
            return titles
        return 0

    def _read_row(self, line: int, cells: Sequence[str]) -> None:
        name = next(filter(None, cells))
        if is_total(name) and sum(name in other for _, other in self.rows) == 1:  # otherwise, it names a host
            raise InputError(f"this is a row of totals ({name}); remove it")
        if not self.table:
            raise InputError(why_no_table(cells))
        if len(cells) > len(self.columns):
            written = ",".join(column.heading for column in self.columns)
            raise InputError(f"there are {len(cells)} cells under {len(self.columns)} columns ({written})")
        named = {}
        has_success = any(column.role == "success" for column in self.columns)
        may_hide_failures = self.table == "from" and not self.is_given and not has_success
        for column, cell in zip(self.columns, cells, strict=False):
            if column.role != IGNORED and cell:
                if column.role in QUANTITIES:
                    named[column.role] = quantity(column, cell, self.decimal_comma, self.notes)
                else:
                    named[column.role] = cell
            elif may_hide_failures and cell.lower() in ("false", "down"):
                raise InputError(
                    f"{column.heading!r} is {cell}, so the link may not exist; name that column success, or pass "
                    f"{as_option([each.role for each in self.columns])} to ignore it"
                )
        for name in REQUIRED[self.table]:
            if name not in named:
                raise InputError(f"the column {name} is empty; expected a value")
        if self.table == "from":
            self._read_link(line, named)
        else:
            self.tables[self.table].append((line, named))

    def _read_link(self, line: int, named: dict[str, str]) -> None:
        source, target = named["source"], named["target"]
        # A link may appear twice only if the table has extra columns, such as a date, that distinguish the rows.
        if all(column.role != IGNORED for column in self.columns) or "*" in (source, target):
            once(self.listed, (read_end(source), read_end(target)), line, f"the link {source},{target}")
        measured = self.measurements.of(source, target, line)
        if named.get("success") and is_on(named["success"]) is False:
            return
        values = {name: named[name] for name in MEASURED if named.get(name, "").lower() not in NOT_MEASURED}
        if "bandwidth" in values:
            measured.bandwidths.append(self._bandwidth(values["bandwidth"]))
        for role in ("latency", "rtt"):
            if role in values:
                seconds = parse_seconds(values[role], f"the column {role}")
                self.times.append(_PendingTime(measured, role, seconds))
                break

    def _bandwidth(self, text: str) -> float:
        rate = parse_rate(text, "the column bandwidth")
        written = next(column.heading for column in self.columns if column.role == "bandwidth")
        if rate < SLOWEST and written.lower() in ("throughput_sent", "throughput_received"):
            raise InputError(
                f"the values in the column {written} are too small to be in bit/s; add its unit, as in {written} "
                "[Mbit/s]"
            )
        return rate

    def _read_matrix(self, line: int, header: Sequence[str], matrix: Sequence[Row]) -> None:
        corner, *names = header
        words = re.findall(r"[a-z]+", corner.lower())
        roles = [column_of(word, LINKS[:2]).role for word in words]
        ends = [role for role in roles if role != IGNORED]
        transposed = ends == ["target", "source"]  # with "To \ From" in the corner, rows are receivers
        with located(f"line {line}"):
            written = unit_in(corner)
            column = Column(corner, "", usual_unit(written, self.notes) or "")
        self.measurements.names = self.measurements.names or names
        self.table = ""
        for below, (beside, *cells) in matrix:
            with located(f"line {below}"):
                if len(cells) > len(names):
                    raise InputError(
                        f"this matrix row has {len(cells)} values, but the header names {len(names)} hosts"
                    )
                for above, cell in zip(names, cells, strict=False):
                    if cell.strip("-") and above != beside:
                        pair = (above, beside) if transposed else (beside, above)
                        text = quantity(column._replace(role=above), cell, self.decimal_comma, self.notes)
                        self._read_cell(self.measurements.of(*pair, below), text, f"the column {above}", words)

    def _read_cell(self, measured: Measured, text: str, what: str, corner_words: Sequence[str]) -> None:
        if text.lower() in NOT_MEASURED:
            return
        if text[-1].isdigit():
            raise InputError(
                f"{what} is {text!r}, without a unit; write the unit into the first cell of the matrix, such as "
                "Mbit/s or ms"
            )
        if text.lstrip("0123456789.,eE+- ") not in TIMES:
            measured.bandwidths.append(parse_rate(text, what))
            return
        if any(map(HEADINGS["rtt"].fullmatch, corner_words)):
            role = "rtt"
        elif any(map(HEADINGS["latency"].fullmatch, corner_words)):
            role = "latency"
            if "way" not in corner_words:
                self.says_only_latency = True
        else:
            role = ""
        self.times.append(_PendingTime(measured, role, parse_seconds(text, what)))

    def _refuse_broken_matrix(self, position: int) -> None:
        """Raise `InputError` if the rows look like a matrix, but its row names differ from its column names."""
        corner, *above = self.rows[position][1]
        if self.table == "from" and not is_rate(unit_in(corner)):  # "us" may be a host name, not microseconds
            return
        if (
            not self.table
            and len(above) + 1 == len(self.rows) - position
            and all(read_number(cell) is not None for cell in (corner, *above))
        ):
            raise InputError(
                "a matrix needs names: add a first row such as 'RTT ms,a,b,c', whose first cell has the unit, and "
                "begin each row with its name"
            )
        beside = [cells[0] for _, cells in self.rows[position + 1 : position + 1 + len(above)]]
        is_list = bool(corner) and not any(cell[:1].isalpha() for cell in above[1:])
        may_be_matrix = bool(unit_in(corner)) or not (self.table or is_list)
        if may_be_matrix and len(above) > 1 and _share_names(above, beside):
            unmatched = (name for name in above + beside if above.count(name) != 1 or beside.count(name) != 1)
            odd = next(unmatched, corner)
            if is_total(odd):
                raise InputError(f"the column {odd} holds totals; remove it")
            raise InputError(
                f"a matrix needs the same names for its rows and its columns, each once; see {odd!r}; "
                "give a host that only sends or only receives an empty column or row, or remove it"
            )


def _begins_table(rows: list[Row], k: int) -> bool:
    return bool(table_named(rows[k][1]) or matrix_rows(rows, k))


def _share_names(above: Sequence[str], beside: Sequence[str]) -> bool:
    """Return whether the cells `above` are names, some of which also start the rows below."""
    return bool({*above} & {*beside}) and not any(re.match(r"[0-9.]+\s*[a-zA-Z/]+$", cell) for cell in above)
