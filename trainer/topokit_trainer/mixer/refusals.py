"""The pairs of options that fixed ranks refuse. ``make docs`` turns `REFUSALS` into the table of docs/gossip.md."""

from __future__ import annotations

from typing import NamedTuple

from topokit.errors import InputError
from topokit_trainer.mixer.settings import Settings

# Each option as the messages name it. The last three are kinds of schedules.
SPLIT = "split_batch=True"
OUTER = "outer="
EVERY = "every="
COMPRESSOR = "compressor="
TRIGGER = "trigger="
DTYPE = "message_dtype="
MOMENTUM = "momentum_mixing="
DRIFT = "correct_drift=True"
ROUNDS = "rounds_per_step="
MESH = "mesh="
TREES = "a schedule of trees"
PAIRWISE = "asynchronous gossip"
TELEPORT = "TELEPORTATION"

USE_INT8 = "to send fewer bytes, pass message_dtype='int8' instead"
USE_ROUNDS = "remove it, or use a schedule such as 'one-peer-exponential'"
USE_EVERY = "to send fewer bytes, use every="


class Refusal(NamedTuple):
    """An `option` that works with none of the `others`, with the `reason`, which ends with what to do instead."""

    option: str
    others: tuple[str, ...]
    reason: str


# The first pair that applies is reported. A split batch implies outer steps, which imply every=, so these three are in
# this order: the message must name the option that the user has passed.
REFUSALS = (
    Refusal(SPLIT, (MESH,), "it needs one rank per node; remove mesh=, or make each host a site of an elastic run"),
    Refusal(ROUNDS, (SPLIT, OUTER, EVERY), "it repeats plain gossip after every step; pass only one of them"),
    Refusal(ROUNDS, (TRIGGER, COMPRESSOR), f"it needs plain gossip; {USE_INT8}"),
    Refusal(ROUNDS, (TREES, PAIRWISE, TELEPORT), f"it needs rounds in which all ranks gossip; {USE_ROUNDS}"),
    Refusal(DRIFT, (SPLIT, OUTER, EVERY, TRIGGER, COMPRESSOR), f"it needs plain gossip after every step; {USE_INT8}"),
    Refusal(DRIFT, (MOMENTUM,), "they are two remedies for different data; pass only one of them"),
    Refusal(DRIFT, (TREES, PAIRWISE, TELEPORT), f"it needs rounds in which all ranks gossip; {USE_ROUNDS}"),
    Refusal(
        MOMENTUM,
        (SPLIT, OUTER),
        "it needs plain gossip; remove it. To mix the outer momentum, pass "
        "outer=OuterStep('gossip-diloco', mix_momentum=True)",
    ),
    Refusal(MOMENTUM, (TREES, PAIRWISE, TELEPORT), f"it needs rounds in which all ranks gossip; {USE_ROUNDS}"),
    Refusal(MOMENTUM, (TRIGGER, COMPRESSOR), f"it needs plain gossip; {USE_INT8}"),
    Refusal(DTYPE, (SPLIT, OUTER, TREES), "it applies only to plain gossip; replace it with compressor={compressor!r}"),
    Refusal(
        DTYPE,
        (TRIGGER, COMPRESSOR),
        "one rounds the weights, and the other sends their changes; use only one of these methods. Only "
        "message_dtype= works with start() and finish(), and on directed schedules",
    ),
    Refusal(DTYPE, (PAIRWISE,), "it needs rounds of all ranks; to send fewer bytes, lower the schedule's rate"),
    Refusal(DTYPE, (TELEPORT,), f"it needs rounds in which all ranks average their own models; {USE_EVERY}"),
    Refusal(TRIGGER, (SPLIT, OUTER), "outer steps need every rank's update; for local steps, pass only every="),
    Refusal(TRIGGER, (TREES,), "an exact mean needs every rank's message; use a symmetric schedule, such as 'ring'"),
    Refusal(
        PAIRWISE,
        (SPLIT, OUTER, TRIGGER, COMPRESSOR, MESH),
        "its ranks do not average at the same step; to send fewer bytes, lower the rate, as in 'pairwise:rate=0.25'",
    ),
    Refusal(
        PAIRWISE,
        (EVERY,),
        "its schedule sets the averagings per step; remove every=, and set the rate, as in 'pairwise:rate={rate:.3g}'",
    ),
    Refusal(
        TELEPORT,
        (SPLIT, OUTER, TRIGGER, COMPRESSOR, MESH),
        f"its models move, while that option keeps state or shards on fixed ranks; {USE_EVERY}",
    ),
)


def require_compatible(settings: Settings, kind: str | None, *, along_trees: bool, has_mesh: bool) -> None:
    """Raise `InputError` if `REFUSALS` has a pair of the options in use. `kind` is that of the schedule, if known."""
    is_used = {
        SPLIT: settings.split_batch,
        OUTER: settings.outer is not None,
        EVERY: settings.every > 1,
        COMPRESSOR: settings.compressor is not None,
        TRIGGER: settings.trigger is not None,
        DTYPE: settings.message_dtype is not None,
        MOMENTUM: settings.momentum_mixing != "local",
        DRIFT: settings.correct_drift,
        ROUNDS: settings.rounds_per_step > 1,
        MESH: has_mesh,
        TREES: along_trees,
        PAIRWISE: kind == "pairwise",
        TELEPORT: kind == "teleport",
    }
    for option, others, reason in REFUSALS:
        for other in others:
            if is_used[option] and is_used[other]:
                compressor = "int:8" if settings.message_dtype == "int8" else "bf16"
                because = reason.format(compressor=compressor, rate=1 / settings.every)
                raise InputError(f"{option} does not work with {other}, because {because}")
