"""`Reader`, which follows the run's plans, and loads this rank's samples for each step."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from math import ceil
from typing import Any

import torch
from torch.utils.data import DataLoader

from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.sampling import IndexedLoader
from topokit_trainer.mixer.split.gradients import scale_gradients_
from topokit_trainer.mixer.split.micro_batches import Cutter, LocalBatch, evenly
from topokit_trainer.mixer.split.order import FixedOrder, ScriptOrder
from topokit_trainer.mixer.split.share import BatchShare
from topokit_trainer.mixer.split.step import Step

PLANNED_AT_ONCE = 1024  # steps; more would keep more indices in memory, and fewer would interrupt prefetching
LONG_MICRO_BATCH = 2.0  # seconds; the other machines would wait too long for further profiling


class Reader:
    """Plans and loads the steps of one training loop. Call `prepare` and then `begin_step` for each step.

    Parameters
    ----------
    counts_tokens : callable
        Returns whether to load the rest of each step's samples too, for `Step.load_others`.
    """

    def __init__(
        self,
        share: BatchShare,
        indexed: IndexedLoader,
        order: FixedOrder | ScriptOrder,
        cutter: Cutter,
        *,
        counts_tokens: Callable[[], bool],
    ) -> None:
        self.share = share
        self._indexed = indexed
        self._order = order
        self._cutter = cutter
        self._counts_tokens = counts_tokens
        self._batch = cutter.size * cutter.accumulation
        # The DataLoader reads this list anew in each round, so its workers never load ahead of the plan.
        self._planned: list[list[Any]] = []
        self._parts: deque[tuple[LocalBatch, int]] = deque()  # each with the number of batches that are only counted
        self._loader: DataLoader[Any] | None = None
        self._loaded: Iterator[Any] = iter(())
        self._epoch = -1
        # The plan, and with local steps the round, from which `_parts` were made
        self._plan: object = None
        self._local_round: int | None = None

    def close(self) -> None:
        """Forget a step that has begun, and stop the workers."""
        self.share.timer.cancel()
        self.share.sync.expect_no_gradients()
        self.share.sync.conditions.stop_inspecting()
        self._loader = None
        self._loaded = iter(())

    def prepare(self, *, within_step: bool = False) -> Iterator[Any]:
        """Plan a round if the last one has no next step. Yield micro-batches for profiling if that is needed.

        A script that is `within_step` may have set its learning rate, so its step count must not jump.
        """
        share = self.share
        share.timer.require_stopped()
        while share.sync.is_on and share.sync.needs_plan:
            if share.has_finished:
                return
            if share.needs_profiling:
                yield from self._profile()
            if not share.sync.replan(may_wait=not within_step):
                return

    def _profile(self) -> Iterator[Any]:
        """Time the smallest micro-batch and a large one. Even the first step then fits the machines."""
        share = self.share
        least = min(share.least_timed, self._cutter.size)
        # Half a step is the local batch of one of two equal machines. More would only delay the start.
        large = self._order.batches_of(share.step)[0][: max(self._batch // 2, 2 * least)]
        smallest = (large * least)[:least]
        sizes = [smallest, smallest, large] if len(large) > len(smallest) else [smallest, smallest]
        self._start_loading(sizes)
        with share.profiling():
            for number, samples in enumerate(sizes):
                share.timer.begin()
                share.timer.count(1, len(samples))
                yield next(self._loaded)
                seconds = max(share.of_all_ranks(share.timer.end().seconds))
                scale_gradients_(share.tensors.parameters, 0.0)
                # Only an accelerator has a warm-up that is much longer than a micro-batch.
                is_slow = number == 0 and seconds > LONG_MICRO_BATCH and share.tensors.device.type == "cpu"
                if is_slow or (number == 1 and seconds * len(large) / len(smallest) > 2 * LONG_MICRO_BATCH):
                    break

    def begin_step(self) -> Step:
        """Start the clock, and return the next step."""
        share = self.share
        sync = share.sync
        share.timer.begin()
        # The others have ended the run while this site waited, or take their steps without it.
        if share.has_finished or (sync.is_on and sync.needs_plan):
            share.timer.count(0, 0)
            sync.void_step()
            return Step(share, LocalBatch([], 1, []), iter(()), 0)
        if sync.is_on:
            sync.begin_step(self._order.batches_of(share.step))
        part, others = self._next_part()
        step = Step(share, part, self._loaded, others)
        samples = sum(len(each.samples) for each in part.micro_batches)
        share.timer.count(step.micro_batches if self._cutter.is_flexible else 1, samples)
        share.last_size = step.samples
        return step

    def _next_part(self) -> tuple[LocalBatch, int]:
        share = self.share
        plan = share.sync.saved_plan
        local_round = None if share.sync.is_on else share.position[0]
        if not self._parts or plan is not self._plan or local_round != self._local_round:
            self._plan = plan
            self._local_round = local_round
            self._load_parts()
        return self._parts.popleft()

    def _load_parts(self) -> None:
        parts = []
        batches = []
        for part in self._upcoming_parts():
            others = self._others_in_batches(part)
            parts.append((part, len(others)))
            batches += [each.samples for each in part.micro_batches] + others
        self._start_loading(batches)
        self._parts.extend(parts)

    def _others_in_batches(self, part: LocalBatch) -> list[list[Any]]:
        """Return the samples that this rank loads only to count their tokens."""
        if not (self._counts_tokens() and part.micro_batches and part.others):
            return []
        return [list(batch) for batch in evenly(part.others, ceil(len(part.others) / self._cutter.size))]

    def _upcoming_parts(self) -> Iterator[LocalBatch]:
        """Yield this rank's parts until the round or the epoch ends. A script may change its dataset between epochs."""
        share = self.share
        sync = share.sync
        epoch = self._order.epoch_of(share.step)
        upcoming = range(share.step, share.step + PLANNED_AT_ONCE)
        steps = takewhile(lambda step: self._order.epoch_of(step) == epoch, upcoming)
        if not sync.is_on:
            for _, places in zip(steps, share.steps()[share.position[1] :], strict=False):
                yield self._local_part(places)
            return
        plan = sync.plan
        for step in takewhile(lambda step: step < plan.first + plan.steps, steps):
            batches = self._order.batches_of(step)
            places = plan.places(share.name, sum(map(len, batches)))
            yield self._cutter.part_of(batches, places, share.rank, share.ranks)

    def _local_part(self, places: Sequence[int]) -> LocalBatch:
        is_weighted = self._cutter.is_flexible
        others = []
        if is_weighted and places and self._counts_tokens():
            # With its neighbours in the order, a local batch is like a batch of one machine.
            first = places[0] - places[0] % self._batch
            neighbours = sorted(set(range(first, first + self._batch)).difference(places))
            others = self._order.samples_at(neighbours[: max(self._batch - len(places), 0)])
        return self._cutter.local_part(self._order.samples_at(places), others, is_weighted=is_weighted)

    def _start_loading(self, batches: list[list[Any]]) -> None:
        share = self.share
        original = self._indexed.original
        epoch = self._order.epoch_of(share.step)
        if epoch != self._epoch:
            self._epoch = epoch
            if hasattr(original.dataset, "set_epoch"):
                original.dataset.set_epoch(epoch)
            if not original.persistent_workers:  # new workers see what the script has changed
                self._loader = None
        if self._loader is None:
            own = repr((torch.initial_seed(), share.name, share.rank, share.step))
            seed = int(short_hash(own), 16)
            self._loader = self._indexed.of(self._planned, persistent=True, seed=seed)
        self._planned[:] = batches
        self._parts.clear()
        self._loaded = iter(self._loader) if batches else iter(())
