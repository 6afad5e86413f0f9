"""Exchange rows between the ranks of one host through shared memory, instead of through sockets.

With a socket, the kernel copies every row twice. On a host whose cores are all busy, those copies are most of a round's
cost. Here a rank copies its rows into memory that its peers can read, and mixes directly from its peers' memory.

Each rank has three slots, and uses the next one for each exchange. Each rank also writes two counters: the number of
exchanges that it has published, and the number that it has finished reading. A slot is reused once all its readers are
done. A waiting rank sleeps, and checks that its peer is alive: each rank holds a lock on its memory until it exits.

The memory is an anonymous file, which disappears when the last process closes it. Peers find it among the open files of
its owner, and verify its random name. Ranks in containers that cannot see each other's processes use messages instead.
"""

from __future__ import annotations

import ctypes
import os
import time
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress
from mmap import mmap
from pathlib import Path
from threading import Lock
from typing import NamedTuple
from uuid import uuid4

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from topokit.system.free_memory import free_memory
from topokit_trainer.common.ranks.world import PeerLostError, World

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

PROC_FOLDER = Path("/proc")  # where Linux lists the open files of processes; without it, only messages are used
BOOT_ID_FILE = Path("/proc/sys/kernel/random/boot_id")
SLOTS_PER_RANK = 3  # with two slots, an occasionally late rank would delay the other ranks for longer
CACHE_LINE_BYTES = 64  # bytes in a cache line; each tensor starts at a multiple of this
MAX_FREE_MEMORY_FRACTION = 0.5  # the largest fraction of the free memory that may be used
CLOSE_ON_EXEC = 1
MIN_POLL_SECONDS = 5e-5  # the pause between polls doubles from this
MAX_POLL_SECONDS = 1e-3
# The indices of the two counters, each in its own cache line:
PUBLISHED_COUNTER = 0
READ_COUNTER = CACHE_LINE_BYTES // 8


class _MemoryOffer(NamedTuple):
    """What a rank tells the others about its memory. `place` is the path of its file within `PROC_FOLDER`."""

    host: str
    free_bytes: int
    place: str
    name: str


class SharedBlock:
    """One rank's shared memory: two counters, the data slots, and the file whose lock shows that the rank is alive."""

    def __init__(self, file: int, size: int) -> None:
        self.file = file
        memory = torch.frombuffer(mmap(file, _shared_file_bytes(size)), dtype=torch.uint8)
        self.counts: NDArray[np.int64] = memory[: 2 * CACHE_LINE_BYTES].view(torch.int64).numpy()
        self.slots = list(memory[2 * CACHE_LINE_BYTES :].split(_round_up_to_cache_line(size)))
        # Closing this rank's own file releases the lock. At exit, the operating system closes it.
        weakref.finalize(self, os.close, file).atexit = False


class SharedMemory:
    """Exchanges tensors with the other ranks of this host through shared memory.

    Parameters
    ----------
    blocks : dict
        The memory of each rank that takes part, including this one.
    timeout : float
        The seconds to wait for another rank before raising `PeerLostError`.
    """

    def __init__(self, world: World, blocks: dict[int, SharedBlock], timeout: float) -> None:
        rank = self.rank = world.rank
        self.timeout = timeout
        self._process_of = world.process_of
        self.peers = frozenset(blocks) - {rank}
        self._blocks = blocks
        self._own = blocks[rank]
        self._turn = 0
        self._readers: list[tuple[int, ...]] = [()] * SLOTS_PER_RANK  # the ranks that read each slot

    @classmethod
    def open(cls, world: World, size: int, timeout: float) -> SharedMemory | None:
        """Set up shared memory for exchanges of up to `size` bytes per rank. All ranks must call this.

        Return None if this rank cannot share memory with any other rank.
        """
        if world.backend != "gloo" or world.device.type != "cpu":
            return None
        name = f"topokit-{uuid4().hex}"
        own = _create_memory_file(name)
        files = {} if own is None else {world.rank: own}
        everyone = world.gather((_host(), free_memory(), f"{os.getpid()}/fd/{own}", name))
        offers = [_MemoryOffer(*offer) for offer in everyone]
        if len({offer.host for offer in offers}) == world.size:  # each further all-gather would take round trips
            if own is not None:
                os.close(own)
            return None
        files |= _open_files_of_peers(world.rank, offers)
        shared = _agree_on_sharing_ranks(world, files, _shared_file_bytes(size), [offer.free_bytes for offer in offers])
        blocks = {peer: SharedBlock(files.pop(peer), size) for peer in shared}
        for file in files.values():
            os.close(file)
        if len(blocks) <= 1:
            return None
        return cls(world, blocks, timeout)

    @staticmethod
    def bytes_needed(tensors: Iterable[Tensor]) -> int:
        """Return the number of bytes that the tensors occupy in a slot, including padding."""
        return sum(_round_up_to_cache_line(tensor.nbytes) for tensor in tensors)

    def next_slot_buffers(self, tensors: Sequence[Tensor], readers: Iterable[int]) -> list[Tensor]:
        """Return buffers in the next slot, shaped like `tensors`, which the ranks in `readers` read after `publish`.

        This waits until the slot's previous readers are done. The buffers stay valid until the slot is reused. If there
        are no readers, the result is empty.
        """
        assert self._own.counts[READ_COUNTER] == self._turn, "the last exchange is not done"
        slot = self._turn % SLOTS_PER_RANK
        for reader in self._readers[slot]:
            self._wait_for_counter(reader, READ_COUNTER, self._turn - SLOTS_PER_RANK + 1)
        self._readers[slot] = tuple(readers)
        if not self._readers[slot]:
            return []
        return self._slot_views(self.rank, tensors, self._turn)

    def publish(self) -> None:
        """Publish the next slot, which starts an exchange. All ranks must call this, with equally shaped tensors."""
        _memory_fence()
        self._turn += 1
        self._own.counts[PUBLISHED_COUNTER] = self._turn

    def get(self, peer: int, like: Sequence[Tensor]) -> list[Tensor]:
        """Wait until `peer` has published the current exchange, and return views of its tensors, shaped as `like`."""
        self._wait_for_counter(peer, PUBLISHED_COUNTER, self._turn)
        return self._slot_views(peer, like, self._turn - 1)

    def done(self) -> None:
        """Signal that this rank has finished reading the current exchange, so that peers may reuse their slots."""
        _memory_fence()
        self._own.counts[READ_COUNTER] = self._turn

    def _slot_views(self, peer: int, like: Sequence[Tensor], turn: int) -> list[Tensor]:
        slot = self._blocks[peer].slots[turn % SLOTS_PER_RANK]
        places = []
        end = 0
        for tensor in like:
            places.append(slot[end : end + tensor.nbytes].view(tensor.dtype).view(tensor.shape))
            end += _round_up_to_cache_line(tensor.nbytes)
        return places

    def _wait_for_counter(self, peer: int, counter: int, count: int) -> None:
        """Sleep until the given `counter` of `peer` has reached `count`."""
        block = self._blocks[peer]
        if block.counts[counter] >= count:
            return
        pause = MIN_POLL_SECONDS
        process = self._process_of(peer)
        probed = started = time.monotonic()
        while block.counts[counter] < count:
            time.sleep(pause)
            pause = min(2 * pause, MAX_POLL_SECONDS)
            now = time.monotonic()
            if now - probed > 0.1:  # seconds between two liveness probes
                probed = now
                if _owner_has_exited(block) and block.counts[counter] < count:
                    raise PeerLostError("a round of gossip", RuntimeError("its process has ended"), process)
                if now - started > self.timeout:
                    raise PeerLostError(
                        "a round of gossip", RuntimeError(f"timed out after {self.timeout:g} s"), process
                    )


