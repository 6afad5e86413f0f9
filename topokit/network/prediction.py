"""The time until the nodes reach consensus, compared with the time of an all-reduce."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, dataclass
from numbers import Real
from typing import Any, Protocol

from topokit.convergence.consensus import simulated_rounds
from topokit.convergence.pairwise.agreement import pairwise_agreement
from topokit.convergence.push_sum import worst_case_rounds_for_any_sums
from topokit.errors import ConvergenceError, InputError
from topokit.kinds import Cyclic, Pairwise
from topokit.network.allreduce import best_allreduce_seconds_or_none
from topokit.network.cost import BytesPerNode, RoundCost, bytes_per_node, round_seconds
from topokit.network.model import Network
from topokit.network.quantities import parse_seconds, parse_size
from topokit.network.steps import seconds_per_step
from topokit.schedule import Schedule
from topokit.schedule.claims import is_plain_averaging
from topokit.schedule.model import require_schedule
from topokit.system.arguments import checks_keywords, require_type


class HasRoundCounts(Protocol):
    """The attributes of a `topokit.Report` that are used here."""

    @property
    def worst_case_rounds(self) -> int | None:
        """The number of rounds that reduce the consensus error 1000-fold for the worst initial values."""

    @property
    def rounds_to_agree(self) -> int | None:
        """The same number, which holds in expectation if the rounds are random."""

    @property
    def simulated_rounds(self) -> int | None:
        """The number of rounds that reduce the consensus error 1000-fold for random initial values."""


@dataclass(frozen=True)
class ConsensusTime:
    """Time in which communication alone shrinks the consensus error by `factor`.

    Attributes
    ----------
    worst_rounds, worst_seconds : int, float, or None
        For the worst initial values; None if there is no guarantee, as with random rounds. For pairwise
        schedules, they hold in expectation.
    simulated_rounds, simulated_seconds : int, float, or None
        For random initial values; None if the error does not shrink enough.
    """

    factor: float
    seconds_per_round: float
    worst_rounds: int | None
    worst_seconds: float | None
    simulated_rounds: int | None
    simulated_seconds: float | None

    @property
    def seconds(self) -> float | None:
        """The worst-case seconds if they are known, otherwise the simulated seconds."""
        return self.worst_seconds or self.simulated_seconds


@dataclass(frozen=True)
class Prediction:
    """The predicted time and traffic of a schedule on a network.

    Attributes
    ----------
    name, message_bytes, step_seconds
        The name of the schedule, and the arguments of `predict`.
    round, bytes_per_node, consensus
        The results of `round_seconds`, `bytes_per_node` and `consensus_seconds`.
    iteration_seconds, overlapped_seconds : float
        The results of `seconds_per_step` if the round follows the step (ATC, CTA), and if it overlaps the step (AWC).
    allreduce_seconds, tree_seconds : float or None
        The time to all-reduce the same vector over a ring, and over a pipelined binary tree; None if a link is missing.
    """

    name: str
    message_bytes: float
    step_seconds: float
    round: RoundCost
    bytes_per_node: BytesPerNode
    consensus: ConsensusTime
    iteration_seconds: float
    overlapped_seconds: float
    allreduce_seconds: float | None
    tree_seconds: float | None

    def to_dict(self) -> dict[str, Any]:
        """Return the attributes as JSON values."""
        return {**asdict(self), "bytes_per_node": self.bytes_per_node._asdict()}


@checks_keywords
def consensus_seconds(
    schedule: Schedule,
    network: Network,
    message_bytes: str | float,
    factor: float = 1000,
    *,
    report: HasRoundCounts | None = None,
) -> ConsensusTime:
    """Predict the time to reduce the consensus error by a factor: the rounds times the seconds per round.

    Parameters
    ----------
    schedule, network, message_bytes
        As in `round_seconds`, which also lists the errors.
    report : Report, optional
        The report of this schedule. If the factor is 1000, its numbers of rounds are reused.

    Examples
    --------
    >>> from topokit import design
    >>> time = consensus_seconds(design("one-peer-exponential", 16), Network.uniform(16, "1Gbit/s"), "100MB")
    >>> time.worst_rounds, time.worst_seconds
    (4, 3.2)
    """
    require_schedule(schedule)
    require_type("factor", factor, Real, "a number")
    return _consensus_time(schedule, round_seconds(schedule, network, message_bytes).seconds, factor, report)


@checks_keywords
def predict(
    schedule: Schedule,
    network: Network,
    message_bytes: str | float,
    step_seconds: str | float = 0.0,
    *,
    report: HasRoundCounts | None = None,
) -> Prediction:
    """Predict the time and bytes per round of a schedule, its time to consensus, and the time of an all-reduce.

    Parameters
    ----------
    schedule, network, message_bytes, report
        As in `consensus_seconds`.
    step_seconds : str or float, default 0
        The compute time of a step: "120ms", or seconds.

    Examples
    --------
    >>> from topokit import design
    >>> found = predict(design("ring", 8), Network.uniform(8, "1Gbit/s"), "100MB", "1s")
    >>> [round(x, 6) for x in (found.iteration_seconds, found.overlapped_seconds, found.allreduce_seconds)]
    [2.6, 1.6, 1.4]
    """
    require_schedule(schedule)
    size = parse_size(message_bytes, "the size of a message")
    step = parse_seconds(step_seconds, "the time of a step")
    cost = round_seconds(schedule, network, size)
    return Prediction(
        name=schedule.name,
        message_bytes=size,
        step_seconds=step,
        round=cost,
        bytes_per_node=bytes_per_node(schedule, size),
        consensus=_consensus_time(schedule, cost.seconds, 1000, report),
        iteration_seconds=seconds_per_step(schedule, network, size, step),
        overlapped_seconds=seconds_per_step(schedule, network, size, step, overlap=True),
        allreduce_seconds=best_allreduce_seconds_or_none(network, size),
        tree_seconds=best_allreduce_seconds_or_none(network, size, "tree"),
    )


def _consensus_time(schedule: Schedule, seconds: float, factor: float, report: HasRoundCounts | None) -> ConsensusTime:
    if report is not None and factor == 1000:
        worst, simulated = report.worst_case_rounds, report.simulated_rounds
        if schedule.kind == "pairwise":
            worst = report.rounds_to_agree
    else:
        worst, simulated = _count_rounds_to_consensus(schedule, factor)
    worst_seconds = None if worst is None else worst * seconds
    simulated_seconds = None if simulated is None else simulated * seconds
    return ConsensusTime(factor, seconds, worst, worst_seconds, simulated, simulated_seconds)


def _count_rounds_to_consensus(schedule: Schedule, factor: float) -> tuple[int | None, int | None]:
    rule = schedule.rule
    if isinstance(rule, Cyclic) and rule.copies > 1 and not is_plain_averaging(rule):
        return None, None  # push-pull rounds do not reduce the consensus error without their algorithm
    worst = simulated = None
    # If the rounds cannot be counted, the calls below raise, leaving None.
    if isinstance(rule, Cyclic):
        with suppress(InputError, ConvergenceError):
            worst = worst_case_rounds_for_any_sums(rule.rounds, factor, rule.copies)
    if isinstance(rule, Pairwise):
        with suppress(InputError, ConvergenceError):
            worst = pairwise_agreement(rule, factor).rounds
    with suppress(InputError, ConvergenceError):
        simulated = simulated_rounds(rule, factor)
    return worst, simulated
