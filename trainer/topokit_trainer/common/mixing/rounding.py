"""Messages in fewer bits than the parameters: a round computes x + (W - I) Q(x), where Q rounds.

Sender and receiver use the same Q(x), so every doubly stochastic W preserves the mean of x, and nothing is kept between
rounds. Nodes agree only to within about one step of the rounding.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from types import ModuleType
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from topokit_trainer.common.batches import to_device
from topokit_trainer.common.mixing.consensus import sum_type
from topokit_trainer.common.mixing.operators import GPU_SCRATCH, SCRATCH, cpu_kernels
from topokit_trainer.common.mixing.rounds import RoundPlan

BUCKET = 256  # values that share a grid; its 8 bytes add 3 % to the message
LONGEST_BLOCK = 1 << 23  # values in one call of a compiled kernel
# A grid's step is the largest of these three.
OF_RANGE = 1 / 254  # both ends of the bucket's range may be rounded outwards, which needs the last of 256 codes
OF_MAGNITUDE = 2.0**-20  # float32 then holds the number of steps from zero with a few bits to spare
SMALLEST = 2.0**-126  # its inverse is finite


class Rounding:
    """The form in which the rows of one stack are sent. This base class sends them as they are."""

    def encode(self, x: Tensor) -> Tensor:
        """Return one message for each row, as floating-point numbers. Other roundings return a new tensor."""
        return x

    def decode(self, messages: Tensor) -> Tensor:
        """Return Q(x)."""
        return messages

    def checked(self, messages: Tensor) -> Tensor:
        """Return a view of the leading columns of the messages that are finite if and only if Q(x) is."""
        return messages

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (W - I) Q(x) to `target`, given the messages of other ranks and this rank's `own`."""
        plan.mix_(target, received, own)


EXACT = Rounding()


