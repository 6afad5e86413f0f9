"""`Step`, which weights the micro-batches of one rank, and turns their gradients into those of the whole batch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.mixer.split.gradients import VALUES, scale_gradients_
from topokit_trainer.mixer.split.micro_batches import LocalBatch
from topokit_trainer.mixer.split.share import BatchShare


class Step:
    """One optimizer step on one rank. Call `begin_micro_batch` before each micro-batch, and `finish` after the last.

    Each micro-batch must give the gradient of its mean loss, divided as the script divides it. A loss that is divided
    by the tokens of the whole step must be divided by `fraction` too.

    Attributes
    ----------
    micro_batches, samples : int
        The number of this rank's micro-batches, and of their samples.
    batches : int
        The script's number of batches in this step, by which a trainer divides a mean loss.
    fraction : float
        The size of the current micro-batch, relative to the script's batch.
    batch_size : float
        The size of that batch, which is smaller at the end of an epoch.
    totals : list of float or None
        After `finish`, the sums of the recorded values over the script's batches, as one machine would have them. With
        local steps, they are estimated from this rank's samples. None if this rank takes no part in the step.
    """

    def __init__(self, share: BatchShare, part: LocalBatch, loaded: Iterator[Any], others: int) -> None:
        self.micro_batches = len(part.micro_batches)
        self.samples = sum(len(each.samples) for each in part.micro_batches if each.factor)
        self.batches = part.batches
        self.fraction = 1.0
        self.batch_size = 0.0
        self.totals: list[float] | None = None
        self._share = share
        self._part = part
        self._loaded = loaded
        self._others = others
        self._begun = 0
        self._factor = 0.0  # the accumulated gradients must be multiplied by this
        self._recorded: list[tuple[float, Sequence[Tensor | float]]] = []
        self._number = share.timer.begun

    @property
    def _is_current(self) -> bool:
        """Whether the step has not ended. A backward pass after ``mix`` is no part of it."""
        return self._share.timer.is_running and self._share.timer.begun == self._number

    @property
    def is_last_micro_batch(self) -> bool:
        """Whether `begin_micro_batch` has been called for every micro-batch."""
        return self._begun == self.micro_batches

    @property
    def log_weight(self) -> float:
        """The factor for `totals` with which a trainer's mean over its ranks is the value of the whole step."""
        return self._share.log_weight(self.samples)

    def load(self) -> Iterator[Any]:
        """Yield the data of each micro-batch."""
        return islice(self._loaded, self.micro_batches)

    def load_others(self) -> list[Any]:
        """After `load`, return the rest of the step's samples in batches, if the source was told to count tokens."""
        others = list(islice(self._loaded, self._others))
        self._others = 0
        return others

    @contextmanager
    def profiling(self) -> Iterator[None]:
        """Restore the buffers after a micro-batch that precedes those of the step, and do not count its time."""
        self._share.timer.cancel()
        with self._share.profiling():
            yield
        self._share.timer.begin()
        self._number = self._share.timer.begun

    def begin_micro_batch(self) -> None:
        """Prepare the accumulated gradients for the next micro-batch."""
        current = self._part.micro_batches[self._begun]
        if not self._begun:
            self._factor = current.factor
        self._begun += 1
        self.fraction = current.fraction
        self.batch_size = len(current.samples) / current.fraction
        if current.fraction < 1 and self._share.sync.is_on:
            self._share.sync.conditions.begin_partial_micro_batch()
        self.resume_micro_batch()

    def resume_micro_batch(self, _losses: object = None) -> None:
        """Prepare the gradients for a further backward pass on the same batch, after `finish`."""
        factor = self._part.micro_batches[self._begun - 1].factor
        if not self._is_current:
            return
        if factor != self._factor:
            scale_gradients_(self._share.tensors.parameters, self._factor / factor)
            self._factor = factor
        if self.is_last_micro_batch:
            self._share.sync.expect_gradients(factor)

    def record(self, values: Sequence[Tensor | float]) -> None:
        """Record up to `VALUES` numbers of the current micro-batch, such as its loss, for `totals`."""
        self._recorded.append((self._part.micro_batches[self._begun - 1].factor, values[:VALUES]))

    def finish(self) -> None:
        """Give every parameter the gradient of the whole batch, or with local steps this rank's estimate of it.

        A loop with several backward passes for one batch calls this after each of them. With gradient accumulation, it
        must also call `resume_micro_batch` before each.
        """
        share = self._share
        if not self._is_current:
            return
        self.load_others()
        with share.timer.after_micro_batches():
            if share.sync.is_on:
                weight = sum(each.factor for each in self._part.micro_batches) / max(self.batches, 1)
                self.totals = share.sync.average(self._factor, weight, self._values())
                self._factor = weight  # with this factor, a further mean keeps the gradients as they are
            else:
                scale_gradients_(share.tensors.parameters, self._factor)
                self.totals = self._values() if self.micro_batches else None
                self._factor = 1.0
        if not self.micro_batches:
            self._provide_gradient()

    def _values(self) -> list[float]:
        """Return the weighted sums of the recorded values, averaged over the ranks of this machine."""
        sums = [0.0] * VALUES
        for factor, values in self._recorded:
            for number, value in enumerate(values if factor else ()):
                sums[number] += factor * float(value)
        ranks = self._share.of_all_ranks(sums)
        return [sum(column) / len(ranks) for column in zip(*ranks, strict=True)]

    def _provide_gradient(self) -> None:
        """Give one parameter a gradient of zero if none has any, because a gradient scaler refuses such a step."""
        trained = [parameter for parameter in self._share.tensors.parameters if parameter.requires_grad]
        if self.totals is None and all(parameter.grad is None for parameter in trained):
            smallest = min(trained, key=lambda parameter: parameter.numel())
            smallest.grad = torch.zeros_like(smallest)
