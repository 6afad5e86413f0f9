"""Estimate a rank's speed. A micro-batch takes a + b x samples; on a GPU, a is often the larger part."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import median_low
from typing import NamedTuple

DISTINCT = 1.25  # micro-batches whose sizes differ by a smaller factor say too little about the fixed cost
FLAT = 100  # caps the fixed cost at this many times the samples' cost, since noise can make the slope 0 or negative
NEGLIGIBLE = 0.05  # samples; a smaller fixed cost would hardly change a division into whole samples


class TimedStep(NamedTuple):
    """One step on this rank: its micro-batches, their samples and seconds, and the optimizer's seconds."""

    micro_batches: int
    samples: int
    seconds: float
    rest: float = 0.0


class SpeedEstimate:
    """The fixed cost of a micro-batch, from the last two sizes, and the speed, from the last steps alone.

    Attributes
    ----------
    speed : float
        Samples per second without the fixed costs, or 0 until a step has been timed.
    overhead : float
        The fixed cost of a micro-batch, as the number of samples that take as long.
    rest : float
        The seconds of a step outside of its micro-batches.
    steps : int
        The number of timed steps that had samples.

    Examples
    --------
    >>> estimate = SpeedEstimate()
    >>> estimate.update([TimedStep(1, 1, 9.0), TimedStep(1, 1, 0.5), TimedStep(2, 10, 2.0)])
    >>> estimate.speed, estimate.overhead
    (8.0, 3.0)
    """

    def __init__(self) -> None:
        self.speed = 0.0
        self.overhead = 0.0
        self.rest = 0.0
        self.steps = 0
        self._last: tuple[float, float] | None = None  # the samples and the seconds of a micro-batch

    def update(self, timed: Sequence[TimedStep]) -> None:
        """Take the steps since the last call into account."""
        if timed:
            self.rest = median_low(step.rest for step in timed)
        worked = [step for step in timed if step.samples]
        if not worked:
            return
        warm = worked if self.steps else worked[1:]
        self.steps += len(worked)
        self._update_overhead(warm)
        if len(worked) > 1:  # leave out a warm-up, or a single stall
            worked.remove(max(worked, key=lambda step: step.seconds / self._work(step)))
        self.speed = sum(map(self._work, worked)) / sum(step.seconds for step in worked)

    def _work(self, step: TimedStep) -> float:
        return step.samples + self.overhead * step.micro_batches

    def _update_overhead(self, steps: Sequence[TimedStep]) -> None:
        by_size = defaultdict(list)
        for step in steps:
            by_size[step.samples / step.micro_batches].append(step.seconds / step.micro_batches)
        for size, seconds in sorted(by_size.items(), key=lambda item: len(item[1])):
            point = size, median_low(seconds)
            if self._last is not None:
                self._compare(*sorted((self._last, point)))
            self._last = point

    def _compare(self, small: tuple[float, float], large: tuple[float, float]) -> None:
        if large[0] < DISTINCT * small[0]:
            return
        per_sample = max((large[1] - small[1]) / (large[0] - small[0]), small[1] / (FLAT * large[0]))
        overhead = small[1] / per_sample - small[0]
        self.overhead = overhead if overhead > NEGLIGIBLE else 0.0
