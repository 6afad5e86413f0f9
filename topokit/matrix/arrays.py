"""Multiply a sparse mixing matrix with a user's array or tensor, of any shape and floating type."""

from __future__ import annotations

import sys
from math import prod
from typing import Any, cast

import numpy as np
from scipy import sparse

from topokit.errors import InputError


def mix_first_axis(W: sparse.csr_array, values: Any) -> Any:
    """Return the array whose entry i is the sum of ``W[i, j] * values[j]``. Floating types are kept.

    Examples
    --------
    >>> mixed = mix_first_axis(sparse.csr_array(np.full((2, 2), 0.5)), np.ones((2, 3, 4), dtype=np.float32))
    >>> mixed.shape, mixed.dtype.name
    ((2, 3, 4), 'float32')
    """
    if sparse.issparse(values):
        return W @ cast(sparse.csr_array, values)
    torch = sys.modules.get("torch")  # whoever has a tensor has imported it
    if torch is not None and isinstance(values, torch.Tensor):
        return _mix_tensor(W, values, torch)
    array = np.asarray(values)
    rows = _one_row_per_node(array, W.shape[0])
    # The sums have double precision, so that a narrower type is rounded only once.
    mixed = W @ rows.astype(np.promote_types(rows.dtype, np.float64), copy=False)
    is_integer = array.dtype.kind in "biu"
    return mixed.reshape(array.shape).astype(np.float64 if is_integer else array.dtype, copy=False)


def _mix_tensor(W: sparse.csr_array, values: Any, torch: Any) -> Any:
    """Add up the weighted rows. Many devices lack sparse products, and autocast would round any matrix product."""
    nodes = W.shape[0]
    result_type = torch.result_type(values, 1.0)
    sum_type = torch.promote_types(result_type, torch.float32)  # with 16 bits, the weights would not sum to 1
    rows = _one_row_per_node(values, nodes).to(sum_type)
    entries = W.tocoo()
    targets = torch.tensor(entries.row, dtype=torch.int64, device=values.device)
    sources = torch.tensor(entries.col, dtype=torch.int64, device=values.device)
    weights = torch.tensor(entries.data, dtype=sum_type, device=values.device)
    mixed = torch.zeros_like(rows)
    for first in range(0, W.nnz, nodes):  # a batch of entries needs no more memory than the values
        batch = slice(first, first + nodes)
        mixed.index_add_(0, targets[batch], weights[batch, None] * rows.index_select(0, sources[batch]))
    return mixed.reshape(values.shape).to(result_type)


def _one_row_per_node(values: Any, nodes: int) -> Any:
    shape = tuple(values.shape)
    if shape[:1] != (nodes,):
        raise InputError(f"this round mixes {nodes} rows, so the first axis must have that length; got shape {shape}")
    return values.reshape(nodes, prod(shape[1:]))
