"""The Perron vector of column-stochastic mixing, which determines the limits of the push-sum weights."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import splu

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.message_lists import require_connected
from topokit.kinds.faults import find_mixing_violation, find_negative_weight
from topokit.matrix import EPS, FloatArray, MatrixLike, MixingMatrix

MAX_NODES_FOR_LU = 1000  # up to this many nodes a sparse factorisation is cheap whatever the graph
MAX_POWER_ITERATIONS = 2000  # maximum iterations of the power method, which is tried first on larger graphs
# A vector with a larger estimated relative error is rejected; the error is usually near 1e-11.
MAX_RELATIVE_ERROR = 1e-6
RESIDUAL_TOLERANCE = 1e-9  # tolerance on the relative residual of each entry


def perron_vector(matrix: MatrixLike) -> FloatArray:
    """Compute the stationary distribution pi of a column-stochastic matrix: W pi = pi, all positive, sum 1.

    If some self weight is positive, repeating x <- W x takes x_i to n pi_i times the mean. Push-sum corrects for this
    by dividing by a scalar weight that tends to n pi_i. A small entry of pi therefore means a small divisor.
    """
    W = MixingMatrix.from_matrix(matrix)
    fault = find_negative_weight(W) or find_mixing_violation(W, "column-stochastic")
    if fault:
        raise InputError(f"a Perron vector needs a nonnegative column-stochastic matrix: {fault}")
    forward = W.to_csr()
    require_connected(forward.T)
    pi = None
    if W.nodes > MAX_NODES_FOR_LU:
        pi = _perron_by_power_method(forward)
    if pi is None:
        pi = _perron_by_lu(forward)
    if not (np.abs(forward @ pi - pi) < RESIDUAL_TOLERANCE * pi).all():
        raise ConvergenceError(
            f"the Perron vector is not known: the entry of node {int(pi.argmin())} is too small for double precision"
        )
    return pi


def _perron_by_power_method(W: sparse.csr_array) -> FloatArray | None:
    """Iterate the lazy chain (I + W) / 2, which converges for periodic matrices too; None if that is slow."""
    x = np.full(W.shape[0], 1 / W.shape[0])
    previous_change = np.inf
    for _ in range(MAX_POWER_ITERATIONS):
        next_x = np.asarray((x + W @ x) / 2)
        change = float(np.abs(next_x - x).sum())
        # If the changes shrink by a factor r per step, the remaining changes sum to 1/(1 - r) times the current change.
        if change <= 1e-12 * (1 - change / previous_change):
            return np.asarray(next_x / next_x.sum(), dtype=np.float64)
        x = next_x
        previous_change = change
    return None


def _perron_by_lu(W: sparse.csr_array) -> FloatArray:
    """Solve for pi by an LU factorisation. Raise `ConvergenceError` if rounding errors could dominate the result."""
    n = W.shape[0]
    if n == 1:
        return np.ones(1)
    A = sparse.csc_array(sparse.eye_array(n) - W)
    try:
        # Without row and column 0, the columns of A are diagonally dominant, so diagonal pivots are safe.
        lu: Any = splu(A[1:, 1:], permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True})
    except (MemoryError, RuntimeError) as failure:
        raise ConvergenceError(f"the Perron vector is not known: the factorisation failed ({failure})") from failure
    b = -A[1:, [0]].toarray()[:, 0]
    y = lu.solve(b)
    y += lu.solve(b - A[1:, 1:] @ y)
    # The inverse is nonnegative. Its largest column sum bounds how much rounding errors in 1 - W[i, i] affect y.
    error = float(lu.solve(np.ones(n - 1), trans="T").max() * EPS)
    if not error <= MAX_RELATIVE_ERROR:
        raise ConvergenceError(
            f"the Perron vector is not known: its relative error may be {error:.1e} in double precision"
        )
    pi = np.append(1.0, y)
    return np.asarray(pi / pi.sum(), dtype=np.float64)
