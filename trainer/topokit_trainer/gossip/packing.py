"""Split a nested value, such as an optimizer's state, into a small header and tensors that are sent as they are."""

from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from topokit.errors import InputError
from topokit_trainer.common.torch_private import copy_each_


class Form(NamedTuple):
    """What a receiver needs to create a tensor.

    Attributes
    ----------
    stride : tuple of int
        Fused optimizers need their state in the memory format of its parameter.
    beside : int or None
        The index of a parameter on the same device, or None for the CPU. Ranks have different GPUs.
    number : complex or None
        The only value of a tensor on the CPU, such as Adam's step count. It needs no message.
    """

    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype
    beside: int | None
    number: complex | None

    @property
    def size(self) -> int:
        """The bytes of the tensor's message, or zero if it has none."""
        if self.number is not None:
            return 0
        return self.shape.numel() * self.dtype.itemsize


class Header(NamedTuple):
    """A pickled value without its tensors, and the forms of those."""

    structure: bytes
    forms: list[Form]

    def sizes(self) -> list[int]:
        """Return the bytes of each of the value's messages."""
        return [form.size for form in self.forms if form.size]


class PackedValue(pickle.Pickler):
    """A value that is ready for sending. Of the `parameters`, which the receiver has too, only the indices are sent.

    Examples
    --------
    >>> here, there = torch.zeros(2), torch.zeros(2)
    >>> packed = PackedValue({here: {"step": torch.tensor(3.0), "momentum": torch.ones(2)}}, [here])
    >>> messages = [x.view(torch.uint8) for x in packed.messages()]
    >>> packed.header.sizes(), unpack(packed.header, messages, [there])[there]
    ([8], {'step': tensor(3.), 'momentum': tensor([1., 1.])})
    """

    def __init__(self, value: Any, parameters: Sequence[Tensor]) -> None:
        file = io.BytesIO()
        super().__init__(file)
        self.tensors: list[Tensor] = []
        self._indices = {parameter: index for index, parameter in enumerate(parameters)}
        self._first_tensor = len(parameters)
        self.dump(value)
        devices = {parameter.device: index for index, parameter in enumerate(parameters)}
        self.header = Header(file.getvalue(), [_form_of(x, devices.get(x.device)) for x in self.tensors])

    def persistent_id(self, value: Any) -> int | None:
        """Return the index of a dense tensor among the parameters and `tensors`, and None for any other value."""
        if not isinstance(value, Tensor) or value.is_sparse:
            return None
        if value not in self._indices:
            if type(value) not in (Tensor, torch.nn.Parameter):
                raise InputError(
                    f"the optimizer's state has a {type(value).__name__}, which cannot be sent to another rank; use an "
                    "optimizer whose state consists of ordinary tensors"
                )
            self._indices[value] = self._first_tensor + len(self.tensors)
            self.tensors.append(value)
        return self._indices[value]

    def reducer_override(self, value: Any) -> Any:
        """Send a sparse tensor, such as the momentum of a sparse embedding, as a dense one."""
        if isinstance(value, Tensor):
            return Tensor.to_sparse, (value.to_dense(), value.sparse_dim())
        return NotImplemented

    def messages(self) -> list[Tensor]:
        """Return the tensors to send after the header."""
        return [x.detach().contiguous() for x, form in zip(self.tensors, self.header.forms, strict=True) if form.size]


def _form_of(tensor: Tensor, beside: int | None) -> Form:
    number = None
    if tensor.is_cpu and tensor.numel() == 1:
        number = tensor.item()
    stride = torch.empty_like(tensor, device="meta").stride()
    return Form(tensor.shape, stride, tensor.dtype, beside, number)


@torch.no_grad()
def unpack(
    header: Header, messages: Sequence[Tensor], parameters: Sequence[Tensor], reused: Sequence[Tensor] = ()
) -> Any:
    """Return the value of a `PackedValue`, from its header and the bytes of its messages.

    The value's first tensors are written into the `reused` ones where these fit, so that references stay valid.
    """
    tensors = []
    for index, form in enumerate(header.forms):
        device = torch.device("cpu") if form.beside is None else parameters[form.beside].device
        if index < len(reused) and _matches_form(reused[index], form, device):
            tensor = reused[index]
        else:
            tensor = torch.empty_strided(form.shape, form.stride, dtype=form.dtype, device=device)
        if form.number is not None:
            tensor.fill_(form.number)
        tensors.append(tensor)
    sent = [x for x, form in zip(tensors, header.forms, strict=True) if form.size]
    copy_each_(sent, [data.view(x.dtype).view(x.shape) for x, data in zip(sent, messages, strict=True)])
    return _Unpickler(header.structure, [*parameters, *tensors]).load()


def _matches_form(tensor: Tensor, form: Form, device: torch.device) -> bool:
    return (tensor.shape, tensor.stride(), tensor.dtype, tensor.device) == (form.shape, form.stride, form.dtype, device)


class _Unpickler(pickle.Unpickler):
    def __init__(self, structure: bytes, tensors: Sequence[Tensor]) -> None:
        super().__init__(io.BytesIO(structure))
        self._tensors = tensors

    def persistent_load(self, index: int) -> Tensor:
        return self._tensors[index]
