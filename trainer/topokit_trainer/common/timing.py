"""Time work on a GPU, where a call returns as soon as the work is queued."""

from __future__ import annotations

import time
from functools import partial
from typing import Any

import torch


def synchronized_time() -> float:
    """Wait for this thread's queued GPU work, if any, and return `time.perf_counter`."""
    if torch.cuda.is_initialized():
        torch.cuda.current_stream().synchronize()
    return time.perf_counter()


class HostEvent:
    """The CPU's counterpart of `torch.cuda.Event`. CPU work is complete when its call returns."""

    def record(self) -> None:
        """Record the current time."""
        self._time = time.perf_counter()

    def query(self) -> bool:
        """Return True, since CPU work is always complete."""
        return True

    def elapsed_time(self, later: HostEvent) -> float:
        """Return the milliseconds from this event to a later one."""
        return 1e3 * (later._time - self._time)


class DeviceTimer:
    """Measure how long a device takes for the work between this object's creation and `end`, without blocking."""

    def __init__(self, device: torch.device) -> None:
        make_event: Any = HostEvent
        if device.type == "cuda":
            make_event = partial(torch.cuda.Event, enable_timing=True)
        self._start_event = make_event()
        self._end_event = make_event()
        self._start_event.record()
        self.is_ended = False  # whether `end` has been called; the device may still be working
        self._started_at: float | None = None
        self.seconds_since_start()  # notes the time, if the device has already started

    def end(self) -> None:
        """End the span after the work that is queued so far."""
        self._end_event.record()
        self.is_ended = True

    @property
    def is_finished(self) -> bool:
        """Whether the device has finished the span's work."""
        return self.is_ended and bool(self._end_event.query())

    @property
    def seconds(self) -> float:
        """The duration on the device; only valid once the span is over."""
        return float(self._start_event.elapsed_time(self._end_event)) / 1e3

    def seconds_since_start(self) -> float:
        """Return a lower bound on the seconds since the device started the span."""
        if self._started_at is None and self._start_event.query():
            self._started_at = time.monotonic()
        if self._started_at is None:
            return 0.0
        return time.monotonic() - self._started_at
