"""Gossip between sites, where DistributedDataParallel keeps the model identical on all ranks of a site.

Each rank of a site exchanges one shard of every message with the corresponding ranks of the other sites. The site then
all-gathers the shards over its internal links. A model therefore crosses between two sites once, not once per rank.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Sequence
from math import ceil
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.finite import mark_nonfinite_rows_
from topokit_trainer.common.ranks.raw_bytes import as_bytes, fingerprint
from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport import Receive, Send
from topokit_trainer.common.transport.distributed import RankTransport
from topokit_trainer.common.transport.exchange import Exchange, PendingMessages, RoutedTensors, UpcomingRoutes
from topokit_trainer.gossip.ranks import require_same_node_order, world_of
from topokit_trainer.mixer.model_tensors import ModelTensors

OUT_OF_SYNC = (
    "ranks of one DistributedDataParallel hold different models, so each rank sends its whole model to the other sites "
    "instead of a shard; call the wrapper in the forward pass, not the unwrapped model"
)


class SiteExchange(Exchange):
    """An `Exchange` that splits each message among the ranks of a site, so that the model crosses sites only once.

    Messages are split only if the ranks within every site hold identical values. That is checked in every round, so
    splitting never changes the result. All ranks must start each exchange together, with tensors of the same shapes.
    """

    def __init__(self, world: World, timeout: float, tensors: ModelTensors) -> None:
        super().__init__(world, timeout)
        self._tensors = tensors
        self._site: World | None = None
        self._searched = self._warned = False

    def start(
        self,
        parts: RoutedTensors,
        *,
        lockstep: bool = False,
        keep: bool = False,
        mark: bool = False,
        ahead: UpcomingRoutes = None,
    ) -> PendingMessages:
        """Start one round of messages, as `Exchange.start` does."""
        site = self._site_that_sends([x for _, several in parts for x in several])
        if site is None:
            return super().start(parts, lockstep=lockstep, keep=keep, mark=mark, ahead=ahead)
        if keep:
            parts = [(route, [tensor.clone() for tensor in several]) for route, several in parts]
        shares = [(route, _shares(several, site)) for route, several in parts]
        whole = [tensor for _, several in parts for tensor in several]
        fine = mark_nonfinite_rows_(whole, (), known=False) if mark else None
        return SiteMessages(super().start(shares, lockstep=lockstep, ahead=ahead), whole, site, fine)

    def transport(self, state: Sequence[Tensor]) -> RankTransport:
        """Return a transport that splits messages among a site's ranks, if `state` is identical within every site."""
        site = self._site_that_sends(state)
        return super().transport(state) if site is None else SiteTransport(self.world, self.count, site)

    def _site_that_sends(self, values: Sequence[Tensor]) -> World | None:
        """Return the ranks of this site if, within every site, all ranks are about to send identical values."""
        # Search on first use, because DDP may have wrapped the model after the mixer was created.
        if not self._searched:
            self._searched, self._site = True, self._find_site()
        site = self._site
        if site is None:
            return None
        mine = [fingerprint(tensor) for tensor in values]
        same = all(theirs == mine for theirs in site.gather(mine))
        if not same and site.rank == 0 and not self._warned:
            self._warned = True
            warn(OUT_OF_SYNC)
        sites = self.world.sum(torch.tensor(float(same), device=self.world.device))
        return site if int(sites) == self.world.size else None

    def _find_site(self) -> World | None:
        """Return the ranks that DistributedDataParallel keeps in sync with this one, if every site has such a group."""
        world = self.world
        if world.size == dist.get_world_size():  # all ranks gossip
            return None
        site = None
        gossiping = {world.global_rank(rank) for rank in range(world.size)}
        trained = {parameter for parameter in self._tensors.parameters if parameter.requires_grad}
        for ranks, (group, synchronized) in _synchronized(self._tensors.model, trained).items():
            if len(gossiping & set(ranks)) == 1 and len(ranks) > 1 and synchronized == trained:
                site = world_of(group, world.device)
        places = world.gather(None if site is None else (site.size, site.rank))
        fits = site is not None and all(place == places[0] for place in places)
        if site is not None:
            require_same_node_order(site.gather(world.order))
        return site if site is not None and all(site.gather(fits)) else None


