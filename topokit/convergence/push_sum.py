"""How fast a period converges if only its columns sum to 1, as in push-sum, or only its rows."""

from __future__ import annotations

from itertools import cycle, islice

import numpy as np
from scipy.sparse.linalg import ArpackError, LinearOperator, eigs

from topokit.convergence.consensus import MAX_APPLIED, SLACK
from topokit.errors import ConvergenceError
from topokit.matrix import FloatArray, MixingMatrix
from topokit.spectral import DENSE_LIMIT, period_product
from topokit.spectral.periods import ROUNDING, Rounds, mixed

MAX_WORK = 3e9  # limit on the multiplications of the search for the worst case, which then takes seconds
BASIS = 40  # number of vectors that the iterative eigensolver keeps
AGREEMENT = 1e-3  # two computations of an eigenvalue must agree to this fraction of the gap


def dense_product(rounds: Rounds) -> FloatArray:
    """Return the product of a period, or raise `ConvergenceError` if it is too large."""
    if rounds[0].nodes > DENSE_LIMIT:
        raise ConvergenceError(f"it is computed for at most {DENSE_LIMIT:,} nodes")
    return period_product(rounds)


def asymptotic_rate(rounds: Rounds) -> float:
    """Return the factor by which a round multiplies the error in the long run: |lambda_2| ** (1 / period).

    Examples
    --------
    >>> round(asymptotic_rate([MixingMatrix.from_matrix([[0.5, 0.25], [0.5, 0.75]])]), 12)
    0.25
    """
    # Rounding can move the eigenvalues of a matrix that is not normal far, and does so differently for its transpose.
    transposed = [MixingMatrix.from_matrix(W.to_csr().T) for W in reversed(rounds)]
    one, other = (_second_modulus(period) ** (1 / len(rounds)) for period in (rounds, transposed))
    if abs(one - other) > max(AGREEMENT * abs(1 - one), 1e-12):
        raise ConvergenceError("rounding errors make the eigenvalues of this matrix unreliable")
    return float(one)


def _second_modulus(rounds: Rounds) -> float:
    """Return |lambda_2| of a period's product. It is exactly 0 for rank 1, since roots magnify rounding errors."""
    nodes = rounds[0].nodes
    if nodes <= DENSE_LIMIT:
        product = period_product(rounds)
        return 0.0 if np.linalg.matrix_rank(product) == 1 else float(np.sort(np.abs(np.linalg.eigvals(product)))[-2])
    operator = LinearOperator((nodes, nodes), matvec=lambda x: mixed(rounds, x), dtype=np.float64)
    restarts = int(MAX_WORK / BASIS / (BASIS * nodes + sum(W.nonzeros for W in rounds))) + 1
    start = np.random.default_rng(0).standard_normal(nodes)
    try:
        # With only two eigenvalues requested, the solver can miss the largest of a cluster.
        values = eigs(operator, k=8, ncv=BASIS, v0=start, tol=1e-10, maxiter=restarts, return_eigenvectors=False)
    except ArpackError as error:
        raise ConvergenceError(f"the eigensolver did not converge on {nodes:,} nodes") from error
    second = float(np.sort(np.abs(values))[-2])
    return 0.0 if second < ROUNDING else second


def rounds_to_agree(rounds: Rounds, factor: float, *, push_sum: bool) -> int | None:
    """Count the rounds until the error is first `factor` times smaller, in the worst case. None if that takes too long.

    With the product P of the rounds so far, the error of push-sum is diag(P 1)^-1 P - J. If only rows sum to 1, nodes
    agree on a weighted mean, and the error is their distance from each other, P - J P.
    """
    nodes, limit = len(dense_product(rounds)), SLACK / factor
    steps = min(MAX_APPLIED, int(MAX_WORK / nodes / (max(W.nonzeros for W in rounds) + 4 * nodes)))
    product, probe = np.eye(nodes), np.random.default_rng(0).standard_normal(nodes)
    for t, W in enumerate(islice(cycle(rounds), steps), 1):
        product = W @ product
        weights = product.sum(axis=1, keepdims=True)
        if not weights.all():
            continue
        error = product / weights - 1 / nodes if push_sum else product - product.mean(axis=0)
        # A step of the power method bounds the norm from below, which saves nearly all decompositions.
        probe = error.T @ (error @ probe)
        probe /= np.linalg.norm(probe) or 1.0
        if np.linalg.norm(error @ probe) <= limit and np.linalg.norm(error, 2) <= limit:
            return t
    return None
