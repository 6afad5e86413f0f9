"""Parse the columns of a links file: their names, units and values, in the spellings that people and tools use."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import NamedTuple

from topokit.errors import InputError
from topokit.files import MISSING
from topokit.network.parts import RESERVED
from topokit.network.quantities import RATES, TIMES

HOSTS = ("host", "nodes", "send", "receive", "both", "inside")
SITES = ("site", "nodes", "send", "receive", "both", "latency")
FABRIC = ("fabric", "overhead", "window")
LINKS = ("from", "to", "bandwidth", "latency")
TABLES = {"host": HOSTS, "fabric": FABRIC, "from": LINKS, "site": SITES}
REQUIRED = {"host": HOSTS[:2], "fabric": FABRIC[:1], "from": LINKS[:2], "site": SITES[:2]}
MEASURED = ("bandwidth", "latency", "rtt")  # the measurements of a link; rtt is the round-trip time
QUANTITIES = {*HOSTS[2:], "fabric", "overhead", *MEASURED}  # the columns that hold rates or times

# In a table of links, a column name is one synonym (first set in SYNONYMS) plus optional qualifiers (second set).
PLACES = {"region", "zone", "az", "site", "host", "hostname", "machine", "node", "name", "id", "ip", "address"}
STATISTICS = {"avg", "average", "mean", "median", "p50", "min", "tcp", "measured"}
SYNONYMS = {
    "from": ({"from", "source", "src", "sender", "origin", "client"}, PLACES),
    "to": ({"to", "target", "dst", "dest", "destination", "receiver", "server"}, PLACES),
    "bandwidth": ({"bandwidth", "bw", "throughput", "bitrate", "goodput"}, STATISTICS | {"sent", "received"}),
    "rtt": ({"rtt", "ping", "trip", "roundtrip"}, STATISTICS | {"round", "time", "latency", "delay"}),
    "latency": ({"latency", "delay"}, STATISTICS | {"one", "way"}),
    "success": ({"success", "successful", "ok"}, set[str]()),
}
VAGUE = {"speed", "rate", "capacity"}  # column names that may or may not mean the bandwidth
DIRECTIONS = {"upload": "send", "up": "send", "tx": "send", "download": "receive", "down": "receive", "rx": "receive"}
# Iperf3 and Skyplane give these columns in bit/s.
IN_BITS = {"bits_per_second", "throughput_sent", "throughput_received"}
NOT_MEASURED = MISSING | {"", "timeout", "unreachable", "failed"}

# Units whose case does not matter, because they spell out bits or bytes, or are times.
ANY_CASE = {unit.lower(): unit for unit in (*RATES, *TIMES) if unit in TIMES or "bit" in unit or "yte" in unit}
ANY_CASE |= {"sec": "s", "msec": "ms", "usec": "us", "\N{GREEK SMALL LETTER MU}s": "us"}
ANY_CASE |= {f"{prefix.lower()}byte{end}": f"{prefix}B/s" for prefix in "kMGT" for end in ("/s", "s/s")}
BITS_OR_BYTES = re.compile(r"([kmgt])b(/s|/sec|ps)", re.IGNORECASE)
WITH_UNIT = re.compile(r"([^\[(]*)[\[(]\s*([^\s\[(]+)\s*[\])]")  # a column such as "latency [ms]"
NUMBER_AND_UNIT = re.compile(r"([0-9.,]*[0-9](?:[eE][+-]?[0-9]+)?)\s*([^\W\d]\S*)?")
# "1,250" is ambiguous: its separator may mark thousands or decimals.
THOUSAND = re.compile(r"([1-9][0-9]{0,2})[.,]([0-9]{3})(?![0-9.,])(.*)")


class LinkColumn(NamedTuple):
    """One column of a table."""

    written: str  # the header as it is spelled in the file
    name: str  # the standard name; empty if the column is skipped
    unit: str  # the default unit for cells without a unit; may be empty


def header_of(cells: Sequence[str]) -> tuple[str, list[LinkColumn]] | None:
    """Parse a row as a table header. Return the table's name and its columns, or None if the row is not a header."""
    columns = [_column(cell) for cell in cells]
    as_links = [_link_column(column) for column in columns]
    meanings = {column.name for column in as_links}
    # Require a measurement column too: without one, "source" and "target" could be host names in a data row.
    if {"from", "to"} <= meanings and meanings & {*MEASURED}:
        return "from", as_links
    names = [column.name for column in columns]
    for table, known in TABLES.items():
        if (cells[0] == table and table in RESERVED) or (table in names and {*known[1:]} & {*names}):
            return table, as_links if table == "from" else columns
    return None


def _column(cell: str) -> LinkColumn:
    """Split a header such as ``latency [ms]`` into the column's name and its unit."""
    found = WITH_UNIT.fullmatch(cell)
    return LinkColumn(cell, found[1].strip().lower(), found[2]) if found else LinkColumn(cell, cell.lower(), "")


