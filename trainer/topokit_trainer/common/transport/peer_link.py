"""Send tensors between two ranks, over a TCP connection that lasts for one exchange."""

from __future__ import annotations

import json
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.ranks.raw_bytes import as_bytes

MAX_JSON_BYTES = 4096  # the maximum length of a JSON message, in bytes


class PeerLink:
    """One end of a connection. Its methods raise `OSError` if the connection breaks or times out.

    After a time-out, `receive_json` may be called again. That is why there is no reader from ``socket.makefile``.
    """

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connection = connection
        self._unread = b""  # bytes that have arrived with a JSON message

    def close(self) -> None:
        """Close the connection, which the other end notices immediately."""
        with suppress(OSError):  # the other end has already closed the connection
            self.connection.shutdown(socket.SHUT_RDWR)
        self.connection.close()

    def detach(self) -> PeerLink:
        """Return a new link that takes over the connection. Closing this link then has no effect."""
        link = PeerLink(socket.socket(fileno=self.connection.detach()))
        link._unread = self._unread
        return link

    def send_json(self, message: dict[str, Any]) -> None:
        """Send a short message."""
        self._send_all_bytes(json.dumps(message).encode() + b"\n")

    def receive_json(self) -> dict[str, Any]:
        """Receive a short message."""
        while b"\n" not in self._unread and len(self._unread) < MAX_JSON_BYTES:
            arrived = self.connection.recv(MAX_JSON_BYTES)
            if not arrived:
                raise ConnectionError("the other rank has closed the connection")
            self._unread += arrived
        line, _, self._unread = self._unread.partition(b"\n")
        with suppress(ValueError, TypeError):
            return dict(json.loads(line))
        raise ConnectionError("the other end is not a rank of this run")

    def send(self, tensors: Sequence[Tensor]) -> None:
        """Send tensors."""
        for values in tensors:
            self._send_all_bytes(as_bytes(values.detach().cpu().contiguous()).numpy())

    def receive(self, like: Sequence[Tensor], inbox: Sequence[Tensor] = ()) -> list[Tensor]:
        """Receive tensors with the shapes, dtypes and devices of ``like``. `inbox` has buffers on the CPU to reuse."""
        received = inbox or [torch.empty(values.shape, dtype=values.dtype, device="cpu") for values in like]
        for values in received:
            self._receive_all_bytes(as_bytes(values).numpy().data)
        return [values.to(other.device) for values, other in zip(received, like, strict=True)]

    def exchange(self, tensors: Sequence[Tensor], inbox: Sequence[Tensor] = ()) -> list[Tensor]:
        """Send tensors and simultaneously receive the other end's, which have the same shapes.

        Each end then sends an acknowledgement, which the other end reads with `receive_json`. The exchange has
        succeeded if both ends have sent one. So after this call, only the other end decides the outcome.
        """
        # Another thread would copy on another CUDA stream, before this thread's stream has computed the values.
        on_cpu = [values.detach().cpu() for values in tensors]
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(self.send, on_cpu)
            received = self.receive(tensors, inbox)
            sending.result()
        self.send_json({})
        return received

    def _receive_all_bytes(self, buffer: memoryview) -> None:
        filled = min(len(buffer), len(self._unread))
        buffer[:filled] = self._unread[:filled]
        self._unread = self._unread[filled:]
        while filled < len(buffer):
            arrived = self.connection.recv_into(buffer[filled:])
            if not arrived:
                raise ConnectionError("the other rank has closed the connection")
            filled += arrived

    def _send_all_bytes(self, data: Any) -> None:
        unsent = memoryview(data)
        while unsent:  # with `sendall`, the timeout would limit the whole transfer instead of each pause
            sent_bytes = self.connection.send(unsent)
            unsent = unsent[sent_bytes:]
