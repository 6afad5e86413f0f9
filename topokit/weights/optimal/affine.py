"""Matrices that are affine in weights, for `central_path`: Laplacians of edges, and the norm of any affine matrix."""

from __future__ import annotations

import operator
from dataclasses import dataclass, replace
from functools import reduce
from typing import Any

import numpy as np
from scipy import sparse

from topokit.matrix import EPS, FloatArray, IntArray
from topokit.weights.optimal.central_path import Basis, LinearConstraints, Matrices, PrimalDualPoint
from topokit.weights.optimal.problem import WeightProblem

# The Newton system is computed in blocks of rows that stay in the cache.
MAX_BLOCK_ENTRIES = 30_000
MIN_BLOCK_ROWS = 32


class LaplacianProgram:
    """The matrix inequalities that bound the eigenvalues of a weighted Laplacian L, as a `SemidefiniteProgram`.

    The first matrix, L + s (I - J) + J, is positive semidefinite if mu_2(L) >= -s. With ``both_ends=True`` there is a
    second, 2 I - L + s (I - J) - J, which is positive semidefinite if 2 - mu_n(L) >= -s.

    The Laplacian of edge e is a_e a_e^T, so the entries of the Newton system are sums of (a_e^T X a_f) (a_e^T Y a_f).
    """

    basis: Basis | None = None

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
        block_rows = max(MIN_BLOCK_ROWS, MAX_BLOCK_ENTRIES // m)
        self._blocks = [slice(first, first + block_rows) for first in range(0, m, block_rows)]
        self._incidence = _incidence_matrix(n, self.graph.edges)
        self._weighted_transpose = self._incidence.T  # gets new entries for each product; building it takes longer
        J = np.full((n, n), 1 / n)
        self.constant_terms = [J]
        self._signs = [1]  # the sign of L in each matrix
        if both_ends:
            self.constant_terms.append(2 * np.eye(n) - J)
            self._signs.append(-1)

    def linear_terms(self, s: float, x: FloatArray) -> Matrices:
        """Return the part of each constraint matrix that is linear in the objective `s` and the weights `x`."""
        n = self.graph.nodes
        weights = x[self.groups]
        off_diagonal = np.concatenate((weights, weights))
        sums = self.graph.node_sums(weights)
        terms = []
        for sign in self._signs:
            term = np.full(n * n, -s / n)
            np.subtract.at(term, self.graph.edge_places[2:].ravel(), sign * off_diagonal)
            term[:: n + 1] += s + sign * sums
            terms.append(term.reshape(n, n))
        return terms

    def multiply_linear_terms(self, s: float, x: FloatArray, matrices: Matrices) -> Matrices:
        """Return the product of each of the `linear_terms` with its matrix.

        L M is computed as the sum of w_e a_e (a_e^T M). Near the optimum, neighbours often have nearly equal rows in M,
        and subtracting them first gives the method up to three more digits.
        """
        n = self.graph.nodes
        block_size = max(MIN_BLOCK_ROWS, 4 * MAX_BLOCK_ENTRIES // self.groups.size)
        products = []
        for sign, M in zip(self._signs, matrices, strict=True):
            self._weighted_transpose.data = sign * x[self.groups].repeat(2) * self._incidence.data
            product = M - np.full(n, 1 / n) @ M
            product *= s
            for first in range(0, n, block_size):
                columns = slice(first, first + block_size)
                product[:, columns] += self._weighted_transpose @ (self._incidence @ M[:, columns])
            products.append(product)
        return products

    def apply_adjoint(self, matrices: Matrices) -> FloatArray:
        """Apply the adjoint of `linear_terms` to one matrix M per constraint.

        The first entry of the result is the sum of <I - J, M>. Each other entry is the signed sum of <L_k, M>, where
        L_k is the Laplacian of edge group k.
        """
        total = np.zeros(1 + self.limits.low.size)
        for sign, M in zip(self._signs, matrices, strict=True):
            total[0] += M.trace() - M.sum() / len(M)
            total[1:] += sign * np.bincount(self.groups, self.graph.edge_gains(M))
        return total

    def apply_adjoint_to_products(self, symmetric: Matrices, others: Matrices) -> FloatArray:
        """Return `apply_adjoint` of the products X Z, from a_e^T X Z a_e = (X a_e)^T (Z a_e)."""
        at_edges = np.zeros(self.groups.size)
        for sign, X, Z in zip(self._signs, symmetric, others, strict=True):
            transposed = np.ascontiguousarray(Z.T)
            for part in self._blocks:
                at_edges[part] += sign * np.vecdot(self._edge_rows(X, part), self._edge_rows(transposed, part))
        return np.append(_sum_centred_traces(symmetric, others), np.bincount(self.groups, at_edges))

    def newton_matrix(self, inverses: Matrices, duals: Matrices) -> FloatArray:
        """Return the matrix of the Newton system (the Schur complement); see `SemidefiniteProgram.newton_matrix`."""
        K, m = self._group_sums.shape
        system = np.zeros((1 + K, 1 + K))
        of_weights = system[1:, 1:]
        with_objective = np.zeros(m)  # X commutes with J, so a_e^T X (I - J) Y a_e = (X a_e)^T (Y a_e)
        incidence = self._incidence
        for part in self._blocks:
            if m == K and part.start:  # every edge is its own group, so the earlier edges lie below the diagonal
                incidence = _incidence_matrix(self.graph.nodes, self.graph.edges[part.start :])
            terms = []
            for sign, X, Y in zip(self._signs, inverses, duals, strict=True):
                X_rows = self._edge_rows(X, part)
                Y_rows = self._edge_rows(Y, part)
                with_objective[part] += sign * np.vecdot(X_rows, Y_rows)
                term = incidence @ X_rows.T
                term *= incidence @ Y_rows.T
                terms.append(term)
            entries = reduce(operator.iadd, terms)
            if m == K:
                of_weights[part, part.start :] = entries.T
            else:
                groups, first_edges = np.unique(self.groups[part], return_index=True)
                of_weights[groups] += np.add.reduceat((self._group_sums @ entries).T, first_edges)
        system[0, 0] = _sum_centred_traces(inverses, duals)
        system[0, 1:] = np.bincount(self.groups, with_objective)
        return system

    def _edge_rows(self, matrix: FloatArray, part: slice) -> FloatArray:
        """Return the row a_e^T M for each edge e in `part`."""
        rows = matrix.take(self.graph.edges[part, 0], axis=0)
        rows -= matrix.take(self.graph.edges[part, 1], axis=0)
        return rows


def _incidence_matrix(nodes: int, edges: IntArray) -> sparse.csr_array:
    """Return the matrix with the rows a_e^T."""
    m = len(edges)
    return sparse.csr_array((np.tile([1.0, -1.0], m), edges.flatten(), 2 * np.arange(m + 1)), shape=(m, nodes))


def _sum_centred_traces(symmetric: Matrices, others: Matrices) -> float:
    """Return the sum of <I - J, X Z> over the pairs of a symmetric X and any Z."""
    ones = np.ones(len(symmetric[0]))
    pairs = zip(symmetric, others, strict=True)
    return sum(float(np.vdot(X, Z) - (X @ ones) @ (Z @ ones) / ones.size) for X, Z in pairs)


@dataclass
class SpectralNormProgram:
    """The constraint ||M(x)||_2 <= s for a matrix M that is affine in the weights x, as a `SemidefiniteProgram`.

    M(x) = constant + sum over i of x[group[i]] left_i right_i^T. The constraint holds if and only if the block matrix
    [[s I, M], [M^T, s I]] is positive semidefinite. `left` and `right` are both dense, or both sparse.
    """

    constant: FloatArray
    left: Any
    right: Any
    group: IntArray
    limits: LinearConstraints
    basis: Basis | None = None

    def linear_part(self, x: FloatArray) -> FloatArray:
        """Return M(x) - M(0)."""
        product = (self.left * x[self.group, None]).T @ self.right
        if not isinstance(product, np.ndarray):
            product = product.toarray()
        return np.asarray(product, dtype=np.float64)

    def norm(self, x: FloatArray) -> float:
        """Return ||M(x)||_2."""
        return float(np.linalg.norm(self.constant + self.linear_part(x), 2))

    def gradient_of_inner_product(self, G: FloatArray) -> FloatArray:
        """Return the inner product <G, D_k> for each weight k, where D_k is the derivative of M with respect to x_k."""
        of_terms = (self.right * (self.left @ G)).sum(axis=1)
        return np.asarray(np.bincount(self.group, of_terms), dtype=np.float64)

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

    def multiply_linear_terms(self, s: float, x: FloatArray, matrices: Matrices) -> Matrices:
        """Return the product of the linear part of the block matrix with ``matrices[0]``."""
        return [self.linear_terms(s, x)[0] @ matrices[0]]

    def apply_adjoint_to_products(self, symmetric: Matrices, others: Matrices) -> FloatArray:
        """Return `apply_adjoint` of the product of the two matrices."""
        return self.apply_adjoint([symmetric[0] @ others[0]])

    def newton_matrix(self, inverses: Matrices, duals: Matrices) -> FloatArray:
        """Return the matrix of the Newton system (the Schur complement); see `SemidefiniteProgram.newton_matrix`."""
        K = self.limits.low.size
        m = self.group.size
        X_left, X_right = self._rows_of_terms(inverses[0])
        Y_left, Y_right = self._rows_of_terms(duals[0])
        n = len(self.constant)
        H = np.empty((m, m))
        block_rows = max(2 * MIN_BLOCK_ROWS, MAX_BLOCK_ENTRIES // m)
        for first in range(0, m, block_rows):
            part = slice(first, first + block_rows)
            left = self.left[first:]  # H is symmetric, so the entries of earlier terms are known
            right = self.right[first:]
            block = (right @ X_left[part, n:].T) * (left @ Y_right[part, :n].T)
            block += (right @ X_right[part, n:].T) * (left @ Y_left[part, :n].T)
            block += (left @ X_left[part, :n].T) * (right @ Y_right[part, n:].T)
            block += (left @ X_right[part, :n].T) * (right @ Y_left[part, n:].T)
            H[first:, part] = block
            H[part, first:] = block.T
        if m > K:
            sums = group_sum_matrix(self.group)
            H = sums @ (sums @ H).T
        system = np.empty((K + 1, K + 1))
        system[0] = system[:, 0] = self.apply_adjoint([inverses[0] @ duals[0]])
        system[1:, 1:] = H
        return system

    def _rows_of_terms(self, matrix: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return the rows (left_i, 0) T and (0, right_i) T for a matrix T of the block matrix's size."""
        n = len(self.constant)
        return self.left @ matrix[:n], self.right @ matrix[n:]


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
