"""Triton kernels for 8-bit messages. Each makes one pass over the parameters, and matches `int8_grids` bit for bit.

`encode` and `mix` return whether their kernel was launched.
"""

# mypy: disable-error-code="no-untyped-def, untyped-decorator"

from __future__ import annotations

import triton
import triton.language as tl
from torch import Tensor

from topokit_trainer.common import fused
from topokit_trainer.common.mixing import int8_grids

# One warp for one group reduces without barriers, and needs few registers.
TILE = tl.constexpr(1)  # the groups of one row that each program handles
WARPS = 1
# Kernels can only read globals of this type.
ROUNDER = tl.constexpr(fused.ROUNDER)
GROUP = tl.constexpr(int8_grids.GROUP)
OF_RANGE = tl.constexpr(int8_grids.OF_RANGE)
OF_MAGNITUDE = tl.constexpr(int8_grids.OF_MAGNITUDE)
SMALLEST = tl.constexpr(int8_grids.SMALLEST)
SMALL = tl.constexpr(int8_grids.SMALL)
MOST = tl.constexpr(int8_grids.MOST)
OUTLIER_ZERO = tl.constexpr(float(int8_grids.OUTLIER_ZERO))
FINE_ZERO = tl.constexpr(float(int8_grids.FINE_ZERO))
OF_LARGEST = tl.constexpr(int8_grids.OF_LARGEST)
OF_LARGEST_SMALL = tl.constexpr(int8_grids.OF_LARGEST_SMALL)


@triton.jit
def _rounded(x):
    return (x + ROUNDER) - ROUNDER


@triton.jit
def _inverse(x):
    return tl.div_rn(tl.full(x.shape, 1.0, tl.float32), x)  # Triton's `/` is approximate


@triton.jit
def _tile(bounds, groups):
    """Return this program's row, its groups of shape (TILE, 1), their columns, and which of these exist."""
    program = tl.program_id(0).to(tl.int64)
    tiles = (groups + TILE - 1) // TILE
    group = program % tiles * TILE + tl.arange(0, TILE)[:, None]
    start = tl.load(bounds + group, mask=group < groups, other=0)
    stop = tl.load(bounds + group + 1, mask=group < groups, other=0)
    column = start + tl.arange(0, GROUP)[None, :]
    return program // tiles, group, column, column < stop


@triton.jit
def _codes_of(message, groups):
    return (message + 2 * groups).to(tl.pointer_type(tl.uint8))


@triton.jit
def _encode_int8(stack, row_stride, column_stride, messages, length, bounds, groups):
    row, group, column, inside = _tile(bounds, groups)
    x = tl.load(stack + row * row_stride + column * column_stride, mask=inside, other=0.0).to(tl.float32)
    x = tl.where(x == x, x, float("inf"))  # min and max would skip a NaN
    low = tl.min(tl.where(inside, x, float("inf")), 1)[:, None]
    high = tl.max(tl.where(inside, x, float("-inf")), 1)[:, None]
    largest = tl.maximum(high, -low)
    step = tl.maximum((high - low) * OF_RANGE, largest * OF_MAGNITUDE)
    is_small = tl.abs(x) < largest * SMALL
    magnitudes = tl.where(is_small, tl.abs(x), 0.0)
    nonzero = tl.sum((x != 0).to(tl.int32), 1)[:, None]
    small = tl.sum((magnitudes > 0).to(tl.int32), 1)[:, None]
    largest_small = tl.max(magnitudes, 1)[:, None]
    outlier_step = largest * OF_LARGEST
    is_split = (small > 0) & ((small > nonzero * MOST) | (largest_small < outlier_step))

    step = tl.maximum(tl.where(is_split, outlier_step, step), SMALLEST)
    step += 0.0 * step  # Inf becomes NaN
    inverse = _inverse(step)
    lowest = tl.where(is_split, -OUTLIER_ZERO, _rounded(low * inverse))
    codes = _rounded(x * inverse) - lowest

    fine_step = tl.maximum(largest_small * OF_LARGEST_SMALL, SMALLEST)
    roots = _rounded(tl.sqrt_rn(_rounded(magnitudes * _inverse(fine_step))))
    codes = tl.where(is_split & is_small, tl.where(x < 0, -roots, roots) + FINE_ZERO, codes)

    message = messages + row * length
    tl.store(message + 2 * group, tl.where(is_split, -step, step), mask=group < groups)
    tl.store(message + 2 * group + 1, tl.where(is_split, fine_step, lowest), mask=group < groups)
    tl.store(_codes_of(message, groups) + column, codes.to(tl.int32).to(tl.uint8), mask=inside)


@triton.jit
def _decoded(message, groups, group, column, inside):
    step = tl.load(message + 2 * group, mask=group < groups, other=0.0)
    second = tl.load(message + 2 * group + 1, mask=group < groups, other=0.0)
    codes = tl.load(_codes_of(message, groups) + column, mask=inside, other=0).to(tl.float32)
    is_split = step < 0
    values = (codes + tl.where(is_split, -OUTLIER_ZERO, second)) * tl.abs(step)
    roots = codes - FINE_ZERO
    return tl.where(is_split & (codes > 2 * OUTLIER_ZERO), roots * tl.abs(roots) * second, values)


@triton.jit
def _mix_int8(stack, row_stride, column_stride, own, received, rows, length, bounds, groups, indptr, index, weight):
    row, group, column, inside = _tile(bounds, groups)
    mine = _decoded(own + row * length, groups, group, column, inside).to(weight.dtype.element_ty)
    total = tl.zeros((TILE, GROUP), dtype=mine.dtype)
    for entry in range(tl.load(indptr + row), tl.load(indptr + row + 1)):
        neighbour = tl.load(index + entry)
        message = own + neighbour * length if neighbour < rows else received + (neighbour - rows) * length
        total += tl.load(weight + entry) * (_decoded(message, groups, group, column, inside).to(mine.dtype) - mine)
    target = stack + row * row_stride + column * column_stride
    tl.store(target, tl.load(target, mask=inside, other=0.0).to(mine.dtype) + total, mask=inside)


def _launch(kernel, groups: int, stack: Tensor, *arguments: Tensor | int) -> bool:
    programs = len(stack) * int(triton.cdiv(groups, TILE.value))
    return fused.launch(kernel, programs, stack, *stack.stride(), *arguments, num_warps=WARPS)


def encode(stack: Tensor, messages: Tensor, bounds: Tensor) -> bool:
    """Write each row's message into a contiguous tensor. The groups lie between the columns `bounds`."""
    groups = len(bounds) - 1
    length = messages.shape[1]
    return _launch(_encode_int8, groups, stack, messages, length, bounds, groups)


def mix(stack: Tensor, own: Tensor, received: Tensor, bounds: Tensor, edges: tuple[Tensor, ...]) -> bool:
    """Add a round's change to `stack`, given contiguous messages and the result of `MixingOperator.edges_on`."""
    groups = len(bounds) - 1
    messages = own, received, *own.shape
    return _launch(_mix_int8, groups, stack, *messages, bounds, groups, *edges)
