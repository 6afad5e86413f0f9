"""CUDA devices for tests: the real ones of this machine, or else those of `emulated_cuda`.

The emulated device changes its whole process, so it exists only in ranks, which are forked with PyTorch loaded.
``run_ranks(..., gpus=N)`` gives the ranks N devices. A test that is marked ``gpu`` and not ``dist`` needs no ranks of
its own: without a real device, it is run in such a process. Its parameters and fixtures must then be picklable.

On a machine with fewer than N real devices, the ranks share them. NCCL refuses two ranks on one device of a host, so
each rank then tells NCCL that it is a host of its own, and the messages travel through sockets.
"""

import ast
import os
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from _pytest.assertion.rewrite import rewrite_asserts

from support.devices import build, emulated_cuda

REAL_GPUS = torch.cuda.device_count()

needs_two_devices = pytest.mark.skipif(REAL_GPUS == 1, reason="needs two different CUDA devices")
needs_emulator = pytest.mark.skipif(bool(REAL_GPUS), reason="needs the checks and counts of the emulated CUDA device")


def require_devices() -> None:
    """Skip the current test unless its ranks can have real or emulated devices."""
    if not REAL_GPUS:
        try:
            build.library()
        except build.UnavailableError as error:
            pytest.skip(str(error))


def call_with_gpus(count: int, function: Any, *arguments: Any) -> Any:
    """Give this new process `count` devices, and call a function."""
    if REAL_GPUS:
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(REAL_GPUS))))
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(visible.split(",")[:count])
        if count > REAL_GPUS:
            os.environ.update(NCCL_HOSTID=f"rank-{os.environ['RANK']}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
    else:
        emulated_cuda.start(count)
    return function(*arguments)


def use_device_of_rank() -> torch.device:
    """Make this rank's device the current one, and return it."""
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
    torch.cuda.set_device(device)
    return device


def call_test(path: Path, name: str, arguments: dict[str, Any]) -> None:
    """Call a test function in this process, with pytest's messages for assertions, and with warnings as errors."""
    source = path.read_bytes()
    tree = ast.parse(source)
    rewrite_asserts(tree, source, str(path))
    module = {"__name__": path.stem, "__file__": str(path)}
    exec(compile(tree, path, "exec", dont_inherit=True), module)
    warnings.simplefilter("error")
    module[name](**arguments)
