"""Implement the `Membership` and `Transport` of an outer step for the sites of one quorum."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.averaging.interface import Averaging, ExchangeBlock
from topokit_trainer.common.batches import copies_on_cpu, to_device
from topokit_trainer.common.ranks.raw_bytes import as_bytes
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import Arrivals, Receive, Send, Transport
from topokit_trainer.elastic.quorum.replay import Replay
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.transfers.fetching import Inflow
from topokit_trainer.elastic.transfers.meter import Meter


class QuorumMembers:
    """A site's connections to the other sites of one quorum, used as the `Membership` and `Transport` of a round.

    Node k is the k-th of the quorum's current sites, sorted by name.

    Attributes
    ----------
    fetched : dict
        For each kind of item and each peer, whether the item arrived.
    lost_at : dict
        For each peer whose stream broke, the index of the first transfer that was lost.
    incomplete : bool
        Whether any message was lost on its way to this site.
    channel : str
        Identifies the routing of this quorum's messages; see `Outbox`.
    meters : dict
        The `Meter` of each peer. The next quorum reuses these meters.
    """

    def __init__(
        self, quorum: Quorum, site: str, ranks: SiteRanks, device: torch.device, replay: Replay | None
    ) -> None:
        self.quorum = quorum
        self.site = site
        self.ranks = ranks
        self.sites = tuple(sorted(quorum.current))
        self.living = len(self.sites)
        self.world = World(self.sites.index(site) if site in self.sites else 0, self.living, device)
        self.fetched: dict[str, dict[str, bool]] = {}
        self.lost_at: dict[str, int] = {}
        self.incomplete = False
        self.channel = "gossip"
        self.meters: dict[str, Meter] = {}
        self._replay = replay
        self._recorded_losses = replay.lost_at() if replay else {}
        self._inflows: dict[str, Inflow] = {}
        self._transfers = 0

    def meter(self, peer: str) -> Meter:
        """Return the `Meter` that counts the bytes from the site `peer`. Only rank 0 shows progress."""
        if peer not in self.meters:
            self.meters[peer] = Meter(None if self.ranks.rank else peer)
        return self.meters[peer]

    def fetch(self, what: str, peer: str, like: Any = None) -> Any:
        """Download the item `what` from the site `peer`. Return None if that fails, or if it does not match `like`."""
        value = None
        if not (self._replay and self._replay.has_lost(what, peer)):
            request = self.ranks.request(what, self.quorum.accepted[peer], self.meter(peer), like)
            value = self.ranks.received(request.result())
        self.note(what, peer, value is not None)
        return value

    def note(self, what: str, peer: str, arrived: bool) -> None:
        """Record, for the next report, whether the item `what` arrived from `peer`."""
        self.fetched.setdefault(what, {})[peer] = arrived

    def restore_losses(self, fetched: dict[str, dict[str, bool]], lost_at: dict[str, int]) -> None:
        """Take over the record of a round that was interrupted by a checkpoint."""
        self.fetched = fetched
        self.lost_at = lost_at

    def of_next(self, quorum: Quorum, replay: Replay | None) -> QuorumMembers:
        """Close these connections, and return those of the next quorum, which keep the meters."""
        self.close()
        members = QuorumMembers(quorum, self.site, self.ranks, self.world.device, replay)
        members.meters = self.meters
        return members

    def transport(self, state: Sequence[Tensor]) -> Transport:
        """Return the transport of this quorum's exchange."""
        self.ranks.outbox.channel = self.channel
        return self

    def count_bytes(self, size: float) -> None:
        """Do nothing, because the `Endpoint` already counts the bytes that it sends."""

    def start(self, sends: Sequence[Send], receives: Sequence[Receive]) -> Arrivals:
        """Queue the messages in `sends` for other sites, and start downloading the messages in `receives`."""
        transfer = self._transfers
        self._transfers += 1
        if self.ranks.talks:
            self._send(sends)
        peers = [self.sites[node] for node, _ in receives]
        futures = [self._expect(peer, size, transfer) for peer, (_, size) in zip(peers, receives, strict=True)]
        return lambda: self._arrivals(transfer, peers, futures)

    def _send(self, sends: Sequence[Send]) -> None:
        # Copy each tensor once, because the caller may change it before all peers have downloaded it.
        tensors = {id(x): x for _, x in sends if x is not None}
        copies = dict(zip(tensors, copies_on_cpu([as_bytes(x) for x in tensors.values()]), strict=True))
        for node, x in sends:
            self.ranks.outbox.send(self.sites[node], copies.get(id(x)))

    def _expect(self, peer: str, size: int, transfer: int) -> Future[Tensor | None]:
        known_loss = peer in self.lost_at or transfer >= self._recorded_losses.get(peer, transfer + 1)
        if known_loss or not self.ranks.talks:
            future: Future[Tensor | None] = Future()
            if known_loss:
                future.set_exception(OSError("the stream broke off"))
            else:
                future.set_result(None)
            return future
        if peer not in self._inflows:
            path = f"/{self.quorum.digest}/stream/{self.channel}/{self.site}"
            self._inflows[peer] = Inflow(self.ranks.source(self.quorum.current[peer], path), self.meter(peer))
        return self._inflows[peer].expect(size)

    def _arrivals(
        self, transfer: int, peers: Sequence[str], futures: Sequence[Future[Tensor | None]]
    ) -> list[Tensor | None]:
        """Wait for messages. If any rank of this site loses a message, all its ranks treat the message as lost."""
        broken = {peer for peer, future in zip(peers, futures, strict=True) if future.exception() is not None}
        for peer in sorted(set().union(*self.ranks.gather(broken))):
            self.lost_at.setdefault(peer, transfer)
        for peer in {*peers, *self.lost_at}:
            self.note("message", peer, peer not in self.lost_at)
        messages = [None if peer in self.lost_at else f.result() for peer, f in zip(peers, futures, strict=True)]
        messages = self.ranks.shared(messages)
        self.incomplete |= any(message is None for message in messages)
        return [None if message is None else to_device(message, self.world.device) for message in messages]

    def end_exchange(self) -> None:
        """Remove the progress bars of the exchange."""
        for meter in self.meters.values():
            meter.end_exchange()

    def close(self) -> None:
        """Stop the threads that download the peers' messages."""
        self.end_exchange()
        for inflow in self._inflows.values():
            inflow.close()


