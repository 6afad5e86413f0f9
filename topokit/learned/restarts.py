"""Run independent restarts of a search, with the same result in one process as in several.

Restarts are numbered. The lowest cost wins, and ties go to the earliest restart. If a restart meets the bound, later
restarts are ignored. The result therefore does not depend on the number of processes, unless the time limit or Ctrl-C
ends the search.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import queue
import signal
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from topokit.errors import TopokitError
from topokit.system.search import Search
from topokit.system.threads import limit_blas_threads

# Significant digits for comparing costs, because renumbering a graph changes the rounding of its cost.
COST_SIGNIFICANT_DIGITS = 10


class RestartResult(NamedTuple):
    """A solution, its cost, and the number of the restart that found it.

    If a restart is a batch of several searches, `position` orders them for ties, so that they can report in any order.
    """

    number: int
    cost: float
    solution: Any
    position: int = 0


ResultCallback: TypeAlias = Callable[[RestartResult], None]
# Called with the restart's number, a deadline, and a callback for better graphs.
RestartFunction: TypeAlias = Callable[[int, float, ResultCallback], None]


def round_cost(cost: float) -> float:
    """Round a cost to the digits that are compared."""
    return float(f"{cost:.{COST_SIGNIFICANT_DIGITS - 1}e}")


class Restarts(Search[RestartResult]):
    """Runs up to `count` numbered restarts of a search, and keeps the best result.

    The search ends early at the deadline, or when a cost of at most `at_most` is reached.
    """

    def __init__(self, count: int, at_most: float, deadline: float, on_better: ResultCallback) -> None:
        super().__init__(deadline, on_better=on_better)
        self.count = count
        self.at_most = at_most

    def run(self, restart: RestartFunction, workers: int = 1, order: int = 0) -> None:
        """Run the restarts in `workers` processes. With several workers, `restart` must be picklable.

        `order` is the size of the matrices involved, which determines the number of BLAS threads.
        """
        with self.running(order):
            if workers > 1:
                _run_in_processes(restart, self, min(workers, self.count), order)
            if self.cost is None:  # one worker, or the time ran out before the worker processes found anything
                number = 0
                while number < self.count:  # `count` falls when a restart meets the bound
                    if number > 0 and self.timed_out:
                        break
                    restart(number, self.deadline, self.record_result)
                    number += 1

    def record_result(self, found: RestartResult) -> None:
        """Record a solution. Ties go to the earliest restart, so the result does not depend on the order of arrival."""
        cost = round_cost(found.cost)
        if found.cost <= self.at_most:
            self.count = min(self.count, found.number + 1)
            self.stopped = "bound"
            self.offer(found, (-math.inf, found.number, found.position, cost))
        else:
            self.offer(found, (cost, found.number, found.position))


def _run_in_processes(restart: RestartFunction, restarts: Restarts, workers: int, order: int) -> None:
    """Run the restarts in P worker processes. Process k runs restarts k, k + P, k + 2 P, ..."""
    context = multiprocessing.get_context("spawn")
    answers: Any = context.Queue()
    # Pass a duration, because monotonic clocks may differ between processes.
    seconds_left = restarts.deadline - time.monotonic()
    processes = [
        context.Process(
            target=_run_worker,
            args=(restart, range(k, restarts.count, workers), answers, seconds_left, order),
            daemon=True,
        )
        for k in range(workers)
    ]
    # Only this process should handle Ctrl-C, because it holds the results. The workers inherit the blocked signal.
    # Windows has no signal masks.
    mask = None
    if hasattr(signal, "pthread_sigmask"):
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        for process in processes:
            process.start()
    finally:
        if mask is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    running_numbers = list(range(workers))  # the number of the restart that each process is running
    try:
        # 2 s for workers to notice the deadline.
        while min(running_numbers) < restarts.count and time.monotonic() < restarts.deadline + 2.0:
            try:
                answer = answers.get(timeout=0.2)  # wake up regularly to check that the workers are alive
            except queue.Empty:
                dead = [process for process in processes if process.exitcode not in (None, 0)]
                if dead:
                    raise RuntimeError(f"a worker process ended with exit code {dead[0].exitcode}") from None
                continue
            if isinstance(answer, BaseException):
                raise answer
            if isinstance(answer, RestartResult):
                restarts.record_result(answer)
            else:  # the number of a finished restart
                running_numbers[answer % workers] = answer + workers
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.join()


def _exit_with_parent() -> None:
    """End this worker when its parent has ended, which cannot stop its workers if a signal kills it."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _run_worker(restart: RestartFunction, numbers: range, answers: Any, seconds_left: float, order: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    deadline = time.monotonic() + seconds_left
    try:
        with limit_blas_threads(order):
            for number in numbers:
                if number and time.monotonic() >= deadline:
                    answers.put(numbers[-1])  # the last number tells the parent that this worker has finished
                    break
                restart(number, deadline, answers.put)
                answers.put(number)
    except TopokitError as error:
        answers.put(error)
