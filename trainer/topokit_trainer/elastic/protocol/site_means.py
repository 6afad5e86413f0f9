"""Average whole tensors by downloading them from all sites. Used for the averaged model and for unfrozen layers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from topokit_trainer.common.batches import copies_on_cpu
from topokit_trainer.common.logger import logger
from topokit_trainer.common.mixing.consensus import accumulation_dtype
from topokit_trainer.common.outer.differences import MEAN_BUDGET_IN_ROUNDS, DifferenceCodec, compressor_for_mean
from topokit_trainer.common.parameters.untrained import Kind
from topokit_trainer.common.ranks.raw_bytes import fingerprints, ordered_fingerprints
from topokit_trainer.elastic.protocol.members import QuorumMembers
from topokit_trainer.elastic.protocol.site_followed import template_of
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.site_replica import SiteReplica
from topokit_trainer.elastic.transfers.encoding import AtMost
from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.untrained_state import UntrainedState, has_nan

COMPRESSED = "compressed model"
LAST_STATE = "last buffers"


class AveragedModel(NamedTuple):
    """The rows of the parameters, and the buffers and frozen parameters that differ between sites, by name."""

    rows: list[Tensor]
    state: dict[str, Tensor]


class PublishedModel:
    """Publishes this site's model after a round, so that any site can compute the averaged model on its own.

    If sites share their slow weights, the model is also published as its compressed difference from them. Only
    fragments and overlap leave such a difference after a round. Of the buffers and frozen parameters, only those that
    change are published.

    Parameters
    ----------
    weights : mapping
        The weight of each site that counts.
    is_stale : bool
        Whether this site's slow weights may differ from those of the others by more than rounding.
    """

    def __init__(
        self, members: QuorumMembers, replica: SiteReplica, weights: Mapping[str, float], *, is_stale: bool
    ) -> None:
        self._members = members
        self._replica = replica
        self._has_last_state = False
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
        state = self._own_state(replica.untrained.known_to_change())
        buffers = dict(zip(state, copies_on_cpu(list(state.values())), strict=True))
        self._parts: dict[str, Any] = {"model": rows, "buffers": buffers}
        self._summary = {"model": _site_fingerprint(members.ranks, rows), "buffers": self._hash(state)}
        self._summary |= {"slow": None, "stale": is_stale}
        if outer.averaging.exact and members.living > 1:
            self._compress(replica, is_slow=is_slow)
        for what, part in self._parts.items():
            members.ranks.publish(what, part, borrowed=True)
        members.ranks.publish("fingerprints", self._summary)

    def _own_state(self, changed: set[str]) -> dict[str, Tensor]:
        untrained = self._replica.untrained
        return untrained.values(sorted(changed.union(untrained.names(Kind.STATISTIC))))

    def _hash(self, state: Mapping[str, Tensor]) -> str:
        ranks = self._members.ranks
        own = short_hash("".join(ordered_fingerprints(state.values())))
        return short_hash(repr(ranks.gather(own)[: ranks.shards]))

    def _compress(self, replica: SiteReplica, *, is_slow: bool) -> None:
        outer = replica.outer
        rows = self._parts["model"]
        # If all n sites download all models, they send n (n - 1) messages. A round along trees sends 2 (n - 1).
        rounds = max(MEAN_BUDGET_IN_ROUNDS * 2 / self._members.living, 1)  # never coarser than the run's own compressor
        self._codec = DifferenceCodec(outer, compressor_for_mean(outer.step, replica.settings.compressor, rounds))
        if is_slow:
            self._parts["slow"] = rows
            self._parts[COMPRESSED] = [None] * len(self._codec.template())
            self._summary["slow"] = self._summary["model"]
        else:  # copy the slow weights, which an overlapped exchange changes when it ends
            copies = [slow.to("cpu", row.dtype, copy=True) for slow, row in zip(outer.slow, rows, strict=True)]
            self._parts["slow"] = copies
            self._parts[COMPRESSED] = list(self._codec.encode(replica.rows.stacks, outer.slow))
            self._summary["slow"] = _site_fingerprint(self._members.ranks, copies)

    def before_leaving(self) -> None:
        """Publish the last state, unless a final mean has done so. By now, the model may hold that mean."""
        if not self._has_last_state:
            self._publish_last_state()

    def _publish_last_state(self) -> dict[str, Tensor]:
        """Publish and return the untrained state as it is now. A script may update a moving average after ``mix``."""
        state = self._own_state(self._replica.untrained.changed())
        self._members.ranks.publish(LAST_STATE, state)
        self._has_last_state = True
        return state

    def mean(self, *, exact: bool, final: bool) -> AveragedModel:
        """Return the mean of this site's present model and of those that the others published after the last round.

        Sites whose models cannot be downloaded are left out. Sites that have taken no step since the round get the same
        bits of a `final` model. For that, they download the slow weights of one site if their hardware rounds
        differently.
        """
        members = self._members
        untrained = self._replica.untrained
        own_rows = self._replica.stacks()
        own_state = self._publish_last_state() if final else self._own_state(untrained.known_to_change())
        # If this site has changed its state since the round, so will the others, which run the same script.
        awaits_state = final and self._hash(own_state) != self._summary["buffers"]
        # A site that has just joined has its donor's model, plus its own steps since then.
        place = members.quorum.donors.get(members.site, members.site)
        summaries = self._summaries(place)
        slow = None if exact else self._slow_weights(summaries, final)
        rows = [_Mean() for _ in own_rows]
        state = _StateMean(untrained, final=final)
        for site in sorted(self._weights):
            if site == place:
                model: AveragedModel | None = AveragedModel(self._as_peers_see(own_rows, slow), own_state)
            else:
                model = self._fetch(site, summaries.get(site), slow, awaits_state)
            if model is not None and _are_finite(members.ranks, model.rows):
                factor = self._weights[site] / max(self._weights.values())  # equal weights then add no rounding
                _add(rows, model.rows, factor)
                state.add(model.state, factor)
        means = state.result()
        untrained.warn_of_distant_means(means, {name: x for name, x in own_state.items() if name in means})
        return AveragedModel(_results(rows, own_rows), means)

    def _summaries(self, place: str) -> dict[str, Mapping[str, Any]]:
        """Return the summary of each site that has answered. This site's stands for that of `place`."""
        members = self._members
        like = dict.fromkeys(self._summary, AtMost(0))
        found = {
            site: self._summary if site == place else members.fetch("fingerprints", site, like)
            for site in sorted(self._weights)
        }
        return {site: summary for site, summary in found.items() if summary is not None}

    def _slow_weights(self, summaries: Mapping[str, Mapping[str, Any]], final: bool) -> list[Tensor] | None:
        """Return the slow weights to which the compressed differences are added, or None to average whole models."""
        own = self._summary
        if own["slow"] is None or all(other["model"] == own["model"] for other in summaries.values()):
            return None
        everyone = [summary["slow"] for summary in summaries.values()]
        reference = max(summaries, key=lambda site: everyone.count(summaries[site]["slow"]))
        if everyone.count(own["slow"]) < len(everyone) and any(other["stale"] for other in summaries.values()):
            return None  # they may differ by more than rounding
        slow: list[Tensor] | None = self._parts["slow"]
        if final and summaries[reference]["slow"] != own["slow"]:
            slow = self._members.fetch("slow", reference, slow)
        return slow

    def _as_peers_see(self, own: list[Tensor], slow: list[Tensor] | None) -> list[Tensor]:
        """Return `own`, with the error of compression if it is the published model, so that all get the same bits."""
        pairs = zip(self._parts["model"], own, strict=True)
        if slow is None or not all(torch.equal(row, x.to(row.device)) for row, x in pairs):
            return own
        return self._codec.decode(self._parts[COMPRESSED], slow)

    def _fetch(
        self, site: str, summary: Mapping[str, Any] | None, slow: list[Tensor] | None, awaits_state: bool
    ) -> AveragedModel | None:
        rows = None if summary is None else self._fetch_rows(site, summary, slow)
        state = None if summary is None or rows is None else self._fetch_state(site, summary, awaits_state)
        if rows is not None and state is not None:
            return AveragedModel(rows, state)
        if not self._members.ranks.rank:
            logger.info(f"{self._members.site} got no model from {site}, and averages the other sites' models")
        return None

    def _fetch_rows(self, site: str, summary: Mapping[str, Any], slow: list[Tensor] | None) -> Any:
        if slow is None:
            return self._part("model", site, self._parts["model"], self._is_own(summary, "model"))
        messages = self._part(COMPRESSED, site, self._codec.template(), self._is_own(summary, "model", "slow"))
        return None if messages is None else self._codec.decode(messages, slow)

    def _fetch_state(self, site: str, summary: Mapping[str, Any], awaits_state: bool) -> Any:
        members = self._members
        like = template_of(self._replica.untrained)
        if awaits_state:  # a site that goes on to its next round publishes none, which is no lost message
            request = members.ranks.request(LAST_STATE, members.quorum.accepted[site], members.meter(site), like)
            if (state := members.ranks.received(request.result())) is not None:
                return state
        return self._part("buffers", site, like, self._is_own(summary, "buffers"))

    def _is_own(self, summary: Mapping[str, Any], *parts: str) -> bool:
        return all(summary[part] == self._summary[part] for part in parts)

    def _part(self, what: str, site: str, like: Any, is_own: bool) -> Any:
        """Download a part of a site's model, unless this site has published the same."""
        return self._parts[what] if is_own else self._members.fetch(what, site, like)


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
    means = [_Mean() for _ in own]
    for site in sound:
        layers = own if site == members.site else members.fetch("layers", site, own)
        if layers is not None and _are_finite(members.ranks, layers):
            _add(means, layers, 1.0)
    for tensor, mean in zip(own, _results(means, own), strict=True):
        tensor.copy_(mean)
    replica.unfreeze(members.quorum.unfrozen)
    replica.write_back()


