"""A rank's network endpoint, which answers peers' requests, relays their traffic, and downloads from them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from threading import Lock

from topokit_trainer.elastic.connections.connection import Call, Connection, Greeting, dial
from topokit_trainer.elastic.connections.downloads import StreamDownload
from topokit_trainer.elastic.connections.host_port import Address
from topokit_trainer.elastic.connections.invitation import Invitation, tls_of
from topokit_trainer.elastic.connections.listener import Listener, allow_open_files
from topokit_trainer.elastic.connections.meetings import Meetings
from topokit_trainer.elastic.connections.pool import Pool
from topokit_trainer.elastic.connections.registration import DIAL_SECONDS, Registration
from topokit_trainer.elastic.connections.routes import DIRECT, GATEWAY_RELAY, Dialer, Peer
from topokit_trainer.elastic.connections.uploads import Pieces, Uploads

OPEN_FILES = 1024  # Linux's usual limit; that of macOS is 256


class Endpoint:
    """One rank's network endpoint: it serves streams to the ranks of other sites, and downloads streams from them.

    Parameters
    ----------
    name : str
        The name by which peers know this rank.
    bind : Address
        The address to listen at. Port 0 lets the system choose.
    answer : callable
        Returns the stream for a path that a peer requests.
    timeout : float
        The seconds without data after which a download fails.
    invitation : Invitation, optional
        Enables TLS and relaying. Without an invitation, connections are unencrypted and must be direct.
    public : Address, optional
        The address that peers connect to, if it differs from `bind`. Port 0 means the listening port.
    """

    def __init__(
        self,
        name: str,
        bind: Address,
        answer: Callable[[str], Pieces],
        timeout: float,
        invitation: Invitation | None = None,
        public: Address | None = None,
    ) -> None:
        allow_open_files(OPEN_FILES)
        self._name = name
        self._timeout = timeout
        self._tls = None if invitation is None else tls_of(invitation)
        self._uploads = Uploads(answer)
        self._meetings = Meetings()
        self._lock = Lock()
        self._pools: dict[Peer, Pool] = {}
        self._closed = False
        self._listener = Listener(bind, self._tls, self._admit)
        host, port = public or bind
        self.address: Address = (host, port or self._listener.port)
        self.registration: Registration | None = None
        if invitation is not None and self._tls is not None:
            self._gateway = invitation.address
            self.registration = Registration(invitation.address, self._tls, name, self._dial_out)
            timeout = max(timeout, DIAL_SECONDS)  # connecting through a relay takes several round trips
        self._dialer = Dialer(self.address, self._meetings, self._tls, self.registration, timeout)

    @property
    def bytes_sent(self) -> int:
        """The bytes that this rank has sent in its own streams. Bytes relayed for other ranks are not counted."""
        return self._uploads.bytes_sent

    def _admit(self, connection: Connection, greeting: Greeting) -> None:
        if self._tls is None:  # rank names are not compared, because a replay uses the recorded processes' names
            if greeting.purpose != "fetch":
                raise ConnectionError("sites without an invitation do not relay connections")
            self._uploads.serve(connection)
        elif greeting.purpose == "fetch" and greeting.name == self._name:
            self._uploads.serve(connection)
        elif greeting.purpose == "offer":
            self._meetings.offer(greeting.name, connection)
        elif greeting.purpose == "ask":
            self._meetings.relay(greeting.name, connection)
        else:
            raise ConnectionError("the connection is meant for another listener")

    def _dial_out(self, call: Call) -> None:
        address = (call.host, call.port) if call.host else self._gateway
        self._uploads.serve(dial(address, self._tls, Greeting(purpose="offer", name=call.token), DIAL_SECONDS))

    def download(self, peer: Peer, path: str) -> StreamDownload:
        """Ask a peer for a stream; raise OSError if there is no route to the peer, or if this endpoint is closed."""
        with self._lock:
            if self._closed:  # a background thread may ask after its site has left; nobody would close a new pool
                raise ConnectionError("the endpoint is closed")
            if peer not in self._pools:
                self._pools[peer] = Pool(peer, self._dialer)
            pool = self._pools[peer]
        return StreamDownload(pool, path, self._timeout)

    def set_peers(self, peers: Collection[Peer]) -> None:
        """Set the peers that are currently in the run. Drop the connections to or through any other peer."""
        with self._lock:
            for peer, pool in list(self._pools.items()):
                relay = None if pool.route is None else pool.route.relay
                if peer not in peers or (relay is not None and relay not in peers):
                    self._pools.pop(peer).close()
            ways = {peer: pool.route.way for peer, pool in self._pools.items() if pool.route is not None}
        # A relay must accept incoming connections. Prefer peers that are known to accept them, then untried peers.
        candidates = [peer for peer in peers if ways.get(peer, DIRECT) == DIRECT]
        self._dialer.relays = sorted(candidates, key=lambda peer: peer not in ways)

    def relayed(self) -> dict[str, str]:
        """Return the relay for each site that this rank has no direct connection to.

        The keys are the names of those sites. Each value is the name of the site that forwards the traffic, or "" if
        the lighthouse's machine forwards it.
        """
        with self._lock:
            routes = {peer.site: pool.route for peer, pool in self._pools.items() if pool.route is not None}
        by_gateway = {site: "" for site, route in routes.items() if route.way == GATEWAY_RELAY}
        return by_gateway | {site: route.relay.site for site, route in routes.items() if route.relay is not None}

    def close(self) -> None:
        """Stop listening, and close idle connections; streams that have begun are completed."""
        self._closed = True
        self._uploads.close()
        self._listener.close()
        if self.registration is not None:
            self.registration.close()
        self.set_peers(())
