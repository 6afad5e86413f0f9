"""One TCP connection, plain or with TLS, which one thread may read while another writes or closes it.

Control messages precede the data on a connection. Each is a 4-byte length followed by JSON.
"""

from __future__ import annotations

import math
import selectors
import socket
import ssl
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing, suppress
from functools import partial
from threading import Lock, Thread
from typing import Any, Literal, NamedTuple, TypeVar

from pydantic import BaseModel, Field, ValidationError

from topokit_trainer.elastic.connections.clock import TICK, after, now
from topokit_trainer.elastic.connections.host_port import HOST, LAST_PORT, Address
from topokit_trainer.elastic.connections.invitation import Tls

T = TypeVar("T")
Message = TypeVar("Message", bound=BaseModel)

PATIENCE = 600.0  # seconds to wait for a peer that is alive, but does not send or read
MESSAGE_SECONDS = 10.0  # the time limit from the first byte of a message to its last byte
LONGEST_WAIT = 5.0  # seconds per poll without a deadline; it may not notice that the socket was closed
HEAD_START = 0.25  # seconds that each address of a name gets before the next one is tried too, as in RFC 8305
RELAY_BUFFER = 1 << 16
TCP_OPTIONS = {
    "TCP_NODELAY": 1,
    # Probes keep the entry of an idle connection in a NAT's table, and find a peer that has vanished.
    "TCP_KEEPIDLE": 15,
    "TCP_KEEPALIVE": 15,  # macOS's name for TCP_KEEPIDLE
    "TCP_KEEPINTVL": 5,
    "TCP_KEEPCNT": 6,
    # Limit the unsent bytes in the kernel. Otherwise one connection would queue frames that others could send sooner.
    "TCP_NOTSENT_LOWAT": 1 << 17,
}
Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)

LONGEST_GREETING = 1 << 12  # bytes; also the limit for a `Call`
LONGEST_REQUEST = 1 << 18  # bytes; a request for frozen tensors lists their indices
LONGEST_QUORUM = 1 << 24  # bytes; more than torchft accepts
GATEWAY_VERSION = 2  # of the messages between ranks and the gateway; sites of version 1 hold their own torchft clients
ACCEPTED = b"+"  # the reply with which the requested rank, or the gateway, accepts a greeting


class StallError(TimeoutError):
    """A connection is open, but the peer's bytes did not arrive in time."""


