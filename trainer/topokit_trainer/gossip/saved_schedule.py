"""The schedule in a mixer's state, and the one with which a mixer continues after it has loaded the state."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from topokit.errors import InputError
from topokit.kinds import Teleport
from topokit.matrix.trace import stored_matrices
from topokit.schedule import Schedule
from topokit.schedule.difference import UNKNOWN_DIFFERENCE, describe_difference
from topokit.schedule.recipe import recipe_of
from topokit_trainer.common.same_design import match_by_rule
from topokit_trainer.mixer.state_keys import unpacked

SCHEDULE_FILE_KEY = "schedule file"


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


def schedule_from_state(state: dict[str, Any]) -> Schedule:
    """Return the schedule that a mixer has saved in its state.

    Parameters
    ----------
    state : dict
        The result of `GossipMixer.state_dict`.

    Raises
    ------
    InputError
        If the state has only the schedule's name and hash. That is so if a formula gives all weights as fractions.

    Examples
    --------
    >>> mixer = GossipMixer(model, schedule_from_state(state))  # doctest: +SKIP
    >>> mixer.load_state_dict(state)  # doctest: +SKIP
    """
    saved = _saved_schedule(unpacked(state))
    if saved is None:
        raise InputError(f"the state holds only the name of its schedule, {state.get('name')}; design that again")
    return saved


def _saved_schedule(state: Mapping[str, Any]) -> Schedule | None:
    if not state.get(SCHEDULE_FILE_KEY):
        return None
    return Schedule.loads(state[SCHEDULE_FILE_KEY], "the schedule in the mixer's state")


def schedule_of_state(state: Mapping[str, Any], own: Schedule) -> Schedule | None:
    """Return the schedule with which a mixer on `own` continues a state, or None if the state has another design."""
    if state["schedule"] == own.content_hash:
        return own
    saved = _saved_schedule(state)
    kept = None if saved is None else match_by_rule(saved, own)
    if kept is None or _fixed_at_creation(kept) != _fixed_at_creation(own):
        return None
    return kept


def require_saved_schedule(state: Mapping[str, Any], own: Schedule | None) -> Schedule | None:
    """Return `schedule_of_state`, or raise `InputError` if there is none."""
    if own is None:
        if state["schedule"] is None:
            return None
        raise _other_schedule_error(state, "none")
    schedule = schedule_of_state(state, own)
    if schedule is None:
        saved = _saved_schedule(state)
        difference = UNKNOWN_DIFFERENCE if saved is None else describe_difference(saved, own)
        raise _other_schedule_error(state, f"{own.name}, and {difference}")
    return schedule


def _other_schedule_error(state: Mapping[str, Any], own_name: str) -> InputError:
    message = (
        f"the state was saved with the schedule {state['name']}, but this mixer has {own_name}; "
        "use the schedule that the run was started with, or begin with a new mixer"
    )
    if state[SCHEDULE_FILE_KEY]:
        message += ". To continue, create the mixer with topokit_trainer.gossip.schedule_from_state(state)"
    return InputError(message)


def _fixed_at_creation(schedule: Schedule) -> tuple[Any, ...]:
    """Return what decides a mixer's method and each rank's node."""
    return schedule.kind, schedule.mixing, schedule.copies, schedule.labels, schedule.placement
