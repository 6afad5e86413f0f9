"""`Workers`: train jobs in turn in this process, or side by side through ``joblib.Parallel``."""

from __future__ import annotations

import pickle
import signal
import sys
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from numbers import Integral
from typing import TYPE_CHECKING, Any, Literal

from topokit.errors import InputError
from topokit.system.threads import usable_cores
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.jobs.job import Evaluations, Job, Outcome, WorkerDiedError, train_job

if TYPE_CHECKING:
    from topokit_trainer.runner.jobs.local_backend import LocalBackend
    from topokit_trainer.runner.jobs.parcels import Parcel

Jobs = int | Literal["all"] | None
Trainer = Callable[[Job, Callable[[str], None], Callable[[int], None]], Evaluations]
PAUSE_SECONDS_PER_WORKER = 0.01  # all idle workers together ask for work at most 100 times a second
WORKER_DIED_MESSAGE = "its worker was killed, or has crashed; if memory ran out, pass fewer --jobs"


def parse_jobs(jobs: object) -> Jobs:
    """Return the number of jobs, which may be given as text. As in scikit-learn, -1 means all.

    Examples
    --------
    >>> parse_jobs("4"), parse_jobs(-1)
    (4, 'all')
    """
    if jobs is None:
        return None
    is_number = isinstance(jobs, Integral | str) and str(jobs).isdecimal()
    if is_number and int(str(jobs)) > 0:
        return int(str(jobs))
    if str(jobs) in ("all", "-1"):
        return "all"
    raise InputError(f"--jobs must be a whole number of at least 1, or 'all'; got {jobs!r}")


class Listener:
    """Hears what becomes of the jobs. Its methods are called in the caller's thread."""

    def on_line(self, job: Job, line: str) -> None:
        """Take a line of a run's log. Those of a worker arrive when its run has ended."""

    def on_step(self, job: Job, step: int) -> None:
        """Take the number of steps that a run in this process has done."""

    def on_outcome(self, job: Job, outcome: Outcome) -> None:
        """Take the result of a run. This may add further jobs."""

    def on_stop(self) -> None:
        """Take the news that Ctrl-C has stopped the jobs, or that SIGTERM has stopped the workers."""


