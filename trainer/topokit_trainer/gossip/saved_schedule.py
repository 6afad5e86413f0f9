"""The schedule in a mixer's state, and the one with which a mixer continues after it has loaded the state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from topokit.designer import design
from topokit.errors import InputError
from topokit.kinds import Teleport
from topokit.matrix.trace import stored_matrices
from topokit.schedule import Schedule
from topokit.schedule.recipe import recipe_of
from topokit.schedule.shortened import replaced_hash
from topokit_trainer.common.messages import warn
from topokit_trainer.common.released_schedules import as_designed_by_old_release
from topokit_trainer.common.same_design import in_place_of, is_same_design
from topokit_trainer.compat.stored_schedules import has_new_inputs_for_weights

HYPERCUBE = "one-peer-hypercube"
SCHEDULE_FILE_KEY = "schedule file"  # up to topokit 0.12, states had only the schedule's hash and name


def file_to_save(schedule: Schedule | None) -> str | None:
    """Return the text of a schedule's file, or None if every machine computes the same fractions."""
    if schedule is None:
        return None
    rule = schedule.rule
    if isinstance(rule, Teleport):
        matrices = [W for team in rule.teams for W in team.rounds]
    else:
        matrices = list(stored_matrices(rule.connections() or ()))
    if recipe_of(schedule) is None and all(W.numerator is not None for W in matrices):
        return None
    return schedule.dumps()


def schedule_of_state(state: Mapping[str, Any], own: Schedule) -> Schedule | None:
    """Return the schedule with which a mixer on `own` continues a state, or None if the state has another design."""
    saved_hash = state.get("schedule")
    if own.has_hash(saved_hash):
        return own
    if _has_longer_mean(state, own):
        return _schedule_after_longer_mean(state, own)
    if state.get(SCHEDULE_FILE_KEY):
        saved = Schedule.loads(state[SCHEDULE_FILE_KEY], "the schedule in the mixer's state")
        if not is_same_design(saved, own):
            return None
        saved = in_place_of(own, saved)
        return saved if _fixed_at_creation(saved) == _fixed_at_creation(own) else None
    released = as_designed_by_old_release(own)
    if released.has_hash(saved_hash):
        return released
    if SCHEDULE_FILE_KEY not in state and state.get("name") == own.name and _may_have_changed(own):
        return own
    return None


def require_saved_schedule(state: Mapping[str, Any], own: Schedule | None) -> Schedule | None:
    """Return `schedule_of_state`. Raise `InputError` if there is none, and warn if it is not the saved one."""
    saved_hash = state["schedule"]
    if own is None and saved_hash is None:
        return None
    schedule = None if own is None else schedule_of_state(state, own)
    if schedule is None:
        own_name = "none (None)" if own is None else f"{own.name} ({own.content_hash})"
        raise InputError(
            f"the state was saved with the schedule {state['name']} ({saved_hash}), but this mixer has {own_name}; use "
            "the schedule that the run was started with, or begin with a new mixer. Up to topokit 0.7, a graph's "
            "nodes '0', '1', ... were not sorted; networkx.convert_node_labels_to_integers(graph) gives that order"
        )
    if not (schedule.has_hash(saved_hash) or _has_longer_mean(state, schedule)):
        warn(
            f"the state was saved with other weights or links for {schedule.name}, and holds only their hash. Solvers "
            "and searches differ between processors and versions, so the run continues with this mixer's schedule; "
            "check that its graph and its options are those of the saved run"
        )
    return schedule


def with_rounds_of_shorter_mean(state: dict[str, Any], own: Schedule | None, rounds_per_step: int) -> dict[str, Any]:
    """Count a state's rounds anew, if its steps ran a longer exact mean and now run one period of `own`.

    That happens to a script that takes ``rounds_per_step`` from its design.
    """
    saved_per_step = state["settings"].get("rounds_per_step", 1)
    if own is None or not _has_longer_mean(state, own) or not own.period == rounds_per_step < saved_per_step:
        return state
    settings = state["settings"] | {"rounds_per_step": rounds_per_step}
    return state | {"settings": settings, "rounds": state["rounds"] // saved_per_step * rounds_per_step}


def _has_longer_mean(state: Mapping[str, Any], own: Schedule) -> bool:
    longer_hash = replaced_hash(own)
    return longer_hash is not None and longer_hash == state.get("schedule") and own.kind == "cyclic"


def _schedule_after_longer_mean(state: Mapping[str, Any], own: Schedule) -> Schedule:
    """Return `own`, whose period has the same product. Only a hypercube could also run with shorter steps."""
    saved_per_step = state["settings"].get("rounds_per_step", 1)
    if state["name"] != f"{HYPERCUBE}-{own.nodes}" or 2**saved_per_step >= own.nodes:
        return own
    hypercube = design(HYPERCUBE, own.nodes)
    return replace(own, rule=hypercube.rule, claims=hypercube.claims).recording(topology=HYPERCUBE, parameters={})


def _fixed_at_creation(schedule: Schedule) -> tuple[Any, ...]:
    """Return what decides a mixer's method and each rank's node."""
    return schedule.kind, schedule.mixing, schedule.copies, schedule.labels, schedule.placement


def _may_have_changed(schedule: Schedule) -> bool:
    """Return whether the same request may have given a released version, or another processor, other rounds."""
    needs_eigenvalues = schedule.origin.weights == "laplacian"
    return recipe_of(schedule) is not None or needs_eigenvalues or has_new_inputs_for_weights(schedule)
