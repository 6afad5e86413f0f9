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
    """One end of a connection. Its methods raise `OSError` if the connection breaks or times out."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connection = connection
        self._reader = connection.makefile("rb")

    def close(self) -> None:
        """Close the connection, which the other end notices immediately."""
        with suppress(OSError):  # the other end has already closed the connection
            self.connection.shutdown(socket.SHUT_RDWR)
        self._reader.close()
        self.connection.close()

    def send_json(self, message: dict[str, Any]) -> None:
        """Send a short message."""
        self._send_all_bytes(json.dumps(message).encode() + b"\n")

    def receive_json(self) -> dict[str, Any]:
        """Receive a short message."""
        with suppress(ValueError, TypeError):
            return dict(json.loads(self._reader.readline(MAX_JSON_BYTES)))
        raise ConnectionError("the other end has closed the connection, or is not a rank of this run")

    def send(self, tensors: Sequence[Tensor]) -> None:
        """Send tensors."""
        for values in tensors:
            self._send_all_bytes(as_bytes(values.detach().cpu().contiguous()).numpy())

    def receive(self, like: Sequence[Tensor], inbox: Sequence[Tensor] = ()) -> list[Tensor]:
        """Receive tensors with the shapes, dtypes and devices of ``like``. `inbox` has buffers on the CPU to reuse."""
        received = inbox or [torch.empty(values.shape, dtype=values.dtype) for values in like]
        for values in received:
            if self._reader.readinto(as_bytes(values).numpy().data) < values.nbytes:
                raise ConnectionError("the other rank has closed the connection")
        return [values.to(other.device) for values, other in zip(received, like, strict=True)]

    def exchange(self, tensors: Sequence[Tensor], inbox: Sequence[Tensor] = ()) -> list[Tensor]:
        """Send tensors and simultaneously receive the other end's, which have the same shapes.

        Each end then sends an acknowledgement. So either both ends succeed or both fail, unless the connection breaks
        while an acknowledgement is in flight.
        """
        # Another thread would copy on another CUDA stream, before this thread's stream has computed the values.
        on_cpu = [values.detach().cpu() for values in tensors]
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(self.send, on_cpu)
            received = self.receive(tensors, inbox)
            sending.result()
        self.send_json({})
        self.receive_json()
        return received

    def _send_all_bytes(self, data: Any) -> None:
        unsent = memoryview(data)
        while unsent:  # with `sendall`, the timeout would limit the whole transfer instead of each pause
            sent_bytes = self.connection.send(unsent)
            unsent = unsent[sent_bytes:]
