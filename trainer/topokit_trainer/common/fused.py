"""Load and launch Triton kernels, which do the work of many of PyTorch's operations in one pass over a GPU's memory.

Triton comes with PyTorch's CUDA builds, but needs a C compiler and a recent GPU. Kernels are therefore checked at their
first use with each dtype. They must give the same bits as PyTorch's operations, because some ranks may have them and
others not. Triton compiles again for other alignments and sizes, so any later launch may fail too, and fall back.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.logger import warn

KernelTrial = Callable[[ModuleType | None, torch.device, torch.dtype], Sequence[Tensor]]
LAUNCH_OPTIONS = {"enable_fp_fusion": False}  # a fused multiply-add would round differently from separate operations
# float32 has only integers near it, so adding and subtracting it rounds, with ties to even.
ROUNDING_OFFSET = 1.5 * 2**23

_task_of_module: dict[str, str] = {}  # what each module of kernels does
_unusable_kernels: set[tuple[str, torch.device, torch.dtype]] = set()


def load_verified_kernels(
    module: str, trial: KernelTrial, device: torch.device, dtype: torch.dtype, task: str
) -> ModuleType | None:
    """Return a module of Triton kernels if they work for a dtype. Otherwise return None, on a GPU with one warning.

    Parameters
    ----------
    module : str
        The module's full name. It is imported only here, because it imports Triton.
    trial : callable
        ``trial(kernels, device, dtype)`` returns the results for a small fixed input: with the module's kernels, or
        with PyTorch's operations if `kernels` is None.
    task : str
        What the kernels do, for the warning, such as ``"mixing"``.
    """
    if device.type != "cuda":
        return None
    _task_of_module[module] = task
    kernels = _import_and_verify(module, trial, device, dtype)
    if (module, device, dtype) in _unusable_kernels:  # a launch may have failed since the trial
        return None
    return kernels


@cache
def _import_and_verify(module: str, trial: KernelTrial, device: torch.device, dtype: torch.dtype) -> ModuleType | None:
    try:
        kernels = import_module(module)
        results = zip(trial(kernels, device, dtype), trial(None, device, dtype), strict=True)
        if not all(_equal_with_nan(actual, expected) for actual, expected in results):
            raise ArithmeticError("its results differ from PyTorch's")
    except Exception as error:
        _disable_kernels_and_warn(module, device, dtype, error)
        return None
    return kernels


def _equal_with_nan(actual: Tensor, expected: Tensor) -> bool:
    return bool(((actual == expected) | (actual.isnan() & expected.isnan())).all())


def _disable_kernels_and_warn(module: str, device: torch.device, dtype: torch.dtype, error: Exception) -> None:
    _unusable_kernels.add((module, device, dtype))
    reason = (str(error).strip() or type(error).__name__).splitlines()[0]
    task = _task_of_module.get(module, module)
    warn(f"{task} on {device} will take several times longer, because Triton cannot be used for {dtype} ({reason})")


def launch(kernel: Any, programs: int, values: Tensor, /, *arguments: Any, **constants: Any) -> bool:
    """Run `programs` programs of a Triton kernel on the device of `values`, its first argument, in the current stream.

    Return False if the kernel cannot be compiled or started. Nothing has been written then, and the caller must use
    PyTorch's operations.
    """
    key = (kernel.fn.__module__, values.device, values.dtype)
    if key in _unusable_kernels:
        return False
    try:
        with torch.cuda.device_of(values):  # Triton launches on the current device, wherever the tensors are
            kernel[(programs,)](values, *arguments, **constants, **LAUNCH_OPTIONS)  # CUDA limits other axes to 65,535
    except Exception as error:  # compilation can raise any exception
        _disable_kernels_and_warn(*key, error)
        return False
    return True
