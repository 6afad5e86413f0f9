"""Phrases that reports, the terminal and the HTML page share. Importing this module does not load NumPy."""

from __future__ import annotations

from math import isclose, isfinite
from typing import Any

from topokit.errors import count, join_with_and
from topokit.text.tables import is_number

CONSENSUS_GOAL_TEXT = "reduce the consensus error 1000-fold"


def describe_rounds_to_consensus(rounds: int, *, exact: bool, random: bool = False) -> str:
    """Say what a schedule achieves in a number of rounds. The sentence lacks its subject."""
    if exact:
        return f"averages exactly in {count(rounds, 'round')}"
    qualifier = "about " if random else ""
    return f"needs {qualifier}{count(rounds, 'round')} to {CONSENSUS_GOAL_TEXT}"


def format_spectral_gap(gap: float, period: int | None) -> str:
    """Format a spectral gap, which is per round if a period has several."""
    if period == 1 or gap == 1:
        return f"{gap:.4g}"
    return f"{gap:.4g} per round"


def describe_spectral_gap(name: str, gap: float, period: int | None) -> str:
    """State a spectral gap, and what it means if it is not positive."""
    sentence = f"{name} has a spectral gap of {format_spectral_gap(gap, period)}"
    if gap > 0:
        return sentence
    return f"{sentence}: its nodes may never agree"


def describe_best(values: dict[str, float], metric: str, superlative: str) -> str:
    """Name those with the best value of a metric: the smallest if `superlative` is "lowest", else the largest."""
    best = min(values.values()) if superlative == "lowest" else max(values.values())
    names = [name for name, value in values.items() if isclose(value, best, rel_tol=1e-4)]  # as far as a table shows
    if len(values) == 1:
        return f"{names[0]} has a {metric} of {best:.4g}"
    verb = "share" if len(names) > 1 else "has"
    return f"{join_with_and(names, most=3)} {verb} the {superlative} {metric}: {best:.4g}"


def finite_means(values: dict[str, list[Any]]) -> dict[str, float]:
    """Return the mean of each list. Lists with a missing or infinite value are left out."""
    means = {name: sum(row) / len(row) for name, row in values.items() if all(map(is_number, row))}
    return {name: mean for name, mean in means.items() if isfinite(mean)}
