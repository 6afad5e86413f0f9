"""The ranks of a site, acting as one: with FSDP each talks to the same rank of a peer, otherwise rank 0 for all."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from threading import Thread
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor

from topokit_trainer.ranks.raw_bytes import as_bytes
from topokit_trainer.transport import encoding
from topokit_trainer.transport.encoding import Encoded
from topokit_trainer.transport.meter import Meter
from topokit_trainer.transport.outbox import Address, Outbox, fetch

T = TypeVar("T")


class SiteRanks:
    """The ranks of the default process group, or one process alone. All of them call each method together.

    shards: the number of ranks that talk to other sites
    timeout: seconds of silence after which a transfer is given up
    """

    outbox: Outbox

    def __init__(self, parameters: Sequence[Tensor], timeout: float) -> None:
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.size = dist.get_world_size() if dist.is_initialized() else 1
        self.timeout = timeout
        self._group = dist.new_group(backend="gloo", timeout=timedelta(days=1)) if self.size > 1 else None
        self._layouts = {encoding.layout_of(p): p for p in parameters if hasattr(p, "placements")}
        self.shards = self.size if self._layouts else 1

    @property
    def talks(self) -> bool:
        """Whether this rank sends to other sites, and receives from them."""
        return self.rank < self.shards

    def gather(self, value: T) -> list[T]:
        """Return the small values of all ranks."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self._group)
        return values

    def first(self, value: T) -> T:
        """Return the small value of rank 0."""
        values = [value]
        if self.size > 1:
            dist.broadcast_object_list(values, 0, self._group)
        return values[0]

    def publish(self, what: str, value: Any, *, borrowed: bool = False) -> None:
        """Offer a value to other sites: a copy, or the `borrowed` tensors, which must stay as they are meanwhile."""
        if self.talks:
            encoded = encoding.encode(value)
            self.outbox.publish(what, encoded if borrowed else encoding.copied(encoded), borrowed)

    def copy_of(self, value: Any) -> Any:
        """Return a copy with only tensors and Python's own types, which ``torch.load`` accepts."""
        encoded = encoding.encode(value)
        return encoding.decode(encoded._replace(tensors=[x.clone() for x in encoded.tensors]), self._layouts)

    def request(self, what: str, peer: Sequence[Address], meter: Meter | None = None) -> Future[Encoded | None]:
        """Begin to fetch what a site has published for the present quorum; pass the result to `received`."""
        path = f"/{self.outbox.digest}/{what}"
        return in_background(lambda: fetch(peer[self.rank], path, self.timeout, meter) if self.talks else None)

    def received(self, encoded: Encoded | None) -> Any:
        """Return the value on all ranks, or None unless it has reached all that talk."""
        if not all(self.gather(encoded is not None or not self.talks)):
            return None
        if self.shards < self.size:
            encoded = self._broadcast(encoded)
        assert encoded is not None
        return encoding.decode(encoded, self._layouts)

    def shared(self, value: T) -> T:
        """Return a value with tensors on the CPU: each rank's own if all talk, and otherwise that of rank 0."""
        if self.shards == self.size:
            return value
        found: T = encoding.decode(self._broadcast(encoding.encode(value) if self.talks else None), {})
        return found

    def _broadcast(self, encoded: Encoded | None) -> Encoded:
        header = self.first(None if encoded is None else encoded.header)
        assert header is not None
        encoded = encoded or encoding.allocated(header)
        for tensor in encoded.tensors:
            if tensor.numel():
                dist.broadcast(as_bytes(tensor), 0, self._group)
        return encoded


def in_background(work: Callable[[], T]) -> Future[T]:
    """Run a function in a daemon thread, which does not keep a process from ending as those of an executor do."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future