class QuorumGossip(Averaging):
    """A round of gossip between sites. If a message is lost, the receiver uses its own values instead.

    Parameters
    ----------
    weights : mapping
        For each site, the mixing weight that it gives to each of its peers.
    dtype : torch.dtype or None
        The dtype to send, or None for that of the values.

    Attributes
    ----------
    is_complete : bool
        Whether each site averages with all others.
    """

    def __init__(
        self, members: QuorumMembers, weights: Mapping[str, Mapping[str, float]], dtype: torch.dtype | None
    ) -> None:
        super().__init__(members)
        self.is_complete = all(len(weights[site].keys() - {site}) == members.living - 1 for site in members.sites)
        self._dtype = dtype
        self._sources = {members.sites.index(peer): weight for peer, weight in weights[members.site].items()}
        self._targets = [node for node, site in enumerate(members.sites) if members.site in weights[site]]

    def run(self, transport: Transport, block: ExchangeBlock, piece: int) -> Iterator[None]:
        """Send the block to this site's neighbors, and average it with the blocks that they send."""
        values = [x for x in block.values if x.numel()]
        sent = [x.to(self._dtype or x.dtype) for x in values]
        sends = [(node, x) for x in sent for node in self._targets]
        wait = transport.start(sends, [(node, x.nbytes) for x in sent for node in self._sources])
        yield
        arrived = iter(wait())
        for x, message in zip(values, sent, strict=True):
            own = message.to(x.dtype)
            change = torch.zeros_like(x)
            for weight in self._sources.values():
                if (data := next(arrived)) is not None:
                    change.add_(data.view(message.dtype).to(x.device, x.dtype) - own, alpha=weight)
            x.add_(change)
