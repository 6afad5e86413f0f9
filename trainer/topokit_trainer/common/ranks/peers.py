"""Detect which ranks are alive.

Heartbeats show that a rank is running. They are UDP datagrams to all other ranks, and carry the sender's status. Only
runs that can continue after losing a rank send heartbeats. The key-value store is needed only for the first rendezvous.

A liveness probe distinguishes a dead process from a slow one. Every rank has a listening TCP socket. The operating
system refuses connections if the process has exited, but accepts them if the process is busy, swapping or stopped.
"""

from __future__ import annotations

import itertools
import json
import socket
import time
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from threading import Condition, Thread
from typing import Any, Literal

from torch.distributed import Store  # type: ignore[attr-defined]

from topokit.errors import TopokitError
from topokit_trainer.common.addresses import is_loopback
from topokit_trainer.common.ranks.interfaces import own_host
from topokit_trainer.common.ranks.loopback import open_listener
from topokit_trainer.common.ranks.world import backend_error_reason

HEARTBEATS_PER_TIMEOUT = 6  # the number of heartbeats that a rank sends in `lost_after` seconds
MIN_HEARTBEAT_INTERVAL = 0.1  # the minimum seconds between two heartbeats, when a status change triggers an early one
SOCKET_TIMEOUT = 0.25  # seconds to wait for one datagram or one connection
POLL_SECONDS = 0.02  # seconds

Address = tuple[Any, ...]  # a socket address: host and port, and for IPv6 also flow info and scope ID
# "back": the same process answers again. "rejoined": the rank was restarted. "left": the rank announced its exit.
PeerEvent = Literal["lost", "back", "rejoined", "left"]


def has_process_exited(address: Address) -> bool:
    """Probe whether the process that listened at an address has exited."""
    try:
        socket.create_connection(address[:2], SOCKET_TIMEOUT).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)  # other errors, such as a missing route, do not prove an exit
    return False


@dataclass
class _PeerState:
    """The state of another rank, as of its last heartbeat."""

    address: Address  # the address from which the rank sends its heartbeats
    port: int  # the port of the rank's listening TCP socket
    incarnation: int
    # After this rank restarts, each peer is "unknown" until its first heartbeat arrives.
    condition: Literal["unknown", "living", "silent", "ended"] = "living"
    last_seen: float = field(default_factory=time.monotonic)
    number: int = -1  # the sequence number of the newest heartbeat, because datagrams can arrive out of order
    status: dict[str, Any] = field(default_factory=dict)
    drops: int = 0  # how often the peer has marked this rank as lost
    known_drops: int = 0  # the value of `drops` when `Peers.was_dropped` last returned True


