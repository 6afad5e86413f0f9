"""Gather the state dict of a whole model, and save it to a file."""

from __future__ import annotations

import re
from collections.abc import Collection
from copy import deepcopy
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from topokit.text.files import open_atomic_write
from topokit_trainer.common.messages import warn

WRAPPER_PREFIXES = re.compile(r"^module\.|_orig_mod\.")  # what DDP and torch.compile add to the keys of a state dict


def full_state_dict(model: nn.Module, without: Collection[str] = ()) -> dict[str, Any]:
    """Return a CPU copy of the state dict, omitting the keys in `without`. Sharded tensors are gathered."""
    state = model.state_dict()
    if any(hasattr(value, "full_tensor") for value in state.values()):
        from torch.distributed.checkpoint.state_dict import get_model_state_dict

        state = get_model_state_dict(model)  # these keys lack the prefixes that DDP and torch.compile add
        without = {*without, *(WRAPPER_PREFIXES.sub("", name) for name in without)}
    return {name: _copy_to_cpu(value) for name, value in state.items() if name not in without}


def modules_with_extra_state(model: nn.Module) -> dict[str, nn.Module]:
    """Return the modules that define ``get_extra_state``, by name."""
    default = nn.Module.get_extra_state
    return {name: module for name, module in model.named_modules() if type(module).get_extra_state is not default}


def _copy_to_cpu(value: Any) -> Any:
    if not isinstance(value, Tensor):  # a module's get_extra_state() can return any object
        return deepcopy(value)
    whole: Tensor = value
    if hasattr(value, "full_tensor"):
        whole = value.full_tensor()
    return whole.detach().to("cpu", copy=True).contiguous()


def write_state_dict(path: str | Path, state: dict[str, Any]) -> None:
    """Save a state dict as safetensors if the path ends in ``.safetensors``, and otherwise with ``torch.save``.

    If safetensors cannot store the state dict, warn and use ``torch.save``, with ``.pt`` appended to the path.
    """
    use_safetensors = Path(path).suffix == ".safetensors"
    if use_safetensors:
        obstacle = _why_not_safetensors(state)
        if obstacle is not None:
            warn(f"{path} {obstacle}; the model is saved to {path}.pt instead, which torch.load can read")
            path = f"{path}.pt"
            use_safetensors = False
    with open_atomic_write(path) as file:
        if use_safetensors:
            from safetensors.torch import save

            file.write(save(state))
        else:
            torch.save(state, file)


def _why_not_safetensors(state: dict[str, Any]) -> str | None:
    """Return the reason why a state dict cannot be saved as safetensors, or None if it can."""
    if find_spec("safetensors") is None:
        return "needs safetensors: pip install safetensors"
    from safetensors.torch import save

    for name, value in state.items():
        if not isinstance(value, Tensor):
            return f"can hold only tensors, and {name} is a {type(value).__name__}"
    for dtype in {value.dtype for value in state.values()}:
        try:
            save({"probe": torch.empty(1, dtype=dtype)})
        except Exception:  # the supported dtypes, and the type of this exception, depend on the version of safetensors
            return f"cannot hold tensors of {dtype}"
    return None
