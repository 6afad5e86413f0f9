"""The round engine: it plans a round of gossip, sends what the round needs, mixes, and counts the bytes.

`GossipMixer`, the algorithms of ``topokit train``, outer steps and compressed rounds all run their rounds with it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Self, TypeAlias

from torch import Tensor

from topokit.schedule import Schedule
from topokit.schedule.survivors import Survivors
from topokit_trainer.mixing.rounds import RoundPlan, RoundPlans
from topokit_trainer.transport.distributed import RankTransport
from topokit_trainer.transport.exchange import Exchange, Messages

Mix: TypeAlias = Callable[[RoundPlan, Tensor, Tensor | None, Tensor], None]  # as `RoundPlan.mix_`


class RoundUnderWay:
    """A round whose messages are under way; `start` and `fine` are those of `Messages`."""

    def __init__(self, plans: Sequence[RoundPlan], messages: Messages) -> None:
        self.plans, self.start, self.fine = plans, messages.start, messages.fine
        self._messages = messages
        self._received: list[Tensor | None] | None = None

    def wait(self) -> list[Tensor | None]:
        """Wait until everything is sent and received, and return the rows of other ranks."""
        if self._received is None:
            self._received = self._messages.wait()
        return self._received

    def __enter__(self) -> Self:
        self.wait()
        return self

    def __exit__(self, *_: object) -> None:
        self._messages.done()

    def of(self, number: int) -> Tensor:
        """Return what the round changes in a tensor, W x - x."""
        return self.plans[number].change(self.start[number], self.wait()[number])

    def add_to(self, targets: Sequence[Tensor], mix: Mix = RoundPlan.mix_) -> None:
        """Add the round's change to the tensors, which may have been updated since the round began."""
        for plan, target, rows, start in zip(self.plans, targets, self.wait(), self.start, strict=True):
            mix(plan, target, rows, start)


@dataclass
class Counts:
    """The traffic of this rank's nodes, for algorithms whose traffic depends on the data.

    bytes: bytes sent, with each message counted once per receiver
    packed: the same with each message counted once
    messages, silent: messages with a payload, and those of a trigger that did not fire
    """

    bytes: int = 0
    packed: int = 0
    messages: int = 0
    silent: int = 0


class RoundEngine:
    """Runs the rounds of a schedule on the rows of this rank.

    living: how many nodes take part
    bytes_per_node: the mean bytes sent per node, also within a rank, if the schedule determines them
    """

    def __init__(self, schedule: Schedule, exchange: Exchange) -> None:
        self.bytes_per_node, self.counts = 0.0, Counts()
        self.take_over(schedule, exchange, schedule.copies)

    def take_over(self, rounds: Schedule | Survivors, exchange: Exchange, copies: int = 1) -> None:
        """Continue with a new schedule and a new set of ranks."""
        self.rounds, self.living = rounds, rounds.nodes
        self.exchange, self.world = exchange, exchange.world
        self.plans = RoundPlans(rounds.round, rounds.period, exchange.world, copies)

    def start(
        self, *parts: tuple[RoundPlan, Sequence[Tensor]], keep: bool = False, mark: bool = False
    ) -> RoundUnderWay:
        """Start sending tensors, each according to its own plan, in one phase of messages.

        keep, mark: as for `Exchange.start`
        """
        plans = [plan for plan, tensors in parts for _ in tensors]
        for plan, tensors in parts:
            self.count_messages(plan.messages, tensors)
        routes = [(plan.route, tensors) for plan, tensors in parts]
        lockstep = self.world.size == self.living > 1  # one node on each rank
        return RoundUnderWay(plans, self.exchange.start(routes, lockstep=lockstep, keep=keep, mark=mark))

    def transport(self, state: Sequence[Tensor]) -> RankTransport:
        """Return the transport of an outer step, whose messages are computed from `state`."""
        return self.exchange.transport(state)

    def linked(self, one: int, other: int) -> bool:
        """Say whether two nodes can exchange messages."""
        per_rank = self.living // self.world.size
        return self.world.linked(one // per_rank, other // per_rank)

    def combine(self, *parts: tuple[RoundPlan, Sequence[Tensor]]) -> None:
        """Mix tensors in place, each by its own plan, all in one phase of messages."""
        with self.start(*parts) as under_way:
            under_way.add_to([x for _, tensors in parts for x in tensors])

    def changes(self, plan: RoundPlan, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the round's change to each tensor, sum_j w_ij (x_j - x_i), without modifying the tensors."""
        with self.start((plan, tensors)) as under_way:
            return [under_way.of(number) for number in range(len(tensors))]

    def count_messages(self, messages: float, tensors: Sequence[Tensor]) -> None:
        """Count messages of all nodes together, each with a row of every tensor."""
        row = sum(tensor.shape[1:].numel() * tensor.element_size() for tensor in tensors)
        self.count_bytes(messages * row)

    def count_bytes(self, size: float) -> None:
        """Count bytes that all nodes together have sent."""
        self.bytes_per_node += size / self.living
