"""Answer peers' requests. A stream is split into frames, and each frame is sent on whichever connection is free.

A frame is an offset in the stream, a size, and that many bytes. A frame of size 0 is a keep-alive from a sender that
has nothing to send; it is also the first answer to a request. A frame of size `END` is the last frame on each
connection, which is then free for the next request.
"""

from __future__ import annotations

import struct
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from threading import Lock
from typing import TypeAlias

from topokit_trainer.elastic.connections.connection import ACCEPTED, LONGEST_REQUEST, Connection, StreamRequest

# The chunks of a stream. The iterator yields empty chunks while it waits for data. An OSError ends the stream.
Pieces: TypeAlias = Iterator[bytes | memoryview]

FRAME = struct.Struct("<Qi")
END = -1
SMALLEST_FRAME = 1 << 15  # bytes, except at the end of a piece
LARGEST_FRAME = 1 << 20
# The target time to send one frame. Small frames spread evenly over slow connections, and large frames save CPU time.
FRAME_SECONDS = 0.02
REMEMBERED = 1024  # the number of finished transfers to remember, because a late connection may still request them


class _Stream:
    """The unsent part of a stream, from which several threads take frames."""

    def __init__(self, pieces: Pieces) -> None:
        self._lock = Lock()
        self._pieces = pieces
        self._rest = memoryview(b"")
        self._offset = 0

    def next_frame(self, largest: int) -> tuple[int, memoryview | None]:
        """Return the offset and the bytes of the next frame. At the end of the stream, the bytes are None."""
        with self._lock:
            if not self._rest:
                piece = None
                with suppress(OSError):
                    piece = next(self._pieces, None)
                if piece is None:
                    return self._offset, None
                self._rest = memoryview(piece)
            offset = self._offset
            data = self._rest[:largest]
            self._rest = self._rest[largest:]
            self._offset += len(data)
            return offset, data

    def end(self) -> None:
        """Discard the unsent part of the stream, and release its memory."""
        with self._lock:
            self._pieces = iter(())
            self._rest = memoryview(b"")


class Uploads:
    """Serves the streams that peers request from this rank.

    Parameters
    ----------
    answer : callable
        Returns the stream for a requested path.
    """

    def __init__(self, answer: Callable[[str], Pieces]) -> None:
        self.bytes_sent = 0
        self._answer = answer
        self._lock = Lock()
        self._streams: dict[str, _Stream] = {}
        self._ended: deque[str] = deque()
        self._closed = False

    def serve(self, connection: Connection) -> None:
        """Answer the requests on a connection until the connection closes."""
        with closing(connection), suppress(OSError):
            connection.write(ACCEPTED)
            while True:
                request = connection.receive(StreamRequest, longest=LONGEST_REQUEST)
                if self._closed:
                    return
                self._send(request, connection)

    def _send(self, request: StreamRequest, connection: Connection) -> None:
        with self._lock:
            is_first = request.transfer not in self._streams
            if is_first:
                self._streams[request.transfer] = _Stream(self._answer(request.path))
            stream = self._streams[request.transfer]
        try:
            self._send_frames(stream, connection)
        finally:
            stream.end()  # also if this connection broke, because the stream then lacks a frame
            if is_first:
                self._forget_later(request.transfer)

    def _send_frames(self, stream: _Stream, connection: Connection) -> None:
        self._write(connection, FRAME.pack(0, 0))
        sent = 0
        seconds = 0.1  # so that the first bytes, which only fill buffers, do not look like a high rate
        while True:
            size = int(sent / seconds * FRAME_SECONDS)
            offset, data = stream.next_frame(min(max(size, SMALLEST_FRAME), LARGEST_FRAME))
            if data is None:
                self._write(connection, FRAME.pack(offset, END))
                return
            began = time.monotonic()
            self._write(connection, FRAME.pack(offset, len(data)) + data)
            seconds += time.monotonic() - began
            sent += len(data)

    def _write(self, connection: Connection, frame: bytes) -> None:
        with self._lock:
            self.bytes_sent += len(frame)
        connection.write(frame)

    def _forget_later(self, transfer: str) -> None:
        with self._lock:
            self._ended.append(transfer)
            if len(self._ended) > REMEMBERED:
                del self._streams[self._ended.popleft()]

    def close(self) -> None:
        """Answer no new requests; streams that have begun are completed."""
        self._closed = True
