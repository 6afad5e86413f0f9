"""Add random failures of links and nodes to a schedule."""

from __future__ import annotations

from typing import Unpack

from topokit.building.find_weighting import with_seed
from topokit.inputs import Inputs, Reading
from topokit.names import ScheduleLike, Source
from topokit.network.losses import LinkFailuresLike
from topokit.registry import WeightsLike
from topokit.schedule import Schedule
from topokit.schedule.arguments import checks_argument_types


@checks_argument_types
def with_failures(
    schedule: ScheduleLike,
    nodes: int | None = None,
    *,
    weights: WeightsLike | None = None,
    link_failures: LinkFailuresLike | None = None,
    node_failures: float = 0.0,
    seed: int = 0,
    **reading: Unpack[Reading],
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
    weights : str or function, optional
        The rule for the weights of a topology or a graph, as in `topokit.design`.
    link_failures : float, str, Path, DataFrame or array of shape (n, n), optional
        The probability that a link fails in a round, below 1, or each link's own. The default is the rates that
        `schedule` has if it is a table or a graph with a column or an attribute ``delivery`` (also ``pdr`` or ``prr``)
        or ``loss``, and otherwise 0.

        - A file or a frame with the columns ``source``, ``target``, and ``delivery`` or ``loss``, or a square one of
          losses with the nodes' names on both axes. The names are `Schedule.labels`, the graph's ids, or else 0 to
          n - 1; any other name is an error. A rate is a percentage only if its cell or its heading says so.
        - A matrix of losses in the order of the schedule's nodes, or its file. NaN means no rate, and the diagonal is
          ignored. A matrix must be symmetric, unless it is triangular with NaN.

        A link fails in both directions at once. If a table lists any pair in both directions, each row is one
        direction: their delivery rates multiply, and a direction without a row never delivers. The exception is a
        column ``loss`` that is equal in both directions for all links, which gives their rates as they are.
        Every link that the schedule can use needs a loss below 1, and other links are ignored.
    node_failures : float, default 0
        The probability that a node fails in a round, below 1. If nothing fails, the schedule is unchanged.
    seed : int, default 0
        The seed and the round's number determine what fails, so all ranks draw the same failures.
    **reading
        The keywords ``directed``, ``header``, ``round_length`` and ``without`` of `topokit.as_schedule`.

    Returns
    -------
    Schedule
        The schedule with failures. Its ``mixing`` says which sums of the weights are still 1.

    Raises
    ------
    InputError
        For trees, TELEPORTATION, asynchronous pairs, two copies per node, and a schedule that already has failures.

    See Also
    --------
    topokit.analyze : Compute all metrics of a schedule.
    topokit.compare : Compare several schedules in a table.

    Examples
    --------
    >>> [with_failures(name, 8, link_failures=0.1).mixing for name in ("ring", "one-peer-exponential")]
    ['doubly-stochastic', 'row-stochastic']
    """
    inputs = Inputs.of({**reading, "link_failures": link_failures, "node_failures": node_failures})
    base, facts = Source.read_single(schedule, inputs, weights).design(nodes, None, with_seed(weights, seed))
    return facts.schedules_with_failures(base, seed)[0]
