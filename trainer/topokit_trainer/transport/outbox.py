"""The HTTP server of a rank, from which other sites fetch, and the requests by which they do.

There is no process group to rebuild when sites change. A rank offers items, such as its state, and one stream of
messages for each peer. Time-outs are for silence, not for a whole transfer, so a slow link is told from a broken one.
"""

from __future__ import annotations

import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler
from queue import SimpleQueue
from socketserver import ThreadingTCPServer
from threading import Condition, Thread
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from topokit_trainer.transport import encoding
from topokit_trainer.transport.encoding import Encoded
from topokit_trainer.transport.meter import READ_SIZE, Meter, Progress

Address: TypeAlias = tuple[str, int]

PATIENCE = 600.0  # seconds of waiting for a peer that lives and does not deliver
POLL = 0.1  # seconds after which a request is answered with "not yet"
# One byte precedes each message of a stream. Receivers know the sizes.
FOLLOWS = b"+"
GAP = b"-"  # the sender has not received this message itself
ALIVE = b"."  # the sender is still waiting, or computing
FAILURES = (OSError, HTTPException, ValueError)


class Item(NamedTuple):
    """Something to fetch; `borrowed` says that its tensors are the live ones, which change after the next quorum."""

    value: Encoded
    borrowed: bool


class Outbox(ThreadingTCPServer):
    """What this rank has published since the last quorum.

    frozen: returns frozen tensors by their indices, whatever the quorum
    channel: the routes of this quorum's messages. A peer that expects other ones gets no messages, not wrong ones.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, frozen: Callable[[list[int]], list[Tensor]]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, 0), _Handler)
        self.address: Address = (host, self.server_address[1])
        self.frozen = frozen
        self.bytes_sent = 0
        self.digest = ""
        self.channel = ""
        self.changed = Condition()
        self.items: dict[str, Item] = {}
        self.streams: dict[str, deque[Tensor | None]] = {}
        self.complete = False  # whether nothing more is published for this quorum
        Thread(target=self.serve_forever, args=(POLL,), daemon=True).start()

    def begin(self, digest: str) -> None:
        """Drop what belongs to the quorum before."""
        with self.changed:
            self.digest = digest
            self.channel = ""
            self.items = {}
            self.streams = {}
            self.complete = False
            self.changed.notify_all()

    def close(self) -> None:
        """Stop serving; peers that still wait for something get an answer."""
        self.end()
        self.shutdown()
        self.server_close()

    def end(self) -> None:
        """Tell those who wait that nothing more is published for this quorum."""
        with self.changed:
            self.complete = True
            self.changed.notify_all()

    def publish(self, what: str, value: Encoded, borrowed: bool = False) -> None:
        """Offer something until the next quorum. A download that has begun by then goes on, unless it is borrowed."""
        with self.changed:
            self.items[what] = Item(value, borrowed)
            self.changed.notify_all()

    def send(self, peer: str, message: Tensor | None) -> None:
        """Append bytes on the CPU to the stream for a peer."""
        with self.changed:
            self.streams.setdefault(peer, deque()).append(message)
            self.changed.notify_all()


class _Handler(BaseHTTPRequestHandler):
    server: Outbox
    disable_nagle_algorithm = True
    timeout = PATIENCE

    def handle(self) -> None:
        with suppress(OSError):  # the peer has gone
            super().handle()

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing."""

    def do_GET(self) -> None:
        digest, _, what = self.path.removeprefix("/").partition("/")
        box = self.server
        if digest == "frozen":
            self._send_frozen(what)
            return
        with box.changed:
            known = box.changed.wait_for(lambda: box.digest == digest, POLL)
        if not known:
            self._answer(HTTPStatus.NOT_FOUND)
        elif what.startswith("stream/"):
            channel, _, peer = what.removeprefix("stream/").partition("/")
            self._send_stream(digest, channel, peer)
        else:
            self._send_item(digest, what)

    def _answer(self, status: HTTPStatus) -> None:
        self._write(f"{self.protocol_version} {status.value} {status.phrase}\r\n\r\n".encode())

    def _write(self, data: bytes | memoryview) -> None:
        with self.server.changed:
            self.server.bytes_sent += len(data)
        self.wfile.write(data)

    def _send_frozen(self, indices: str) -> None:
        try:
            tensors = self.server.frozen([int(index) for index in indices.split(",")])
        except (ValueError, IndexError):
            self._answer(HTTPStatus.BAD_REQUEST)
            return
        self._answer(HTTPStatus.OK)
        for piece in encoding.encode(tensors).pieces():
            self._write(piece)

    def _send_item(self, digest: str, what: str) -> None:
        box = self.server
        with box.changed:
            box.changed.wait_for(lambda: what in box.items or box.complete, POLL)
            item = box.items.get(what) if box.digest == digest else None
            over = box.complete or box.digest != digest
        if item is None:
            self._answer(HTTPStatus.GONE if over else HTTPStatus.ACCEPTED)
            return
        self._answer(HTTPStatus.OK)
        for piece in item.value.pieces():
            if item.borrowed and box.digest != digest:
                return
            self._write(piece)

    def _send_stream(self, digest: str, channel: str, peer: str) -> None:
        box = self.server
        self._answer(HTTPStatus.OK)
        while True:
            with box.changed:
                box.changed.wait_for(lambda: box.streams.get(peer) or box.complete or box.digest != digest, POLL)
                queued = box.streams.get(peer)
                if box.digest != digest or box.channel not in ("", channel) or (box.complete and not queued):
                    return
                messages = [queued.popleft()] if queued else []
            if not messages:
                self._write(ALIVE)
            elif messages[0] is None:
                self._write(GAP)
            else:
                self._write(FOLLOWS)
                for piece in messages[0].split(encoding.PIECE):  # not joined with the marker: a copy would hold the GIL
                    self._write(piece.numpy().data)


