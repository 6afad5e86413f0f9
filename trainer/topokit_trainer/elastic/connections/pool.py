"""The connections to one peer, which stay open from one round to the next.

To choose their number, a transfer tries more of them, and keeps them if they raise the rate. A connection has at most
one TCP window of bytes in transit per round trip, so several connections are faster on a long link. If one connection
fills the link, more connections are harmful: they reorder the frames, which stalls a pipelined exchange. Fewer
connections are tried too, because over hours some trials succeed by chance.
"""

from __future__ import annotations

import math
import time
from threading import Lock

from topokit_trainer.elastic.connections.connection import Connection
from topokit_trainer.elastic.connections.routes import Dialer, Peer, PeerRoute

SPARE = 2  # extra idle connections, for small requests that run concurrently with a transfer

WIDTHS = (1, 4, 16, 32)  # the numbers of connections that are tried
LEAST_GAIN = 1.15  # more connections are kept only if they raise the rate by this factor
REST_SECONDS = 120.0  # the pause between a trial of more connections and a trial of fewer
SETTLING_TRIPS = 3  # round trips that are not measured after a change, while TCP speeds up
MEASURED_TRIPS = 4
LEAST_MEASURED_SECONDS = 0.25
SMALLEST_WINDOW = 4096  # bytes, or about three packets; TCP's window is smaller only under extreme packet loss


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


class Width:
    """Tunes the number of parallel connections to one peer, from the throughput measured across transfers.

    Attributes
    ----------
    wanted : int
        The number of connections that a transfer should use now.
    """

    def __init__(self) -> None:
        self.wanted = 1
        self._lock = Lock()
        self._round_trip = math.inf
        self._rate = math.inf  # the latest measurement, in bytes per second
        self._before_trial: tuple[int, float] | None = None  # the number of connections, and their total rate
        self._tries_more = True
        self._rests_until = -math.inf
        self._settled_seconds = 0.0
        self._seconds = 0.0
        self._bytes = 0

    def note_round_trip(self, seconds: float) -> None:
        """Record the time between a request and its answer."""
        with self._lock:
            if seconds >= self._round_trip:
                return
            self._round_trip = seconds
            # Earlier requests may have queued behind data, which made a short link look long enough for a trial.
            if not self._may_be_limited_by_window(connections=1):
                self.wanted = 1
                self._before_trial = None

    def count(self, connections: int, size: int, seconds: float) -> None:
        """Record that `size` bytes arrived over `connections` connections in `seconds`.

        Pass only intervals in which the link was the bottleneck, not those in which the sender paused.
        """
        with self._lock:
            if connections != self.wanted or time.monotonic() < self._rests_until:
                return
            if self._settled_seconds < SETTLING_TRIPS * self._round_trip:
                self._settled_seconds += seconds
                return
            self._seconds += seconds
            self._bytes += size
            if self._seconds >= max(MEASURED_TRIPS * self._round_trip, LEAST_MEASURED_SECONDS):
                self._decide(self._bytes / self._seconds)
                self._settled_seconds = 0.0
                self._seconds = 0.0
                self._bytes = 0

    def _decide(self, rate: float) -> None:
        """Accept or reject the current trial, if there is one, based on `rate`. Then start the next trial."""
        self._rate = rate
        if self._before_trial is not None:
            connections, earlier_rate = self._before_trial
            self._before_trial = None
            succeeded = rate >= LEAST_GAIN * earlier_rate if self._tries_more else earlier_rate < LEAST_GAIN * rate
            if not succeeded:
                self.wanted = connections
                self._rest_and_turn()
                return
        neighbor = self._neighbor()
        if neighbor == self.wanted or (self._tries_more and not self._may_be_limited_by_window(self.wanted)):
            self._rest_and_turn()
        else:
            self._before_trial = (self.wanted, rate)
            self.wanted = neighbor

    def _may_be_limited_by_window(self, connections: int) -> bool:
        """Return whether the TCP window could be the limit if `connections` connections carry the measured rate.

        Otherwise the link or a network card is full. A trial of more connections could still raise the rate, but only
        by taking bandwidth from the transfers of other peers through the same card.
        """
        return self._rate * self._round_trip / connections >= SMALLEST_WINDOW

    def _neighbor(self) -> int:
        """Return the next number of connections to try, or the current number if it is already the last in `WIDTHS`."""
        if self._tries_more:
            return min((width for width in WIDTHS if width > self.wanted), default=self.wanted)
        return max((width for width in WIDTHS if width < self.wanted), default=self.wanted)

    def _rest_and_turn(self) -> None:
        self._rests_until = time.monotonic() + REST_SECONDS
        self._tries_more = not self._tries_more
