"""Reads a stream whose frames arrive on several connections; the module `uploads` describes the format.

A clock measures the time during which the bytes are in transit. A sender that has nothing to send announces a pause at
once, with its offset in the stream. The clock starts when a frame begins to arrive, and stops when all bytes before a
pause have arrived. The clock therefore excludes the time in which the sender computes or waits for a third site, and
the time until the reader asks for the bytes.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from secrets import token_hex
from threading import Condition, Lock, Thread

from topokit_trainer.elastic.connections.clock import TICK, after, now
from topokit_trainer.elastic.connections.connection import PATIENCE, Connection, StreamRequest
from topokit_trainer.elastic.connections.pool import Pool
from topokit_trainer.elastic.connections.uploads import END, FRAME, LARGEST_FRAME, SMALLEST_FRAME

AHEAD = 1 << 25  # the maximum number of bytes to buffer ahead of the reader
RETRY_SHARE = 1 / 3  # after this fraction of the time-out without an answer, a new connection is tried


class StreamDownload:
    """A byte stream that is downloaded from a peer over one or more connections.

    One thread reads the stream with `fill`. Each connection has its own receiving thread.

    Parameters
    ----------
    timeout : float
        The seconds without data after which the stream counts as broken.

    Attributes
    ----------
    clock : FlowClock
        Measures the time during which bytes were in transit.
    """

    def __init__(self, pool: Pool, path: str, timeout: float) -> None:
        self.clock = FlowClock()
        self._pool = pool
        self._request = StreamRequest(transfer=token_hex(8), path=path)
        self._timeout = timeout
        self._changed = Condition()
        self._frames: dict[int, memoryview] = {}  # by offset
        self._buffered = 0  # the bytes in `_frames`, plus those of the frames that are still arriving
        self._position = 0  # the offset of the next frame for the reader
        self._rest = memoryview(b"")  # the unread part of the reader's current frame
        self._length: int | None = None  # known once the sender has ended the stream
        self._connections: set[Connection] = set()
        self._started = 0  # the number of connection threads that were started
        self._running = 0
        self._answered = 0  # connections on which the peer has answered
        self._retried = False
        self._closed = False
        self._last_frame: float | None = None  # the last frame's arrival time; None after sender or reader paused
        connections = pool.take() or [pool.connect()]
        self._heard = now()
        with self._changed:
            for connection in connections:
                self._start(connection)

    # The reader

    def fill(self, buffer: memoryview) -> None:
        """Fill `buffer` with the next bytes of the stream. Raise OSError if the stream ends or breaks first."""
        while buffer:
            if not self._rest:
                self._rest = self._next_frame()
            size = min(len(buffer), len(self._rest))
            buffer[:size] = self._rest[:size]
            buffer = buffer[size:]
            self._rest = self._rest[size:]

    def _next_frame(self) -> memoryview:
        began = now()
        with self._changed:
            while self._position not in self._frames:
                self._wait(began)
            frame = self._frames.pop(self._position)
            self._position += len(frame)
            self._buffered -= len(frame)
            self._changed.notify_all()
            return frame

    def _wait(self, began: float) -> None:
        silence = now() - max(self._heard, began)
        is_overdue = not self._running or silence >= RETRY_SHARE * self._timeout
        if is_overdue and not self._answered and not self._retried:
            # Connections may have died unnoticed while they were idle, for example if a NAT router dropped them.
            self._retried = True
            self._pool.drop_idle()
            self._start(None)
        if self._position == self._length or not self._running:
            raise ConnectionError("the stream has ended")
        if silence >= self._timeout or now() - began >= PATIENCE:
            for connection in self._connections:
                connection.close()
            raise TimeoutError("the peer is silent")
        self._changed.wait(min(self._timeout - silence, TICK))

    def close(self) -> None:
        """Stop reading. Each connection returns to the pool if the stream ends, or is closed if more data arrives."""
        with self._changed:
            self._closed = True
            self._frames.clear()
            self._changed.notify_all()

    # The connections

    def _start(self, connection: Connection | None) -> None:
        self._started += 1
        self._running += 1
        Thread(target=self._run, args=(connection,), daemon=True).start()

    def _run(self, connection: Connection | None) -> None:
        is_reusable = False
        try:
            connection = connection or self._pool.connect()
            with self._changed:
                self._connections.add(connection)
            if not self._closed:
                self._ask(connection)
                self._receive_frames(connection)
            is_reusable = True
        except OSError:
            pass  # if a frame was lost with this connection, the reader gets an error
        finally:
            self._release(connection, is_reusable)

    def _release(self, connection: Connection | None, is_reusable: bool) -> None:
        with self._changed:
            if connection is not None:
                self._connections.discard(connection)
                if is_reusable:
                    self._pool.put(connection)
                else:
                    connection.close()
            self._running -= 1
            self._changed.notify_all()

    def _ask(self, connection: Connection) -> None:
        began = time.monotonic()
        connection.send(self._request)
        if connection.read(FRAME.size, after(PATIENCE)) != FRAME.pack(0, 0):
            raise ConnectionError("the answer is malformed")
        self._pool.width.note_round_trip(time.monotonic() - began)
        with self._changed:
            self._answered += 1
            self._heard = now()

    def _receive_frames(self, connection: Connection) -> None:
        while True:
            offset, size = FRAME.unpack(connection.read(FRAME.size))
            if size in (0, END):
                self.clock.sender_pauses(offset)
            if size == END:
                self._length = offset
                return
            if size == 0:
                self._note_pause(offset)
                continue
            self._reserve(offset, size)
            self.clock.frame_begins(size)
            frame = memoryview(bytearray(size))
            rest = frame
            while rest:
                rest = rest[connection.read_into(rest) :]
                self._heard = now()
            self.clock.frame_ends(size)
            self._deliver(offset, frame)

    def _note_pause(self, offset: int) -> None:
        with self._changed:
            self._last_frame = None
            if offset <= self._position:  # otherwise a frame is missing, and keep-alives must not prevent the time-out
                self._heard = now()

    def _reserve(self, offset: int, size: int) -> None:
        """Validate a frame's header before allocating memory, and wait until the frame fits in the buffer."""
        if not 0 < size <= LARGEST_FRAME:
            raise ConnectionError(f"a frame cannot have {size} bytes")
        with self._changed:
            while offset + size > self._position + AHEAD and not self._closed:
                self.clock.stop()
                self._changed.wait()
                self._last_frame = None
            if self._closed:
                raise ConnectionError("nobody reads the stream")
            if offset < self._position or self._buffered + size > AHEAD:
                raise ConnectionError("frames overlap")
            self._buffered += size

    def _deliver(self, offset: int, frame: memoryview) -> None:
        width = self._pool.width
        with self._changed:
            arrived = time.monotonic()
            if self._last_frame is not None:
                width.count(self._answered, len(frame), arrived - self._last_frame)
            self._last_frame = arrived
            self._frames[offset] = frame
            if offset == self._position:
                self._changed.notify_all()
            if offset >= SMALLEST_FRAME:  # a short stream is not worth a handshake
                while self._started < width.wanted:
                    self._start(None)


