"""The GPU kernel for mixing rows. It reads each row and its neighbours once, and writes the change once.

PyTorch's own operations make about ten passes over memory per neighbour.
"""

# mypy: disable-error-code="no-untyped-def, untyped-decorator"

from __future__ import annotations

import triton
import triton.language as tl
from torch import Tensor

from topokit_trainer.common.fused import launch

BLOCK_COLUMNS = tl.constexpr(1024)  # the number of columns of one row that each Triton program handles


@triton.jit
def _change_of_rows(x, x_stride, received, received_stride, out, out_stride, indptr, index, weight, rows, columns):
    program, blocks = tl.program_id(0).to(tl.int64), tl.cdiv(columns, BLOCK_COLUMNS)
    row = program // blocks
    column = program % blocks * BLOCK_COLUMNS + tl.arange(0, BLOCK_COLUMNS)
    inside = column < columns
    own = tl.load(x + row * x_stride + column, mask=inside, other=0.0).to(weight.dtype.element_ty)
    total = tl.zeros((BLOCK_COLUMNS,), dtype=own.dtype)
    for entry in range(tl.load(indptr + row), tl.load(indptr + row + 1)):
        neighbour = tl.load(index + entry)
        if neighbour < rows:
            value = tl.load(x + neighbour * x_stride + column, mask=inside, other=0.0)
        else:
            value = tl.load(received + (neighbour - rows) * received_stride + column, mask=inside, other=0.0)
        total += tl.load(weight + entry) * (value.to(own.dtype) - own)
    tl.store(out + row * out_stride + column, total, mask=inside)


def mix_columns(x: Tensor, received: Tensor, out: Tensor, edges: tuple[Tensor, Tensor, Tensor]) -> bool:
    """Compute ``out_i = sum_j w_ij (x_j - x_i)`` in the dtype of `out`, which must not overlap any input.

    Return whether the kernel was launched.

    Parameters
    ----------
    edges : tuple of Tensor
        The row pointers (int64), neighbour indices (int64) and weights (dtype of `out`), in the format of
        `MixingOperator`.
    """
    rows, columns = x.shape
    if not len(received):
        received = x  # a placeholder, which the kernel does not read
    tensors = x, x.stride(0), received, received.stride(0), out, out.stride(0)
    return launch(_change_of_rows, rows * triton.cdiv(columns, BLOCK_COLUMNS.value), *tensors, *edges, rows, columns)
