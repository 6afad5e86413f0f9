"""The versions of the arithmetic of outer steps. A run continues, and its log replays, with the one that began it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

UNSCALED_ARITHMETIC = 0  # up to topokit 0.6: auto and int:4 ignore the scales of rows and columns
MERGED_PAIRS_ARITHMETIC = 1  # up to topokit 0.8: a sparse message rounds a tensor's two selected entries to their mean
CURRENT_ARITHMETIC = 2


def arithmetic_version_of(state: Mapping[str, Any]) -> int:
    """Return the version with which a saved state continues.

    Examples
    --------
    >>> [arithmetic_version_of(state) for state in ({}, {"unscaled": False}, {"arithmetic": CURRENT_ARITHMETIC})]
    [0, 1, 2]
    """
    if "arithmetic" in state:
        return int(state["arithmetic"])
    if state.get("unscaled", True):
        return UNSCALED_ARITHMETIC
    return MERGED_PAIRS_ARITHMETIC
