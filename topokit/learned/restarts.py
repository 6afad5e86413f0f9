"""Searches that know nothing of each other, one after the other or on several processes, with the same result.

Searches are numbered. The best is the one of least cost, and of equal ones the first; where one meets the bound, those
after it do not count. So it does not matter how many processes share the work, unless time or Ctrl-C cuts it short.
"""

from __future__ import annotations

import math
import multiprocessing
import queue
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from topokit.errors import TopokitError
from topokit.threads import few_threads

__all__ = ["Found", "Report", "Search", "Stopped", "run_searches"]

Stopped: TypeAlias = Literal["end", "bound", "time", "interrupt"]
DIGITS = 10  # of costs that are compared


@dataclass(frozen=True)
class Found:
    """A graph that the search of this number came upon, and how."""

    number: int
    cost: float
    what: Any

    def better_than(self, other: Found | None) -> bool:
        """Say whether it is of less cost, or of the same and from an earlier search."""
        return other is None or self._place < other._place

    @property
    def _place(self) -> tuple[float, int]:
        # The same graph with other numbers of nodes has the same cost but for rounding.
        return float(f"{self.cost:.{DIGITS - 1}e}"), self.number


Report: TypeAlias = Callable[[Found], None]
Search: TypeAlias = Callable[[int, float, Report], None]  # with its number and a deadline; reports better graphs


@dataclass
class _Board:
    """What is known so far."""

    count: int
    at_most: float
    report: Report
    best: Found | None = None

    def take(self, found: Found) -> None:
        if found.number >= self.count:
            return
        if found.cost <= self.at_most:
            # What later searches found would not have been known, had they run one after the other.
            self.count = found.number + 1
            if self.best is not None and self.best.number >= self.count:
                self.best = None
        if found.better_than(self.best):
            self.best = found
            self.report(found)


def run_searches(
    search: Search,
    count: int,
    *,
    report: Report,
    at_most: float = -math.inf,
    deadline: float = math.inf,
    workers: int = 1,
    order: int = 0,
) -> tuple[Found | None, Stopped]:
    """Run searches 0 ... count - 1 (until a deadline, as many as there is time for) and give the best graph.

    A search ends all at a cost of `at_most`. `order` is that of the matrices that they handle. With several workers,
    searches are pickled.
    """
    board = _Board(count, at_most, report)
    try:
        with few_threads(order):
            if workers > 1:
                _together(search, board, deadline, min(workers, count), order)
            if board.best is None:  # also where time was up before processes had started
                _alone(search, board, deadline)
    except KeyboardInterrupt:
        if board.best is None:
            raise
        return board.best, "interrupt"
    if board.best is not None and board.best.cost <= at_most:
        return board.best, "bound"
    return board.best, "time" if time.monotonic() > deadline else "end"


def _alone(search: Search, board: _Board, deadline: float) -> None:
    number = 0
    while number < board.count and (number == 0 or time.monotonic() < deadline):
        search(number, deadline, board.take)
        number += 1


def _together(search: Search, board: _Board, deadline: float, workers: int, order: int) -> None:
    """Let process k of P run the searches k, k + P, k + 2 P, ..."""
    context = multiprocessing.get_context("spawn")
    answers: Any = context.Queue()
    left = deadline - time.monotonic()  # clocks of different processes need not agree on anything but durations
    processes = [
        context.Process(target=_work, args=(search, range(k, board.count, workers), answers, left, order), daemon=True)
        for k in range(workers)
    ]
    # Ctrl-C is for this process, which keeps what was found. The others inherit the mask; Windows has none.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT}) if hasattr(signal, "pthread_sigmask") else None
    try:
        for process in processes:
            process.start()
    finally:
        if mask is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    at = list(range(workers))  # what each process runs now
    try:
        while min(at) < board.count and time.monotonic() < deadline + 2.0:  # seconds for searches to notice
            try:
                answer = answers.get(timeout=0.2)  # seconds between two looks at whether processes are alive
            except queue.Empty:
                dead = [process for process in processes if process.exitcode not in (None, 0)]
                if dead:
                    raise RuntimeError(f"a worker process ended with exit code {dead[0].exitcode}") from None
                continue
            if isinstance(answer, BaseException):
                raise answer
            if isinstance(answer, Found):
                board.take(answer)
            else:
                at[answer % workers] = answer + workers
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.join()


def _work(search: Search, numbers: range, answers: Any, left: float, order: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    deadline = time.monotonic() + left
    try:
        with few_threads(order):
            for number in numbers:
                if number == 0 or time.monotonic() < deadline:
                    search(number, deadline, answers.put)
                    answers.put(number)
    except TopokitError as error:
        answers.put(error)
