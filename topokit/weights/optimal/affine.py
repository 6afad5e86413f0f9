"""Matrices that are affine in weights, for `central_path`: Laplacians of edges, and the norm of any affine matrix."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from scipy import sparse

from topokit.matrix import EPS, FloatArray, IntArray
from topokit.weights.optimal.central_path import LinearConstraints, Matrices, PrimalDualPoint
from topokit.weights.optimal.problem import WeightProblem

MAX_BLOCK_ENTRIES = 4_000_000  # entries of the Newton system that are computed at a time, to limit memory


class LaplacianProgram:
    """The matrix inequalities that bound the eigenvalues of a weighted Laplacian L, as a `SemidefiniteProgram`.

    The first matrix, L + s (I - J) + J, is positive semidefinite if mu_2(L) >= -s. With ``both_ends=True`` there is a
    second, 2 I - L + s (I - J) - J, which is positive semidefinite if 2 - mu_n(L) >= -s.

    The Laplacian of edge e is a_e a_e^T, so the entries of the Newton system are sums of (a_e^T X a_f) (a_e^T Y a_f).
    """

    basis: FloatArray | None = None

    def __init__(
        self,
        graph: WeightProblem,
        limits: LinearConstraints,
        groups: IntArray | None = None,
        *,
        both_ends: bool = False,
    ) -> None:
        n, m = graph.nodes, len(graph.edges)
        if groups is None:
            groups = np.arange(m)
        order = np.argsort(groups, kind="stable")
        self.graph = replace(graph, edges=graph.edges[order])
        self.groups = groups[order]
        self.limits = limits
        self._group_sums = group_sum_matrix(self.groups)
        J = np.full((n, n), 1 / n)
        self.constant_terms = [J]
        self._signs = [1]  # the sign of L in each matrix
        if both_ends:
            self.constant_terms.append(2 * np.eye(n) - J)
            self._signs.append(-1)

    def linear_terms(self, s: float, x: FloatArray) -> Matrices:
        """Return the part of each constraint matrix that is linear in the objective `s` and the weights `x`."""
        L = self.graph.laplacian(x[self.groups])
        objective_term = s * (np.eye(self.graph.nodes) - 1 / self.graph.nodes)
        return [objective_term + sign * L for sign in self._signs]

    def apply_adjoint(self, matrices: Matrices) -> FloatArray:
        """Apply the adjoint of `linear_terms` to one matrix M per constraint.

        The first entry of the result is the sum of <I - J, M>. Each other entry is the signed sum of <L_k, M>, where
        L_k is the Laplacian of edge group k.
        """
        u, v = self.graph.edges.T
        total = np.zeros(1 + self.limits.low.size)
        for sign, M in zip(self._signs, matrices, strict=True):
            diagonal = np.diag(M)
            total[0] += diagonal.sum() - M.mean() * len(M)
            total[1:] += sign * (self._group_sums @ (diagonal[u] + diagonal[v] - M[u, v] - M[v, u]))
        return total

    def newton_matrix(self, inverses: Matrices, duals: Matrices) -> FloatArray:
        """Return the matrix of the Newton system (the Schur complement); see `SemidefiniteProgram.newton_matrix`."""
        u, v = self.graph.edges.T
        K, m = self._group_sums.shape
        system = np.zeros((1 + K, 1 + K))
        system[0] = system[:, 0] = self.apply_adjoint([X @ Y for X, Y in zip(inverses, duals, strict=True)])
        block_size = max(1, MAX_BLOCK_ENTRIES // m)
        for X, Y in zip(inverses, duals, strict=True):
            for first in range(0, m, block_size):
                part = slice(first, first + block_size)
                entries = _edge_bilinear_forms(X, u, v, part)
                entries *= _edge_bilinear_forms(Y, u, v, part)
                if m == K:  # every edge is its own group
                    system[1:, 1 + first : 1 + first + block_size] += entries
                else:
                    system[1:, 1:] += np.asarray(self._group_sums[:, part] @ (self._group_sums @ entries).T)
        return system


def _edge_bilinear_forms(matrix: FloatArray, u: IntArray, v: IntArray, part: slice) -> FloatArray:
    """Return a_e^T M a_f for all edges e and the edges f in `part`, shape (m, edges in `part`)."""
    columns = np.ascontiguousarray((matrix[u[part]] - matrix[v[part]]).T)
    return np.asarray(columns[u] - columns[v], dtype=np.float64)


@dataclass
class SpectralNormProgram:
    """The constraint ||M(x)||_2 <= s for a matrix M that is affine in the weights x, as a `SemidefiniteProgram`.

    M(x) = constant + sum over i of x[group[i]] left_i right_i^T. The constraint holds if and only if the block matrix
    [[s I, M], [M^T, s I]] is positive semidefinite.
    """

    constant: FloatArray
    left: FloatArray
    right: FloatArray
    group: IntArray
    limits: LinearConstraints
    basis: FloatArray | None = None

    def linear_part(self, x: FloatArray) -> FloatArray:
        """Return M(x) - M(0)."""
        return np.asarray((self.left * x[self.group, None]).T @ self.right, dtype=np.float64)

    def norm(self, x: FloatArray) -> float:
        """Return ||M(x)||_2."""
        return float(np.linalg.norm(self.constant + self.linear_part(x), 2))

    def gradient_of_inner_product(self, G: FloatArray) -> FloatArray:
        """Return the inner product <G, D_k> for each weight k, where D_k is the derivative of M with respect to x_k."""
        return np.asarray(np.bincount(self.group, np.einsum("ri,ri->r", self.left @ G, self.right)), dtype=np.float64)

    def dual_lower_bound(self, point: PrimalDualPoint) -> float:
        """Return the lower bound on the norm that a dual point proves, minus an allowance for rounding errors.

        Let G be a matrix whose singular values sum to at most 1, and p >= 0 the multipliers of the constraints A x <=
        b. The bound is <G, M(0)> - b^T p + sum_k min x_k (<G, D_k> + (A^T p)_k), with each minimum over the range of
        x_k.
        """
        n = len(self.constant)
        Y = point.duals[0]
        limits = self.limits
        # The singular values of an off-diagonal block of Y >= 0 sum to at most half the trace.
        G = -2 * Y[:n, n:] / np.trace(Y)
        prices = limits.sum_multipliers(point.multipliers) / np.trace(Y)
        reduced_costs = self.gradient_of_inner_product(G) + limits.sums.T @ prices
        minima = np.where(reduced_costs > 0, limits.low, limits.high) * reduced_costs
        constant_term = float(np.vdot(G, self.constant))
        price_term = float(limits.max_sums @ prices)
        rounding = 8 * n * EPS * (abs(constant_term) + price_term + np.abs(minima).sum())
        return constant_term - price_term + float(minima.sum() - rounding)

    @property
    def constant_terms(self) -> Matrices:
        """The constant term of the block matrix: its value at s = 0 and x = 0."""
        return [_symmetric_block_matrix(self.constant, 0.0)]

    def linear_terms(self, s: float, x: FloatArray) -> Matrices:
        """Return the part of the block matrix that is linear in the objective `s` and the weights `x`."""
        return [_symmetric_block_matrix(self.linear_part(x), s)]

    def apply_adjoint(self, matrices: Matrices) -> FloatArray:
        """Apply the adjoint of `linear_terms`: the inner product of ``matrices[0]`` with each coefficient matrix."""
        T = matrices[0]
        n = len(self.constant)
        return np.append(np.trace(T), self.gradient_of_inner_product(T[:n, n:] + T[n:, :n].T))

    def newton_matrix(self, inverses: Matrices, duals: Matrices) -> FloatArray:
        """Return the matrix of the Newton system (the Schur complement); see `SemidefiniteProgram.newton_matrix`."""
        n = len(self.constant)
        K = self.limits.low.size
        left, right = self.left, self.right

        def project_blocks(T: FloatArray) -> tuple[FloatArray, FloatArray, FloatArray]:
            return left @ T[:n, :n] @ left.T, left @ T[:n, n:] @ right.T, right @ T[n:, n:] @ right.T

        Xll, Xlr, Xrr = project_blocks(inverses[0])
        Yll, Ylr, Yrr = project_blocks(duals[0])
        H = Xlr.T * Ylr + Xrr * Yll + Xll * Yrr + Xlr * Ylr.T
        if self.group.size > K:
            sums = group_sum_matrix(self.group)
            H = sums @ (sums @ H).T
        system = np.empty((K + 1, K + 1))
        system[0] = system[:, 0] = self.apply_adjoint([inverses[0] @ duals[0]])
        system[1:, 1:] = (H + H.T) / 2
        return system


def group_sum_matrix(group: IntArray) -> sparse.csc_array:
    """Return the sparse 0/1 matrix that sums a vector of length m by group, shape (K, m).

    ``group[i]`` is the group of entry i, from 0 to K - 1.
    """
    m = group.size
    K = int(group.max(initial=-1)) + 1
    return sparse.csc_array((np.ones(m), group, np.arange(m + 1)), shape=(K, m))


def _symmetric_block_matrix(M: FloatArray, s: float) -> FloatArray:
    diagonal = s * np.eye(len(M))
    return np.block([[diagonal, M], [M.T, diagonal]])
