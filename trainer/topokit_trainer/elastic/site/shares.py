"""Split the data between sites. Batches are numbered consecutively across epochs, and each site has a queue of batches.

Between two quorums, the unused batches are dealt like cards: with n sites, each gets every n-th. A site's queue
therefore has no end, and a DataLoader can prefetch from it without communication. At the next quorum, each site reports
how many batches it has used and prefetched. A site keeps its prefetched batches, and all others are dealt again.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np

from topokit.matrix import IntArray
from topokit_trainer.elastic.quorum.roles import Quorum


@dataclass
class Shares:
    """The assignment of batch numbers to sites. Every site keeps an identical copy."""

    dealt: dict[str, list[int]] = field(default_factory=dict)  # the first batches of each site's queue
    unshared: dict[str, list[int]] = field(default_factory=dict)  # batches whose update has reached no peer yet
    returned: list[int] = field(default_factory=list)  # unused batches with numbers below `fresh`
    fresh: int = 0  # one more than the highest batch number that was used or prefetched

    def batch(self, site: str, place: int) -> int:
        """Return the number of the batch at position `place` in a site's queue."""
        start = self.dealt[site]
        if place < len(start):
            return start[place]
        card = (place - len(start)) * len(self.dealt) + list(self.dealt).index(site)
        if card < len(self.returned):
            return self.returned[card]
        return self.fresh + card - len(self.returned)

    def deal(self, quorum: Quorum) -> None:
        """Reassign the batches among a quorum's members.

        Each site keeps the batches that it has prefetched. Batches that were not used, or whose training result was
        lost, are assigned before new ones.
        """
        self._forget_shared(quorum)
        free = {*self.returned}.union(*self.dealt.values())
        claimed: set[int] = set()
        prefetched = {}
        for site in self.dealt:
            report = quorum.current.get(site)
            if report is None:
                free.update(self.unshared.pop(site, []))
                continue
            used = report.steps if report.used_batches is None else report.used_batches
            batches = [self.batch(site, place) for place in range(used + report.prefetched_batches)]
            self.unshared.setdefault(site, []).extend(batches[:used])
            prefetched[site] = batches[used:]
            claimed.update(batches)
        fresh = max(self.fresh, max(claimed, default=-1) + 1)
        free.update(range(self.fresh, fresh))
        self.dealt = {site: prefetched.get(site, []) for site in sorted(quorum.members)}
        self.returned = sorted(free - claimed)
        self.fresh = fresh

    def _forget_shared(self, quorum: Quorum) -> None:
        for report in quorum.current.values():
            for what in ("message", "state"):
                for peer, arrived in report.fetched.get(what, {}).items():
                    if arrived:
                        self.unshared.pop(peer, None)

    def may_return(self, site: str) -> set[int]:
        """Return the batch numbers below `fresh` that could still be assigned to `site`."""
        of_others = [batches for name, batches in self.unshared.items() if name != site]
        return {*self.returned}.union(*self.dealt.values(), *of_others)

    def swap(self, one: str, other: str) -> None:
        """Exchange the batches of two sites, so that one site can resume from the other's checkpoint."""
        names = {one: other, other: one}
        self.dealt = {names.get(site, site): batches for site, batches in self.dealt.items()}
        self.unshared = {names.get(site, site): batches for site, batches in self.unshared.items()}


def samples_of(batch: int, size: int, samples: int, *, shuffle: bool = True) -> list[int]:
    """Return the sample indices of a batch. The last batch of an epoch is filled from the next epoch."""
    places = range(batch * size, (batch + 1) * size)
    if not shuffle:
        return [place % samples for place in places]
    return [int(_order(place // samples, samples)[place % samples]) for place in places]


@lru_cache(maxsize=2)
def _order(epoch: int, samples: int) -> IntArray:
    return np.random.RandomState(epoch).permutation(samples)  # this generator is the same in all versions of NumPy
