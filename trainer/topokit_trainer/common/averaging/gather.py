"""Sparse outer steps: every node gets the sparse message of every other node, and averages each entry over its senders.

g_i is the value of node i, e_i its error buffer, beta the decay, and C selects and quantizes (`SparseCodec`):

    e_i = beta e_i + g_i,  s_i = C(e_i),  e_i = e_i - s_i

Entry j of the result is sum_i s_ij / c_j, where c_j is the number of nodes that sent entry j. If no node sent the
entry, it is 0. Messages are forwarded unchanged, along the routes of `topokit.trees.gather`. All nodes add the messages
in the same order, and so get bit-identical results. If any part of a node's message for a block of the model is lost,
that block is averaged without the node.

SparseLoCo: arXiv:2508.15706. The authors' code also divides by c_j.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from topokit.kinds.trees import Tree
from topokit.trees.gather import BroadcastRoutes, gather_routes
from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock, Membership, Results
from topokit_trainer.common.batches import copies_on_cpu, to_device
from topokit_trainer.common.compression.sparse_codec import SparseCodec
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.specs import parse_sparsity
from topokit_trainer.common.transport import Receive, Send, Transport


class GatherTransfer(NamedTuple):
    """One part (`share`) of the message of node `origin`, which this rank sends to or receives from rank `peer`."""

    peer: int
    origin: int
    share: int


@dataclass
class GatherStage:
    """The transfers that this rank sends and receives concurrently in one stage of the gather."""

    sends: list[GatherTransfer] = field(default_factory=list)
    receives: list[GatherTransfer] = field(default_factory=list)


class SparseGather(Averaging):
    """All-gathers sparse messages, and averages each entry over the nodes that sent that entry.

    Parameters
    ----------
    trees : sequence of Tree or None
        The trees along which messages are forwarded. With None, messages follow shortest paths.
    linked : callable, optional
        Returns whether two nodes can connect. By default, all pairs can.

    Attributes
    ----------
    results : dict or None
        Set this to a dict to record the messages of all nodes, for `RecordedGather`.
    """

    exact = True
    feedback = True
    unit = "tensors"

    def __init__(
        self,
        members: Membership,
        trees: Sequence[Tree] | None,
        compressor: str | None,
        linked: Callable[[int, int], bool] | None = None,
    ) -> None:
        super().__init__(members)
        world = members.world
        self.results: Results | None = None
        self._sparsity = parse_sparsity(compressor)
        self._local_nodes = world.local_nodes(members.living)
        floods = []
        if world.size > 1:
            floods = _gather_routes_along_links(members.living, trees, linked)
        self._share_bounds = list(accumulate((flood.share for flood in floods), initial=Fraction(0)))
        self._stages = plan_gather_stages(floods, world)
        self.stages = len(self._stages)
        if world.routes is not None:
            # Connect now. Otherwise a receive that is posted early would block until its connection is open, and delay
            # the sends that come before it.
            for peer in sorted({transfer.peer for stage in self._stages for transfer in stage.sends + stage.receives}):
                world.connect(peer)

    def receives(self, block: ExchangeBlock, piece: int) -> list[list[Receive]]:
        """Return, for each stage, the sender's rank and the size in bytes of every message that this rank receives."""
        sizes = [cut.stop - cut.start for cut in self._share_byte_ranges(self._make_codec(block).size)]
        receives = []
        for stage in self._stages:
            receives.append(
                [(transfer.peer, sizes[transfer.share]) for transfer in stage.receives if sizes[transfer.share]]
            )
        return receives

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Add the values to the error buffers, compress those buffers, all-gather the messages, and average them."""
        codec = self._make_codec(block)
        nodes = self.members.living
        for x, error in zip(block.values, block.errors, strict=True):
            # Replace NaN and Inf by zero, or they would stay in the error buffer forever.
            error.mul_(self._sparsity.decay).add_(x).nan_to_num_(0.0, 0.0, 0.0)
        table = torch.empty((nodes, codec.size), dtype=torch.uint8, device="cpu")
        table[self._local_nodes.start : self._local_nodes.stop] = codec.encode(block.errors)
        self.members.count_bytes(nodes * (nodes - 1) * codec.size)
        lost = yield from self._all_gather_messages(transport, table)
        messages = [None if node in lost else message for node, message in enumerate(table)]
        if self.results is not None:
            self.results[block.number, piece] = messages
        self._average_messages(block, codec, messages)

    def _make_codec(self, block: ExchangeBlock) -> SparseCodec:
        pieces = block.shape.layout.pieces(block.dtypes)
        return SparseCodec(pieces, self._sparsity.density, self._sparsity.bits)

    def _share_byte_ranges(self, size: int) -> list[slice]:
        """Split a message of `size` bytes into byte ranges, one for each share that is routed separately."""
        return [slice(int(first * size), int(last * size)) for first, last in pairwise(self._share_bounds)]

    def _all_gather_messages(self, transport: Transport, table: Tensor) -> Generator[None, None, set[int]]:
        """Receive the remote nodes' messages into `table`; return the nodes whose messages are incomplete."""
        byte_ranges = self._share_byte_ranges(table.shape[1])
        lost: set[tuple[int, int]] = set()

        def with_table_views(transfers: list[GatherTransfer]) -> list[tuple[GatherTransfer, Tensor]]:
            views = [(transfer, table[transfer.origin, byte_ranges[transfer.share]]) for transfer in transfers]
            return [(transfer, part) for transfer, part in views if len(part)]

        for stage in self._stages:
            sends: list[Send] = []
            for transfer, part in with_table_views(stage.sends):
                if (transfer.origin, transfer.share) in lost:
                    sends.append((transfer.peer, None))
                else:
                    sends.append((transfer.peer, to_device(part, self.members.world.device)))
            expected = with_table_views(stage.receives)
            wait = transport.start(sends, [(transfer.peer, len(part)) for transfer, part in expected])
            yield
            arrived = list(zip(expected, wait(), strict=True))
            lost.update((transfer.origin, transfer.share) for (transfer, _), data in arrived if data is None)
            delivered = [(part, data) for (_, part), data in arrived if data is not None]
            for (part, _), data in zip(delivered, copies_on_cpu([data for _, data in delivered]), strict=True):
                part.copy_(data)
        return {origin for origin, _ in lost}

    def _average_messages(self, block: ExchangeBlock, codec: SparseCodec, messages: Sequence[Tensor | None]) -> None:
        """Replace each local node's values by the mean, and subtract the entries it sent from its error buffer."""
        totals = [x[0].zero_() for x in block.values]
        divisors = [torch.zeros_like(total) for total in totals]
        for node, (message, weight) in enumerate(zip(messages, self.weights, strict=True)):
            if message is None:
                continue
            for entries in codec.decode(message):
                total = totals[entries.stack]
                columns = to_device(entries.columns, total.device)
                values = to_device(entries.values, total.device)
                total.index_add_(0, columns, values * weight)
                divisors[entries.stack].index_add_(0, columns, torch.full_like(values, weight))
                if node in self._local_nodes:
                    block.errors[entries.stack][node - self._local_nodes.start].index_add_(0, columns, -values)
        for x, total, divisor in zip(block.values, totals, divisors, strict=True):
            total.div_(divisor.clamp_(min=min(self.weights)))  # entries that no node has sent stay 0
            x[1:] = total