class Connection:
    """A TCP socket, with or without TLS, that several threads can use.

    Failures, time-outs and malformed messages all raise OSError. OpenSSL allows only one call at a time, so each socket
    call is non-blocking and made under a lock. Threads wait for the socket without holding that lock.
    """

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._lock = Lock()
        connected.setblocking(False)
        with suppress(OSError):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in TCP_OPTIONS.items():
            with suppress(OSError, AttributeError):  # some systems lack some of these options
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def peer(self) -> Address:
        """Return the numeric address of the other end."""
        host, port = socket.getnameinfo(self._socket.getpeername(), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
        return host, int(port)

    def secure(self, context: ssl.SSLContext, deadline: float) -> None:
        """Upgrade the connection to TLS. The handshake must complete by `deadline`, a value of `clock.now`."""
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        with self._lock:
            secured = context.wrap_socket(self._socket, server_side=is_server, do_handshake_on_connect=False)
            self._socket = secured
        self._complete(secured.do_handshake, selectors.EVENT_READ, deadline)

    def _complete(self, call: Callable[..., T], event: int, deadline: float, *arguments: Any) -> T:
        """Retry a non-blocking socket call until it succeeds. Raise TimeoutError at `deadline`."""
        while True:
            try:
                with self._lock:
                    return call(*arguments)
            except ssl.SSLWantReadError:
                awaited = selectors.EVENT_READ
            except ssl.SSLWantWriteError:
                awaited = selectors.EVENT_WRITE
            except BlockingIOError:
                awaited = event
            self._wait(awaited, deadline)

    def _wait(self, event: int, deadline: float) -> None:
        seconds = deadline - now()
        if seconds <= 0:
            raise StallError("the peer is silent")
        descriptor = self._socket.fileno()
        if descriptor < 0:
            raise ConnectionError("the connection is closed")
        with Selector() as selector:
            selector.register(descriptor, event)
            selector.select(LONGEST_WAIT if deadline == math.inf else min(seconds, TICK))

    def read_into(self, buffer: memoryview, deadline: float = math.inf) -> int:
        """Read at least one byte into `buffer`, and return the count. `deadline` is a value of `clock.now`."""
        size = self._complete(self._socket.recv_into, selectors.EVENT_READ, deadline, buffer)
        if not size:
            raise ConnectionError("the peer has closed the connection")
        return size

    def read(self, size: int, deadline: float = math.inf) -> bytes:
        """Read exactly `size` bytes."""
        data = bytearray(size)
        rest = memoryview(data)
        while rest:
            rest = rest[self.read_into(rest, deadline) :]
        return bytes(data)

    def write(self, data: bytes | memoryview, timeout: float = PATIENCE) -> None:
        """Write all of the data. Raise `StallError` if the peer takes none of it for `timeout` seconds."""
        rest = memoryview(data)
        while rest:
            rest = rest[self._complete(self._socket.send, selectors.EVENT_WRITE, after(timeout), rest) :]

    def send(self, message: BaseModel) -> None:
        """Send a message as JSON, preceded by its length."""
        text = message.model_dump_json().encode()
        self.write(len(text).to_bytes(4, "little") + text)

    def receive(self, kind: type[Message], deadline: float = math.inf, longest: int = LONGEST_GREETING) -> Message:
        """Read a message of at most `longest` bytes."""
        first = self.read(1, deadline)
        deadline = min(deadline, after(MESSAGE_SECONDS))
        size = int.from_bytes(first + self.read(3, deadline), "little")
        if size > longest:
            raise ConnectionError(f"a message has {size} bytes, but at most {longest} are allowed")
        try:
            return kind.model_validate_json(self.read(size, deadline))
        except ValidationError:
            raise ConnectionError("a message is malformed") from None

    def await_acceptance(self, deadline: float) -> None:
        """Wait for the peer to accept this side's greeting. Otherwise, close the connection and raise OSError."""
        try:
            if self.read(1, deadline) != ACCEPTED:
                raise ConnectionError("the peer is not a site of this run")
        except OSError:
            self.close()
            raise

    def is_quiet(self) -> bool:
        """Return whether the connection is open and has no unread data."""
        try:
            self.read(1, deadline=0)
        except OSError as error:
            return isinstance(error, StallError)
        return False

    def close(self) -> None:
        """Close the connection, also in forked processes that inherited it, and wake the threads that wait for it."""
        with self._lock:
            with suppress(OSError):
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # SSLSocket.shutdown would turn off TLS
            self._socket.close()


def hosts_of(address: Address) -> list[str]:
    """Return the numeric hosts that the name in `address` stands for, in the system's order of preference."""
    found = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(socket.getnameinfo(entry[4], socket.NI_NUMERICHOST)[0] for entry in found))


def _connect(address: Address, timeout: float) -> socket.socket:
    """Connect to whichever host of a name answers first. Tried in turn, each dead one would cost the whole time-out."""
    hosts = hosts_of(address)
    if len(hosts) == 1:
        return socket.create_connection((hosts[0], address[1]), timeout)
    attempts: list[Future[socket.socket]] = []
    pending: set[Future[socket.socket]] = set()
    winner = None
    while winner is None and (hosts or pending):
        if hosts:
            attempts.append(in_background(partial(socket.create_connection, (hosts.pop(0), address[1]), timeout)))
            pending.add(attempts[-1])
        done, pending = wait(pending, HEAD_START if hosts else None, FIRST_COMPLETED)
        winner = next((attempt for attempt in done if attempt.exception() is None), None)
    for attempt in attempts:
        if attempt is not winner:
            attempt.add_done_callback(close_if_connected)
    return (winner or attempts[-1]).result()


def close_if_connected(attempt: Future[socket.socket] | Future[Connection]) -> None:
    """Close the result of an attempt that has ended, and is not needed."""
    if attempt.exception() is None:
        attempt.result().close()


