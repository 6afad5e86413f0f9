"""View tensors as bytes, so that any backend can carry any dtype, and ranks can compare their values."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from itertools import pairwise

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack, to_dlpack  # type: ignore[attr-defined]

BLOCK_BYTES = 8192  # the fingerprint hashes one sum per block of this many bytes
# a prime, so that the columns of `ordered_fingerprints` line up neither with blocks nor with rows
CHECKSUM_COLUMNS = 1021
FINGERPRINT_DIGITS = 16  # the length of each half of an ordered fingerprint


def as_bytes(tensor: Tensor) -> Tensor:
    """Return the memory of a contiguous tensor as a flat tensor of bytes."""
    # as_strided is needed because a contiguous tensor with one element can have any stride.
    return tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def as_memoryview(data: Tensor) -> memoryview:
    """Return the memory of a tensor of bytes on the CPU. After ``data.numpy()``, it could never be resized again."""
    return from_dlpack(to_dlpack(data)).numpy().data


def fingerprint(tensor: Tensor) -> bytes:
    """Return a fast hash that distinguishes a tensor from others of the same shape and dtype.

    It can miss values that only change places; see `ordered_fingerprints`. States and logs store this hash.

    Examples
    --------
    >>> x = torch.arange(10_000)
    >>> fingerprint(x) == fingerprint(x.clone()), fingerprint(x) == fingerprint(x.flip(0))
    (True, False)
    """
    return fingerprints([tensor])[0]


def fingerprints(tensors: Iterable[Tensor]) -> list[bytes]:
    """Return the `fingerprint` of each tensor. This waits for a GPU only once."""
    return _hash_checksums([summary for tensor in tensors for summary in _block_checksums(tensor, [0, tensor.numel()])])


def ordered_fingerprints(tensors: Iterable[Tensor]) -> list[str]:
    """Return `FINGERPRINT_DIGITS` digits of each `fingerprint`, then as many that depend on the order in its blocks.

    Examples
    --------
    >>> x = torch.arange(1024)
    >>> len(set(fingerprints([x, x.flip(0)]))), len(set(ordered_fingerprints([x, x.flip(0)])))
    (1, 2)
    """
    summaries = [[*_block_checksums(x, [0, x.numel()]), *_column_checksums(x)] for x in tensors]
    hashes = iter(_hash_checksums([summary for own in summaries for summary in own]))
    return ["".join(next(hashes).hex()[:FINGERPRINT_DIGITS] for _ in own) for own in summaries]


def _column_checksums(tensor: Tensor) -> list[list[Tensor]]:
    """Return the sums of the columns and the remaining bytes, unless `_block_checksums` already has every byte."""
    if tensor.nbytes < BLOCK_BYTES:
        return []
    data = as_bytes(tensor.contiguous())
    whole = len(data) - len(data) % (8 * CHECKSUM_COLUMNS)
    return [[as_bytes(_view_as_int64(data[:whole]).view(-1, CHECKSUM_COLUMNS).sum(0)), data[whole:]]]


def _view_as_int64(data: Tensor) -> Tensor:
    if data.storage_offset() % 8:  # a view as int64 must be aligned
        data = data.clone()
    return data.view(torch.int64)


def range_fingerprints(tensor: Tensor, cuts: Sequence[int]) -> list[bytes]:
    """Return a hash of the flattened tensor's values between each two consecutive `cuts`, with one wait for a GPU.

    Examples
    --------
    >>> x = torch.zeros(10_000)
    >>> before = range_fingerprints(x, [0, 5_000, 10_000])
    >>> x[5_000] = 1
    >>> [old == new for old, new in zip(before, range_fingerprints(x, [0, 5_000, 10_000]))]
    [True, False]
    """
    return _hash_checksums(_block_checksums(tensor, cuts))


def _hash_checksums(summaries: Sequence[Sequence[Tensor]]) -> list[bytes]:
    if not summaries:
        return []
    device = summaries[0][0].device
    joined = torch.cat([part.to(device) for parts in summaries for part in parts]).cpu()
    sizes = [sum(map(len, parts)) for parts in summaries]
    return [sha256(part.numpy().tobytes()).digest() for part in joined.split(sizes)]


def _block_checksums(tensor: Tensor, cuts: Sequence[int]) -> list[list[Tensor]]:
    """Return the bytes that are hashed for each range: the sum of each whole block, and the rest as it is."""
    data = as_bytes(tensor.contiguous())
    ranges = list(pairwise(cut * tensor.element_size() for cut in cuts))
    whole = len(data) // BLOCK_BYTES * BLOCK_BYTES
    if not whole:
        return [[data[start:stop]] for start, stop in ranges]
    sums = _view_as_int64(data[:whole]).view(-1, BLOCK_BYTES // 8).sum(1)
    summaries = []
    for start, stop in ranges:
        first = min(start + -start % BLOCK_BYTES, stop)
        last = max(stop - stop % BLOCK_BYTES, first)
        summaries.append(
            [data[start:first], as_bytes(sums[first // BLOCK_BYTES : last // BLOCK_BYTES]), data[last:stop]]
        )
    return summaries