class FlowClock:
    """Measures how long one stream's bytes are in transit, excluding the sender's pauses. It is thread-safe."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._lock = Lock()
        self._since: float | None = None  # None while the clock is stopped
        self._seconds = 0.0
        self._begun = 0  # bytes of the frames that have begun to arrive
        self._arrived = 0
        self._paused_at = 0  # the offset of the sender's latest pause

    def frame_begins(self, size: int) -> None:
        """Note that the header of a frame has arrived."""
        with self._lock:
            self._begun += size
            if self._since is None:
                self._since = self._now()

    def frame_ends(self, size: int) -> None:
        """Note that the whole frame has arrived."""
        with self._lock:
            self._arrived += size
            self._stop_if_idle()

    def sender_pauses(self, offset: int) -> None:
        """Record that the sender has paused at `offset`. Earlier frames may still arrive on other connections."""
        with self._lock:
            self._paused_at = max(self._paused_at, offset)
            self._stop_if_idle()

    def stop(self) -> None:
        """Stop the clock until the next frame begins. Call this when the receiver itself delays the stream."""
        with self._lock:
            self._stop()

    def take(self) -> float:
        """Return the transit time in seconds that has accumulated since the last call, and reset it."""
        with self._lock:
            seconds = self._seconds
            self._seconds = 0.0
            if self._since is not None:
                now = self._now()
                seconds += now - self._since
                self._since = now
            return seconds

    def _stop_if_idle(self) -> None:
        if self._begun == self._arrived == self._paused_at:
            self._stop()

    def _stop(self) -> None:
        if self._since is not None:
            self._seconds += self._now() - self._since
            self._since = None
