"""Pack rows of bits, small integers and ascending positions into bytes, and unpack them.

The number of bytes depends only on the number of values. All devices produce the same bytes: the CPU uses NumPy, whose
packing is vectorised, and other devices use a few broadcasting operations of PyTorch.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from topokit.errors import TopokitError
from topokit.trees.gather import shortest_position_code
from topokit_trainer.common.compression.compressor import on_cpu


def bytes_of(x: Tensor) -> Tensor:
    """Return a copy of each row of `x`, viewed as bytes."""
    return x.clone(memory_format=torch.contiguous_format).view(torch.uint8)


def view_bytes_as(packed: Tensor, dtype: torch.dtype) -> Tensor:
    """Invert `bytes_of`. The result is a copy, because the bytes may not be aligned for the dtype."""
    return packed.clone(memory_format=torch.contiguous_format).view(dtype)


def pack_signs(x: Tensor) -> Tensor:
    """Pack one bit per value, set if the value is negative. For m values per row, the shape is (rows, ceil(m / 8))."""
    # NumPy's comparison is several times faster than PyTorch's.
    if on_cpu(x) and x.dtype != torch.bfloat16:
        return pack_bits(torch.from_numpy(x.numpy() < 0))
    return pack_bits(x < 0)


def signs_from_bits(bits: Tensor) -> Tensor:
    """Return an int8 tensor that is -1 where a bit is set, and 1 elsewhere."""
    numbers = bits.view(torch.int8)
    if on_cpu(bits):
        return torch.from_numpy(1 - 2 * numbers.numpy())
    return torch.rsub(numbers, 1, alpha=2)


def pack_bits(bits: Tensor) -> Tensor:
    """Pack the last dimension into bytes. The first bit of each group of eight becomes the least significant bit."""
    if on_cpu(bits):
        return torch.from_numpy(np.packbits(bits.numpy(), axis=-1, bitorder="little"))
    octets = pad_into_groups(bits.view(torch.uint8), 8)
    return (octets << _bit_shifts(bits.device)).sum(-1, dtype=torch.uint8)


def unpack_bits(packed: Tensor, count: int) -> Tensor:
    """Return the first ``count`` bits along the last dimension."""
    if on_cpu(packed):
        bits = np.unpackbits(packed.numpy(), axis=-1, count=count, bitorder="little")
        return torch.from_numpy(bits.view(np.bool_))
    octets = (packed.unsqueeze(-1) >> _bit_shifts(packed.device)).bitwise_and_(1)
    return octets.flatten(-2)[..., :count].view(torch.bool)


def pad_into_groups(x: Tensor, size: int) -> Tensor:
    """Split the last dimension into groups of `size` values. The last group is padded with zeros."""
    missing = -x.shape[-1] % size
    if missing:
        x = torch.nn.functional.pad(x, (0, missing))
    groups: Tensor = x.unflatten(-1, (x.shape[-1] // size, size))
    return groups


@lru_cache
def _bit_shifts(device: torch.device) -> Tensor:
    return torch.arange(8, dtype=torch.uint8, device=device)


def pack_integers(values: Tensor, width: int) -> Tensor:
    """Pack integers of `width` bits as bit planes, lowest bit first, shape (rows, width, ceil(m / 8))."""
    return pack_bits(_to_bit_planes(values, width))


def unpack_integers(packed: Tensor, count: int) -> Tensor:
    """Invert `pack_integers`."""
    return integers_from_planes_(unpack_bits(packed, count))


def _to_bit_planes(values: Tensor, width: int) -> Tensor:
    """Return the bit planes, lowest bit first, shape (rows, width, m)."""
    planes = values.new_empty((len(values), width, values.shape[1]), dtype=torch.uint8)
    for low in range(0, width, 8):  # byte by byte, so that no plane is held in a wider dtype
        octets = (values >> low if low else values).to(torch.uint8)
        part = planes[:, low : low + 8]
        torch.bitwise_right_shift(octets.unsqueeze(1), _bit_shifts(values.device)[: part.shape[1], None], out=part)
    return planes.bitwise_and_(1).view(torch.bool)


def integers_from_planes_(planes: Tensor) -> Tensor:
    """Return the integers whose bit planes are given, lowest bit first, in the shape (rows, width, m).

    This overwrites `planes`, which take a byte for each bit and are therefore too large to copy.
    """
    width = planes.shape[1]
    values = _bytes_from_planes_(planes[:, :8]).to(integer_dtype_for_bits(width))
    for low in range(8, width, 8):
        values |= _bytes_from_planes_(planes[:, low : low + 8]).to(values.dtype) << low
    return values


def _bytes_from_planes_(planes: Tensor) -> Tensor:
    shifted = planes.view(torch.uint8).bitwise_left_shift_(_bit_shifts(planes.device)[: planes.shape[1], None])
    return shifted.sum(1, dtype=torch.uint8)


def integer_dtype_for_bits(width: int) -> torch.dtype:
    """Return the dtype for unsigned integers of `width` bits."""
    return torch.uint8 if width <= 8 else torch.int64


def bits_for_positions(k: int, d: int) -> int:
    """Return the number of bits that encode k of d positions."""
    return shortest_position_code(k, d)[0]


def pack_positions(places: Tensor, d: int) -> Tensor:
    """Pack ascending positions, shape (rows, k), by Elias-Fano coding, or as a mask of d bits if that is shorter.

    The low bits of each position are stored verbatim. The high bits never decrease, and are stored in unary: one zero
    for each increment since the previous position, followed by a one.

    P. Elias, Efficient storage and retrieval by content and address of static files, Journal of the ACM 21, 1974.
    """
    rows, k = places.shape
    device = places.device
    size, low = shortest_position_code(k, d)
    bits = torch.zeros((rows, size), dtype=torch.bool, device=device)
    if low is None:
        bits.scatter_(1, places, True)
    else:
        bits[:, : k * low] = _to_bit_planes(places, low).flatten(1)
        bits[:, k * low :].scatter_(1, (places >> low) + torch.arange(k, device=device), True)
    return pack_bits(bits)


def unpack_positions(packed: Tensor, k: int, d: int) -> Tensor:
    """Invert `pack_positions`; the result has shape (rows, k)."""
    size, low = shortest_position_code(k, d)
    bits = unpack_bits(packed, size)
    if low is None:
        return positions_of_ones(bits, k)
    high = positions_of_ones(bits[:, k * low :], k) - torch.arange(k, device=packed.device)
    if not low:
        return high
    low_planes = bits[:, : k * low].unflatten(1, (low, k))
    return (high << low) | integers_from_planes_(low_planes)


def positions_of_ones(bits: Tensor, k: int) -> Tensor:
    """Return the column indices of the k set bits in each row."""
    rows, columns = bits.shape
    if not on_cpu(bits):  # nonzero() would wait for the GPU
        counts = torch.arange(1, k + 1, device=bits.device).repeat(rows, 1)
        return torch.searchsorted(bits.cumsum(dim=1), counts)
    # NumPy finds nonzero entries several times faster than PyTorch.
    places = torch.from_numpy(np.flatnonzero(bits.numpy()))
    if len(places) != rows * k:
        raise TopokitError(f"a compressed message is damaged: it has {len(places)} positions instead of {rows * k}")
    return places.view(rows, k) - torch.arange(rows, device=bits.device).unsqueeze(1) * columns
