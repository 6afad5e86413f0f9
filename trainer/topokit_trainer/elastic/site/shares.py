"""Split the data between sites. Batches are numbered consecutively across epochs, and each site has a queue of batches.

Between two quorums, the unused batches are assigned in turn: with n sites, each gets every n-th. A site's queue
therefore has no end, and a DataLoader can prefetch from it without communication. At the next quorum, each site reports
how many batches it has used and prefetched. A site keeps its prefetched batches, and all others are assigned again.

With a split batch, each of these "batches" is one sample, and a site gets several in each turn: as many as its speed
allows in the round.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from topokit.network.shares import divide
from topokit_trainer.elastic.quorum.roles import Quorum
from topokit_trainer.mixer.sampling import indices_at

PROBE = 2  # steps with the smallest batch, in which a site measures its speed; the first includes its warm-up
SECOND_ROUND = 3  # steps; speeds from so few samples are trusted only for a short round
CATCH_UP = 0.25  # the fraction by which the run's batch may grow or shrink, to make up for earlier rounds


@dataclass
class Shares:
    """The assignment of batch numbers to sites. Every site keeps an identical copy."""

    dealt: dict[str, list[int]] = field(default_factory=dict)  # the first batches of each site's queue
    unshared: dict[str, list[int]] = field(default_factory=dict)  # batches whose update has reached no peer yet
    returned: list[int] = field(default_factory=list)  # unused batches with numbers below `fresh`
    fresh: int = 0  # one more than the highest batch number that was used or prefetched
    # With a split batch:
    hands: dict[str, int] = field(default_factory=dict)  # the round's samples for each site whose speed is known
    steps: int = 0  # the round's number of steps
    seconds: float = 0.0  # the predicted duration of those steps
    owed: int = 0  # the samples by which the run is behind one machine at the same step

    def batch(self, site: str, place: int) -> int:
        """Return the number of the batch at position `place` in a site's queue."""
        start = self.dealt[site]
        if place < len(start):
            return start[place]
        sizes = [max(self.hands.get(name, 1), 1) for name in self.dealt]
        order = list(self.dealt).index(site)
        turn, within = divmod(place - len(start), sizes[order])
        index = turn * sum(sizes) + sum(sizes[:order]) + within  # among all unused batches
        if index < len(self.returned):
            return self.returned[index]
        return self.fresh + index - len(self.returned)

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

    def split(self, quorum: Quorum, step: int, every: int) -> None:
        """`deal` the samples of a split batch, and plan the round that follows step `step`."""
        used = self._used()
        self.deal(quorum)
        if len(self.dealt) == 1:  # no peer could repeat these samples, and the list would grow without end
            self.unshared = {}
        paces = {site: r.pace for site, r in quorum.current.items() if r.pace is not None}
        steps = self._steps_until_round(quorum, step, every)
        if not paces:
            self.hands = {}
            self.steps = steps if len(self.dealt) == 1 else min(steps, PROBE)
            self.seconds = 0.0
            return
        if not self.hands and self.steps <= PROBE:
            steps = min(steps, SECOND_ROUND)
        batch = next(iter(paces.values())).batch
        self.owed += batch * quorum.steps - (self._used() - used)
        limit = int(CATCH_UP * batch * steps)
        counts = divide(batch * steps + max(-limit, min(self.owed, limit)), steps, list(paces.values()))
        self.hands = dict(zip(paces, counts, strict=True))
        self.steps = steps
        self.seconds = max(pace.seconds(self.hands[site], steps) for site, pace in paces.items())

    def seat(self, quorum: Quorum, counts: dict[str, int], step: int, batch: int) -> None:
        """Record the sites and their samples per step while gradients are averaged, so that `split` can follow."""
        self.dealt = {site: [] for site in sorted(quorum.members)}
        self.hands = {site: counts.get(site, 0) for site in self.dealt} if any(map(counts.get, self.dealt)) else {}
        self.fresh = step * batch
        self.owed = -batch * quorum.steps  # `split` would count the round's samples as missing

    def _used(self) -> int:
        return self.fresh - len(self.returned)

    @staticmethod
    def _steps_until_round(quorum: Quorum, step: int, every: int) -> int:
        """Let rounds end at multiples of `every`, where scripts evaluate and save, and at the end of the run."""
        steps = every - step % every
        left = max(r.last_step for r in quorum.current.values()) - step
        return min(steps, left) if left > 0 else steps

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
        self.hands = {names.get(site, site): samples for site, samples in self.hands.items()}
        self.unshared = {names.get(site, site): batches for site, batches in self.unshared.items()}


def samples_of(batch: int, size: int, samples: int, *, shuffle: bool = True) -> list[int]:
    """Return the sample indices of a batch. The last batch of an epoch is filled from the next epoch."""
    return indices_at(range(batch * size, (batch + 1) * size), samples, shuffle=shuffle)
