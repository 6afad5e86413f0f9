"""Recognize the schedule in a run's folder as the form that a released version gave to today's schedule."""

from __future__ import annotations

from pathlib import Path

from topokit.errors import warn_user
from topokit.kinds.failing import Failing
from topokit.schedule import Schedule
from topokit_trainer.common.released_schedules import as_designed_by_old_release, is_same_with_unsorted_nodes

COMPARED_RANDOM_ROUNDS = 20


def match_stored_schedule(stored: Schedule, schedule: Schedule, folder: Path) -> Schedule | None:
    """Return the schedule with which the run in `folder` resumes, or None if `stored` is no form of `schedule`."""
    if stored == schedule:
        # Up to topokit 0.10, pairs had no names, and got their data by position.
        lacks_names = stored.kind == "pairwise" and schedule.labels and not stored.labels
        return stored if lacks_names else schedule
    if is_same_with_unsorted_nodes(stored, schedule) or stored == as_designed_by_old_release(schedule):
        return stored
    if _has_weights_from_bare_graph(stored, schedule):
        warn_user(
            f"the run in {folder} began before weight functions got the graph's attributes and the seed, and resumes "
            "with its stored weights"
        )
        return stored
    if _ignores_loss_rates(stored, schedule):
        warn_user(f"the run in {folder} began without the graph's loss rates, and resumes without them")
        return stored
    return None


def _has_weights_from_bare_graph(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether the two differ only in what a user's function returned, and `stored` is of topokit 0.12."""
    if "weights_seed" in stored.provenance or "weights_seed" not in schedule.provenance:
        return False
    return _all_but_the_weights(stored) == _all_but_the_weights(schedule)


def _all_but_the_weights(schedule: Schedule) -> tuple[object, ...]:
    rounds = map(schedule.round, range(schedule.period or COMPARED_RANDOM_ROUNDS))
    links = [{(u, v) for u, v in zip(W.source, W.target, strict=True) if u != v} for W in rounds]
    return schedule.name, schedule.labels, schedule.origin.weights, schedule.origin.parameters, links


def _ignores_loss_rates(stored: Schedule, schedule: Schedule) -> bool:
    """Return whether `stored` is `schedule` as topokit read it up to 0.9: with all listed links, and none failing."""
    rule = schedule.rule
    if schedule.origin.loss_rates != "applied" or stored.origin.loss_rates is not None:
        return False
    if not isinstance(rule, Failing) or rule.node_failures or stored.period != 1:
        return False
    has_same_names = (stored.origin.topology, stored.labels) == (schedule.origin.topology, schedule.labels)
    stored_links, links = ({*zip(W.source, W.target, strict=True)} for W in (stored.round(0), rule.base.round(0)))
    if not has_same_names or stored.nodes != rule.nodes:
        return False
    return stored == Schedule(rule.base) or links < stored_links
