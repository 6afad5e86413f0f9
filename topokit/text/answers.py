"""Phrases that reports, the terminal and the HTML page share. Importing this module does not load NumPy."""

from __future__ import annotations

from math import ceil, isclose, isfinite
from typing import Any

from topokit.errors import count, join_with_and
from topokit.text.inexact import Inexact, possible_range, qualified_mean
from topokit.text.tables import is_number

CONSENSUS_GOAL_TEXT = "reduce the consensus error 1000-fold"


def format_count(number: float, unit: str) -> str:
    """Format a whole number with its unit, and with its qualifier if it is `Inexact`."""
    if isinstance(number, Inexact):
        return f"{number.qualifier} {count(ceil(number), unit)}"
    return count(ceil(number), unit)


def describe_rounds_to_consensus(rounds: float, *, exact: bool, random: bool = False, unit: str = "round") -> str:
    """Say what a schedule achieves in a number of rounds. The sentence lacks its subject."""
    if exact:
        return f"averages exactly in {format_count(rounds, unit)}"
    qualifier = "about " if random and not isinstance(rounds, Inexact) else ""
    return f"needs {qualifier}{format_count(rounds, unit)} to {CONSENSUS_GOAL_TEXT}"


def format_spectral_gap(gap: float, period: int | None) -> str:
    """Format a spectral gap, which is per round if a period has several."""
    if period == 1 or gap == 1:
        return format_number(gap)
    return f"{format_number(gap)} per round"


def describe_spectral_gap(name: str, gap: float, period: int | None) -> str:
    """State a spectral gap, and what it means if it is not positive."""
    sentence = f"{name} has a spectral gap of {format_spectral_gap(gap, period)}"
    if gap > 0 or isinstance(gap, Inexact):
        return sentence
    return f"{sentence}: its nodes may never agree"


def format_number(value: float) -> str:
    """Format a number with four digits, and with its qualifier if it is `Inexact`."""
    return str(value) if isinstance(value, Inexact) else f"{value:.4g}"


def describe_best(values: dict[str, float], metric: str, superlative: str) -> str:
    """Name those with the best value of a metric: the smallest if `superlative` is "lowest", else the largest.

    Examples
    --------
    >>> from topokit.text.inexact import AtLeast
    >>> describe_best({"a": 0.5, "b": AtLeast(0.6)}, "gap", "largest")
    'b has the largest gap: at least 0.6'
    >>> describe_best({"a": 0.5, "b": AtLeast(0.4)}, "gap", "largest")
    'a or b has the largest gap, but it is not known which: 0.5 against at least 0.4'
    """
    sign = -1 if superlative == "lowest" else 1
    leader = max(values, key=lambda name: sign * values[name])
    best = values[leader]
    if len(values) == 1:
        return f"{leader} has a {metric} of {format_number(best)}"
    contenders = [leader]
    for name, value in values.items():
        if name != leader and _may_be_as_good(value, best, sign):
            contenders.append(name)
    if len(contenders) > 1:
        numbers = " against ".join(format_number(values[name]) for name in contenders)
        return f"{' or '.join(contenders)} has the {superlative} {metric}, but it is not known which: {numbers}"
    names = [name for name, value in values.items() if isclose(value, best, rel_tol=1e-4)]  # as far as a table shows
    verb = "share" if len(names) > 1 else "has"
    return f"{join_with_and(names, most=3)} {verb} the {superlative} {metric}: {format_number(best)}"


def _may_be_as_good(value: float, best: float, sign: int) -> bool:
    """Return whether the order of two numbers is open, because one is inexact. `sign` is 1 if larger is better."""
    if not isinstance(value, Inexact) and not isinstance(best, Inexact):
        return False
    return max(sign * end for end in possible_range(value)) >= min(sign * end for end in possible_range(best))


def finite_means(values: dict[str, list[Any]]) -> dict[str, float]:
    """Return the mean of each list. Lists with a missing or infinite value are left out."""
    means = {name: qualified_mean(row) for name, row in values.items() if all(map(is_number, row))}
    return {name: mean for name, mean in means.items() if isfinite(mean)}
