"""Find out which pairs of ranks can connect despite firewalls or NAT, and find indirect paths for the other pairs.

gloo always connects from the higher address to the lower, so it cannot use every connection that TCP could open.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

import networkx as nx
import numpy as np
import torch
from torch import Tensor
from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import InputError
from topokit.matrix import BoolArray
from topokit_trainer.common.ranks.interfaces import gloo_listen_address
from topokit_trainer.common.ranks.loopback import open_listener
from topokit_trainer.common.ranks.run_store import gather

CONNECT_TIMEOUT = 4.0  # seconds; long enough for TCP to make three connection attempts
LOOPBACK_ADDRESS = ip_address("127.0.0.1").packed
SendOrReceive = Callable[[Tensor, int], None]  # sends a tensor to a rank, or receives it from one, and waits


def probe_connections(store: Store, rank: int, size: int) -> Reachability | None:
    """Try TCP connections between all ranks, collectively. Return None if every rank can connect to every other."""
    with open_listener(gloo_listen_address()) as listener, ThreadPoolExecutor(64) as pool:
        listener.listen(2 * size)
        addresses = gather(store, "probed at", rank, size, listener.getsockname()[:2])
        if len({host for host, _ in addresses}) == 1:
            return None
        reaches = np.array(gather(store, "reaches", rank, size, list(pool.map(_can_connect, addresses))))
    if reaches.all():
        return None
    # The result may make all ranks raise an error. Rank 0 may host the store, so it waits until all have the result.
    store.set(f"has reaches {rank}", "")
    if rank == 0:
        store.wait([f"has reaches {other}" for other in range(size)])
    return Reachability([host for host, _ in addresses], reaches)


def _can_connect(address: tuple[str, int]) -> bool:
    try:
        socket.create_connection(address, CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True


class Routes:
    """The pairs that are `linked` despite firewalls, or in the user's graph, and a `tree` of shortest paths from 0."""

    def __init__(self, linked: BoolArray) -> None:
        self.linked = linked
        self.tree = nx.bfs_tree(nx.from_numpy_array(linked), 0).to_undirected()

    @classmethod
    def if_needed(cls, linked: BoolArray) -> Routes | None:
        """Return the routes, or None if all pairs are linked, or if the links do not connect the ranks."""
        if linked.all():
            return None
        routes = cls(linked)
        if len(routes.tree) != len(linked):
            return None
        return routes

    def blocked_pair(self) -> tuple[int, int]:
        """Return the first pair of ranks that have no link."""
        return divmod(int(self.linked.argmin()), len(self.linked))

    def path(self, source: int, target: int) -> list[int]:
        """Return the ranks on the tree's path from `source` to `target`, including both ends."""
        return list(nx.shortest_path(self.tree, source, target))

    def parent_and_children(self, rank: int, root: int = 0) -> tuple[int | None, list[int]]:
        """Return a rank's parent and children in the tree, rooted at `root`."""
        parent = None if rank == root else self.path(rank, root)[1]
        return parent, sorted(set(self.tree[rank]) - {parent})

    def reduce_(
        self,
        rank: int,
        total: Tensor,
        send: SendOrReceive,
        receive: SendOrReceive,
        add: Callable[..., Tensor] = torch.add,
    ) -> None:
        """Take the part of `rank` in an all-reduce of `total`."""
        parent, children = self.parent_and_children(rank)
        part = torch.empty_like(total)
        for child in children:
            receive(part, child)
            add(total, part, out=total)
        if parent is not None:
            send(total, parent)
        self.broadcast_(rank, total, send, receive)

    def broadcast_(self, rank: int, value: Tensor, send: SendOrReceive, receive: SendOrReceive, root: int = 0) -> None:
        """Take the part of `rank` in a broadcast of the `value` of `root`."""
        parent, children = self.parent_and_children(rank, root)
        if parent is not None:
            receive(value, parent)
        for child in children:
            send(value, child)


class Reachability(Routes):
    """Describes which pairs of ranks gloo can connect, given firewalls and NAT.

    Parameters
    ----------
    hosts : sequence of str
        The IP address of each rank.
    reaches : ndarray of bool
        Entry (i, j) is true if rank i can open a TCP connection to rank j.

    Attributes
    ----------
    hidden : ndarray of bool
        The ranks that accept no connections from other hosts, and so announce the loopback address to gloo. gloo
        connects from the higher address to the lower. The loopback address is higher than the real address of such a
        rank, so the rank gets to open more of its connections itself.
    opens : ndarray of bool
        Entry (i, j) is true if rank i opens the connection to rank j, which is on another host.
    beside : ndarray of bool
        Entry (i, j) is true if the two ranks are on the same host.
    has_ring : bool
        Whether each rank is linked to the next, and the last to the first.
    """

    def __init__(self, hosts: Sequence[str], reaches: BoolArray, hidden: BoolArray | None = None) -> None:
        self._hosts = hosts
        self._reaches = reaches
        addresses = [ip_address(host).packed for host in hosts]
        self.beside: BoolArray = np.equal.outer(hosts, hosts) & reaches & reaches.T
        if hidden is None:
            is_below_loopback = np.array([len(one) == 4 and one < LOOPBACK_ADDRESS for one in addresses])
            hidden = is_below_loopback & ~(reaches & ~self.beside).any(axis=0)
        self.hidden: BoolArray = hidden
        announced = np.where(self.hidden, LOOPBACK_ADDRESS.hex(), [one.hex() for one in addresses])
        self.opens: BoolArray = np.greater.outer(announced, announced) & reaches
        super().__init__(self.opens | self.opens.T | self.beside)
        self.has_ring = bool(np.roll(self.linked, -1, axis=1).diagonal().all())
        unreachable = [rank for rank in range(len(hosts)) if rank not in self.tree]
        if unreachable:
            raise InputError(
                f"no connections lead from rank 0 ({hosts[0]}) to rank {unreachable[0]} ({hosts[unreachable[0]]}): "
                "gloo opens each connection from the host with the higher IP address to the host with the lower one; "
                "let the host with the lowest address accept TCP connections"
            )

    def peers_in_sums(self, rank: int) -> set[int]:
        """Return the ranks with which `rank` exchanges messages in an all-reduce."""
        if self.has_ring:
            size = len(self.linked)
            return {(rank - 1) % size, (rank + 1) % size}
        return set(self.tree[rank])

    def among(self, ranks: list[int]) -> Reachability:
        """Return the reachability within a subgroup of the ranks."""
        hosts = [self._hosts[rank] for rank in ranks]
        try:
            return Reachability(hosts, self._reaches[np.ix_(ranks, ranks)], self.hidden[ranks])
        except InputError:
            raise InputError(
                f"firewalls or NAT split the process group of ranks {ranks} into parts without a connection between "
                "them; add a rank that reaches all parts to the group, or open a firewall"
            ) from None
