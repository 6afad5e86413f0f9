"""Read the times of a trace and the length of its rounds, in seconds. They are decimals, so that 0.3 / 0.1 is 3."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import TypeAlias

from topokit.errors import GraphError, InputError
from topokit.text.columns import InputColumn
from topokit.text.files import read_number

RoundLength: TypeAlias = str | float | timedelta

SECONDS_PER_DAY = 86400
SECONDS_BY_UNIT_REGEX = {
    "ns(ec)?": "1e-9",
    "[u\N{MICRO SIGN}]s(ec)?": "1e-6",
    "ms(ec)?|milliseconds?": "1e-3",
    "|s|sec(ond)?s?|utc|unix": "1",
    "m|min(ute)?s?": "60",
    "h|hrs?|hours?": "3600",
    "d|days?": "86400",
    "w|weeks?": "604800",
}
TIME_OF_DAY_PATTERN = re.compile(r"(?i)([0-9]{1,4}):([0-5][0-9])(?::([0-5][0-9](?:[.,][0-9]+)?))? ?([ap]m)?")
TIMEDELTA_PATTERN = re.compile(r"(-?[0-9]{1,6}) days?(?:,? \+?(.+))?")  # as pandas and Python write one
THOUSANDS_POINT_PATTERN = re.compile(r"[1-9][0-9]{0,2}\.[0-9]{3}")
DATE_PATTERN = re.compile(r"([0-9]{1,4})([-/.])([0-9]{1,2})\2([0-9]{1,4})(?:(?:,? +|T)(.*))?")


def seconds_per_unit(unit: str) -> Decimal:
    """Return the seconds in a unit of time. Without a unit, numbers are seconds."""
    for spellings, seconds in SECONDS_BY_UNIT_REGEX.items():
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
    match = re.fullmatch(r"([0-9]{0,15}\.?[0-9]{1,20}(?:e[-+]?[0-9]{1,2})?) *([^\W\d]*)", text)
    if match is None or not Decimal(match[1]):
        raise InputError(f"--round-length must be a positive time, such as 20s, 5min, 1h or 1d; got {text[:40]!r}")
    return Decimal(match[1]) * seconds_per_unit(match[2])


def detect_time_format(cell: str) -> str:
    """Return "date", "time of day", "duration" or "number", or an empty string for any other text."""
    if read_number(cell) is not None:
        return "number"
    if TIME_OF_DAY_PATTERN.fullmatch(cell):
        return "time of day"
    if TIMEDELTA_PATTERN.fullmatch(cell):
        return "duration"
    if DATE_PATTERN.fullmatch(cell) or _parse_seconds(cell, Decimal(1), day_first=True):
        return "date"
    return ""


def read_times(column: InputColumn, lines: Sequence[int], endless: Collection[str] = ()) -> list[Decimal]:
    """Return the seconds in each row, since 1970 for dates. The cells in `endless` stand for infinity."""
    cells = [cell for cell in dict.fromkeys(column.cells) if cell not in endless]
    are_numbers = bool(cells) and detect_time_format(cells[0]) == "number"
    unit = seconds_per_unit(column.unit if are_numbers else "")
    if not column.unit:
        _refuse_thousands_separators(cells)
    # Only the other dates of the file can tell whether 01/02/2024 is in January.
    dates = filter(None, map(DATE_PATTERN.fullmatch, cells))
    ambiguous_dates = [date for date in dates if len(date[1]) < 4 and date[2] != "."]  # no year first, and no 1.2.2024
    day_first = not any(int(date[3]) > 12 for date in ambiguous_dates)
    is_clear = not day_first or any(int(date[1]) > 12 for date in ambiguous_dates)
    seconds = dict.fromkeys(endless, Decimal("Infinity"))
    for cell in cells:
        value = _parse_seconds(cell, unit, day_first)
        if value is None or (ambiguous_dates and not is_clear):
            fault = "cannot be read" if value is None else "may begin with the day or the month"
            line = lines[column.cells.index(cell)]
            raise GraphError(
                f"line {line}: the time {cell[:40]!r} {fault}; expected the form 1250.5 or 2024-01-31 09:30:00"
            )
        seconds[cell] = value
    return [seconds[cell] for cell in column.cells]


def _refuse_thousands_separators(cells: Sequence[str]) -> None:
    """Refuse times such as 900, 1.050 and 1.200, as spreadsheets write them in many countries."""
    long_cells = [cell for cell in cells if len(cell) > 3 or "." in cell]
    if 0 < len(long_cells) < len(cells) and all(map(THOUSANDS_POINT_PATTERN.fullmatch, long_cells)):
        raise GraphError(
            f"the point in the time {long_cells[0]} may mark thousands; if so, remove it, and otherwise name the unit, "
            "as in --header time_s,source,target"
        )


def _parse_seconds(cell: str, unit: Decimal, day_first: bool) -> Decimal | None:
    """Read a number of units, a time of day, a duration, or a date as seconds since 1970. Return None for others."""
    if cell.isdecimal() and len(cell) < 25:  # nanoseconds since 1970 have more digits than a float
        return Decimal(cell) * unit
    if ":" not in cell:
        number = read_number(cell)
        if number is not None:
            return Decimal(repr(float(number))) * unit
    clock = TIME_OF_DAY_PATTERN.fullmatch(cell)
    if clock:
        return _seconds_since_midnight(clock)
    duration = TIMEDELTA_PATTERN.fullmatch(cell)
    if duration:
        clock = TIME_OF_DAY_PATTERN.fullmatch(duration[2] or "0:00")
        if clock:
            return SECONDS_PER_DAY * int(duration[1]) + _seconds_since_midnight(clock)
    with suppress(ValueError, OverflowError):
        return _unix_timestamp(datetime.fromisoformat(cell.replace("/", "-").replace(" UTC", "Z")))
    return _parse_local_date(cell, day_first)


def _parse_local_date(cell: str, day_first: bool) -> Decimal | None:
    """Read a date such as 31/01/2024 9:30, which is not in the ISO format, as seconds since 1970."""
    date = DATE_PATTERN.fullmatch(cell)
    if date is None:
        return None
    first, _, second, third, time_of_day = date.groups()
    clock = TIME_OF_DAY_PATTERN.fullmatch(time_of_day or "0:00")
    if clock is None or 4 not in (len(first), len(third)):
        return None
    if len(first) == 4:
        year, month, day = first, second, third
    elif day_first:
        day, month, year = first, second, third
    else:
        month, day, year = first, second, third
    with suppress(ValueError):
        return _unix_timestamp(datetime(int(year), int(month), int(day), tzinfo=UTC)) + _seconds_since_midnight(clock)
    return None


def _seconds_since_midnight(clock: re.Match[str]) -> Decimal:
    hours = int(clock[1])
    am_or_pm = clock[4]
    if am_or_pm:
        hours %= 12
        if am_or_pm.lower() == "pm":
            hours += 12
    minutes = int(clock[2])
    seconds = Decimal((clock[3] or "0").replace(",", "."))
    return 3600 * hours + 60 * minutes + seconds


def _unix_timestamp(moment: datetime) -> Decimal:
    return Decimal(repr(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()))
