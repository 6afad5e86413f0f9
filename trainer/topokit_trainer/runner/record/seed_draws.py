"""Which draw of a random schedule a run trains with, and which runs share a draw.

Seed 0's draw stands for all draws of a schedule: the others record its hash, so that their runs share a table row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from topokit.building.find_topology import nested_topology_families
from topokit.errors import join_with_and, prefixing_errors, warn_user
from topokit.kinds import Pairwise
from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit.schedule.recipe import recipe_of, with_recipe, without_failures
from topokit.schedule.shortened import replaces
from topokit.topologies.learned import LEARNED
from topokit_trainer.common.same_design import differ_by_rounding, match_by_rule
from topokit_trainer.compat.stored_schedules import (
    Guess,
    find_guess,
    follows_earlier_reading,
    match_stored_schedule,
)
from topokit_trainer.runner.config import TrainConfig
from topokit_trainer.runner.stored_run import StoredRun

SOLVER_TOLERANCE = 1e-3  # stored weights that differ from today's by less get no note

ScheduleOfSeed = Callable[[int], Schedule]  # returns the schedule of a seed


def _match(stored: Schedule, schedule: Schedule, run: StoredRun) -> Schedule | None:
    """Return the schedule with which `run` continues, or None. Only a run of an older release allows a guess."""
    if run.rules().records_requests:
        return match_by_rule(stored, schedule)
    return match_stored_schedule(stored, schedule)


def warn_of_guess(guess: Guess | None, config: TrainConfig, *, is_new_in_row: bool = False) -> None:
    """Warn that the run in ``--out`` may not do what the command asks for, unless `guess` is None.

    With `is_new_in_row`, the guess is about the earlier runs of its row in a sweep.
    """
    if guess is None:
        return
    subject = f"the run in {config.out}"
    if is_new_in_row:
        subject += " belongs to a row that"
    warn_user(f"{guess.describe(subject)}; if you have changed the request, pass another --out")


def schedule_to_resume(schedule: Schedule, config: TrainConfig) -> Schedule:
    """Return `schedule`, or the result of the same design with which the run in ``--out`` was started."""
    run = StoredRun.to_resume(config.out, config.overwrite)
    stored = run.intact_schedule() if run else None
    if run is None or stored is None:
        return schedule
    kept = _match(stored, schedule, run)
    if kept is None:
        return schedule  # the check of the run's settings refuses it
    warn_of_guess(find_guess(kept, schedule), config)
    return kept


def config_for_kept_schedule(kept: Schedule, asked: Schedule, config: TrainConfig) -> TrainConfig:
    """Return settings whose steps still run a whole period, if a run keeps a longer exact mean than today's.

    A script that takes ``rounds_per_step`` from its design passes the period of `asked`.
    """
    if not replaces(asked, kept) or config.rounds_per_step != without_failures(asked).period:
        return config
    run = StoredRun.to_resume(config.out, config.overwrite)
    if run is not None and run.settings_or_empty().get("rounds_per_step") == config.rounds_per_step:
        return config
    return replace(config, rounds_per_step=len(without_failures(kept).rounds))


def notes_on_kept_schedule(kept: Schedule, asked: Schedule) -> list[str]:
    """Return a note if a run keeps a schedule that differs from today's by more than a solver's last digits."""
    if kept == asked or find_guess(kept, asked) or differ_by_rounding(kept, asked, SOLVER_TOLERANCE):
        return []
    return [f"continuing with the stored {kept.name}; the same design now gives other weights or links"]


def stored_schedules_of_row(run: StoredRun) -> dict[Schedule, StoredRun]:
    """Return the schedules of a run and of its other seeds and rates, each with a run that has stored it."""
    runs_by_schedule: dict[Schedule, StoredRun] = {}
    for each in sorted({run, *run.runs_of_same_row()}, key=lambda other: other.folder):
        schedule = each.intact_schedule()
        if schedule is not None:
            runs_by_schedule.setdefault(schedule, each)
    return runs_by_schedule


def stored_result_of_design(schedule: Schedule, row: Mapping[Schedule, StoredRun]) -> Schedule:
    """Return what a row has stored for the design of `schedule`, with any seed, or else `schedule`."""
    for stored, run in row.items():
        redrawn = with_draws_of(schedule, stored)
        if redrawn == schedule:
            break
        if _match(redrawn, schedule, run):
            return stored
    return schedule


def schedule_of_row(schedule: Schedule, row: Mapping[Schedule, StoredRun], config: TrainConfig) -> Schedule:
    """Return `stored_result_of_design` for a new seed or rate, and warn if that is a guess."""
    kept = stored_result_of_design(schedule, row)
    if kept is not schedule:
        guess = find_guess(with_draws_of(schedule, kept), schedule)
        warn_of_guess(guess, config, is_new_in_row=True)
    return kept


def with_draws_of(schedule: Schedule, stored: Schedule) -> Schedule:
    """Return `stored` with the seed of the failures, or of the pairs, of `schedule`."""
    old = stored.rule
    new = schedule.rule
    if getattr(old, "seed", None) == getattr(new, "seed", None):
        return stored
    if isinstance(old, Failing) and isinstance(new, Failing):
        return replace(stored, rule=Failing(old.base, old.link_failures, old.node_failures, new.seed))
    if not (isinstance(old, Pairwise) and isinstance(new, Pairwise)):
        return stored
    redrawn = replace(stored, rule=Pairwise(old.nodes, old.edges, old.rates, new.seed))
    if recipe := recipe_of(stored):
        return with_recipe(redrawn.recording(seed=new.seed), *recipe.inputs, is_named=recipe.is_named)
    # Without a recipe, only the name shows that all seeds share the graph.
    if str((stored.origin.parameters or {}).get("graph")).partition(":")[0] == LEARNED:
        return redrawn.recording(seed=new.seed)
    return redrawn


def keeps_earlier_reading(
    run: StoredRun | None, earlier: Callable[[], Schedule], current: Callable[[], Schedule]
) -> bool:
    """Return whether an older release began `run` with the `earlier` meaning of its command."""
    if run is None or run.rules().records_requests:
        return False
    stored = run.intact_schedule()
    return stored is not None and follows_earlier_reading(stored, earlier, current)


def draw_to_resume(draw: ScheduleOfSeed, released: ScheduleOfSeed | None, config: TrainConfig) -> ScheduleOfSeed:
    """Return `released` if the run in ``--out``, or the row of a new run, began with it, and otherwise `draw`."""
    run = StoredRun.to_resume(config.out, config.overwrite)
    if run is None or released is None:
        return draw
    begun_runs = [run] if run.has_settings else run.runs_of_same_row()
    for begun in begun_runs:
        for seed in {0, begun.settings_or_empty().get("seed", config.seed)}:
            if keeps_earlier_reading(begun, partial(released, seed), partial(draw, seed)):
                warn_of_guess(Guess.IGNORED_WEIGHTS, config)
                return released
    return draw


def schedule_of_seed(draw: ScheduleOfSeed, config: TrainConfig) -> Schedule:
    """Return the schedule that a run's seed draws.

    Up to topokit 0.8, all seeds trained with seed 0's draw. Such a run in ``--out`` keeps it.
    """
    seed = config.seed
    first = draw(0)
    if seed == 0:
        return first
    if keeps_earlier_reading(StoredRun.to_resume(config.out, config.overwrite), lambda: first, partial(draw, seed)):
        warn_of_guess(Guess.DRAW_OF_SEED_0, config)
        return first
    with prefixing_errors(f"seed {seed}"):
        drawn = draw(seed)
    if drawn is first:
        return first
    return as_draw_of(hash_of_seed_0_draw(first), drawn)


def as_draw_of(first_hash: str, schedule: Schedule) -> Schedule:
    """Record the hash of seed 0's draw in the draw of another seed."""
    # A schedule that is derived from this one inherits the entry, but has another hash.
    return schedule.recording(draw_of_seed_0={schedule.content_hash: first_hash})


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
