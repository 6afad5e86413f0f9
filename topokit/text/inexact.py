"""Mark inexact numbers, and format proved bounds so that they still hold as printed.

Rounding to the nearest digit could claim too much.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from decimal import ROUND_CEILING, ROUND_FLOOR, ROUND_HALF_EVEN, Context
from math import ceil, floor, inf, log10
from typing import ClassVar, Self

# Differences beyond this many further digits are rounding errors, which should not turn 0.5 into 0.4999.
GUARD_DIGITS = 4
SHOWN_DIGITS = 4  # significant digits of a number in a table
MAX_RELATIVE_ERROR = 0.1  # an estimate with a larger error is shown as a bound, or not at all


class Inexact(float):
    """A number that tables and sentences show with a qualifier. `str` and `format_for_display` add it.

    Examples
    --------
    >>> str(AtLeast(2 / 3)), str(AtMost(2 / 3)), str(AtMost(23781)), str(About(0.67))
    ('at least 0.6666', 'at most 0.6667', 'at most 23781', 'about 0.67')
    """

    qualifier: ClassVar[str]
    rounding: ClassVar[str]

    def __str__(self) -> str:
        digits = SHOWN_DIGITS
        if 1e4 <= abs(self) < 1e6:  # 23781 is shorter than 2.379e+04
            digits = len(str(int(abs(self))))
        return f"{self.qualifier} {_format_rounded(self, digits, self.rounding)}"


class AtLeast(Inexact):
    """A lower bound."""

    qualifier = "at least"
    rounding = ROUND_FLOOR


class AtMost(Inexact):
    """An upper bound."""

    qualifier = "at most"
    rounding = ROUND_CEILING


class About(Inexact):
    """An estimate, which is shown with the digits that its `error` cannot change.

    Examples
    --------
    >>> [str(About(value, 0.0003)) for value in (0.6666, 0.4999, 0.00151)]
    ['about 0.67', 'about 0.500', '0.00151 ± 0.0003']
    """

    qualifier = "about"
    rounding = ROUND_HALF_EVEN
    error: float

    def __new__(cls, value: float, error: float = 0.0) -> Self:
        """Create the estimate."""
        estimate = super().__new__(cls, value)
        estimate.error = error
        return estimate

    @property
    def known_digits(self) -> int:
        """The most significant digits, up to `SHOWN_DIGITS`, to which all possible values round alike."""
        low, high = possible_range(self)
        return max((k for k in range(1, SHOWN_DIGITS + 1) if f"{low:.{k}g}" == f"{high:.{k}g}"), default=0)

    def __str__(self) -> str:
        if not self.error:
            return super().__str__()
        if not self.known_digits:
            return f"{self:.3g} ± {format_upper_bound(self.error, 1)}"
        with_zeros = f"{self:#.{self.known_digits}g}"
        return f"{self.qualifier} {with_zeros.removesuffix('.').replace('.e', 'e')}"


class Estimated(About):
    """An estimate from random draws, which is shown with its `error`.

    Examples
    --------
    >>> [str(Estimated(*each)) for each in ((0.29289, 0.0111), (14412, 930), (19, 1), (3.2e8, 2e7), (0.5, 1e-13))]
    ['about 0.293 ± 0.012', 'about 14410 ± 930', 'about 19 ± 1', 'about 3.2e+08 ± 2e+07', 'about 0.5']
    """

    @classmethod
    def between(cls, value: float, low: float, high: float) -> Self:
        """Create the estimate whose error reaches both ends of an interval."""
        return cls(value, max(value - low, high - value))

    @property
    def is_usable(self) -> bool:
        """Whether the error is at most a tenth of the value."""
        return self.error <= MAX_RELATIVE_ERROR * abs(self)

    def __str__(self) -> str:
        if self.error <= 10**-SHOWN_DIGITS * abs(self) or abs(self) < self.error < 1e-12:
            return Inexact.__str__(self)
        last_digit = floor(log10(self.error)) - 1  # the error gets two digits
        error = ceil(round(self.error / 10**last_digit, GUARD_DIGITS)) * 10.0**last_digit
        return f"{self.qualifier} {round(float(self), -last_digit):g} ± {error:g}"


def possible_range(value: float) -> tuple[float, float]:
    """Return the smallest and the largest value that a number may stand for."""
    if isinstance(value, AtLeast):
        return value, inf
    if isinstance(value, AtMost):
        return -inf, value
    if isinstance(value, About):
        return value - value.error, value + value.error
    return value, value


def map_increasing(function: Callable[[float], float], value: float) -> float:
    """Apply an increasing function to a number, and keep its qualifier.

    Examples
    --------
    >>> str(map_increasing(lambda x: 2 * x, AtLeast(1.5)))
    'at least 3'
    """
    result = function(value)
    if isinstance(value, About):
        low, high = map(function, possible_range(value))
        return type(value)(result, max(result - low, high - result))
    if isinstance(value, Inexact):
        return type(value)(result)
    return result


def qualified_mean(values: Sequence[float]) -> float:
    """Return the mean, which is a bound if a value is one.

    Examples
    --------
    >>> str(qualified_mean([AtLeast(1), 2.0])), qualified_mean([1, 2])
    ('at least 1.5', 1.5)
    """
    mean = sum(values) / len(values)
    kinds = {type(value) for value in values if isinstance(value, Inexact)}
    if not kinds:
        return mean
    error = sum(value.error for value in values if isinstance(value, About)) / len(values)
    bounds = kinds & {AtLeast, AtMost}
    if bounds == {AtLeast}:
        return AtLeast(mean - error)
    if bounds == {AtMost}:
        return AtMost(mean + error)
    return Estimated(mean, error) if Estimated in kinds else About(mean, error)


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
