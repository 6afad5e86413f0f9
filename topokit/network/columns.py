"""Parse the columns of a links file: their names, units and values, in the spellings that people and tools use."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches

from topokit.errors import InputError
from topokit.network.parts import RESERVED
from topokit.network.quantities import RATES, TIMES
from topokit.text import columns as roles
from topokit.text.columns import IGNORED, Column, by_headings
from topokit.text.files import MISSING

HOSTS = ("host", "nodes", "send", "receive", "both", "inside")
SITES = ("site", "nodes", "send", "receive", "both", "latency")
FABRIC = ("fabric", "overhead", "window")
LINKS = ("from", "to", "bandwidth", "latency")
TABLES = {"host": HOSTS, "fabric": FABRIC, "from": roles.LINKS, "site": SITES}
REQUIRED = {"host": HOSTS[:2], "fabric": FABRIC[:1], "from": roles.LINKS[:2], "site": SITES[:2]}
MEASURED = ("bandwidth", "latency", "rtt")  # the measurements of a link; rtt is the round-trip time
QUANTITIES = {*HOSTS[2:], "fabric", "overhead", *MEASURED}  # the columns that hold rates or times

# These headings may or may not have the meaning beside them.
VAGUE = {"upload": "send", "up": "send", "tx": "send", "download": "receive", "down": "receive", "rx": "receive"}
VAGUE |= dict.fromkeys(("speed", "rate", "capacity"), "bandwidth")
# Iperf3 and Skyplane give these columns in bit/s.
IN_BITS = {"bits_per_second", "throughput_sent", "throughput_received"}
NO_MEASUREMENT = (
    "no column is named as a bandwidth or a latency; pass an edge list in place of the topology, without --links, or "
    "name the columns of measured links, as in --header source,target,bandwidth_mbps,latency_ms"
)
NOT_MEASURED = MISSING | {"", "timeout", "unreachable", "failed"}

# Units whose case does not matter, because they spell out bits or bytes, or are times.
ANY_CASE = {unit.lower(): unit for unit in (*RATES, *TIMES) if unit in TIMES or "bit" in unit or "yte" in unit}
ANY_CASE |= {"sec": "s", "msec": "ms", "usec": "us", "\N{GREEK SMALL LETTER MU}s": "us"}
ANY_CASE |= {f"{prefix.lower()}byte{end}": f"{prefix}B/s" for prefix in "kMGT" for end in ("/s", "s/s")}
BITS_OR_BYTES = re.compile(r"([kmgt])b(/s|/sec|ps)", re.IGNORECASE)
NUMBER_AND_UNIT = re.compile(r"([0-9.,]*[0-9](?:[eE][+-]?[0-9]+)?)\s*([^\W\d]\S*)?")
# "1,250" is ambiguous: its separator may mark thousands or decimals.
THOUSAND = re.compile(r"([1-9][0-9]{0,2})[.,]([0-9]{3})(?![0-9.,])(.*)")


def table_named(cells: Sequence[str]) -> str | None:
    """Return the table whose headings the cells are, if any."""
    if cells[0] not in RESERVED and any(cell[:1].isdigit() for cell in cells[:3]):
        return None
    for table in ("from", "host", "fabric", "site"):
        found = {column.role for column in by_headings(cells, TABLES[table])} - {IGNORED}
        # Without a measurement, "source" and "target" could be host names in a data row.
        is_links = {"source", "target"} <= found and not found.isdisjoint(MEASURED)
        begins_with_name = cells[0] == table and table in RESERVED
        has_name_and_other_role = table in map(str.lower, cells) and len(found) > 1
        if is_links or begins_with_name or has_name_and_other_role:
            return table
    return None


def why_no_table(cells: Sequence[str]) -> str:
    """Explain why the first row of a file is not the header of a table."""
    if any(column.role in MEASURED for column in by_headings(cells, roles.LINKS)):
        return (
            "the columns of a link's two ends are not named source and target; rename them, or pass the header with "
            "these two names in --header"
        )
    return NO_MEASUREMENT


def checked_columns(table: str, columns: Sequence[Column], notes: list[str], is_given: bool = False) -> list[Column]:
    """Validate the columns of a header, and normalise the spelling of their units."""
    used = {column.role: column.heading.lower() for column in columns if column.role != IGNORED}
    ignored = [column.heading for column in columns if column.role == IGNORED and column.heading]
    absent = [role for role in TABLES[table] if role not in (*used, "rtt", "success")]
    if not is_given:
        for heading in ignored:
            if heading.lower() in used.values():
                raise InputError(f"the column {heading.lower()} is named twice")
            name = roles.name_and_unit(heading)[0].lower()
            similar_roles = get_close_matches(VAGUE.get(name, name), absent, n=1, cutoff=0.8)
            if similar_roles:
                raise InputError(f"there is no column {heading!r} in this table; did you mean {similar_roles[0]}?")
    if missing := [role for role in REQUIRED[table] if role in absent]:
        raise InputError(f"the column {missing[0]} is missing; expected {', '.join(TABLES[table])}")
    if table == "from" and used.keys().isdisjoint(MEASURED):
        raise InputError(NO_MEASUREMENT)
    if ignored:
        notes.append(roles.summary(columns))
    return [_with_usual_unit(column, notes) for column in columns]


def _with_usual_unit(column: Column, notes: list[str]) -> Column:
    if column.role == "bandwidth" and column.heading.lower() in IN_BITS and not column.unit:
        notes.append(f"the column {column.heading} was read as the bandwidth in bit/s")
        return column._replace(unit="bit/s")
    if column.role not in QUANTITIES or not column.unit:
        return column
    unit = usual_unit(column.unit, notes)
    if unit is None:
        raise InputError(
            f"the unit {column.unit!r} of the column {column.role} is unknown; expected one such as Mbit/s, MB/s or ms"
        )
    return column._replace(unit=unit)


def unit_in(corner: str) -> str:
    """Return the unit in the first cell of a matrix, or an empty string. In "min RTT (ms)", the unit is ms."""
    units = [word for word in re.split(r"[\s()\[\]_]+", corner) if is_rate(word) or word.lower() in ANY_CASE]
    return min(units, key=lambda unit: unit.lower() == "min", default="")


def is_rate(unit: str) -> bool:
    """Return whether the text is a unit of rate, ignoring case."""
    return unit in RATES or ANY_CASE.get(unit.lower()) in RATES or bool(BITS_OR_BYTES.fullmatch(unit))


def usual_unit(unit: str, notes: list[str]) -> str | None:
    """Return the spelling of a unit that `parse_rate` or `parse_seconds` accepts, or None if the unit is unknown.

    Raises `InputError` if the unit could mean either bits or bytes.

    Examples
    --------
    >>> [usual_unit(unit, []) for unit in ("MBIT/S", "mbps", "Mb/s", "MB/s", "MS", "furlongs")]
    ['Mbit/s', 'Mbit/s', 'Mbit/s', 'MB/s', 'ms', None]
    """
    if unit in RATES or unit in TIMES:
        return unit
    found = BITS_OR_BYTES.fullmatch(unit)
    if found is None:
        return ANY_CASE.get(unit.lower())
    bits = ANY_CASE[f"{found[1].lower()}bit/s"]
    if unit[1:] == "bps":
        return bits
    # A lowercase b reliably means bits only after an uppercase prefix ("Mb/s"); "mb/s" could also mean bytes.
    if unit[0].isupper() and unit[1] == "b":
        notes.append(f"{unit} was read as {bits}")
        return bits
    raise InputError(f"the unit {unit!r} may mean bits or bytes; write {bits} or {bits.replace('bit', 'B')}")


def quantity(column: Column, cell: str, decimal_comma: bool, notes: list[str]) -> str:
    """Normalise a cell that holds a number: use a decimal point, and the standard spelling of its unit.

    A number without a unit gets the unit of its column. Other text is returned unchanged, except for a decimal comma.
    """
    text = cell
    if decimal_comma:
        ambiguous = THOUSAND.fullmatch(cell)
        if ambiguous:
            whole, digits, unit = ambiguous.groups()
            as_decimal = float(f"{whole}.{digits}")
            meanings = f"{whole}{digits}{unit} or {as_decimal:g}{unit}"
            raise InputError(f"the column {column.role} is {cell!r}, which may mean {meanings}; write one of these")
        text = cell.replace(",", ".")
    if text.lower() == "inf":
        return "inf"
    match = NUMBER_AND_UNIT.fullmatch(text)
    if match is None:
        return text
    number, unit = match.groups()
    if unit is None:
        return text + column.unit
    return f"{number}{usual_unit(unit, notes) or unit}"
