"""The number of usable cores, and a limit on BLAS threads for small matrices."""

from __future__ import annotations

import math
import os
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path

from threadpoolctl import threadpool_limits

GROUPS = Path("/sys/fs/cgroup")
# The files that hold a container's CPU quota and period in microseconds, for cgroup v2 and for cgroup v1.
QUOTAS = (("cpu.max",), ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us"))
SMALL = 1500  # up to this many matrix rows, extra BLAS threads gain less time than they can lose waiting for each other


def few_threads(order: int) -> AbstractContextManager[object]:
    """Return a context that limits BLAS to one thread if matrices of size `order` x `order` are small.

    BLAS threads wait for each other by spinning. If another process occupies one of their cores, a factorisation takes
    much longer on two threads than on one: 20 times as long for 1,000 rows, and 100 times for 100 rows.
    """
    return threadpool_limits(limits=1, user_api="blas") if order <= SMALL else nullcontext()


def usable_cores() -> int:
    """Count the cores that this process may use, respecting CPU affinity and container quotas."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for files in QUOTAS:
        with suppress(OSError, ValueError):  # the files belong to the other cgroup version, or the quota is "max"
            time, period = (int(number) for file in files for number in (GROUPS / file).read_text().split())
            if time > 0:  # -1 means no quota
                cores = min(cores, max(1, math.ceil(time / period)))
    return cores
