"""The mean of a block along trees in ``int:4``, with one call of the codec for each level of all trees.

As in `trees`, each tree sums a share of the values. A node adds its children's messages to its own values, and encodes
the sum. The root's message is passed down unchanged, so all ranks decode the same bytes. Every value is thus encoded
once on each node, and decoded once on each rank. All messages lie in one buffer, at positions that are planned once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple, TypeAlias

import numpy as np
import torch
from torch import Tensor

from topokit.kinds.trees import Tree
from topokit.matrix import IntArray
from topokit_trainer.common.averaging.tree_routes import StageGenerator, TreeRoute, row_numbers
from topokit_trainer.common.compression.four_bits import kernels_for
from topokit_trainer.common.compression.four_bits.tile_layout import (
    TileBatch,
    TileRun,
    message_bytes,
    shift_tiles,
    split_tiles,
)
from topokit_trainer.common.transport import Receive, Send

PeerAndBundle: TypeAlias = tuple[int, int]  # a peer and a bundle


class TileShare(NamedTuple):
    """The tiles that are summed along one tree, from the stage `first` on.

    The messages for one peer travel together if their shares have the same `bundle`. They are also lost together.
    """

    route: TreeRoute
    tiles: IntArray
    first: int = 0
    bundle: int = 0


def divide_tiles(tiles: IntArray, trees: Sequence[Tree], pieces: int) -> list[list[IntArray]]:
    """Return the tiles of each piece and tree, whose bytes are in proportion to the trees' shares."""
    size = int(message_bytes(tiles).sum())
    ends = [int(end * size / pieces) for end in accumulate([tree.share for tree in trees] * pieces)]
    parts = split_tiles(tiles, ends[:-1])
    return [parts[first : first + len(trees)] for first in range(0, len(parts), len(trees))]


@dataclass(eq=False)
class _EncodedShare:
    """The encoded tiles of one share. The local node `row` adds the messages `children` before it encodes them."""

    tiles: IntArray
    size: int
    row: int = 0
    children: Sequence[_EncodedShare] = ()
    position: int = 0

    @property
    def buffer_range(self) -> slice:
        return slice(self.position, self.position + self.size)


@dataclass
class _StageMessages:
    """The messages that a rank encodes, sends and receives in one stage."""

    encoded: list[_EncodedShare] = field(default_factory=list)
    sent: dict[PeerAndBundle, list[_EncodedShare]] = field(default_factory=lambda: defaultdict(list))
    received: dict[PeerAndBundle, list[_EncodedShare]] = field(default_factory=lambda: defaultdict(list))
    batch: TileBatch | None = None  # of `encoded`
    incoming: slice = field(default_factory=lambda: slice(0))  # the place of `received` in the buffer


class FourBitPlan:
    """What one rank encodes, sends and receives for some shares, of which at least one has tiles.

    Attributes
    ----------
    columns : slice
        The range of values in which the tiles lie.
    sums : list
        For each share, the message with the sum over all nodes.
    receives : list
        For each stage, the sender's rank and the size of each transfer.
    """

    def __init__(self, shares: Sequence[TileShare], device: torch.device) -> None:
        shares = [share for share in shares if len(share.tiles)]
        starts, strides, heights, widths = np.vstack([share.tiles for share in shares]).T
        self.columns = slice(int(starts.min()), int((starts + (heights - 1) * strides + widths).max()))
        # A root encodes in the first stage of the broadcast. A single node needs that stage too.
        count = max(share.first + max(2 * len(share.route.ascents), 1) for share in shares)
        self.stages = [_StageMessages() for _ in range(count)]
        self.sums = [self._plan_broadcast(share, self._plan_reduction(share)) for share in shares]
        self.buffer_bytes = 0
        for stage in self.stages:
            self._reserve_buffer_space(stage.encoded)
            stage.incoming = self._reserve_buffer_space(
                [message for bundle in stage.received.values() for message in bundle]
            )
            if stage.encoded:
                stage.batch = TileBatch([self._encoding_run_of(message) for message in stage.encoded], device)
        self.receives = [_peers_and_sizes(stage.received) for stage in self.stages]
        sum_runs = [TileRun(shift_tiles(total.tiles, -self.columns.start), total.position) for total in self.sums]
        self.decode_batch = TileBatch(sum_runs, device)

    def _plan_reduction(self, share: TileShare) -> _EncodedShare:
        """Add the messages towards the root to the stages. Return the message with the sum over all nodes."""
        size = int(message_bytes(share.tiles).sum())
        children: dict[int, list[_EncodedShare]] = defaultdict(list)
        for stage, ascent in zip(self.stages[share.first :], share.route.ascents, strict=False):
            own = [_EncodedShare(share.tiles, size, row, children[row]) for row in row_numbers(ascent.rows)]
            stage.encoded += own
            for sender, parent in zip(row_numbers(ascent.inside), ascent.parents, strict=True):
                children[parent].append(own[sender])
            for peer, senders in ascent.sends.items():
                stage.sent[peer, share.bundle] += [own[sender] for sender in row_numbers(senders)]
            for peer, parents in ascent.receives.items():
                for parent in parents:
                    message = _EncodedShare(share.tiles, size)
                    children[parent].append(message)
                    stage.received[peer, share.bundle].append(message)
        root = share.route.root
        if root is None:
            return _EncodedShare(share.tiles, size)
        return _EncodedShare(share.tiles, size, root, children[root])

    def _plan_broadcast(self, share: TileShare, total: _EncodedShare) -> _EncodedShare:
        """Add the messages that pass `total` from the root to all ranks to the stages, and return `total`."""
        route = share.route
        stages = self.stages[share.first + len(route.ascents) :]
        if route.root is None:
            stages[route.arrival].received[route.source, share.bundle].append(total)
        else:
            stages[0].encoded.append(total)
        for stage, targets in zip(stages, route.forwards, strict=False):
            for peer in targets:
                stage.sent[peer, share.bundle].append(total)
        return total

    def _reserve_buffer_space(self, messages: Sequence[_EncodedShare]) -> slice:
        """Give the messages consecutive positions at the end of the buffer, and return the range that they fill."""
        start = self.buffer_bytes
        for message in messages:
            message.position = self.buffer_bytes
            self.buffer_bytes += message.size
        return slice(start, self.buffer_bytes)

    def _encoding_run_of(self, message: _EncodedShare) -> TileRun:
        offset = message.row * (self.columns.stop - self.columns.start) - self.columns.start
        return TileRun(
            shift_tiles(message.tiles, offset), message.position, [child.position for child in message.children]
        )


