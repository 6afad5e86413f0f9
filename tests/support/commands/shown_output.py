"""Compare the output that a page shows with the output of the command.

Words and whole numbers must be equal, and decimal numbers must agree within a relative tolerance. As in doctests,
``...`` stands for omitted text, and all runs of whitespace are equal.
"""

from __future__ import annotations

import doctest
import math
import re

# This is the least that allows 1.001 to be rounded the other way.
TIGHT = 0.001
# Searches and training amplify the differences between the rounding of processors.
WIDE = 0.05

# Versions and addresses, which have several points, are words.
DECIMAL = re.compile(r"(?<![\w.])(\d+\.\d+(?:e[-+]?\d+)?|\d+e[-+]\d+)(?!\.?\d)")
# A decimal number may be printed without a point, as when 0.9999 becomes 1.
NUMBER = r"(?<![\d.])((?>\d+(?:\.\d+)?(?:e[-+]?\d+)?))"
TRAINS_OR_SEARCHES = re.compile(
    r"\b(?:train|sweep|recommend|torchrun|learn\w*)\b|--search|--place|\bdesign\b.*(?:--for training|--links)"
    r"|\brounds\.json"  # the pages' name for the result of a search
)


def tolerance_for(command: str) -> float:
    """Return the tolerance for the output of a shell command or a Python statement."""
    return WIDE if TRAINS_OR_SEARCHES.search(command) else TIGHT


def matches(expected: str, got: str, tolerance: float = TIGHT) -> bool:
    """Return whether ``got`` is the output that a page shows as ``expected``."""
    pieces, got = " ".join(expected.split()).split("..."), " ".join(got.split())
    position = 0
    # The earliest match of a piece leaves the most text for the others, so no choice has to be revised.
    for index, piece in enumerate(pieces):
        pattern, numbers = _pattern(piece, is_first=index == 0, is_last=index == len(pieces) - 1)
        while found := pattern.search(got, position):
            pairs = zip(numbers, map(float, found.groups()), strict=True)
            if all(math.isclose(shown, printed, rel_tol=tolerance) for shown, printed in pairs):
                break
            position = found.start() + 1
        if found is None:
            return False
        position = found.end()
    return True


def _pattern(piece: str, *, is_first: bool, is_last: bool) -> tuple[re.Pattern[str], list[float]]:
    """Return a pattern with a group for each decimal number of a text without ``...``, and those numbers."""
    parts = DECIMAL.split(piece)
    for index in reversed(range(1, len(parts), 2)):
        if re.search(r"--[a-z-]+ $", parts[index - 1]):  # the value of an option is not measured
            parts[index - 1 : index + 2] = ["".join(parts[index - 1 : index + 2])]
    if not is_last and not parts[-1]:  # the digits of "0.37..." are a prefix, and not a rounded value
        parts[-3:] = ["".join(parts[-3:])]
    start, end = r"\A" if is_first else "", r"\Z" if is_last else ""
    if piece[:1].isdigit():  # omitted text does not end in the first digits or the sign of a number
        start += r"(?<![\d.-])"
    return re.compile(start + NUMBER.join(map(re.escape, parts[::2])) + end), [float(part) for part in parts[1::2]]


class Checker(doctest.OutputChecker):
    """Apply `matches` to the examples of a doctest."""

    def __init__(self, tolerance: float = TIGHT) -> None:
        self.tolerance = tolerance

    def check_output(self, want: str, got: str, optionflags: int) -> bool:
        return matches(want.replace(doctest.BLANKLINE_MARKER, ""), got, self.tolerance)
