"""Tell a lost rank from a slow one, for all waits that no backend watches, such as those in the key-value store.

Each rank keeps idle TCP connections to other ranks. The operating system closes them when a process ends, and its
keep-alive probes find a host that has stopped answering. It also keeps them open while a process is busy, holds the GIL
or is suspended. Heartbeats would stop in those cases, so they only suit runs that continue without a silent rank.

A rank that ends in good order says so before it closes its connections. Ranks publish each loss in the store, for those
that have no connection to the lost rank. There is no thread: a rank reads its connections only while it waits.
"""

from __future__ import annotations

import os
import selectors
import socket
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from threading import RLock
from typing import Any
from weakref import WeakSet

import torch.distributed as dist
from torch.distributed import PrefixStore, Store, TCPStore  # type: ignore[attr-defined]

from topokit_trainer.common import torch_private
from topokit_trainer.common.addresses import is_loopback
from topokit_trainer.common.ranks.firewalls import CONNECT_TIMEOUT
from topokit_trainer.common.ranks.interfaces import gloo_listen_address, own_host
from topokit_trainer.common.ranks.loopback import is_on_one_machine, open_listener
from topokit_trainer.common.ranks.routed_group import reachability_of

MAX_CONNECTIONS = 32  # that one rank opens, so that a large run stays within the limit on open files
CHECK_INTERVAL = 0.2  # the minimum seconds between two checks during a wait
LOSS_GRACE_SECONDS = 1.0  # seconds for a lost rank's last keys to reach the store, or for all its connections to close
KEEPALIVE_PROBES = 8  # they are a tenth of the time-out apart, and the first follows an idle time of the same length
MAX_KEEPALIVE_INTERVAL = 32767  # seconds; Linux refuses more
LOST_RANKS_KEY = "lost ranks"  # the store key that lists them, in the order in which they were noticed
HELLO_MESSAGE = b"topokit rank "  # the first message on a connection; the rank follows in four bytes
HELLO_LENGTH = len(HELLO_MESSAGE) + 4
GOODBYE_MESSAGE = b"goodbye"


@dataclass
class _Connection:
    """A connection to another rank. For an accepted connection, `rank` is None until the first message has arrived."""

    socket: socket.socket
    rank: int | None = None
    received: bytes = b""


