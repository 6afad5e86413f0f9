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
from topokit.schedule.shortened import replaced_hash, replaces
from topokit_trainer.common.messages import warn
from topokit_trainer.common.same_design import match_by_rule
from topokit_trainer.compat.stored_schedules import Guess, guess_schedule_of_state
from topokit_trainer.mixer.state_keys import unpacked

SCHEDULE_FILE_KEY = "schedule file"  # up to topokit 0.12, states had only the schedule's hash and name
OLDER_RUN_KEY = "began before 0.14"  # states of those releases lack this entry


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


def began_in_older_release(state: Mapping[str, Any]) -> bool:
    """Return whether the run of a state began before every chosen schedule recorded its request."""
    return bool(state.get(OLDER_RUN_KEY, True))


def schedule_of_state(state: Mapping[str, Any], own: Schedule) -> Schedule | None:
    """Return the schedule with which a mixer on `own` continues a state, or None if the state has another design."""
    return _schedule_by_rule(state, own) or _schedule_by_guess(state, own)


def _schedule_by_rule(state: Mapping[str, Any], own: Schedule) -> Schedule | None:
    if own.has_hash(state.get("schedule")):
        return own
    saved = _saved_schedule(state)
    if saved is None:
        return None
    kept = match_by_rule(saved, own)
    if kept is None:
        return None
    if replaces(own, kept) and kept.period and state["settings"].get("rounds_per_step", 1) >= kept.period:
        return own  # a step gives the mean with either, and the script may now ask for fewer rounds per step
    return kept if _fixed_at_creation(kept) == _fixed_at_creation(own) else None


def _schedule_by_guess(state: Mapping[str, Any], own: Schedule) -> Schedule | None:
    if not began_in_older_release(state):
        return None
    saved = _saved_schedule(state)
    guessed = guess_schedule_of_state(state, saved, own, predates_0_13=SCHEDULE_FILE_KEY not in state)
    if guessed is not None and guessed == saved and _fixed_at_creation(guessed) != _fixed_at_creation(own):
        return None
    return guessed


def require_saved_schedule(state: Mapping[str, Any], own: Schedule | None) -> Schedule | None:
    """Return `schedule_of_state`. Raise `InputError` if there is none, and warn if it is a guess."""
    saved_hash = state["schedule"]
    if own is None:
        if saved_hash is None:
            return None
        raise _other_schedule_error(state, "none")
    schedule = _schedule_by_rule(state, own)
    if schedule is not None:
        return schedule
    schedule = _schedule_by_guess(state, own)
    if schedule is None:
        saved = _saved_schedule(state)
        difference = UNKNOWN_DIFFERENCE if saved is None else describe_difference(saved, own)
        raise _other_schedule_error(state, f"{own.name}, and {difference}")
    if schedule.has_hash(saved_hash):
        reason = Guess.UNRECORDED_REQUEST.describe("the state's run")
        warn(f"{reason}, {state['name']}; for a changed request, begin with a new mixer")
    else:
        warn(
            f"an older release saved the state with other weights or links, {state['name']}, and it holds only their "
            f"hash. Solvers and searches differ between processors and versions, so the run continues with this "
            f"mixer's {schedule.name}; check that its graph and its options are those of the saved run"
        )
    return schedule


def _other_schedule_error(state: Mapping[str, Any], own_name: str) -> InputError:
    message = (
        f"the state was saved with the schedule {state['name']}, but this mixer has {own_name}; "
        "use the schedule that the run was started with, or begin with a new mixer"
    )
    if state.get(SCHEDULE_FILE_KEY):
        message += ". To continue, create the mixer with topokit_trainer.gossip.schedule_from_state(state)"
    elif SCHEDULE_FILE_KEY not in state:
        message += (
            ". Up to topokit 0.7, a graph's nodes '0', '1', ... were not sorted; "
            "networkx.convert_node_labels_to_integers(graph) gives that order"
        )
    return InputError(message)


def with_rounds_of_shorter_mean(state: dict[str, Any], own: Schedule | None, rounds_per_step: int) -> dict[str, Any]:
    """Count a state's rounds anew, if its steps ran a longer exact mean and now run one period of `own`.

    That happens to a script that takes ``rounds_per_step`` from its design.
    """
    saved_per_step = state["settings"].get("rounds_per_step", 1)
    if own is None or replaced_hash(own) is None or own.has_hash(state["schedule"]):
        return state
    if not own.period == rounds_per_step < saved_per_step:
        return state
    settings = state["settings"] | {"rounds_per_step": rounds_per_step}
    return state | {"settings": settings, "rounds": state["rounds"] // saved_per_step * rounds_per_step}


def _fixed_at_creation(schedule: Schedule) -> tuple[Any, ...]:
    """Return what decides a mixer's method and each rank's node."""
    return schedule.kind, schedule.mixing, schedule.copies, schedule.labels, schedule.placement
