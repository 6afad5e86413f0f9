"""Rendezvous by token: a rank that accepts no connections dials out to meet the rank that downloads from it."""

from __future__ import annotations

from threading import Condition

from topokit_trainer.elastic.connections.clock import wait_for
from topokit_trainer.elastic.connections.connection import Connection, splice

MEETING_SECONDS = 10.0  # how long the first connection of a pair waits for the second


class Meetings:
    """Pairs up connections at one listener: a rank offers a connection under a token, and its peer claims it."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._offered: dict[str, Connection] = {}

    def offer(self, token: str, connection: Connection) -> None:
        """Hold a connection under `token` until `take` claims it. Close it if that takes over `MEETING_SECONDS`."""
        with self._changed:
            if token not in self._offered:
                self._offered[token] = connection
                self._changed.notify_all()
                if wait_for(self._changed, lambda: self._offered.get(token) is not connection, MEETING_SECONDS):
                    return
                del self._offered[token]
        connection.close()

    def take(self, token: str, timeout: float) -> Connection:
        """Wait for the connection that is offered under `token`, and return it."""
        with self._changed:
            if not wait_for(self._changed, lambda: token in self._offered, timeout):
                raise TimeoutError("the peer has not connected")
            self._changed.notify_all()
            return self._offered.pop(token)

    def relay(self, token: str, connection: Connection) -> None:
        """Forward bytes between `connection` and the connection offered under `token`, until either one closes."""
        splice(connection, self.take(token, MEETING_SECONDS))
