"""Pack rows of bits, small integers and ascending positions into bytes, and unpack them.

The number of bytes depends only on the number of values. All devices produce the same bytes: the CPU uses NumPy, whose
packing is vectorised, and other devices use PyTorch.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from topokit.errors import TopokitError
from topokit.trees.gather import position_coding
from topokit_trainer.common.compression.compressor import on_cpu


def bytes_of(x: Tensor) -> Tensor:
    """Return a copy of each row of `x`, viewed as bytes."""
    return x.clone(memory_format=torch.contiguous_format).view(torch.uint8)


def numbers_of(packed: Tensor, dtype: torch.dtype) -> Tensor:
    """Invert `bytes_of`. The result is a copy, because the bytes may not be aligned for the dtype."""
    return packed.clone(memory_format=torch.contiguous_format).view(dtype)


def pack_signs(x: Tensor) -> Tensor:
    """Pack one bit per value, set if the value is negative. For m values per row, the shape is (rows, ceil(m / 8))."""
    # NumPy's comparison is several times faster than PyTorch's.
    return pack_bits(torch.from_numpy(x.numpy() < 0) if on_cpu(x) and x.dtype != torch.bfloat16 else x < 0)


def unpack_signs(packed: Tensor, count: int) -> Tensor:
    """Unpack sign bits into an int8 tensor: -1 where the bit is set, and 1 elsewhere."""
    bits = unpack_bits(packed, count).view(torch.int8)
    return torch.from_numpy(1 - 2 * bits.numpy()) if on_cpu(bits) else 1 - 2 * bits


def pack_bits(bits: Tensor) -> Tensor:
    """Pack each row of bits into bytes. The first bit of each group of eight becomes the least significant bit."""
    if on_cpu(bits):
        return torch.from_numpy(np.packbits(bits.numpy(), axis=1, bitorder="little"))
    rows, count = bits.shape
    octets = torch.nn.functional.pad(bits.to(torch.uint8), (0, -count % 8)).view(rows, -(-count // 8), 8)
    packed = octets[..., 0].clone()
    for place in range(1, 8):
        packed |= octets[..., place] << place
    return packed


def unpack_bits(packed: Tensor, count: int) -> Tensor:
    """Return the first ``count`` bits of each row."""
    if on_cpu(packed):
        bits = np.unpackbits(packed.numpy(), axis=1, count=count, bitorder="little")
        return torch.from_numpy(bits.view(np.bool_))
    places = torch.arange(8, dtype=torch.uint8, device=packed.device)
    found: Tensor = (packed[:, : -(-count // 8)].unsqueeze(2) >> places) & 1
    return found.flatten(1)[:, :count].bool()


def pack_integers(values: Tensor, width: int) -> Tensor:
    """Pack integers of `width` bits as bit planes, lowest bit first, shape (rows, width, ceil(m / 8))."""
    rows, count = values.shape
    packed: Tensor = pack_bits(_planes(values, width).view(rows * width, count))
    return packed.view(rows, width, packed.shape[1])


def unpack_integers(packed: Tensor, count: int) -> Tensor:
    """Invert `pack_integers`."""
    rows, width, _ = packed.shape
    return _from_planes(unpack_bits(packed.flatten(0, 1), count).view(rows, width * count), width)


def _planes(values: Tensor, width: int) -> Tensor:
    """Return the bit planes, lowest bit first, shape (rows, width * m)."""
    rows, count = values.shape
    small = values.to(_integers(width))
    planes = torch.empty((rows, width, count), dtype=torch.uint8, device=values.device)
    for place in range(width):
        planes[:, place] = (small >> place) & 1
    return planes.view(rows, width * count).view(torch.bool)


def _from_planes(bits: Tensor, width: int) -> Tensor:
    planes: Tensor = bits.view(torch.uint8).unflatten(1, (width, bits.shape[1] // width))
    values = torch.zeros_like(planes[:, 0], dtype=_integers(width))
    for place in range(width):
        values |= planes[:, place].to(values.dtype) << place
    return values


def _integers(width: int) -> torch.dtype:
    return torch.uint8 if width <= 8 else torch.int64


def places_bits(k: int, d: int) -> int:
    """Return the number of bits that encode k of d positions."""
    return position_coding(k, d)[0]


def pack_places(places: Tensor, d: int) -> Tensor:
    """Pack ascending positions, shape (rows, k), by Elias-Fano coding, or as a mask of d bits if that is shorter.

    The low bits of each position are stored verbatim. The high bits never decrease, and are stored in unary: one zero
    for each increment since the previous position, followed by a one.

    P. Elias, Efficient storage and retrieval by content and address of static files, Journal of the ACM 21, 1974.
    """
    (rows, k), device = places.shape, places.device
    size, low = position_coding(k, d)
    bits = torch.zeros((rows, size), dtype=torch.bool, device=device)
    if low is None:
        bits.scatter_(1, places, True)
    else:
        bits[:, : k * low] = _planes(places, low)
        bits[:, k * low :].scatter_(1, (places >> low) + torch.arange(k, device=device), True)
    return pack_bits(bits)


def unpack_places(packed: Tensor, k: int, d: int) -> Tensor:
    """Invert `pack_places`; the result has shape (rows, k)."""
    size, low = position_coding(k, d)
    bits = unpack_bits(packed, size)
    if low is None:
        return _ones(bits, k)
    high = _ones(bits[:, k * low :], k) - torch.arange(k, device=packed.device)
    return (high << low) | _from_planes(bits[:, : k * low], low) if low else high


def _ones(bits: Tensor, k: int) -> Tensor:
    """Return the column indices of the k set bits in each row."""
    rows, columns = bits.shape
    flat = bits.reshape(-1)
    # NumPy finds nonzero entries several times faster than PyTorch.
    places = torch.from_numpy(np.flatnonzero(flat.numpy())) if on_cpu(bits) else flat.nonzero().squeeze(1)
    if len(places) != rows * k:
        raise TopokitError(f"a compressed message is damaged: it has {len(places)} positions instead of {rows * k}")
    return places.view(rows, k) - torch.arange(rows, device=bits.device).unsqueeze(1) * columns
