"""View tensors as bytes, so that any backend can carry any dtype, and ranks can compare their values."""

from __future__ import annotations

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
    data = as_bytes(tensor.contiguous())
    if data.storage_offset() % 8:
        data = data.clone()
    whole = len(data) // BLOCK * BLOCK
    sums = data[:whole].view(torch.int64).view(-1, BLOCK // 8).sum(1)
    return sha256(sums.cpu().numpy().tobytes() + data[whole:].cpu().numpy().tobytes()).digest()
