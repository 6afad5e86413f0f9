"""The SLEM of a slowly mixing matrix that is not normal, from its eigenvalues near 1.

If the weights are nonnegative and all self weights are at least d, then Gershgorin's discs lie in the disc of radius
1 - d around d. In that disc, a number at the distance r from 1 has a squared modulus of at most 1 - r² d / (1 - d).
So the eigenvalues nearest to 1 include the largest, once they reach far enough. Shift-invert finds them in about a
hundred solves, where powers of W need tens of thousands of products.
"""

from __future__ import annotations

from math import ceil, sqrt
from typing import NamedTuple

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components
from scipy.sparse.linalg import ArpackError, LinearOperator, eigs

from topokit.graphs.adjacency import as_csr
from topokit.matrix import EPS, FloatArray
from topokit.spectral.lanczos import MatVec
from topokit.spectral.laplacians import has_small_separators, try_sparse_lu

MIN_EIGENVALUES = 9  # the eigenvalue 1, and four conjugate pairs
MAX_EIGENVALUES = 40  # more take longer than powers of W
COUNT_MARGIN = 1.3  # on the predicted number of eigenvalues
MAX_RESTARTS = 10  # of ARPACK; it needs more only for clusters of eigenvalues, which powers of W separate better


class _Nearest(NamedTuple):
    radius: float  # the largest modulus that was found, apart from the eigenvalue 1
    distance: float  # all other eigenvalues are at least this far from 1


def radii_near_one(W: sparse.csr_array, noise: sparse.csr_array) -> tuple[float, float] | None:
    """Return the SLEM of W, whose rows or columns sum to 1, and that of its transpose plus `noise`.

    Return None if the method does not apply, or cannot rule out a larger eigenvalue.

    Examples
    --------
    >>> ring = sparse.csr_array(np.eye(100) + np.roll(np.eye(100), 1, axis=0)) / 2
    >>> slem, _ = radii_near_one(ring, noise=0 * ring)
    >>> bool(np.isclose(slem, np.cos(np.pi / 100), rtol=1e-13))
    True
    """
    nodes = W.shape[0]
    self_weight = float(W.diagonal().min())
    if self_weight <= 0 or (W.data < 0).any() or connected_components(W, connection="strong")[0] > 1:
        return None
    if not has_small_separators(as_csr(W + W.T)):
        return None
    # Right of 1, the shifted matrix is diagonally dominant, so diagonal pivots are safe although it is not symmetric.
    shift = 1 + 1 / nodes
    factors = try_sparse_lu(as_csr(shift * sparse.eye_array(nodes) - W))
    if factors is None:
        return None

    def solve_with_noise(b: FloatArray) -> FloatArray:
        x = factors.solve(b, trans="T")
        return np.asarray(factors.solve(b + noise @ x, trans="T"))  # exact to first order in the noise

    count = MIN_EIGENVALUES
    try:
        while count <= MAX_EIGENVALUES:
            nearest = _nearest_eigenvalues(factors.solve, nodes, shift, count)
            needed_distance = sqrt(max(1 - nearest.radius**2, 0.0) * (1 - self_weight) / self_weight)
            if nearest.distance >= needed_distance:
                return nearest.radius, _nearest_eigenvalues(solve_with_noise, nodes, shift, count).radius
            # Along a ring, the eigenvalues lie at about equal distances.
            count = ceil(COUNT_MARGIN * count * needed_distance / max(nearest.distance, EPS))
    except ArpackError:
        return None
    return None


def _nearest_eigenvalues(solve: MatVec, nodes: int, shift: float, count: int) -> _Nearest:
    """Summarise the `count` eigenvalues of W that are nearest to `shift`. `solve` inverts ``shift * I - W``."""
    inverse = LinearOperator((nodes, nodes), matvec=solve, dtype=np.float64)
    start = np.random.default_rng(0).standard_normal(nodes)
    inverse_values = eigs(inverse, k=count, v0=start, maxiter=MAX_RESTARTS, return_eigenvectors=False)
    values = shift - 1 / inverse_values
    without_one = np.delete(values, np.abs(values - 1).argmin())
    distance = np.abs(values - shift).max() - (shift - 1)
    return _Nearest(float(np.abs(without_one).max()), float(distance))
