"""Download the items and the messages that another site offers in its `Outbox`."""

from __future__ import annotations

from concurrent.futures import Future
from contextlib import closing
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, NamedTuple

import torch
from torch import Tensor

from topokit_trainer.common.logger import logger
from topokit_trainer.elastic.connections.downloads import StreamDownload
from topokit_trainer.elastic.connections.endpoint import Endpoint
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers.encoding import Encoded, UnexpectedItemError
from topokit_trainer.elastic.transfers.meter import READ_SIZE, Meter, TransferProgress
from topokit_trainer.elastic.transfers.outbox import FOLLOWS, GAP


class Source(NamedTuple):
    """The location of a download: a `path` on a `peer`, and the local `endpoint` that requests it."""

    endpoint: Endpoint
    peer: Peer
    path: str

    def open(self) -> StreamDownload:
        """Start the download. Raise OSError if the peer cannot be reached."""
        return self.endpoint.download(self.peer, self.path)


def fetch(source: Source, meter: Meter | None = None, like: Any = None) -> Encoded | None:
    """Download one item from a peer, or return None if that fails. `like` is passed to `encoding.read`."""
    try:
        with closing(source.open()) as download:
            if _marker(download) != FOLLOWS:
                return None
            with (meter or Meter()).item() as progress:
                return encoding.read(partial(_fill, download, progress), progress.expect, like)
    except UnexpectedItemError as error:
        logger.warning(f"refused a download from {source.peer.site}: {error}")
        return None
    except (OSError, ValueError):
        return None


class Inflow:
    """Reads one peer's messages in a background thread, in the order of the calls of `expect`."""

    def __init__(self, source: Source, meter: Meter | None = None) -> None:
        self._meter = meter or Meter()
        self._expected: SimpleQueue[tuple[int, Future[Tensor | None]] | None] = SimpleQueue()
        Thread(target=self._read, args=(source,), daemon=True).start()

    def expect(self, size: int) -> Future[Tensor | None]:
        """Return a future for the next message, which has `size` bytes.

        The result is None if the sender marked the message as missing. The future raises OSError if the stream broke.
        """
        future: Future[Tensor | None] = Future()
        self._expected.put((size, future))
        return future

    def close(self) -> None:
        """Stop the reading thread once all messages requested with `expect` have been read."""
        self._expected.put(None)

    def _read(self, source: Source) -> None:
        expected = self._expected.get()
        try:
            with closing(source.open()) as download:
                while expected is not None:
                    expected[1].set_result(_next_message(download, expected[0], self._meter))
                    expected = self._expected.get()
        except OSError:
            pass  # the log records lost messages
        except Exception as error:  # such as a lack of memory or of threads; the pending futures must fail too
            logger.warning(f"cannot receive from {source.peer.site}: {error!r}")
        while expected is not None:
            expected[1].set_exception(OSError("the stream broke off"))
            expected = self._expected.get()


def _next_message(download: StreamDownload, size: int, meter: Meter) -> Tensor | None:
    marker = _marker(download)
    if marker == GAP:
        return None
    if marker != FOLLOWS:
        raise OSError("the stream is malformed")
    message = torch.empty(size, dtype=torch.uint8, device="cpu")
    _fill(download, meter.exchange, message.numpy().data)
    return message


def _marker(download: StreamDownload) -> bytes:
    marker = bytearray(1)
    download.fill(memoryview(marker))
    return bytes(marker)


def _fill(download: StreamDownload, progress: TransferProgress, buffer: memoryview) -> None:
    for start in range(0, len(buffer), READ_SIZE):
        part = buffer[start : start + READ_SIZE]
        download.fill(part)
        progress.advance(len(part), download.clock.take())
