"""Add random failures of links and nodes to a schedule."""

from __future__ import annotations

from topokit.errors import InputError, located
from topokit.kinds.failing import Failing, check_probability
from topokit.names import ScheduleLike, as_schedule
from topokit.schedule import Schedule
from topokit.schedule.arguments import checks_positions
from topokit.schedule.claims import compute_claims

OUTDATED = ("optimality", "search")  # these parts of the provenance hold only without failures


@checks_positions
def with_failures(
    schedule: ScheduleLike,
    nodes: int | None = None,
    *,
    link_failures: float = 0.0,
    node_failures: float = 0.0,
    seed: int = 0,
) -> Schedule:
    """Return a random schedule in whose rounds links and nodes fail independently.

    A failed link carries nothing in either direction, and a receiver uses its own value in place of the missing one.
    Symmetric rounds therefore preserve the mean, and directed rounds do not. In a column-stochastic schedule
    (push-sum), the sender keeps the share instead. A failed node loses all its links for that round.

    `topokit.analyze` follows periodic schedules of up to about 1,500 nodes exactly for some seconds. It extrapolates
    the rest if the error falls at a steady rate, and otherwise reports "over N" rounds. Random topologies, push-sum and
    larger schedules are simulated, without a gap. Their 95 % margin is too narrow if rare runs dominate the error.

    Parameters
    ----------
    schedule : Schedule, str, Path, graph, matrix, or sequence of matrices
        Anything that `topokit.as_schedule` accepts.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    link_failures, node_failures : float, default 0
        The probability that a link, or a node, fails in a round; below 1. If both are 0, the schedule is unchanged.
    seed : int, default 0
        The seed and the round's number determine what fails, so all ranks draw the same failures.

    Raises
    ------
    InputError
        For trees, TELEPORTATION, asynchronous pairs, two copies per node, and a schedule that already has failures.

    Examples
    --------
    >>> [with_failures(name, 8, link_failures=0.1).mixing for name in ("ring", "one-peer-exponential")]
    ['doubly-stochastic', 'row-stochastic']
    """
    base = as_schedule(schedule, nodes)
    if check_probability(link_failures, "link") + check_probability(node_failures, "node") == 0:
        return base
    with located(base.name, InputError):
        rule = Failing(base.rule, link_failures, node_failures, seed)
    provenance = {key: value for key, value in base.provenance.items() if key not in OUTDATED}
    return Schedule(rule, provenance, compute_claims(rule), base.placement)
