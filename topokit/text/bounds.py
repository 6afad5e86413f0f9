"""Format proved bounds so that they still hold as printed. Rounding to the nearest digit could claim too much."""

from __future__ import annotations

from decimal import ROUND_CEILING, ROUND_FLOOR, Context

# Differences beyond this many further digits are rounding errors, which should not turn 0.5 into 0.4999.
GUARD_DIGITS = 4


def format_lower_bound(value: float, digits: int) -> str:
    """Round a number down to `digits` significant digits.

    Examples
    --------
    >>> format_lower_bound(2 / 3, 4), format_lower_bound(0.5 - 1e-15, 4)
    ('0.6666', '0.5')
    """
    return _format_rounded(value, digits, ROUND_FLOOR)


def format_upper_bound(value: float, digits: int) -> str:
    """Round a number up to `digits` significant digits.

    Examples
    --------
    >>> format_upper_bound(1 / 3, 4), format_upper_bound(0.5 + 1e-15, 4)
    ('0.3334', '0.5')
    """
    return _format_rounded(value, digits, ROUND_CEILING)


def _format_rounded(value: float, digits: int, rounding: str) -> str:
    without_noise = f"{value:.{digits + GUARD_DIGITS}g}"
    rounded = Context(prec=digits, rounding=rounding).create_decimal(without_noise)
    return f"{float(rounded):.{digits}g}"
