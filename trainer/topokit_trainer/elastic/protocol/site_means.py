"""Average whole tensors by downloading them from all sites. Used for the averaged model and for unfrozen layers."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.messages import logger
from topokit_trainer.common.mixing.consensus import sum_type
from topokit_trainer.common.ranks.raw_bytes import fingerprint
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.replica import SiteReplica
from topokit_trainer.elastic.transfers.encoding import AtMost


class PublishedModel:
    """Publishes this site's model after a round, so that any site can compute the averaged model on its own."""

    def __init__(self, members: QuorumMembers, replica: SiteReplica) -> None:
        self._members = members
        outer = replica.outer
        outer.wait_for_device()
        stacks = replica.stacks()
        # Without fragments and overlap the model equals the slow weights, which are constant until the next round.
        is_slow = outer.step.fragments == 1 and not outer.step.overlap
        if is_slow and not members.quorum.steps:  # the checkpoint of a finished run has the averaged model instead
            is_slow = replica.has_slow_weights()
        rows = [
            slow if is_slow and slow.dtype == stack.dtype else stack.to("cpu", copy=True)
            for stack, slow in zip(stacks, outer.slow, strict=True)
        ]
        buffers = [buffer.to("cpu", copy=True) for buffer in replica.buffers()]
        self._parts = {"model": rows, "buffers": buffers}
        self._fingerprints = {what: _site_fingerprint(members.ranks, part) for what, part in self._parts.items()}
        for what, part in self._parts.items():
            members.ranks.publish(what, part, borrowed=True)
        members.ranks.publish("fingerprints", self._fingerprints)

    def mean(self, own: Sequence[Tensor]) -> list[Tensor]:
        """Return the mean of `own` and the models that the other sites published after the last round.

        `own` holds this site's current parameter rows and buffers. Sites whose models cannot be downloaded are left
        out.
        """
        members = self._members
        # A site that has just joined has its donor's model, plus its own steps since then.
        place = members.quorum.donors.get(members.site, members.site)
        everyone = (own if site == place else self._fetch(site) for site in members.sites)
        return _mean(members.ranks, own, everyone, checked=len(self._parts["model"]))

    def _fetch(self, site: str) -> list[Tensor] | None:
        tensors = self._fetch_parts(site)
        if tensors is None and not self._members.ranks.rank:
            logger.info(f"{self._members.site} got no model from {site}, and averages the other sites' models")
        return tensors

    def _fetch_parts(self, site: str) -> list[Tensor] | None:
        """Download a site's model and buffers, skipping either if its fingerprints match this site's."""
        fingerprints = self._members.fetch("fingerprints", site, like=dict.fromkeys(self._parts, AtMost(0)))
        if fingerprints is None:
            return None
        tensors: list[Tensor] = []
        for what, part in self._parts.items():
            theirs = part if fingerprints[what] == self._fingerprints[what] else self._members.fetch(what, site, part)
            if theirs is None:
                return None
            tensors += theirs
        return tensors


@torch.no_grad()
def average_unfrozen(members: QuorumMembers, replica: SiteReplica) -> None:
    """Average the layers that any site has unfrozen since the last quorum, and include them in outer steps."""
    new = [index for index in members.quorum.unfrozen if index not in replica.unfrozen]
    if not new:
        return
    own = [replica.values_of(index) for index in new]
    members.ranks.publish("layers", own)
    left_out = members.quorum.exploded()
    sound = [site for site in members.sites if site not in left_out]
    everyone = (own if site == members.site else members.fetch("layers", site, own) for site in sound)
    for tensor, mean in zip(own, _mean(members.ranks, own, everyone, checked=len(own)), strict=True):
        tensor.copy_(mean)
    replica.unfreeze(members.quorum.unfrozen)
    replica.write_back()


def _mean(
    ranks: SiteRanks, own: Sequence[Tensor], everyone: Iterable[Sequence[Tensor] | None], checked: int
) -> list[Tensor]:
    """Average the tensors of the sites whose values have arrived. Integer tensors keep this site's values.

    So do tensors that are equal on all sites, which a sum and a division would change by rounding.

    Parameters
    ----------
    checked : int
        A site counts only if its first `checked` tensors are finite. Later tensors are buffers, such as -inf masks.
    """
    totals = [torch.zeros_like(x, dtype=sum_type(x.dtype), device="cpu") for x in own]
    differing: set[int] = set()
    count = 0
    for tensors in everyone:
        if tensors is not None and all(ranks.gather(not any(map(_is_broken, tensors[:checked])))):
            count += 1
            for number, (total, x, tensor) in enumerate(zip(totals, own, tensors, strict=True)):
                total.add_(tensor.cpu())
                if x.is_floating_point() and number not in differing and not torch.equal(x, tensor.to(x.device)):
                    differing.add(number)
    return [totals[number].div_(count) if number in differing else x for number, x in enumerate(own)]


def _is_broken(tensor: Tensor) -> bool:
    return not bool(tensor.isfinite().all())


def _site_fingerprint(ranks: SiteRanks, tensors: Sequence[Tensor]) -> Any:
    return ranks.gather([fingerprint(tensor).hex()[:16] for tensor in tensors])[: ranks.shards]
