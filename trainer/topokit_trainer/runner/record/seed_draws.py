"""Which draw of a random schedule a run trains with, and which runs share a draw.

Seed 0's draw stands for all draws of a schedule: the others record its hash, so that their runs share a table row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from topokit.building.find_topology import nested_topology_families
from topokit.errors import InputError, join_with_and, prefixing_errors
from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit_trainer.compat.stored_schedules import match_stored_schedule
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.stored_run import StoredRun

ScheduleOfSeed = Callable[[int], Schedule]  # returns the schedule of a seed


def matching_stored_schedule(schedule: Schedule, run: StoredRun | None) -> Schedule | None:
    """Return `schedule` or its released form, if the stored `run` was started with it, and otherwise None."""
    if run is None:
        return None
    with suppress(InputError):  # a run can resume although this file is damaged
        stored = run.schedule()
        if stored is not None:
            return match_stored_schedule(stored, schedule, run.folder)
    return None


def has_released_graph(draw: ScheduleOfSeed, released: ScheduleOfSeed, config: TrainConfig) -> bool:
    """Return whether the run in ``--out`` was started with a schedule of `released`, and not with one of `draw`."""
    run = StoredRun.to_resume(config.out, config.overwrite)
    if run is None:
        return False
    with suppress(InputError):  # a run can resume although this file is damaged
        stored = run.schedule()
        if stored is None:
            return False
        seeds = {0, config.seed}
        if any(stored == draw(seed) for seed in seeds):
            return False
        return any(stored == released(seed) for seed in seeds)
    return False


def schedule_of_seed(draw: ScheduleOfSeed, config: TrainConfig) -> Schedule:
    """Return the schedule that a run's seed draws.

    Up to topokit 0.8, all seeds trained with seed 0's draw. A run in ``--out`` that has stored that draw keeps it.
    """
    seed = config.seed
    first = draw(0)
    if seed == 0 or matching_stored_schedule(first, StoredRun.to_resume(config.out, config.overwrite)) is not None:
        return first
    with prefixing_errors(f"seed {seed}"):
        drawn = draw(seed)
    if drawn is first:
        return first
    # A schedule that is derived from this one inherits the entry, but has another hash.
    return drawn.recording(draw_of_seed_0={drawn.content_hash: hash_of_seed_0_draw(first)})


def hash_of_seed_0_draw(schedule: Schedule) -> str:
    """Return a hash that is equal for the schedules that different seeds of runs have drawn."""
    return str(schedule.origin.first_draws.get(schedule.content_hash, schedule.content_hash))


def notes_on_shared_draws(rows: Mapping[str, Sequence[Schedule | None]]) -> list[str]:
    """Say in which rows of a table the seeds share a random part of their schedules.

    Examples
    --------
    >>> from topokit import design
    >>> notes_on_shared_draws({"a": [design("epidemic", 4)] * 2, "b": [design("ring", 4)] * 2})
    ['a: seeds share one draw of the rounds, so the spread leaves out how draws differ']
    """
    sharing: dict[str, list[str]] = {}
    for name, schedules in rows.items():
        seeds = [_seeds_of_random_parts(schedule) for schedule in schedules if schedule is not None]
        counts = Counter(draw for each in seeds for draw in each.items())
        parts = dict.fromkeys(part for (part, _), times in counts.items() if times > 1)
        if parts:
            sharing.setdefault(join_with_and(list(parts)), []).append(name)
    return [
        f"{join_with_and(names)}: seeds share one draw of {parts}, so the spread leaves out how draws differ"
        for parts, names in sharing.items()
    ]


def _seeds_of_random_parts(schedule: Schedule) -> dict[str, int | None]:
    """Return the seed of each random part of a schedule."""
    rule = schedule.rule
    seeds: dict[str, int | None] = {}
    base = rule.base if isinstance(rule, Failing) else rule
    if hasattr(base, "seed"):
        part = "the active nodes" if base.name == "teleport" else "the rounds"
        seeds[part] = base.seed
    elif schedule.origin.is_drawn:
        seeds["the graph"] = schedule.origin.seed
    elif schedule.origin.topology == "two-level":  # it takes no seed, but its outer graph may be random
        outer = str((schedule.origin.parameters or {}).get("outer", "exponential"))
        if any(
            family and "seed" in family.parameters and not family.searches for family in nested_topology_families(outer)
        ):
            seeds["the graph"] = 0
    if isinstance(rule, Failing):
        seeds["the failures"] = rule.seed
    return seeds