def describe_failure(error: OSError) -> str:
    """Return why an attempt to connect has failed, in words for the user."""
    if isinstance(error, StallError):
        return "the connection opens and then stalls; if a VPN or a tunnel is on the way, try a lower MTU"
    if isinstance(error, TimeoutError):
        return "no answer; a firewall may block the port"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused; nothing listens at that port"
    if isinstance(error, ssl.SSLEOFError):  # as behind a forwarded port at whose end nothing listens
        return "the peer has closed the connection"
    return error.strerror or str(error)


def dial(address: Address, tls: Tls | None, greeting: Greeting | None, timeout: float) -> Connection:
    """Connect to a listener, do the TLS handshake if `tls` is given, and send `greeting` if there is one."""
    try:
        connection = Connection(_connect(address, timeout))
    except (UnicodeError, OverflowError) as error:
        raise ConnectionError(f"the address is not valid: {error}") from None
    try:
        if tls is not None:
            connection.secure(tls.client, after(timeout))
        if greeting is not None:
            connection.send(greeting)
    except BaseException:
        connection.close()
        raise
    return connection


def speaks_tls(address: Address, timeout: float) -> bool:
    """Return whether the listener at `address` presents a TLS certificate."""
    try:
        with closing(dial(address, None, None, timeout)) as connection:
            distrustful = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            distrustful.check_hostname = False
            connection.secure(distrustful, after(timeout))
    except OSError as error:
        return isinstance(error, ssl.SSLCertVerificationError)
    return True


def splice(one: Connection, other: Connection) -> None:
    """Forward bytes between two connections until either one ends, and then close both."""
    in_background(lambda: _pass_on(other, one))
    _pass_on(one, other)


def _pass_on(source: Connection, target: Connection) -> None:
    buffer = memoryview(bytearray(RELAY_BUFFER))
    with suppress(OSError):
        while True:
            target.write(buffer[: source.read_into(buffer)])
    source.close()
    target.close()


def in_background(work: Callable[[], T]) -> Future[T]:
    """Run a function in a daemon thread, and return its future. Unlike an executor, this never delays exit."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


class Greeting(BaseModel):
    """The first message on a connection, sent by the side that opened it.

    Attributes
    ----------
    purpose : str
        ``"fetch"``: the sender will request streams from the rank `name`. ``"ask"``: the sender will request streams
        from the rank that connects to this listener with the token `name`. ``"offer"``: the sender is the rank with the
        token `name`, and will answer those requests. ``"register"``: the sender is the rank `name`, and will send and
        receive `Call` messages. ``"quorum"``: the sender is the site's process `name`, and will send heartbeats and
        reports. ``"lighthouse"``: the sender has version 1, and the connection carries torchft's protocol. Only the
        gateway accepts the last three.
    name : str
        A name or a token, depending on `purpose`.
    """

    purpose: Literal["fetch", "ask", "offer", "register", "quorum", "lighthouse"]
    name: str = ""


class Call(BaseModel):
    """Asks the rank `callee` to connect to the listener at `host` and `port`, and to present `token` there.

    If `host` is empty, the listener is the gateway. If `callee` is empty, the message is only a keep-alive. The
    gateway's first keep-alive has its `version`.
    """

    callee: str = ""
    token: str = ""
    host: str = Field(default="", pattern=f"^({HOST})?$")
    port: int = Field(default=0, ge=0, le=LAST_PORT)
    version: int = 1


class QuorumRequest(BaseModel):
    """A site's report for the next quorum. `number` counts the requests on one connection."""

    number: int
    step: int
    report: str


class QuorumMember(NamedTuple):
    """A site's process in a quorum, and the text of its report."""

    replica: str
    report: str


class QuorumAnswer(BaseModel):
    """The quorum that answers the `QuorumRequest` with the same `number`, or an `error` that a retry cannot fix."""

    number: int
    members: list[QuorumMember]
    error: str = ""


class StreamRequest(BaseModel):
    """Requests the stream at `path`. The stream is split over all connections that send the same `transfer` ID."""

    transfer: str = Field(max_length=32)
    path: str
