"""Parse the columns of a links file: their names, units and values, in the spellings that people and tools use."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches

import numpy as np

from topokit.errors import InputError
from topokit.network.parts import RESERVED_HOST_NAMES
from topokit.network.quantities import RATE_UNITS, TIME_UNITS
from topokit.text import columns as roles
from topokit.text.cells import Row
from topokit.text.columns import IGNORED_ROLE, MEASUREMENT_ROLES, InputColumn, assign_roles_by_heading
from topokit.text.files import MISSING_VALUE_WORDS
from topokit.text.flat_rows import FlatRows, is_among
from topokit.text.pairs import with_endpoint_roles

HOST_COLUMNS = ("host", "nodes", "send", "receive", "both", "inside")
SITE_COLUMNS = ("site", "nodes", "send", "receive", "both", "latency")
FABRIC_COLUMNS = ("fabric", "overhead", "window")
LINK_COLUMNS = ("from", "to", "bandwidth", "latency")
COLUMNS_BY_TABLE = {"host": HOST_COLUMNS, "fabric": FABRIC_COLUMNS, "from": roles.LINK_ROLES, "site": SITE_COLUMNS}
REQUIRED_COLUMNS = {
    "host": HOST_COLUMNS[:2],
    "fabric": FABRIC_COLUMNS[:1],
    "from": roles.LINK_ROLES[:2],
    "site": SITE_COLUMNS[:2],
}
# The columns that hold rates or times.
QUANTITY_COLUMNS = {*HOST_COLUMNS[2:], "fabric", "overhead", *MEASUREMENT_ROLES}

# These headings may or may not have the meaning beside them.
AMBIGUOUS_HEADINGS = {
    "upload": "send",
    "up": "send",
    "tx": "send",
    "download": "receive",
    "down": "receive",
    "rx": "receive",
}
AMBIGUOUS_HEADINGS |= dict.fromkeys(("speed", "rate", "capacity"), "bandwidth")
# Iperf3 and Skyplane give these columns in bit/s.
BIT_RATE_HEADINGS = {"bits_per_second", "throughput_sent", "throughput_received"}
NO_MEASUREMENT_MESSAGE = (
    "no column is named as a bandwidth or a latency; pass an edge list in place of the topology, without --links, or "
    "name the columns of measured links, as in --header source,target,bandwidth_mbps,latency_ms, or by their headings, "
    "as in --header source=HEADING,target=HEADING,bandwidth_mbps=HEADING; a table of hosts needs the heading host"
)
MISSING_MEASUREMENT_WORDS = MISSING_VALUE_WORDS | {"", "timeout", "unreachable", "failed"}

# Units whose case does not matter, because they spell out bits or bytes, or are times.
CASE_INSENSITIVE_UNITS = {
    unit.lower(): unit for unit in (*RATE_UNITS, *TIME_UNITS) if unit in TIME_UNITS or "bit" in unit or "yte" in unit
}
CASE_INSENSITIVE_UNITS |= {"sec": "s", "msec": "ms", "usec": "us", "\N{GREEK SMALL LETTER MU}s": "us"}
CASE_INSENSITIVE_UNITS |= {f"{prefix.lower()}byte{end}": f"{prefix}B/s" for prefix in "kMGT" for end in ("/s", "s/s")}
AMBIGUOUS_RATE_UNIT_PATTERN = re.compile(r"([kmgt])b(/s|/sec|ps)", re.IGNORECASE)
NUMBER_AND_UNIT_PATTERN = re.compile(r"([0-9.,]*[0-9](?:[eE][+-]?[0-9]+)?)\s*([^\W\d]\S*)?")
# "1,250" is ambiguous: its separator may mark thousands or decimals.
AMBIGUOUS_THOUSANDS_PATTERN = re.compile(r"([1-9][0-9]{0,2})[.,]([0-9]{3})(?![0-9.,])(.*)")


def table_of_header(cells: Sequence[str]) -> str | None:
    """Return the table whose headings the cells are, if any."""
    if cells[0] not in RESERVED_HOST_NAMES and any(cell[:1].isdigit() for cell in cells[:3]):
        return None
    for table in ("from", "host", "fabric", "site"):
        columns = assign_roles_by_heading(cells, COLUMNS_BY_TABLE[table])
        header_roles = {column.role for column in columns} - {IGNORED_ROLE}
        # Without a measurement, "source" and "target" could be host names in a data row.
        is_links = {"source", "target"} <= header_roles and any(map(_may_be_measurement, columns))
        begins_with_name = cells[0] == table and table in RESERVED_HOST_NAMES
        has_name_and_other_role = table in map(str.lower, cells) and len(header_roles) > 1
        if is_links or begins_with_name or has_name_and_other_role:
            return table
    return None


def _may_be_measurement(column: InputColumn) -> bool:
    return column.role in MEASUREMENT_ROLES or roles.possible_role(column.heading) in MEASUREMENT_ROLES


def find_table_headers(rows: FlatRows) -> list[int]:
    """Return the positions of the rows that `table_of_header` accepts, without calling it for each row."""
    initials = rows.column(2).astype("U1")
    may_be_header = ~np.strings.isdigit(initials) | is_among(rows.column(0), RESERVED_HOST_NAMES)
    candidates = rows[may_be_header]
    has_key_heading = np.zeros(len(candidates), dtype=bool)
    for position in range(candidates.sizes.max(initial=0)):
        is_long_enough = candidates.sizes > position
        cells = candidates[is_long_enough].column(position)
        key_headings = {cell for cell in set(cells) if not cell[:1].isdigit() and _is_key_heading(cell)}
        has_key_heading[is_long_enough] |= is_among(cells, key_headings)
    positions = np.flatnonzero(may_be_header)[has_key_heading].tolist()
    return [k for k in positions if table_of_header(rows[k][1])]


def _is_key_heading(cell: str) -> bool:
    """Return whether a cell names a table or the source of a link. Every header has such a cell."""
    return cell.lower() in COLUMNS_BY_TABLE or roles.parse_heading(cell, ["source"]).role == "source"


def rows_of_table(rows: Sequence[Row], k: int) -> list[Row]:
    """Return the rows between the header in row k and the next header."""
    below = rows[k + 1 :]
    headers = find_table_headers(below if isinstance(below, FlatRows) else FlatRows.of(below))
    return list(below[: min(headers, default=len(below))])


def find_unnamed_link_columns(rows: Sequence[Row], k: int) -> list[InputColumn]:
    """Return the columns if row k is the header of links whose ends have other headings, such as node_a and node_b."""
    _, cells = rows[k]
    if any(cell[:1].isdigit() or cell.lower() in ("nodes", "fabric") for cell in cells):
        return []
    columns = assign_roles_by_heading(cells, roles.LINK_ROLES)
    measured = [position for position, column in enumerate(columns) if _may_be_measurement(column)]
    if not measured or table_of_header(cells) == "from":
        return []
    below = rows_of_table(rows, k)
    if measured[0] == 0 and len(below) == len(cells) - 1:  # a matrix has its unit in the first cell
        return []
    filled = roles.fill_columns(columns, below)[: len(columns)]
    first_values = [filled[position].cells[0] for position in measured] if below else []
    if not any(value[:1].isdigit() or value.lower() in MISSING_MEASUREMENT_WORDS - {""} for value in first_values):
        return []  # a title may also mention a latency
    return with_endpoint_roles(filled)


def explain_missing_header(cells: Sequence[str]) -> str:
    """Explain why the first row of a file is not the header of a table."""
    columns = filter(_may_be_measurement, assign_roles_by_heading(cells, roles.LINK_ROLES))
    measured = [roles.possible_role(each.heading) if each.role == IGNORED_ROLE else each.role for each in columns]
    if measured:
        advice = roles.offer_header_names(cells, ["source", "target", measured[0]])
        return f"it is unclear which columns hold a link's two ends; call them source and target, or {advice}"
    return NO_MEASUREMENT_MESSAGE


def validate_columns(
    table: str, columns: Sequence[InputColumn], notes: list[str], is_given: bool = False
) -> list[InputColumn]:
    """Validate the columns of a header, and normalise the spelling of their units."""
    roles_present = {column.role for column in columns}
    absent = [role for role in COLUMNS_BY_TABLE[table] if role not in (*roles_present, "rtt", "success", "connected")]
    if not is_given:
        _refuse_misspelled_headings(columns, absent)
    if missing := [role for role in REQUIRED_COLUMNS[table] if role in absent]:
        raise InputError(f"the column {missing[0]} is missing; expected {', '.join(COLUMNS_BY_TABLE[table])}")
    if table == "from" and roles_present.isdisjoint(MEASUREMENT_ROLES):
        raise InputError(NO_MEASUREMENT_MESSAGE)
    if _needs_note_on_roles(columns, is_given):
        notes.append(roles.describe_column_roles(columns))
    return [_normalise_column_unit(column) for column in columns]


def _ignored_headings(columns: Sequence[InputColumn]) -> list[str]:
    return [column.heading for column in columns if column.role == IGNORED_ROLE and column.heading]


def _needs_note_on_roles(columns: Sequence[InputColumn], is_given: bool) -> bool:
    """Return whether a column is ignored, or has a role that neither its heading nor the user states."""
    has_unknown_heading = any(roles.parse_heading(each.heading, [each.role]).role != each.role for each in columns)
    return bool(_ignored_headings(columns)) or (has_unknown_heading and not is_given)


def require_column_for_each_cell(num_cells: int, columns: Sequence[InputColumn]) -> None:
    """Refuse a row that is longer than its header."""
    if num_cells > len(columns):
        headings = ",".join(column.heading for column in columns)
        raise InputError(f"there are {num_cells} cells under {len(columns)} columns ({headings})")


def require_value(role: str, is_filled: bool) -> None:
    """Refuse an empty cell in one of the `REQUIRED_COLUMNS`."""
    if not is_filled:
        raise InputError(f"the column {role} is empty; expected a value")


def _refuse_misspelled_headings(columns: Sequence[InputColumn], absent_roles: Sequence[str]) -> None:
    """Refuse an ignored heading that repeats a used one, or resembles a role that no column has."""
    used = {column.role: column.heading.lower() for column in columns if column.role != IGNORED_ROLE}
    ignored = _ignored_headings(columns)
    unnamed = [column.heading for column in columns if column.heading in ignored and not column.is_named]
    for heading in unnamed:
        if heading.lower() in used.values():
            raise InputError(f"the column {heading.lower()} is named twice")
        name = roles.split_name_and_unit(heading)[0].lower()
        similar_roles = get_close_matches(AMBIGUOUS_HEADINGS.get(name, name), absent_roles, n=1, cutoff=0.8)
        if similar_roles and roles.possible_role(heading) == IGNORED_ROLE:
            raise InputError(f"there is no column {heading!r} in this table; did you mean {similar_roles[0]}?")


def _normalise_column_unit(column: InputColumn) -> InputColumn:
    if column.role == "bandwidth" and column.heading.lower() in BIT_RATE_HEADINGS and not column.unit:
        return column._replace(unit="bit/s")
    if column.role not in QUANTITY_COLUMNS or not column.unit:
        return column
    unit = normalise_unit(column.unit)
    if unit is None:
        raise InputError(
            f"the unit {column.unit!r} of the column {column.role} is unknown; expected one such as Mbit/s, MB/s or ms"
        )
    return column._replace(unit=unit)


def find_unit(corner: str) -> str:
    """Return the unit in the first cell of a matrix, or an empty string. In "min RTT (ms)", the unit is ms."""
    units = [
        word
        for word in re.split(r"[\s()\[\]_]+", corner)
        if is_rate_unit(word) or word.lower() in CASE_INSENSITIVE_UNITS
    ]
    return min(units, key=lambda unit: unit.lower() == "min", default="")


def is_rate_unit(unit: str) -> bool:
    """Return whether the text is a unit of rate, ignoring case."""
    return (
        unit in RATE_UNITS
        or CASE_INSENSITIVE_UNITS.get(unit.lower()) in RATE_UNITS
        or bool(AMBIGUOUS_RATE_UNIT_PATTERN.fullmatch(unit))
    )


def normalise_unit(unit: str) -> str | None:
    """Return the spelling of a unit that `parse_rate` or `parse_seconds` accepts, or None if the unit is unknown.

    Raises `InputError` if the unit could mean either bits or bytes.

    Examples
    --------
    >>> [normalise_unit(unit) for unit in ("MBIT/S", "mbps", "Mb/s", "MB/s", "MS", "furlongs")]
    ['Mbit/s', 'Mbit/s', 'Mbit/s', 'MB/s', 'ms', None]
    """
    if unit in RATE_UNITS or unit in TIME_UNITS:
        return unit
    match = AMBIGUOUS_RATE_UNIT_PATTERN.fullmatch(unit)
    if match is None:
        return CASE_INSENSITIVE_UNITS.get(unit.lower())
    bits = CASE_INSENSITIVE_UNITS[f"{match[1].lower()}bit/s"]
    if unit[1:] == "bps":
        return bits
    # A lowercase b reliably means bits only after an uppercase prefix ("Mb/s"); "mb/s" could also mean bytes.
    if unit[0].isupper() and unit[1] == "b":
        return bits
    raise InputError(f"the unit {unit!r} may mean bits or bytes; write {bits} or {bits.replace('bit', 'B')}")


def normalise_quantity(column: InputColumn, cell: str, decimal_comma: bool) -> str:
    """Normalise a cell that holds a number: use a decimal point, and the standard spelling of its unit.

    A number without a unit gets the unit of its column. Other text is returned unchanged, except for a decimal comma.
    """
    text = cell
    if decimal_comma:
        ambiguous = AMBIGUOUS_THOUSANDS_PATTERN.fullmatch(cell)
        if ambiguous:
            whole, digits, unit = ambiguous.groups()
            as_decimal = float(f"{whole}.{digits}")
            meanings = f"{whole}{digits}{unit} or {as_decimal:g}{unit}"
            raise InputError(f"the column {column.role} is {cell!r}, which may mean {meanings}; write one of these")
        text = cell.replace(",", ".")
    if text.lower() == "inf":
        return "inf"
    match = NUMBER_AND_UNIT_PATTERN.fullmatch(text)
    if match is None:
        return text
    number, unit = match.groups()
    if unit is None:
        return text + column.unit
    return f"{number}{normalise_unit(unit) or unit}"
