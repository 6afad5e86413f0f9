"""Rates, sizes and times as people write them: "1Gbit/s", "12.5MB/s", "100MB", "50us".

The internal units are bytes, bytes per second and seconds. Only the words `bit` and `B` distinguish bits from bytes.
An ambiguous value ("1G", "10Mb") raises an `InputError`, whose message calls the value `what`.
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from typing import Any

from topokit.errors import InputError
from topokit.kinds.kind import found_value

# The factors are Decimals, so that a number is parsed exactly and formatted again without extra digits.
DECIMAL_PREFIXES = {prefix: Decimal(10) ** power for prefix, power in {"": 0, "k": 3, "M": 6, "G": 9, "T": 12}.items()}
BINARY_PREFIXES = {prefix: Decimal(2) ** power for prefix, power in {"Ki": 10, "Mi": 20, "Gi": 30, "Ti": 40}.items()}
BYTE_UNITS = {f"{prefix}B": factor for prefix, factor in {**DECIMAL_PREFIXES, **BINARY_PREFIXES}.items()} | {
    "KB": Decimal(1000)
}
BIT_UNITS = {f"{prefix}bit": factor / 8 for prefix, factor in (DECIMAL_PREFIXES | {"K": Decimal(1000)}).items()}
# "1Gbit" can only be a rate.
RATE_UNITS = {f"{unit}/s": factor for unit, factor in (BIT_UNITS | BYTE_UNITS).items()} | BIT_UNITS
# Also accept the spellings that iperf, ethtool and data sheets use.
RATE_UNITS |= {
    f"{unit[:-3]}{end}": factor for unit, factor in BIT_UNITS.items() for end in ("bits/sec", "bits/s", "bps")
}
RATE_UNITS |= {f"{unit}ytes/sec": factor for unit, factor in BYTE_UNITS.items()}
TIME_UNITS = {
    unit: Decimal(text) for unit, text in {"s": "1", "ms": "1e-3", "us": "1e-6", "ns": "1e-9", "min": "60"}.items()
}
TIME_UNITS["µs"] = TIME_UNITS["us"]
QUANTITY_PATTERN = re.compile(r"((?:[0-9]{1,20}\.?[0-9]{0,20}|\.[0-9]{1,20})(?:[eE][+-]?[0-9]{1,3})?)\s*(\S*)")
# How people abbreviate numbers of parameters.
PARAMETER_COUNT_SUFFIXES = {
    "": 1,
    "k": 10**3,
    "m": 10**6,
    "million": 10**6,
    "b": 10**9,
    "bn": 10**9,
    "billion": 10**9,
    "t": 10**12,
}
SIZE_FORMAT_HINT = "a number with B, kB, MB, GB, KiB, MiB or GiB, for instance 100MB"
MAX_QUANTITY = 1e30  # the largest accepted rate, size or time: far above any real value, and far from overflow


def parse_rate(value: str | float, what: str = "the bandwidth") -> float:
    """Parse a positive rate, or ``inf``, and return bytes per second. A plain number means bytes per second.

    Examples
    --------
    >>> parse_rate("1Gbit"), parse_rate("100 Mbits/sec"), parse_rate("10Gbps"), parse_rate("12.5MB/s")
    (125000000.0, 12500000.0, 1250000000.0, 12500000.0)
    """
    if value in ("inf", math.inf):
        return math.inf
    rate = _parse_quantity(value, RATE_UNITS, what, "a number with bit/s or B/s, for instance 1Gbit/s or 125MB/s")
    if rate <= 0:
        raise InputError(f"{what} is {value!r}; expected a rate above 0")
    return rate


def parse_size(value: str | float, what: str = "the size", *, of_model: bool = False) -> float:
    """Parse a size, and return bytes. A plain number means bytes.

    Text that looks like a number of parameters, such as ``"7B"`` or ``"124M"``, raises `InputError`. A few
    float32 values, such as ``"8B"``, are read as bytes with a warning, unless they are the size `of_model`.

    Examples
    --------
    >>> parse_size("100MB"), parse_size("1GiB"), parse_size(4096)
    (100000000.0, 1073741824.0, 4096.0)
    """
    if not isinstance(value, str):
        return _parse_quantity(value, BYTE_UNITS, what, SIZE_FORMAT_HINT)
    match = QUANTITY_PATTERN.fullmatch(value.strip())
    if match is None or match[2].lower() not in PARAMETER_COUNT_SUFFIXES:
        return _parse_quantity(value, BYTE_UNITS, what, SIZE_FORMAT_HINT)
    digits, suffix = match.groups()
    number = Decimal(digits)
    parameters = number * PARAMETER_COUNT_SUFFIXES[suffix.lower()]
    are_bytes = suffix == "B" and (number >= 1000 or len(digits) > 8)  # `format_size` writes long fractions so
    if are_bytes or not 1000 <= parameters < 10**13:
        return _parse_quantity(value, BYTE_UNITS, what, SIZE_FORMAT_HINT)
    may_mean_bytes = suffix in ("", "B", "b")
    size_if_bytes = float(number if may_mean_bytes else parameters)
    message = (
        f"{what} is {match[0]!r}, which looks like a number of parameters; {parameters:,.0f} parameters are "
        f"{format_size(float(4 * parameters))} in float32. If you meant bytes, write {format_size(size_if_bytes)}"
    )
    if of_model or suffix != "B" or number % 4 != 0:
        raise InputError(message)
    warnings.warn(f"{message}; it was read as {number} bytes", stacklevel=2)
    return size_if_bytes


def parse_window(value: str | float, what: str = "the TCP window") -> float:
    """Parse a positive size, or ``inf``, and return bytes.

    Examples
    --------
    >>> parse_window("4MiB"), parse_window("inf")
    (4194304.0, inf)
    """
    if value in ("inf", math.inf):
        return math.inf
    window = _parse_quantity(value, BYTE_UNITS, what, SIZE_FORMAT_HINT)
    if window <= 0:
        raise InputError(f"{what} is {value!r}; expected a positive size such as 4MiB, or inf")
    return window


def parse_seconds(value: str | float, what: str = "the latency") -> float:
    """Parse a time, and return seconds. A plain number means seconds.

    Examples
    --------
    >>> parse_seconds("1ms"), parse_seconds("0s"), parse_seconds(0.5)
    (0.001, 0.0, 0.5)
    """
    return _parse_quantity(value, TIME_UNITS, what, "a number with s, ms, us or ns, for instance 50us")


def format_rate(rate: float) -> str:
    """Format a rate so that `parse_rate` reads the same number again.

    Examples
    --------
    >>> format_rate(125e6), format_rate(11.96e6), format_rate(math.inf)
    ('1Gbit/s', '95.68Mbit/s', 'inf')
    """
    if math.isinf(rate):
        return "inf"
    return _format_quantity(rate, RATE_UNITS, ("Tbit/s", "Gbit/s", "Mbit/s", "kbit/s", "bit/s"), "B/s")


def format_size(size: float) -> str:
    """Format a size so that `parse_size` reads the same number again.

    Examples
    --------
    >>> format_size(1e8), format_size(396504)
    ('100MB', '396.504kB')
    """
    return _format_quantity(size, BYTE_UNITS, ("TB", "GB", "MB", "kB"), "B")


def format_seconds(seconds: float) -> str:
    """Format a time so that `parse_seconds` reads the same number again.

    Examples
    --------
    >>> format_seconds(0.00005), format_seconds(0.0)
    ('50us', '0s')
    """
    return _format_quantity(seconds, TIME_UNITS, ("s", "ms", "us", "ns"), "s")


def _parse_quantity(value: Any, units: Mapping[str, Decimal], what: str, expected: str) -> float:
    result = math.nan
    if isinstance(value, str):
        match = QUANTITY_PATTERN.fullmatch(value.strip())
        if match is not None and match[2] in units:
            result = float(Decimal(match[1]) * units[match[2]])
    elif not isinstance(value, bool):
        with suppress(TypeError, ValueError, OverflowError):
            result = float(value)
    if not 0 <= result <= MAX_QUANTITY:  # NaN fails this comparison too
        raise InputError(f"{what} is {found_value(value)}; expected {expected}")
    return result


def _format_quantity(value: float, units: Mapping[str, Decimal], preferred_units: Sequence[str], base_unit: str) -> str:
    """Format a value with the largest unit in which it is at least 1."""
    if value == 0:
        return f"0{base_unit}"
    exact = Decimal(repr(float(value)))
    unit = next((unit for unit in preferred_units if exact >= units[unit]), preferred_units[-1])
    text = f"{(exact / units[unit]).normalize():f}"
    if len(text) <= 20:  # the most digits that the parser accepts
        return f"{text}{unit}"
    return f"{float(value)!r}{base_unit}"
