"""Floating-point products of rounds: whether they equal J up to rounding, and their worst-case contraction.

An error that decays gradually is distinguished from an error that one round removes. The worst-case contraction is the
norm of the product minus J; two copies are supported.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from math import inf, prod

import numpy as np

from topokit.errors import ConvergenceError
from topokit.matrix import FloatArray
from topokit.spectral import DENSE_LIMIT, beta, centred, iterative_norm, require_rounds
from topokit.spectral.periods import Rounds, mixed, squared_symbols

TOLERANCE = 1e-9  # far above rounding errors, far below any wrong weight
# An error that was below DROP * TOLERANCE one round earlier has decayed gradually, and does not count as exact.
DROP = 1000
PROBES = 16  # number of random row combinations that select the columns of a product to check
SUSPECT = 0.1  # a column is checked if its error in a combination exceeds this fraction of the tolerance
MAX_SVD = 200  # up to this many rows, a singular value decomposition is cheap
MAX_WORK = 5e9  # default limit on the multiplications for computing a norm iteratively


def rounds_to_zero(errors: Iterable[float]) -> int | None:
    """Return the number of rounds after which the error drops abruptly to zero, up to rounding.

    `errors` holds the error after each round. Return None if the error decays gradually or never reaches the tolerance.
    """
    before = inf
    for count, error in enumerate(errors, start=1):
        if error <= TOLERANCE:
            return count if before >= DROP * TOLERANCE else None
        before = error
    return None


def wrong_float_column(rounds: Rounds, tolerance: float, *, copies: int = 1) -> tuple[int, FloatArray] | None:
    """Return the index and values of the first column in which the rounds' product differs from exact averaging.

    Exact averaging is J, or [J, 0] with two copies. Return None if all differences are within `tolerance`.
    """
    rows = rounds[0].nodes
    nodes = rows // copies
    # Random combinations of the rows show which columns to look at.
    _, transposed = centred(rounds, copies)
    state = transposed(np.random.default_rng(0).standard_normal((nodes, PROBES)))
    suspects = np.flatnonzero(np.abs(state).max(axis=1) > SUSPECT * tolerance)[:64]  # check at most 64 columns
    unit = np.zeros((rows, suspects.size))
    unit[suspects, np.arange(suspects.size)] = 1
    columns = mixed(rounds, unit)[:nodes]
    wrong = (np.abs(columns - np.where(suspects < nodes, 1 / nodes, 0.0)) > tolerance).any(axis=0)
    if not wrong.any():
        return None
    k = int(wrong.argmax())
    return int(suspects[k]), columns[:, k]


def run_contraction(rounds: Rounds, *, copies: int = 1, max_work: float | None = None) -> float | None:
    """Compute ||W^(T-1) ... W^(0) - J||_2, for any row and column sums; None if the work exceeds `max_work`.

    With two copies it is the norm of the first block row of the product minus [J, 0].
    """
    rows = require_rounds(rounds)
    squares = squared_symbols(rounds) if copies == 1 else None
    if squares is not None:
        of_mean = abs(prod(float(W.weight.sum()) / rows for W in rounds) - 1)
        return max(of_mean, float(np.sqrt(squares.prod(axis=0).max())))
    apply, transposed = centred(rounds, copies)
    if rows <= DENSE_LIMIT:
        return product_norm(apply(np.eye(rows)))
    left = MAX_WORK if max_work is None else max_work

    def counted(x: FloatArray) -> FloatArray:
        nonlocal left
        left -= 2 * sum(W.nonzeros for W in rounds)  # times 2, because the solver applies the transpose next
        if left < 0:
            raise ConvergenceError("computing the norm of the product of the mixing matrices takes too long")
        return apply(x)

    try:
        return beta(rounds[0]) if len(rounds) == copies == 1 else iterative_norm(counted, transposed, rows)[0]
    except ConvergenceError:
        return None


def product_norm(matrix: FloatArray) -> float:
    """Compute the spectral norm of a dense product. Large matrices use an iterative method if it converges."""
    if matrix.shape[1] > MAX_SVD:
        with suppress(ConvergenceError):
            return iterative_norm(lambda x: matrix @ x, lambda x: matrix.T @ x, matrix.shape[1])[0]
    return float(np.linalg.norm(matrix, 2))