_fence_lock = Lock()


def _memory_fence() -> None:
    """Make earlier writes visible before later ones. Acquiring a lock twice acts as such a memory fence."""
    with _fence_lock:
        pass
    with _fence_lock:
        pass


def _owner_has_exited(block: SharedBlock) -> bool:
    try:
        fcntl.lockf(block.file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    fcntl.lockf(block.file, fcntl.LOCK_UN)
    return True


def _shared_file_bytes(size: int) -> int:
    return 2 * CACHE_LINE_BYTES + SLOTS_PER_RANK * _round_up_to_cache_line(size)


def _round_up_to_cache_line(size: int) -> int:
    return -(-size // CACHE_LINE_BYTES) * CACHE_LINE_BYTES


def _host() -> str:
    try:
        return BOOT_ID_FILE.read_text()
    except OSError:
        return ""


def _open_files_of_peers(rank: int, offers: Sequence[_MemoryOffer]) -> dict[int, int]:
    """Open the files of the other ranks on this host, and return their descriptors by rank."""
    files = {}
    for peer, offer in enumerate(offers):
        if peer != rank and offer.host == _host():
            with suppress(OSError):
                files[peer] = _open_peer_file(offer.place, offer.name)
    return files


def _agree_on_sharing_ranks(world: World, files: dict[int, int], length: int, free: Sequence[int]) -> list[int]:
    """Reserve `length` bytes, and return the ranks that can share memory with this one. All ranks must call this."""
    visible_ranks = world.gather(set(files))
    peers = [peer for peer in files if world.rank in visible_ranks[peer]]
    is_reserved = False
    if len(peers) > 1 and len(peers) * length < MAX_FREE_MEMORY_FRACTION * min(free[peer] for peer in peers):
        is_reserved = _try_reserve_memory(files[world.rank], length)
    is_ready = world.gather(is_reserved)
    if not is_ready[world.rank]:
        return []
    return [peer for peer in peers if is_ready[peer]]


def _create_memory_file(name: str) -> int | None:
    """Create and lock an anonymous in-memory file. Return None if the system does not support that."""
    try:
        # Pythons built for old systems, such as conda's, have no os.memfd_create.
        file = int(ctypes.CDLL(None).memfd_create(name.encode(), CLOSE_ON_EXEC))
    except AttributeError:
        return None
    if file < 0:
        return None
    fcntl.lockf(file, fcntl.LOCK_EX)
    return file


def _try_reserve_memory(file: int, length: int) -> bool:
    """Reserve a file's memory, and return whether that succeeded. Writing to unreserved memory can kill a process."""
    try:
        os.posix_fallocate(file, 0, length)
    except OSError:
        return False
    return True


def _open_peer_file(place: str, name: str) -> int:
    """Open another rank's memory. Raise OSError if `place` is missing, or is a different file."""
    path = PROC_FOLDER / place
    if os.readlink(path) != f"/memfd:{name} (deleted)":
        raise FileNotFoundError(path)
    return os.open(path, os.O_RDWR)
