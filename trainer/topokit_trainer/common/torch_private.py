"""The private names of PyTorch that topokit uses.

Each name is looked up only when it is needed. If a PyTorch version renames one, only the feature that uses it breaks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

# The ProcessGroup method that older PyTorch versions call for `all_gather_into_tensor`.
ALL_GATHER_INTO_TENSOR = "_allgather_base"


def default_store() -> Any:
    """Return the store of the default process group."""
    from torch.distributed.distributed_c10d import _get_default_store

    return _get_default_store()


def abort_process_group(group: Any) -> None:
    """Abort the NCCL operations of a process group that are in flight."""
    from torch.distributed.distributed_c10d import _abort_process_group

    _abort_process_group(group)


def timeout_of(group: Any, device: torch.device) -> float | None:
    """Return the time-out of a process group in seconds, or None if this PyTorch does not expose it."""
    timeout = getattr(getattr(group._get_backend(device), "options", None), "_timeout", None)
    return None if timeout is None else timeout.total_seconds()


def set_group_timeout(group: Any, timeout: timedelta) -> None:
    """Change the time-out of a process group, if this PyTorch supports that."""
    set_timeout = getattr(torch.distributed.distributed_c10d, "_set_pg_timeout", None)
    if set_timeout is not None:
        set_timeout(timeout, group)


def register_gloo(group: Any, gloo: Any) -> None:
    """Register gloo as the backend of a process group written in Python.

    PyTorch stores the group's name and time-out in the backend.
    """
    group._set_default_backend(group.BackendType.GLOO)
    for device in ("cpu", "cuda"):
        group._register_backend(torch.device(device), group.BackendType.GLOO, gloo)


def completed_work(result: list[Tensor]) -> Any:
    """Return an already completed ``Work`` handle whose result is `result`."""
    from torch._C._distributed_c10d import _create_work_from_future  # type: ignore[attr-defined]

    future: torch.futures.Future[list[Tensor]] = torch.futures.Future()
    future.set_result(result)
    return _create_work_from_future(future)


def set_ddp_group(wrapper: Any, group: Any) -> None:
    """Change the process group over which a DistributedDataParallel averages gradients."""
    wrapper._update_process_group(group)


def compile_error() -> type[Exception]:
    """Return the base class of the errors of ``torch.compile``."""
    from torch._dynamo.exc import TorchDynamoException

    return TorchDynamoException


def never_compiled(hook: Callable[..., None]) -> Callable[..., None]:
    """Like ``torch.compiler.disable``, but import the compiler, which takes seconds, only in the first call."""
    # PyTorch sets an attribute of the function, which a bound method does not allow.
    return torch._disable_dynamo(lambda *arguments: hook(*arguments))  # type: ignore[attr-defined]


def version_of(tensor: Tensor) -> int:
    """Return the counter that autograd increments when a tensor is changed in place."""
    return tensor._version


def copy_each_(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target. On a GPU, this launches few kernels instead of one per tensor."""
    # One call per combination: before PyTorch 2.11, CUDA writes all targets of a call in the dtype of the first.
    groups: dict[tuple[object, ...], list[tuple[Tensor, Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        groups.setdefault((target.dtype, target.device, source.dtype, source.device), []).append((target, source))
    for pairs in groups.values():
        torch._foreach_copy_([target for target, _ in pairs], [source for _, source in pairs])


def scale_each_(tensors: Sequence[Tensor], factor: float) -> None:
    """Multiply tensors by a number. On a GPU, this launches few kernels instead of one per tensor."""
    if tensors and factor != 1:
        torch._foreach_mul_(list(tensors), factor)


def calls_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether an optimizer supports step hooks. Wrappers that skip ``Optimizer.__init__`` do not."""
    return hasattr(optimizer, "_optimizer_step_post_hooks")


def persistent_buffers(module: nn.Module) -> list[Tensor]:
    """Return the module's own buffers that its ``state_dict`` has."""
    return [x for name, x in module.named_buffers(recurse=False) if name not in module._non_persistent_buffers_set]


def names_of_unset_buffers(module: nn.Module) -> list[str]:
    """Return the names of the module's own persistent buffers that are None or lazy."""
    unset = [name for name, x in module._buffers.items() if x is None or nn.parameter.is_lazy(x)]
    return [name for name in unset if name not in module._non_persistent_buffers_set]


def names_ignored_by_ddp(module: nn.Module) -> list[str]:
    """Return the names of the module's parameters and buffers that DistributedDataParallel is told to ignore."""
    # Avoid getattr: a wrapper would forward it to the inner module, and return names relative to that module.
    name = "_ddp_params_and_buffers_to_ignore"
    return list(vars(module).get(name) or getattr(type(module), name, None) or ())


def set_names_ignored_by_ddp(module: Any, names: list[str]) -> None:
    """Tell DistributedDataParallel to ignore the named parameters and buffers of a module."""
    module._ddp_params_and_buffers_to_ignore = names


def is_ignored_by_ddp(tensor: Tensor) -> bool:
    """Return whether DistributedDataParallel has marked a tensor as ignored."""
    return bool(getattr(tensor, "_ddp_ignored", False))


def mark_as_stepped(optimizer: Optimizer) -> None:
    """Mark the optimizer as stepped, to suppress the warning about calling ``scheduler.step()`` first."""
    optimizer._opt_called = True  # type: ignore[attr-defined]


def private_scheduler_settings(scheduler: Any) -> dict[str, Any]:
    """Return the constants that SequentialLR, ChainedScheduler and OneCycleLR keep in private attributes."""
    names = {
        "_schedulers": "schedulers",
        "_milestones": "milestones",
        "_schedule_phases": "list of phases",
        "_anneal_func_type": "anneal_strategy",
    }
    return {public: getattr(scheduler, private) for private, public in names.items() if hasattr(scheduler, private)}
