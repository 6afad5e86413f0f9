"""Which runs can simulate failing links and nodes."""

from __future__ import annotations

from topokit.convergence.failures import DIVERGENCE_MESSAGE, diverges_under_failures
from topokit.errors import InputError
from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit_trainer.runner.catalog import ALGORITHMS
from topokit_trainer.runner.config import TrainConfig


def require_failure_support(schedule: Schedule, config: TrainConfig) -> None:
    """Raise `InputError` if the run cannot use the schedule's failures."""
    if not isinstance(schedule.rule, Failing):
        return
    facts = ALGORITHMS.get(config.algorithm)
    if facts is not None and facts.averaging != "round":
        raise InputError(
            f"{config.algorithm} needs every message to compute the exact mean, so it cannot train on {schedule.name}; "
            "omit the failures (--link-failures 0), or use a gossip algorithm such as dsgd or gossip-diloco"
        )
    if config.for_data != "no":
        raise InputError(
            "--for-data cannot redesign a schedule with failures; design it first with `topokit design "
            "--label-counts`, and train on that file"
        )


def check_failures(schedule: Schedule, config: TrainConfig) -> list[str]:
    """Raise `InputError` if the run cannot use the schedule's failures. Return notes on what they do not affect."""
    if not isinstance(schedule.rule, Failing):
        return []
    require_failure_support(schedule, config)
    notes = []
    if config.outer_every:
        notes.append("links and nodes fail only in gossip rounds, and never in the all-reduce of --outer-every")
    if diverges_under_failures(schedule.rule):
        notes.append(DIVERGENCE_MESSAGE)
    elif schedule.claims.nonnegative is False:
        notes.append("with failures, negative weights can make the nodes diverge; check this with `topokit analyze`")
    return notes
