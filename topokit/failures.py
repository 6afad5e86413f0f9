"""Add random failures of links and nodes to a schedule."""

from __future__ import annotations

from topokit.errors import InputError, located
from topokit.kinds.failing import Failing, check_probability
from topokit.names import ScheduleLike, as_schedule
from topokit.network.losses import LinkFailuresLike, as_link_failures
from topokit.schedule import Schedule
from topokit.schedule.arguments import checks_positions
from topokit.schedule.claims import compute_claims

OUTDATED = ("optimality", "search")  # these parts of the provenance hold only without failures


@checks_positions
def with_failures(
    schedule: ScheduleLike,
    nodes: int | None = None,
    *,
    link_failures: LinkFailuresLike = 0.0,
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
    The gap holds for the worst initial values. Tables, rankings and costs start from random values, which need fewer
    rounds.

    Predicted costs include lost messages; the bytes of ``topokit train`` do not. Training refuses failures with
    compressed gossip, and with algorithms that need the exact mean or one fixed matrix. On directed rounds, use dsgd.

    Parameters
    ----------
    schedule : Schedule, str, Path, graph, matrix, or sequence of matrices
        Anything that `topokit.as_schedule` accepts.
    nodes : int, optional
        Number of nodes. Required for the name of a topology.
    link_failures : float, str, Path, DataFrame or array of shape (n, n), default 0
        The probability that a link fails in a round, below 1, or each link's own:

        - A file or a frame with the columns ``source``, ``target`` and ``loss``, or a square frame with the nodes'
          names on both axes. The names are `Schedule.labels`, or else 0 to n - 1; any other name is an error. A loss
          is a percentage only if its cell or its heading says so.
        - A matrix in the order of the schedule's nodes. NaN means no rate, and the diagonal is ignored.

        Every link that the schedule can use needs a rate below 1, and other links are ignored. One direction of a link
        is enough. Two different rates for a link are an error, because it fails in both directions at once.
    node_failures : float, default 0
        The probability that a node fails in a round, below 1. If nothing fails, the schedule is unchanged.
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
    losses = as_link_failures(link_failures, base.nodes, base.labels)
    if check_probability(node_failures, "node") == 0 and losses == 0:
        return base
    with located(base.name, InputError):
        rule = Failing(base.rule, losses, node_failures, seed)
    provenance = {key: value for key, value in base.provenance.items() if key not in OUTDATED}
    return Schedule(rule, provenance, compute_claims(rule), base.placement)
