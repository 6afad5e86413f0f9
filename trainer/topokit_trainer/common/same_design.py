"""Decide whether two schedules are results of one request, so that a run or a rank can use one for the other."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from topokit.convergence.messages import max_messages_per_round
from topokit.kinds import Cyclic, Teleport
from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit.schedule.claims import compute_claims
from topokit.schedule.origin import RECIPE_KEY
from topokit.schedule.recipe import Recipe, hash_of_inputs, links_of_graph, recipe_of, without_failures
from topokit.schedule.shortened import replaces

ROUNDING_TOLERANCE = 1e-9  # of a weight
OPTIMUM_TOLERANCE = 1e-5  # of the contraction that two solvers reach on one graph
# The paths in a provenance that hold what the user asked for. The second group may be missing, as with failures.
ASKED = ("weights", "seed", "rounds_per_step", "removed", "without", "rounds")
ASKED_IF_RECORDED = (
    "search.objective",
    "search.peers",
    "search.seed",
    "packing.message_bytes",
    "packing.certificate.links",
)


def is_same_design(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is what another processor, or another version of topokit, made instead of `schedule`.

    Examples
    --------
    >>> from topokit import design, design_matrix
    >>> W = np.array([[0.7, 0.3], [0.3, 0.7]])
    >>> is_same_design(design_matrix(W), design_matrix(W + 1e-13 * np.array([[1, -1], [-1, 1]])))
    True
    >>> is_same_design(design("path", 4, weights="fmmc"), design("ring", 4, weights="fmmc"))
    False
    """
    if stored == schedule:
        return True
    if _nodes_and_draws(stored) != _nodes_and_draws(schedule):
        return False
    if replaces(schedule, stored):
        return True
    recipe = recipe_of(schedule)
    stored_recipe = recipe_of(stored)
    if recipe and stored_recipe and set(recipe.inputs) & set(stored_recipe.inputs):
        return True
    if recipe and RECIPE_KEY not in stored.provenance and _fits_request(stored, schedule, recipe):
        return True
    return differ_by_rounding(stored, schedule)


def in_place_of(schedule: Schedule, stored: Schedule) -> Schedule:
    """Return `stored` on the machines that `schedule` names, unless a search has placed the nodes."""
    if _is_renumbered(stored) or stored.placement == schedule.placement:
        return stored
    return replace(stored, placement=schedule.placement)


def differ_by_rounding(one: Schedule, other: Schedule, tolerance: float = ROUNDING_TOLERANCE) -> bool:
    """Return whether two schedules have the same messages, and weights that are equal up to rounding errors."""
    if (one.kind, one.nodes, one.period) != (other.kind, other.nodes, other.period):
        return False
    return _are_close(one.rule.content(), other.rule.content(), tolerance)


def _are_close(one: Any, other: Any, tolerance: float) -> bool:
    if one == other:
        return True
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(_are_close(one[key], other[key], tolerance) for key in one)
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(_are_close(a, b, tolerance) for a, b in zip(one, other, strict=True))
    return isinstance(one, float) and isinstance(other, float) and abs(one - other) <= tolerance


def _is_renumbered(schedule: Schedule) -> bool:
    return "order" in schedule.provenance


def _nodes_and_draws(schedule: Schedule) -> list[Any]:
    """Return what no solver changes: the nodes' names, the failures, and the seeds of random rounds."""
    labels = [str(label) for label in schedule.labels or ()]
    if _is_renumbered(schedule):
        labels.sort()
    rule = schedule.rule
    failures = None
    if isinstance(rule, Failing):
        failures = hash_of_inputs(rule.link_failures, rule.node_failures, rule.seed)
        rule = rule.base
    return [schedule.nodes, labels, failures, getattr(rule, "seed", None)]


# Up to topokit 0.12, schedules had no recipes. The rest of their provenance shows most of the request.


