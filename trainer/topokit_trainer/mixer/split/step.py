"""`Step`, which weights the passes of one rank, and turns their gradients into those of the whole batch."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.mixer.split.gradients import VALUES, scale_gradients_
from topokit_trainer.mixer.split.passes import Part
from topokit_trainer.mixer.split.share import Share


class Step:
    """One optimizer step on one rank. Call `begin_pass` before each pass, and `finish` after the last backward pass.

    Each pass must compute the gradient of its mean loss, divided as the script divides it. A loss that is divided by
    the tokens of the whole step must be divided by `fraction` too.

    Attributes
    ----------
    passes, samples : int
        The number of this rank's passes, and of their samples.
    batches : int
        The script's number of batches in this step, by which a trainer divides a mean loss.
    whole_batch : int
        The samples of the step on all machines.
    fraction : float
        The size of the current pass, relative to the script's batch.
    batch_size : float
        The size of that batch, which is smaller at the end of an epoch.
    totals : list of float or None
        After `finish`, the sums of the recorded values over the script's batches, as one machine would have them. With
        local steps, they are estimated from this rank's samples. None if this rank takes no part in the step.
    """

    def __init__(self, share: Share, part: Part, loaded: Iterator[Any], others: int, whole_batch: int) -> None:
        self.passes = len(part.passes)
        self.samples = sum(len(each.samples) for each in part.passes if each.factor)
        self.batches = part.batches
        self.whole_batch = whole_batch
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
    def is_last_pass(self) -> bool:
        """Whether `begin_pass` has been called for every pass."""
        return self._begun == self.passes

    @property
    def is_of_old_run(self) -> bool:
        """Whether topokit 0.3 began the run, in which a trainer counts only the tokens of its own machine."""
        return self._share.is_old_run

    @property
    def log_weight(self) -> float:
        """The factor for `totals` with which a trainer's mean over its ranks is the value of the whole step."""
        return self._share.log_weight(self.samples)

    def load(self) -> Iterator[Any]:
        """Yield the batch of each pass."""
        return islice(self._loaded, self.passes)

    def load_others(self) -> list[Any]:
        """After `load`, return the rest of the step's samples in batches, if the source was told to count tokens."""
        others = list(islice(self._loaded, self._others))
        self._others = 0
        return others

    @contextmanager
    def rehearsing(self) -> Iterator[None]:
        """Restore the buffers after a pass that precedes those of the step, and do not count its time."""
        self._share.timer.cancel()
        with self._share.rehearsing():
            yield
        self._share.timer.begin()
        self._number = self._share.timer.begun

    def begin_pass(self) -> None:
        """Prepare the accumulated gradients for the next pass."""
        current = self._part.passes[self._begun]
        if not self._begun:
            self._factor = current.factor
        self._begun += 1
        self.fraction = current.fraction
        self.batch_size = len(current.samples) / current.fraction
        lockstep = self._share.lockstep
        if current.fraction < 1 and lockstep is not None and lockstep.is_on:
            lockstep.conditions.begin_partial_pass()
        self.resume_pass()

    def resume_pass(self, _losses: object = None) -> None:
        """Prepare the gradients for a further backward pass on the same batch, after `finish`."""
        factor = self._part.passes[self._begun - 1].factor
        if not self._is_current:
            return
        if factor != self._factor:
            scale_gradients_(self._share.tensors.parameters, self._factor / factor)
            self._factor = factor
        if self.is_last_pass and self._share.lockstep is not None:
            self._share.lockstep.expect_gradients(factor)

    def record(self, values: Sequence[Tensor | float]) -> None:
        """Record up to `VALUES` numbers of the current pass, such as its loss, for `totals`."""
        self._recorded.append((self._part.passes[self._begun - 1].factor, values[:VALUES]))

    def finish(self) -> None:
        """Give every parameter the gradient of the whole batch, or with local steps this rank's estimate of it.

        A loop with several backward passes for one batch calls this after each of them. With gradient accumulation, it
        must also call `resume_pass` before each.
        """
        share = self._share
        if not self._is_current:
            return
        self.load_others()
        with share.timer.after_passes():
            if share.lockstep is not None and share.lockstep.is_on:
                weight = sum(each.factor for each in self._part.passes) / max(self.batches, 1)
                self.totals = share.lockstep.average(self._factor, weight, self._values())
                self._factor = weight  # with this factor, a further mean keeps the gradients as they are
            else:
                scale_gradients_(share.tensors.parameters, self._factor)
                self.totals = self._values() if self.passes else None
                self._factor = 1.0
        if not self.passes:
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
