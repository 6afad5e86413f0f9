"""Shared parts of all searches: time limit, best solution so far, Ctrl-C and progress."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, Literal, Protocol, TypeAlias, TypeVar

from topokit.errors import InputError
from topokit.system.threads import limit_blas_threads

Stopped: TypeAlias = Literal["end", "bound", "time", "interrupt"]
Tell: TypeAlias = "Callable[[Progress], None]"
# Called with each improved value and the seconds since the start.
ValueCallback: TypeAlias = Callable[[float, float], None]
T = TypeVar("T")

STOP_REASON_SUFFIXES = {"time": "; stopped at the time limit", "interrupt": "; interrupted"}
NEGLIGIBLE_SECONDS = 0.1  # such short work is done whatever the time limit, so small problems always get a result


class Progress(Protocol):
    """The progress of a search."""

    @property
    def seconds(self) -> float:
        """Seconds since the search began."""

    def sentence(self) -> str:
        """Describe the progress in one line."""


@dataclass(frozen=True)
class ProgressMessage:
    """A progress report of a search: a message, and the seconds since the search began."""

    seconds: float
    text: str

    def sentence(self) -> str:
        """Describe the progress in one line."""
        return f"{self.text} ({self.seconds:.1f} s)"


def make_value_reporter(callback: Tell | None, template: str) -> ValueCallback | None:
    """Return a progress callback that formats each new value with `template` and passes it to `callback`.

    Return None if `callback` is None.
    """
    if callback is None:
        return None
    return lambda value, seconds: callback(ProgressMessage(seconds, template.format(value)))


def deadline_of(time_limit: float | None) -> float:
    """Convert a time limit in seconds, starting now, to a `time.monotonic` deadline. None gives infinity."""
    if time_limit is None:
        return math.inf
    if not (isinstance(time_limit, (int, float)) and time_limit > 0):
        raise InputError(f"the time limit must be a positive number of seconds, got {time_limit!r}")
    return time.monotonic() + time_limit


@dataclass(eq=False)
class Search(Generic[T]):
    """A running search. It keeps the solution with the lowest cost; `cost` is None until the first solution.

    No step begins after `deadline`. The last step, and the work on its result, should end by `final_deadline`, which is
    at twice the time limit.
    """

    deadline: float = math.inf
    tell: Tell | None = None
    on_better: Callable[[T], None] | None = None
    tell_cost: ValueCallback | None = None
    best: T = field(init=False, repr=False)

    def __post_init__(self) -> None:
        self.begin = time.monotonic()
        self.final_deadline = self.deadline + (self.deadline - self.begin)
        self.cost: Any = None
        self.stopped: Stopped = "end"

    @property
    def seconds(self) -> float:
        """Seconds since the search began."""
        return time.monotonic() - self.begin

    @property
    def time_left(self) -> float | None:
        """The seconds until the deadline, or None if there is none. Always positive, so it is a valid time limit."""
        if self.deadline == math.inf:
            return None
        return max(self.deadline - time.monotonic(), 1e-9)

    @property
    def timed_out(self) -> bool:
        """Whether the deadline has passed."""
        return time.monotonic() > self.deadline

    def has_time_for(self, seconds: float) -> bool:
        """Return whether work that cannot be interrupted would end by the final deadline."""
        return seconds <= NEGLIGIBLE_SECONDS or time.monotonic() + seconds <= self.final_deadline

    def reserve(self, seconds: float) -> None:
        """Stop early enough to have these seconds left before the final deadline."""
        if seconds > NEGLIGIBLE_SECONDS:
            self.deadline = min(self.deadline, self.final_deadline - seconds)

    def offer(self, solution: T, cost: Any) -> bool:
        """Keep a solution if it is the best so far, and return whether it was kept. Costs may be tuples."""
        if self.cost is not None and not cost < self.cost:
            return False
        self.best, self.cost = solution, cost
        if self.on_better is not None:
            self.on_better(solution)
        if self.tell_cost is not None:
            self.tell_cost(cost, self.seconds)
        return True

    def report_progress(self, text: str) -> None:
        """Pass a progress message to the `tell` callback, if there is one."""
        if self.tell is not None:
            self.tell(ProgressMessage(self.seconds, text))

    @contextmanager
    def running(self, order: int) -> Iterator[None]:
        """Return a context manager to run the search in, which records why the search stopped.

        Ctrl-C ends the search cleanly once there is a solution. BLAS threads are limited to suit matrices of size
        `order` x `order`.
        """
        try:
            with limit_blas_threads(order):
                yield
        except KeyboardInterrupt:
            if self.cost is None:
                raise
            self.stopped = "interrupt"
        if self.stopped == "end" and self.timed_out:
            self.stopped = "time"
