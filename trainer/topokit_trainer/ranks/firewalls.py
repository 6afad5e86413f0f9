"""Ranks of which some pairs cannot connect, as behind firewalls or NAT: finding the pairs, and doing without them.

gloo then opens a connection at its first use, always from the higher address to the lower. Collectives follow a
spanning tree.
"""

from __future__ import annotations

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import networkx as nx
import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import InputError, TopokitError
from topokit.matrix import BoolArray
from topokit_trainer.ranks.interfaces import announced_address, listen
from topokit_trainer.ranks.run_store import FAILED, gather

CONNECT_TIMEOUT = 4.0  # seconds, in which TCP tries three times
LOOPBACK = ip_address("127.0.0.1").packed
HELLO, SUM = 1, 2  # tags, apart from those of gossip that may be under way


def probe_connections(store: Store, rank: int, size: int, timeout: float) -> Connections | None:
    """Try a TCP connection from each rank to each other; None if gloo can connect all pairs. All ranks call this."""
    with listen(announced_address()) as listener, ThreadPoolExecutor(64) as pool:
        listener.listen(2 * size)
        addresses = gather(store, "probed at", rank, size, listener.getsockname()[:2])
        if len({host for host, _ in addresses}) == 1:
            return None
        reaches = np.array(gather(store, "reaches", rank, size, list(pool.map(_connects, addresses))))
    found = Connections([host for host, _ in addresses], reaches, rank, store, timeout)
    return None if found.linked.all() and not found.hidden.any() else found


def _connects(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True


class Connections:
    """The connections that a rank can open in the default process group, and those that it has.

    reaches: whether the rank of a row can connect to that of a column
    hidden: ranks that announce the loopback address to gloo. They accept no connections, and that address is higher
        than their own, so that gloo lets them open more.
    linked: which pairs gloo can connect
    """

    def __init__(self, hosts: list[str], reaches: BoolArray, rank: int, store: Store, timeout: float) -> None:
        self.rank, self._store, self._timeout = rank, store, timeout
        self.opened: dict[int, dist.Work | None] = {rank: None}
        own = [ip_address(host).packed for host in hosts]
        self._beside = np.equal.outer(hosts, hosts) & reaches & reaches.T
        low = np.array([len(one) == 4 and one < LOOPBACK for one in own])
        self.hidden: BoolArray = low & ~(reaches & ~self._beside).any(axis=0)
        announced = np.where(self.hidden, LOOPBACK.hex(), [one.hex() for one in own])
        self._opens = np.greater.outer(announced, announced) & reaches
        self.linked: BoolArray = self._opens | self._opens.T | self._beside
        tree = nx.bfs_tree(nx.from_numpy_array(self.linked), 0)
        if apart := [other for other in range(len(hosts)) if other not in tree]:
            raise InputError(
                f"no connections lead from rank 0 ({hosts[0]}) to rank {apart[0]} ({hosts[apart[0]]}): gloo connects "
                "from the higher address to the lower; let the host with the lowest address accept TCP connections"
            )
        self._parent, self._children = list(tree.predecessors(rank)), list(tree.successors(rank))

    def open_inside_host(self) -> None:
        """Connect to the ranks of this host, between which ports decide who begins."""
        for peer in np.flatnonzero(self._beside[self.rank]).tolist():
            if peer != self.rank:
                (dist.send if peer > self.rank else dist.recv)(torch.zeros(1), peer, tag=HELLO)
                self.opened[peer] = None

    def open(self, peer: int) -> int:
        """Connect to a rank, unless that is done; return the rank."""
        if peer in self.opened:
            return peer
        if not self.linked[self.rank, peer]:
            raise InputError(
                f"the schedule needs a connection between ranks {self.rank} and {peer}, which a firewall or NAT "
                "blocks; design it with --links, the file of `topokit measure`"
            )
        if self._opens[self.rank, peer]:
            self.opened[peer] = dist.isend(torch.zeros(1), peer, tag=HELLO)
            self._store.set(f"connected {self.rank} {peer}", "")
            return peer
        # gloo would wait without a time-out for a peer that has died, so the wait is in the store.
        until = time.monotonic() + self._timeout
        while not self._store.check([f"connected {peer} {self.rank}"]):
            if self._store.check([FAILED]):
                raise TopokitError(f"another rank has failed ({self._store.get(FAILED).decode()})")
            if time.monotonic() > until:
                raise TopokitError(f"rank {peer} did not connect to rank {self.rank} within --timeout")
            time.sleep(0.01)
        dist.recv(torch.zeros(1), peer, tag=HELLO)
        self.opened[peer] = None
        return peer

    def sum(self, tensor: Tensor) -> Tensor:
        """Sum a contiguous tensor over the ranks, in place: along the ring where that is there, else the tree."""
        if np.roll(self.linked, -1, axis=1).diagonal().all():
            for step in (1, -1):
                self.open((self.rank + step) % len(self.linked))
            dist.all_reduce(tensor)
            return tensor
        part = torch.empty_like(tensor)
        for child in self._children:
            dist.recv(part, self.open(child), tag=SUM)
            tensor += part
        for parent in self._parent:
            dist.send(tensor, self.open(parent), tag=SUM)
            dist.recv(tensor, parent, tag=SUM)
        for child in self._children:
            dist.send(tensor, child, tag=SUM)
        return tensor

    def gather(self, data: bytes) -> list[bytes]:
        """Return the bytes of all ranks: the sum of buffers in which each has filled its own part."""
        sizes = torch.zeros(len(self.linked), dtype=torch.int64)
        sizes[self.rank] = len(data)
        whole = torch.zeros(int(self.sum(sizes).sum()), dtype=torch.uint8)
        parts = np.split(whole.numpy(), sizes.cumsum(0).tolist()[:-1])
        parts[self.rank][:] = np.frombuffer(data, dtype=np.uint8)
        self.sum(whole)
        return [part.tobytes() for part in parts]
