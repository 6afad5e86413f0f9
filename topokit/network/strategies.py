"""Choose the synchronization strategy of a split batch: the trainer from measured times, the planner from predicted.

==============  ========================================================================================================
``exact``       the machines average their gradients in every step, and get one machine's result
``compressed``  the same with compressed gradients
``local``       each machine takes local steps on its local batches, and all average their changes after each round
``alone``       the fastest machine takes all steps, which gives one machine's result too
==============  ========================================================================================================
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, inf
from typing import Final, Literal, NamedTuple, TypeAlias

from topokit.network.shares import Pace, divide, fastest_of

StrategyName: TypeAlias = Literal["exact", "compressed", "local", "alone"]
EXACT: Final = "exact"
COMPRESSED: Final = "compressed"
LOCAL: Final = "local"
ALONE: Final = "alone"

# These values are judgements. A replay of a stored log needs them unchanged.
COMPRESSOR = "int:4"  # the default; it sends a seventh of the bytes, and fewer bits would add more error
LOCAL_STEPS = 15  # the default of `every`; more steps send less, and let the machines drift further apart
AFFORDABLE = 0.15  # the fraction of the time that exchanges may take; more keeps more runs exact, but slower
FEWEST_ROUNDS = 20  # a run with fewer rounds of local steps ends at a clearly higher loss
WORTHWHILE = 5.0  # seconds that a change must save, so that short runs stay exact however they are timed
FORESIGHT = 4  # it must save them within this many times the steps measured; more reacts sooner, also to a warm-up
INEXACT_GAIN = 1.08  # the speed-up for which a run gives up the exact result; less could be an error of the timing
LEAVING_GAIN = 1.01  # the speed-up for which machines are left out; it is small, because the result stays the same
BACKWARD = 0.6  # the backward pass's part of a micro-batch, a little below its two thirds of the arithmetic
HIDEABLE = 0.8  # the fraction of the gradients that can travel during it; those of the first layers come too late


class ExchangeSeconds(NamedTuple):
    """The seconds of one exchange: of exact gradients, of compressed gradients, and after local steps."""

    exact: float
    compressed: float
    local: float


@dataclass(frozen=True)
class Strategy:
    """A strategy, with its predicted seconds per step.

    Attributes
    ----------
    counts : dict
        The samples in `every` steps, by the index of each machine that takes part in the exchanges.
    compute, exchange : float
        The seconds per step for computing and for exchanging.
    every : int
        The steps between two exchanges.
    """

    name: StrategyName
    counts: dict[int, int]
    compute: float
    exchange: float
    every: int = 1

    @property
    def seconds(self) -> float:
        """The duration of a step."""
        return self.compute + self.exchange

    @property
    def is_affordable(self) -> bool:
        """Whether exchanges take at most the fraction `AFFORDABLE` of the time."""
        return self.exchange * (1 - AFFORDABLE) <= self.compute * AFFORDABLE


def choose_strategy(
    paces: Sequence[Pace],
    exchanges: ExchangeSeconds,
    steps: float,
    *,
    horizon: float | None = None,
    needs_samples: bool = False,
    may_leave: bool = True,
) -> Strategy:
    """Return the first of exact, compressed and local that the network affords and that beats one machine.

    If the network affords none, return the fastest strategy.

    Parameters
    ----------
    paces : sequence of Pace
        The speed and the fixed costs of each machine.
    steps : float
        The steps of the whole run; infinite if they are unknown.
    horizon : float, optional
        The steps in which another strategy must save `WORTHWHILE` seconds against the exact strategy. Default: `steps`.
    needs_samples : bool
        Whether a machine that takes part in a step needs a sample.
    may_leave : bool
        Whether machines can be left out of the steps.

    Examples
    --------
    >>> paces = [Pace(speed=12, batch=12)] * 3
    >>> for exact in (0.01, 0.3, 3, 1000):
    ...     strategy = choose_strategy(paces, ExchangeSeconds(exact, exact / 7, exact / 7), steps=600)
    ...     print(strategy.name, strategy.every, round(strategy.seconds, 2))
    exact 1 0.34
    compressed 1 0.38
    local 8 0.39
    alone 1 1.0
    """
    everyone = _together(paces, range(len(paces)), exchanges.exact, needs_samples)
    if len(paces) == 1:
        return everyone
    exact = _with_helpful(paces, exchanges.exact, needs_samples, may_leave)
    chosen = exact
    if may_leave:
        alone = _together(paces, [fastest_of(paces)], 0.0, needs_samples)
        chosen = alone if alone.seconds * LEAVING_GAIN < exact.seconds else exact
    if not exact.is_affordable:
        compressed = _with_helpful(paces, exchanges.compressed, needs_samples, may_leave, COMPRESSED)
        local = _local(paces, exchanges.local, steps, all_steps=needs_samples and not may_leave)
        faster = [strategy for strategy in (compressed, *local) if strategy.seconds * INEXACT_GAIN <= chosen.seconds]
        affordable = [strategy for strategy in faster if strategy.is_affordable]
        chosen = affordable[0] if affordable else min(faster, key=lambda strategy: strategy.seconds, default=chosen)
    saves_little = everyone.seconds - chosen.seconds < WORTHWHILE / (steps if horizon is None else horizon)
    return everyone if saves_little else chosen


def step_seconds(paces: Sequence[Pace], counts: Sequence[int]) -> float:
    """Return the seconds in which the last machine computes its local batch. One without samples steps too."""
    return max(pace.seconds(count) or pace.per_step for pace, count in zip(paces, counts, strict=True))


def overlap_seconds(paces: Sequence[Pace]) -> float:
    """Estimate how long gradients can travel during a step's last backward pass, on the machine with the shortest one.

    Examples
    --------
    >>> overlap_seconds([Pace(speed=6, batch=12)] * 2)
    0.6
    """
    seconds = []
    for pace, count in zip(paces, divide(paces[0].batch, 1, paces), strict=True):
        if count:
            micro_batches = ceil(count / pace.size) if pace.size else 1
            seconds.append((pace.seconds(count) - pace.per_step) / micro_batches)
    return BACKWARD * min(seconds)


def _together(
    paces: Sequence[Pace], members: Sequence[int], exchange: float, needs_samples: bool, name: StrategyName = EXACT
) -> Strategy:
    """Return the strategy in which `members` average their gradients."""
    own = [paces[k] for k in members]
    counts = divide(own[0].batch, 1, own, all_steps=needs_samples)
    by_member = dict(zip(members, counts, strict=True))
    if len(members) == 1:
        return Strategy(ALONE, by_member, step_seconds(own, counts), 0.0)
    return Strategy(name, by_member, step_seconds(own, counts), exchange)


def _with_helpful(
    paces: Sequence[Pace], exchange: float, needs_samples: bool, may_leave: bool, name: StrategyName = EXACT
) -> Strategy:
    """Return the strategy with all machines, or without those that only delay the others."""
    everyone = _together(paces, range(len(paces)), exchange, needs_samples, name)
    helpful = [k for k, count in enumerate(divide(paces[0].batch, 1, paces)) if count]
    if not may_leave or len(helpful) == len(paces):
        return everyone
    fewer = _together(paces, helpful, exchange, needs_samples, name)
    return fewer if fewer.seconds * LEAVING_GAIN < everyone.seconds else everyone


def _local(paces: Sequence[Pace], exchange: float, steps: float, *, all_steps: bool) -> list[Strategy]:
    """Return the strategy with the fewest local steps that the network affords, unless the run is too short for any."""
    most = inf if steps == inf else steps // FEWEST_ROUNDS
    if most < 2:
        return []
    every = 2
    while True:  # longer rounds can be divided more evenly, which shortens their steps again
        counts = divide(paces[0].batch * every, every, paces, all_steps=all_steps)
        seconds = max(pace.seconds(count, every) for pace, count in zip(paces, counts, strict=True))
        strategy = Strategy(LOCAL, dict(enumerate(counts)), seconds / every, exchange / every, every)
        if strategy.is_affordable or every >= most:
            return [strategy]
        needed = ceil(exchange * (1 - AFFORDABLE) / (strategy.compute * AFFORDABLE))
        every = int(min(max(needed, every + 1), most))