@contextmanager
def _response(address: Address, path: str, timeout: float) -> Iterator[HTTPResponse]:
    """Ask until a rank answers; raise OSError if it is silent, or does not learn of the quorum in time."""
    began = time.monotonic()
    limits = {HTTPStatus.ACCEPTED.value: PATIENCE, HTTPStatus.NOT_FOUND.value: timeout}
    while True:
        with closing(HTTPConnection(*address, timeout=timeout)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                if response.status == HTTPStatus.OK:
                    yield response
                    return
        if time.monotonic() - began >= limits.get(response.status, 0):
            raise OSError(f"{path}: {response.reason}")


def _fill(response: HTTPResponse, progress: Progress, buffer: memoryview) -> None:
    """Read into a buffer. The GIL is free meanwhile, so that heartbeats go on."""
    while len(buffer):
        size = response.readinto(buffer[:READ_SIZE])
        if not size:
            raise OSError("the transfer broke off")
        progress.advance(size)
        buffer = buffer[size:]


def fetch(address: Address, path: str, timeout: float, meter: Meter | None = None) -> Encoded | None:
    """Return an item of a rank, or None if it does not arrive."""
    with suppress(*FAILURES), _response(address, path, timeout) as response, (meter or Meter()).item() as progress:
        return encoding.read(partial(_fill, response, progress), progress.expect)
    return None


class Inflow:
    """Reads the stream of one peer in a thread, one expected message after the other."""

    def __init__(self, address: Address, path: str, timeout: float, meter: Meter | None = None) -> None:
        self._meter = meter or Meter()
        self._expected: SimpleQueue[tuple[int, Future[Tensor | None]] | None] = SimpleQueue()
        Thread(target=self._read, args=(address, path, timeout), daemon=True).start()

    def expect(self, size: int) -> Future[Tensor | None]:
        """Return the next message: its bytes, None for a gap, or an OSError once the stream has broken off."""
        future: Future[Tensor | None] = Future()
        self._expected.put((size, future))
        return future

    def close(self) -> None:
        """End the thread after the messages that are expected."""
        self._expected.put(None)

    def _read(self, address: Address, path: str, timeout: float) -> None:
        expected = self._expected.get()
        with suppress(*FAILURES), _response(address, path, timeout) as response:
            while expected is not None:
                expected[1].set_result(_next_message(response, expected[0], self._meter))
                expected = self._expected.get()
        while expected is not None:
            expected[1].set_exception(OSError("the stream broke off"))
            expected = self._expected.get()


def _next_message(response: HTTPResponse, size: int, meter: Meter) -> Tensor | None:
    until = time.monotonic() + PATIENCE
    marker = ALIVE
    while marker == ALIVE and time.monotonic() < until:
        marker = response.read(1)
    if marker == GAP:
        return None
    if marker != FOLLOWS:
        raise OSError("the stream broke off")
    message = torch.empty(size, dtype=torch.uint8)
    with meter.message() as progress:  # only now: until the marker came, the sender was computing
        _fill(response, progress, message.numpy().data)
    return message