class Workers:
    """The processes that train jobs. Local workers start with the ``with`` block, and do not outlive it.

    Parameters
    ----------
    jobs : int, "all" or None
        The most runs at a time. None means one, or all workers of a cluster in ``joblib.parallel_config``.
    configs : sequence of TrainConfig
        The settings of the runs, with one entry for each run that could train at the same time.
    train_here : callable
        Trains a job if there is only one at a time.

    Attributes
    ----------
    size : int
        The most runs at a time. With one, they train in this process.
    """

    def __init__(self, jobs: Jobs, configs: Sequence[TrainConfig], train_here: Trainer = train_job) -> None:
        self._is_local = True
        self._train_here = train_here
        self._backend: LocalBackend | None = None
        self._waiting: deque[Job] = deque()
        self._unfinished = 0
        self._warned: set[tuple[str, type[Warning]]] = set()
        size = 1
        if jobs != 1 and (jobs is not None or "joblib" in sys.modules):  # without joblib, nothing is configured
            size = self._choose_backend(jobs, configs)
        self.size = size if not self._is_local else max(1, min(size, len(configs)))

    def _choose_backend(self, jobs: Jobs, configs: Sequence[TrainConfig]) -> int:
        """Use the backend that the caller has configured, if that is not joblib's default. Return the size."""
        from joblib import effective_n_jobs
        from joblib.parallel import LokyBackend, get_active_backend

        backend, configured = get_active_backend()
        self._is_local = isinstance(backend, LokyBackend)
        if jobs is None:
            # A script may configure joblib for another library, and still expect its callbacks in this process.
            is_cluster = backend.default_n_jobs == -1
            size = effective_n_jobs(configured or -1) if is_cluster else 1
        elif jobs == "all":
            size = _count_devices(configs) if self._is_local else effective_n_jobs(-1)
        else:
            size = jobs
        if size > 1 and not backend.supports_return_generator:
            raise InputError(
                f"joblib's {type(backend).__name__} cannot return runs as they finish; pass jobs=1, or start the runs "
                "outside of joblib.parallel_config"
            )
        return int(size)

    def __enter__(self) -> Workers:
        if self.size > 1 and self._is_local:
            from topokit_trainer.runner.jobs.local_backend import LocalBackend

            self._backend = LocalBackend(self.size, _result_of_death)
        return self

    def __exit__(self, *_: object) -> None:
        if self._backend is not None:  # the workers were not needed
            self._backend.kill()
            self._backend.close()

    def add(self, job: Job, *, is_urgent: bool = False) -> None:
        """Let a job wait for its turn. An urgent one goes before the others."""
        if self.size > 1 and job.config.out is not None:
            from topokit_trainer.runner.folder.writer import make_folder

            make_folder(job.config.out.parent)  # a worker that does not see it has another file system
        self._unfinished += 1
        if is_urgent:
            self._waiting.appendleft(job)
        else:
            self._waiting.append(job)

    def train(self, listener: Listener) -> None:
        """Train all jobs, including those that `listener` adds meanwhile. Call this once."""
        try:
            if self.size == 1:
                self._train_in_turn(listener)
            elif self._waiting:
                self._train_side_by_side(listener)
        except KeyboardInterrupt:
            listener.on_stop()
            raise

    def _train_in_turn(self, listener: Listener) -> None:
        while self._waiting:
            job = self._waiting.popleft()
            try:
                outcome = Outcome(self._train_here(job, partial(listener.on_line, job), partial(listener.on_step, job)))
            except Exception as error:
                outcome = Outcome(error=error)
            listener.on_outcome(job, outcome)

    def _train_side_by_side(self, listener: Listener) -> None:
        from joblib import Parallel

        backend = self._backend
        chosen = {} if backend is None else {"backend": backend}
        parallel = Parallel(self.size, return_as="generator_unordered", batch_size=1, pre_dispatch=self.size, **chosen)
        sent: dict[int, Job] = {}
        with self._ending_local_workers(listener):
            results = parallel(self._calls(sent, backend))
            try:
                for number, pickled in results:
                    if number is None or (pickled is None and backend and backend.is_stopping):
                        continue
                    self._deliver(sent.pop(number), pickled, listener)
                    self._unfinished -= 1  # only now, because the listener may have added jobs
            finally:
                with warnings.catch_warnings(action="ignore"):  # that tasks were cancelled
                    results.close()

    def _calls(self, sent: dict[int, Job], backend: LocalBackend | None) -> Iterator[Any]:
        """Yield the calls for joblib, which asks for more whenever one has ended, and from any thread."""
        from joblib import delayed

        from topokit_trainer.runner.jobs.parcels import Packer

        packer = Packer()
        numbers = count()
        while self._unfinished and not (backend and backend.is_stopping):
            if self._waiting:
                number = next(numbers)
                sent[number] = self._waiting.popleft()
                yield delayed(_train)(number, packer.pack(sent[number]))
            else:
                # A running job may lead to more. joblib cannot wait for those, and would never use this worker again.
                yield delayed(_pause)(None, PAUSE_SECONDS_PER_WORKER * self.size)

    def _deliver(self, job: Job, pickled: bytes | None, listener: Listener) -> None:
        from topokit_trainer.common.logger import warn

        outcome = Outcome(error=WorkerDiedError(WORKER_DIED_MESSAGE)) if pickled is None else pickle.loads(pickled)
        for warning in outcome.warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                warn(*warning)
        for line in outcome.lines:
            listener.on_line(job, line)
        listener.on_outcome(job, outcome)

    @contextmanager
    def _ending_local_workers(self, listener: Listener) -> Iterator[None]:
        """End the local workers after the block. After a signal or an error, they save their runs first."""
        from topokit_trainer.runner.ranks.signals import deferring_signals

        backend, self._backend = self._backend, None
        if backend is None:
            yield
            return
        with deferring_signals(signal.SIGINT, signal.SIGTERM, on_signal=backend.stop) as signals:
            try:
                with warnings.catch_warnings():
                    # loky replaces a worker whose memory has grown, as it does when the data is loaded.
                    warnings.filterwarnings("ignore", "A worker stopped while some jobs")
                    yield
            except BaseException as error:
                if isinstance(error, KeyboardInterrupt) and signals.received:  # the second Ctrl-C
                    backend.kill()
                backend.stop()
                raise
            finally:
                backend.close()
            if signals.received == signal.SIGTERM:
                listener.on_stop()


def _count_devices(configs: Sequence[TrainConfig]) -> int:
    """Return the number of visible GPUs if a run chooses one of them, and otherwise the number of cores."""
    import torch

    from topokit_trainer.runner.ranks.process_group import configured_device

    devices = set(map(configured_device, configs))
    if torch.device("cuda") in devices:
        return torch.cuda.device_count()
    return sum(device.type == "cuda" for device in devices) or usable_cores()


def _train(number: int, parcel: Parcel) -> tuple[int, bytes]:
    from topokit_trainer.runner.jobs.parcels import train_parcel

    return number, train_parcel(parcel)


def _pause(number: None, seconds: float) -> tuple[None, None]:
    time.sleep(seconds)
    return number, None


def _result_of_death(number: int | None, _: object) -> tuple[int | None, None]:
    return number, None


class Collector(Listener):
    """Keeps the evaluations of jobs that are all needed, so the first error stops the others."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self.rows: dict[Job, Evaluations] = {}
        self._report = report

    def on_line(self, job: Job, line: str) -> None:
        """Report the line."""
        self._report(line)

    def on_outcome(self, job: Job, outcome: Outcome) -> None:
        """Keep the evaluations, or raise the run's error."""
        if isinstance(outcome.error, WorkerDiedError):
            raise WorkerDiedError(f"{job.name}: {outcome.error}")
        if outcome.error:
            raise outcome.error
        self.rows[job] = outcome.rows


def train_all(runs: Sequence[Job], jobs: Jobs, collector: Collector) -> dict[Job, Evaluations]:
    """Train runs that are all needed, and return their evaluations."""
    with Workers(jobs, [run.config for run in runs]) as workers:
        for run in runs:
            workers.add(run)
        workers.train(collector)
    return collector.rows