class Liveness:
    """Finds the ranks of a process group that are lost. Ranks have their numbers in that group.

    Create it on all ranks, exchange the addresses, and call `connect`.

    Attributes
    ----------
    timeout : float
        The process group's time-out in seconds. A host that stops answering is noticed within this time.
    address : list or None
        The host and the port at which this rank listens. None if it cannot listen, so that it only connects.
    """

    def __init__(self, rank: int, timeout: float) -> None:
        self.rank = rank
        self.timeout = timeout
        self.address: list[Any] | None = None
        self._size = 0
        self._store: Store | None = None
        self._listener: socket.socket | None = None
        self._connections: list[_Connection] = []
        self._lost_at: dict[int, float] = {}
        self._exited_ranks: set[int] = set()
        self._checked_at = -inf
        self._lock = RLock()  # the main thread, the mixer's watchdog and a finalizer use the connections
        with suppress(OSError):
            self._listener = open_listener(_reachable_host())
            self._listener.setblocking(False)
            _enable_tcp_keepalive(self._listener, timeout)  # accepted connections inherit the options
            self.address = list(self._listener.getsockname()[:2])
        _instances.add(self)

    def connect(
        self, addresses: Sequence[Sequence[Any] | None], store: Store, group: dist.ProcessGroup | None = None
    ) -> None:
        """Connect to the next ranks, given the `address` of each rank.

        Only a connection that was once open can show a loss, because a refusal may also come from a firewall. It serves
        both ranks, so one direction is enough.
        """
        self._size = len(addresses)
        self._store = store
        is_inside_host = self.address is None or is_loopback(self.address[0])
        targets: dict[int, Sequence[Any]] = {}
        for peer in self._ranks_to_connect(group):
            address = addresses[peer]
            if address is None or len(targets) == MAX_CONNECTIONS:
                continue
            if is_loopback(address[0]) and not is_inside_host:  # that address would lead to this rank's own host
                continue
            targets[peer] = address
        for peer, connection in _connect_to_all(targets).items():
            self._connections.append(_Connection(connection, peer))
            with suppress(OSError):  # the rank has just ended, which the next check shows
                _enable_tcp_keepalive(connection, self.timeout)
                connection.sendall(HELLO_MESSAGE + self.rank.to_bytes(4))

    def _ranks_to_connect(self, group: dist.ProcessGroup | None) -> list[int]:
        """Return the other ranks from the next one on. Behind firewalls, keep to the links that gloo opens anyway."""
        others = [(self.rank + offset) % self._size for offset in range(1, self._size)]
        firewalls = reachability_of(group)
        if firewalls is None:
            return others
        peers = firewalls.peers_in_sums(self.rank)
        reaches = firewalls.opens[self.rank] | firewalls.beside[self.rank]
        return [peer for peer in others if peer in peers and reaches[peer]]

    # Questions

    def lost(self) -> list[int]:
        """Return the ranks that were killed or whose hosts do not answer, beginning with the first that was noticed."""
        with self._lock:
            self._update_lost_ranks()
            return [rank for rank in self._lost_at if rank not in self._exited_ranks]

    def left(self) -> list[int]:
        """Return the ranks that are known to have ended in good order."""
        with self._lock:
            self._update_lost_ranks()
            return sorted(self._exited_ranks)

    def first_lost(self, awaited: Iterable[int]) -> int | None:
        """Return a rank among `awaited` that is lost, if any. A wait calls this after each poll that has failed.

        Other ranks do not count, because a script may end with ``os._exit`` once it has done its part.
        """
        with self._lock:
            now = time.monotonic()
            if now - self._checked_at > CHECK_INTERVAL:
                self._update_lost_ranks()
            candidates = set(awaited) - self._exited_ranks
            for rank, noticed_at in self._lost_at.items():
                if rank in candidates and now - noticed_at > LOSS_GRACE_SECONDS:
                    return rank
        return None

    def lost_after_error(self) -> list[int]:
        """Like `lost`, after another connection has broken. A dying process does not close all of them at once."""
        deadline = time.monotonic() + LOSS_GRACE_SECONDS
        while not (self.lost() or self.left()) and time.monotonic() < deadline:
            time.sleep(CHECK_INTERVAL / 10)
        return self.lost()

    # The connections

    def _update_lost_ranks(self) -> None:
        self._checked_at = time.monotonic()
        newly_lost = self._read_connections()
        published: list[int] = []
        if self._store is not None:
            try:
                published = _publish_lost_ranks(self._store, newly_lost)
            except RuntimeError:  # the store's host has exited, and PyTorch would log every further failure
                self._store = None
        for rank in [*published, *newly_lost]:
            if rank != self.rank:  # others may have lost this rank during a long outage of the network
                self._lost_at.setdefault(rank, self._checked_at)

    def _read_connections(self) -> list[int]:
        """Read what has arrived, and return the ranks whose last connection has just closed without a goodbye."""
        self._accept_connections()
        closed = set()
        for connection in tuple(self._connections):
            is_open = _read_available_bytes(connection)
            if connection.rank is None and len(connection.received) >= HELLO_LENGTH:
                connection.rank = self._rank_in_hello(connection.received)
                is_open = is_open and connection.rank is not None
            if connection.rank is not None and connection.received.endswith(GOODBYE_MESSAGE):
                self._exited_ranks.add(connection.rank)
            if not is_open and connection in self._connections:  # a finalizer may have closed them all meanwhile
                self._connections.remove(connection)
                connection.socket.close()
                closed.add(connection.rank)
        connected = {connection.rank for connection in self._connections}
        return sorted(rank for rank in closed - connected - self._exited_ranks if rank is not None)

    def _accept_connections(self) -> None:
        with suppress(OSError):  # no further connection is waiting
            while self._listener is not None:
                accepted, _ = self._listener.accept()
                accepted.setblocking(False)
                self._connections.append(_Connection(accepted))

    def _rank_in_hello(self, message: bytes) -> int | None:
        """Return the rank that a first message names, or None if it comes from another program."""
        rank = int.from_bytes(message[len(HELLO_MESSAGE) : HELLO_LENGTH])
        if message.startswith(HELLO_MESSAGE) and rank < self._size:
            return rank
        return None

    def close(self) -> None:
        """Tell the other ranks that this one ends in good order, and close the connections."""
        with self._lock:
            newly_lost = self._read_connections()  # closing a connection with unread bytes would reset it
            if newly_lost and self._store is not None:  # no other rank may be connected to them
                with suppress(RuntimeError):
                    _publish_lost_ranks(self._store, newly_lost)
            for connection in self._connections:
                with suppress(OSError):
                    connection.socket.sendall(GOODBYE_MESSAGE)
            self._close_sockets()

    def _close_sockets(self) -> None:
        for connection in self._connections:
            connection.socket.close()
        if self._listener is not None:
            self._listener.close()
        self._connections = []
        self._listener = None
        self._store = None


