"""A loopback port that forwards to the lighthouse over TLS, because torchft's client does not support TLS."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import closing
from pathlib import Path

from topokit_trainer.elastic.connections.addresses import Address
from topokit_trainer.elastic.connections.connection import MESSAGE_SECONDS, Connection, after, in_background, splice
from topokit_trainer.elastic.connections.listener import Port
from topokit_trainer.elastic.connections.messages import Greeting
from topokit_trainer.elastic.connections.registration import Registration

SOCKETS = Path("/proc/net/tcp")  # on Linux, lists each TCP socket with its two addresses, its state and its owner
ESTABLISHED = "01"


class Tunnel:
    """A local port that forwards connections to the lighthouse through its TLS gateway.

    On Linux, connections from other users of the machine are rejected.
    """

    def __init__(self, registration: Registration) -> None:
        self._registration = registration
        self._connections: set[Connection] = set()
        self._port = Port(("127.0.0.1", 0), self._accepted)
        self.address: Address = ("127.0.0.1", self._port.number)

    def _accepted(self, connection: Connection, origin: Address) -> None:
        if SOCKETS.exists() and owner_of(origin, self._port.number) != os.geteuid():
            connection.close()
        else:
            in_background(lambda: self._pass_on(connection))

    def _pass_on(self, connection: Connection) -> None:
        self._connections.add(connection)
        try:
            first = connection.read(1, after(MESSAGE_SECONDS))  # wait for data, so that port probes cost no handshake
            with closing(self._registration.dial(Greeting(purpose="lighthouse"))) as gateway:
                gateway.write(first)
                splice(connection, gateway)
        finally:
            self._connections.discard(connection)
            connection.close()

    def close(self) -> None:
        """Close the port and its connections."""
        self._port.close()
        for connection in self._connections.copy():
            connection.close()


def owner_of(origin: Address, port: int) -> int | None:
    """Return the user ID that owns the socket at `origin` that is connected to 127.0.0.1:`port`, or None."""
    ends = [_as_listed(origin), _as_listed(("127.0.0.1", port)), ESTABLISHED]
    for line in SOCKETS.read_text().splitlines():
        fields = line.split()
        if fields[1:4] == ends:
            return int(fields[7])
    return None


def _as_listed(address: Address) -> str:
    host = int.from_bytes(socket.inet_aton(address[0]), sys.byteorder)
    return f"{host:08X}:{address[1]:04X}"
