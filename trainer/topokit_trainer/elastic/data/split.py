"""A site's share of a split batch."""

from __future__ import annotations

from collections.abc import Sequence

from topokit_trainer.common.messages import logger
from topokit_trainer.elastic.data.batches import BatchQueue
from topokit_trainer.elastic.site.shares import PROBE
from topokit_trainer.mixer.split.plan import Pace, evenly
from topokit_trainer.mixer.split.share import Share

LATE = 2  # a site ends its local steps when they have taken this many times as long as planned
LONG_PROBE = 2.0  # seconds; after a longer first step, the others would wait too long for a second one
RETRY = 50  # a site without steps is measured again when that delays the run by about 1 / RETRY
SECOND_CHANCE = 2  # idle rounds after which a first measurement is repeated, because it may have been a warm-up


class SiteShare(Share):
    """Turns the samples that the last quorum has dealt to this site into steps of this rank."""

    def __init__(self, queue: BatchQueue) -> None:
        super().__init__(queue.state.replica.tensors)
        self._queue = queue
        self._state = queue.state
        self._speed: float | None = None
        self._measurements = 0
        self._idle_rounds = 0

    def declare(self, batch: int, least: int, data: list[int | str]) -> None:
        """Set the batch. Raise `InputError` if `data` differs from the run's."""
        self._queue.restart(data)
        super().declare(batch, least, data)

    @property
    def position(self) -> tuple[int, int]:
        """The number of quorums, and this site's steps since the last one."""
        return self._state.quorums, self._state.position.local_steps

    def _size_of_round(self) -> tuple[int, int]:
        """Return the steps and the samples of this rank in the current round."""
        shares = self._queue.shares
        ranks = self._queue.ranks.size
        if len(shares.dealt) == 1:
            steps = shares.steps or self._state.outer.pace
            return steps, max(steps * self.batch // ranks, steps * self.least)
        # A site whose speed is unknown takes the smallest steps, for which the others need not wait long.
        planned = shares.hands.get(self._queue.site)
        samples = PROBE * self.least if planned is None else max(planned // ranks, self.least)
        steps = min(max(shares.steps, 1), samples // self.least)
        return steps, steps * self.least if planned is None else samples

    def steps(self) -> list[Sequence[int]]:
        """Return this rank's places for each step of the round."""
        ranks = self._queue.ranks
        steps, samples = self._size_of_round()
        if self.is_complete:  # the site has resumed with more ranks, or with a larger smallest batch
            steps = self._state.position.local_steps + 1
            samples = steps * self.least
        own = range(ranks.rank, samples * ranks.size, ranks.size)
        return evenly([self._queue.shares.batch(self._queue.site, place) for place in own], steps)

    def end_step(self) -> None:
        """Stop the clock, and mark the step's samples as trained on."""
        super().end_step()
        self._queue.use(self.last_size * self._queue.ranks.size)

    @property
    def is_complete(self) -> bool:
        """Whether this site has taken all of its steps of the round."""
        return self._state.position.local_steps >= self._size_of_round()[0]

    @property
    def is_late(self) -> bool:
        """Whether this site's steps take so long that the others would wait for the rest of them."""
        shares = self._queue.shares
        limit = LATE * shares.seconds if self._queue.site in shares.hands else LONG_PROBE
        return len(shares.dealt) > 1 and self.seconds > limit

    @property
    def is_idle(self) -> bool:
        """Whether this site is too slow for one step in the current round."""
        return self._queue.shares.hands.get(self._queue.site) == 0 and not self._state.has_finished

    def take_pace(self) -> Pace | None:
        """Return the pace for this site's report, or None to ask for small steps that measure it."""
        speed = self.take_speed()
        if speed is not None:
            self._speed = speed * self._queue.ranks.size
            self._measurements += 1
            self._idle_rounds = 0
        elif self.is_idle:
            self._count_idle_round()
        if self._speed is None or (self._measurements == 1 and self._idle_rounds >= SECOND_CHANCE):
            return None
        hoped = self._speed * max(self._idle_rounds / RETRY, 1)
        return Pace(float(f"{hoped:.4g}"), self.batch, self._queue.ranks.size, self.least)

    def _count_idle_round(self) -> None:
        self._idle_rounds += 1
        if self._idle_rounds == 3 and not self._queue.ranks.rank:  # the first rounds of a run are short
            logger.info(
                f"{self._queue.site} takes no steps, because the other sites finish a round sooner than it computes "
                "its smallest batch; it still receives the model. A larger batch, or a larger every=, would let it help"
            )
