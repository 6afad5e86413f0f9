"""Endpoints and a gateway on loopback, and a proxy that records what passes."""

import socket
import threading
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from topokit_trainer.elastic.connections.connection import in_background
from topokit_trainer.elastic.connections.endpoint import Endpoint
from topokit_trainer.elastic.connections.gateway import Gateway
from topokit_trainer.elastic.connections.invitation import Invitation, tls_of
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.quorum.lighthouse import coordination, host_and_port

from support.elastic.sites import FOREVER

WAIT = 60  # seconds after which something counts as hanging
LOOPBACK = ("127.0.0.1", 0)


class Loopback(ExitStack):
    """A run's gateway, and the endpoints that are added; `streams` has the pieces that they all serve, by path."""

    def __init__(self, lighthouse=None):
        super().__init__()
        self.streams = {}
        self.asked = []
        self._lighthouse = lighthouse or self.closed_address()
        self.invitation = Invitation(self.closed_address())
        self.start_gateway(self.invitation)

    def closed_address(self):
        """Return an address that refuses connections, until somebody who knows it listens there."""
        held = self.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(LOOPBACK)
        return held.getsockname()

    def start_gateway(self, invitation):
        self.gateway = self.enter_context(closing(Gateway(invitation.address, tls_of(invitation), self._lighthouse)))

    def add(self, name, reachable=True, invited=True, timeout=WAIT, through=None):
        """Return an endpoint, and what its peers know of it. It may reach the gateway `through` another address."""
        public = None if reachable else self.closed_address()
        invitation = replace(self.invitation, address=through or self.invitation.address) if invited else None
        endpoint = self.enter_context(closing(Endpoint(name, LOOPBACK, self._answer, timeout, invitation, public)))
        assert not invited or endpoint.registration.wait(WAIT)
        return endpoint, Peer(name, name, endpoint.address)

    def _answer(self, path):
        self.asked.append(path)
        return iter(self.streams[path])

    def proxy(self, target):
        return self.enter_context(closing(Proxy(target)))


def run_of(sites, **timeouts):
    """Return a gateway in front of a lighthouse whose quorums have at least this many sites."""
    server = coordination().LighthouseServer("127.0.0.1:0", sites, **FOREVER | timeouts)
    inner = ("127.0.0.1", host_and_port(server.address())[1])
    run = Loopback(inner)
    run.callback(server.shutdown)
    run.plain_lighthouse = inner
    return run


def read(endpoint, peer, path, size):
    data = bytearray(size)
    with closing(endpoint.download(peer, path)) as download:
        download.fill(memoryview(data))
    return bytes(data)


class Proxy:
    """Forwards connections to a target. `recorded` has the bytes of each direction of each."""

    def __init__(self, target):
        self.recorded = []
        self._target = target
        self._sockets = []
        self._forgotten = set()
        self._server = socket.create_server(LOOPBACK)
        self.address = self._server.getsockname()
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    @property
    def connections(self):
        return len(self._sockets) // 2

    def has_seen(self, data):
        return any(data in stream for stream in self.recorded)

    def forget(self):
        """Drop the bytes of all present connections without a word, as a NAT does that has restarted."""
        self._forgotten.update(self._sockets)

    def _accept(self):
        with suppress(OSError):
            while True:
                near = self._server.accept()[0]
                far = socket.socket()
                self._sockets += [near, far]
                far.connect_ex(self._target)
                in_background(lambda near=near, far=far: self._pass_on(near, far))
                in_background(lambda near=near, far=far: self._pass_on(far, near))

    def _pass_on(self, source, target):
        stream = bytearray()
        self.recorded.append(stream)
        with suppress(OSError):
            while data := source.recv(1 << 16):
                stream += data
                if source not in self._forgotten:
                    target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def close(self):
        self._server.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        for one in (self._server, *self._sockets):
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()


def answer_to(address, data, context=None):
    """Send bytes, with TLS if there is a context; return all that comes back until the listener hangs up."""
    answer = b""
    with ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(address, WAIT))
        try:
            if context is not None:
                connection = stack.enter_context(context.wrap_socket(connection))
            connection.sendall(data)
            while received := connection.recv(1 << 16):
                answer += received
        except TimeoutError:
            raise
        except OSError:
            pass
    return answer


def framed(*messages):
    texts = [message if isinstance(message, bytes) else message.model_dump_json().encode() for message in messages]
    return b"".join(len(text).to_bytes(4, "little") + text for text in texts)
