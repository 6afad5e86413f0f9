"""Process many small tensors together, and move them between devices with few waits.

On a GPU, launching a kernel takes longer than running it on a small tensor, and a blocking copy waits for all earlier
kernels. On a CPU, the overhead of each call dominates in the same way. Tensors of one shape are therefore copied into a
batch, with one row for each tensor and node. A batch is bounded, and so is the temporary memory of the work on it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import TypeVar

import torch
from torch import Tensor

from topokit_trainer.common.torch_private import copy_each_

Item = TypeVar("Item")

MAX_BATCH_VALUES = 1 << 20  # the most values in a batch of several tensors
MAX_CPU_BATCH_VALUES = 1 << 17  # on a CPU, a batch should stay in the cache
# On a CPU, copying a tensor with more values takes longer than the calls that it saves.
MAX_CPU_BATCHED_TENSOR_VALUES = 1 << 14


def group_by(items: Iterable[Item], kind: Callable[[Item], Hashable]) -> list[list[Item]]:
    """Group the items of each kind, in the order of their first appearance."""
    groups: dict[Hashable, list[Item]] = {}
    for item in items:
        groups.setdefault(kind(item), []).append(item)
    return list(groups.values())


def batches_of(group: Sequence[Item], size: int, stack: Tensor) -> Iterator[Sequence[Item]]:
    """Split a group of tensors that each have `size` columns of `stack` into batches. A large tensor stays alone.

    Examples
    --------
    >>> list(batches_of("abcdefghij", MAX_CPU_BATCH_VALUES // 8, torch.empty(1, 0)))
    ['abcdefgh', 'ij']
    """
    values = max(size * len(stack), 1)
    if stack.device.type != "cpu":
        count = max(MAX_BATCH_VALUES // values, 1)
    elif values <= MAX_CPU_BATCHED_TENSOR_VALUES:
        count = MAX_CPU_BATCH_VALUES // values
    else:
        count = 1
    for first in range(0, len(group), count):
        yield group[first : first + count]


def stack_column_ranges(stack: Tensor, ranges: Sequence[slice]) -> Tensor:
    """Return equally wide ranges of columns, one below the other. This is a view for one range, and else a copy.

    Examples
    --------
    >>> stack_column_ranges(torch.arange(5)[None], [slice(0, 2), slice(3, 5)]).tolist()
    [[0, 1], [3, 4]]
    """
    return cat_or_single([stack[:, columns] for columns in ranges])


def unstack_column_ranges_(stack: Tensor, ranges: Sequence[slice], batch: Tensor) -> None:
    """Write the changes to a batch from `stack_column_ranges` back into `stack`."""
    if len(ranges) == 1:  # the batch is a view
        return
    if len(stack) == 1 or stack.device.type == "cpu":
        copy_each_([stack[:, columns] for columns in ranges], batch.tensor_split(len(ranges)))
        return
    # Columns of several rows are not contiguous, so a GPU would copy each range with a kernel of its own.
    starts = to_device(torch.tensor([columns.start for columns in ranges], device="cpu"), stack.device)
    places = starts.unsqueeze(1) + torch.arange(batch.shape[1], device=stack.device)
    stack[:, places] = batch.unflatten(0, (len(ranges), len(stack))).transpose(0, 1)


def cat_or_single(tensors: Sequence[Tensor], dim: int = 0) -> Tensor:
    """Concatenate tensors. If there is only one, return it without a copy."""
    if len(tensors) > 1:
        return torch.cat(list(tensors), dim)
    return tensors[0]


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return `tensor` on `device`. A copy from the CPU to a GPU does not wait for the GPU."""
    if tensor.device.type == "cpu" and device.type == "cuda":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def copies_on_cpu(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return contiguous copies of tensors on the CPU. Small tensors of one dtype share a wait for their GPU."""
    ends = list(accumulate(tensor.numel() for tensor in tensors))

    def transfer_key(index: int) -> Hashable:
        tensor = tensors[index]
        if tensor.device.type == "cpu" or tensor.numel() > MAX_BATCH_VALUES:
            return index
        return tensor.device, tensor.dtype, ends[index] // MAX_BATCH_VALUES

    copies: dict[int, Tensor] = {}
    for group in group_by(range(len(tensors)), transfer_key):
        flat = cat_or_single([tensors[k].reshape(-1) for k in group]).to("cpu", copy=True)
        sizes = [tensors[k].numel() for k in group]
        for k, part in zip(group, flat.split_with_sizes(sizes), strict=True):
            copies[k] = part.view(tensors[k].shape)
    return [copies[k] for k in range(len(tensors))]