class RecordedGather(SparseGather):
    """Replays a sparse gather from the messages recorded in `results`, without communicating.

    A site uses this class to catch up with an elastic run.
    """

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Average the recorded messages. The caller resets the error buffer afterwards."""
        assert self.results is not None
        messages = [None if message is None else message.cpu() for message in self.results[block.number, piece]]
        self._average_messages(block, self._make_codec(block), messages)
        for _ in range(self.stages):
            yield


def _gather_routes_along_links(
    nodes: int, trees: Sequence[Tree] | None, linked: Callable[[int, int], bool] | None
) -> list[BroadcastRoutes]:
    if linked is None:
        return gather_routes(nodes, trees)
    pairs = np.array([[one != other and linked(one, other) for other in range(nodes)] for one in range(nodes)])
    return gather_routes(nodes, trees, pairs)


def plan_gather_stages(floods: Sequence[BroadcastRoutes], world: World) -> list[GatherStage]:
    """Return the transfers of this rank in each stage of the gather.

    Each message is delivered to each rank once, through the rank's node that is nearest to the message's origin. All
    ranks have the same number of stages, and list the transfers between two ranks in the same order.
    """
    stages: list[GatherStage] = []
    for share, flood in enumerate(floods):
        split = world.split(len(flood.hops))
        nearest = split.nearest_nodes(flood.hops)
        hops = np.take_along_axis(flood.hops, nearest, axis=1)  # nearest and hops have shape (origins, ranks)
        senders = np.take_along_axis(flood.senders, nearest, axis=1)
        is_sent = hops > 0  # a message has no sender on the rank of its origin
        sources = np.full_like(senders, -1)
        sources[is_sent] = split.rank_of[senders[is_sent]]
        stages += [GatherStage() for _ in range(len(stages), int(hops.max()))]
        for origin, rank in np.argwhere(sources == world.rank).tolist():
            stages[hops[origin, rank] - 1].sends.append(GatherTransfer(rank, origin, share))
        for origin in np.flatnonzero(hops[:, world.rank]).tolist():
            source = int(sources[origin, world.rank])
            stages[hops[origin, world.rank] - 1].receives.append(GatherTransfer(source, origin, share))
    return stages
