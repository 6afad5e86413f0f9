"""A listening port that admits a run's members, and limits the resources that unauthenticated clients can use."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Lock, Thread

from topokit_trainer.elastic.connections.clock import after
from topokit_trainer.elastic.connections.connection import Connection, Greeting
from topokit_trainer.elastic.connections.host_port import Address
from topokit_trainer.elastic.connections.invitation import Tls

GREETING_SECONDS = 10.0  # the time limit for the TLS handshake and the greeting together
MOST_STRANGERS = 128  # the maximum number of connections that have not completed the handshake and the greeting
POLL = 0.5  # seconds between the accepting thread's checks for a closed port


def allow_open_files(number: int | None = None) -> None:
    """Raise this process's limit on open files to `number`, or as far as allowed. A peer may need 68 sockets."""
    with suppress(ImportError, ValueError, OSError):
        import resource  # Windows has neither the module nor the limit

        present, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        if number is None or 0 <= present < number:
            resource.setrlimit(resource.RLIMIT_NOFILE, (number or most, most))


class Port:
    """Accepts TCP connections in one background thread, and calls ``accepted(connection, remote_address)`` for each."""

    def __init__(self, address: Address, accepted: Callable[[Connection, Address], None]) -> None:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        both = address[0] == "::" and socket.has_dualstack_ipv6()
        self._socket = socket.create_server(address, family=family, backlog=1024, dualstack_ipv6=both)
        self._socket.settimeout(POLL)
        self.number: int = self._socket.getsockname()[1]
        self._accepted = accepted
        self._closed = Event()
        self._thread = Thread(target=self._accept, daemon=True)
        self._thread.start()

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                connected, origin = self._socket.accept()
                self._accepted(Connection(connected), origin[:2])
            except TimeoutError:
                continue
            except (OSError, RuntimeError):  # closed, or out of descriptors or threads for the moment
                self._closed.wait(0.05)

    def close(self) -> None:
        """Stop accepting new connections. Existing connections stay open."""
        self._closed.set()
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._socket.close()


class Listener:
    """Accepts connections, reads their greeting, and calls ``admit(connection, greeting)`` in a new thread for each.

    `admit` is responsible for closing the connection.

    Parameters
    ----------
    tls : Tls or None
        Authenticates clients. With None, any client that sends a greeting is admitted.
    """

    def __init__(self, address: Address, tls: Tls | None, admit: Callable[[Connection, Greeting], None]) -> None:
        self._tls = tls
        self._admit = admit
        self._lock = Lock()
        self._strangers: dict[Connection, str] = {}  # the remote host of each pending connection, oldest first
        self._port = Port(address, self._accepted)
        self.port = self._port.number

    def _accepted(self, connection: Connection, origin: Address) -> None:
        with self._lock:
            if len(self._strangers) >= MOST_STRANGERS:
                self._make_room()
            self._strangers[connection] = origin[0]
        Thread(target=self._greet, args=(connection,), daemon=True).start()

    def _make_room(self) -> None:
        """Drop the oldest connection of the host with the most pending connections, so that no host blocks others."""
        busiest, _ = Counter(self._strangers.values()).most_common(1)[0]
        oldest = next(connection for connection, host in self._strangers.items() if host == busiest)
        del self._strangers[oldest]
        oldest.close()

    def _greet(self, connection: Connection) -> None:
        deadline = after(GREETING_SECONDS)
        try:
            try:
                if self._tls is not None:
                    connection.secure(self._tls.server, deadline)
                greeting = connection.receive(Greeting, deadline)
            finally:
                with self._lock:
                    self._strangers.pop(connection, None)
            self._admit(connection, greeting)
        except OSError:
            connection.close()

    def close(self) -> None:
        """Stop accepting new connections, and close the pending ones. Admitted connections stay open."""
        self._port.close()
        with self._lock:
            for connection in self._strangers:
                connection.close()
