"""Run exchanges between fixed ranks while the backward pass continues.

All ranks must submit the same exchanges in the same order. How they then overlap depends on the backend:

- With gloo, a wait blocks its thread. Worker threads take the exchanges in turns, and each has a message tag of its
  own, so that one exchange can keep the link busy while another waits. Collectives have no tags, and must not be used.
- With NCCL, a wait blocks only a CUDA stream, and all ranks must launch their operations in one order. The caller's
  thread therefore launches each exchange at once, on a separate stream. Exchanges then run one after another. To
  overlap them would take several communicators, which can deadlock if GPUs start their kernels in different orders.
"""

from __future__ import annotations

import atexit
import itertools
import weakref
from collections.abc import Callable
from concurrent.futures import Future, as_completed, wait
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor

from topokit_trainer.common.ranks.world import World
from topokit_trainer.common.transport.distributed import RankTransport

# A blocking exchange, which sends only through the given transport.
ExchangeJob: TypeAlias = Callable[[RankTransport], None]
TaskQueue: TypeAlias = SimpleQueue[tuple[Callable[[], None], Future[None]] | None]

WORKER_THREADS = 8  # the most exchanges in flight, which bounds the memory of their messages
EXIT_WAIT_SECONDS = 3.0  # seconds for which a process that exits waits for exchanges in flight
_live_futures: weakref.WeakSet[Future[None]] = weakref.WeakSet()
_first_tags = itertools.count(0x750000, WORKER_THREADS)  # far from the tags that a script would choose


class BackgroundExchanges(Protocol):
    """Runs exchanges without blocking the computation. Their tensors must stay alive and untouched until they end."""

    def submit(self, job: ExchangeJob) -> None:
        """Start an exchange, after the computation that has been launched so far."""
        ...

    def future(self, result: Tensor) -> torch.futures.Future[Tensor]:
        """Return a future that gets `result` when the exchanges since the last call have ended."""
        ...

    def wait(self) -> None:
        """Let the computation wait for all exchanges, and raise the first error among them."""
        ...


def make_background_exchanges(world: World, count: Callable[[int], None]) -> BackgroundExchanges:
    """Return the backend's `BackgroundExchanges`. All ranks call this together. `count` is told the bytes sent."""
    if world.backend == "nccl":
        return _CudaStreamBackground(world, count)
    return _ThreadBackground(world, count)


class _CudaStreamBackground:
    def __init__(self, world: World, count: Callable[[int], None]) -> None:
        self._device = world.device
        self._stream = torch.cuda.Stream(world.device)
        self._transport = RankTransport(world, count)

    def submit(self, job: ExchangeJob) -> None:
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        # Some scripts call backward() under autocast.
        with torch.cuda.stream(self._stream), torch.autocast("cuda", enabled=False):
            job(self._transport)

    def future(self, result: Tensor) -> torch.futures.Future[Tensor]:
        future: torch.futures.Future[Tensor] = torch.futures.Future(devices=[self._device])
        with torch.cuda.stream(self._stream):  # whoever waits for the future then waits for this stream
            future.set_result(result)
        return future

    def wait(self) -> None:
        torch.cuda.current_stream(self._device).wait_stream(self._stream)


class _ThreadBackground:
    def __init__(self, world: World, count: Callable[[int], None]) -> None:
        first_tag = world.value_of_rank_0(next(_first_tags))
        self._workers = [
            _WorkerThread(RankTransport(world, count, first_tag + k), world.device) for k in range(WORKER_THREADS)
        ]
        self._pending: list[Future[None]] = []
        self._recent: list[Future[None]] = []  # since the last `future`

    def submit(self, job: ExchangeJob) -> None:
        outcome = self._workers[len(self._pending) % WORKER_THREADS].submit(job)
        self._pending.append(outcome)
        self._recent.append(outcome)

    def future(self, result: Tensor) -> torch.futures.Future[Tensor]:
        outcomes = self._recent
        self._recent = []
        ends: list[Any] = [torch.futures.Future() for _ in outcomes]
        for outcome, end in zip(outcomes, ends, strict=True):
            outcome.add_done_callback(lambda _, end=end: end.set_result(None))  # type: ignore[misc]

        def result_or_raise(_: object) -> Tensor:  # C++ sees the error of a callback, but not that of `set_exception`
            for outcome in outcomes:
                outcome.result()
            return result

        return torch.futures.collect_all(ends).then(result_or_raise)

    def wait(self) -> None:
        for outcome in as_completed(self._pending):
            outcome.result()
        self._pending = []
        self._recent = []


class _WorkerThread:
    """A thread with its transport. A `ThreadPoolExecutor` would block the exit while it waits for a peer."""

    def __init__(self, transport: RankTransport, device: torch.device) -> None:
        self._transport = transport
        self._device = device
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None
        self._tasks: TaskQueue = SimpleQueue()
        Thread(target=_run_queued_tasks, args=(self._tasks,), name="topokit-exchange", daemon=True).start()
        weakref.finalize(self, self._tasks.put, None).atexit = False

    def submit(self, job: ExchangeJob) -> Future[None]:
        task = partial(job, self._transport)
        if self._stream is not None:
            computed = torch.cuda.current_stream(self._device).record_event()
            task = partial(self._run_on_stream, task, computed)
        outcome: Future[None] = Future()
        _live_futures.add(outcome)
        self._tasks.put((task, outcome))
        return outcome

    def _run_on_stream(self, task: Callable[[], None], computed: torch.cuda.Event) -> None:
        assert self._stream is not None
        torch.cuda.set_device(self._device)  # each thread has a current device of its own
        self._stream.wait_event(computed)
        with torch.cuda.stream(self._stream):
            task()
        self._stream.synchronize()


def _run_queued_tasks(tasks: TaskQueue) -> None:
    while (entry := tasks.get()) is not None:
        _run_and_resolve_future(*entry)
        del entry  # it would keep the worker and the tensors alive while this thread waits


def _run_and_resolve_future(task: Callable[[], None], outcome: Future[None]) -> None:
    try:
        task()
    except Exception as error:
        outcome.set_exception(error)
    else:
        outcome.set_result(None)


@atexit.register
def _wait_for_exchanges_at_exit() -> None:
    """Let the exchanges of a failed backward pass end. A thread that leaves gloo during the exit aborts the process."""
    wait(list(_live_futures), EXIT_WAIT_SECONDS)
