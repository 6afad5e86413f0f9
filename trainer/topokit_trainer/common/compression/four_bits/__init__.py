"""The codec ``int:4`` of gradients and outer gradients, which resolves small values next to large ones.

Each gradient is cut into tiles of up to 64 x 64 values x_ij. A value is sent as a multiple, from -7 to 7, of

    step_ij = min(r_i, f_i c_j) / 7,  where  r_i = max_j |x_ij|,  c_j = max_i |x_ij|,  f_i = max_j |x_ij| / c_j

Both terms are bounds of |x_ij|. The first follows a small row. The second follows a small column, and a value whose row
and column are both small. A message carries these scales, so ranks share no state that could be stale or differ.

The last rounding error is added to a value before it is rounded, unless that error exceeds the new step. It then stems
from a much larger gradient: a spike, a discarded backward pass, or an earlier loss scale. Rows of zeros stay zero.

`tile_layout` has the format. `operations`, `cpu_kernels` and `gpu_kernels` each implement `encode` and `decode`, with
the same bits: they use only maxima, and elementwise float32 operations that round once, in the same order.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType

import torch
from torch import Tensor

from topokit_trainer.common.compression.four_bits import operations
from topokit_trainer.common.compression.four_bits.tile_layout import TileBatch, TileRun, message_bytes, tiles_of
from topokit_trainer.common.fused import load_verified_kernels
from topokit_trainer.common.mixing import operators


def kernels_for(device: torch.device, dtype: torch.dtype) -> ModuleType:
    """Return the fastest implementation that works for gradients of a dtype on a device."""
    if device.type == "cpu" and operators.cpu_kernels():
        return import_module(f"{__name__}.cpu_kernels")
    gpu_kernels = load_verified_kernels(
        f"{__name__}.gpu_kernels", _run_kernel_trial, device, dtype, "4-bit compression"
    )
    return gpu_kernels or operations


def _run_kernel_trial(kernels: ModuleType | None, device: torch.device, dtype: torch.dtype) -> list[Tensor]:
    """Encode a matrix, encode its sum with that message, and decode the sum."""
    kernels = kernels or operations
    tiles = tiles_of([(35, 67)])
    size = int(message_bytes(tiles).sum())
    values = torch.arange(35 * 67, dtype=torch.float32, device="cpu").tan().to(device, dtype)
    errors = torch.zeros_like(values, dtype=torch.float32)
    messages = torch.empty(2 * size, dtype=torch.uint8, device=device)
    kernels.encode(values, errors, messages, TileBatch([TileRun(tiles, 0)], device))
    kernels.encode(values, errors, messages, TileBatch([TileRun(tiles, size, [0])], device))
    kernels.decode(values, messages, TileBatch([TileRun(tiles, size)], device), 1 / 3)
    return [values, errors, messages]
