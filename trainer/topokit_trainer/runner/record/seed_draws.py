"""Which draw of a random schedule a run trains with, and which runs share a draw.

Seed 0's draw stands for all draws of a schedule: the others record its hash, so that their runs share a table row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from topokit.building.find_topology import families_in
from topokit.errors import InputError, listed, located, warn_of
from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit_trainer.common.released_schedules import as_released, is_unsorted_form
from topokit_trainer.runner.config import TrainConfig

Draw = Callable[[int], Schedule]  # returns the schedule of a seed


def stored_form(schedule: Schedule, out: Path | None, overwrite: bool) -> Schedule | None:
    """Return `schedule` or its released form, if the run in `out` was started with it, and otherwise None."""
    if out is None or overwrite or not (out / "schedule.json").exists():
        return None
    with suppress(InputError):  # a run can resume although this file is damaged
        stored = Schedule.load(out / "schedule.json")
        if stored == schedule and stored.kind == "pairwise" and schedule.labels and not stored.labels:
            return stored  # up to topokit 0.10, pairs had no names, and got their data by position
        if stored == schedule:
            return schedule
        if is_unsorted_form(stored, schedule) or stored == as_released(schedule):
            return stored
        if _ignored_rates(stored, schedule):
            warn_of(f"the run in {out} began without the graph's loss rates, and resumes without them")
            return stored
    return None


def _ignored_rates(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is `schedule` as topokit read it up to 0.9: with all listed links, and none failing."""
    rule = schedule.rule
    is_default = schedule.origin.loss_rates == "applied" and stored.origin.loss_rates is None
    if not (is_default and isinstance(rule, Failing) and not rule.node_failures and stored.period == 1):
        return False
    is_alike = (stored.origin.topology, stored.labels) == (schedule.origin.topology, schedule.labels)
    then, now = ({*zip(W.source, W.target, strict=True)} for W in (stored.round(0), rule.base.round(0)))
    return is_alike and stored.nodes == rule.nodes and (stored == Schedule(rule.base) or now < then)


def has_released_graph(draw: Draw, released: Draw, config: TrainConfig) -> bool:
    """Return whether the run in ``--out`` was started with a schedule of `released`, and not with one of `draw`."""
    if config.out is None or config.overwrite or not (config.out / "schedule.json").exists():
        return False
    with suppress(InputError):  # a run can resume although this file is damaged
        stored = Schedule.load(config.out / "schedule.json")
        seeds = {0, config.seed}
        return all(stored != draw(seed) for seed in seeds) and any(stored == released(seed) for seed in seeds)
    return False


def schedule_of_seed(draw: Draw, seed: int, out: Path | None, overwrite: bool) -> Schedule:
    """Return the schedule that a run's seed draws.

    Up to topokit 0.8, all seeds trained with seed 0's draw. A run in `out` that has stored that draw keeps it.
    """
    first = draw(0)
    if seed == 0 or stored_form(first, out, overwrite) is not None:
        return first
    with located(f"seed {seed}"):
        drawn = draw(seed)
    if drawn is first:
        return first
    # A schedule that is derived from this one inherits the entry, but has another hash.
    return drawn.recording(draw_of_seed_0={drawn.content_hash: first_draw(first)})


def first_draw(schedule: Schedule) -> str:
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
        seeds = [_seeds(schedule) for schedule in schedules if schedule is not None]
        counts = Counter(draw for each in seeds for draw in each.items())
        if parts := dict.fromkeys(part for (part, _), times in counts.items() if times > 1):
            sharing.setdefault(listed(list(parts)), []).append(name)
    return [
        f"{listed(names)}: seeds share one draw of {parts}, so the spread leaves out how draws differ"
        for parts, names in sharing.items()
    ]


def _seeds(schedule: Schedule) -> dict[str, int | None]:
    """Return the seed of each random part of a schedule."""
    rule = schedule.rule
    seeds: dict[str, int | None] = {}
    base = rule.base if isinstance(rule, Failing) else rule
    if hasattr(base, "seed"):
        seeds["the active nodes" if base.name == "teleport" else "the rounds"] = base.seed
    elif schedule.origin.is_drawn:
        seeds["the graph"] = schedule.origin.seed
    elif schedule.origin.topology == "two-level":  # it takes no seed, but its outer graph may be random
        outer = str((schedule.origin.parameters or {}).get("outer", "exponential"))
        if any(family and "seed" in family.parameters and not family.searches for family in families_in(outer)):
            seeds["the graph"] = 0
    if isinstance(rule, Failing):
        seeds["the failures"] = rule.seed
    return seeds
