"""Find the best working route to a peer.

The routes, in order of preference:

1. This rank connects to the peer.
2. The gateway asks the peer to connect to this rank.
3. Both ranks connect to a third site, which relays their traffic.
4. Both ranks connect to the gateway, which relays their traffic.

Without an invitation there is no gateway, so only the first route is available.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from secrets import token_hex
from typing import NamedTuple

from topokit_trainer.elastic.connections.clock import TICK, after, now
from topokit_trainer.elastic.connections.connection import (
    Call,
    Connection,
    Greeting,
    close_if_connected,
    dial,
    in_background,
)
from topokit_trainer.elastic.connections.host_port import Address
from topokit_trainer.elastic.connections.invitation import Tls
from topokit_trainer.elastic.connections.meetings import Meetings
from topokit_trainer.elastic.connections.registration import Registration

HEAD_START = 0.25  # seconds during which only the direct route is tried
GRACE = 1.5  # seconds to wait for a better route once a relayed route works
MOST_RELAYS = 3  # the maximum number of sites to try as relays
DIRECT, REVERSED, SITE_RELAY, GATEWAY_RELAY = range(4)


class Peer(NamedTuple):
    """A rank of another site.

    Its `name` is unique and changes at every restart. Its `address` may not be unique, because different sites can use
    the same private addresses.
    """

    site: str
    name: str
    address: Address


class PeerRoute(NamedTuple):
    """How to connect to a peer.

    Attributes
    ----------
    way : int
        `DIRECT`, `REVERSED` (the peer connects to this rank), `SITE_RELAY` or `GATEWAY_RELAY`.
    relay : Peer or None
        The rank that relays, for `SITE_RELAY`.
    """

    way: int
    relay: Peer | None = None


class Dialer:
    """Opens connections for downloading from a peer: directly, in reverse, or through a relay.

    Parameters
    ----------
    own : Address
        The address that this rank announces. Peers connect to it on the reversed route.
    timeout : float
        The time limit in seconds for each step of opening a connection.
    """

    def __init__(
        self, own: Address, meetings: Meetings, tls: Tls | None, registration: Registration | None, timeout: float
    ) -> None:
        self._own = own
        self._meetings = meetings
        self._tls = tls
        self._registration = registration
        self._timeout = timeout
        self.relays: Sequence[Peer] = ()  # the most promising first

    def connect(self, peer: Peer, route: PeerRoute) -> Connection:
        """Open a connection to `peer` over `route`."""
        if route.way == DIRECT:
            connection = dial(peer.address, self._tls, Greeting(purpose="fetch", name=peer.name), self._timeout)
        else:
            connection = self._meet(peer, route)
        connection.await_acceptance(after(self._timeout))
        return connection

    def _meet(self, peer: Peer, route: PeerRoute) -> Connection:
        assert self._registration is not None
        token = token_hex(16)
        if route.way == GATEWAY_RELAY:
            self._registration.send(Call(callee=peer.name, token=token), self._timeout)
            return self._registration.dial(Greeting(purpose="ask", name=token))
        host, port = self._own if route.relay is None else route.relay.address
        self._registration.send(Call(callee=peer.name, token=token, host=host, port=port), self._timeout)
        if route.relay is None:
            return self._meetings.take(token, self._timeout)
        return dial((host, port), self._tls, Greeting(purpose="ask", name=token), self._timeout)

    def find(self, peer: Peer) -> tuple[PeerRoute, Connection]:
        """Find the best working route to a peer, and return it with an open connection.

        The direct route gets a short head start. Then all routes are tried concurrently, because a firewall drops
        packets silently, and each failed attempt would take a whole time-out.
        """
        direct = PeerRoute(DIRECT)
        if self._registration is None:
            return direct, self.connect(peer, direct)
        attempts = {direct: in_background(partial(self.connect, peer, direct))}
        wait(attempts.values(), HEAD_START)
        if not _has_connected(attempts[direct]):
            relays = [PeerRoute(SITE_RELAY, relay) for relay in self.relays if relay.site != peer.site][:MOST_RELAYS]
            for route in (PeerRoute(REVERSED), *relays, PeerRoute(GATEWAY_RELAY)):
                attempts[route] = in_background(partial(self.connect, peer, route))
        best = _best_of(attempts)
        for route, attempt in attempts.items():
            if route != best:
                attempt.add_done_callback(close_if_connected)
        if best is None:
            raise ConnectionError(f"there is no route to {peer.site}")
        return best, attempts[best].result()


def _best_of(attempts: dict[PeerRoute, Future[Connection]]) -> PeerRoute | None:
    """Return the best route whose attempt connects in time, or None. `attempts` is in order of preference."""
    deadline = math.inf
    while True:
        pending = [attempt for attempt in attempts.values() if not attempt.done()]
        best = next((route for route, attempt in attempts.items() if _has_connected(attempt)), None)
        if best is not None:
            deadline = min(deadline, after(GRACE))
            if best.way <= REVERSED or now() >= deadline:
                return best
        if not pending:
            return best
        wait(pending, None if best is None else min(deadline - now(), TICK), FIRST_COMPLETED)


def _has_connected(attempt: Future[Connection]) -> bool:
    return attempt.done() and attempt.exception() is None
