"""The rounds per training step that a schedule was designed for, which are the default wherever it is used."""

from __future__ import annotations

from topokit.kinds.steps import MAX_ROUNDS_PER_STEP, check_rounds_per_step
from topokit.schedule.model import Schedule


def rounds_per_step_of(schedule: Schedule, given: int | None = None) -> int:
    """Return the `given` rounds per step, or else those that the schedule was designed for, or else 1.

    Examples
    --------
    >>> from topokit import design
    >>> four = design("ring", 8).recording(rounds_per_step=4)
    >>> rounds_per_step_of(four), rounds_per_step_of(four, 1), rounds_per_step_of(design("ring", 8))
    (4, 1, 1)
    """
    if given is not None:
        return check_rounds_per_step(given)
    recorded = schedule.origin.rounds_per_step
    if recorded is None:
        return 1
    return check_rounds_per_step(recorded, f"provenance.rounds_per_step of {schedule.name}")


def with_period_as_step(schedule: Schedule) -> Schedule:
    """Record that each step runs a whole period, unless a step cannot have that many rounds."""
    if schedule.period is None or not 1 < schedule.period <= MAX_ROUNDS_PER_STEP:
        return schedule
    return schedule.recording(rounds_per_step=schedule.period)
