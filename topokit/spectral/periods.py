"""Products of rounds, as dense matrices or as operators, and their eigenvalues and norms."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import add
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import ArpackError, LinearOperator, eigsh

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import as_csr
from topokit.matrix import FloatArray, MixingMatrix
from topokit.spectral.groups import group_shape, group_symbol
from topokit.spectral.lanczos import Apply
from topokit.spectral.one_matrix import is_normal, is_symmetric

PRODUCT_LIMIT = 2000  # default limit on the nodes for which a period's product is formed as a dense matrix
MAX_RESTARTS = 1000  # maximum number of restarts of ARPACK
ROUNDING = 1e-13  # a smaller norm is a rounding error, whose root would be meaningless

Rounds = Sequence[MixingMatrix]


def period_product(rounds: Rounds, *, limit: int = PRODUCT_LIMIT) -> FloatArray:
    """Multiply the rounds of a period, round 0 acting first: W^(tau-1) ... W^(0), dense.

    Parameters
    ----------
    limit : int
        Maximum number of nodes. The result has n^2 entries.

    Examples
    --------
    >>> from topokit.topologies import one_peer_exponential
    >>> period_product(one_peer_exponential(3))
    array([[0.5 , 0.25, 0.25],
           [0.25, 0.5 , 0.25],
           [0.25, 0.25, 0.5 ]])
    """
    nodes = require_rounds(rounds)
    if nodes > limit:
        raise InputError(
            f"multiplying the rounds of the period gives a dense {nodes} x {nodes} matrix, which may need much "
            f"memory; pass limit={nodes} to compute it anyway"
        )
    return mixed(rounds[1:], rounds[0].to_dense())


def mixed(rounds: Rounds, state: FloatArray) -> FloatArray:
    """Multiply `state` from the left by the mixing matrix of each round in turn, and return the result."""
    for W in rounds:
        state = W @ state
    return state


def eigenvalues(rounds: Rounds) -> np.ndarray[Any, Any] | None:
    """Return the eigenvalues of a period's product W^(tau-1) ... W^(0), for at most 2,000 nodes.

    Parameters
    ----------
    rounds : sequence of MixingMatrix
        One or more rounds, starting with round 0, whose rows and columns sum to 1.

    Returns
    -------
    ndarray of shape (n,), or None
        The eigenvalue 1 comes first. For a symmetric product, the others are real and in descending order. For any
        other normal product, they are complex and sorted by descending modulus. None if the product is not normal,
        because rounding errors then make the eigenvalues unreliable.

    Examples
    --------
    >>> from topokit import design
    >>> eigenvalues(design("ring", 4).rounds).round(6).tolist()
    [1.0, 0.333333, 0.333333, -0.333333]
    """
    product = period_product(rounds)
    symmetric = is_symmetric(product)
    if (shape := _common_group([W.to_csr() for W in rounds])) is not None:
        # A Fourier transform gives all eigenvalues quickly, and exactly up to rounding.
        values: np.ndarray[Any, Any] = np.fft.fftn(product[0].reshape(shape)).ravel()
    elif symmetric:
        values = np.linalg.eigvalsh(product)
    elif is_normal(product):
        values = np.linalg.eigvals(product)
    else:
        return None
    mean = np.abs(values - 1).argmin()
    others = np.delete(values.real if symmetric else values, mean)
    return np.concatenate(([1.0], others[np.argsort(-(others if symmetric else np.abs(others)), kind="stable")]))


def contraction_over(product: FloatArray, periods: int) -> float:
    """Return the worst-case contraction per period over several periods, ||(P - J)^k||_2^(1/k).

    It lies between the SLEM and ||P - J||_2. Unlike eigenvalues, it is accurate for matrices that are not normal.

    Examples
    --------
    >>> from topokit import design
    >>> product = period_product(design("de-bruijn", 8).rounds)
    >>> round(contraction_over(product, 1), 6), contraction_over(product, 3)
    (1.0, 0.0)
    """
    norm = float(np.linalg.norm(np.linalg.matrix_power(product - 1 / len(product), periods), 2))
    return 0.0 if norm < ROUNDING else float(norm ** (1 / periods))


def squared_symbols(rounds: Rounds) -> FloatArray | None:
    """Return the squared eigenvalue moduli of each round by Fourier mode, shape (rounds, *group shape).

    Return None unless all rounds are translation-invariant under the same group. The entry of the constant mode is set
    to 0.
    """
    matrices = [W.to_csr() for W in rounds]
    if (shape := _common_group(matrices)) is None:
        return None
    squares = np.array([np.abs(group_symbol(W, shape)) ** 2 for W in matrices])
    squares.reshape(len(rounds), -1)[:, 0] = 0
    return squares


def _common_group(matrices: Sequence[sparse.csr_array]) -> tuple[int, ...] | None:
    cycle = (matrices[0].shape[0],)
    # Checked round by round, because the sum of a long period's matrices is dense.
    if len(matrices) > 1 and all(group_shape(W) == cycle for W in matrices):
        return cycle
    # If two entries of a random combination are equal, they are equal in every round, except with a probability of
    # about 2^-50.
    coefficients = np.random.default_rng(0).uniform(1, 2, len(matrices))
    return group_shape(as_csr(reduce(add, (c * W for c, W in zip(coefficients, matrices, strict=True)))))


def require_rounds(rounds: Rounds) -> int:
    """Check that there is at least one round and that all rounds have the same size. Return the number of nodes."""
    if not rounds:
        raise InputError("a period needs at least one round")
    nodes = rounds[0].nodes
    for t, matrix in enumerate(rounds):
        if matrix.nodes != nodes:
            raise InputError(
                f"round {t} has {matrix.nodes} nodes, round 0 has {nodes}; all rounds need the same number of nodes"
            )
    return nodes


def centred(rounds: Rounds, copies: int = 1) -> tuple[Apply, Apply]:
    """Return functions that apply W^(tau-1) ... W^(0) - J and its transpose, without forming the product.

    With two copies, the operator is the first block row of the product minus [J, 0].
    """
    nodes = rounds[0].nodes // copies
    backward = [W.to_csr().T for W in reversed(rounds)]

    def apply(x: FloatArray) -> FloatArray:
        return np.asarray(mixed(rounds, x)[:nodes] - x[:nodes].mean(axis=0))

    def transposed(x: FloatArray) -> FloatArray:
        y = np.concatenate([x, *[np.zeros_like(x)] * (copies - 1)])
        for W in backward:
            y = W @ y
        y[:nodes] -= x.mean(axis=0)
        return y

    return apply, transposed


def iterative_norm(apply: Apply, transposed: Apply, nodes: int) -> tuple[float, float]:
    """Return the largest singular value of a matrix-free operator, and the relative residual of the eigenpair.

    The value is a Rayleigh quotient, so it is a lower bound on the norm. No upper bound is proved; for a single matrix,
    see `topokit.spectral.spectrum`.

    Parameters
    ----------
    nodes : int
        Length of the vectors that `apply` accepts.

    Examples
    --------
    >>> A = np.diag(np.arange(50.0))
    >>> round(iterative_norm(lambda x: A @ x, lambda x: A.T @ x, 50)[0], 9)
    49.0
    """
    start = np.random.default_rng(0).standard_normal(nodes)
    size = float(np.linalg.norm(apply(start)) / np.linalg.norm(start))
    if size < ROUNDING:
        # Lanczos has nothing to start from: the operator is zero up to rounding.
        return size, 0.0

    def square(x: FloatArray) -> FloatArray:
        return transposed(apply(np.ravel(x)))

    operator = LinearOperator((nodes, nodes), matvec=square, dtype=np.float64)
    try:
        values, vectors = eigsh(operator, k=1, which="LA", v0=start, ncv=40, tol=1e-12, maxiter=MAX_RESTARTS)
    except ArpackError as error:
        raise ConvergenceError(f"the eigensolver did not converge on {nodes} nodes: {error}") from error
    value = float(values[0])
    residual = float(np.linalg.norm(square(vectors[:, 0]) - value * vectors[:, 0])) / max(value, 1e-300)
    if residual > 1e-8:  # the eigenpair's residual, relative to the eigenvalue
        raise ConvergenceError(f"the eigensolver stopped at a relative residual of {residual:.1e} on {nodes} nodes")
    return float(np.sqrt(max(value, 0.0))), residual
