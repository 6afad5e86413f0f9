"""A fixed rank's share of a split batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from topokit.errors import InputError
from topokit_trainer.common.ranks.world import World
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.split.plan import Pace, divide, evenly
from topokit_trainer.mixer.split.share import Share


class StepCounter(Protocol):
    """Knows the number of steps of the run so far."""

    @property
    def steps(self) -> int:
        """The number of steps."""
        ...


class RankShare(Share):
    """Divides each round's samples by the ranks' speeds in the round before. Every rank takes every step.

    Attributes
    ----------
    speeds : list of float
        The samples per second of each rank. They are assumed to be equal in the first round.
    """

    def __init__(self, world: World, replica: Replica, counter: StepCounter) -> None:
        super().__init__(replica.tensors)
        self.speeds = [1.0] * world.size
        self._world = world
        self._length = replica.settings.steps_per_round
        self._counter = counter

    def declare(self, batch: int, least: int, data: list[int | str]) -> None:
        """Set the batch. All ranks call this together, and raise `InputError` if they cannot split that batch."""
        everyone = self._world.gather((data, least))
        for rank, (other, _) in enumerate(everyone):
            if other != everyone[0][0]:
                raise InputError(
                    f"the number of samples and the batch size are {everyone[0][0][:2]} on rank 0, and {other[:2]} on "
                    f"rank {rank}; with split_batch=True, give all ranks the whole dataset and the run's whole batch"
                )
        least = max(own for _, own in everyone)
        if batch < least * self._world.size:
            raise InputError(
                f"split_batch=True divides a batch of {batch} among {self._world.size} ranks, but each rank needs at "
                f"least {least} per step; use a larger batch or fewer ranks"
            )
        super().declare(batch, least, data)

    @property
    def position(self) -> tuple[int, int]:
        """The number of completed rounds, and the steps since the last one."""
        return divmod(self._counter.steps, self._length)

    def counts(self) -> list[int]:
        """Return the samples of each rank in the current round."""
        paces = [Pace(speed, self.batch, least=self.least) for speed in self.speeds]
        return divide(self.batch * self._length, self._length, paces, all_steps=True)

    @property
    def weight(self) -> float:
        """The weight of this rank in the mean of the current round, and therefore in the averaged model."""
        return self.counts()[self._world.rank] if self.batch else 1.0

    def steps(self) -> list[Sequence[int]]:
        """Return this rank's places for each step of the round."""
        counts = self.counts()
        rank = self._world.rank
        first = self.position[0] * self._length * self.batch + sum(counts[:rank])
        return evenly(range(first, first + counts[rank]), self._length)

    def end_round(self) -> list[float]:
        """Exchange the speeds, and return the ranks' weights for the round that ends. All ranks call this together."""
        counts = self.counts()
        measured = self._world.gather(self.take_speed())
        if None not in measured:
            self.speeds = measured
        return [count / max(counts) for count in counts]
