"""Cut a rank's local batch into micro-batches, and weight them as one machine weights its samples.

One machine computes the gradient of the mean loss of each of the step's batches, and adds these gradients. A
micro-batch with p samples of a batch of n therefore counts p / n times, and all its samples must have one such weight.
A local batch that consists of whole batches keeps them, which a contrastive loss needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby, pairwise
from math import ceil, gcd
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")


class MicroBatch(NamedTuple):
    """The indices of the samples of one forward and backward pass.

    Attributes
    ----------
    factor : float
        The weight of the gradient of this micro-batch, after the ranks of a site have averaged it. 0 if it only
        keeps a loop going.
    fraction : float
        The size of this micro-batch, relative to the script's batch.
    """

    samples: list[Any]
    factor: float = 1.0
    fraction: float = 1.0


class LocalBatch(NamedTuple):
    """A rank's part of a step.

    Attributes
    ----------
    batches : int
        The number of batches by which a trainer divides a mean loss.
    others : list
        The samples of the step that this rank does not train on.
    """

    micro_batches: list[MicroBatch]
    batches: int
    others: list[Any]


class Cutter(NamedTuple):
    """How one rank cuts its samples.

    Attributes
    ----------
    size, least : int
        The script's batch size, and the fewest samples in a micro-batch.
    accumulation : int
        The script's batches per step.
    is_flexible : bool
        Whether a step may have fewer micro-batches than that, or none.
    """

    size: int
    least: int
    accumulation: int
    is_flexible: bool

    def part_of(self, batches: Sequence[Sequence[Any]], places: range, rank: int = 0, ranks: int = 1) -> LocalBatch:
        """Return a rank's local batch, if its machine has the samples at `places` among those of the step's `batches`.

        Examples
        --------
        >>> Cutter(4, 1, 3, True).part_of(["abcd", "efgh", "ij"], range(5, 10)).micro_batches[0]
        MicroBatch(samples=['f', 'g', 'h'], factor=0.75, fraction=0.75)
        """
        samples = [sample for batch in batches for sample in batch]
        sizes = [len(batch) for batch in batches for _ in batch]
        runs = [list(run) for _, run in groupby(places, sizes.__getitem__)]
        # DDP weights a site's ranks equally. If they cannot have equal parts, several of them compute the same part.
        groups = gcd(ranks, *map(len, runs))
        runs = [run[rank % groups :: groups] for run in runs]
        micro_batches = []
        for run, count in zip(runs, self._counts(runs, sizes), strict=True):
            for piece in evenly(run, count):
                fraction = len(piece) / sizes[run[0]]
                filled = self._filled([samples[place] for place in piece])
                micro_batches.append(MicroBatch(filled, groups * fraction, fraction))
        micro_batches.sort(key=lambda each: each.factor)  # each change of the factor rescales the accumulated gradients
        missing = 0 if self.is_flexible else self.accumulation - len(micro_batches)
        own = {place for run in runs for place in run}
        others = [sample for place, sample in enumerate(samples) if place not in own]
        padding = [MicroBatch(self._filled(samples[:1]), factor=0.0)] * missing
        return LocalBatch(padding + micro_batches, len(batches), others)

    def _counts(self, runs: Sequence[Sequence[int]], sizes: Sequence[int]) -> list[int]:
        """Return the number of micro-batches for each run of samples with one weight."""
        counts = [ceil(len(run) / sizes[run[0]]) for run in runs]
        while runs and not self.is_flexible and sum(counts) < self.accumulation:
            longest = max(range(len(runs)), key=lambda k: len(runs[k]) // (counts[k] + 1))
            if len(runs[longest]) // (counts[longest] + 1) < self.least:
                break
            counts[longest] += 1
        return counts

    def local_part(self, samples: Sequence[Any], others: list[Any], *, is_weighted: bool) -> LocalBatch:
        """Return the local batch of a local step. If `is_weighted`, its gradient estimates that of the whole batch."""
        count = ceil(len(samples) / self.size) if self.is_flexible else self.accumulation
        pieces = evenly(samples, min(count, max(len(samples) // self.least, 1))) if samples else []
        if not is_weighted:
            return LocalBatch([MicroBatch(self._filled(piece)) for piece in pieces], len(pieces), [])
        micro_batches = [
            MicroBatch(self._filled(piece), self.accumulation * len(piece) / len(samples), len(piece) / self.size)
            for piece in sorted(pieces, key=len)
        ]
        return LocalBatch(micro_batches, self.accumulation, others)

    def _filled(self, samples: Sequence[Any]) -> list[Any]:
        """Repeat a single sample if a micro-batch needs more. That does not change the mean loss."""
        return list(samples) * ceil(self.least / len(samples))


def evenly(items: Sequence[T], parts: int) -> list[Sequence[T]]:
    """Split a sequence into parts whose lengths differ by at most one. The longer parts are spread out.

    Examples
    --------
    >>> evenly("abcdef", 4)
    ['a', 'bc', 'd', 'ef']
    """
    bounds = [len(items) * part // parts for part in range(parts + 1)]
    return [items[start:end] for start, end in pairwise(bounds)]
