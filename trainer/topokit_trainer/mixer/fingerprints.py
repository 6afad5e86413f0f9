"""Fingerprints of tensors, with which machines detect differences without sending the tensors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256

from torch import Tensor
from torch.nn.parameter import is_lazy

from topokit_trainer.common.parameters.rows import writable_view
from topokit_trainer.common.ranks.raw_bytes import as_bytes, as_memoryview

PIECE = 1 << 24  # the number of bytes that are copied from a GPU at a time
LENGTH = 16  # the length of a fingerprint, in bytes


def digest(tensor: Tensor) -> bytes:
    """Return a hash of all bytes of a tensor.

    `raw_bytes.fingerprint` is faster, but it hashes sums, which do not change if nearby values are swapped.

    Examples
    --------
    >>> import torch
    >>> x = torch.arange(2048.0, dtype=torch.float64)
    >>> digest(x) == digest(x.clone()), digest(x) == digest(x.view(-1, 2).flip(1))
    (True, False)
    """
    found = sha256()
    if tensor.numel():
        for piece in as_bytes(tensor.detach().contiguous()).split(PIECE):
            found.update(as_memoryview(piece.cpu()))
    return found.digest()[:LENGTH]


def digests(tensors: Iterable[Tensor]) -> list[bytes]:
    """Return the `digest` of each tensor."""
    return [digest(tensor) for tensor in tensors]


def differing(everyone: Sequence[Sequence[bytes]], reference: int = 0) -> dict[int, tuple[int, ...]]:
    """Map the index of each tensor that is not equal everywhere to the machines that differ from `reference`.

    Examples
    --------
    >>> differing([[b"a", b"b"], [b"a", b"c"], [b"a", b"b"]])
    {1: (1,)}
    """
    found = {}
    for index, values in enumerate(zip(*everyone, strict=True)):
        machines = tuple(machine for machine, value in enumerate(values) if value != values[reference])
        if machines:
            found[index] = machines
    return found


def plain_tensors(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return writable views of the plain tensors inside `tensors`, which may be quantized or distributed.

    Empty, lazy and meta tensors are skipped.
    """
    found = [part for tensor in tensors if not is_lazy(tensor) for part in _inner_tensors(tensor.detach())]
    return [writable_view(tensor) for tensor in found if tensor.numel() and not tensor.is_meta]


def _inner_tensors(tensor: Tensor) -> list[Tensor]:
    """Return the plain tensors inside a quantized or distributed tensor."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor]
    parts = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    return [inner for part in parts if isinstance(part, Tensor) for inner in _inner_tensors(part)]