def _link_column(column: LinkColumn) -> LinkColumn:
    """Map a link column to its standard name: ``src_region`` becomes ``from``, ``rtt_ms`` becomes ``rtt`` in ms."""
    if column.name in IN_BITS:
        return LinkColumn(column.written, "bandwidth", column.unit or "bit/s")
    words = re.split(r"[\s_.-]+", column.name if column.unit else column.written)
    unit = column.unit
    if not unit and words[-1].lower() != "min" and looks_like_unit(words[-1]):
        unit = words.pop()
    named = {word.lower() for word in words} - {"", "in"}
    if not named and is_rate(unit):
        return LinkColumn(column.written, "bandwidth", unit)
    for name, (synonyms, companions) in SYNONYMS.items():
        if named & synonyms and named <= synonyms | companions:
            return LinkColumn(column.written, name, unit)
    return column


def checked_columns(table: str, columns: Sequence[LinkColumn], notes: list[str]) -> list[LinkColumn]:
    """Validate the columns of a header, and normalise the spelling of their units.

    Unknown or redundant columns get an empty name, so that they are skipped. Remarks for the user are appended to
    `notes`.
    """
    known = (*LINKS, "rtt", "success") if table == "from" else TABLES[table]
    spelled = [column.written.lower() for column in columns if column.name in known]
    for written in spelled:
        if spelled.count(written) > 1:
            raise InputError(f"the column {written} is named twice")
    # If several columns have the same meaning, prefer the column with the standard name, and otherwise the first.
    used: dict[str, int] = {}
    for k in sorted(range(len(columns)), key=lambda k: _column(columns[k].written).name != columns[k].name):
        if columns[k].name in known:
            used.setdefault(columns[k].name, k)
    skipped = [column.written for k, column in enumerate(columns) if k not in used.values() and column.written]
    _check_complete(table, list(used), skipped)
    if skipped:
        notes.append(f"columns that were skipped: {', '.join(skipped)}")
    return [
        _with_usual_unit(column, notes) if k in used.values() else LinkColumn(column.written, "", "")
        for k, column in enumerate(columns)
    ]


def _check_complete(table: str, names: Sequence[str], skipped: Sequence[str]) -> None:
    """Raise `InputError` if a required column is missing, or if a skipped column looks like a misspelled name."""
    absent = [name for name in TABLES[table] if name not in names]
    expected = f"expected {', '.join(TABLES[table])}"
    for written in skipped:
        name = _column(written).name
        if near := get_close_matches(_meant(table, name), absent, n=1, cutoff=0.8):
            raise InputError(f"there is no column {written!r} in this table; did you mean {near[0]}?")
    for name in REQUIRED[table]:
        if name in absent:
            raise InputError(f"the column {name} is missing; {expected}")
    if table == "from" and not {*names} & {*MEASURED}:
        unknown = f"there is no column {skipped[0]!r} in this table" if skipped else "the column bandwidth is missing"
        raise InputError(f"{unknown}; {expected}")


def _meant(table: str, name: str) -> str:
    """Guess the intended name of an unknown column, such as ``bandwidth`` for ``speed``, or ``send`` for ``upload``."""
    if table == "from":
        return "bandwidth" if name in VAGUE else name
    words = re.split(r"[\s_.-]+", name)
    if len(words) == 2 and looks_like_unit(words[1]):
        name = words[0]
    return DIRECTIONS.get(name, name)


def _with_usual_unit(column: LinkColumn, notes: list[str]) -> LinkColumn:
    if column.name not in QUANTITIES or not column.unit:
        return column
    unit = usual_unit(column.unit, notes)
    if unit is None:
        raise InputError(
            f"the unit {column.unit!r} of the column {column.name} is unknown; expected one such as Mbit/s, MB/s or ms"
        )
    if column.written.lower() in IN_BITS:
        notes.append(f"the column {column.written} was read as the bandwidth in bit/s")
    return column._replace(unit=unit)


def looks_like_unit(text: str) -> bool:
    """Return whether the text is a unit of rate or time, ignoring case."""
    return is_rate(text) or text.lower() in ANY_CASE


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


def quantity(column: LinkColumn, cell: str, decimal_comma: bool, notes: list[str]) -> str:
    """Normalise a cell that holds a number: use a decimal point, and the standard spelling of its unit.

    A number without a unit gets the unit of its column. Other text is returned unchanged, except for a decimal comma.
    """
    text = _with_point(column.name, cell) if decimal_comma else cell
    found = NUMBER_AND_UNIT.fullmatch(text)
    if found is None:
        return "inf" if text.lower() == "inf" else text
    if found[2] is None:
        return text + column.unit
    return found[1] + (usual_unit(found[2], notes) or found[2])


def _with_point(name: str, text: str) -> str:
    """Replace a decimal comma by a point. Reject a number whose separator could also mark thousands."""
    if found := THOUSAND.fullmatch(text):
        whole, digits, unit = found.groups()
        decimal = f"{whole}.{digits}".rstrip("0").rstrip(".")
        meanings = f"{whole}{digits}{unit} or {decimal}{unit}"
        raise InputError(f"the column {name} is {text!r}, which may mean {meanings}; write one of these")
    return text.replace(",", ".")
