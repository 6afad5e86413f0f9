"""Multiply a sparse mixing matrix with a user's array, of any shape and floating type."""

from __future__ import annotations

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
    array = np.asarray(values)
    rows = one_row_per_node(array, W.shape[0])
    # The sums have double precision, so that a narrower type is rounded only once.
    mixed = W @ rows.astype(np.promote_types(rows.dtype, np.float64), copy=False)
    is_integer = array.dtype.kind in "biu"
    return mixed.reshape(array.shape).astype(np.float64 if is_integer else array.dtype, copy=False)


def one_row_per_node(values: Any, nodes: int) -> Any:
    """Flatten all axes of an array or a tensor but the first, which must have one entry for each node."""
    shape = tuple(values.shape)
    if shape[:1] != (nodes,):
        raise InputError(f"this round mixes {nodes} rows, so the first axis must have that length; got shape {shape}")
    if len(shape) == 2:  # reshaping a tensor can take longer than mixing it
        return values
    return values.reshape(nodes, prod(shape[1:]))
