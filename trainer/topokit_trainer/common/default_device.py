"""Work in a script that has called ``torch.set_default_device``.

topokit names the device of each tensor that it creates. The block of this module is for code that does not: PyTorch's
layers, samplers and DataLoaders, and the user's functions.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from topokit_trainer.common.torch_private import tensor_factories


def current_default_device() -> torch.device:
    """Return the device of a tensor that is created without one.

    Returns
    -------
    torch.device
        Unlike ``torch.get_default_device``, this knows of `replacing_default_device`.

    Examples
    --------
    >>> current_default_device()
    device(type='cpu')
    """
    return torch.empty(0).device


def replacing_default_device(device: torch.device) -> AbstractContextManager[Any]:
    """Return a block in which `device` replaces the default device, if the script has set one other than the CPU.

    Parameters
    ----------
    device : torch.device
        It applies to this thread, and to processes that are forked inside the block.

    Returns
    -------
    context manager
        It does nothing, and slows no operation, in a script that has set no default device.

    Examples
    --------
    >>> with torch.device("meta"), replacing_default_device(torch.device("cpu")):
    ...     torch.zeros(1).device
    device(type='cpu')
    """
    default = current_default_device()
    if default.type == "cpu" or default == device:
        return nullcontext()
    return _DefaultDeviceMode(device)


def move_plain_tensors(model: nn.Module, device: torch.device) -> None:
    """Move the tensors that are plain attributes of a model's layers, which ``model.to`` leaves behind.

    Parameters
    ----------
    model : Module
        A model that has been created on the CPU, although its script expects all tensors on the default device.
    device : torch.device
        The device of its parameters.

    Examples
    --------
    >>> model = nn.Identity()
    >>> model.mask = torch.ones(2)
    >>> move_plain_tensors(model, torch.device("meta"))
    >>> model.mask.device
    device(type='meta')
    """
    for module in model.modules():
        for name, value in list(vars(module).items()):
            if isinstance(value, Tensor) and not value.requires_grad:  # `weight_norm` computes its weight anew
                setattr(module, name, value.to(device))


class _DefaultDeviceMode(TorchFunctionMode):
    """Like ``with torch.device(...)``, which not all supported versions of PyTorch can nest."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self._factories = tensor_factories()

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if func in self._factories and kwargs.get("device") is None:
            kwargs = kwargs | {"device": self._device}
        return func(*args, **kwargs)
