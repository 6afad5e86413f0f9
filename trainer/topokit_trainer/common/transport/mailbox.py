"""Post the receives of plain gossip some rounds early, because gloo sends a message only after the receiver has asked.

A posted receive cannot be cancelled. If it is dropped and its message comes, the connection hangs. A longer message
aborts the process, and a shorter one is accepted silently. Three rules make early receives safe all the same:

- A message's tag follows from its size, so the k-th message of a size between two ranks meets the k-th receive of that
  size. A sender need not know how far ahead its peer has posted, and a wrong guess about later rounds only costs time.
- The operations belong to the process group, and not to a mixer or a round. No exception can therefore drop them.
- When all ranks begin anew, they compare their counts, and complete each send or receive that has no counterpart.

A rank posts early only while its rounds last few round trips. Where the bandwidth limits them, there is little to gain.
If the peers also change, early messages compete with those that are needed first, which can double a step's time.
"""

from __future__ import annotations

import os
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from time import monotonic, sleep
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor

from topokit.errors import TopokitError
from topokit.network.steps import EARLY_REQUEST_MAX_BYTES, EARLY_REQUEST_ROUNDS, EARLY_TRIPS, LONG_LINK
from topokit_trainer.common.ranks.debug_tools import hidden_from_profiler, message_group
from topokit_trainer.common.ranks.world import PeerLostError, World, collective
from topokit_trainer.common.transport import Receive
from topokit_trainer.common.transport.distributed import Messages, allocate_receive_buffer, stage_for_backend

FIRST_TAG = 1 << 30  # the first tag, far from those that a script would choose, and the number of tags
OPERATION_NAME = "a round of gossip"
INTERRUPTED_MESSAGE = "a round of gossip was interrupted; on all ranks, create a new mixer or call load_state_dict"
STALL_TIMEOUT_SECONDS = 5.0  # without progress of the last messages, after which a peer counts as lost
DELIVERY_POLL_SECONDS = 0.01


