"""Load and launch Triton kernels, which do the work of many of PyTorch's operations in one pass over a GPU's memory.

Triton comes with PyTorch's CUDA builds, but needs a C compiler and a recent GPU. Kernels are therefore checked at their
first use. They must give the same bits as PyTorch's operations, because some ranks may have them and others not.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.messages import warn

Trial = Callable[[ModuleType | None, torch.device], Sequence[Tensor]]
OPTIONS = {"enable_fp_fusion": False}  # a fused multiply-add would round differently from separate operations
ROUNDER = 1.5 * 2**23  # float32 has only integers near it, so adding and subtracting it rounds, with ties to even


def checked_kernels(module: str, trial: Trial, device: torch.device, task: str) -> ModuleType | None:
    """Return a module of Triton kernels if they work on a device. Otherwise return None, on a GPU with one warning.

    Parameters
    ----------
    module : str
        The module's full name. It is imported only here, because it imports Triton.
    trial : callable
        ``trial(kernels, device)`` returns the results for a small fixed input: with the module's kernels, or with
        PyTorch's operations if `kernels` is None.
    task : str
        What the kernels do, for the warning, such as ``"mixing"``.
    """
    return _load(module, trial, device, task) if device.type == "cuda" else None


@cache
def _load(module: str, trial: Trial, device: torch.device, task: str) -> ModuleType | None:
    try:
        kernels = import_module(module)
        results = zip(trial(kernels, device), trial(None, device), strict=True)
        if all(_are_equal(found, expected) for found, expected in results):
            return kernels
        obstacle = "its results differ from PyTorch's"
    except Exception as error:  # compilation can raise any exception
        obstacle = (str(error).strip() or type(error).__name__).splitlines()[0]
    warn(f"{task} on {device} will take several times longer, because Triton cannot be used ({obstacle})")
    return None


def _are_equal(found: Tensor, expected: Tensor) -> bool:
    return bool(((found == expected) | (found.isnan() & expected.isnan())).all())


def launch(kernel: Any, programs: int, *arguments: Any, **constants: Any) -> None:
    """Run `programs` programs of a Triton kernel on the device of its first argument, in the current stream."""
    with torch.cuda.device_of(arguments[0]):  # Triton launches on the current device, wherever the tensors are
        kernel[(programs,)](*arguments, **constants, **OPTIONS)  # one axis, because CUDA limits the others to 65,535