class Peers:
    """Tracks the other ranks by their heartbeats. A rank is lost after `lost_after` seconds without one.

    Attributes
    ----------
    timeout : float
        The seconds for which this rank waits for another one, such as at the start.
    token : str
        A random string that identifies the messages of this run.
    incarnation : int
        The number of times that this rank has been restarted in this run.
    events : list of (str, int)
        The observed changes of other ranks, as pairs such as ``("lost", 3)``.
    on_status : callable or None
        Called with the status in each heartbeat, by the thread that receives them. It must return quickly.
    """

    def __init__(self, rank: int, size: int, store: Store, *, lost_after: float = 3.0, timeout: float = 60.0) -> None:
        self.rank = rank
        self.size = size
        self.lost_after = lost_after
        self.timeout = timeout
        self.events: list[tuple[PeerEvent, int]] = []
        self.on_status: Callable[[dict[str, Any]], None] | None = None
        self.host = own_host()
        self._changed = Condition()
        self._status: dict[str, Any] = {}
        self._drops: Counter[int] = Counter()
        self._sequence_numbers = itertools.count()
        self._closing = False
        self._has_new_status = False
        with ExitStack() as sockets:
            self.listener = sockets.enter_context(open_listener(self.host))
            self.listener.settimeout(SOCKET_TIMEOUT)
            self._port = self.listener.getsockname()[1]
            self._socket = sockets.enter_context(socket.socket(self.listener.family, socket.SOCK_DGRAM))
            self._socket.bind((self.host, 0))
            self._socket.settimeout(SOCKET_TIMEOUT)
            self._peers = self._rendezvous(store, timeout)
            self._sockets = sockets.pop_all()
        self._checked_at = time.monotonic()
        self._threads = [
            Thread(target=run, name="topokit liveness", daemon=True)
            for run in (self._send_heartbeats, self._receive_heartbeats)
        ]
        for thread in self._threads:
            thread.start()

    def _rendezvous(self, store: Store, timeout: float) -> dict[int, _PeerState]:
        """Publish this rank's address in the store, and wait for the addresses of all other ranks."""
        keys = [f"peer {rank}" for rank in range(self.size)]
        deadline = time.monotonic() + timeout
        try:
            self.token = store.compare_set("peers token", "", uuid.uuid4().hex).decode()
            self.incarnation = store.add(f"peers started {self.rank}", 1) - 1
            # Publish first and read afterwards, so that if two ranks restart together, at least one finds the other.
            store.set(keys[self.rank], json.dumps([self._socket.getsockname(), self._port, self.incarnation]))
            while not store.check(keys):
                if time.monotonic() > deadline:
                    missing = [rank for rank, key in enumerate(keys) if not store.check([key])]
                    if missing:
                        raise TopokitError(f"rank {missing[0]} did not start within {timeout:g} seconds")
                time.sleep(POLL_SECONDS)
            records = [json.loads(text) for text in store.multi_get(keys)]
        except RuntimeError as error:
            raise TopokitError(f"lost the connection to the rendezvous store: {backend_error_reason(error)}") from error
        hosts = [address[0] for address, _, _ in records]
        loopback_ranks = [rank for rank, host in enumerate(hosts) if is_loopback(host)]
        if 0 < len(loopback_ranks) < self.size:
            raise TopokitError(
                f"rank {loopback_ranks[0]} announces {hosts[loopback_ranks[0]]} as its address, which other hosts "
                "cannot reach; set GLOO_SOCKET_IFNAME to the name of its network interface"
            )
        return {
            rank: _PeerState(tuple(address), port, incarnation, "unknown" if self.incarnation else "living")
            for rank, (address, port, incarnation) in enumerate(records)
            if rank != self.rank
        }

    def living(self) -> frozenset[int]:
        """Return the other ranks that have sent a heartbeat within ``lost_after``."""
        with self._changed:
            self._expire_silent_peers()
            return frozenset(rank for rank, peer in self._peers.items() if peer.condition == "living")

    def ended(self) -> frozenset[int]:
        """Return the ranks whose processes are known to have ended."""
        with self._changed:
            return frozenset(rank for rank, peer in self._peers.items() if peer.condition == "ended")

    def was_dropped(self) -> bool:
        """Return whether a majority of the ranks has marked this rank as lost since this method last returned True.

        If so, this rank was unreachable for a while.
        """
        with self._changed:
            living = [self._peers[rank] for rank in self.living()]
            dropped_by = [peer for peer in living if peer.drops > peer.known_drops]
            if 2 * len(dropped_by) <= self.size:
                return False
            for peer in living:
                peer.known_drops = peer.drops
            return True

    def status_of(self, rank: int) -> dict[str, Any]:
        """Return the last status that a rank has published since its last restart."""
        with self._changed:
            if rank == self.rank:
                return dict(self._status)
            return dict(self._peers[rank].status)

    def address_of(self, rank: int) -> Address:
        """Return the address at which a rank accepts connections."""
        peer = self._peers[rank]
        return peer.address[0], peer.port

    def probe(self, rank: int) -> None:
        """Check now whether a rank's process has exited, instead of waiting ``lost_after`` seconds."""
        peer = self._peers[rank]
        if has_process_exited((peer.address[0], peer.port)):
            with self._changed:
                if peer is self._peers[rank] and peer.condition == "living":  # it may have rejoined meanwhile
                    self._record_event("lost", rank)
                peer.condition = "ended"

    def wait(self, predicate: Callable[[], bool], timeout: float) -> bool:
        """Wait up to `timeout` seconds for `predicate` to become true, and return its last value.

        The predicate is evaluated with the lock held, whenever a rank's status changes.
        """
        with self._changed:
            return self._changed.wait_for(predicate, timeout)

    def publish(self, **status: Any) -> None:
        """Update the status in this rank's heartbeats. A change makes the next heartbeat go out sooner."""
        with self._changed:
            if self._status | status != self._status:
                self._status |= status
                self._has_new_status = True
                self._changed.notify_all()

    def send_heartbeat_now(self) -> None:
        """Send an extra heartbeat at once."""
        self._send_heartbeat()

    def close(self) -> None:
        """Tell the other ranks that this one is leaving, and stop the heartbeats."""
        with self._changed:
            self._closing = True
            self._changed.notify_all()
        for thread in self._threads:
            thread.join()
        self.on_status = None  # its owner refers to this object, and the cycle would keep both in memory
        for _ in range(3):  # send three times, because a datagram can be lost
            self._send_heartbeat(leaves=True)
        self._sockets.close()

    def _send_heartbeat(self, leaves: bool = False) -> None:
        with self._changed:
            heartbeat = {
                "token": self.token,
                "rank": self.rank,
                "incarnation": self.incarnation,
                "port": self._port,
                "number": next(self._sequence_numbers),
                "status": self._status,
                "drops": self._drops,
                "leaves": leaves,
            }
            data = json.dumps(heartbeat, separators=(",", ":")).encode()
            addresses = [peer.address for peer in self._peers.values() if peer.condition != "ended"]
        for address in addresses:
            with suppress(OSError):  # the peer is unreachable, or is no longer listening
                self._socket.sendto(data, address)

    def _send_heartbeats(self) -> None:
        interval = self.lost_after / HEARTBEATS_PER_TIMEOUT
        while not self._closing:
            self._has_new_status = False
            self._send_heartbeat()
            time.sleep(min(MIN_HEARTBEAT_INTERVAL, interval))
            with self._changed:
                self._changed.wait_for(lambda: self._has_new_status or self._closing, interval - MIN_HEARTBEAT_INTERVAL)
                self._expire_silent_peers()

    def _receive_heartbeats(self) -> None:
        while not self._closing:
            with suppress(OSError, ValueError):  # the receive timed out, or the datagram is not JSON
                data, address = self._socket.recvfrom(65536)
                heartbeat = json.loads(data)
                if isinstance(heartbeat, dict) and heartbeat.get("token") == self.token:
                    self._handle_heartbeat(heartbeat, address)
                    if self.on_status is not None:
                        self.on_status(heartbeat["status"])

    def _handle_heartbeat(self, heartbeat: dict[str, Any], address: Address) -> None:
        rank = heartbeat["rank"]
        incarnation = heartbeat["incarnation"]
        with self._changed:
            self._expire_silent_peers()
            peer = self._peers[rank]
            if incarnation > peer.incarnation:
                peer = self._peers[rank] = _PeerState(address, heartbeat["port"], incarnation)
                self._record_event("rejoined", rank)
            elif incarnation < peer.incarnation or peer.condition == "ended":
                return
            elif peer.condition == "silent":
                self._record_event("back", rank)
            peer.last_seen = self._checked_at
            peer.condition = "living"
            if heartbeat["number"] > peer.number:
                peer.number = heartbeat["number"]
                peer.status = heartbeat["status"]
                peer.drops = heartbeat["drops"].get(str(self.rank), 0)
            if heartbeat["leaves"]:
                peer.condition = "ended"
                self._record_event("left", rank)
            self._changed.notify_all()

    def _expire_silent_peers(self) -> None:
        """Mark ranks as lost if their heartbeats have timed out. The caller must hold the lock."""
        now = time.monotonic()
        held_up = now - self._checked_at  # while this process was stopped or starved, heartbeats went unread
        self._checked_at = now
        for rank, peer in self._peers.items():
            if held_up > self.lost_after / 2:
                peer.last_seen += held_up
            if peer.condition == "living" and now - peer.last_seen > self.lost_after:
                peer.condition = "silent"
                self._record_event("lost", rank)

    def _record_event(self, kind: PeerEvent, rank: int) -> None:
        self.events.append((kind, rank))
        if kind == "lost":
            self._drops[rank] += 1
        self._changed.notify_all()
