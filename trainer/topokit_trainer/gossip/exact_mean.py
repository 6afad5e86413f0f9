"""The mean of all nodes by one period of an exact schedule, in compressed messages with error feedback.

C is the compressor, e_i the error that node i keeps from one mean to the next:

    x_i = g_i + e_i,  e_i = 0;  in each round:  e_i += x_i - C(x_i),  x_i = sum_j w_ij C(x_j)

The sum of all x_i + e_i stays the same, so that what is left out arrives with a later mean. A node mixes its own value
in compressed form too, and all nodes compress with the same random draws. Nodes that have averaged the same values
therefore stay equal. Schedules that merge such groups (`merges_groups`) end with the same numbers on all nodes, however
coarse C is. They have to: an isotropic step amplifies a difference in the last bit, and no weights are mixed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fractions import Fraction
from math import lcm
from typing import Self

import numpy as np
from torch import Tensor

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer.gossip.compression import Codec, make_compressor
from topokit_trainer.gossip.compression.codec import Piece
from topokit_trainer.gossip.consensus import blocks
from topokit_trainer.gossip.engine import Changes, RoundEngine
from topokit_trainer.gossip.exchange import with_received
from topokit_trainer.gossip.layout import Layout
from topokit_trainer.gossip.rounds import Plans


def merges_groups(schedule: Schedule, order: Sequence[int]) -> bool:
    """Say whether all nodes evaluate the same expression in these rounds, whatever is done to values between them."""
    groups = list(range(schedule.nodes))
    for number in order:
        W = schedule.round(number)
        terms: list[list[tuple[int, float]]] = [[] for _ in groups]
        for target, source, weight in zip(W.target, W.source, W.weight.round(12), strict=True):
            terms[target].append((groups[source], weight))
        seen: dict[tuple[tuple[int, float], ...], int] = {}
        groups = [seen.setdefault(tuple(sorted(own)), len(seen)) for own in terms]
    return not any(groups)


def order_of_rounds(schedule: Schedule) -> Sequence[int]:
    """Return the rounds that give all nodes the mean; one-peer exponential graphs merge groups when run backwards."""
    period = range(schedule.period or 0)
    for order in (period, period[::-1]):
        if merges_groups(schedule, order):
            return order
    raise InputError(
        f"gossip-isoloco needs rounds that give all nodes a bit-identical mean, and {schedule.name} has none for "
        f"{schedule.nodes} nodes; take hyper-cuboid, or the outer steps isoloco or isotropic"
    )


def _in_integers(W: MixingMatrix) -> tuple[MixingMatrix, int]:
    """Return a round times the common denominator of its weights, and that denominator."""
    scale = lcm(*(Fraction(w).limit_denominator(W.nodes).denominator for w in np.unique(W.weight).tolist()))
    return MixingMatrix.from_entries(W.nodes, W.target, W.source, (scale * W.weight).round(9)), scale


class ExactMeans:
    """Takes means over all nodes by rounds of gossip."""

    def __init__(self, schedule: Schedule, engine: RoundEngine, compressor: str | None) -> None:
        self.engine, self.compressed = engine, compressor is not None
        self._make = make_compressor(compressor or "identity", "compressor")
        self.order = order_of_rounds(schedule)
        matrices, self._scales = zip(*(_in_integers(schedule.round(t)) for t in range(len(self.order))), strict=True)
        self._plans = Plans(matrices.__getitem__, len(matrices), engine.world)

    def start(self, number: int, values: list[Tensor], errors: list[Tensor], layout: Layout) -> Changes:
        """Begin to replace values by their mean; errors, of which there are none without a compressor, change too."""
        return RoundsUnderWay(self._rounds(number, values, errors, layout), len(self.order), values)

    def _rounds(self, number: int, values: list[Tensor], errors: list[Tensor], layout: Layout) -> Iterator[None]:
        """Take the rounds, and pause whenever the messages of one are under way."""
        pieces = [Piece(e.stack, e.columns, e.local.shape, values[e.stack].dtype) for e in layout.entries]
        codec = Codec(pieces, self._make, seed=0)
        for x, error in zip(values, errors, strict=False):
            x.add_(error)
            error.zero_()
        for turn in self.order:
            plan, key = self._plans(turn), (number, turn)
            packed = codec.encode(values, [key] * len(values[0]))
            under_way = self.engine.start((plan, [packed]))
            yield
            with under_way:
                (arrived,) = under_way.wait()
                both = with_received(packed, arrived)
            decoded = codec.decode(both, [key] * len(both), values)
            for x, error, rows in zip(values, errors, decoded, strict=False):
                error.add_(x.sub_(rows[: len(x)]))
            for x, rows in zip(values, decoded, strict=True):
                for columns in blocks(x.shape[1]):  # integer multiples add up exactly in float64, in any order
                    own, others = rows[: len(x), columns].double(), rows[len(x) :, columns].double()
                    total = own + plan.change(own, None if arrived is None else others)
                    x[:, columns] = total / self._scales[turn]
            del decoded, rows


class RoundsUnderWay(Changes):
    """Rounds that follow one another, and change what was sent in place."""

    def __init__(self, rounds: Iterator[None], count: int, values: list[Tensor]) -> None:
        super().__init__([x.new_zeros(()).expand_as(x) for x in values])
        self._rounds, self._count, self._done = rounds, count, 0
        next(rounds, None)

    def advance(self, share: float) -> None:
        """Complete the rounds whose part of the time is over, and begin the next."""
        while self._done + 1 <= share * self._count:
            next(self._rounds, None)
            self._done += 1

    def __enter__(self) -> Self:
        """Complete all rounds."""
        self.advance(1.0)
        return self
