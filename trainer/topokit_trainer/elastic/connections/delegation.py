"""Heartbeats and quorums of an invited site, which the gateway passes to torchft. The site needs no torchft.

Both ends of one connection write lines: a message in JSON, or an empty line as a heartbeat. Any bytes count as a
heartbeat, so a long report on a slow link does not get its site dropped. The gateway sends torchft a heartbeat only
when bytes arrive. An open connection is not enough, because the system keeps the connection of a stopped process open.

`TorchftClient` calls torchft directly. With an invitation, only the lighthouse's machine uses it.
"""

from __future__ import annotations

import math
import os
import platform
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from functools import partial
from threading import Lock
from typing import Any, Generic

from pydantic import BaseModel, ValidationError

from topokit.errors import TopokitError, how_to_install
from topokit_trainer.elastic.connections.clock import after, now
from topokit_trainer.elastic.connections.connection import (
    LONGEST_QUORUM,
    RELAY_BUFFER,
    Connection,
    Message,
    QuorumAnswer,
    QuorumMember,
    QuorumRequest,
    StallError,
    dial,
    in_background,
    splice,
)
from topokit_trainer.elastic.connections.host_port import Address, joined_address
from topokit_trainer.elastic.connections.listener import Port

LOOPBACK = "127.0.0.1"

KEY = "topokit"  # the entry of torchft's `data` that holds a site's report
TOO_LONG = "message length too large"  # in torchft's error for a message of more than 4 MiB


def coordination(needed_by: str = "the lighthouse", otherwise: str = "") -> Any:
    """Import and return ``torchft.coordination``. torchft's telemetry is part of its manager, which is not used.

    If torchft is missing, the error says what it is `needed_by`, and ends with the advice `otherwise`.
    """
    os.environ.setdefault("RUST_LOG", "error")  # otherwise torchft logs every quorum
    try:
        import torchft.coordination
    except ImportError as error:
        machine = platform.machine()
        if (sys.platform, machine) == ("linux", "x86_64"):
            why = f" ({error}); {how_to_install('elastic')}"
        else:
            why = f", which runs only on Linux on x86-64, but this machine is {sys.platform} on {machine}"
        raise TopokitError(f"{needed_by} needs torchft{why}{otherwise}") from None
    return torchft.coordination


class TorchftClient:
    """A connection to torchft's lighthouse for the site whose process is `replica`.

    A failure raises OSError if a retry can help, and otherwise `TopokitError`.
    """

    def __init__(self, address: Address, replica: str, timeout: float) -> None:
        self._replica = replica
        self._timeout = timedelta(seconds=timeout)
        with _as_os_errors():
            self._client = coordination().LighthouseClient(f"http://{joined_address(address)}", self._timeout)

    def heartbeat(self) -> None:
        """Send a heartbeat, and wait for the answer."""
        with _as_os_errors():
            self._client.heartbeat(self._replica, self._timeout)

    def idle(self, seconds: float) -> None:
        """Wait between two heartbeats."""
        time.sleep(seconds)

    def quorum(self, step: int, report: str) -> list[QuorumMember]:
        """Send a report, and wait for the members of the next quorum that includes this site."""
        with _as_os_errors():
            quorum = self._client.quorum(self._replica, timedelta(days=1), step=step, data={KEY: report})
        reports = [(member.replica_id, (member.data or {}).get(KEY)) for member in quorum.participants]
        return [QuorumMember(replica, text if isinstance(text, str) else "") for replica, text in reports]

    def close(self) -> None:
        """Do nothing: torchft closes the connection when its client is deleted."""


@contextmanager
def _as_os_errors() -> Iterator[None]:
    """Convert torchft's errors: TimeoutError if it gets no answer, and otherwise RuntimeError."""
    try:
        yield
    except TimeoutError:
        raise StallError("the lighthouse is silent") from None
    except RuntimeError as error:
        if TOO_LONG in str(error):
            raise TopokitError(
                "the reports of all sites together exceed the 4 MiB that the lighthouse can send; use fewer sites, or "
                "start them in smaller groups, with the same version of topokit"
            ) from None
        raise ConnectionError("the connection broke") from None


