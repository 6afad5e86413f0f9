"""Average whole tensors by downloading them from all sites. Used for the averaged model and for unfrozen layers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.messages import logger
from topokit_trainer.common.mixing.consensus import sum_type
from topokit_trainer.common.outer.differences import ROUNDS, DifferenceCodec, compressor_for_mean
from topokit_trainer.common.ranks.raw_bytes import fingerprint
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.replica import SiteReplica
from topokit_trainer.elastic.transfers.encoding import AtMost

COMPRESSED = "compressed model"


class PublishedModel:
    """Publishes this site's model after a round, so that any site can compute the averaged model on its own.

    If sites share their slow weights, the model is also published as its compressed difference from them. Only
    fragments and overlap leave such a difference after a round.

    Parameters
    ----------
    weights : mapping or None
        The weight of each site in the round. With None, sites count equally, and always download whole models.
    is_stale : bool
        Whether this site's slow weights may differ from those of the others by more than rounding.
    """

    def __init__(
        self, members: QuorumMembers, replica: SiteReplica, weights: Mapping[str, float] | None, *, is_stale: bool
    ) -> None:
        self._members = members
        self._weights = weights or dict.fromkeys(members.sites, 1.0)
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
        self._parts: dict[str, list[Any]] = {"model": rows, "buffers": buffers}
        self._summary = {what: _site_fingerprint(members.ranks, part) for what, part in self._parts.items()}
        self._summary |= {"slow": None, "stale": is_stale}
        if weights is not None and outer.averaging.exact and members.living > 1:
            self._compress(replica, is_slow=is_slow)
        for what, part in self._parts.items():
            members.ranks.publish(what, part, borrowed=True)
        members.ranks.publish("fingerprints", self._summary)

    def _compress(self, replica: SiteReplica, *, is_slow: bool) -> None:
        outer = replica.outer
        rows = self._parts["model"]
        # If all n sites download all models, they send n (n - 1) messages. A round along trees sends 2 (n - 1).
        rounds = max(ROUNDS * 2 / self._members.living, 1)  # never coarser than the run's own compressor
        self._codec = DifferenceCodec(outer, compressor_for_mean(outer.step, replica.settings.compressor, rounds))
        if is_slow:
            self._slow = rows
            self._parts[COMPRESSED] = [None] * len(self._codec.template())
            self._summary["slow"] = self._summary["model"]
        else:  # copy the slow weights, which an overlapped exchange changes when it ends
            self._slow = [slow.to("cpu", row.dtype, copy=True) for slow, row in zip(outer.slow, rows, strict=True)]
            self._parts[COMPRESSED] = list(self._codec.encode(replica.rows.stacks, outer.slow))
            self._summary["slow"] = _site_fingerprint(self._members.ranks, self._slow)

    def mean(self, own: Sequence[Tensor], *, exact: bool) -> list[Tensor]:
        """Return the mean of `own` and the models that the other sites published after the last round.

        `own` holds this site's current parameter rows and buffers. Sites whose models cannot be downloaded are left
        out.
        """
        members = self._members
        # A site that has just joined has its donor's model, plus its own steps since then.
        place = members.quorum.donors.get(members.site, members.site)
        like = dict.fromkeys(self._summary, AtMost(0))
        summaries = {site: members.fetch("fingerprints", site, like) for site in members.sites if site != place}
        compressed = not exact and self._is_compression_useful([one for one in summaries.values() if one is not None])
        mine = self._as_peers_see(own) if compressed else own
        everyone = (mine if site == place else self._fetch(site, summaries[site], compressed) for site in members.sites)
        weights = [self._weights[site] for site in members.sites]
        return _mean(members.ranks, own, everyone, weights, checked=len(self._parts["model"]))

    def _is_compression_useful(self, others: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether some model differs from this site's, and all sites have the same slow weights.

        Slow weights that differ only by the rounding of different hardware count as the same.
        """
        own = self._summary
        if own["slow"] is None or all(other["model"] == own["model"] for other in others):
            return False
        return all(other["slow"] == own["slow"] or not (other["stale"] or own["stale"]) for other in others)

    def _as_peers_see(self, own: Sequence[Tensor]) -> Sequence[Tensor]:
        """Return `own`, with the error of compression if it is the published model, so that all get the same bits."""
        rows = self._parts["model"]
        if not all(torch.equal(row, x.to(row.device)) for row, x in zip(rows, own, strict=False)):
            return own
        return [*self._codec.decode(self._parts[COMPRESSED], self._slow), *own[len(rows) :]]

    def _fetch(self, site: str, summary: Mapping[str, Any] | None, compressed: bool) -> list[Tensor] | None:
        tensors = None if summary is None else self._fetch_parts(site, summary, compressed)
        if tensors is None and not self._members.ranks.rank:
            logger.info(f"{self._members.site} got no model from {site}, and averages the other sites' models")
        return tensors

    def _fetch_parts(self, site: str, summary: Mapping[str, Any], compressed: bool) -> list[Tensor] | None:
        """Download a site's model and buffers, skipping either if its fingerprints match this site's."""

        def fetch(what: str, fingerprinted: str, like: Any) -> Any:
            is_known = summary[fingerprinted] == self._summary[fingerprinted]
            return self._parts[what] if is_known else self._members.fetch(what, site, like)

        if compressed:
            messages = fetch(COMPRESSED, "model", self._codec.template())
            rows = None if messages is None else self._codec.decode(messages, self._slow)
        else:
            rows = fetch("model", "model", self._parts["model"])
        buffers = None if rows is None else fetch("buffers", "buffers", self._parts["buffers"])
        return None if rows is None or buffers is None else [*rows, *buffers]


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
    for tensor, mean in zip(
        own, _mean(members.ranks, own, everyone, [1.0] * len(sound), checked=len(own)), strict=True
    ):
        tensor.copy_(mean)
    replica.unfreeze(members.quorum.unfrozen)
    replica.write_back()


def _mean(
    ranks: SiteRanks,
    own: Sequence[Tensor],
    everyone: Iterable[Sequence[Tensor] | None],
    weights: Sequence[float],
    checked: int,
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
    count = 0.0
    for tensors, weight in zip(everyone, weights, strict=True):
        factor = weight / max(weights)  # equal weights then add no rounding
        if tensors is not None and all(ranks.gather(not any(map(_is_broken, tensors[:checked])))):
            count += factor
            for number, (total, x, tensor) in enumerate(zip(totals, own, tensors, strict=True)):
                total.add_(tensor.to(total) * factor)
                if x.is_floating_point() and number not in differing and not torch.equal(x, tensor.to(x.device)):
                    differing.add(number)
    return [totals[number].div_(count) if number in differing else x for number, x in enumerate(own)]


def _is_broken(tensor: Tensor) -> bool:
    return not bool(tensor.isfinite().all())


def _site_fingerprint(ranks: SiteRanks, tensors: Sequence[Tensor]) -> Any:
    return ranks.gather([fingerprint(tensor).hex()[:16] for tensor in tensors])[: ranks.shards]