_instances: WeakSet[Liveness] = WeakSet()


def _close_inherited_sockets() -> None:
    """Close a forked child's copies of the sockets. A worker of a data loader would keep them open after a kill."""
    for liveness in _instances:
        liveness._lock = RLock()  # another thread of the parent may have held it
        liveness._close_sockets()


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_close_inherited_sockets)


def _reachable_host() -> str:
    """Return gloo's address, or if other hosts cannot reach that, the address that leads to the store."""
    announced = gloo_listen_address()
    if is_on_one_machine() or not is_loopback(announced):
        return announced
    store = torch_private.default_store() if dist.is_initialized() else None
    while isinstance(store, PrefixStore):
        store = store.underlying_store
    store_host = store.host if isinstance(store, TCPStore) else None
    return own_host(store_host)


def _enable_tcp_keepalive(connection: socket.socket, timeout: float) -> None:
    """Let the operating system close a connection whose other host has not answered for most of `timeout` seconds."""
    interval = min(max(int(timeout / 10), 1), MAX_KEEPALIVE_INTERVAL)
    idle_option = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"  # the name on macOS
    options = {idle_option: interval, "TCP_KEEPINTVL": interval, "TCP_KEEPCNT": KEEPALIVE_PROBES}
    for name, value in options.items():
        connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def _connect_to_all(addresses: dict[int, Sequence[Any]]) -> dict[int, socket.socket]:
    """Open non-blocking connections, all at the same time. Leave out the ranks that cannot be reached."""
    connections = {}
    deadline = time.monotonic() + CONNECT_TIMEOUT
    with selectors.DefaultSelector() as pending:
        for rank, (host, port, *_) in addresses.items():
            with suppress(OSError):
                family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
                connection = socket.socket(family, kind)
                connection.setblocking(False)
                connection.connect_ex(address)
                pending.register(connection, selectors.EVENT_WRITE, (rank, connection))
        while pending.get_map():
            ready = pending.select(deadline - time.monotonic())
            if not ready:
                break
            for key, _ in ready:
                rank, connection = key.data
                pending.unregister(connection)
                try:
                    connection.getpeername()
                except OSError:
                    connection.close()
                else:
                    connections[rank] = connection
        for key in pending.get_map().values():  # a firewall drops these
            _, connection = key.data
            connection.close()
    return connections


def _read_available_bytes(connection: _Connection) -> bool:
    """Add the bytes that have arrived to `received`, and return whether the connection is still open."""
    try:
        while len(connection.received) <= HELLO_LENGTH + len(GOODBYE_MESSAGE):  # no rank sends more
            data = connection.socket.recv(HELLO_LENGTH)
            if not data:
                break
            connection.received += data
    except BlockingIOError:
        return True
    except OSError:  # the connection was reset, or the keep-alive probes got no answer
        return False
    return False


def _publish_lost_ranks(store: Any, ranks: Sequence[int]) -> list[int]:
    """Add `ranks` to the store's list of lost ranks, and return that list."""
    if ranks:
        store.append(LOST_RANKS_KEY, "".join(f"{rank} " for rank in ranks))
    if not store.check([LOST_RANKS_KEY]):
        return []
    return [int(rank) for rank in store.get(LOST_RANKS_KEY).split()]
