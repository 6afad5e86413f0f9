"""Gather the state dict of a whole model, and save it to a file."""

from __future__ import annotations

import os
import re
from collections import OrderedDict
from collections.abc import Collection, Hashable, Iterable
from copy import copy, deepcopy
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from topokit.errors import InputError
from topokit.text.files import atomic_write_path, open_atomic_write
from topokit_trainer.common.logger import warn
from topokit_trainer.common.torch_private import storage_key

WRAPPER_PREFIXES = re.compile(r"^module\.|_orig_mod\.")  # what DDP and torch.compile add to the keys of a state dict
SAFETENSORS_METADATA = {"format": "pt"}  # transformers and Accelerate look for it


def full_state_dict(model: nn.Module, without: Collection[str] = (), uncopied: Iterable[Tensor] = ()) -> dict[str, Any]:
    """Return a CPU copy of the state dict, omitting the keys in `without`. Sharded tensors are gathered.

    Tied weights keep all their keys, and share one copy. The result keeps the modules' versions in ``_metadata``.
    The tensors in `uncopied` are put into the result themselves.

    Examples
    --------
    >>> model = nn.Sequential(nn.Embedding(5, 2), nn.Linear(2, 5))
    >>> model[1].weight = model[0].weight
    >>> state = full_state_dict(model)
    >>> state["0.weight"] is state["1.weight"]
    True
    """
    state = model.state_dict()
    metadata = getattr(state, "_metadata", {})
    sharded: dict[str, Hashable] = {}
    if any(hasattr(value, "full_tensor") for value in state.values()):
        from torch.distributed.checkpoint.state_dict import get_model_state_dict

        state = get_model_state_dict(model)  # these keys lack the prefixes that DDP and torch.compile add
        without = {*without, *(WRAPPER_PREFIXES.sub("", name) for name in without)}
        metadata = {WRAPPER_PREFIXES.sub("", f"{name}.").removesuffix("."): each for name, each in metadata.items()}
        # All ranks must gather the same tensors, and the addresses of empty shards would make them disagree.
        named = model.state_dict(keep_vars=True).items()
        sharded = {WRAPPER_PREFIXES.sub("", name): id(x) for name, x in named if isinstance(x, nn.Parameter)}
    copies: dict[Hashable, Any] = {identity_of(tensor): tensor for tensor in uncopied}
    result: OrderedDict[str, Any] = OrderedDict()
    result._metadata = metadata  # type: ignore[attr-defined]
    for name, value in state.items():
        if name not in without:
            identity = sharded.get(name) or identity_of(value)
            if identity not in copies:
                copies[identity] = _copy_to_cpu(value)
            result[name] = copies[identity]
    return result


def identity_of(value: Any) -> Hashable:
    """Return a key that is equal for the entries of a state dict that are one tensor under several names."""
    if type(value) is Tensor and value.layout == torch.strided and value.numel():
        return storage_key(value), value.storage_offset(), value.dtype, value.shape, value.stride(), value.is_conj()
    return object()


def with_separate_tensors(state: dict[str, Any]) -> dict[str, Any]:
    """Return the result of `full_state_dict` with a copy for each further name of a tensor, as safetensors requires."""
    seen = set()
    result = copy(state)  # with its _metadata
    for name, value in state.items():
        is_repeated = isinstance(value, Tensor) and id(value) in seen
        result[name] = value.clone() if is_repeated else value
        seen.add(id(value))
    return result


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
    on_cpu = whole.detach().to("cpu", copy=True)
    return on_cpu.contiguous() if on_cpu.layout == torch.strided else on_cpu


def write_state_dict(path: str | Path, state: dict[str, Any]) -> None:
    """Save a state dict as safetensors if the path ends in ``.safetensors``, and otherwise with ``torch.save``.

    If safetensors cannot store the state dict, warn and use ``torch.save``, with ``.pt`` appended to the path. If
    that file exists, a number precedes ``.pt``, because the caller has not asked to replace it.
    """
    if Path(path).suffix == ".safetensors":
        obstacle = why_not_safetensors(state)
        if obstacle is None:
            _write_safetensors(path, state)
            return
        unused = _unused_torch_path(path)
        warn(f"{path} {obstacle}; the model is saved to {unused} instead, which torch.load can read")
        path = unused
    with open_atomic_write(path) as file:
        torch.save(state, file)


def _write_safetensors(path: str | Path, state: dict[str, Tensor]) -> None:
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    with atomic_write_path(path) as temporary:
        try:
            save_file(with_separate_tensors(state), temporary, SAFETENSORS_METADATA)
        except SafetensorError as error:  # as on a full disk
            raise InputError(f"cannot write {path}: {error}") from error


@cache
def _safetensors_holds(dtype: torch.dtype) -> bool:
    from safetensors.torch import save

    try:
        save({"probe": torch.empty(1, dtype=dtype, device="cpu")})
    except Exception:  # the supported dtypes, and the type of this exception, depend on the version of safetensors
        return False
    return True


def _unused_torch_path(path: str | Path) -> str:
    candidate = f"{path}.pt"
    number = 1
    while os.path.lexists(candidate):
        number += 1
        candidate = f"{path}.{number}.pt"
    return candidate


def why_not_safetensors(state: dict[str, Any]) -> str | None:
    """Return the reason why a state dict cannot be saved as safetensors, or None if it can."""
    if find_spec("safetensors") is None:
        return "needs safetensors: pip install safetensors"
    for name, value in state.items():
        if not isinstance(value, Tensor):
            return f"can hold only tensors, and {name} is a {type(value).__name__}"
        if value.layout != torch.strided:
            return f"can hold only dense tensors, and {name} is sparse"
        if hasattr(value, "__tensor_flatten__"):  # a subclass that consists of other tensors, as in torchao
            return f"can hold only plain tensors, and {name} is a {type(value).__name__}"
        if not _safetensors_holds(value.dtype):
            return f"cannot hold tensors of {value.dtype}"
    if "__metadata__" in state:
        return "reserves the name __metadata__"
    return None
