"""One node's parameters, which its gradient loop and its averaging threads change concurrently."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Lock

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.runner.algorithms.pairwise.dynamics import Dynamics, Pair

SMOOTHING = 0.5  # the decay of the moving average of the seconds per gradient


class NodeState:
    """One node's parameters x and its second A²CiD² copy x~, on a real clock. Every method is thread-safe."""

    def __init__(
        self, start: Sequence[Tensor], dynamics: Dynamics, clock: Callable[[], float] = time.monotonic
    ) -> None:
        x = [values.detach().clone() for values in start]
        lead = [torch.zeros_like(values) for values in x] if dynamics.accelerated else []
        self._pair, self._lock, self.clock = Pair(dynamics, x, lead, np.ones(1)), Lock(), clock
        self.device = x[0].device
        self._last = torch.cuda.Event() if x[0].is_cuda else None
        if self._last is not None:
            self._last.record()
        # The seconds per gradient, which is the time unit of A²CiD²; x and x~ do not mix until it has been measured.
        self.unit = 0.0
        self._mixed_at = clock()
        self._paused = False

    @contextmanager
    def _now(self) -> Iterator[Pair]:
        """Lock x and x~, mix them up to the current time, and yield them.

        On a GPU, a CUDA event makes the threads' kernels run in the order in which the threads took the lock.
        """
        with self._lock:
            if self._last is not None:
                torch.cuda.current_stream(self.device).wait_event(self._last)
            now = self.clock()
            if self.unit > 0 and not self._paused:
                self._pair.mix((now - self._mixed_at) / self.unit)
            self._mixed_at = now
            yield self._pair
            if self._last is not None:
                self._last.record(torch.cuda.current_stream(self.device))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the continuous mixing of x and x~ within this context, for work that is not training."""
        with self._now():
            self._paused = True
        try:
            yield
        finally:
            with self._now():
                self._paused = False

    def snapshot(self) -> list[Tensor]:
        """Return a copy of the current x, for sending to a partner or for computing a gradient."""
        with self._now() as pair:
            return [values.clone() for values in pair.x]

    def pair(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return copies of the current x and x~. Without acceleration, x~ is empty."""
        with self._now() as pair:
            tilde = [x.add(lead, alpha=float(pair.scale[0])) for x, lead in zip(pair.x, pair.lead, strict=False)]
            return [values.clone() for values in pair.x], tilde

    def average(self, shown: Sequence[Tensor], seen: Sequence[Tensor]) -> None:
        """Apply this node's half of an averaging, given the values that it sent (`shown`) and received (`seen`)."""
        with self._now() as pair:
            pair.average([mine - theirs for mine, theirs in zip(shown, seen, strict=True)])

    @torch.no_grad()
    def step(self, apply: Callable[[list[Tensor]], None]) -> None:
        """Take a gradient step: ``apply`` changes x in place, and x~ moves by the same amount."""
        with self._now() as pair:
            apply(list(pair.x))

    @torch.no_grad()
    def adopt(self, x: Sequence[Tensor], tilde: Sequence[Tensor]) -> None:
        """Replace x and x~ by the values of another node. If `tilde` is empty, x~ is set to x."""
        with self._now() as pair:
            for mine, values in zip(pair.x, x, strict=True):
                mine.copy_(values)
            pair.scale[0] = 1.0
            for lead, start, values in zip(pair.lead, x, tilde or x, strict=False):
                lead.copy_(values - start)

    def took(self, seconds: float) -> None:
        """Record the time from the start of one gradient to the start of the next."""
        with self._now():
            self.unit = seconds if self.unit == 0 else SMOOTHING * self.unit + (1 - SMOOTHING) * seconds