def _fits_request(stored: Schedule, schedule: Schedule, recipe: Recipe) -> bool:
    """Return whether all that `stored` records of its request is as in `schedule`."""
    if stored.kind != schedule.kind or _is_renumbered(stored) != _is_renumbered(schedule):
        return False
    if any(_entry(stored, path) != _entry(schedule, path) for path in ASKED):
        return False
    for path in ASKED_IF_RECORDED:
        values = _entry(stored, path), _entry(schedule, path)
        if None not in values and values[0] != values[1]:
            return False
    if stored.origin.is_packed or schedule.origin.is_packed:  # their networks were compared above
        return stored.origin.is_packed and schedule.origin.is_packed
    problems = _weight_problem(stored), _weight_problem(schedule)
    if problems[0] and problems[1]:
        if recipe.is_named:  # a search may have found other edges
            del problems[0]["edges"], problems[1]["edges"]
        if problems[0] != problems[1]:
            return False
        if not recipe.is_named:
            return True
    return _has_same_topology(stored, schedule, recipe)


def _has_same_topology(stored: Schedule, schedule: Schedule, recipe: Recipe) -> bool:
    has_same_name = stored.origin.topology == schedule.origin.topology
    if stored.origin.parameters is not None:
        ignored = dict.fromkeys(recipe.chosen)
        if {**stored.origin.parameters, **ignored} != {**(schedule.origin.parameters or {}), **ignored}:
            return False
        if recipe.is_named:
            return has_same_name
    stored, schedule = without_failures(stored), without_failures(schedule)
    if len(stored.graph_links) and len(schedule.graph_links):
        # Any construction of the exact mean may win a ranking.
        are_exact = bool(stored.claims.exact_averaging and schedule.claims.exact_averaging)
        if not (has_same_name or are_exact) or not np.array_equal(stored.graph_links, schedule.graph_links):
            return False
        return stored.origin.parameters is not None or _limits(stored) == _limits(schedule)
    if not has_same_name:
        return False
    if recipe.is_named:  # up to topokit 0.11, a learned graph recorded no parameters, but it reaches its limits
        has_same_degree = "degree" not in (schedule.origin.parameters or {}) or _limits(stored) == _limits(schedule)
        return has_same_degree and stored.round(0).messages == schedule.round(0).messages
    if "search" in stored.provenance and "search" in schedule.provenance and not _is_renumbered(stored):
        return _limits(stored) == _limits(schedule)
    return _uses_same_links(stored, schedule, recipe)


def _limits(schedule: Schedule) -> tuple[Any, ...]:
    return max_messages_per_round(schedule.rule), schedule.mixing, schedule.origin.memory


def _uses_same_links(stored: Schedule, schedule: Schedule, recipe: Recipe) -> bool:
    """Return whether `stored` has the links of `schedule`, or is another optimum on the same graph."""
    if isinstance(stored.rule, Teleport) and isinstance(schedule.rule, Teleport):
        teams = [[Schedule(Cyclic(team.rounds)) for team in rule.teams] for rule in (stored.rule, schedule.rule)]
        return all(_uses_same_links(old, new, recipe) for old, new in zip(*teams, strict=False))
    if not isinstance(stored.rule, Cyclic) or stored.period != schedule.period:
        return False
    stored_links, links = ([links_of_graph(W.to_csr().T) for W in each.rounds] for each in (stored, schedule))
    if stored_links == links:
        return True
    if stored.period != 1 or not stored_links[0] <= links[0] | {(u, v) for u, v in recipe.unused}:
        return False
    then, now = (compute_claims(each.rule).period_contraction for each in (stored, schedule))
    return then is not None and now is not None and abs(then - now) <= OPTIMUM_TOLERANCE


def _weight_problem(schedule: Schedule) -> dict[str, Any]:
    """Return the edges and the limits in the certificate of optimal weights, or an empty dict if there is none."""
    certificate = _entry(schedule, "optimality.certificate")
    if not isinstance(certificate, Mapping):
        return {}
    problem = {name: certificate.get(name) for name in ("edges", "directed", "upper")}
    if schedule.origin.weights != "auto":  # that rule chooses the signs
        problem["self_weights"] = certificate.get("self_weights")
    return problem


def _entry(schedule: Schedule, path: str) -> Any:
    value: Any = schedule.provenance
    for key in path.split("."):
        value = value.get(key) if isinstance(value, Mapping) else None
    return value
