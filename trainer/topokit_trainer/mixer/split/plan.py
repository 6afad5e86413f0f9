"""Divide a round's samples by speed. All machines compute the same plan from the same numbers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from math import fsum
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class Pace(NamedTuple):
    """How fast a machine trains, and how many samples it can take in one step.

    Attributes
    ----------
    speed : float
        Samples per second, on all of the machine's ranks.
    batch : int
        The samples per step of the whole run. Each rank can hold that many.
    ranks : int
        The ranks that split the machine's share equally.
    least : int
        The fewest samples with which one of those ranks can take a step.
    """

    speed: float
    batch: int
    ranks: int = 1
    least: int = 1


def divide(samples: int, steps: int, paces: Sequence[Pace], *, all_steps: bool = False) -> list[int]:
    """Return each machine's number of samples in a round, so that the last machine finishes as early as possible.

    The fastest machine gets enough samples for all `steps`; with `all_steps`, every machine does. The sum differs from
    `samples` only if the machines' limits require that.

    Examples
    --------
    >>> divide(240, 10, [Pace(100, 24), Pace(50, 24), Pace(10, 24), Pace(0.1, 24)])
    [150, 75, 15, 0]
    """
    fastest = max(range(len(paces)), key=lambda k: paces[k].speed)
    fewest = [steps * pace.ranks * pace.least if all_steps or k == fastest else 0 for k, pace in enumerate(paces)]
    most = [steps * pace.ranks * pace.batch for pace in paces]
    # Begin with what fits into a time that is surely too short, and add the few samples that are then missing.
    seconds = max(samples - sum(fewest), 0) / fsum(pace.speed for pace in paces)
    counts = [
        min(max(_possible(seconds, pace), low), high) for pace, low, high in zip(paces, fewest, most, strict=True)
    ]
    while sum(counts) < samples:
        larger = {k: _next_count(counts[k], pace) for k, pace in enumerate(paces) if counts[k] < most[k]}
        if not larger or (sum(counts) >= steps * paces[0].batch and fastest not in larger):
            break  # samples beyond the run's batch are not worth waiting for a slower machine
        earliest = min(larger, key=lambda k: larger[k] / paces[k].speed)
        counts[earliest] = larger[earliest]
    return counts


def _possible(seconds: float, pace: Pace) -> int:
    per_rank = int(seconds * pace.speed / pace.ranks)
    return per_rank * pace.ranks if per_rank >= pace.least else 0


def _next_count(count: int, pace: Pace) -> int:
    return count + pace.ranks if count else pace.ranks * pace.least


def evenly(items: Sequence[T], parts: int) -> list[Sequence[T]]:
    """Split a sequence into parts whose lengths differ by at most one. The longer parts are spread out.

    Examples
    --------
    >>> evenly("abcdef", 4)
    ['a', 'bc', 'd', 'ef']
    """
    bounds = [len(items) * part // parts for part in range(parts + 1)]
    return [items[start:end] for start, end in pairwise(bounds)]
