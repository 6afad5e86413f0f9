"""CUDA devices for tests: the real ones of this machine, or else those of `emulated_cuda`.

The emulated device changes its whole process, so it exists only in ranks, which are forked with PyTorch loaded.
``run_ranks(..., gpus=N)`` gives the ranks N devices. A test that is marked ``gpu`` and not ``dist`` needs no ranks of
its own: without a real device, it is run in such a process. Its parameters and fixtures must then be picklable.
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
GPUS = REAL_GPUS or 4  # the most that a test should ask for

needs_emulator = pytest.mark.skipif(bool(REAL_GPUS), reason="needs the checks and counts of the emulated CUDA device")


def require(count: int) -> None:
    """Skip the current test unless its ranks can have `count` devices."""
    if 0 < REAL_GPUS < count:
        pytest.skip(f"needs {count} CUDA devices")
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
    else:
        emulated_cuda.start(count)
    return function(*arguments)


def call_test(path: Path, name: str, arguments: dict[str, Any]) -> None:
    """Call a test function in this process, with pytest's messages for assertions, and with warnings as errors."""
    source = path.read_bytes()
    tree = ast.parse(source)
    rewrite_asserts(tree, source, str(path))
    module = {"__name__": path.stem, "__file__": str(path)}
    exec(compile(tree, path, "exec", dont_inherit=True), module)
    warnings.simplefilter("error")
    module[name](**arguments)