class Mailbox:
    """The messages of plain gossip in one process group. It must not refer to the group, with which it ends."""

    def __init__(self) -> None:
        self.sent: defaultdict[Receive, int] = defaultdict(int)  # the number of messages, by peer and size
        self._posted: defaultdict[Receive, int] = defaultdict(int)  # the same for receives
        self._pending_works: dict[dist.Work, int] = {}  # the operations that nobody has waited for, each with its peer
        self._early: defaultdict[Receive, deque[tuple[dist.Work, Tensor]]] = defaultdict(deque)
        self._early_bytes = 0
        self._round_trip = 0.0  # seconds, or 0 on short links, where more buffers cost more than the wait
        self._senders: set[int] = set()  # of the last round
        self._recent_rounds_were_short = deque([False], maxlen=EARLY_REQUEST_ROUNDS)  # for each of the latest rounds
        self._is_interrupted = False  # whether Ctrl-C may have left `_early` out of order
        self._mismatches = 0  # how often `complete_unmatched_messages` has ended a round that only some ranks had begun

    def start(
        self, world: World, sends: Messages, inboxes: Messages, upcoming: Iterable[Sequence[Receive]]
    ) -> Callable[[], list[Tensor | None]]:
        """Start a round, and post as many lists of `upcoming` receives as fit, each into one block of memory.

        Return a function that waits, and returns each inbox's bytes from an early receive, or None if it has them.
        """
        if self._is_interrupted:
            raise TopokitError(INTERRUPTED_MESSAGE)
        if sends or inboxes:
            sends = stage_for_backend(world, sends)
        sends = _with_process_ranks(world, sends)
        inboxes = _with_process_ranks(world, inboxes)
        upcoming = (_with_process_ranks(world, receives) for receives in upcoming)
        try:
            receives_in_progress = [self._take_or_post_receive(world, peer, inbox) for peer, inbox in inboxes]
            if all(self._recent_rounds_were_short):
                with suppress(PeerLostError):  # a peer may have finished its loop
                    self._post_early(world, upcoming)  # first, so that a peer has read the requests when it ends
            works = [work for work, _ in receives_in_progress] + [
                self._post_operation(world, "send", peer, x) for peer, x in sends
            ]
        except BaseException as error:
            self._is_interrupted = not isinstance(error, PeerLostError)
            raise
        senders = {peer for peer, _ in inboxes}
        trips_with_same_peers, trips_with_new_peers = EARLY_TRIPS
        max_trips = trips_with_same_peers if senders == self._senders else trips_with_new_peers
        self._senders = senders
        short_until = monotonic() + max_trips * self._round_trip
        mismatches = self._mismatches

        def wait() -> list[Tensor | None]:
            if self._mismatches != mismatches:
                raise TopokitError(INTERRUPTED_MESSAGE)
            try:
                self._wait(works)
            except KeyboardInterrupt:  # a loop that goes on would repeat the round, and send its messages twice
                self._is_interrupted = True
                raise
            self._recent_rounds_were_short.append(monotonic() < short_until)
            return [data for _, data in receives_in_progress]

        return wait

    def _take_or_post_receive(self, world: World, peer: int, inbox: Tensor) -> tuple[dist.Work, Tensor | None]:
        """Return the oldest early receive of this size with its buffer, or else post a receive into `inbox`."""
        if not self._early[peer, inbox.nbytes]:
            return self._post_operation(world, "recv", peer, inbox), None
        self._early_bytes -= inbox.nbytes
        return self._early[peer, inbox.nbytes].popleft()

    def _post_early(self, world: World, upcoming: Iterable[Sequence[Receive]]) -> None:
        needed: defaultdict[Receive, int] = defaultdict(int)
        for receives in upcoming:
            for receive in receives:
                needed[receive] += 1
            # A peer's first receive is never early: it may block until the peer connects, which it does in that round.
            missing = [one for one in receives if self._posted.get(one) and needed[one] > len(self._early[one])]
            if missing:
                sizes = [size for _, size in missing]
                if self._early_bytes + sum(sizes) > EARLY_REQUEST_MAX_BYTES:
                    return
                block = allocate_receive_buffer(world, (sum(sizes),), torch.uint8)
                for (peer, size), data in zip(missing, block.split_with_sizes(sizes), strict=True):
                    self._early[peer, size].append((self._post_operation(world, "recv", peer, data), data))
                    self._early_bytes += size

    def _post_operation(self, world: World, operation: str, peer: int, data: Tensor, size: int = 0) -> dist.Work:
        """Post a "send" or a "recv" that counts as a message of `size` bytes, by default those of `data`."""
        size = size or data.nbytes
        # Only sizes that are never early share tags.
        tag = FIRST_TAG + min(size, EARLY_REQUEST_MAX_BYTES + 1 + size % (FIRST_TAG // 2 - 1))
        world.connect(world.rank_of(peer))
        # The call is lazy, so that no KeyboardInterrupt can come between counting it, making it and keeping its result.
        posting = zip(map(getattr(message_group(world.group), operation), [[data]], [peer], [tag]), [peer], strict=True)
        counts = self.sent if operation == "send" else self._posted
        with collective(OPERATION_NAME, peer), hidden_from_profiler(world.backend):
            counts[peer, size] += 1
            self._pending_works.update(posting)
        return next(reversed(self._pending_works))

    def _wait(self, works: Iterable[dist.Work]) -> None:
        for work in filter(self._pending_works.__contains__, works):
            with collective(OPERATION_NAME, self._pending_works[work]):
                work.wait()
            del self._pending_works[work]

    def complete_unmatched_messages(self, world: World, value: Any) -> list[Any]:
        """Do the work of `reset_mailbox_and_gather`.

        A round that all ranks have begun, as another mixer may, keeps its messages.
        """
        everyone = world.gather((value, self.sent, self._posted, world.traffic.round_trip))
        long_trips = [seconds for *_, seconds in everyone if seconds >= 2 * LONG_LINK]
        self._round_trip = max(long_trips, default=0.0)
        self._is_interrupted = True
        for peer, (_, sent, posted, _) in enumerate(everyone):
            for size in {size for rank, size in sent | posted if rank == world.rank}:
                awaited = self._posted[peer, size] - len(self._early[peer, size])  # by rounds that have begun
                if sent[world.rank, size] != awaited:
                    self._mismatches += 1
                for _ in range(sent[world.rank, size] - self._posted[peer, size]):
                    self._post_operation(world, "recv", peer, allocate_receive_buffer(world, (size,), torch.uint8))
                for _ in range(posted[world.rank, size] - self.sent[peer, size]):
                    self._post_operation(world, "send", peer, torch.zeros(1, dtype=torch.uint8, device="cpu"), size)
        # Ctrl-C ends a wait only after its operation is complete, and gloo would never return from a second wait.
        self._wait([work for work in self._pending_works if not work.is_completed()])
        self._pending_works.clear()
        self._early.clear()
        self._early_bytes = 0
        self._is_interrupted = False
        return [value for value, *_ in everyone]


def _with_process_ranks(world: World, messages: Sequence[tuple[int, Any]]) -> list[tuple[int, Any]]:
    """Use the process group's numbers for the peers, because its mixers may order their nodes differently."""
    return [(world.process_of(peer), message) for peer, message in messages]


_mailboxes: WeakKeyDictionary[Any, Mailbox] = WeakKeyDictionary()


def mailbox_of(world: World) -> Mailbox | None:
    """Return the mailbox of a world's process group, if any.

    NCCL has no tags, and `wait_until_delivered` needs Linux.
    """
    if world.backend != "gloo" or world.size == 1 or sys.platform != "linux":
        return None
    group = world.group or dist.group.WORLD
    return _mailboxes.get(group) or _mailboxes.setdefault(group, Mailbox())


def reset_mailbox_and_gather(world: World, value: Any = None) -> list[Any]:
    """End the early receives and the interrupted rounds of the process group, and all-gather `value`."""
    mailbox = mailbox_of(world)
    world = world.in_process_order()
    if mailbox is None:
        return world.gather(value)
    return mailbox.complete_unmatched_messages(world, value)


def wait_until_delivered(world: World) -> None:
    """If the mailbox was used, wait until the peers have acknowledged all bytes of this process's TCP connections.

    gloo completes a send once the socket has taken the bytes. If the process then ends, and its peer posts another
    early receive, the operating system answers that request by resetting the connection, and discards the bytes.
    """
    mailbox = mailbox_of(world)
    if mailbox is None or not mailbox.sent:
        return
    fewest_bytes = inf
    deadline = inf
    while True:
        pending_bytes = _unacknowledged_bytes()
        if not pending_bytes or monotonic() >= deadline:
            return
        if pending_bytes < fewest_bytes:
            fewest_bytes = pending_bytes
            deadline = monotonic() + STALL_TIMEOUT_SECONDS
        sleep(DELIVERY_POLL_SECONDS)


def _unacknowledged_bytes() -> int:
    open_files = {Path(os.path.realpath(file)).name for file in Path("/proc/self/fd").glob("*")}
    total = 0
    for table in Path("/proc/self/net").glob("tcp*"):
        for line in table.read_text().splitlines():
            columns = line.split()
            inode = columns[9]
            if f"socket:[{inode}]" in open_files:
                send_queue, _, _ = columns[4].partition(":")  # "tx_queue:rx_queue" in hexadecimal
                total += int(send_queue, 16)
    return total
