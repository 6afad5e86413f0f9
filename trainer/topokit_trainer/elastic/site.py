"""The ranks of a site, acting as one: with FSDP each talks to the same rank of a peer, otherwise rank 0 for all."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor

from topokit_trainer.connections.addresses import Address
from topokit_trainer.connections.connection import in_background
from topokit_trainer.connections.endpoint import Endpoint
from topokit_trainer.connections.routes import Peer
from topokit_trainer.elastic.access import Access
from topokit_trainer.elastic.quorum import SiteReport
from topokit_trainer.ranks.raw_bytes import as_bytes
from topokit_trainer.transport import encoding
from topokit_trainer.transport.encoding import Encoded
from topokit_trainer.transport.fetching import Source, fetch
from topokit_trainer.transport.meter import Meter
from topokit_trainer.transport.outbox import Outbox

T = TypeVar("T")


class SiteRanks:
    """The ranks of the default process group, or one process alone. All of them call each method together.

    shards: the number of ranks that talk to other sites
    timeout: seconds of silence after which a transfer is given up
    """

    outbox: Outbox
    endpoint: Endpoint

    def __init__(self, parameters: Sequence[Tensor], timeout: float) -> None:
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.size = dist.get_world_size() if dist.is_initialized() else 1
        self.timeout = timeout
        self._site = ""
        self._group = dist.new_group(backend="gloo", timeout=timedelta(days=1)) if self.size > 1 else None
        self._layouts = {encoding.layout_of(p): p for p in parameters if hasattr(p, "placements")}
        self.shards = self.size if self._layouts else 1

    @property
    def talks(self) -> bool:
        """Whether this rank sends to other sites, and receives from them."""
        return self.rank < self.shards

    @contextmanager
    def connected(
        self, access: Access, identity: SiteReport, frozen: Callable[[list[int]], list[Tensor]]
    ) -> Iterator[list[Address]]:
        """Answer other sites until the block ends; yield the addresses of all ranks."""
        self._site = identity.site
        self.outbox = Outbox(frozen, self.timeout)
        self.endpoint = access.open(self._name_in(identity), self.rank, self.talks, self.outbox.answer, self.timeout)
        with closing(self.outbox), closing(self.endpoint):
            access.wait_for_admission(self.endpoint, None if self.rank else identity.site, self.timeout)
            yield self.gather(self.endpoint.address)

    def begin(self, name: str, sites: Iterable[SiteReport]) -> None:
        """Begin to publish for a quorum of some sites."""
        others = [report for report in sites if report.site != self._site and self.rank < len(report.addresses)]
        self.endpoint.set_peers([self._peer_in(report) for report in others])
        self.outbox.begin(name)

    def _name_in(self, site: SiteReport) -> str:
        return f"{site.replica}/{self.rank}"

    def _peer_in(self, site: SiteReport) -> Peer:
        host, port = site.addresses[self.rank]
        return Peer(site.site, self._name_in(site), (host, port))

    def source(self, site: SiteReport, path: str) -> Source:
        """Return the way to a stream of this rank's counterpart in another site."""
        return Source(self.endpoint, self._peer_in(site), path)

    def relayed(self) -> dict[str, str]:
        """Return `SiteReport.relayed`. A site counts as relayed if any rank reaches it so."""
        return {site: relay for routes in self.gather(self.endpoint.relayed()) for site, relay in routes.items()}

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

    def request(
        self, what: str, peer: SiteReport, meter: Meter | None = None, like: Any = None
    ) -> Future[Encoded | None]:
        """Begin to fetch what a site has published for the present quorum; pass the result to `received`."""
        path = f"/{self.outbox.digest}/{what}"
        return in_background(lambda: fetch(self.source(peer, path), meter, like) if self.talks else None)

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
