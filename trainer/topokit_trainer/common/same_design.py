"""The one rule for when a run, a mixer or a rank may use one schedule in place of another.

Two schedules match if they are equal up to rounding, or if both record the same request.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit.schedule.recipe import hash_of_inputs, recipe_of

ROUNDING_TOLERANCE = 1e-9  # of a weight


def is_same_design(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is what another processor, or another version of topokit, made instead of `schedule`.

    Examples
    --------
    >>> import numpy as np
    >>> from topokit import design, design_matrix
    >>> W = np.array([[0.7, 0.3], [0.3, 0.7]])
    >>> is_same_design(design_matrix(W), design_matrix(W + 1e-13 * np.array([[1, -1], [-1, 1]])))
    True
    >>> is_same_design(design("path", 4, weights="fmmc"), design("ring", 4, weights="fmmc"))
    False
    """
    if stored == schedule:
        return True
    if nodes_and_draws(stored) != nodes_and_draws(schedule):
        return False
    return _record_same_request(stored, schedule) or differ_by_rounding(stored, schedule)


def _record_same_request(one: Schedule, other: Schedule) -> bool:
    recipe = recipe_of(one)
    other_recipe = recipe_of(other)
    if recipe is None or other_recipe is None:
        return False
    return not set(recipe.inputs).isdisjoint(other_recipe.inputs)


def match_by_rule(stored: Schedule, schedule: Schedule) -> Schedule | None:
    """Return the schedule with which to continue, or None if `stored` is another design than `schedule`."""
    if stored == schedule:
        return schedule
    if is_same_design(stored, schedule):
        return in_place_of(schedule, stored)
    return None


def in_place_of(schedule: Schedule, stored: Schedule) -> Schedule:
    """Return `stored` on the machines that `schedule` names, unless a search has placed the nodes."""
    if is_renumbered(stored) or stored.placement == schedule.placement:
        return stored
    return replace(stored, placement=schedule.placement)


def differ_by_rounding(one: Schedule, other: Schedule, tolerance: float = ROUNDING_TOLERANCE) -> bool:
    """Return whether two schedules have the same messages, and weights that are equal up to rounding errors."""
    if (one.kind, one.nodes, one.period) != (other.kind, other.nodes, other.period):
        return False
    if one.has_function:  # its hash already ignores rounding errors
        return one == other
    return _are_close(one.rule.content(), other.rule.content(), tolerance)


def _are_close(one: Any, other: Any, tolerance: float) -> bool:
    if one == other:
        return True
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_are_close(one[key], other[key], tolerance) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(_are_close(a, b, tolerance) for a, b in zip(one, other, strict=True))
    return isinstance(one, float) and isinstance(other, float) and abs(one - other) <= tolerance


def is_renumbered(schedule: Schedule) -> bool:
    """Return whether a search has placed the nodes."""
    return "order" in schedule.provenance


def nodes_and_draws(schedule: Schedule) -> list[Any]:
    """Return what no solver changes: the nodes' names, the failures, and the seeds of random rounds."""
    labels = [str(label) for label in schedule.labels or ()]
    if is_renumbered(schedule):
        labels.sort()
    rule = schedule.rule
    failures = None
    if isinstance(rule, Failing):
        failures = hash_of_inputs(rule.link_failures, rule.node_failures, rule.seed)
        rule = rule.base
    return [schedule.nodes, labels, failures, getattr(rule, "seed", None)]
