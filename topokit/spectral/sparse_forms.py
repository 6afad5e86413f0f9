"""Sparse matrices in the one form that the spectral methods work on, and facts about them that cost next to nothing."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from topokit.errors import InputError
from topokit.matrix import FloatArray, MatrixLike, MixingMatrix


def as_csr(matrix: MatrixLike) -> sparse.csr_array:
    """Return W with sorted rows, without zeros, as float64 with 32-bit indices, which halve the memory traffic."""
    if isinstance(matrix, MixingMatrix):
        W = matrix.to_csr()
    else:
        entries: Any = matrix if sparse.issparse(matrix) else np.asarray(matrix)
        if entries.dtype.kind not in "buif" or entries.ndim != 2 or not entries.shape[0]:
            raise InputError(
                f"a mixing matrix is a square array of real numbers, got shape {entries.shape} of {entries.dtype}"
            )
        W = sparse.csr_array(entries, dtype=np.float64, copy=True)
        if W.shape[0] != W.shape[1] or not np.isfinite(W.data).all():
            return MixingMatrix.from_matrix(matrix).to_csr()  # which says what is wrong, and where
        W.sum_duplicates()
    W.eliminate_zeros()
    return sparse.csr_array((W.data, W.indices.astype(np.int32), W.indptr.astype(np.int32)), shape=W.shape)


def asymmetry(W: sparse.csr_array) -> tuple[float, float]:
    """Return the largest entry of |W - W^T|, and a bound on the norm of W - W^T."""
    difference = W - sparse.csr_array(W.T)
    return float(np.abs(difference.data).max(initial=0.0)), float(absolute_sums(difference).max(initial=0.0))


def absolute_sums(A: Any) -> FloatArray:
    """Return the row sums of the absolute values."""
    return np.asarray(abs(A) @ np.ones(A.shape[1]), dtype=np.float64)