class SiteTransport(RankTransport):
    """A transport in which each rank of a site sends one shard of every message. The site all-gathers the shards."""

    def __init__(self, world: World, count: Callable[[int], None], site: World) -> None:
        super().__init__(world, count)
        self._site = site

    def announce(self, receives: Iterable[Sequence[Receive]]) -> None:
        """Announce the coming receives, with each size reduced to this rank's shard of the message."""
        super().announce(map(self._own_shares, receives))

    def _own_shares(self, receives: Sequence[Receive]) -> list[Receive]:
        return [(peer, ceil(size / self._site.size)) for peer, size in receives]

    def start(self, sends: Sequence[Send], receives: Sequence[Receive]) -> Callable[[], list[Tensor]]:
        """Start sending and receiving this rank's shard of each message."""
        site = self._site
        outgoing = [(peer, as_bytes(x)[_share(x.nbytes, site.size, site.rank)]) for peer, x in sends if x is not None]
        arrivals = super().start(outgoing, self._own_shares(receives))

        def wait() -> list[Tensor]:
            shares = [None if share is None else share[None] for share in arrivals()]
            return [whole[0] for whole in _joined(site, shares, [size for _, size in receives])]

        return wait

    def start_sum(self, tensors: Sequence[Tensor]) -> Callable[[], list[Tensor]]:
        """Start an all-reduce of this rank's shard of each tensor."""
        finish = super().start_sum(_shares(tensors, self._site))
        return lambda: _joined(self._site, finish(), [tensor.shape[1] for tensor in tensors])


class SiteMessages(PendingMessages):
    """The messages of a round in progress, of which each rank of a site receives one shard."""

    def __init__(self, shares: PendingMessages, whole: Sequence[Tensor], site: World, fine: Tensor | None) -> None:
        self.start, self.fine = whole, fine
        self._shares, self._site = shares, site

    def wait(self) -> list[Tensor | None]:
        """Wait for this rank's shards, all-gather them within the site, and return the complete rows."""
        return _joined(self._site, self._shares.wait(), [tensor.shape[1] for tensor in self.start])

    def done(self) -> None:
        """Release the buffers of the received shards."""
        self._shares.done()


def _shares(tensors: Sequence[Tensor], site: World) -> list[Tensor]:
    return [tensor[:, _share(tensor.shape[1], site.size, site.rank)] for tensor in tensors]


def _joined(site: World, shares: Sequence[Tensor | None], widths: Sequence[int]) -> list[Any]:
    """All-gather the shards within the site, and assemble them into tensors with `widths` columns."""
    found: list[Any] = []
    for share, width in zip(shares, widths, strict=True):
        found.append(None if share is None else share.new_empty((len(share), width)))
        if share is not None and width:
            for rank, part in enumerate(site.gather_tensors(share)):
                found[-1][:, _share(width, site.size, rank)] = part
    return found


def _share(columns: int, size: int, rank: int) -> slice:
    """Return a rank's range of columns. All ranges have the same length, so the last ones may overlap."""
    width = ceil(columns / size)
    start = min(rank * width, columns - width)
    return slice(start, start + width)


def _synchronized(
    model: nn.Module | None, trained: set[nn.Parameter]
) -> dict[tuple[int, ...], tuple[dist.ProcessGroup, set[nn.Parameter]]]:
    """Map the ranks of each DistributedDataParallel to its process group and the parameters that it averages."""
    found: dict[tuple[int, ...], tuple[dist.ProcessGroup, set[nn.Parameter]]] = {}
    for wrapper in _wrappers(model):
        named = wrapper.module.named_parameters()
        own = {parameter for name, parameter in named if name not in wrapper.parameters_to_ignore} & trained
        if own:
            ranks = tuple(dist.get_process_group_ranks(wrapper.process_group))
            found.setdefault(ranks, (wrapper.process_group, set()))[1].update(own)
    return found


def _wrappers(model: nn.Module | None) -> list[DistributedDataParallel]:
    """Return the DistributedDataParallel wrappers in `model`. If it has none, return all wrappers in this process."""
    modules = [] if model is None else model.modules()
    passed = [module for module in modules if isinstance(module, DistributedDataParallel)]
    if passed or not _all_wrappers():
        return passed
    gc.collect()  # drop wrappers that are no longer referenced, but have not been collected yet
    return _all_wrappers()


def _all_wrappers() -> list[DistributedDataParallel]:
    # A module has no reference to its wrapper. Find wrappers through the garbage collector instead: every instance
    # refers to its class.
    kinds = {DistributedDataParallel, *DistributedDataParallel.__subclasses__()}
    found = [one for one in gc.get_referrers(*kinds) if type(one) in kinds]
    return [one for one in found if getattr(one, "require_backward_grad_sync", False)]
