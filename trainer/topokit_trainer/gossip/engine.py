"""The round engine: it plans a round of gossip, sends what the round needs, mixes, and counts the bytes.

`GossipMixer`, the algorithms of ``topokit train``, outer steps and compressed rounds all take their rounds with it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Self, TypeAlias

import torch
from torch import Tensor

from topokit.schedule import Schedule
from topokit.schedule.survivors import Survivors
from topokit_trainer.gossip.consensus import blocks, sum_type
from topokit_trainer.gossip.exchange import Exchange, Messages, ring_bytes
from topokit_trainer.gossip.rounds import Plans, RoundPlan

Mix: TypeAlias = Callable[[RoundPlan, Tensor, Tensor | None, Tensor], None]  # as `RoundPlan.mix_`


class Changes:
    """What a round changes in some tensors, W x - x; inside ``with`` all of it is there."""

    def __init__(self, known: Sequence[Tensor] = ()) -> None:
        self._known = known

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Let go of what was received."""

    def advance(self, share: float) -> None:
        """Go on with an exchange of several rounds, of whose time this share is over."""

    def apply_(self, sent: Sequence[Tensor]) -> None:
        """Replace the tensors that were sent by the result."""
        for number, x in enumerate(sent):
            x.add_(self.of(number))

    def of(self, number: int, columns: slice = slice(None)) -> Tensor:
        """Return what changes in some columns of a tensor."""
        return self._known[number][:, columns]


class RoundUnderWay(Changes):
    """A round whose messages are under way; `start` and `fine` are those of `Messages`."""

    def __init__(self, plans: Sequence[RoundPlan], tensors: Sequence[Tensor], messages: Messages) -> None:
        self.plans, self.start, self.fine = plans, messages.start, messages.fine
        self._tensors, self._messages = tensors, messages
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

    def of(self, number: int, columns: slice = slice(None)) -> Tensor:
        """Return what changes in some columns of a tensor."""
        own, others, kind = self.start[number][:, columns], self.wait()[number], self._tensors[number].dtype
        return self.plans[number].change(own.to(kind), None if others is None else others[:, columns].to(kind))

    def add_to(self, targets: Sequence[Tensor], mix: Mix = RoundPlan.mix_) -> None:
        """Add what changes to the tensors, or to what has become of them since the start."""
        for plan, target, rows, start in zip(self.plans, targets, self.wait(), self.start, strict=True):
            mix(plan, target, rows, start)


class Mean(Changes):
    """An all-reduce under way, after which all rows of all ranks are to have their mean."""

    def __init__(self, exchange: Exchange, sent: Sequence[Tensor], nodes: int) -> None:
        self._sent, self._nodes = sent, nodes
        totals = [torch.empty_like(x[:1], dtype=sum_type(x.dtype)) for x in sent]
        for total, x in zip(totals, sent, strict=True):
            for columns in blocks(x.shape[1]):
                total[:, columns] = x[:, columns].sum(0, dtype=torch.float64)
        self._finish = exchange.start_sum(totals)

    def __enter__(self) -> Self:
        self._known = self._finish()
        return self

    def of(self, number: int, columns: slice = slice(None)) -> Tensor:
        """Return the way to the mean in some columns of a tensor."""
        return super().of(number, columns) / self._nodes - self._sent[number][:, columns]

    def apply_(self, sent: Sequence[Tensor]) -> None:
        """Replace the tensors that were sent by the mean, the same to the bit on all nodes."""
        for x, total in zip(sent, self._known, strict=True):
            x.copy_(total.div_(self._nodes))


@dataclass
class Counts:
    """What this rank's nodes have sent where that depends on the data, over all links and messages.

    bytes: bytes sent, a message as often as there are nodes that it goes to
    packed: the same with each message counted once
    messages, silent: messages with a payload, and those of a trigger that did not fire
    """

    bytes: int = 0
    packed: int = 0
    messages: int = 0
    silent: int = 0


class RoundEngine:
    """Takes the rounds of a schedule on the rows of this rank.

    living: how many nodes take part
    bytes_per_node: what an average node has sent, also within a rank, where it follows from the schedule
    """

    def __init__(self, schedule: Schedule, exchange: Exchange) -> None:
        self.bytes_per_node, self.counts = 0.0, Counts()
        self.take_over(schedule, exchange, schedule.copies)

    def take_over(self, rounds: Schedule | Survivors, exchange: Exchange, copies: int = 1) -> None:
        """Go on with these rounds, between the ranks of this exchange."""
        self.rounds, self.living = rounds, rounds.nodes
        self.exchange, self.world = exchange, exchange.world
        self.plans = Plans(rounds.round, rounds.period, exchange.world, copies)

    def start(
        self, *parts: tuple[RoundPlan, Sequence[Tensor]], keep: bool = False, mark: bool = False, half: bool = False
    ) -> RoundUnderWay:
        """Send what rounds need of some tensors, each by its own plan, in one phase of messages.

        keep, mark: as for `Exchange.start`
        half: whether to send bfloat16. Changes are computed from that on both ends, so that the mean stays.
        """
        plans = [plan for plan, tensors in parts for _ in tensors]
        whole = [x for _, tensors in parts for x in tensors]
        if half:
            parts = tuple((plan, [x.to(torch.bfloat16) for x in tensors]) for plan, tensors in parts)
        for plan, tensors in parts:
            self.count_messages(plan.messages, tensors)
        routes = [(plan.route, tensors) for plan, tensors in parts]
        lockstep = self.world.size == self.living > 1  # one node on each rank
        return RoundUnderWay(plans, whole, self.exchange.start(routes, lockstep=lockstep, keep=keep, mark=mark))

    def start_mean(self, tensors: Sequence[Tensor]) -> Changes:
        """Begin an all-reduce."""
        self.bytes_per_node += ring_bytes(self.living, sum(x[:1].nbytes for x in tensors))
        return Mean(self.exchange, tensors, self.living)

    def combine(self, *parts: tuple[RoundPlan, Sequence[Tensor]]) -> None:
        """Mix tensors in place, each by its own plan, all in one phase of messages."""
        with self.start(*parts) as under_way:
            under_way.add_to([x for _, tensors in parts for x in tensors])

    def changes(self, plan: RoundPlan, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return what a round changes of each tensor, sum_j w_ij (x_j - x_i), and leave the tensors as they are."""
        with self.start((plan, tensors)) as under_way:
            return [under_way.of(number) for number in range(len(tensors))]

    def count_messages(self, messages: float, tensors: Sequence[Tensor]) -> None:
        """Count messages of all nodes together, each with a row of every tensor."""
        row = sum(tensor.shape[1:].numel() * tensor.element_size() for tensor in tensors)
        self.bytes_per_node += messages * row / self.living
