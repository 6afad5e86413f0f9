"""What `GossipMixer` and `ElasticMixer` have in common: the schedules that they accept, and the result of a step."""

from __future__ import annotations

from dataclasses import dataclass, field

from topokit.errors import InputError
from topokit.names import Name, ScheduleLike, as_schedule, is_name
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
        Whether this rank's parameters were replaced, because they had NaN or Inf values or their update had exploded.
        The optimizer's state should then be cleared.
    """

    number: int
    waited: float = 0.0
    bytes_sent: int = 0
    consensus_distance: float | None = None
    replaced: bool = field(default=False, repr=False)


def schedule_for(source: ScheduleLike, size: int) -> Schedule | None:
    """Resolve anything that `as_schedule` accepts into a schedule for `size` ranks, and validate it.

    Return None if there is only one rank.
    """
    if size == 1:
        _ = Name.read(source) if is_name(source) else as_schedule(source)  # a mistake must show on one rank too
        return None
    schedule = as_schedule(source, size)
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
