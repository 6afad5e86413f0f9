"""Exact means that replace a longer one on the same links, usually that along a tree.

Up to topokit 0.12, a ranking chose the longer one. Scripts may have fixed its number of rounds per step, and stored
runs have its hash. The shorter one therefore records that hash, and fills a longer step with idle rounds.
"""

from __future__ import annotations

from dataclasses import replace

from topokit.kinds import Cyclic
from topokit.kinds.failing import Failing
from topokit.matrix import MixingMatrix
from topokit.schedule.model import Schedule
from topokit.schedule.recipe import recipe_of, with_recipe, without_failures


def as_replacement_of(longer: Schedule, schedule: Schedule) -> Schedule:
    """Record that `schedule` computes the same mean as `longer`, for the same request."""
    # A schedule that is derived from this one inherits the entry, but has another hash.
    return schedule.recording(replaces={schedule.content_hash: longer.content_hash})


def replaced_hash(schedule: Schedule) -> str | None:
    """Return the hash of the exact mean that `schedule` replaces, if there is one. Failures are left out of both."""
    if not schedule.origin.replaces:
        return None
    return schedule.origin.replaces.get(without_failures(schedule).content_hash)


def replaces(schedule: Schedule, longer: Schedule) -> bool:
    """Return whether `schedule` is a shortened form of `longer`, apart from their failures."""
    longer_hash = replaced_hash(schedule)
    if longer_hash is None:
        return False
    if replaced_hash(longer) == longer_hash:  # an earlier version has shortened the same mean, but by less
        return _rounds_with_messages(schedule) < _rounds_with_messages(longer)
    return without_failures(longer).has_hash(longer_hash)


def _rounds_with_messages(schedule: Schedule) -> int:
    return sum(1 for W in without_failures(schedule).rounds if W.messages)


def padded_to_step(schedule: Schedule, rounds_per_step: int) -> Schedule:
    """Append idle rounds to a shortened exact mean, so that each step begins with its first round.

    Any other schedule is returned as it is, and so is one whose period divides the step or exceeds it.

    Examples
    --------
    >>> from topokit import recommend
    >>> mean = recommend("grid", 12, goal="exact-mean", max_degree=1).best.schedule
    >>> [padded_to_step(mean, rounds).period for rounds in (1, 6, 7, 12)]
    [6, 6, 7, 6]
    """
    rule = schedule.rule
    reliable = rule.base if isinstance(rule, Failing) else rule
    if not schedule.origin.replaces or not isinstance(reliable, Cyclic):
        return schedule
    period = len(reliable.rounds)
    if rounds_per_step < period or rounds_per_step % period == 0:
        return schedule
    nodes = range(schedule.nodes)
    idle_rounds = [MixingMatrix.from_quotients(schedule.nodes, nodes, nodes, 1, 1)] * (rounds_per_step - period)
    rounds = Cyclic([*reliable.rounds, *idle_rounds], mixing=reliable.mixing)
    if isinstance(rule, Failing):
        padded = replace(schedule, rule=Failing(rounds, rule.link_failures, rule.node_failures, rule.seed))
    else:
        padded = replace(schedule, rule=rounds, claims=replace(schedule.claims, period=rounds_per_step))
    # It still answers the same request.
    if longer_hash := replaced_hash(schedule):
        padded = padded.recording(replaces={without_failures(padded).content_hash: longer_hash})
    if recipe := recipe_of(schedule):
        padded = with_recipe(padded, *recipe.inputs, hashed_by_content=recipe.hashed_by_content)
    return padded
