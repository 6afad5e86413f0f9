"""Recognize the schedule in a run's folder as today's design, also if a released version read the graph differently."""

from __future__ import annotations

import re

from topokit.kinds.failing import Failing
from topokit.registry import WEIGHTS
from topokit.schedule import Schedule
from topokit.schedule.origin import RECIPE_KEY
from topokit.schedule.recipe import without_failures
from topokit_trainer.common.released_schedules import is_same_with_unsorted_nodes
from topokit_trainer.common.same_design import differ_by_rounding, in_place_of, is_same_design

COMPARED_RANDOM_ROUNDS = 20
SOLVER_TOLERANCE = 1e-3  # optimal weights that differ by less give no reason to suspect other options


def match_stored_schedule(stored: Schedule, schedule: Schedule) -> Schedule | None:
    """Return the schedule with which a run resumes, or None if `stored` is no form of `schedule`."""
    if stored == schedule:
        # Up to topokit 0.10, pairs had no names, and got their data by position.
        lacks_names = stored.kind == "pairwise" and schedule.labels and not stored.labels
        return stored if lacks_names else schedule
    if is_same_design(stored, schedule):
        return in_place_of(schedule, stored)
    earlier_readings = (is_same_with_unsorted_nodes, _ignores_loss_rates, _has_weights_from_bare_graph)
    if any(explains(stored, schedule) for explains in earlier_readings):
        return stored
    return None


def doubt_about_match(stored: Schedule, schedule: Schedule) -> str:
    """Return why a run that resumes with `stored` may not do what `schedule` asks for, or an empty string."""
    if stored == schedule or differ_by_rounding(stored, schedule):
        return ""
    if _ignores_loss_rates(stored, schedule):
        return "began without the graph's loss rates, and resumes without them"
    if _has_weights_from_bare_graph(stored, schedule):
        return (
            "began before weight functions got the graph's attributes and the seed, and resumes with its stored weights"
        )
    if step := _step_with_unrecorded_inputs(stored, schedule):
        return (
            f"resumes with its stored schedule, which does not record all inputs of its {step}; if you have changed "
            "them, pass another --out"
        )
    return ""


def _step_with_unrecorded_inputs(stored: Schedule, schedule: Schedule) -> str:
    """Return "search" or "solver" if other inputs to it may be why the two differ, and otherwise an empty string."""
    if RECIPE_KEY in stored.provenance:
        return ""
    if stored.origin.parameters is None and "search" in stored.provenance:
        return "search"
    weights = stored.origin.weights
    is_solved = weights is not None and weights in WEIGHTS and WEIGHTS[weights].optimise is not None
    # Only the certificate has the solver's options. Failures and TELEPORTATION drop it.
    if is_solved and "optimality" not in stored.provenance:
        return "" if differ_by_rounding(stored, schedule, SOLVER_TOLERANCE) else "solver"
    return ""


def has_new_inputs_for_weights(schedule: Schedule) -> bool:
    """Return whether the user's weight function may have got a seed or attributes, which it did not up to 0.12."""
    provenance = schedule.provenance
    if "weights_seed" not in provenance:
        return False
    return provenance["weights_seed"] is not None or bool(provenance.get("weights_got_attributes", True))


def _has_weights_from_bare_graph(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether the two differ only in what a user's function returned, and `stored` is of topokit 0.12."""
    if "weights_seed" in stored.provenance or not has_new_inputs_for_weights(schedule):
        return False
    return _all_but_the_weights(stored) == _all_but_the_weights(schedule)


def _all_but_the_weights(schedule: Schedule) -> tuple[object, ...]:
    rounds = map(schedule.round, range(schedule.period or COMPARED_RANDOM_ROUNDS))
    links = [{(u, v) for u, v in zip(W.source, W.target, strict=True) if u != v} for W in rounds]
    return schedule.name, schedule.labels, schedule.origin.weights, schedule.origin.parameters, links


def _ignores_loss_rates(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is `schedule` with no link failing.

    Topokit ignored the rates of files up to 0.9, and kept their dead links. It ignored those of functions up to 0.11.
    """
    rule = schedule.rule
    if schedule.origin.loss_rates != "applied" or not isinstance(rule, Failing) or rule.node_failures:
        return False
    version = [int(part) for part in re.findall(r"\d+", stored.origin.version or "")]
    is_from_function = stored.origin.parameters is not None
    if is_from_function and version < [0, 12] and is_same_design(stored, without_failures(schedule)):
        return True
    if stored.origin.loss_rates is not None or stored.period != 1:
        return False
    has_same_names = (stored.origin.topology, stored.labels) == (schedule.origin.topology, schedule.labels)
    stored_links, links = ({*zip(W.source, W.target, strict=True)} for W in (stored.round(0), rule.base.round(0)))
    if not has_same_names or stored.nodes != rule.nodes:
        return False
    return is_same_design(stored, without_failures(schedule)) or links < stored_links
