"""Flatten a model's parameters into one row per dtype, which is the form in which nodes mix them.

On a CPU, the parameters are moved into the row permanently, so nothing has to be copied. Each parameter still has its
own storage object, so saving, sharing or deep-copying a parameter does not include the rest of the row. Some parameters
cannot be moved: FSDP shards, tensors on a GPU, complex tensors, and tensors that share memory. These are copied into
the row before a round and back afterwards, as are parameters whose storage the program has since replaced.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from topokit.errors import InputError
from topokit.system.garbage import release_freed_memory
from topokit_trainer.common.batches import copies_on_cpu
from topokit_trainer.common.torch_private import copy_each_

ALIGNMENT_BYTES = 64  # bytes; parameters are aligned for vector instructions
MAX_SAMPLED_TENSORS = 16
# The approximate number of values that `sample_parameter_values` takes from each sampled tensor.
SAMPLED_VALUES_PER_TENSOR = 128
NEW_MIXER_ADVICE = (
    "create the mixer after any such change. During a run, load mixer.average_state_dict() into the model, change the "
    "model on all ranks, and create a new mixer"
)

# Returns the optimizer's master copy of a parameter, or None.
MasterWeightLookup: TypeAlias = Callable[[nn.Parameter], Tensor | None]


@dataclass(frozen=True)
class ParameterSlot:
    """A parameter and its place in the flat row. The view `place` has the parameter's shape and strides."""

    parameter: nn.Parameter
    stack: int
    columns: slice
    place: Tensor
    address: int


