"""One node's parameters, which its gradient loop and its averaging threads change concurrently.

A²CiD² mixes x and x~ continuously, at a rate that fits the schedule's averagings per gradient. A real node may average
far less often: its network is slow, its neighbours are busy, or it evaluates. If x and x~ still mixed by the wall
clock, each averaging would overshoot, and a ring of 16 nodes or more could diverge. So a node measures time by its own
averagings: each is followed by a fixed time, which `acid.mixing_interval` derives from the schedule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Lock

import numpy as np
import torch
from torch import Tensor

from topokit_trainer.common.averaging.acid import AcidDynamics, AcidState
from topokit_trainer.common.mixing.consensus import accumulation_dtype


class NodeState:
    """One node's parameters x and its second A²CiD² copy x~. Every method is thread-safe.

    Half-precision parameters are kept in float32, so that rounding loses neither steps nor averagings.

    Parameters
    ----------
    interval : float
        The time for which x and x~ mix after each averaging, in gradients.
    """

    def __init__(self, start: Sequence[Tensor], dynamics: AcidDynamics, interval: float) -> None:
        self.interval = interval
        self._dtypes = [values.dtype for values in start]
        x = [values.detach().to(accumulation_dtype(values.dtype), copy=True) for values in start]
        lead = [torch.zeros_like(values) for values in x] if dynamics.accelerated else []
        self._pair = AcidState(dynamics, x, lead, np.ones(1))
        self._lock = Lock()
        self.device = x[0].device
        self._last_use_event: torch.cuda.Event | None = None
        if x[0].is_cuda:
            self._last_use_event = torch.cuda.Event()
            self._last_use_event.record()

    @contextmanager
    def _lock_pair(self) -> Iterator[AcidState]:
        """Lock x and x~, and yield them.

        On a GPU, a CUDA event makes the threads' kernels run in the order in which the threads took the lock.
        """
        with self._lock:
            if self._last_use_event is not None:
                torch.cuda.current_stream(self.device).wait_event(self._last_use_event)
            yield self._pair
            if self._last_use_event is not None:
                self._last_use_event.record(torch.cuda.current_stream(self.device))

    def snapshot(self) -> list[Tensor]:
        """Return a copy of x in the model's dtypes, for sending to a partner or for computing a gradient."""
        with self._lock_pair() as pair:
            return [values.to(dtype, copy=True) for values, dtype in zip(pair.x, self._dtypes, strict=True)]

    def clone_both_copies(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return copies of the current x and x~. Without acceleration, x~ is empty."""
        with self._lock_pair() as pair:
            tilde = [x.add(lead, alpha=float(pair.scale[0])) for x, lead in zip(pair.x, pair.lead, strict=False)]
            return [values.clone() for values in pair.x], tilde

    def midpoint(self) -> list[Tensor]:
        """Return (x + x~) / 2, or x without acceleration. Only gradient steps change its mean over all nodes."""
        with self._lock_pair() as pair:
            if not pair.lead:
                return [values.clone() for values in pair.x]
            return [x.add(lead, alpha=float(pair.scale[0]) / 2) for x, lead in zip(pair.x, pair.lead, strict=True)]

    def average(self, sent: Sequence[Tensor], received: Sequence[Tensor]) -> None:
        """Apply this node's half of an averaging, given the values that it sent and received."""
        with self._lock_pair() as pair:
            pair.average([mine - theirs for mine, theirs in zip(sent, received, strict=True)])
            pair.mix(self.interval)

    @torch.no_grad()
    def step(self, apply: Callable[[list[Tensor]], None]) -> None:
        """Take a gradient step: ``apply`` changes x in place, and x~ moves by the same amount."""
        with self._lock_pair() as pair:
            apply(list(pair.x))

    @torch.no_grad()
    def overwrite_copies(self, x: Sequence[Tensor], tilde: Sequence[Tensor]) -> None:
        """Replace x and x~. If `tilde` is empty, x~ is set to x."""
        with self._lock_pair() as pair:
            for mine, values in zip(pair.x, x, strict=True):
                mine.copy_(values)
            pair.scale[0] = 1.0
            for lead, start, values in zip(pair.lead, x, tilde or x, strict=False):
                lead.copy_(values - start)
