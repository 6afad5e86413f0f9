"""Public estimates: approximations of a node's weights, of which the node and its receivers hold identical copies.

A node sends the compressed difference between its values and its public estimate. The sender and the receivers add the
decoded message to the estimate. The part that compression drops remains in the difference, and is sent in later rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from itertools import repeat
from typing import TypeAlias

import numpy as np
import torch
from torch import Tensor

from topokit.errors import InputError
from topokit.network.quantities import format_size
from topokit.schedule import Schedule
from topokit.system.free_memory import free_memory
from topokit_trainer.common.averaging.channels import ChannelPlans, ChannelRound, links_any_pair
from topokit_trainer.common.averaging.engine import RoundEngine
from topokit_trainer.common.averaging.estimate_rows import EstimateRows
from topokit_trainer.common.batches import to_device
from topokit_trainer.common.compression.codec import Codec, SeedKey
from topokit_trainer.common.mixing.consensus import BLOCK_VALUES, cached_blocks, row_norms
from topokit_trainer.common.mixing.rounds import Route
from topokit_trainer.common.parameters.layout import Fragment
from topokit_trainer.common.ranks.world import World

StartSendingRows: TypeAlias = Callable[[Route, Sequence[Tensor]], Callable[[], list[Tensor | None]]]
MeasureSquaredNorms: TypeAlias = Callable[[Iterable[Tensor]], Tensor]  # the signature of `squared_norms`
BlockChanges: TypeAlias = Iterator[tuple[Tensor, Tensor]]  # views of the values, each with its change

GPU_BLOCKS = 4  # on a GPU, differences and changes are computed for a quarter of the model at a time


def squared_norms(stacks: Iterable[Tensor]) -> Tensor:
    """Return the squared norm of each row over all stacks, in float64."""
    return row_norms(stacks).double().square().sum(0)


def require_memory_for_estimates(schedule: Schedule, world: World, model: Sequence[Tensor]) -> None:
    """Raise `InputError` if the rounds can link any pair, and the estimates of all pairs do not fit into memory."""
    # A GPU reports that it is full, whereas the system would kill the process without a message.
    if not links_any_pair(schedule.rule) or not all(x.is_cpu for x in model):
        return
    nodes = schedule.nodes
    local = len(world.local_nodes(nodes))
    own = local * (nodes - 1)
    remote = local * (nodes - local)
    needed = (own + remote) * sum(x.nbytes for x in model)
    free = free_memory()
    if 0 < free < needed:
        raise InputError(
            f"in {schedule.name}, any two nodes can be neighbours, so compressed gossip keeps {own + remote:,} "
            f"estimates of the model in this process; they need {format_size(needed)}, but {format_size(free)} are "
            "free. Use fewer nodes, or a schedule that repeats, such as 'base-2'"
        )


class Replicas:
    """The public estimates of CHOCO-SGD that this rank holds, for its own nodes and for their neighbours.

    A node has one estimate per channel, that is, per group of neighbours that receive in the same rounds.

    Parameters
    ----------
    triggered : bool
        Whether a node may skip a message when its change is small. A one-byte flag then precedes each message.
    """

    def __init__(
        self, plans: ChannelPlans, codec: Codec, engine: RoundEngine, start: Sequence[Tensor], triggered: bool
    ) -> None:
        self.plans = plans
        self.codec = codec
        self.engine = engine
        self.triggered = triggered
        self.counts_messages = True
        self._own = EstimateRows(start, plans.rows, is_lazy=plans.links_any_pair)
        self.own_bytes = plans.rows * sum(row.nbytes for row in start)
        self._remote = EstimateRows(start, len(plans.arriving), is_lazy=plans.links_any_pair)

    @property
    def own(self) -> list[Tensor]:
        """All estimates of the local nodes, with rows ordered as described for `ChannelPlans.rows`."""
        return self._own.stacks()

    @property
    def remote(self) -> list[Tensor]:
        """All estimates of senders on other ranks, with rows in the order of `ChannelPlans.arriving`."""
        return self._remote.stacks()

    def fetch_remote_estimates(self) -> None:
        """Receive the uncompressed estimates of the senders on other ranks, and overwrite `remote` with them."""
        received = self.engine.exchange.start([(self.plans.route_of_all_channels, self.own)]).wait()
        for remote, rows in zip(self.remote, received, strict=True):
            if rows is not None:
                remote.copy_(rows)

    def view_of_block(self, block: Fragment, number: int) -> Replicas:
        """Return a `Replicas` for one block of the model. It shares this object's memory, and has its own codec."""
        part = copy(self)
        part._own = self._own.view_of_block(block)
        part._remote = self._remote.view_of_block(block)
        pieces = block.layout.pieces([x.dtype for x in self.own])
        part.codec = Codec(pieces, self.codec.make, self.codec.seed + number)
        part.counts_messages = number == 0  # all blocks of a model together count as one message
        return part

    def exchange(
        self,
        values: Sequence[Tensor],
        round_number: int,
        limit: float = 0.0,
        measure: MeasureSquaredNorms = squared_norms,
        totals: Sequence[Tensor] = (),
    ) -> BlockChanges:
        """Update the public estimates hat x, and return blocks of `values` with their sum_j w_ij (hat x_j - hat x_i).

        With `triggered`, a channel sends nothing unless the squared distance between its node's values and its estimate
        exceeds `limit`. `measure` computes those squared distances from the differences. The changes are also added
        to the stacks `totals`, if there are any.
        """
        finish = self.start(values, round_number, self._start_sending_rows, limit, measure, totals)
        return finish()

    def _start_sending_rows(self, route: Route, tensors: Sequence[Tensor]) -> Callable[[], list[Tensor | None]]:
        return self.engine.exchange.start([(route, tensors)]).wait

    @torch.no_grad()
    def start(
        self,
        values: Sequence[Tensor],
        round_number: int,
        start_rows: StartSendingRows,
        limit: float = 0.0,
        measure: MeasureSquaredNorms = squared_norms,
        totals: Sequence[Tensor] = (),
    ) -> Callable[[], BlockChanges]:
        """Start an `exchange` without waiting, and return a function that completes it. `start_rows` sends the rows."""
        plan = self.plans(round_number)
        own = self._own.stacks_with(plan.rows)
        remote = self._remote.stacks_with(plan.remote_rows)
        senders = [_take_rows(x, plan.owners) for x in values]
        estimates = [_take_rows(x, plan.rows) for x in own]
        is_sent = np.ones(plan.rows.size, dtype=bool)
        if self.triggered:
            # A NaN also triggers a message. Skipping the message would hide that the run has diverged.
            is_sent = (~(measure(_differences(senders, estimates)) <= limit)).cpu().numpy()
            senders = [_take_rows(x, np.flatnonzero(is_sent)) for x in senders]
            estimates = [_take_rows(x, np.flatnonzero(is_sent)) for x in estimates]
        sent_rows = plan.rows[is_sent]
        nodes, channels = self.plans.node_and_channel_of(sent_rows)
        keys: list[SeedKey] = list(zip(nodes.tolist(), channels.tolist(), repeat(round_number)))
        packed = self.codec.encode(senders, keys, minus=estimates)
        del senders, estimates  # they may be copies
        route, remote_rows = self._route_of_sent_rows(plan, is_sent, packed.device)
        wait = start_rows(route, [packed])
        self._add_messages(own, sent_rows, packed, keys)
        self._count_traffic(plan, is_sent, round_number)

        def finish() -> BlockChanges:
            (received,) = wait()
            if received is not None:
                keys: list[SeedKey] = [(*self.plans.arriving[place], round_number) for place in remote_rows.tolist()]
                self._add_messages(remote, remote_rows, received, keys)
            return self._changes(plan, values, totals)

        return finish

    def _add_messages(self, stacks: list[Tensor], rows: np.ndarray, packed: Tensor, keys: list[SeedKey]) -> None:
        """Decode messages, and add them to some rows of the estimates."""
        if not keys or not stacks:
            return
        if not self.plans.links_any_pair:
            self.codec.add_(stacks, _indices_unless_all(rows, len(stacks[0]), packed), packed, keys)
            return
        # The codec may copy all rows that it gets, and only few of the pairs meet in a round.
        index = _index_tensor(rows, packed)
        selected = [stack.index_select(0, index) for stack in stacks]
        self.codec.add_(selected, None, packed, keys)
        for stack, updated in zip(stacks, selected, strict=True):
            stack[index] = updated

    def _changes(self, plan: ChannelRound, values: Sequence[Tensor], totals: Sequence[Tensor]) -> BlockChanges:
        groups = [values, self._own.stacks_with(plan.rows), self._remote.stacks_with(plan.remote_rows)]
        if totals:
            groups.append(totals)
        for stacks in zip(*groups, strict=True):
            for x, own, remote, *total in cached_blocks(*stacks, on_gpu=GPU_BLOCKS):
                change = _gossip_change(plan, own, remote, len(x))
                if total:
                    total[0].add_(change)
                yield x, change

    def _count_traffic(self, plan: ChannelRound, is_sent: np.ndarray, round_number: int) -> None:
        counts = self.engine.counts
        sizes = np.zeros(is_sent.size, dtype=np.int64)
        sizes[is_sent] = self.codec.counted_sizes
        if self.triggered:
            sizes += 1  # the flag
        counts.bytes += int(plan.fan_out @ sizes)
        counts.packed += int(sizes.sum())
        if self.engine.recorder is not None:  # nobody waits for the flag of a silent node
            number = None if self.triggered else round_number
            of_messages = np.repeat(sizes * is_sent, plan.fan_out)
            self.engine.recorder.add_own_messages(number, plan.senders, plan.receivers, of_messages)
        if self.counts_messages:
            counts.messages += int(plan.fan_out[is_sent].sum())
            counts.silent += int(plan.fan_out[~is_sent].sum())

    def _route_of_sent_rows(
        self, plan: ChannelRound, is_sent: np.ndarray, device: torch.device
    ) -> tuple[Route, np.ndarray]:
        """Return the route of the rows that are sent in this round, and the index in `remote` of each arriving row."""
        if not (self.triggered or plan.route.sends):  # there is nothing to renumber or leave out
            return plan.route, plan.remote_rows
        sent_rows = plan.rows[is_sent]
        index_in_message = np.full(self.plans.rows, -1)
        index_in_message[sent_rows] = np.arange(sent_rows.size)
        arrives = np.ones(plan.remote_rows.size, dtype=bool)
        if self.triggered:
            flags = torch.from_numpy((index_in_message >= 0).astype(np.uint8)).unsqueeze(1)
            (remote_flags,) = self._start_sending_rows(plan.route, [to_device(flags, device)])()
            if remote_flags is not None:
                arrives = remote_flags[:, 0].cpu().numpy().astype(bool)
        return plan.route.without_unsent_rows(index_in_message, arrives), plan.remote_rows[arrives]


