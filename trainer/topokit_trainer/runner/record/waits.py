"""The seconds that the nodes of a run wait for its recorded messages on a network.

A step that sends nothing only computes. Every other step adds the wait of its exchange:

- Rounds in the order of the schedule cost their mean in a long run, in which each node waits only for its own messages,
  as in `topokit.network.seconds_per_step`. If the run's rounds had more or fewer messages than the mean one, their
  size is scaled accordingly.
- Listed rounds have no such rhythm. All nodes begin their step together, and wait until its last message has arrived.
- An all-reduce goes around the ring of all nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from math import fsum, gcd
from statistics import fmean

import numpy as np

from topokit.convergence.message_cost import measured_round_indices
from topokit.kinds.failing import Failing
from topokit.matrix import FloatArray
from topokit.matrix.traffic import MessageList
from topokit.network import Network, allreduce_seconds, message_seconds
from topokit.network.cost import network_in_schedule_order
from topokit.network.steps import StepTimeSimulator, Waiting
from topokit.planner.exchanges import Exchanges
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.record import (
    ALL_REDUCE,
    LISTED,
    MAX_EXCHANGES,
    NEXT,
    SAME,
    Exchange,
    MessageRecord,
    Round,
)

Phases = list[MessageList]  # of a round, with sizes in bytes


def require_links(record: MessageRecord, schedule: Schedule, network: Network) -> None:
    """Raise `LinkError` if a run has sent a message between two nodes that the network does not link."""
    if record.pairs:
        source, target = np.fromiter(chain.from_iterable(record.pairs), np.int64).reshape(-1, 2).T
        message_seconds(network_in_schedule_order(schedule, network), source, target, size=1.0)


def ring_all_reduce_seconds(network: Network, size: float, waiting: Waiting) -> float:
    """Return the seconds in which all nodes get the mean of `size` bytes."""
    if waiting == "published":
        return allreduce_seconds(network, size)
    return Exchanges(network, size).ring()


@dataclass
class Waits:
    """Predicts the waits of one run, and remembers that of each exchange.

    Attributes
    ----------
    node_seconds : ndarray
        The seconds that each node computes in a step. Waits come on top of the largest.
    scale : float
        The factor on all bytes, for a model of another size.
    waiting, early
        As in `topokit.network.seconds_per_step`.
    """

    schedule: Schedule
    network: Network
    node_seconds: FloatArray
    scale: float
    waiting: Waiting
    early: bool
    _known: dict[Exchange, dict[float, float]] = field(default_factory=dict)  # by the `_density`

    def at_marks(self, record: MessageRecord) -> list[float]:
        """Return the seconds of waiting up to each of the record's marks."""
        require_links(record, self.schedule, self.network)  # also for the exchanges that the record has merged
        waits = self._of_exchanges(record)
        counts: Counter[int] = Counter()
        seconds = []
        for _, since_previous in record.marks:
            counts.update(since_previous)
            seconds.append(_weighted_sum(waits, counts))
        return seconds

    def in_total(self, record: MessageRecord) -> float:
        """Return the seconds of waiting for all of the record's messages."""
        return _weighted_sum(self._of_exchanges(record), record.totals)

    def _of_exchanges(self, record: MessageRecord) -> dict[int, float]:
        if len(self._known) > len(record.exchanges) + MAX_EXCHANGES // 4:  # the record has merged the others
            self._known = {each: self._known[each] for each in record.exchanges.values() if each in self._known}
        scheduled = {number: _count_scheduled(exchange.rounds) for number, exchange in record.exchanges.items()}
        of_run = self._density(record.scheduled_messages, _weighted_sum(scheduled, record.totals))
        waits = {}
        for number, exchange in record.exchanges.items():
            density = of_run if scheduled[number] else 1.0
            known = self._known.setdefault(exchange, {})
            if density not in known:
                known[density] = self._of_exchange(exchange, density)
            waits[number] = known[density]
        return waits

    def _density(self, messages: int, rounds: float) -> float:
        """Return the messages of the run's mean round of the schedule, relative to those of a long run."""
        # A run counts only the messages that arrive, but lost ones take as long.
        if not messages or isinstance(self.schedule.rule, Failing) or not rounds * self._mean_messages:
            return 1.0
        return round(messages / rounds / self._mean_messages, 3)  # so that a growing run can reuse its known waits

    def _of_exchange(self, exchange: Exchange, density: float) -> float:
        seconds = 0.0
        groups: dict[tuple[bool, int], list[Round]] = {}  # the rounds that are simulated together
        for each in exchange.rounds:
            if each.route == ALL_REDUCE:
                seconds += ring_all_reduce_seconds(self.network, self.scale * each.size, self.waiting)
            else:
                groups.setdefault((each.route == LISTED, each.overlapped), []).append(each)
        further_bytes = exchange.further_bytes
        if further_bytes and not groups:  # they are a round of the schedule
            groups[False, 0] = [Round(NEXT, further_bytes / (self._mean_messages or 1))]
            further_bytes = 0
        for place, ((is_listed, overlapped), rounds) in enumerate(groups.items(), start=1):
            steps = [_listed_phases(rounds)] if is_listed else self._steps_along_schedule(rounds, density)
            if place == len(groups):
                _add_to_last_rounds(steps, further_bytes)
            computed_steps = min(overlapped, exchange.pause) or exchange.pause
            early = self.early and not any(each.is_asked_late for each in rounds)
            seconds += self._simulate(steps, computed_steps, is_listed=is_listed, overlap=overlapped > 0, early=early)
        return seconds

    @cached_property
    def _rounds_of_schedule(self) -> list[Phases]:
        rule = self.schedule.rule
        return [rule.phases(t) for t in measured_round_indices(rule)]

    @cached_property
    def _mean_messages(self) -> float:
        return _mean_size(self._rounds_of_schedule)

    def _steps_along_schedule(self, rounds: Sequence[Round], density: float) -> list[list[Phases]]:
        """Return the messages of steps with these rounds, until they repeat."""
        of_schedule = self._rounds_of_schedule
        advance = sum(each.route == NEXT for each in rounds) or 1
        steps: list[list[Phases]] = []
        for step in range(len(of_schedule) // gcd(len(of_schedule), advance)):
            steps.append([])
            number = step * advance - 1
            for each in rounds:
                number += each.route == NEXT
                phases = of_schedule[number % len(of_schedule)]
                size = each.size * density
                steps[-1].append([phase._replace(vectors=phase.vectors * size) for phase in phases])
        return steps

    def _simulate(
        self, steps: list[list[Phases]], computed_steps: int, *, is_listed: bool, overlap: bool, early: bool
    ) -> float:
        """Return the mean seconds by which the rounds of these steps prolong the computation before or beside them."""
        if overlap:  # the rounds travel at the same time
            steps = [[[_together([phase for phases in step for phase in phases])]] for step in steps]
        rounds = [phases for step in steps for phases in step]
        simulator = StepTimeSimulator(self._ordered_network, rounds, self.scale, self.waiting)
        compute = computed_steps * self.node_seconds
        if is_listed:
            seconds = simulator.seconds_in_lockstep(compute, overlap=overlap, early=early)
        else:
            seconds = simulator.seconds(compute, overlap=overlap, early=early, rounds_per_step=len(steps[0]))
        return max(0.0, seconds - float(compute.max()))

    @cached_property
    def _ordered_network(self) -> Network:
        return network_in_schedule_order(self.schedule, self.network)


def _count_scheduled(rounds: Sequence[Round]) -> int:
    return sum(each.route in (NEXT, SAME) for each in rounds)


def _weighted_sum(values: Mapping[int, float], counts: Mapping[int, int]) -> float:
    return fsum(count * values[number] for number, count in counts.items())


def _listed_phases(rounds: Sequence[Round]) -> list[Phases]:
    columns = [each.messages.T for each in rounds]
    return [[_together([MessageList(source, target, sizes.astype(np.float64))])] for source, target, sizes in columns]


def _together(phases: Phases) -> MessageList:
    """Return the messages of several phases as one. Those between the same two nodes are joined."""
    source, target, sizes = map(np.concatenate, zip(*phases, strict=True))
    pairs, place = np.unique(source.astype(np.int64) << 32 | target, return_inverse=True)
    return MessageList(pairs >> 32, pairs & 0xFFFFFFFF, np.bincount(place, sizes, pairs.size).astype(np.float64))


def _mean_size(rounds: Sequence[Phases]) -> float:
    """Return the sum of the sizes of a round's messages, as a mean over the rounds."""
    return fmean(sum(phase.vectors.sum() for phase in phases) for phases in rounds)


def _add_to_last_rounds(steps: list[list[Phases]], further_bytes: float) -> None:
    """Enlarge the messages of each step's last round, by `further_bytes` in a mean step."""
    mean_bytes = _mean_size([step[-1] for step in steps])
    if not (further_bytes and mean_bytes):
        return
    factor = 1 + further_bytes / mean_bytes
    for step in steps:
        step[-1] = [phase._replace(vectors=phase.vectors * factor) for phase in step[-1]]
