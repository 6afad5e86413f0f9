"""Where a rank that cannot be reached meets the rank that wants to fetch from it: both know a token."""

from __future__ import annotations

from threading import Condition

from topokit_trainer.connections.connection import Connection, splice

MEETING_SECONDS = 10.0  # for which one end waits for the other


class Meetings:
    """The connections that have been offered at one listener."""

    def __init__(self) -> None:
        self._changed = Condition()
        self._offered: dict[str, Connection] = {}

    def offer(self, token: str, connection: Connection) -> None:
        """Hold a connection until it is taken; close it if nobody comes."""
        with self._changed:
            if token not in self._offered:
                self._offered[token] = connection
                self._changed.notify_all()
                if self._changed.wait_for(lambda: self._offered.get(token) is not connection, MEETING_SECONDS):
                    return
                del self._offered[token]
        connection.close()

    def take(self, token: str, timeout: float) -> Connection:
        """Wait for the connection that is offered with a token."""
        with self._changed:
            if not self._changed.wait_for(lambda: token in self._offered, timeout):
                raise TimeoutError("the peer has not come")
            self._changed.notify_all()
            return self._offered.pop(token)

    def relay(self, token: str, connection: Connection) -> None:
        """Pass bytes between a connection and the one that is offered with its token, until either ends."""
        splice(connection, self.take(token, MEETING_SECONDS))
