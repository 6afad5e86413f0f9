"""The mean of all nodes by a reduce-scatter and an all-gather of compressed shards, with error feedback.

Node j owns shard j of the model. C is the compressor, e_i the error that node i keeps from one mean to the next:

    x_i = g_i + e_i,  e_i = x_i - C(x_i);  m = the mean of all C(x_i);  all take C(m)

The owner of a shard does not compress its own part of it, and keeps n (m - C(m)) as its error there. What is left out
therefore arrives with a later mean. A node sends 2 (n - 1)/n compressed models, and needs a link to every other node.
DeepSpeed's 1-bit Adam reduces in this way. rand-k gathers the places that it has reduced: others would take twice as
many means to arrive.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.gossip.compression import Codec, make_compressor
from topokit_trainer.gossip.compression.codec import Key, whole_rows
from topokit_trainer.gossip.engine import Changes, RoundEngine
from topokit_trainer.gossip.exact_mean import RoundsUnderWay
from topokit_trainer.gossip.layout import Layout
from topokit_trainer.gossip.rounds import Route
from topokit_trainer.specs import parse_compressor


class CompressedAllReduce:
    """Takes means over all nodes, as `ExactMeans` does, without a schedule."""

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
