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
GROUPS_PER_PROGRAM = tl.constexpr(1)  # the groups of one row that each program handles
NUM_WARPS = 1
# Kernels can only read globals of this type.
ROUNDING_OFFSET = tl.constexpr(fused.ROUNDING_OFFSET)
GROUP_SIZE = tl.constexpr(int8_grids.GROUP_SIZE)
STEP_PER_RANGE = tl.constexpr(int8_grids.STEP_PER_RANGE)
MIN_STEP_PER_MAGNITUDE = tl.constexpr(int8_grids.MIN_STEP_PER_MAGNITUDE)
MIN_STEP = tl.constexpr(int8_grids.MIN_STEP)
SMALL_VALUE_RATIO = tl.constexpr(int8_grids.SMALL_VALUE_RATIO)
MAX_SMALL_FRACTION = tl.constexpr(int8_grids.MAX_SMALL_FRACTION)
OUTLIER_ZERO_CODE = tl.constexpr(float(int8_grids.OUTLIER_ZERO_CODE))
FINE_ZERO_CODE = tl.constexpr(float(int8_grids.FINE_ZERO_CODE))
OUTLIER_STEP_RATIO = tl.constexpr(int8_grids.OUTLIER_STEP_RATIO)
FINE_STEP_RATIO = tl.constexpr(int8_grids.FINE_STEP_RATIO)


@triton.jit
def _round_to_integer(x):
    return (x + ROUNDING_OFFSET) - ROUNDING_OFFSET


@triton.jit
def _reciprocal(x):
    return tl.div_rn(tl.full(x.shape, 1.0, tl.float32), x)  # Triton's `/` is approximate


@triton.jit
def _locate_tile(bounds, groups):
    """Return this program's row, its groups of shape (GROUPS_PER_PROGRAM, 1), their columns, and which exist."""
    program = tl.program_id(0).to(tl.int64)
    tiles = (groups + GROUPS_PER_PROGRAM - 1) // GROUPS_PER_PROGRAM
    group = program % tiles * GROUPS_PER_PROGRAM + tl.arange(0, GROUPS_PER_PROGRAM)[:, None]
    start = tl.load(bounds + group, mask=group < groups, other=0)
    stop = tl.load(bounds + group + 1, mask=group < groups, other=0)
    column = start + tl.arange(0, GROUP_SIZE)[None, :]
    return program // tiles, group, column, column < stop


@triton.jit
def _codes_pointer(message, groups):
    return (message + 2 * groups).to(tl.pointer_type(tl.uint8))


@triton.jit
def _encode_int8(stack, row_stride, column_stride, messages, length, bounds, groups):
    row, group, column, inside = _locate_tile(bounds, groups)
    x = tl.load(stack + row * row_stride + column * column_stride, mask=inside, other=0.0).to(tl.float32)
    x = tl.where(x == x, x, float("inf"))  # min and max would skip a NaN
    low = tl.min(tl.where(inside, x, float("inf")), 1)[:, None]
    high = tl.max(tl.where(inside, x, float("-inf")), 1)[:, None]
    largest = tl.maximum(high, -low)
    step = tl.maximum((high - low) * STEP_PER_RANGE, largest * MIN_STEP_PER_MAGNITUDE)
    is_small = tl.abs(x) < largest * SMALL_VALUE_RATIO
    magnitudes = tl.where(is_small, tl.abs(x), 0.0)
    nonzero = tl.sum((x != 0).to(tl.int32), 1)[:, None]
    small = tl.sum((magnitudes > 0).to(tl.int32), 1)[:, None]
    largest_small = tl.max(magnitudes, 1)[:, None]
    outlier_step = largest * OUTLIER_STEP_RATIO
    is_split = (small > 0) & ((small > nonzero * MAX_SMALL_FRACTION) | (largest_small < outlier_step))

    step = tl.maximum(tl.where(is_split, outlier_step, step), MIN_STEP)
    step += 0.0 * step  # Inf becomes NaN
    inverse = _reciprocal(step)
    lowest = tl.where(is_split, -OUTLIER_ZERO_CODE, _round_to_integer(low * inverse))
    codes = _round_to_integer(x * inverse) - lowest

    fine_step = tl.maximum(largest_small * FINE_STEP_RATIO, MIN_STEP)
    roots = _round_to_integer(tl.sqrt_rn(_round_to_integer(magnitudes * _reciprocal(fine_step))))
    codes = tl.where(is_split & is_small, tl.where(x < 0, -roots, roots) + FINE_ZERO_CODE, codes)

    message = messages + row * length
    tl.store(message + 2 * group, tl.where(is_split, -step, step), mask=group < groups)
    tl.store(message + 2 * group + 1, tl.where(is_split, fine_step, lowest), mask=group < groups)
    tl.store(_codes_pointer(message, groups) + column, codes.to(tl.int32).to(tl.uint8), mask=inside)


@triton.jit
def _decode_groups(message, groups, group, column, inside):
    step = tl.load(message + 2 * group, mask=group < groups, other=0.0)
    second = tl.load(message + 2 * group + 1, mask=group < groups, other=0.0)
    codes = tl.load(_codes_pointer(message, groups) + column, mask=inside, other=0).to(tl.float32)
    is_split = step < 0
    values = (codes + tl.where(is_split, -OUTLIER_ZERO_CODE, second)) * tl.abs(step)
    roots = codes - FINE_ZERO_CODE
    return tl.where(is_split & (codes > 2 * OUTLIER_ZERO_CODE), roots * tl.abs(roots) * second, values)


@triton.jit
def _mix_int8(stack, row_stride, column_stride, own, received, rows, length, bounds, groups, indptr, index, weight):
    row, group, column, inside = _locate_tile(bounds, groups)
    mine = _decode_groups(own + row * length, groups, group, column, inside).to(weight.dtype.element_ty)
    total = tl.zeros((GROUPS_PER_PROGRAM, GROUP_SIZE), dtype=mine.dtype)
    for entry in range(tl.load(indptr + row), tl.load(indptr + row + 1)):
        neighbour = tl.load(index + entry)
        message = own + neighbour * length if neighbour < rows else received + (neighbour - rows) * length
        total += tl.load(weight + entry) * (
            _decode_groups(message, groups, group, column, inside).to(mine.dtype) - mine
        )
    target = stack + row * row_stride + column * column_stride
    tl.store(target, tl.load(target, mask=inside, other=0.0).to(mine.dtype) + total, mask=inside)


def _launch(kernel, groups: int, stack: Tensor, *arguments: Tensor | int) -> bool:
    programs = len(stack) * int(triton.cdiv(groups, GROUPS_PER_PROGRAM.value))
    return fused.launch(kernel, programs, stack, *stack.stride(), *arguments, num_warps=NUM_WARPS)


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
