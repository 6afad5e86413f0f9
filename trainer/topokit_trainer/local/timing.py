"""The time of work that a GPU may still be doing: a call there returns when the work is queued, not when it is done."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import torch
from torch import Tensor


def seconds_when_done() -> float:
    """Wait until the GPU, if there is one, has done what this thread has given it, and return `time.perf_counter`."""
    if torch.cuda.is_initialized():
        torch.cuda.current_stream().synchronize()
    return time.perf_counter()


def copied(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor from the CPU; a GPU does it in its turn, without anybody waiting for the other."""
    return tensor.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else tensor.to(device)


class HostEvent:
    """What `torch.cuda.Event` is to a GPU, for a processor that has done a thing when the call returns."""

    def record(self) -> None:
        """Note the time."""
        self._time = time.perf_counter()

    def query(self) -> bool:
        """Say that it is there."""
        return True

    def elapsed_time(self, later: HostEvent) -> float:
        """Return the milliseconds from here to another one."""
        return 1e3 * (later._time - self._time)


class Span:
    """What a device does between two places of a program, without waiting for it."""

    def __init__(self, device: torch.device) -> None:
        make: Any = partial(torch.cuda.Event, enable_timing=True) if device.type == "cuda" else HostEvent
        self._first, self._last = make(), make()
        self._first.record()
        self.left = False  # whether the program is beyond its end, where the device may not be yet
        self._seen: float | None = None
        self.lasted()

    def end(self) -> None:
        """Let the span end with what the device has been given so far."""
        self._last.record()
        self.left = True

    @property
    def over(self) -> bool:
        """Whether the device has come to its end."""
        return self.left and bool(self._last.query())

    @property
    def seconds(self) -> float:
        """What the device took, once it is over."""
        return float(self._first.elapsed_time(self._last)) / 1e3

    def lasted(self) -> float:
        """Return for how many seconds the device is known to have been at it."""
        if self._seen is None and self._first.query():
            self._seen = time.monotonic()
        return 0.0 if self._seen is None else time.monotonic() - self._seen
