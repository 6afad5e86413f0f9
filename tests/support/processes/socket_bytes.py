"""What the sockets of this process have carried, by the kernel's count (Linux)."""

import fcntl
import os
import socket
import struct
import termios
from collections import Counter
from contextlib import suppress
from unittest import mock

import torch.distributed as dist

ACKNOWLEDGED = 120  # where struct tcp_info has tcpi_bytes_acked
RECEIVED = 128  # and tcpi_bytes_received


def bytes_sent() -> int:
    """Return the bytes that peers have acknowledged or that are still on their way, on all open TCP sockets.

    That to the launcher's store is left out: how often it is polled depends on the machine's speed.
    """
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError, struct.error):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket"):
                with socket.socket(fileno=os.dup(int(name))) as copy:
                    if copy.family not in (socket.AF_INET, socket.AF_INET6):
                        continue
                    if copy.getpeername()[1] == int(os.environ["MASTER_PORT"]):
                        continue
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                    total += struct.unpack_from("Q", info, ACKNOWLEDGED)[0]
                    total += struct.unpack("i", fcntl.ioctl(copy, termios.TIOCOUTQ, bytes(4)))[0]
    return total


def without_shared_memory():
    """Have ranks of this host send everything through sockets, as ranks of different hosts do."""
    return mock.patch("topokit_trainer.common.transport.shared_memory.SharedMemory.open", return_value=None)


def bytes_between_ranks() -> Counter[tuple[int, int]]:
    """Return the bytes that have arrived so far, for each sending and receiving rank. All ranks call this."""
    own = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket"):
                with socket.socket(fileno=os.dup(int(name))) as end:
                    info = end.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                    own[end.getsockname(), end.getpeername()] = struct.unpack_from("Q", info, RECEIVED)[0]
    everyone = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, own)
    senders = {ends[::-1]: rank for rank, theirs in enumerate(everyone) for ends in theirs}
    total = Counter()
    for rank, theirs in enumerate(everyone):
        for ends in theirs.keys() & senders.keys():
            total[senders[ends], rank] += theirs[ends]
    return total
