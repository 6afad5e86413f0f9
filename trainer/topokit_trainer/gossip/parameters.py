"""The parameters of a model as one row for each number type: the form in which nodes mix.

On a CPU, parameters move into the row and stay there, so that nothing has to be copied. Each keeps a storage of its
own, as if it lay alone: what is saved, shared or deep-copied by storage is the parameter and no more. What cannot move
(shards of FSDP, tensors on a GPU, parameters that share memory with others) is copied into the row before a round, and
back after it; so is what a program has put elsewhere since.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from topokit.errors import InputError


@dataclass(frozen=True)
class Slot:
    """A parameter and its place in the row, as a tensor of the same shape and strides."""

    parameter: nn.Parameter
    stack: int
    columns: slice
    place: Tensor
    address: int


class ParameterRows:
    """The trained parameters of this rank, and the frozen ones in `kept`, each once.

    stacks: shape (1, columns); one for each number type and device. Columns between parameters hold zeros.
    """

    def __init__(self, parameters: Iterable[nn.Parameter], kept: Collection[nn.Parameter] = ()) -> None:
        trained = [p for p in dict.fromkeys(parameters) if p.requires_grad or p in kept]
        for number, parameter in enumerate(trained):
            if is_lazy(parameter) or parameter.is_meta:
                raise InputError(f"parameter {number} has no values yet; run the model once, or load it, before")
            if not parameter.is_floating_point():
                raise InputError(
                    f"parameter {number} is of type {parameter.dtype}; only floating point can be averaged"
                )
        if not trained:
            raise InputError("there are no parameters to average: none has requires_grad set")
        local = {p: local_part(p) for p in trained}
        storages = Counter(tensor.untyped_storage().data_ptr() for tensor in local.values())
        self.stacks: list[Tensor] = []
        self.slots: list[Slot] = []
        kinds = dict.fromkeys((tensor.dtype, tensor.device) for tensor in local.values())
        for number, (dtype, device) in enumerate(kinds):
            members = [p for p in trained if (local[p].dtype, local[p].device) == (dtype, device)]
            step, end, starts = 64 // dtype.itemsize, 0, []  # bytes: parameters start where vector instructions like it
            for parameter in members:
                starts.append(end)
                end += -(-local[parameter].numel() // step) * step
            stack = torch.zeros((1, end), dtype=dtype, device=device)
            self.stacks.append(stack)
            for parameter, start in zip(members, starts, strict=True):
                tensor = local[parameter]
                columns = slice(start, start + tensor.numel())
                strides = torch.empty_like(tensor, device="meta").stride()  # its own, where it has no gaps
                place = _own_storage(stack[0, columns]).as_strided(tensor.shape, strides)
                self.slots.append(Slot(parameter, number, columns, place, place.data_ptr()))
                place.copy_(tensor)
                if _can_move(parameter) and storages[tensor.untyped_storage().data_ptr()] == 1:
                    parameter.data = place

    def _apart(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return the places of parameters that do not lie there, and where they lie."""
        apart = [slot for slot in self.slots if slot.parameter.data_ptr() != slot.address]
        return [slot.place for slot in apart], [local_part(slot.parameter) for slot in apart]

    @torch.no_grad()
    def gather(self) -> list[Tensor]:
        """Bring the row up to date, and give the stacks."""
        places, elsewhere = self._apart()
        if places:
            torch._foreach_copy_(places, elsewhere)
        return self.stacks

    @torch.no_grad()
    def scatter(self) -> None:
        """Give the parameters the values of the row."""
        places, elsewhere = self._apart()
        if places:
            torch._foreach_copy_(elsewhere, places)
        # Autograd has not seen the change; with this, it refuses a backward pass through values that are gone.
        torch.autograd.graph.increment_version([slot.parameter for slot in self.slots])


def local_part(tensor: Tensor) -> Tensor:
    """Return the part of a distributed tensor that lies on this rank, or all of an ordinary one."""
    local = getattr(tensor, "to_local", None)
    return (tensor if local is None else local()).detach()


def writable(tensor: Tensor) -> Tensor:
    """Return a tensor without the repetitions of an expanded one, which cannot be written."""
    if tensor.layout != torch.strided:
        raise InputError(
            f"the model has a sparse buffer or frozen parameter, of shape {tuple(tensor.shape)}, which ranks cannot "
            "exchange; make it dense, or give the mixer the parameters that are trained alone"
        )
    for axis, stride in enumerate(tensor.stride()):
        if stride == 0 and tensor.shape[axis] > 1:
            tensor = tensor.narrow(axis, 0, 1)
    return tensor


def _can_move(parameter: nn.Parameter) -> bool:
    tensor = parameter.data
    whole = tensor.untyped_storage().nbytes() == tensor.numel() * tensor.element_size()
    return type(parameter) is nn.Parameter and type(tensor) is Tensor and tensor.device.type == "cpu" and whole


def _own_storage(row: Tensor) -> Tensor:
    """Return the same memory as a storage of its own, where that can be had."""
    if row.device.type != "cpu" or not row.numel():
        return row
    bits = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[row.element_size()]
    return torch.from_numpy(row.view(bits).numpy()).view(row.dtype)


def require_same(model: nn.Module, parameters: list[nn.Parameter]) -> None:
    """Refuse a model whose parameters have been replaced."""
    # FSDP changes the parameters of a module around each forward pass.
    if any(hasattr(parameter, "to_local") for parameter in parameters):
        return
    if not all(a is b for a, b in zip_longest(model.parameters(), parameters)):
        raise InputError(
            "the model has other parameters than when the mixer was made; make the mixer after what replaces them "
            "(a new layer, fully_shard, load_state_dict with assign=True), and before the optimizer"
        )


def given_parameters(model: Any) -> list[nn.Parameter]:
    """Return the parameters of a model, or those that are given."""
    given = model.parameters() if isinstance(model, nn.Module) else model
    parameters = list(given) if isinstance(given, Iterable) else [given]
    if wrong := [one for one in parameters if not isinstance(one, nn.Parameter)]:
        raise InputError(f"the first argument is the model, or its parameters(); got {type(wrong[0]).__name__}")
    return parameters
