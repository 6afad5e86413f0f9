"""The mean of a block of gradients along trees, in 4 bits, with one call of the codec for each level of all trees.

As in `trees`, each tree sums a share of the values. A rank adds its children's messages to its own values, and encodes
the sum. The root's message is passed down unchanged, so all ranks decode the same bytes. Every value is thus encoded
once and decoded once on each rank. All messages of a block lie in one buffer, at positions that are planned once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, product
from types import ModuleType
from typing import NamedTuple

import torch
from torch import Tensor

from topokit.kinds.trees import Tree
from topokit.matrix import IntArray
from topokit.network.tree_cost import piece_count
from topokit_trainer.common.averaging.tree_routes import TreeRoute, is_all_to_all
from topokit_trainer.common.compression.four_bits.layout import Batch, Run, message_bytes, split_tiles
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.distributed import RankTransport
from topokit_trainer.common.transport.interface import Receive

PIECES = 8  # the most pieces of a block; each one adds a stage, and lets more levels of a tree work at the same time


@dataclass
class _Message:
    """The encoded tiles of one share. `children` are the messages that this rank adds before it encodes them."""

    tiles: IntArray
    size: int
    children: Sequence[_Message] = ()
    position: int = 0

    @property
    def span(self) -> slice:
        return slice(self.position, self.position + self.size)


@dataclass
class _Level:
    """The messages that a rank encodes, sends to each peer and receives from each peer in one stage."""

    encoded: list[_Message] = field(default_factory=list)
    sent: dict[int, list[_Message]] = field(default_factory=lambda: defaultdict(list))
    received: dict[int, list[_Message]] = field(default_factory=lambda: defaultdict(list))


class _Stage(NamedTuple):
    """A `_Level` with its places in the buffer, and with one transfer for each peer and direction."""

    batch: Batch | None
    outgoing: list[slice]
    sends: dict[int, int]  # the bytes for each peer
    receives: list[Receive]
    incoming: slice


class FourBitMean:
    """Averages the tiles of one block along trees, and updates their float32 `errors`. `routes` are this rank's."""

    def __init__(
        self,
        tiles: IntArray,
        errors: Tensor,
        trees: Sequence[Tree],
        routes: Sequence[TreeRoute],
        world: World,
        kernels: ModuleType,
    ) -> None:
        self._errors = errors
        self._world = world
        self._kernels = kernels
        size = int(message_bytes(tiles).sum())
        depth = max(tree.depth for tree in trees)
        pieces = 1 if is_all_to_all(trees) else min(PIECES, piece_count(size, len(trees), depth))
        ends = [int(end * size / pieces) for end in accumulate([tree.share for tree in trees] * pieces)]
        levels: dict[int, _Level] = defaultdict(_Level)
        sums = [
            _plan_share(levels, share, route, first=piece)
            for (piece, route), share in zip(product(range(pieces), routes), split_tiles(tiles, ends[:-1]), strict=True)
            if len(share)
        ]
        self._size = 0
        self._stages = [self._place(levels[stage]) for stage in sorted(levels)]
        self._sums = Batch([Run(message.tiles, message.position) for message in sums], world.device)

    def _place(self, level: _Level) -> _Stage:
        self._reserve(level.encoded)
        runs = [Run(own.tiles, own.position, [child.position for child in own.children]) for own in level.encoded]
        return _Stage(
            batch=Batch(runs, self._world.device) if runs else None,
            outgoing=[message.span for messages in level.sent.values() for message in messages],
            sends=_bytes_by_peer(level.sent),
            receives=list(_bytes_by_peer(level.received).items()),
            incoming=self._reserve([message for messages in level.received.values() for message in messages]),
        )

    def _reserve(self, messages: Sequence[_Message]) -> slice:
        start = self._size
        for message in messages:
            message.position = self._size
            self._size += message.size
        return slice(start, self._size)

    def average_(self, gradients: Tensor, turn: int, transport: RankTransport) -> None:
        """Replace a vector of gradients by its mean over the ranks. Nothing is random, so `turn` is not needed."""
        transport.announce([stage.receives for stage in self._stages])
        values = gradients.float() if gradients.is_cpu else gradients  # numba has no half precision
        messages = values.new_empty(self._size, dtype=torch.uint8)
        for stage in self._stages:
            if stage.batch:
                self._kernels.encode(values, self._errors, messages, stage.batch)
            parts = [messages[span] for span in stage.outgoing]
            if len(parts) > len(stage.sends):
                parts = list(torch.cat(parts).split_with_sizes(list(stage.sends.values())))
            wait = transport.start(list(zip(stage.sends, parts, strict=True)), stage.receives)
            if arrived := wait():
                torch.cat(arrived, out=messages[stage.incoming])
        self._kernels.decode(values, messages, self._sums, 1 / self._world.size)
        if values is not gradients:
            gradients.copy_(values)


def _plan_share(levels: dict[int, _Level], tiles: IntArray, route: TreeRoute, first: int) -> _Message:
    """Add the messages of one share to the stages from `first` on. Return the message with the sum over all ranks."""
    size = int(message_bytes(tiles).sum())
    children: list[_Message] = []
    own = _Message(tiles, size, children)
    for stage, ascent in enumerate(route.ascents, first):
        for child in ascent.receives:
            children.append(_Message(tiles, size))
            levels[stage].received[child].append(children[-1])
        for parent in ascent.sends:
            levels[stage].encoded.append(own)
            levels[stage].sent[parent].append(own)
    descent = first + len(route.ascents)
    if route.root is None:
        total = _Message(tiles, size)
        levels[descent + route.arrival].received[route.source].append(total)
    else:
        total = own
        levels[descent].encoded.append(own)
    for stage, targets in enumerate(route.forwards, descent):
        for child in targets:
            levels[stage].sent[child].append(total)
    return total


def _bytes_by_peer(messages: dict[int, list[_Message]]) -> dict[int, int]:
    return {peer: sum(message.size for message in bundle) for peer, bundle in messages.items()}