class FourBitMean:
    """One run of a plan, which averages `values` and updates `errors`. Both have a row for each local node.

    Attributes
    ----------
    size : int
        The bytes of one node's compressed values.
    """

    def __init__(self, plan: FourBitPlan, values: Tensor, errors: Tensor | None, nodes: int) -> None:
        self.size = sum(message.size for message in plan.sums)
        self._plan = plan
        self._values = values[:, plan.columns]
        if errors is None:
            self._errors = torch.zeros_like(self._values)
        else:
            self._errors = errors[:, plan.columns]
        self._nodes = nodes
        self._dtype = torch.float32 if values.is_cpu else values.dtype  # the CPU's kernels have only this one
        self._kernels = kernels_for(values.device, self._dtype)
        self._buffer = values.new_empty(plan.buffer_bytes, dtype=torch.uint8)
        self._lost: set[_EncodedShare] = set()

    def stages(self) -> StageGenerator:
        """Yield the sends and receives of each stage, and be sent the received data."""
        for stage, receives in zip(self._plan.stages, self._plan.receives, strict=True):
            if stage.batch:
                self._encode_batch(stage.batch)
            if self._nodes > 1:
                self._store_received(stage, (yield self._outgoing_messages(stage), receives))
        self._decode_mean()

    @property
    def message(self) -> Tensor:
        """The compressed sums that the roots have broadcast."""
        return torch.cat([self._buffer[message.buffer_range] for message in self._plan.sums])

    def take_mean(self, message: Tensor | None) -> None:
        """Replace the values by the mean that another rank's `message` holds."""
        assert message is not None
        sums = self._plan.sums
        for total, data in zip(sums, message.split_with_sizes([total.size for total in sums]), strict=True):
            self._buffer[total.buffer_range] = data
        self._decode_mean()

    def _encode_batch(self, batch: TileBatch) -> None:
        with _as_writable_vector(self._errors, torch.float32) as errors:
            self._kernels.encode(self._values.to(self._dtype).contiguous().view(-1), errors, self._buffer, batch)

    def _decode_mean(self) -> None:
        # Copying one row to the others would overwrite the tiles of other pieces that lie in these columns.
        for row in self._values:
            with _as_writable_vector(row, self._dtype) as values:
                self._kernels.decode(values, self._buffer, self._plan.decode_batch, 1 / self._nodes)

    def _outgoing_messages(self, stage: _StageMessages) -> list[Send]:
        parts = [self._buffer[message.buffer_range] for bundle in stage.sent.values() for message in bundle]
        if len(parts) > len(stage.sent):
            parts = list(torch.cat(parts).split_with_sizes([size for _, size in _peers_and_sizes(stage.sent)]))
        sends: list[Send] = []
        for ((peer, _), bundle), data in zip(stage.sent.items(), parts, strict=True):
            is_complete = self._lost.isdisjoint(bundle)
            sends.append((peer, data if is_complete else None))
        return sends

    def _store_received(self, stage: _StageMessages, arrived: Sequence[Tensor | None]) -> None:
        """Put received messages into the buffer. Lost ones become bytes of zero, which encode values of zero."""
        parts = []
        for bundle, data in zip(stage.received.values(), arrived, strict=True):
            if data is None:
                self._lost.update(bundle)
                parts.append(self._buffer.new_zeros(sum(message.size for message in bundle)))
            else:
                parts.append(data)
        if parts:
            torch.cat(parts, out=self._buffer[stage.incoming])


@contextmanager
def _as_writable_vector(x: Tensor, dtype: torch.dtype) -> Iterator[Tensor]:
    """Yield a tensor as a contiguous vector of a dtype. If that needs a copy, write it back afterwards."""
    dense = x.to(dtype).contiguous()
    yield dense.view(-1)
    if dense is not x:
        x.copy_(dense)


def _peers_and_sizes(bundles: dict[PeerAndBundle, list[_EncodedShare]]) -> list[Receive]:
    return [(peer, sum(message.size for message in bundle)) for (peer, _), bundle in bundles.items()]
