"""The number of usable cores, how OpenMP's threads wait, and a limit on BLAS threads for small matrices."""

from __future__ import annotations

import math
import os
import sys
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import lru_cache
from pathlib import Path

from threadpoolctl import ThreadpoolController

CGROUP_ROOT = Path("/sys/fs/cgroup")
# The files that hold a container's CPU quota and period in microseconds, for cgroup v2 and for cgroup v1.
CPU_QUOTA_FILES = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
# Up to this many matrix rows, extra BLAS threads gain less time than they can lose waiting for each other.
MAX_SINGLE_THREAD_ROWS = 1500
OPENMP_WAIT_VARIABLES = {"OMP_WAIT_POLICY", "GOMP_SPINCOUNT", "KMP_BLOCKTIME", "KMP_LIBRARY"}


def let_idle_threads_sleep() -> None:
    """Keep OpenMP's threads from spinning while they wait, unless the user has chosen how they wait.

    If another program occupies one core, a spinning thread takes the time that the thread which it waits for needs.
    Sleeping changes no result. Call this before PyTorch is imported, because OpenMP reads its variables only once.
    """
    if not os.environ.keys() & OPENMP_WAIT_VARIABLES:
        os.environ["OMP_WAIT_POLICY"] = "PASSIVE"


def limit_blas_threads(order: int) -> AbstractContextManager[object]:
    """Return a context that limits BLAS to one thread if matrices of size `order` x `order` are small.

    BLAS threads wait for each other by spinning. If another process occupies one of their cores, a factorisation takes
    much longer on two threads than on one: 20 times as long for 1,000 rows, and 100 times for 100 rows.
    """
    if order > MAX_SINGLE_THREAD_ROWS:
        return nullcontext()
    controller = _threadpool_controller(len(sys.modules))
    one_thread: AbstractContextManager[object] = controller.limit(limits=1, user_api="blas")
    return one_thread


@lru_cache(maxsize=1)
def _threadpool_controller(modules: int) -> ThreadpoolController:
    """Find the loaded libraries, which is slow. An import may load another, so the key is the number of `modules`."""
    return ThreadpoolController()


def usable_cores() -> int:
    """Count the cores that this process may use, respecting CPU affinity, container quotas and Slurm's share."""
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):  # not on macOS and Windows
        cores = len(os.sched_getaffinity(0))
    for files in CPU_QUOTA_FILES:
        with suppress(OSError, ValueError):  # the files belong to the other cgroup version, or the quota is "max"
            quota, period = (int(number) for file in files for number in (CGROUP_ROOT / file).read_text().split())
            if quota > 0:  # -1 means no quota
                cores = min(cores, max(1, math.ceil(quota / period)))
    slurm_cpus = os.environ.get("SLURM_CPUS_PER_TASK", "")  # not every cluster binds a task to its CPUs
    if slurm_cpus.isdecimal():
        cores = min(cores, max(1, int(slurm_cpus)))
    return cores