class ParameterRows:
    """A rank's trainable parameters, flattened into one row per dtype. Tied parameters appear once.

    Parameters
    ----------
    kept : collection of nn.Parameter
        Frozen parameters to include as well.
    masters : callable, optional
        Returns the optimizer's master copy of a parameter, or None. The rows then hold the master values, in float32 or
        wider, and `scatter` writes to both the parameters and the master copies.
    device : torch.device, optional
        The device of the rows, by default that of the first trained parameter. Parameters on other devices, as with
        ``device_map="auto"``, are copied there for each round.

    Attributes
    ----------
    stacks : list of Tensor
        The rows, each of shape (1, columns). The padding between parameters is initialized to zero.
    """

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        kept: Collection[nn.Parameter] = (),
        masters: MasterWeightLookup | None = None,
        device: torch.device | None = None,
    ) -> None:
        trained = [p for p in dict.fromkeys(parameters) if p.requires_grad or p in kept]
        _check_parameters_materialized(trained)
        self._masters = masters
        self.stacks: list[Tensor] = []
        self.slots: list[ParameterSlot] = []
        device = device or mixing_device(local_part(trained[0]).device)
        groups: dict[torch.dtype, list[nn.Parameter]] = {}
        for parameter in trained:
            dtype = real_values(parameter).dtype
            if masters is not None:
                dtype = torch.promote_types(dtype, torch.float32)
            groups.setdefault(dtype, []).append(parameter)
        storages = Counter(_storage_address(parameter) for parameter in trained if _is_plain_cpu_tensor(parameter))
        shares_memory = masters is None and device.type == "cpu"
        for dtype, members in groups.items():
            for slot in self._add_stack(members, dtype, device):
                slot.place.copy_(self._master_or_own_values(slot.parameter))
                if (
                    shares_memory
                    and _can_move_into_row(slot.parameter)
                    and storages[_storage_address(slot.parameter)] == 1
                ):
                    slot.parameter.data = slot.place
        if shares_memory:  # otherwise the old storage of many small parameters would remain as a copy of the model
            release_freed_memory()

    def _add_stack(self, members: list[nn.Parameter], dtype: torch.dtype, device: torch.device) -> list[ParameterSlot]:
        step = ALIGNMENT_BYTES // dtype.itemsize
        widths = [-(-real_values(parameter).numel() // step) * step for parameter in members]
        stack = torch.zeros((1, sum(widths)), dtype=dtype, device=device)
        slots = []
        for parameter, start in zip(members, accumulate(widths, initial=0), strict=False):
            values = real_values(parameter)
            columns = slice(start, start + values.numel())
            # Keeps the parameter's strides if its memory is dense.
            strides = torch.empty_like(values, device="meta").stride()
            place = _alias_with_own_storage(stack[0, columns]).as_strided(values.shape, strides)
            slots.append(ParameterSlot(parameter, len(self.stacks), columns, place, place.data_ptr()))
        self.stacks.append(stack)
        self.slots += slots
        return slots

    def _master_or_own_values(self, parameter: nn.Parameter) -> Tensor:
        """Return the values of a parameter's master copy, or of the parameter itself if it has none."""
        if self._masters is not None:
            master = self._masters(parameter)
            if master is not None:
                return real_values(master)
        return real_values(parameter)

    def _slots_stored_outside(self) -> list[ParameterSlot]:
        """Return the slots of the parameters whose storage is outside the row."""
        return [slot for slot in self.slots if slot.parameter.data_ptr() != slot.address]

    @torch.no_grad()
    def gather(self) -> list[Tensor]:
        """Copy in any parameters that are stored outside the rows, and return the stacks."""
        outside = self._slots_stored_outside()
        sources = [self._master_or_own_values(slot.parameter) for slot in outside]
        for slot, source in zip(outside, sources, strict=True):
            if source.shape != slot.place.shape:
                raise InputError(
                    f"a parameter was resized from {tuple(slot.place.shape)} to {tuple(source.shape)} after the mixer "
                    f"was created; {NEW_MIXER_ADVICE}"
                )
        copy_each_([slot.place for slot in outside], sources)
        return self.stacks

    @torch.no_grad()
    def scatter(self) -> None:
        """Copy the values of the flat rows back to the parameters, and to their master copies."""
        outside = self._slots_stored_outside()
        places = [slot.place for slot in outside]
        copy_each_([real_values(slot.parameter) for slot in outside], places)
        if self._masters is not None:
            copy_each_([self._master_or_own_values(slot.parameter) for slot in outside], places)
        # Autograd has not seen these writes. With new versions, it rejects a backward pass that needs the old values.
        torch.autograd.graph.increment_version([slot.parameter for slot in self.slots])

    @torch.no_grad()
    def copy_padding_from(self, sources: Sequence[Tensor]) -> None:
        """Copy only the padding between parameters from `sources`, which have the shapes of the stacks."""
        gaps = []
        values = []
        for slot in self.slots:
            stack = self.stacks[slot.stack]
            end = slot.columns.stop
            aligned_columns = ALIGNMENT_BYTES // stack.element_size()
            padding = -end % aligned_columns
            gap = slice(end, end + padding)
            gaps.append(stack[:, gap])
            values.append(sources[slot.stack][:, gap])
        copy_each_(gaps, values)


class StateRows:
    """One value for each value of `ParameterRows`, initially zero. With `wide`, the dtype is at least float32.

    Attributes
    ----------
    stacks : list of Tensor
        The rows.
    places : dict
        For each parameter, a view of its values in the rows, like `ParameterSlot.place`.
    """

    def __init__(self, layout: ParameterRows, *, wide: bool = False) -> None:
        self._wide = wide
        self._allocate(layout)

    def _allocate(self, layout: ParameterRows) -> None:
        self.layout = layout
        stacks = []
        for stack in layout.stacks:
            dtype = stack.dtype
            if self._wide:
                dtype = torch.promote_types(dtype, torch.float32)
            stacks.append(torch.zeros_like(stack, dtype=dtype))
        self.stacks = stacks
        self.places: dict[Tensor, Tensor] = {}
        for slot in layout.slots:
            values = _alias_with_own_storage(self.stacks[slot.stack][0, slot.columns])
            self.places[slot.parameter] = values.as_strided(slot.place.shape, slot.place.stride())

    def adopt_layout(self, layout: ParameterRows) -> None:
        """Keep the values in a new layout, as after a layer was unfrozen."""
        if layout is not self.layout:
            old = self.places
            self._allocate(layout)
            shared = [parameter for parameter in self.places if parameter in old]
            copy_each_([self.places[p] for p in shared], [old[p] for p in shared])


def _check_parameters_materialized(trained: list[nn.Parameter]) -> None:
    if not trained:
        raise InputError("there are no parameters to average: none has requires_grad set")
    for number, parameter in enumerate(trained):
        if is_lazy(parameter) or parameter.is_meta:
            raise InputError(
                f"parameter {number} has no values yet, because it is lazy or on the meta device; run a forward pass "
                "or load the model's weights before you create the mixer"
            )


def mixing_device(device: torch.device) -> torch.device:
    """Return the device on which to mix: `device` itself if it is a CPU or CUDA device, and otherwise the CPU.

    gloo cannot send from mps or xpu devices, and mps has no float64.
    """
    if device.type in ("cpu", "cuda"):
        return device
    return torch.device("cpu")


def real_values(tensor: Tensor) -> Tensor:
    """Return the `local_part` of a tensor. Complex numbers become real pairs in an extra last dimension."""
    local = local_part(tensor)
    if local.is_complex():
        return torch.view_as_real(local)
    return local


def sample_parameter_values(parameters: Sequence[Tensor]) -> Tensor:
    """Return a small, evenly spaced sample of the parameters' values, in float64 on the CPU.

    The same positions are sampled in every call.
    """
    parts = []
    tensor_stride = -(-len(parameters) // MAX_SAMPLED_TENSORS)
    for parameter in parameters[::tensor_stride]:
        values = real_values(parameter).reshape(-1)
        stride = len(values) // SAMPLED_VALUES_PER_TENSOR | 1  # an odd stride visits different columns of a matrix
        parts.append(values[::stride])
    return torch.cat([part.double() for part in copies_on_cpu(parts)])


def local_part(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a distributed tensor, or the whole of an ordinary tensor."""
    to_local = getattr(tensor, "to_local", None)
    if to_local is not None:
        tensor = to_local()
    return tensor.detach()


def writable_view(tensor: Tensor) -> Tensor:
    """Return a view that can be written in place: each expanded dimension (stride 0) is narrowed to one entry."""
    if tensor.layout != torch.strided:
        raise InputError(
            f"the model has a sparse buffer or frozen parameter, of shape {tuple(tensor.shape)}, which ranks cannot "
            "exchange; make it dense, or pass only the trained parameters to the mixer"
        )
    for axis, stride in enumerate(tensor.stride()):
        if stride == 0 and tensor.shape[axis] > 1:
            tensor = tensor.narrow(axis, 0, 1)
    return tensor


def _is_plain_cpu_tensor(parameter: nn.Parameter) -> bool:
    return type(parameter.data) is Tensor and parameter.device.type == "cpu"


def _storage_address(parameter: nn.Parameter) -> int:
    return parameter.untyped_storage().data_ptr()


def _can_move_into_row(parameter: nn.Parameter) -> bool:
    if type(parameter) is not nn.Parameter or not _is_plain_cpu_tensor(parameter) or parameter.is_complex():
        return False
    return parameter.untyped_storage().nbytes() == parameter.nbytes


def _alias_with_own_storage(row: Tensor) -> Tensor:
    """Return a tensor that shares the row's memory but has its own storage object. This works on a CPU only."""
    if row.device.type != "cpu" or not row.numel():
        return row
    bits = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[row.element_size()]
    return torch.from_numpy(row.view(bits).numpy()).view(row.dtype)