class Bfloat16(Rounding):
    """Rounds to bfloat16. Parameters of 16 bits keep their dtype."""

    def encode(self, x: Tensor) -> Tensor:
        """Return a rounded copy."""
        return x.clone() if x.element_size() <= 2 else x.bfloat16()

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (W - I) Q(x) to `target`. Blocks are widened first, for the kernels and for a float64 target."""
        if own.dtype == target.dtype:
            plan.mix_(target, received, own)
            return
        dtype = sum_type(target.dtype)
        width = _scratch_columns(target)
        for start in range(0, target.shape[1], width):
            columns = slice(start, start + width)
            others = None if received is None else received[:, columns].to(dtype)
            plan.mix_(target[:, columns], others, own[:, columns].to(dtype))


def _scratch_columns(stack: Tensor) -> int:
    """Return the number of columns to decode at a time."""
    return max((SCRATCH if stack.device.type == "cpu" else GPU_SCRATCH) // len(stack), BUCKET)


class Block(NamedTuple):
    """Consecutive buckets that are processed together. `bounds` counts from the first of their columns."""

    buckets: slice
    columns: slice
    bounds: NDArray[np.uint64]


class Int8(Rounding):
    """Rounds each bucket of values to a grid of 256 consecutive multiples of a step, which spans the bucket's range.

    Zeros stay exact, and values near one, such as LayerNorm's weights, get a fine step. No bucket has values of two
    parameters, whose scales may differ by orders of magnitude.

    A message has each grid's step and lowest multiple in float32, followed by one byte per value. The whole message is
    viewed as float32, so that `finite` can mark it like any other.

    Parameters
    ----------
    parameters : iterable of slice
        The columns of each parameter in `stack`.

    Examples
    --------
    >>> x = torch.tensor([[-54.0, 0.0, 7.3, 200.0, 0.001]])
    >>> rounding = Int8(x, [slice(0, 4), slice(4, 5)])
    >>> [round(value, 4) for value in rounding.decode(rounding.encode(x))[0].tolist()]
    [-54.0, 0.0, 7.0, 200.0, 0.001]
    """

    def __init__(self, stack: Tensor, parameters: Iterable[slice]) -> None:
        self._columns = stack.shape[1]
        cuts = sorted({0, self._columns, *(end for each in parameters for end in (each.start, each.stop))})
        bounds = np.concatenate([*(np.arange(start, stop, BUCKET) for start, stop in pairwise(cuts)), cuts[-1:]])
        self._bounds = to_device(torch.from_numpy(bounds), stack.device)
        self._head = 2 * (len(bounds) - 1)
        self._kernels = _kernels() if stack.device.type == "cpu" and stack.dtype != torch.float64 else None
        self._blocks = _blocks_of(bounds, self._block_columns(stack) // BUCKET)

    def _block_columns(self, stack: Tensor) -> int:
        if self._kernels is not None:  # they take one row at a time, and need a copy only of other dtypes
            return LONGEST_BLOCK if stack.dtype == torch.float32 else SCRATCH
        return _scratch_columns(stack)

    def checked(self, messages: Tensor) -> Tensor:
        """Return the grids."""
        return messages[:, : self._head]

    def _parts(self, messages: Tensor, block: Block) -> tuple[Tensor, Tensor]:
        """Return views of a block's grids, of shape (rows, buckets, 2), and of its codes."""
        grids = messages[:, 2 * block.buckets.start : 2 * block.buckets.stop].unflatten(1, (-1, 2))
        return grids, messages[:, self._head :].view(torch.uint8)[:, block.columns]

    def encode(self, x: Tensor) -> Tensor:
        """Return the grids and the codes of each row."""
        messages = x.new_empty((len(x), self._head + -(-self._columns // 4)), dtype=torch.float32)
        messages[:, -1:].zero_()  # up to three bytes are unused, but equal rows must give equal messages
        for block in self._blocks:
            grids, codes = self._parts(messages, block)
            if self._kernels is None:
                self._encode_block(x[:, block.columns].float(), block, grids, codes)
                continue
            for row, *parts in zip(x[:, block.columns], grids.numpy(), codes.numpy(), strict=True):
                self._kernels.encode()(row.float().numpy(), block.bounds, (OF_RANGE, OF_MAGNITUDE, SMALLEST), *parts)
        return messages

    def _encode_block(self, x: Tensor, block: Block, grids: Tensor, codes: Tensor) -> None:
        bounds = (self._bounds_of(block) - block.columns.start).int().unsqueeze(1)
        # A short bucket repeats its last value.
        index = torch.minimum(bounds[:-1] + torch.arange(BUCKET, device=x.device, dtype=torch.int32), bounds[1:] - 1)
        low, high = x.index_select(1, index.flatten()).unflatten(1, index.shape).aminmax(dim=2)
        step = torch.maximum((high - low) * OF_RANGE, torch.maximum(high, -low) * OF_MAGNITUDE).clamp_(min=SMALLEST)
        inverse = step.reciprocal()
        lowest = (low * inverse).round_()
        grids.copy_(torch.stack((step, lowest), dim=2))
        bucket = self._bucket_of_columns(block)
        codes.copy_(inverse.index_select(1, bucket).mul_(x).round_().sub_(lowest.index_select(1, bucket)))

    def _bounds_of(self, block: Block) -> Tensor:
        return self._bounds[block.buckets.start : block.buckets.stop + 1]

    def _bucket_of_columns(self, block: Block) -> Tensor:
        return torch.repeat_interleave(self._bounds_of(block).diff().int(), output_size=int(block.bounds[-1]))

    def decode(self, messages: Tensor) -> Tensor:
        """Return Q(x) in float32."""
        values = messages.new_empty((len(messages), self._columns))
        for block in self._blocks:
            values[:, block.columns] = self._decode_block(messages, block)
        return values

    def _decode_block(self, messages: Tensor, block: Block) -> Tensor:
        grids, codes = self._parts(messages, block)
        step, lowest = grids.unbind(2)
        bucket = self._bucket_of_columns(block)
        return lowest.index_select(1, bucket).add_(codes).mul_(step.index_select(1, bucket))

    def mix_(self, plan: RoundPlan, target: Tensor, received: Tensor | None, own: Tensor) -> None:
        """Add (W - I) Q(x) to `target`, without a decoded copy of the whole model."""
        if self._kernels is not None and plan.gain is None:
            self._mix_compiled(self._kernels, plan, target, own if received is None else received.contiguous(), own)
            return
        dtype = sum_type(target.dtype)
        for block in self._blocks:
            others = None if received is None else self._decode_block(received, block).to(dtype)
            plan.mix_(target[:, block.columns], others, self._decode_block(own, block).to(dtype))

    def _mix_compiled(self, kernels: ModuleType, plan: RoundPlan, target: Tensor, others: Tensor, own: Tensor) -> None:
        messages = own.numpy(), others.numpy()
        scratch = np.empty(BUCKET, np.float32)
        for row, index, weight in plan.operator.neighbours():
            for block in self._blocks:
                part = target[row, block.columns]
                wide = part.float()
                at = 2 * block.buckets.start, 4 * self._head + block.columns.start
                kernels.mix()(wide.numpy(), row, *messages, index, weight, block.bounds, at, scratch)
                part.copy_(wide)  # in float32, this only tells autograd of the change


def _blocks_of(bounds: NDArray[np.int64], buckets: int) -> list[Block]:
    blocks = []
    for first in range(0, len(bounds) - 1, buckets):
        own = bounds[first : first + buckets + 1]
        columns = slice(int(own[0]), int(own[-1]))
        blocks.append(Block(slice(first, first + len(own) - 1), columns, (own - own[0]).astype(np.uint64)))
    return blocks


def _kernels() -> ModuleType | None:
    if cpu_kernels() is None:
        return None
    from topokit_trainer.common.mixing import int8_kernels

    int8_kernels.encode()  # load both now, so that the time of a round does not include that
    int8_kernels.mix()
    return int8_kernels


def roundings_of(
    message_dtype: str | None, stacks: Sequence[Tensor], places: Sequence[tuple[int, slice]]
) -> list[Rounding] | None:
    """Return the rounding of each stack for ``"int8"`` or ``"bfloat16"``, or None if messages are exact.

    `places` has the index of the stack and the columns of each parameter.
    """
    if message_dtype is None:
        return None
    if message_dtype == "bfloat16":
        return [Bfloat16()] * len(stacks)
    return [Int8(stack, [columns for index, columns in places if index == k]) for k, stack in enumerate(stacks)]
