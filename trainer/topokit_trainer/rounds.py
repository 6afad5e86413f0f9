"""What `GossipMixer` and `ElasticMixer` have in common: the schedules that they accept, and the result of a step."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from topokit.designer import design
from topokit.errors import InputError
from topokit.registry import TOPOLOGIES
from topokit.schedule import Schedule

LOCAL_STEPS = 30  # the default number of local steps between two outer steps


@dataclass(frozen=True)
class Round:
    """The result of one call of a mixer.

    Attributes
    ----------
    number : int
        The number of completed rounds.
    waited : float
        Seconds spent waiting for peers. With NCCL the GPU waits instead of the host, so this is the GPU's waiting time
        in the rounds that it has finished since the last call.
    bytes_sent : int
        Bytes that this rank has sent to all its peers.
    consensus_distance : float or None
        Root mean square distance of the ranks' parameters from their mean after the round, if it was requested.
    replaced : bool
        Whether this rank's parameters had NaN or Inf values, and were replaced by those of its peers.
    """

    number: int
    waited: float = 0.0
    bytes_sent: int = 0
    consensus_distance: float | None = None
    replaced: bool = field(default=False, repr=False)


def is_file(schedule: str) -> bool:
    """Return whether a string is the path of a schedule file, and not the name of a topology."""
    return bool({".", "/", "\\"} & set(schedule))


def schedule_for(schedule: str | Path | Schedule, size: int) -> Schedule | None:
    """Resolve a topology name, a file or a `Schedule` into a schedule for `size` ranks, and validate it.

    Return None if there is only one rank.
    """
    if isinstance(schedule, Path) or (isinstance(schedule, str) and is_file(schedule)):
        schedule = Schedule.load(schedule)
    if isinstance(schedule, str):
        TOPOLOGIES.resolve(schedule)
    if size == 1:
        return None
    if isinstance(schedule, str):
        schedule = design(schedule, size)
    if schedule.nodes != size:
        raise InputError(
            f"{schedule.name} has {schedule.nodes} nodes, but {size} ranks gossip, and each rank is one node; start "
            f"{schedule.nodes} ranks, or use a schedule of {size} nodes"
        )
    if schedule.kind in ("teleport", "pairwise") or schedule.copies != 1 or schedule.mixing != "doubly-stochastic":
        raise InputError(
            f"{schedule.name} ({schedule.kind}, {schedule.mixing}) needs an algorithm of its own, which only `topokit "
            "train` provides; a mixer needs rounds that preserve the mean, such as those of 'one-peer-exponential'"
        )
    return schedule
