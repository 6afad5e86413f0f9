"""View tensors as bytes, so that any backend can carry any dtype, and ranks can compare their values."""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import sha256

import torch
from torch import Tensor

BLOCK = 8192  # the fingerprint hashes one sum per block of this many bytes


def as_bytes(tensor: Tensor) -> Tensor:
    """Return the memory of a contiguous tensor as a flat tensor of bytes."""
    # as_strided is needed because a contiguous tensor with one element can have any stride.
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def fingerprint(tensor: Tensor) -> bytes:
    """Return a fast hash that distinguishes a tensor from others of the same shape and dtype.

    Examples
    --------
    >>> x = torch.arange(10_000)
    >>> fingerprint(x) == fingerprint(x.clone()), fingerprint(x) == fingerprint(x.flip(0))
    (True, False)
    """
    return fingerprints([tensor])[0]


def fingerprints(tensors: Iterable[Tensor]) -> list[bytes]:
    """Return the `fingerprint` of each tensor. This waits for a GPU only once."""
    summaries = [_summary(tensor) for tensor in tensors]
    if not summaries:
        return []
    device = summaries[0][0].device
    joined = torch.cat([part.to(device) for parts in summaries for part in parts]).cpu()
    sizes = [sum(map(len, parts)) for parts in summaries]
    return [sha256(part.numpy().tobytes()).digest() for part in joined.split(sizes)]


def _summary(tensor: Tensor) -> list[Tensor]:
    """Return the bytes that are hashed: the sum of each whole block, and the rest as it is."""
    data = as_bytes(tensor.contiguous())
    whole = len(data) // BLOCK * BLOCK
    if not whole:
        return [data]
    if data.storage_offset() % 8:
        data = data.clone()
    return [as_bytes(data[:whole].view(torch.int64).view(-1, BLOCK // 8).sum(1)), data[whole:]]
