"""Multiply a sparse mixing matrix with a PyTorch tensor. This module uses the torch that the caller has imported.

A dense product would be rounded by autocast and TF32, and would spread one node's NaN to all nodes. PyTorch's sparse
tensors are slower or warn that they are in beta. But a weighted `embedding_bag` is the same product.
"""

from __future__ import annotations

import sys
from functools import cache, cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from topokit.matrix.arrays import one_row_per_node

# On the CPU, `embedding_bag` generates code whose size grows with the columns, so wider tensors are mixed in blocks.
MAX_COLUMNS_AT_ONCE = 2**20
COLUMNS_PER_BLOCK = 2**14


class Entries:
    """The entries of a matrix, sorted by target. PyTorch shares the memory of these copies, so they are writable."""

    def __init__(self, nodes: int, target: NDArray[np.int64], source: NDArray[np.int64], weight: NDArray[Any]) -> None:
        self.nodes = nodes
        self.target = target.copy()
        self.source = source.copy()
        self.weight = weight.copy()
        self._bags: dict[tuple[Any, Any], tuple[Any, Any, Any]] = {}

    def bags(self, device: Any, dtype: Any) -> tuple[Any, Any, Any]:
        """Return the sources, the first entry of each target and the weights, as tensors."""
        if (device, dtype) not in self._bags:
            torch = sys.modules["torch"]
            row_starts = np.searchsorted(self.target, np.arange(self.nodes))
            self._bags[device, dtype] = (
                torch.from_numpy(self.source).to(device),
                torch.from_numpy(row_starts).to(device),
                torch.from_numpy(self.weight).to(device, dtype),
            )
        return self._bags[device, dtype]

    @cached_property
    def transposed(self) -> Entries:
        """The entries of the transpose, which mixes the gradients."""
        order = np.argsort(self.source, kind="stable")
        return Entries(self.nodes, self.source[order], self.target[order], self.weight[order])


def mix_tensor(entries: Entries, values: Any) -> Any:
    """Return the tensor whose entry i is the sum of ``W[i, j] * values[j]``. Floating types are kept."""
    torch = sys.modules["torch"]
    if values.layout != torch.strided:
        values = values.to_dense()
    result_type = values.dtype if values.is_floating_point() else torch.result_type(values, 1.0)
    sum_type = torch.promote_types(result_type, torch.float32)  # with 16 bits, the weights would not sum to 1
    rows = one_row_per_node(values, entries.nodes).to(dtype=sum_type)
    if _fits_embedding_bag(rows):
        mixed = _differentiable_product().apply(rows, entries)
    else:
        mixed = _add_weighted_rows(entries, rows)
    if values.ndim != 2:
        mixed = mixed.reshape(values.shape)
    return mixed.to(dtype=result_type)


def _fits_embedding_bag(rows: Any) -> bool:
    """Return whether these are ordinary real values on a CPU or a CUDA device, outside compilers and `torch.func`."""
    torch = sys.modules["torch"]
    if torch.compiler.is_compiling() or torch.jit.is_tracing() or torch._C._are_functorch_transforms_active():
        return False
    is_ordinary = type(rows) in (torch.Tensor, torch.nn.Parameter)
    return is_ordinary and (rows.is_cpu or rows.is_cuda) and rows.is_floating_point() and rows.numel() > 0


@cache
def _differentiable_product() -> Any:
    """Return `_sum_bags` with all derivatives. `embedding_bag` itself has only the first gradient."""
    base: Any = sys.modules["torch"].autograd.Function

    class Product(base):  # type: ignore[misc]
        @staticmethod
        def forward(context: Any, rows: Any, entries: Entries) -> Any:
            context.entries = entries
            return _sum_bags(entries, rows)

        @staticmethod
        def backward(context: Any, gradient: Any) -> tuple[Any, None]:
            return mix_tensor(context.entries.transposed, gradient), None

        @staticmethod
        def jvp(context: Any, tangent: Any, _: None) -> Any:
            return mix_tensor(context.entries, tangent)

    return Product


def _sum_bags(entries: Entries, rows: Any) -> Any:
    """Return the product, in which the entries of each target are one bag."""
    torch = sys.modules["torch"]
    sources, row_starts, weights = entries.bags(rows.device, rows.dtype)

    def multiply(block: Any) -> Any:
        table = block.contiguous()
        return torch.nn.functional.embedding_bag(sources, table, row_starts, mode="sum", per_sample_weights=weights)

    if rows.is_cuda or rows.shape[1] <= MAX_COLUMNS_AT_ONCE:
        return multiply(rows)
    mixed = rows.new_empty(rows.shape)
    for first in range(0, rows.shape[1], COLUMNS_PER_BLOCK):
        columns = slice(first, first + COLUMNS_PER_BLOCK)
        mixed[:, columns] = multiply(rows[:, columns])
    return mixed


def _add_weighted_rows(entries: Entries, rows: Any) -> Any:
    """Return the product from operations that every device, type and compiler supports."""
    torch = sys.modules["torch"]
    targets = torch.from_numpy(entries.target).to(rows.device)
    sources = torch.from_numpy(entries.source).to(rows.device)
    weights = torch.from_numpy(entries.weight).to(rows.dtype).to(rows.device)  # some devices lack float64
    mixed = torch.zeros_like(rows)
    for first in range(0, len(weights), entries.nodes):  # a batch of entries needs no more memory than the values
        batch = slice(first, first + entries.nodes)
        mixed.index_add_(0, targets[batch], weights[batch, None] * rows.index_select(0, sources[batch]))
    return mixed
