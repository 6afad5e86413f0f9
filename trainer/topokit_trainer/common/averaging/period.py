"""Compute the exact mean by running one period of a schedule, with compressed messages and error feedback.

C is the compressor, e_i the error that node i keeps from one mean to the next, and x_i = g_i + e_i at the start:

    e_i = 0;  in each round:  e_i += x_i - C(x_i),  x_i = sum_j w_ij C(x_j)

The sum of all x_i + e_i stays the same, so the values that compression drops are included in a later mean.

A node mixes its own value in compressed form too, and all nodes compress with the same random draws. Nodes that have
averaged the same values therefore stay bit-identical. If the rounds merge these groups of identical nodes into one
group, all nodes end with the same values, however coarse C is. Identical values are required: an isotropic outer step
amplifies even a difference in the last bit, and the nodes never average their weights to remove that difference.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from fractions import Fraction
from math import lcm

import numpy as np

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.gossip import start_sending_rows
from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock, Membership
from topokit_trainer.common.compression import Codec, make_compressor
from topokit_trainer.common.compression.four_bits.compressor import four_bit_codec
from topokit_trainer.common.mixing.rounds import RoundPlans
from topokit_trainer.common.specs import is_four_bits
from topokit_trainer.common.transport import Transport
from topokit_trainer.common.transport.exchange import append_received_rows


def _gives_identical_values(schedule: Schedule, order: Sequence[int]) -> bool:
    """Return whether the rounds in `order` leave all nodes with identical values, even if messages are compressed."""
    groups = list(range(schedule.nodes))
    for number in order:
        W = schedule.round(number)
        terms: list[list[tuple[int, float]]] = [[] for _ in groups]
        for target, source, weight in zip(W.target, W.source, W.weight.round(12), strict=True):
            terms[target].append((groups[source], weight))
        # Nodes that mix the same groups with the same weights form a new group.
        group_of_terms: dict[tuple[tuple[int, float], ...], int] = {}
        groups = [group_of_terms.setdefault(tuple(sorted(own)), len(group_of_terms)) for own in terms]
    return all(group == 0 for group in groups)


def find_exact_round_order(schedule: Schedule) -> Sequence[int]:
    """Return an order of the period's rounds that gives all nodes a bit-identical mean, or raise `InputError`.

    The forward order is tried first, and then the reverse order, which one-peer exponential graphs need.
    """
    period = range(schedule.period or 0)
    for order in (period, period[::-1]):
        if _gives_identical_values(schedule, order):
            return order
    raise InputError(
        f"gossip-isoloco needs rounds that give all nodes a bit-identical mean, but the rounds of {schedule.name} on "
        f"{schedule.nodes} nodes do not; use the topology 'hyper-cuboid', or switch to the outer step 'isoloco' or "
        "'isotropic'"
    )


def _scale_to_integer_weights(W: MixingMatrix) -> tuple[MixingMatrix, int]:
    """Scale a mixing matrix by the common denominator of its weights; return the scaled matrix and the denominator."""
    scale = lcm(*(Fraction(w).limit_denominator(W.nodes).denominator for w in np.unique(W.weight).tolist()))
    return MixingMatrix.from_entries(W.nodes, W.target, W.source, (scale * W.weight).round(9)), scale


class PeriodMean(Averaging):
    """Computes the mean on all nodes by running one period of a schedule that averages exactly."""

    exact = True
    unit = "tensors"

    def __init__(self, members: Membership, schedule: Schedule, compressor: str | None) -> None:
        super().__init__(members)
        self.feedback = compressor is not None
        self._make_compressor = make_compressor(compressor or "identity", "compressor")
        self._is_four_bits = is_four_bits(compressor)
        self._order = find_exact_round_order(schedule)
        self.stages = len(self._order)
        integer_rounds = [_scale_to_integer_weights(schedule.round(t)) for t in range(self.stages)]
        matrices, self._denominators = zip(*integer_rounds, strict=True)
        self._plans = RoundPlans(matrices.__getitem__, self.stages, members.world)

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Run the rounds of the period in order."""
        values = block.values
        rows = len(values[0])
        if self._is_four_bits:
            codec = four_bit_codec(block.shape.matrices, block.dtypes)
        else:
            codec = Codec(block.shape.layout.pieces(block.dtypes), self._make_compressor, seed=block.number)
        for x, error in zip(values, block.errors, strict=False):
            x.add_(error)
            error.zero_()
        for number in self._order:
            plan = self._plans(number)
            key = (block.turn, number)
            packed = codec.encode(values, [key] * rows)
            self.members.count_bytes(plan.messages * codec.size)
            wait = start_sending_rows(transport, plan.route, [packed])
            yield
            (arrived,) = wait()
            messages = append_received_rows(packed, arrived)
            decoded = codec.decode(messages, [key] * len(messages), values)
            for x, error, decoded_rows in zip(values, block.errors, decoded, strict=False):
                error.add_(x.sub_(decoded_rows[:rows]))
            for x, decoded_rows in zip(values, decoded, strict=True):
                if x.numel():
                    # Integer multiples of float32 numbers add up exactly in float64, in any order.
                    own = decoded_rows[:rows].double()
                    others = None if arrived is None else decoded_rows[rows:].double()
                    x.copy_(plan.change(own, others).add_(own).div_(self._denominators[number]))
