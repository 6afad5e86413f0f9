"""The transport between the ranks of a process group."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor

from topokit_trainer.common.ranks.debug_tools import hidden_from_profiler, message_group
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.world import World, collective
from topokit_trainer.common.transport import Receive, Send

Messages: TypeAlias = Sequence[tuple[int, Tensor]]  # tensors to send or to receive into, each with its peer
MAX_BUNDLED_MESSAGE_BYTES = 1 << 16  # bytes; messages up to this size for the same rank are concatenated
MAX_EARLY_RECEIVE_BYTES = 1 << 24  # the number of bytes of announced receives to post in advance


class RankTransport:
    """A `Transport` between the ranks of a process group. A lost rank raises an error, so no message is ever None.

    Parameters
    ----------
    count : callable
        Called with the number of bytes whenever this rank sends.
    tag : int
        On gloo, the messages of transports with different tags are independent of each other. NCCL ignores tags.
    """

    def __init__(self, world: World, count: Callable[[int], None], tag: int = 0) -> None:
        self._tag = tag
        self._world = world
        self._count_bytes = count
        self._announced: Iterator[Sequence[Receive]] = iter(())
        self._posted: deque[tuple[ReceiveBuffers, PendingTransfers]] = deque()
        self._posted_bytes = 0

    def announce(self, receives: Iterable[Sequence[Receive]]) -> None:
        """Declare the receives of all upcoming calls of `start`, so that the receives can be posted early.

        The process group must carry no other messages with this tag until those calls are done.

        gloo sends a message only after the receiver has requested it. On a slow link, a late request queues behind the
        receiver's own outgoing data, so only one direction is busy at a time.
        """
        if self._world.backend == "gloo":  # NCCL needs the sends and receives of a stage in one batch
            self._announced = filter(None, receives)
            self._post_early_receives()

    def _post_early_receives(self) -> None:
        while self._posted_bytes < MAX_EARLY_RECEIVE_BYTES:
            receives = next(self._announced, None)
            if receives is None:
                return
            inboxes = ReceiveBuffers(self._world, receives)
            self._posted.append((inboxes, PendingTransfers(self._world, [], inboxes.tensors, self._tag)))
            self._posted_bytes += inboxes.size

    def start(self, sends: Sequence[Send], receives: Sequence[Receive]) -> Callable[[], list[Tensor]]:
        """Start the sends and receives. Return a function that waits for them, and returns the received bytes."""
        if not sends and not receives:  # in a tree, a rank is idle in many stages
            return lambda: []
        world = self._world
        outgoing = self._count_and_bundle(sends)
        if receives and self._posted:
            inboxes, receiving = self._posted.popleft()
            assert inboxes.receives == receives, "these receives differ from the announced receives"
            self._posted_bytes -= inboxes.size
            self._post_early_receives()
            sending = PendingTransfers(world, outgoing, [], self._tag)
        else:
            inboxes = ReceiveBuffers(world, receives)
            sending = receiving = PendingTransfers(world, outgoing, inboxes.tensors, self._tag)
        if world.shares_nccl:
            sending.wait()

        def wait() -> list[Tensor]:
            receiving.wait()
            sending.wait()
            return inboxes.messages()

        return wait

    def _count_and_bundle(self, sends: Sequence[Send]) -> list[tuple[int, Tensor]]:
        """Count the bytes of the messages, and concatenate the small messages for each rank."""
        messages = [(peer, as_bytes(tensor)) for peer, tensor in sends if tensor is not None]
        size = sum(data.nbytes for _, data in messages)
        self._count_bytes(size)
        self._world.traffic.bytes += size
        outgoing = []
        for peer, indices in _group_small_messages([(peer, data.nbytes) for peer, data in messages]):
            parts = [messages[k][1] for k in indices]
            if len(parts) == 1:
                outgoing.append((peer, parts[0]))
            else:
                outgoing.append((peer, torch.cat(parts)))
        return outgoing

    def start_sum(self, tensors: Sequence[Tensor]) -> Callable[[], list[Tensor]]:
        """Start an in-place all-reduce of each tensor. Return a function that waits, and returns the sums."""
        self._count_bytes(round(ring_all_reduce_bytes(self._world.size, sum(tensor.nbytes for tensor in tensors))))
        waits = [self._world.start_sum(tensor) for tensor in tensors]
        return lambda: [wait() for wait in waits]


class ReceiveBuffers:
    """The buffers for a list of receives. Small messages from the same rank share one buffer.

    Attributes
    ----------
    tensors : list of (int, Tensor)
        Each buffer, with the rank that sends into it.
    """

    def __init__(self, world: World, receives: Sequence[Receive]) -> None:
        self.receives = receives
        self.size = sum(size for _, size in receives)
        self._device = world.device
        self._bundles = _group_small_messages(receives)
        self.tensors: list[tuple[int, Tensor]] = []
        for peer, indices in self._bundles:
            bundle_bytes = sum(receives[k][1] for k in indices)
            self.tensors.append((peer, allocate_receive_buffer(world, (bundle_bytes,), torch.uint8)))

    def messages(self) -> list[Tensor]:
        """Return the received bytes of each receive, in order."""
        if len(self.tensors) == len(self.receives):  # no messages share a buffer
            return [inbox.to(self._device, non_blocking=True) for _, inbox in self.tensors]
        arrived: dict[int, Tensor] = {}
        for (_, group), (_, inbox) in zip(self._bundles, self.tensors, strict=True):
            parts = inbox.to(self._device, non_blocking=True).split_with_sizes([self.receives[k][1] for k in group])
            arrived.update(zip(group, map(_clone_if_unaligned, parts), strict=True))
        return [arrived[k] for k in range(len(self.receives))]


def _group_small_messages(messages: Sequence[Receive]) -> list[tuple[int, list[int]]]:
    """Group the small messages of each rank, since every message costs a handshake and a system call.

    Return pairs of a rank and the indices of the messages that are sent together.
    """
    bundles: list[tuple[int, list[int]]] = []
    small: dict[int, list[int]] = {}
    for index, (peer, size) in enumerate(messages):
        if size > MAX_BUNDLED_MESSAGE_BYTES:
            bundles.append((peer, [index]))
        elif peer in small:
            small[peer].append(index)
        else:
            small[peer] = [index]
            bundles.append((peer, small[peer]))
    return bundles


def _clone_if_unaligned(data: Tensor) -> Tensor:
    """Return `data`, or a copy of it if that is needed to align it for a view as any dtype."""
    if data.storage_offset() % torch.complex128.itemsize:
        return data.clone()
    return data


class Transfer(NamedTuple):
    """Bytes to send to a rank, or a buffer for the bytes to receive from it."""

    peer: int
    data: Tensor
    is_send: bool


class PendingTransfers:
    """Point-to-point operations of torch.distributed that are in progress."""

    def __init__(self, world: World, sends: Messages, inboxes: Messages, tag: int = 0) -> None:
        self._process_of = world.process_of
        self._transfers: list[Transfer] = []  # they keep their tensors alive until `wait`
        self._works: list[dist.Work] = []
        if not sends and not inboxes:
            return
        sends = stage_for_backend(world, sends)
        # Receives come first: gloo accepts a message at once if its receive is already posted.
        # Messages are bytes, because packed codes can look like NaN as floats, which TORCH_NCCL_NAN_CHECK refuses.
        transfers = [Transfer(peer, as_bytes(x), is_send=False) for peer, x in inboxes if x.numel()]
        transfers += [Transfer(peer, as_bytes(x.contiguous()), is_send=True) for peer, x in sends if x.numel()]
        if not transfers:
            return
        if world.backend == "nccl":  # in debug mode, older PyTorch runs a batch in order, so the lower rank sends first
            transfers.sort(key=lambda each: (each.peer, each.is_send == (each.peer < world.rank)))
        self._transfers = transfers
        for transfer in transfers:  # connect first, so that a blocked pair fails before any operation is posted
            world.connect(transfer.peer)
        post = _post_one_by_one if world.backend == "gloo" else _post_as_batch
        with collective("a round of gossip"), hidden_from_profiler(world.backend):
            self._works = post(world, transfers, tag)

    def wait(self) -> None:
        """Wait until everything is sent and received."""
        one_for_all = len(self._works) <= 1  # NCCL returns a single work object for the whole batch
        for number, work in enumerate(self._works):
            process = None
            if not one_for_all:
                process = self._process_of(self._transfers[number].peer)
            with collective("a round of gossip", process):
                work.wait()
        self._works = []
        self._transfers = []


def _post_one_by_one(world: World, transfers: Sequence[Transfer], tag: int) -> list[dist.Work]:
    """Call the process group directly. gloo has no batches, and their checks cost more than a small message does."""
    group = message_group(world.group)
    works = []
    for peer, data, is_send in transfers:
        post = group.send if is_send else group.recv
        works.append(post([data], world.process_of(peer), tag))
    return works


def _post_as_batch(world: World, transfers: Sequence[Transfer], tag: int) -> list[dist.Work]:
    group = message_group(world.group)
    operations = [
        dist.P2POp(dist.isend if is_send else dist.irecv, data, world.global_rank(peer), group, tag)
        for peer, data, is_send in transfers
    ]
    works: list[dist.Work] = dist.batch_isend_irecv(operations)
    return works


def ring_all_reduce_bytes(members: int, size: int) -> float:
    """Return the bytes that each of `members` participants sends in a ring all-reduce of `size` bytes."""
    return 2 * (members - 1) / members * size


def allocate_receive_buffer(
    world: World, shape: Sequence[int], dtype: torch.dtype, device: torch.device | None = None
) -> Tensor:
    """Allocate a tensor that the backend can receive into: in pinned CPU memory if messages pass through the CPU."""
    if world.stages_through_cpu:
        return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
    return torch.empty(shape, dtype=dtype, device=device or world.device)


def stage_for_backend(world: World, sends: Messages) -> Messages:
    """Return the messages in memory that the backend can send from."""
    if world.stages_through_cpu:
        sends = [(peer, _copy_to_pinned_memory(tensor)) for peer, tensor in sends]
        # Wait for the copies of the outgoing data, and for earlier copies out of the inboxes.
        torch.cuda.current_stream(world.device).synchronize()
    return sends


def _copy_to_pinned_memory(tensor: Tensor) -> Tensor:
    """Start an asynchronous copy of a GPU tensor to pinned CPU memory. Synchronize the stream before reading it."""
    pinned = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
    return pinned.copy_(tensor, non_blocking=True)
