"""Proofs of bounds on eigenvalues, by counting negative pivots.

An eigensolver finds some eigenvalue and cannot tell whether it missed one. The pivots of A - s I can: by Sylvester's
law of inertia, their signs count the eigenvalues below s.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import splu

from topokit.graphs.adjacency import largest_row_sum
from topokit.matrix import EPS


def try_sparse_lu(matrix: sparse.csr_array) -> Any:
    """Return the sparse LU factorisation of a symmetric matrix with diagonal pivoting, or None if it fails."""
    options = {"SymmetricMode": True, "Equil": False}
    try:
        return splu(sparse.csc_array(matrix), permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options=options)
    except (RuntimeError, MemoryError):  # the matrix is singular, or its factors do not fit into memory
        return None


def prove_eigenvalue_floor(matrix: sparse.csr_array, point: float, exceptions: int = 0) -> float | None:
    """Try to prove that a symmetric matrix has at most `exceptions` eigenvalues below `point`.

    Return the proved threshold, which is `point` minus an allowance for rounding errors, or None if the proof fails.

    The computed factors satisfy A - s I = L U + E with |E| <= g |L| |U|, where g is about the unit roundoff times the
    number of entries in a row of L [1]_. With D the diagonal of U and F = U - D L^T, the matrix L D L^T has the inertia
    of D. It differs from A - s I by at most the largest row sum of g |L| |U| + |L| |F|, and so do the eigenvalues.

    .. [1] N. J. Higham, "Accuracy and Stability of Numerical Algorithms", 2nd edition, theorem 9.3, 2002.

    Examples
    --------
    >>> matrix = sparse.csr_array(np.diag([1.0, 2.0, 3.0]))
    >>> round(prove_eigenvalue_floor(matrix, 1.5, exceptions=1), 9), prove_eigenvalue_floor(matrix, 2.5, exceptions=1)
    (1.5, None)
    """
    factors = try_sparse_lu(matrix - point * sparse.eye_array(matrix.shape[0], format="csr"))
    if factors is None or not np.array_equal(factors.perm_r, factors.perm_c):
        return None
    L = sparse.csr_array(factors.L)
    U = sparse.csr_array(factors.U)
    pivots = U.diagonal()
    if not np.isfinite(U.data).all() or (pivots <= 0).sum() > exceptions:
        return None
    max_terms = int(np.diff(L.indptr).max()) + 2  # of the longest inner product
    asymmetry = abs(U - sparse.diags_array(pivots) @ L.T)
    factorisation_errors = abs(L) @ (asymmetry.sum(axis=1) + max_terms * EPS * abs(U).sum(axis=1))
    # The entries were rounded twice: when the matrix was formed, and when the point was subtracted.
    entry_error = 2 * EPS * (largest_row_sum(matrix) + abs(point))
    return point - float(factorisation_errors.max()) - entry_error
