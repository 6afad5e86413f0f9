"""Exact means that replace a longer one on the same links, usually that along a tree.

Up to topokit 0.12, a ranking chose the longer one. Scripts may have fixed its number of rounds per step, and stored
runs have its hash. The shorter one therefore records that hash.
"""

from __future__ import annotations

from topokit.schedule.model import Schedule
from topokit.schedule.recipe import without_failures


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
