"""The gateway: the lighthouse's only open port, through which ranks reach torchft and each other."""

from __future__ import annotations

from contextlib import suppress
from queue import SimpleQueue
from threading import Condition

from topokit_trainer.elastic.connections.clock import after, wait_for
from topokit_trainer.elastic.connections.connection import (
    ACCEPTED,
    GATEWAY_VERSION,
    Call,
    Connection,
    Greeting,
    dial,
    in_background,
    splice,
)
from topokit_trainer.elastic.connections.delegation import serve_site
from topokit_trainer.elastic.connections.host_port import Address
from topokit_trainer.elastic.connections.invitation import Tls
from topokit_trainer.elastic.connections.listener import Listener
from topokit_trainer.elastic.connections.meetings import Meetings

SILENCE = 20.0  # seconds without a message after which the rank or the gateway closes a registration
RETURN_SECONDS = 3.0  # how long a `Call` waits for its target rank, which may be re-registering after a restart
CLOSE_SECONDS = 1.0  # how long `close` waits for the threads of the connections


class Gateway:
    """The lighthouse's public port, which admits only holders of the invitation.

    It holds the sites' torchft clients, passes connection requests between ranks, and relays their data.

    Parameters
    ----------
    lighthouse : Address
        The loopback address at which torchft's lighthouse listens.
    """

    def __init__(self, address: Address, tls: Tls, lighthouse: Address) -> None:
        self._lighthouse = lighthouse
        self._meetings = Meetings()
        self._changed = Condition()
        self._registered: dict[str, SimpleQueue[Call | None]] = {}  # the queued `Call` messages for each rank
        self._connections: set[Connection] = set()
        self._listener = Listener(address, tls, self._admit)
        self.port = self._listener.port

    def _admit(self, connection: Connection, greeting: Greeting) -> None:
        if greeting.purpose == "offer":
            self._meetings.offer(greeting.name, connection)
            return
        self._connections.add(connection)
        try:
            if greeting.purpose == "ask":
                self._meetings.relay(greeting.name, connection)
            elif greeting.purpose == "quorum":
                serve_site(connection, greeting.name, self._lighthouse, SILENCE)
            elif greeting.purpose == "lighthouse":  # only a quorum can tell a site of version 1 that its peers differ
                splice(connection, dial(self._lighthouse, None, None, SILENCE))
            elif greeting.purpose == "register":
                self._serve_rank(greeting.name, connection)
        finally:
            connection.close()
            with self._changed:
                self._connections.discard(connection)
                self._changed.notify_all()

    def _serve_rank(self, name: str, connection: Connection) -> None:
        calls: SimpleQueue[Call | None] = SimpleQueue()
        with self._changed:
            self._registered[name] = calls
            self._changed.notify_all()
        try:
            in_background(lambda: _write_calls(calls, connection))
            while True:
                call = connection.receive(Call, after(SILENCE))
                if call.callee:
                    self._forward(call)
                else:
                    calls.put(call)
        finally:
            calls.put(None)
            with self._changed:
                if self._registered.get(name) is calls:
                    del self._registered[name]

    def _forward(self, call: Call) -> None:
        def deliver() -> None:
            with self._changed:
                if wait_for(self._changed, lambda: call.callee in self._registered, RETURN_SECONDS):
                    self._registered[call.callee].put(call)

        in_background(deliver)

    def close(self) -> None:
        """Close the port and all connections."""
        self._listener.close()
        for connection in self._connections.copy():
            connection.close()
        with self._changed:  # Python must not exit while a call of torchft returns
            self._changed.wait_for(lambda: not self._connections, CLOSE_SECONDS)


def _write_calls(calls: SimpleQueue[Call | None], connection: Connection) -> None:
    with suppress(OSError):
        connection.write(ACCEPTED)
        connection.send(Call(version=GATEWAY_VERSION))
        for call in iter(calls.get, None):
            connection.send(call)