class _Lines(Generic[Message]):
    """One end of the connection. One thread receives messages of the given `kind`, and any thread may send."""

    def __init__(self, connection: Connection, kind: type[Message], timeout: float) -> None:
        self._connection = connection
        self._kind = kind
        self._timeout = timeout
        self._writing = Lock()
        self._buffer = memoryview(bytearray(RELAY_BUFFER))
        self._incomplete = bytearray()

    def send(self, message: BaseModel) -> None:
        with self._writing:
            self._connection.write(message.model_dump_json().encode() + b"\n")

    def send_heartbeat(self) -> None:
        if self._writing.acquire(blocking=False):  # otherwise the bytes of a message are on their way
            try:
                self._connection.write(b"\n", self._timeout)
            finally:
                self._writing.release()

    def receive(self, deadline: float = math.inf) -> list[Message]:
        """Wait for any bytes, and return the messages that they complete."""
        size = self._connection.read_into(self._buffer, deadline)
        first, *others = bytes(self._buffer[:size]).split(b"\n")
        self._incomplete += first
        if len(self._incomplete) > LONGEST_QUORUM:
            raise ConnectionError(f"a message has more than {LONGEST_QUORUM} bytes")
        if not others:
            return []
        lines = [bytes(self._incomplete), *others[:-1]]
        self._incomplete = bytearray(others[-1])
        try:
            return [self._kind.model_validate_json(line) for line in lines if line]
        except ValidationError:
            raise ConnectionError("a message is malformed") from None


class GatewayClient:
    """A site's end of the connection, with the methods and the errors of `TorchftClient`.

    The answers to `quorum` are received by the thread that calls `heartbeat` and `idle` in turn.
    """

    def __init__(self, connection: Connection, timeout: float) -> None:
        self._connection = connection
        self._timeout = timeout
        self._lines = _Lines(connection, QuorumAnswer, timeout)
        self._lock = Lock()
        self._requests = 0
        self._waiting: dict[int, Future[list[QuorumMember]]] = {}

    def heartbeat(self) -> None:
        """Send a heartbeat, and wait for the answer."""
        self._lines.send_heartbeat()
        self._receive(after(self._timeout))

    def idle(self, seconds: float) -> None:
        """Receive answers between two heartbeats."""
        deadline = after(seconds)
        with suppress(StallError):
            while now() < deadline:
                self._receive(deadline)

    def _receive(self, deadline: float) -> None:
        for answer in self._lines.receive(deadline):
            with self._lock:
                members = self._waiting.pop(answer.number, Future())
            if answer.error:
                members.set_exception(TopokitError(answer.error))
            else:
                members.set_result(answer.members)

    def quorum(self, step: int, report: str) -> list[QuorumMember]:
        """Send a report, and wait for the members of the next quorum that includes this site."""
        members: Future[list[QuorumMember]] = Future()
        with self._lock:
            self._requests += 1
            request = QuorumRequest(number=self._requests, step=step, report=report)
            self._waiting[request.number] = members
        self._lines.send(request)
        return members.result()

    def close(self) -> None:
        """Close the connection. Calls of `quorum` that are waiting raise OSError."""
        self._connection.close()
        with self._lock:
            while self._waiting:
                self._waiting.popitem()[1].set_exception(ConnectionError("the connection is closed"))


def serve_site(connection: Connection, replica: str, lighthouse: Address, timeout: float) -> None:
    """Pass a site's heartbeats and reports to torchft's `lighthouse`, until a connection ends with OSError."""
    lines = _Lines(connection, QuorumRequest, timeout)

    def answer(request: QuorumRequest) -> None:
        try:
            lines.send(QuorumAnswer(number=request.number, members=client.quorum(request.step, request.report)))
        except TopokitError as error:
            lines.send(QuorumAnswer(number=request.number, members=[], error=str(error)))
        except BaseException:
            connection.close()  # the site reconnects, and asks again
            raise

    with ThreadPoolExecutor() as pool, _cancellable_client(lighthouse, replica, timeout) as client, closing(connection):
        while True:
            for request in lines.receive():
                pool.submit(answer, request)
            client.heartbeat()
            lines.send_heartbeat()


@contextmanager
def _cancellable_client(lighthouse: Address, replica: str, timeout: float) -> Iterator[TorchftClient]:
    """Yield a client whose calls end with the context.

    torchft cannot cancel a call, and submits the report of a waiting call again after each quorum, even if its site is
    gone. The client therefore connects through a socket that this function can close.
    """

    def forward(accepted: Connection, _: Address) -> None:
        in_background(partial(splice, accepted, upstream))

    with closing(dial(lighthouse, None, None, timeout)) as upstream:
        with closing(Port((LOOPBACK, 0), forward)) as port:
            client = TorchftClient((LOOPBACK, port.number), replica, timeout)
            client.heartbeat()  # the port has accepted the connection once this returns
        yield client
