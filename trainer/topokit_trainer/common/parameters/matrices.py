"""View the parameters in a stack as batches of whole matrices, also if they are sharded over ranks."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from topokit_trainer.common.batches import stack_column_ranges, unstack_column_ranges_
from topokit_trainer.common.parameters.layout import ParameterEntry


def matrix_batch_key(entry: ParameterEntry) -> Hashable:
    """Return what the parameters of a `MatrixBatch` must have in common. All ranks of a mesh get the same groups."""
    parameter = entry.parameter
    sharding = None
    if hasattr(parameter, "placements"):
        sharding = (parameter.device_mesh, parameter.placements)
    return entry.stack, entry.matrices, parameter.shape, parameter.stride(), parameter.is_complex(), sharding


def matrix_shape(entry: ParameterEntry) -> tuple[int, int]:
    """Return the rows and columns of each of a parameter's matrices. A complex number takes two columns."""
    parameter = entry.parameter
    if entry.matrices > 1:  # the first dimension counts the matrices
        rows = parameter.shape[1]
    else:
        rows = parameter.shape[0]
    numbers = parameter.numel()
    if parameter.is_complex():
        numbers *= 2
    return rows, numbers // (entry.matrices * rows)


class MatrixBatch:
    """The matrices of parameters with the same `matrix_batch_key`. All ranks that hold their shards must create it.

    Attributes
    ----------
    matrices : Tensor
        The unsharded matrices of all parameters and nodes, shape (count, rows, columns). Change them in place, and then
        call `write_back`.
    """

    def __init__(self, stack: Tensor, entries: Sequence[ParameterEntry]) -> None:
        first = entries[0]
        self._stack = stack
        self._ranges = [entry.columns for entry in entries]
        self._template = first.parameter
        self._is_sharded = hasattr(self._template, "placements")
        self._flat = stack_column_ranges(stack, self._ranges)
        strides = (self._flat.stride(0), *first.local.stride())
        self._local = self._flat.as_strided((len(self._flat), *first.local.shape), strides)
        if self._is_sharded:
            self._whole = _gather_shards(self._local, self._template)
        else:
            self._whole = self._local
        self.matrices = self._whole.reshape(-1, *matrix_shape(first))

    def write_back(self) -> None:
        """Write `matrices` to the stack."""
        whole = self.matrices.view(self._whole.shape)
        if self._is_sharded:
            self._local.copy_(_take_local_shards(whole, self._template))
        elif whole.data_ptr() != self._local.data_ptr():  # reshaping has copied it, as for channels_last
            self._local.copy_(whole)
        unstack_column_ranges_(self._stack, self._ranges, self._flat)


# In these two functions, the batch becomes the last dimension, so that the parameter's placements apply unchanged.


def _gather_shards(shards: Tensor, like: Any) -> Tensor:
    """Return a batch of whole tensors from this rank's shards, which are placed like the distributed tensor `like`."""
    from torch.distributed.tensor import DTensor  # imported here because the import takes a second

    outline = torch.empty((*like.shape, len(shards)), device="meta")
    local = shards.movedim(0, -1).contiguous()
    batch = DTensor.from_local(local, like.device_mesh, like.placements, shape=outline.shape, stride=outline.stride())
    return batch.full_tensor().movedim(-1, 0).contiguous()


def _take_local_shards(whole: Tensor, like: Any) -> Tensor:
    """Invert `_gather_shards`, without communicating."""
    from torch.distributed.tensor import DTensor

    batch = DTensor.from_local(whole.movedim(0, -1).contiguous(), like.device_mesh)
    return batch.redistribute(like.device_mesh, like.placements).to_local().movedim(-1, 0)
