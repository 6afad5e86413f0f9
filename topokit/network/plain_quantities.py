"""Convert a whole column of rates or times at once, as far as its cells are plain numbers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import repeat

import numpy as np

from topokit.matrix import BoolArray, FloatArray
from topokit.network.columns import AMBIGUOUS_THOUSANDS_PATTERN
from topokit.network.quantities import MAX_QUANTITY, RATE_UNITS, TIME_UNITS
from topokit.text.flat_rows import Cells

MAX_PLAIN_NUMBER_LENGTH = 20  # `parse_rate` and `parse_seconds` accept any number of this length
MAX_PLAIN_UNITS = 10  # each costs one pass over its column


def read_plain_quantities(cells: Cells, unit: str, decimal_comma: bool, *, are_rates: bool) -> FloatArray:
    """Convert the cells that are a short positive number with a decimal unit, or without one in a column of `unit`.

    They get the same values as from `parse_rate` or `parse_seconds`. All other cells get NaN, and are left to those.

    Examples
    --------
    >>> cells = np.array(["8", "1.6 Gbit/s", "timeout", "8ms"], dtype=object)
    >>> read_plain_quantities(cells, "Mbit/s", False, are_rates=True).tolist()
    [1000000.0, 200000000.0, nan, nan]
    """
    if decimal_comma:
        texts = ["" if AMBIGUOUS_THOUSANDS_PATTERN.match(cell) else cell.replace(",", ".") for cell in cells]
        cells = np.array(texts, dtype=object)
    lengths = np.fromiter(map(len, cells), np.int64)
    values = np.full(len(cells), np.nan)
    for suffix, has_suffix in _group_by_suffix(cells):
        scale = _decimal_scale(suffix.lstrip(" ") or unit, are_rates)
        if scale is None:
            continue
        is_plain = has_suffix & (len(suffix) < lengths) & (lengths <= len(suffix) + MAX_PLAIN_NUMBER_LENGTH)
        text = "\n".join(cells[is_plain].tolist()) + "\n"
        if not is_plain.any() or f".{suffix}\n" in text:  # "5." gets no unit from its column
            continue
        # With the unit's exponent in its text, a number is rounded only once. Division by 8 is exact.
        exponent, divisor = scale
        numbers = text.replace(f"{suffix}\n", f"e{exponent}\n").split()
        with suppress(ValueError):  # such as 1.2.3
            values[is_plain] = np.fromiter(map(float, numbers), np.float64) / divisor
    return np.where((values > 0) & (values <= MAX_QUANTITY), values, np.nan)


def _group_by_suffix(cells: Cells) -> Iterator[tuple[str, BoolArray]]:
    """Yield the most common texts that follow the cells' digits, each with the cells that have it."""
    if "".join(cells.tolist()).replace(".", "").encode().isdigit():
        yield "", np.ones(len(cells), dtype=bool)
        return
    suffixes = np.fromiter(map(str.lstrip, cells, repeat("0123456789.")), object)
    for suffix, _ in Counter(suffixes.tolist()).most_common(MAX_PLAIN_UNITS):
        yield suffix, suffixes == suffix


def _decimal_scale(unit: str, is_rate: bool) -> tuple[int, int] | None:
    """Write a unit as an exponent and a divisor, such as 6 and 8 for Mbit/s, if that is possible."""
    factor = (RATE_UNITS if is_rate else TIME_UNITS).get(unit)
    if factor is not None:
        for divisor in (1, 8):
            _, digits, exponent = (factor * divisor).normalize().as_tuple()
            if digits == (1,):
                return int(exponent), divisor
    return None
