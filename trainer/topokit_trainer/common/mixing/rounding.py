"""Messages in fewer bits than the parameters: a round computes x + (W - I) Q(x), where Q rounds.

Sender and receiver use the same Q(x), so every doubly stochastic W preserves the mean of x, and nothing is kept between
rounds. Nodes agree only to within about one step of the rounding.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property
from importlib import import_module
from itertools import pairwise
from types import ModuleType
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from topokit_trainer.common.batches import to_device
from topokit_trainer.common.fused import load_verified_kernels
from topokit_trainer.common.mixing.consensus import accumulation_dtype, row_blocks
from topokit_trainer.common.mixing.int8_grids import GROUP_SIZE, encode_groups, values_of_codes
from topokit_trainer.common.mixing.operators import (
    CPU_SCRATCH_VALUES,
    TRITON_SCRATCH_VALUES,
    MixingOperator,
    cpu_kernels,
)
from topokit_trainer.common.mixing.rounds import RoundPlan, Route

MAX_BLOCK_VALUES = 1 << 23  # values in one call of a compiled kernel
MANTISSA_BITS = 23  # of float32


class Rounding:
    """The form in which the rows of one stack are sent. This base class sends them as they are."""

    def encode(self, x: Tensor) -> Tensor:
        """Return one message for each row, as floating-point numbers. Other roundings return a new tensor."""
        return x

    def decode(self, messages: Tensor) -> Tensor:
        """Return Q(x)."""
        return messages

    def columns_to_check(self, messages: Tensor) -> Tensor:
        """Return a view of the leading columns of the messages that are finite if and only if Q(x) is."""
        return messages

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (W - I) Q(x) to `target`, given the messages of other ranks and this rank's `own`."""
        plan.mix_(target, received, own)


NO_ROUNDING = Rounding()


class Bfloat16Rounding(Rounding):
    """Rounds to bfloat16. Parameters of 16 bits keep their dtype."""

    def encode(self, x: Tensor) -> Tensor:
        """Return a rounded copy."""
        if x.element_size() <= 2:
            return x.clone()
        return x.bfloat16()

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (W - I) Q(x) to `target`. Blocks are widened first, for the kernels and for a float64 target."""
        if own.dtype == target.dtype:
            plan.mix_(target, received, own)
            return
        dtype = accumulation_dtype(target.dtype)
        for columns in _scratch_column_slices(target):
            others = None if received is None else received[:, columns].to(dtype)
            plan.mix_(target[:, columns], others, own[:, columns].to(dtype))


class ExponentRounding(Rounding):
    """Rounds values that are not negative down to a power of two, and sends one byte for each: its float32 exponent.

    This suits Adam's second moment, which spans many decades. Mixed values stay positive, because Q(x) is at most x,
    and the weights are made convex. A message is viewed as float32, and begins with the row's sum, which shows NaN.

    Examples
    --------
    >>> rounding = ExponentRounding(columns=3)
    >>> rounding.decode(rounding.encode(torch.tensor([[0.0, 0.3, 1000.0]]))).tolist()
    [[0.0, 0.25, 512.0]]
    """

    def __init__(self, columns: int) -> None:
        self._columns = columns

    def _exponent_bytes(self, messages: Tensor) -> Tensor:
        return messages.view(torch.uint8)[:, 4 : 4 + self._columns]

    def encode(self, x: Tensor) -> Tensor:
        """Return the sum and the exponents of each row."""
        code_floats = -(-self._columns // 4)  # a float32 holds four codes
        messages = x.new_zeros((len(x), 1 + code_floats), dtype=torch.float32)
        for rows, sums in row_blocks(x, messages[:, 0]):
            sums.copy_(rows.sum(1, dtype=torch.float32))
        for columns in _scratch_column_slices(x):
            self._exponent_bytes(messages)[:, columns] = x[:, columns].float().view(torch.int32) >> MANTISSA_BITS
        return messages

    def decode(self, messages: Tensor, columns: slice = slice(None)) -> Tensor:
        """Return Q(x), or some of its columns, in float32."""
        return self._exponent_bytes(messages)[:, columns].int().bitwise_left_shift_(MANTISSA_BITS).view(torch.float32)

    def columns_to_check(self, messages: Tensor) -> Tensor:
        """Return the sums."""
        return messages[:, :1]

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (V - I) Q(x) to `target`, where V is the convex form of the round's matrix."""
        dtype = accumulation_dtype(target.dtype)
        for columns in _scratch_column_slices(target):
            others = None if received is None else self.decode(received, columns).to(dtype)
            plan.operator.convex.mix_(target[:, columns], others, self.decode(own, columns).to(dtype))


def _scratch_column_slices(stack: Tensor) -> list[slice]:
    width = _scratch_width(stack)
    return [slice(start, start + width) for start in range(0, stack.shape[1], width)]


