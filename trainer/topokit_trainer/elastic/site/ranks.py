"""Coordinate the ranks of one site.

With FSDP, each rank communicates with the same rank of other sites. Otherwise, only rank 0 communicates with them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor

from topokit_trainer.common.ranks.loopback import groups_on_loopback
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.world import World
from topokit_trainer.elastic.connections.connection import in_background
from topokit_trainer.elastic.connections.endpoint import Endpoint
from topokit_trainer.elastic.connections.host_port import Address
from topokit_trainer.elastic.connections.routes import Peer
from topokit_trainer.elastic.quorum.reports import SiteReport
from topokit_trainer.elastic.site.access import Access
from topokit_trainer.elastic.transfers import encoding
from topokit_trainer.elastic.transfers.encoding import Encoded
from topokit_trainer.elastic.transfers.fetching import Source, fetch
from topokit_trainer.elastic.transfers.meter import Meter
from topokit_trainer.elastic.transfers.outbox import Outbox

T = TypeVar("T")

THREAD_SAFE = ("cpu", "cuda")  # the kinds of devices that uploads may read while the model trains


class SiteRanks:
    """The ranks of one site: those of the default process group, or a single process.

    All ranks of the site must call each method together.

    Attributes
    ----------
    shards : int
        The number of ranks that communicate with other sites: all ranks for a sharded model, and otherwise one.
    timeout : float
        The seconds without data after which a transfer fails.
    """

    outbox: Outbox
    endpoint: Endpoint

    def __init__(self, parameters: Sequence[Tensor], timeout: float) -> None:
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.size = dist.get_world_size() if dist.is_initialized() else 1
        self.timeout = timeout
        self._site = ""
        self._is_thread_safe = all(p.device.type in THREAD_SAFE for p in parameters)
        with groups_on_loopback():
            self._group = dist.new_group(backend="gloo", timeout=timedelta(days=1)) if self.size > 1 else None
        self._layouts = {encoding.layout_of(p): p for p in parameters if hasattr(p, "placements")}
        self.shards = self.size if self._layouts else 1

    @property
    def world(self) -> World:
        """The ranks of this site, for collective operations on the CPU."""
        if self._group is None:
            return World()
        return World(self.rank, self.size, backend="gloo", group=self._group)

    @property
    def talks(self) -> bool:
        """Whether this rank sends to other sites, and receives from them."""
        return self.rank < self.shards

    @contextmanager
    def connected(
        self, access: Access, identity: SiteReport, frozen: Callable[[list[int]], list[Tensor]]
    ) -> Iterator[list[Address]]:
        """Serve requests from other sites within this context. Yield the addresses of all ranks of this site."""
        self._site = identity.site
        self.outbox = Outbox(frozen, self.timeout, thread_safe=self._is_thread_safe)
        self.endpoint = access.open(self._name_in(identity), self.rank, self.talks, self.outbox.answer, self.timeout)
        with closing(self.outbox), closing(self.endpoint):
            access.wait_for_admission(self.endpoint, None if self.rank else identity.site, self.timeout)
            yield self.gather(self.endpoint.address)

    def begin(self, name: str, sites: Iterable[SiteReport]) -> None:
        """Start a new quorum: set its `sites` as this rank's peers, and reset the outbox under the key `name`."""
        others = [report for report in sites if report.site != self._site and self.rank < len(report.addresses)]
        self.endpoint.set_peers([self._peer_in(report) for report in others])
        self.outbox.begin(name)

    def _name_in(self, site: SiteReport) -> str:
        return f"{site.replica}/{self.rank}"

    def _peer_in(self, site: SiteReport) -> Peer:
        host, port = site.addresses[self.rank]
        return Peer(site.site, self._name_in(site), (host, port))

    def source(self, site: SiteReport, path: str) -> Source:
        """Return the `Source` for downloading `path` from the rank of `site` that has this rank's index."""
        return Source(self.endpoint, self._peer_in(site), path)

    def relayed(self) -> dict[str, str]:
        """Return `SiteReport.relayed`. A peer counts as relayed if any rank of this site reaches it through a relay."""
        return {site: relay for routes in self.gather(self.endpoint.relayed()) for site, relay in routes.items()}

    def gather(self, value: T) -> list[T]:
        """All-gather a small picklable value among the ranks of this site."""
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self._group)
        return values

    def total(self, number: float) -> float:
        """Return the sum of a number over the shards of the site's model. Ranks that hold one shard count as one."""
        return sum(self.gather(number)) * self.shards / self.size

    def first(self, value: T) -> T:
        """Broadcast a small picklable value from rank 0 of this site, and return it."""
        values = [value]
        if self.size > 1:
            dist.broadcast_object_list(values, 0, self._group)
        return values[0]

    def publish(self, what: str, value: Any, *, borrowed: bool = False) -> None:
        """Offer `value` to other sites for download under the name `what`.

        The value is copied, unless `borrowed` is set. Borrowed tensors must not change until the next quorum.
        """
        if self.talks:
            encoded = encoding.encode(value)
            self.outbox.publish(what, encoded if borrowed else encoding.copied(encoded), borrowed)

    def copy_of(self, value: Any) -> Any:
        """Return a copy of `value` on the CPU, with only tensors and built-in types, which ``torch.load`` accepts."""
        return encoding.decode(encoding.copied(encoding.encode(value)), self._layouts)

    def request(
        self, what: str, peer: SiteReport, meter: Meter | None = None, like: Any = None
    ) -> Future[Encoded | None]:
        """Start downloading the item `what` that `peer` published for this quorum. Pass the result to `received`."""
        path = f"/{self.outbox.digest}/{what}"
        return in_background(lambda: fetch(self.source(peer, path), meter, like) if self.talks else None)

    def received(self, encoded: Encoded | None) -> Any:
        """Decode a download, and return it on all ranks of this site. Return None if it failed on any rank."""
        if not all(self.gather(encoded is not None or not self.talks)):
            return None
        if self.shards < self.size:
            encoded = self._broadcast(encoded)
        assert encoded is not None
        return encoding.decode(encoded, self._layouts)

    def shared(self, value: T) -> T:
        """Broadcast a value with CPU tensors from rank 0, if only rank 0 communicates with other sites.

        If all ranks communicate with other sites, each rank gets its own `value` back.
        """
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
