"""Send a job to another process, train it there, and send back its outcome.

Both ways are pickled here, and not by joblib. An object that cannot be unpickled then fails only its own run, and the
data that many runs share is pickled once, and unpickled once by each worker.
"""

from __future__ import annotations

import os
import pickle
import sys
import warnings
from collections.abc import Hashable, Iterator, Mapping
from contextlib import chdir, contextmanager, suppress
from dataclasses import replace
from functools import lru_cache
from threading import RLock
from traceback import format_exception
from typing import Any, NamedTuple
from uuid import uuid4

import cloudpickle

from topokit.errors import InputError, TopokitError
from topokit.system.own_code import adopt_objects, unimportable_objects_in
from topokit_trainer.common.logger import logger
from topokit_trainer.runner.config.option_values import WORKER_VARIABLE
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.folder.once import reading_data_once, using_code_of_caller
from topokit_trainer.runner.jobs.job import Job, Outcome, train_job

# A run seeds the global generators and sets the number of threads, so a worker with several threads trains one run.
_ONE_RUN_AT_A_TIME = RLock()


class Parcel(NamedTuple):
    """A pickled job, with what its process must have in common with the caller's."""

    job: bytes  # without the user's objects
    objects: bytes
    working_folder: str
    log_level: int
    code: dict[str, Any] | None  # the hashes of the user's code, if the run has a folder


class Packer:
    """Pickles the jobs of one sweep."""

    def __init__(self) -> None:
        self._token = uuid4().hex  # keeps a worker from reusing the objects of an earlier sweep, which runs may change
        self._last_key: object = None
        self._last_objects = b""

    def pack(self, job: Job) -> Parcel:
        """Raise `InputError` if one of the user's objects cannot be pickled."""
        texts = [value for value in vars(job.config).values() if isinstance(value, str)]
        named = unimportable_objects_in(texts)
        key = [(name, id(value)) for name, value in (*job.parts.items(), *named.items())]
        if key != self._last_key:
            self._last_objects = _pickle((self._token, job.parts, named), {**job.parts, **named})
            self._last_key = key
        bare = _pickle(replace(job, parts={}), {"the schedule": job.schedule})
        return Parcel(bare, self._last_objects, os.getcwd(), logger.level, _code_of(job))


def _code_of(job: Job) -> dict[str, Any] | None:
    if job.config.out is None:
        return None
    from topokit_trainer.runner.folder.identity import code_checksums  # it loads PyTorch

    with suppress(InputError):  # the run reports a damaged folder as its own failure
        return code_checksums(job.config.with_defaults(), job.parts)
    return None


def _pickle(content: object, suspects: Mapping[str, Any]) -> bytes:
    """Pickle `content`. If that fails, the error names the first of the `suspects` that cannot be pickled."""
    try:
        return bytes(cloudpickle.dumps(content))
    except Exception:
        for name, suspect in suspects.items():
            try:
                cloudpickle.dumps(suspect)
            except Exception as error:
                raise InputError(
                    f"{name} cannot be sent to a worker: {error}; create files, locks and connections inside the "
                    "function that uses them, or train with one job"
                ) from error
        raise


def train_parcel(parcel: Parcel) -> bytes:
    """Train a job in a worker, and return its pickled `Outcome`."""
    outcome = Outcome()
    with _ONE_RUN_AT_A_TIME, warnings.catch_warnings(record=True) as caught:
        try:
            with _in_folder_of_caller(parcel.working_folder):
                job = _unpack(parcel)
                _select_gpu(job.config)
                with reading_data_once(_readings_of(parcel.objects)), using_code_of_caller(parcel.code):
                    outcome.rows = train_job(job, outcome.lines.append)
        except Exception as error:
            outcome.error = _portable(error)
    outcome.warnings = list(dict.fromkeys((str(each.message), each.category) for each in caught))
    for stream in (sys.stdout, sys.stderr):  # a signal may end this worker while it is idle
        with suppress(OSError, AttributeError):
            stream.flush()
    return bytes(cloudpickle.dumps(outcome))


@contextmanager
def _in_folder_of_caller(folder: str) -> Iterator[None]:
    """Let relative paths mean what they mean to the caller, if this machine has the caller's working folder."""
    if os.path.isdir(folder):
        with chdir(folder):
            yield
    else:
        yield


def _unpack(parcel: Parcel) -> Job:
    logger.setLevel(parcel.log_level)
    parts, named = _load_objects(parcel.objects)
    adopt_objects(named)
    job: Job = pickle.loads(parcel.job)
    out = job.config.out
    if out is not None and not out.parent.is_dir():
        raise InputError(f"a worker cannot see the folder {out.parent}; put it on a file system that all workers share")
    return replace(job, parts=parts)


@lru_cache(maxsize=1)
def _load_objects(pickled: bytes) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    _, parts, named = pickle.loads(pickled)
    return parts, named


@lru_cache(maxsize=1)
def _readings_of(objects: bytes) -> dict[Hashable, Any]:
    """Return the cache of the data's checksums, which lasts as long as the result of `_load_objects`."""
    return {}


def _select_gpu(config: TrainConfig) -> None:
    """Let the local workers take the visible GPUs in turn. A cluster assigns them itself."""
    import torch

    from topokit_trainer.runner.ranks.process_group import configured_device

    if WORKER_VARIABLE in os.environ and configured_device(config) == torch.device("cuda"):
        torch.cuda.set_device(int(os.environ[WORKER_VARIABLE]) % torch.cuda.device_count())


def _portable(error: Exception) -> Exception:
    """Return an error that survives pickling, with its traceback as a note."""
    trace = "".join(format_exception(error)).rstrip()
    try:
        copy: Exception = pickle.loads(cloudpickle.dumps(error))
    except Exception:  # as for a class whose constructor takes other arguments than it stores
        copy = RuntimeError(f"{type(error).__name__}: {error}")
    if not isinstance(error, TopokitError):
        copy.add_note(f"In the worker:\n{trace}")
    return copy
