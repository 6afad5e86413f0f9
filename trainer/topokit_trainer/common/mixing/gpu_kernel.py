"""The GPU kernel for mixing rows. It reads each row and its neighbours once, and writes the change once.

PyTorch's own operations make about ten passes over memory per neighbour.
"""

from __future__ import annotations

from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from topokit_trainer.common.fused import launch

BLOCK = 1024  # the number of columns of one row that each Triton program handles


@triton.jit  # type: ignore[untyped-decorator]
def _change_of_rows(  # type: ignore[no-untyped-def]
    x,
    x_stride,
    received,
    received_stride,
    out,
    out_stride,
    indptr,
    index,
    weight,
    rows,
    columns,
    KIND: tl.constexpr,
    WIDTH: tl.constexpr,
):
    program, blocks = tl.program_id(0).to(tl.int64), tl.cdiv(columns, WIDTH)
    row = program // blocks
    column = program % blocks * WIDTH + tl.arange(0, WIDTH)
    inside = column < columns
    own = tl.load(x + row * x_stride + column, mask=inside, other=0.0).to(KIND)
    total = tl.zeros((WIDTH,), dtype=KIND)
    for entry in range(tl.load(indptr + row), tl.load(indptr + row + 1)):
        neighbour = tl.load(index + entry)
        if neighbour < rows:
            value = tl.load(x + neighbour * x_stride + column, mask=inside, other=0.0)
        else:
            value = tl.load(received + (neighbour - rows) * received_stride + column, mask=inside, other=0.0)
        total += tl.load(weight + entry) * (value.to(KIND) - own)
    tl.store(out + row * out_stride + column, total, mask=inside)


def mix_columns(x: Tensor, received: Tensor, out: Tensor, edges: tuple[Tensor, Tensor, Tensor]) -> None:
    """Compute ``out_i = sum_j w_ij (x_j - x_i)`` in the dtype of `out`, which must not overlap any input.

    Parameters
    ----------
    edges : tuple of Tensor
        The row pointers (int64), neighbour indices (int64) and weights (dtype of `out`), in the format of
        `MixingOperator`.
    """
    rows, columns = x.shape
    kind: Any = tl.float64 if out.dtype == torch.float64 else tl.float32
    received = received if len(received) else x
    tensors = x, x.stride(0), received, received.stride(0), out, out.stride(0)
    launch(_change_of_rows, rows * triton.cdiv(columns, BLOCK), *tensors, *edges, rows, columns, KIND=kind, WIDTH=BLOCK)
