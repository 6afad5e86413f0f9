"""Read the times of a trace and the length of its rounds, in seconds. They are decimals, so that 0.3 / 0.1 is 3."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import TypeAlias

from topokit.errors import GraphError, InputError
from topokit.text.columns import Column
from topokit.text.files import read_number

RoundLength: TypeAlias = str | float | timedelta

DAY = 86400
UNITS = {
    "ns(ec)?": "1e-9",
    "[u\N{MICRO SIGN}]s(ec)?": "1e-6",
    "ms(ec)?|milliseconds?": "1e-3",
    "|s|sec(ond)?s?|utc|unix": "1",
    "m|min(ute)?s?": "60",
    "h|hrs?|hours?": "3600",
    "d|days?": "86400",
    "w|weeks?": "604800",
}
TIME_OF_DAY = re.compile(r"(?i)([0-9]{1,4}):([0-5][0-9])(?::([0-5][0-9](?:[.,][0-9]+)?))? ?([ap]m)?")
TIMEDELTA = re.compile(r"(-?[0-9]{1,6}) days?(?:,? \+?(.+))?")  # as pandas and Python write one
THOUSANDS = re.compile(r"[1-9][0-9]{0,2}\.[0-9]{3}")
DATE = re.compile(r"([0-9]{1,4})([-/.])([0-9]{1,2})\2([0-9]{1,4})(?:(?:,? +|T)(.*))?")


def unit_seconds(unit: str) -> Decimal:
    """Return the seconds in a unit of time. Without a unit, numbers are seconds."""
    for spellings, seconds in UNITS.items():
        if re.fullmatch(spellings, unit.lower()):
            return Decimal(seconds)
    raise InputError(f"the unit of time {unit!r} is unknown; expected ns, us, ms, s, min, h, d or w")


def round_seconds(length: RoundLength) -> Decimal:
    """Read the length of a round.

    Examples
    --------
    >>> print(round_seconds("5min"), round_seconds(0.1), round_seconds(timedelta(hours=1)))
    300 0.1 3600.0
    """
    text = str(length.total_seconds() if isinstance(length, timedelta) else length).strip()
    found = re.fullmatch(r"([0-9]{0,15}\.?[0-9]{1,20}(?:e[-+]?[0-9]{1,2})?) *([^\W\d]*)", text)
    if found is None or not Decimal(found[1]):
        raise InputError(f"--round-length must be a positive time, such as 20s, 5min, 1h or 1d; got {text[:40]!r}")
    return Decimal(found[1]) * unit_seconds(found[2])


def form_of(cell: str) -> str:
    """Return "date", "time of day", "duration" or "number", or an empty string for any other text."""
    if read_number(cell) is not None:
        return "number"
    if TIME_OF_DAY.fullmatch(cell):
        return "time of day"
    if TIMEDELTA.fullmatch(cell):
        return "duration"
    return "date" if DATE.fullmatch(cell) or _seconds(cell, Decimal(1), day_first=True) else ""


def read_times(column: Column, lines: Sequence[int], endless: Collection[str] = ()) -> list[Decimal]:
    """Return the seconds in each row, since 1970 for dates. The cells in `endless` stand for infinity."""
    cells = [cell for cell in dict.fromkeys(column.cells) if cell not in endless]
    unit = unit_seconds(column.unit if cells and form_of(cells[0]) == "number" else "")
    if not column.unit:
        _refuse_thousands(cells)
    # Only the other dates of the file can tell whether 01/02/2024 is in January.
    unclear = [found for found in map(DATE.fullmatch, cells) if found and len(found[1]) < 4 and found[2] != "."]
    day_first = not any(int(found[3]) > 12 for found in unclear)
    is_clear = not day_first or any(int(found[1]) > 12 for found in unclear)
    seconds = dict.fromkeys(endless, Decimal("Infinity"))
    for cell in cells:
        value = _seconds(cell, unit, day_first)
        if value is None or (unclear and not is_clear):
            fault = "cannot be read" if value is None else "may begin with the day or the month"
            line = lines[column.cells.index(cell)]
            raise GraphError(
                f"line {line}: the time {cell[:40]!r} {fault}; expected the form 1250.5 or 2024-01-31 09:30:00"
            )
        seconds[cell] = value
    return [seconds[cell] for cell in column.cells]


def _refuse_thousands(cells: Sequence[str]) -> None:
    """Refuse times such as 900, 1.050 and 1.200, as spreadsheets write them in many countries."""
    long = [cell for cell in cells if len(cell) > 3 or "." in cell]
    if 0 < len(long) < len(cells) and all(map(THOUSANDS.fullmatch, long)):
        raise GraphError(
            f"the point in the time {long[0]} may mark thousands; if so, remove it, and otherwise name the unit, as in "
            "--header time_s,source,target"
        )


def _seconds(cell: str, unit: Decimal, day_first: bool) -> Decimal | None:
    if cell.isdecimal() and len(cell) < 25:  # nanoseconds since 1970 have more digits than a float
        return Decimal(cell) * unit
    if ":" not in cell and (number := read_number(cell)) is not None:
        return Decimal(repr(float(number))) * unit
    if found := TIME_OF_DAY.fullmatch(cell):
        return _since_midnight(found)
    if (days := TIMEDELTA.fullmatch(cell)) and (clock := TIME_OF_DAY.fullmatch(days[2] or "0:00")):
        return DAY * int(days[1]) + _since_midnight(clock)
    with suppress(ValueError, OverflowError):
        return _since_1970(datetime.fromisoformat(cell.replace("/", "-").replace(" UTC", "Z")))
    date = DATE.fullmatch(cell)
    if date and (clock := TIME_OF_DAY.fullmatch(date[5] or "0:00")) and 4 in (len(date[1]), len(date[4])):
        order = (1, 3, 4) if len(date[1]) == 4 else (4, 3, 1) if day_first else (4, 1, 3)
        year, month, day = (int(date[k]) for k in order)
        with suppress(ValueError):
            return _since_1970(datetime(year, month, day, tzinfo=UTC)) + _since_midnight(clock)
    return None


def _since_midnight(clock: re.Match[str]) -> Decimal:
    hours = int(clock[1])
    if clock[4]:
        hours = hours % 12 + 12 * (clock[4].lower() == "pm")
    return 3600 * hours + 60 * int(clock[2]) + Decimal((clock[3] or "0").replace(",", "."))


def _since_1970(moment: datetime) -> Decimal:
    return Decimal(repr(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()))
