"""The number of threads that a run uses."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from threadpoolctl import threadpool_limits

from topokit.system.threads import usable_cores
from topokit_trainer.runner.config.train_config import TrainConfig

THREAD_COUNT_VARIABLES = {"OMP_NUM_THREADS", "MKL_NUM_THREADS"}  # PyTorch reads these
# In a step with fewer bytes of weights and activations, waking a thread takes longer than its share of the work.
MAX_SINGLE_THREAD_BYTES = 10 << 20


@contextmanager
def using_threads(config: TrainConfig) -> Iterator[None]:
    """Set the number of threads for the duration of a run."""
    before = torch.get_num_threads()
    cores = usable_cores()
    # The libraries know neither a container's quota nor Slurm's share. More threads than cores are the user's choice.
    is_default_too_high = cores < before <= (os.cpu_count() or 1) and not os.environ.keys() & THREAD_COUNT_VARIABLES
    with ExitStack() as restore:
        restore.callback(torch.set_num_threads, before)
        if is_default_too_high and config.threads is None:
            torch.set_num_threads(cores)
            if "OPENBLAS_NUM_THREADS" not in os.environ:
                restore.enter_context(threadpool_limits(cores, user_api="blas"))
        if config.threads is not None:
            torch.set_num_threads(config.threads)
        elif config.problem:  # NumPy computes the gradients, and two pools of spinning threads slow each other down
            torch.set_num_threads(1)
        yield


@contextmanager
def using_threads_for_steps(config: TrainConfig, step_bytes: int) -> Iterator[None]:
    """Take small steps with one thread if idle threads sleep, as in the commands, unless the user has set a number.

    The rule looks at sizes instead of seconds, so that a run repeats bit for bit.
    """
    before = torch.get_num_threads()
    is_chosen = config.threads is not None or bool(os.environ.keys() & THREAD_COUNT_VARIABLES)
    threads_sleep = os.environ.get("OMP_WAIT_POLICY", "").upper() == "PASSIVE"
    with ExitStack() as restore:
        if threads_sleep and not is_chosen and step_bytes <= MAX_SINGLE_THREAD_BYTES:
            restore.callback(torch.set_num_threads, before)
            torch.set_num_threads(1)
        yield
