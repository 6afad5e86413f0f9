"""The saved state of a mixer, version 1, and whether one fits."""

from __future__ import annotations

from typing import Any

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.gossip.compressed import CompressedRounds
from topokit_trainer.gossip.outer import OuterSteps


def state_of(
    steps: int, rounds: int, schedule: Schedule | None, compressed: CompressedRounds | None, outer: OuterSteps | None
) -> dict[str, Any]:
    """Return the state of a mixer with these parts."""
    return {
        "version": 1,
        "schedule": None if schedule is None else schedule.content_hash,
        "name": None if schedule is None else schedule.name,
        "steps": steps,
        "rounds": rounds,
        "compressed": None if compressed is None else compressed.state_dict(),
        "outer": None if outer is None else outer.state_dict(),
    }


def check_state(
    state: dict[str, Any], schedule: Schedule | None, compressed: CompressedRounds | None, outer: OuterSteps | None
) -> None:
    """Refuse a state that a mixer with other parts has saved."""
    own = None if schedule is None else schedule.content_hash
    if not {"schedule", "steps", "rounds", "compressed"} <= state.keys():
        raise InputError("the state is not one that GossipMixer.state_dict() gave")
    if state["schedule"] != own and not (schedule and schedule.has_hash(state["schedule"])):
        now = "none" if schedule is None else schedule.name
        raise InputError(
            f"the state was saved with the schedule {state.get('name')} ({state['schedule']}), and this is {now} "
            f"({own}); take the one that the run was started with, or begin with a new mixer"
        )
    if (state["compressed"] is None) != (compressed is None):
        raise InputError("the state was saved with another compressor; take the one that the run was started with")
    if (state.get("outer") is None) != (outer is None):
        raise InputError("the state was saved with other outer steps; take those that the run was started with")