def _scratch_width(stack: Tensor) -> int:
    """Return the number of columns to decode at a time."""
    scratch_values = CPU_SCRATCH_VALUES if stack.device.type == "cpu" else TRITON_SCRATCH_VALUES
    return max(scratch_values // len(stack), GROUP_SIZE)


class GroupBlock(NamedTuple):
    """Consecutive groups that are processed together. `bounds` counts from the first of their columns."""

    groups: slice
    columns: slice
    bounds: NDArray[np.uint64]


class Int8Rounding(Rounding):
    """Rounds each group of values to 256 levels, as `int8_grids` describes.

    No group has values of two parameters, whose scales may differ by orders of magnitude. A message has the headers of
    all grids, followed by one byte per value. It is viewed as float32, so that it can be marked like any other.

    Parameters
    ----------
    parameters : iterable of slice
        The columns of each parameter in `stack`.

    Examples
    --------
    >>> x = torch.tensor([[-54.0, 0.0, 7.3, 200.0, 0.001]])
    >>> rounding = Int8Rounding(x, [slice(0, 4), slice(4, 5)])
    >>> [round(value, 4) for value in rounding.decode(rounding.encode(x))[0].tolist()]
    [-54.0, 0.0, 7.0, 200.0, 0.001]
    """

    def __init__(self, stack: Tensor, parameters: Iterable[slice]) -> None:
        self._columns = stack.shape[1]
        self._dtype = stack.dtype
        parameter_ends = {0, self._columns}
        for columns in parameters:
            parameter_ends.update((columns.start, columns.stop))
        cuts = sorted(parameter_ends)
        group_starts = [np.arange(start, stop, GROUP_SIZE) for start, stop in pairwise(cuts)]
        bounds = np.concatenate([*group_starts, cuts[-1:]])
        self._bounds = to_device(torch.from_numpy(bounds), stack.device)
        self._header_floats = 2 * (len(bounds) - 1)
        self._cpu_kernels: ModuleType | None = None
        if stack.is_cpu and stack.dtype != torch.float64 and cpu_kernels():
            self._cpu_kernels = import_module("topokit_trainer.common.mixing.int8_kernels")
        self._blocks = _split_into_group_blocks(bounds, self._max_block_width(stack) // GROUP_SIZE)

    @cached_property
    def _gpu_kernels(self) -> ModuleType | None:
        if not self._columns:
            return None
        module = "topokit_trainer.common.mixing.int8_gpu_kernels"
        return load_verified_kernels(module, _run_kernel_trial, self._bounds.device, self._dtype, "8-bit gossip")

    def _max_block_width(self, stack: Tensor) -> int:
        if self._cpu_kernels is not None:  # they need a copy only of other dtypes, one row at a time
            return MAX_BLOCK_VALUES if stack.dtype == torch.float32 else CPU_SCRATCH_VALUES
        return _scratch_width(stack)

    def columns_to_check(self, messages: Tensor) -> Tensor:
        """Return the grids."""
        return messages[:, : self._header_floats]

    def _grids_and_codes(self, messages: Tensor, block: GroupBlock) -> tuple[Tensor, Tensor]:
        """Return views of a block's grids, of shape (rows, groups, 2), and of its codes."""
        grids = messages[:, 2 * block.groups.start : 2 * block.groups.stop].unflatten(1, (-1, 2))
        return grids, messages[:, self._header_floats :].view(torch.uint8)[:, block.columns]

    def encode(self, x: Tensor) -> Tensor:
        """Return the grids and the codes of each row."""
        code_floats = -(-self._columns // 4)  # a float32 holds four codes
        messages = x.new_empty((len(x), self._header_floats + code_floats), dtype=torch.float32)
        if self._columns % 4:
            messages[:, -1:].zero_()  # some bytes are unused, but equal rows must give equal messages
        if self._gpu_kernels is not None and self._gpu_kernels.encode(x, messages, self._bounds):
            return messages
        for block in self._blocks:
            if self._cpu_kernels is None:
                self._encode_block(x[:, block.columns].float(), block, *self._grids_and_codes(messages, block))
                continue
            for row, part in _contiguous_row_views(x, block):
                self._cpu_kernels.encode(
                    part.float().numpy(), messages.numpy()[row:], block.bounds, self._message_offsets(block)
                )
        return messages

    def _message_offsets(self, block: GroupBlock) -> tuple[int, int]:
        """Return the positions in a message of a block's first grid, in floats, and of its first code, in bytes."""
        return 2 * block.groups.start, 4 * self._header_floats + block.columns.start

    def _encode_block(self, x: Tensor, block: GroupBlock, grids: Tensor, codes: Tensor) -> None:
        """Encode with PyTorch's operations: pad all groups to full length, encode them, and drop the padding."""
        bounds = self._group_bounds_in(block)
        columns = bounds[:-1, None] + torch.arange(GROUP_SIZE, device=x.device, dtype=torch.int32)
        last = bounds[1:, None] - 1
        padded = x.index_select(1, torch.minimum(columns, last).flatten()).unflatten(1, columns.shape)
        headers, padded_codes = encode_groups(padded, columns > last)
        grids.copy_(headers)
        padding_before = GROUP_SIZE * torch.arange(len(columns), device=x.device, dtype=torch.int32) - bounds[:-1]
        places = torch.arange(x.shape[1], device=x.device, dtype=torch.int32)
        places += padding_before.index_select(0, self._group_of_columns(block))
        codes.copy_(padded_codes.flatten(1).index_select(1, places))

    def _group_bounds_in(self, block: GroupBlock) -> Tensor:
        return self._bounds[block.groups.start : block.groups.stop + 1].sub(block.columns.start).int()

    def _group_of_columns(self, block: GroupBlock) -> Tensor:
        # Without `output_size`, the host would wait for the device.
        return torch.repeat_interleave(self._group_bounds_in(block).diff(), output_size=int(block.bounds[-1]))

    def decode(self, messages: Tensor) -> Tensor:
        """Return Q(x) in float32."""
        values = messages.new_empty((len(messages), self._columns))
        for block in self._blocks:
            values[:, block.columns] = self._decode_block(messages, block)
        return values

    def _decode_block(self, messages: Tensor, block: GroupBlock) -> Tensor:
        grids, codes = self._grids_and_codes(messages, block)
        values = values_of_codes(grids)
        places = codes.long().add_(self._group_of_columns(block), alpha=values.shape[2])
        return values.flatten(1).gather(1, places)

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (W - I) Q(x) to `target`, without a decoded copy of the whole model."""
        others = own if received is None else received.contiguous()
        if self._gpu_kernels is not None and plan.gain is None:
            edges = plan.operator.edges_on(target.device, accumulation_dtype(target.dtype))
            if self._gpu_kernels.mix(target, own, others, self._bounds, edges):
                torch.autograd.graph.increment_version(target)  # the kernel wrote to it without autograd noticing
                return
        if self._cpu_kernels is not None and plan.gain is None:
            self._mix_with_cpu_kernel(self._cpu_kernels, plan, target, others, own)
        else:
            self._decode_and_mix(plan, target, received, own)

    def _decode_and_mix(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        dtype = accumulation_dtype(target.dtype)
        for block in self._blocks:
            others = None if received is None else self._decode_block(received, block).to(dtype)
            plan.mix_(target[:, block.columns], others, self._decode_block(own, block).to(dtype))

    def _mix_with_cpu_kernel(
        self, kernels: ModuleType, plan: RoundPlan, target: Tensor, others: Tensor, own: Tensor
    ) -> None:
        messages = own.numpy(), others.numpy()
        neighbours = plan.operator.neighbours
        for block in self._blocks:
            for row, part in _contiguous_row_views(target, block):
                wide = part.float()
                kernels.mix(wide.numpy(), row, *messages, neighbours, block.bounds, self._message_offsets(block))
                part.copy_(wide)  # in float32, this only tells autograd of the change


def _contiguous_row_views(stack: Tensor, block: GroupBlock) -> Iterable[tuple[int, Tensor]]:
    """Return views of a block with the numbers of their first rows: all rows at once, if that needs no copy."""
    part = stack[:, block.columns]
    if part.is_contiguous() and part.dtype == torch.float32:
        return [(0, part)]
    return ((row, part[row : row + 1]) for row in range(len(part)))


def _split_into_group_blocks(bounds: NDArray[np.int64], groups: int) -> list[GroupBlock]:
    blocks = []
    for first in range(0, len(bounds) - 1, groups):
        block_bounds = bounds[first : first + groups + 1]
        columns = slice(int(block_bounds[0]), int(block_bounds[-1]))
        blocks.append(
            GroupBlock(
                slice(first, first + len(block_bounds) - 1), columns, (block_bounds - block_bounds[0]).astype(np.uint64)
            )
        )
    return blocks


def _run_kernel_trial(kernels: ModuleType | None, device: torch.device, dtype: torch.dtype) -> list[Tensor]:
    """Encode and mix a small fixed input with outliers, zeros and a NaN."""
    values = np.random.default_rng(0).standard_normal((3, 999), np.float32)
    values[:, 0] = -10000
    values[0, 300:] = 0
    values[2, -1] = np.nan
    x = torch.from_numpy(values).to(device, dtype)
    rounding = Int8Rounding(x, [slice(0, 300)])
    rounding._gpu_kernels = kernels
    messages = rounding.encode(x)
    plan = RoundPlan(MixingOperator(2, [0, 2, 3], [1, 2, 0], [0.3, 0.1, 0.7]), Route({}, {}), messages=3)
    rounding.mix_(plan, x[:2], messages[2:], messages[:2])
    return [messages[:2].view(torch.uint8), x]


def roundings_of(
    message_dtype: str | None, stacks: Sequence[Tensor], places: Sequence[tuple[int, slice]]
) -> list[Rounding] | None:
    """Return the rounding of each stack for ``"int8"`` or ``"bfloat16"``, or None if messages are exact.

    `places` has the index of the stack and the columns of each parameter.
    """
    if message_dtype is None:
        return None
    if message_dtype == "bfloat16":
        return [Bfloat16Rounding()] * len(stacks)
    roundings: list[Rounding] = []
    for stack_index, stack in enumerate(stacks):
        parameters = [columns for index, columns in places if index == stack_index]
        roundings.append(Int8Rounding(stack, parameters))
    return roundings
