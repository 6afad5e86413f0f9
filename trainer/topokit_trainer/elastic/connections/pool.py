"""The connections to one peer, which stay open from one round to the next."""

from __future__ import annotations

from threading import Lock

from topokit_trainer.elastic.connections.connection import Connection
from topokit_trainer.elastic.connections.routes import Dialer, Peer, PeerRoute
from topokit_trainer.elastic.connections.width import Width

SPARE = 2  # extra idle connections, for small requests that run concurrently with a transfer


class Pool:
    """Keeps idle connections to one peer for reuse.

    Attributes
    ----------
    route : PeerRoute or None
        The route that new connections use. None until the first connection is made.
    """

    def __init__(self, peer: Peer, dialer: Dialer) -> None:
        self.peer = peer
        self.route: PeerRoute | None = None
        self.width = Width()
        self._dialer = dialer
        self._route_works = False
        self._searching = Lock()
        self._lock = Lock()
        self._idle: list[Connection] = []
        self._closed = False

    def connect(self) -> Connection:
        """Make a new connection. After a failure, the next call looks for a route again."""
        with self._searching:
            if self.route is None or not self._route_works:
                self.route, connection = self._dialer.find(self.peer)
                self._route_works = True
                return connection
        try:
            return self._dialer.connect(self.peer, self.route)
        except OSError:
            self._route_works = False
            raise

    def take(self) -> list[Connection]:
        """Remove up to ``width.wanted`` idle connections from the pool, and return them for use in a transfer."""
        taken: list[Connection] = []
        with self._lock:
            while self._idle and len(taken) < self.width.wanted:
                connection = self._idle.pop()
                if connection.is_quiet():
                    taken.append(connection)
                else:
                    connection.close()
        return taken

    def put(self, connection: Connection) -> None:
        """Return a connection to the pool after its transfer. Close it instead if the pool is full or closed."""
        with self._lock:
            if self._closed or len(self._idle) >= self.width.wanted + SPARE:
                connection.close()
            else:
                self._idle.append(connection)

    def drop_idle(self) -> None:
        """Close the idle connections."""
        with self._lock:
            while self._idle:
                self._idle.pop().close()

    def close(self) -> None:
        """Close the idle connections, and close the busy connections when their transfers end."""
        self._closed = True
        self.drop_idle()