def _take_rows(x: Tensor, rows: np.ndarray) -> Tensor:
    """Return ``x[rows]``, without a copy if the rows are consecutive."""
    numbers = rows.tolist()
    first = numbers[0] if numbers else 0
    if numbers != list(range(first, first + rows.size)):
        return x.index_select(0, _index_tensor(rows, x))
    return x if rows.size == x.shape[0] else x[first : first + rows.size]


def _differences(values: Sequence[Tensor], estimates: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yield the differences in blocks. These do not depend on the number of rows, so neither do their norms."""
    for x, estimate in zip(values, estimates, strict=True):
        width = BLOCK_VALUES if x.is_cpu else max(BLOCK_VALUES, x.shape[1] // GPU_BLOCKS + 1)
        yield from map(torch.sub, x.split(width, dim=1), estimate.split(width, dim=1))


def _gossip_change(plan: ChannelRound, own: Tensor, remote: Tensor, nodes: int) -> Tensor:
    """Return sum_j w_ij (hat x_j - hat x_i) for each local node, given the own and the remote public estimates."""
    others = _take_rows(remote, plan.remote_rows) if plan.remote_rows.size else None
    change = plan.operator.correction(_take_rows(own, plan.rows), others)
    if np.array_equal(plan.owners, np.arange(nodes)):  # each node sends on exactly one channel in this round
        return change
    return change.new_zeros((nodes, change.shape[1])).index_add_(0, _index_tensor(plan.owners, own), change)


def _indices_unless_all(chosen: np.ndarray, count: int, like: Tensor) -> Tensor | None:
    """Return the indices of the chosen rows, or None if all rows are chosen."""
    if chosen.size == count:
        return None
    return _index_tensor(chosen, like)


def _index_tensor(rows: np.ndarray, like: Tensor) -> Tensor:
    return to_device(torch.from_numpy(rows), like.device)
