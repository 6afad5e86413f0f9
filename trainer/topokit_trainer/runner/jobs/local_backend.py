"""joblib's local worker processes, set up for long runs.

joblib's default backend keeps all workers in one loky executor, which kills every worker as soon as one dies, and also
on Ctrl-C. This backend gives each worker an executor of its own, so that a death costs one run.

Each worker watches two pipes. A message in the first makes it send SIGTERM to itself, at which a run saves its state.
The second closes with the parent, however that ends, and the worker then exits at once.

If the command has started the fork server, the workers are forked from it, and PyTorch is loaded once for all.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from importlib import import_module
from multiprocessing import Pipe, active_children, get_context
from multiprocessing.connection import Connection, wait
from threading import RLock, Thread
from typing import Any, cast

from joblib import ParallelBackendBase
from joblib.externals.loky import BrokenProcessPool, ProcessPoolExecutor

from topokit.system.garbage import garbage_collector_paused
from topokit.system.threads import usable_cores
from topokit_trainer.runner.config.option_values import WORKER_VARIABLE
from topokit_trainer.runner.launch.forked import adopt_environment, has_server, hiding_main_script, set_process_title


class LocalBackend(ParallelBackendBase):  # type: ignore[misc]
    """Has `size` workers. Batches must have one call.

    `result_of_death` gets the arguments of a call whose worker has died, and returns what stands for its result.
    """

    supports_retrieve_callback = True

    def __init__(self, size: int, result_of_death: Callable[..., Any]) -> None:
        super().__init__(nesting_level=0)
        self._result_of_death = result_of_death
        self._stop_reader, self._stop_writer = Pipe(duplex=False)
        self._life_reader, self._life_writer = Pipe(duplex=False)
        self.is_stopping = False
        self._lock = RLock()  # joblib submits from the threads of the executors
        self._calls: dict[Future[Any], tuple[int, tuple[Any, ...]]] = {}  # each with its worker and its arguments
        self._loads = [0] * size
        self._executors: dict[int, Any] = {}
        if not has_server():  # the workers load PyTorch while the caller checks its runs
            for number in range(size):
                self._start_worker(number, int)

    def _start_worker(self, number: int, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        """Start a worker with its first call."""
        threads = os.environ.get("OMP_NUM_THREADS", str(max(1, usable_cores() // len(self._loads))))
        environment = dict.fromkeys(self.MAX_NUM_THREADS_VARS, threads) | dict(os.environ)
        environment[WORKER_VARIABLE] = str(number)
        start = {"context": get_context("forkserver")} if has_server() else {"env": environment}
        settings = (environment, self._stop_reader, self._life_reader)
        executor = ProcessPoolExecutor(1, initializer=_prepare_worker, initargs=settings, **start)
        self._executors[number] = executor
        with hiding_main_script() if has_server() else _blocking_ctrl_c():
            future: Future[Any] = executor.submit(function, *arguments)
        return future

    def effective_n_jobs(self, n_jobs: int) -> int:
        """Return the number of workers."""
        return len(self._loads)

    def submit(self, func: Any, callback: Any = None) -> Future[Any]:
        """Give the call of a batch to a free worker, and replace that worker if it has died."""
        [(function, arguments, _)] = func.items
        with self._lock:
            number = self._loads.index(min(self._loads))
            future = self._call(number, function, arguments)
            self._loads[number] += 1
            self._calls[future] = number, arguments
        future.add_done_callback(callback)
        return future

    def _call(self, number: int, function: Callable[..., Any], arguments: tuple[Any, ...]) -> Future[Any]:
        if self.is_stopping:
            future: Future[Any] = Future()
            future.set_exception(BrokenProcessPool("the workers are stopping"))
            return future
        if number in self._executors:
            with suppress(BrokenProcessPool):
                return cast("Future[Any]", self._executors[number].submit(function, *arguments))
        return self._start_worker(number, function, *arguments)

    def retrieve_result_callback(self, out: Future[Any]) -> list[Any]:
        """Free the worker of a finished call, and return the results of its batch."""
        with self._lock:
            number, arguments = self._calls.pop(out)
            self._loads[number] -= 1
        try:
            return [out.result()]
        except BrokenProcessPool:
            return [self._result_of_death(*arguments)]

    def stop(self) -> None:
        """Ask all workers to save their runs and to end. Any thread may call this, and so may a signal handler."""
        if not self.is_stopping:
            self.is_stopping = True
            self._stop_writer.send_bytes(b"")  # no worker reads it, so all see it

    def kill(self) -> None:
        """End all workers at once."""
        self.is_stopping = True
        self._life_writer.close()

    def close(self) -> None:
        """Wait until all workers have ended."""
        has_stopped = self.is_stopping
        with ThreadPoolExecutor(len(self._loads)) as threads:  # each takes a moment to unload PyTorch
            try:
                list(threads.map(lambda executor: executor.shutdown(), list(self._executors.values())))
            finally:
                self.kill()
        for pipe in (self._stop_reader, self._stop_writer, self._life_reader):
            pipe.close()
        # Cycles keep the semaphores of a dead worker. If SIGTERM ended this process now, Python would warn of them.
        self._executors.clear()
        if has_stopped:
            active_children()  # makes multiprocessing forget the dead
            gc.collect()


@contextmanager
def _blocking_ctrl_c() -> Iterator[None]:
    """Let a process that starts in this block inherit a blocked SIGINT, until it has its own handler."""
    if not hasattr(signal, "pthread_sigmask"):  # Windows
        yield
        return
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _prepare_worker(environment: dict[str, str], stop: Connection, life: Connection) -> None:
    signal.signal(signal.SIGINT, lambda *_: None)  # a terminal sends Ctrl-C to all processes, but the parent decides
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if hasattr(signal, "pthread_sigmask"):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    Thread(target=_follow_parent, args=(stop, life), name="topokit parent", daemon=True).start()
    adopt_environment(environment)
    set_process_title(f"topokit job {environment[WORKER_VARIABLE]}")
    with garbage_collector_paused():  # imports create many objects, and little garbage
        import_module("topokit_trainer.runner.jobs.parcels")
        import_module("topokit_trainer.runner.train")
        import_module("torch._dynamo")  # an optimizer's first step needs it
    gc.freeze()  # loky searches for garbage between calls


def _follow_parent(stop: Connection, life: Connection) -> None:
    if life not in wait([stop, life]):
        signal.raise_signal(signal.SIGTERM)
        wait([life])
    os._exit(1)
