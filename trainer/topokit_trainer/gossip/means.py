"""The mean of all nodes in compressed messages with error feedback: by an exact schedule, or by an all-reduce.

C is the compressor, e_i the error that node i keeps from one mean to the next, and x_i = g_i + e_i at the start. The
sum of all x_i + e_i stays the same, so that what is left out arrives with a later mean.

`ExactMeans` takes one period of a schedule:

    e_i = 0;  in each round:  e_i += x_i - C(x_i),  x_i = sum_j w_ij C(x_j)

A node mixes its own value in compressed form too, and all nodes compress with the same random draws. Nodes that have
averaged the same values therefore stay equal. Schedules that merge such groups end with the same numbers on all nodes,
however coarse C is. They have to: an isotropic step amplifies a difference in the last bit, and no weights are mixed.

`CompressedAllReduce` takes a reduce-scatter and an all-gather, as DeepSpeed's 1-bit Adam does:

    e_i = x_i - C(x_i);  m = the mean of all C(x_i);  all take C(m)

Node j owns shard j of the model. It does not compress its own part of it, and keeps n (m - C(m)) as its error there.
A node sends 2 (n - 1)/n compressed models, and needs a link to every other node. rand-k gathers the places that it has
reduced: with other places, values would take twice as many means to arrive.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from fractions import Fraction
from math import lcm
from typing import Self

import numpy as np
import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.matrix import MixingMatrix
from topokit.schedule import Schedule
from topokit_trainer.gossip.compression import Codec, make_compressor
from topokit_trainer.gossip.compression.codec import Key, Piece, whole_rows
from topokit_trainer.gossip.consensus import blocks
from topokit_trainer.gossip.engine import Changes, RoundEngine
from topokit_trainer.gossip.exchange import with_received
from topokit_trainer.gossip.layout import Layout
from topokit_trainer.gossip.rounds import Plans, Route
from topokit_trainer.specs import parse_compressor


def _merges_groups(schedule: Schedule, order: Sequence[int]) -> bool:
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
        if _merges_groups(schedule, order):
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


class CompressedAllReduce:
    """Takes means over all nodes without a schedule."""

    compressed = True

    def __init__(self, engine: RoundEngine, compressor: str) -> None:
        self.engine, self._make = engine, make_compressor(compressor, "compressor")
        self._gather_draw = 0 if parse_compressor(compressor)[0].name == "rand-k" else 1

    def start(self, number: int, values: list[Tensor], errors: list[Tensor], layout: Layout) -> Changes:
        """Begin to replace values by their mean; the errors change too."""
        return RoundsUnderWay(self._phases(number, values, errors), 2, values)

    def _phases(self, number: int, values: list[Tensor], errors: list[Tensor]) -> Iterator[None]:
        """Reduce and gather, and pause whenever messages are under way."""
        n, rows, world = self.engine.living, len(values[0]), self.engine.world
        own = torch.arange(rows) * (n + 1) + world.rank * rows  # row i n + j is shard j of local node i
        left = [_in_shards(x + error, n) for x, error in zip(values, errors, strict=True)]
        codec = Codec(whole_rows(left), self._make, seed=0)
        parts = [slice(first, first + rows) for first in range(0, n * rows, rows)]  # compressors need scratch memory

        def decoded(packed: Tensor, key: Key) -> list[Tensor]:
            found = [x.new_zeros((len(packed), x.shape[1])) for x in left]
            for part in parts[: len(packed) // rows]:
                codec.add_([x[part] for x in found], None, packed[part], [key] * rows)
            return found

        packed = torch.cat([codec.encode([x[part] for x in left], [(number, 0)] * rows) for part in parts])
        left = [x.sub_(sent) for x, sent in zip(left, decoded(packed, (number, 0)), strict=True)]
        arrived = yield from self._all_to_all(packed.view(rows, world.size, -1).transpose(0, 1).flatten(1))
        sums = [x.unflatten(0, (n, rows)).sum(0) for x in decoded(arrived.view(n * rows, -1), (number, 0))]
        means = [(total + e[own]) / n for total, e in zip(sums, left, strict=True)]

        packed = codec.encode(means, [(number, self._gather_draw)] * rows)
        arrived = yield from self._all_to_all(packed.view(1, -1).expand(world.size, -1))
        results = decoded(arrived.view(n, -1), (number, self._gather_draw))
        for x, error, e, mean, result in zip(values, errors, left, means, results, strict=True):
            e[own] = n * (mean - result[own % n])
            error.copy_(e.unflatten(0, (rows, n)).flatten(1)[:, : x.shape[1]])
            x.copy_(result.flatten()[: x.shape[1]])
        self.engine.count_messages(2 * n * (n - 1), [packed])

    def _all_to_all(self, blocks: Tensor) -> Generator[None, None, Tensor]:
        """Send row p to rank p, and return the rows of all ranks for this one."""
        rank = self.engine.world.rank
        peers = [peer for peer in range(len(blocks)) if peer != rank]
        route = Route({peer: np.array([peer]) for peer in peers}, {peer: np.array([rank]) for peer in peers})
        messages = self.engine.exchange.start([(route, [blocks])])
        yield
        (others,) = messages.wait()
        return blocks if others is None else torch.cat([others[:rank], blocks[rank : rank + 1], others[rank:]])


def _in_shards(x: Tensor, count: int) -> Tensor:
    """Cut each row into so many; zeros fill the last."""
    padded = torch.nn.functional.pad(x, (0, -x.shape[1] % count))
    return padded.reshape(len(x) * count, padded.shape[1] // count)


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
        self.advance(1.0)
        return self
