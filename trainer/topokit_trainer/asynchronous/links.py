"""Tensors between two ranks, over a TCP connection that is made for one exchange and closed after it."""

from __future__ import annotations

import json
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.ranks.raw_bytes import as_bytes

LONGEST = 4096  # bytes of a line of JSON


class Link:
    """One end of a connection; an OSError tells that it is broken, or that the other end was silent for too long."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connection, self._reader = connection, connection.makefile("rb")

    def close(self) -> None:
        """Close it; the other end notices at once."""
        with suppress(OSError):  # the other end was faster
            self.connection.shutdown(socket.SHUT_RDWR)
        self._reader.close()
        self.connection.close()

    def send_json(self, message: dict[str, Any]) -> None:
        """Send a short message."""
        self._write(json.dumps(message).encode() + b"\n")

    def receive_json(self) -> dict[str, Any]:
        """Receive a short message."""
        with suppress(ValueError, TypeError):
            return dict(json.loads(self._reader.readline(LONGEST)))
        raise ConnectionError("the other end is closed, or no rank of this run")

    def send(self, tensors: Sequence[Tensor]) -> None:
        """Send tensors."""
        for values in tensors:
            self._write(as_bytes(values.detach().cpu().contiguous()).numpy())

    def receive(self, like: Sequence[Tensor]) -> list[Tensor]:
        """Receive tensors; ``like`` has their shapes, types and devices."""
        received = [torch.empty(values.shape, dtype=values.dtype) for values in like]
        for values in received:
            if self._reader.readinto(as_bytes(values).numpy().data) < values.nbytes:
                raise ConnectionError("the other rank has closed the connection")
        return [values.to(other.device) for values, other in zip(received, like, strict=True)]

    def exchange(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Send tensors and receive the other end's, which have the same form, both ways at once.

        Each end then acknowledges. So both get the tensors or neither does, unless the connection breaks while an
        acknowledgement is under way.
        """
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(self.send, tensors)
            received = self.receive(tensors)
            sending.result()
        self.send_json({})
        self.receive_json()
        return received

    def _write(self, data: Any) -> None:
        left = memoryview(data)
        while left:  # the time-out of `sendall` would be for the whole, not for silence
            left = left[self.connection.send(left) :]