class _Mean:
    """The weighted mean of one tensor. It is computed on the CPU, whose sums and products are equal on all sites."""

    def __init__(self) -> None:
        self.weight = 0.0

    def add(self, tensor: Tensor, weight: float) -> None:
        tensor = tensor.cpu()
        if not self.weight:
            self._total = torch.zeros_like(tensor, dtype=accumulation_dtype(tensor.dtype))
            self._common: Tensor | None = tensor
        elif self._common is not None and not torch.equal(self._common, tensor):
            self._common = None
        self._total.add_(tensor.to(self._total) * weight)
        self.weight += weight

    def result(self) -> Tensor:
        """Return the mean. A tensor that is equal on all sites is returned as it is, without the rounding of a sum."""
        return self._total.div_(self.weight) if self._common is None else self._common


class _StateMean:
    """Combines the sites' untrained tensors. Those without a mean come from the first site if the model is `final`."""

    def __init__(self, untrained: UntrainedState, *, final: bool) -> None:
        self._untrained = untrained
        self._final = final
        self._means: dict[str, _Mean] = defaultdict(_Mean)
        self._first: dict[str, Tensor] = {}
        self._unequal: set[str] = set()

    def add(self, state: Mapping[str, Tensor], weight: float) -> None:
        for name, own in self._untrained.values(state).items():
            tensor = state[name]
            if tensor.shape != own.shape:
                self._unequal.add(name)
            elif has_nan([tensor]):
                continue
            elif self._untrained.kind(name).has_mean(own):
                self._means[name].add(tensor, weight)
            elif self._final:
                self._first.setdefault(name, tensor)

    def result(self) -> dict[str, Tensor]:
        found = self._first | {name: mean.result() for name, mean in self._means.items()}
        return {name: tensor for name, tensor in found.items() if name not in self._unequal}


def _add(means: Sequence[_Mean], tensors: Sequence[Tensor], weight: float) -> None:
    for mean, tensor in zip(means, tensors, strict=True):
        mean.add(tensor, weight)


def _results(means: Sequence[_Mean], own: Sequence[Tensor]) -> list[Tensor]:
    """Return the means, or `own` if no site's tensors were finite."""
    return [mean.result() if mean.weight else x for mean, x in zip(means, own, strict=True)]


def _are_finite(ranks: SiteRanks, tensors: Iterable[Tensor]) -> bool:
    return all(ranks.gather(all(bool(x.isfinite().all()) for x in tensors)))


def _site_fingerprint(ranks: SiteRanks, tensors: Sequence[Tensor]) -> Any:
    return ranks.gather([found.hex()[:16] for found in fingerprints(tensors)])[: ranks.shards]
