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


def format_contraction_bound(value: float) -> str:
    """Round a contraction factor up to four digits. A factor just below 1 is written as ``1 - gap``, not as 1.

    Examples
    --------
    >>> format_contraction_bound(1 / 9), format_contraction_bound(1 - 2.29e-5), format_contraction_bound(1.0)
    ('0.1112', '1 - 2.2e-05', '1')
    """
    text = format_upper_bound(value, 4)
    gap = 1 - value
    if text == "1" and gap > 1e-13:
        return f"1 - {format_lower_bound(gap, 2)}"
    return text


def _format_rounded(value: float, digits: int, rounding: str) -> str:
    without_noise = f"{value:.{digits + GUARD_DIGITS}g}"
    rounded = Context(prec=digits, rounding=rounding).create_decimal(without_noise)
    return f"{float(rounded):.{digits}g}"
