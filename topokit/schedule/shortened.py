"""Exact means that replace a longer one on the same links, usually that along a tree.

Up to topokit 0.12, a ranking chose the longer one. Scripts may have fixed its number of rounds per step, and stored
runs have its hash. The shorter one therefore records that hash.
"""

from __future__ import annotations

from topokit.schedule.model import Schedule


def as_replacement_of(longer: Schedule, schedule: Schedule) -> Schedule:
    """Record that `schedule` computes the same mean as `longer`, for the same request."""
    # A schedule that is derived from this one inherits the entry, but has another hash.
    return schedule.recording(replaces={schedule.content_hash: longer.content_hash})
