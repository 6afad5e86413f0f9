"""Matrices that are affine in weights, for `central_path`: Laplacians of edges, and the norm of any affine matrix."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from scipy import sparse

from topokit.matrix import EPS, FloatArray, IntArray
from topokit.weights.optimal.central_path import LinearLimits, central_path
from topokit.weights.optimal.problem import WeightProblem

BLOCK = 4_000_000  # entries of the linear system that are made at a time


class Laplacians:
    """The matrices L + s (I - J) + J, and 2 I - L + s (I - J) - J: -s is a lower bound of mu_2(L), and of 2 - mu_n(L).

    As the Laplacian of an edge is a_e a_e^T, entries of the linear system are sums of (a_e^T X a_f) (a_e^T Y a_f).
    """

    def __init__(
        self,
        graph: WeightProblem,
        limits: LinearLimits,
        groups: IntArray | None = None,
        *,
        both: bool = False,
        basis: FloatArray | None = None,
    ) -> None:
        n, m = graph.nodes, len(graph.edges)
        groups = np.arange(m) if groups is None else groups
        order = np.argsort(groups, kind="stable")
        self.graph, self.groups = replace(graph, edges=graph.edges[order]), groups[order]
        self.limits, self.basis = limits, basis
        self._sums = sparse.csc_array((np.ones(m), (self.groups, np.arange(m))), shape=(limits.low.size, m))
        J = np.full((n, n), 1 / n)
        self.fixed: Sequence[FloatArray] = (J, 2 * np.eye(n) - J) if both else (J,)
        self._signs = (1, -1)[: len(self.fixed)]

    def change(self, s: float, x: FloatArray) -> list[FloatArray]:
        """Return the changes of the matrices."""
        L, own = self.graph.laplacian(x[self.groups]), s * (np.eye(self.graph.nodes) - 1 / self.graph.nodes)
        return [own + sign * L for sign in self._signs]

    def paired(self, matrices: Sequence[FloatArray]) -> FloatArray:
        """Return sum <I - J, M>, and sum <L_k, M> with the signs of the matrices."""
        u, v = self.graph.edges.T
        total = np.zeros(1 + self.limits.low.size)
        for sign, M in zip(self._signs, matrices, strict=True):
            own = np.diag(M)
            total[0] += own.sum() - M.mean() * len(M)
            total[1:] += sign * (self._sums @ (own[u] + own[v] - M[u, v] - M[v, u]))
        return total

    def gram(self, inverses: Sequence[FloatArray], duals: Sequence[FloatArray]) -> FloatArray:
        """Return the matrix of the linear system."""
        u, v = self.graph.edges.T
        K, m = self._sums.shape
        system = np.zeros((1 + K, 1 + K))
        system[0] = system[:, 0] = self.paired([X @ Y for X, Y in zip(inverses, duals, strict=True)])
        for X, Y in zip(inverses, duals, strict=True):
            for first in range(0, m, size := max(1, BLOCK // m)):
                part = slice(first, first + size)
                entries = _differences(X, u, v, part)
                entries *= _differences(Y, u, v, part)
                if m == K:
                    system[1:, 1 + first : 1 + first + size] += entries
                else:
                    system[1:, 1:] += np.asarray(self._sums[:, part] @ (self._sums @ entries).T)
        return system


def _differences(matrix: FloatArray, u: IntArray, v: IntArray, part: slice) -> FloatArray:
    """Return a_e^T M a_f for all edges e and a part of the edges f, shape (m, of the part)."""
    columns = np.ascontiguousarray((matrix[u[part]] - matrix[v[part]]).T)
    return np.asarray(columns[u] - columns[v], dtype=np.float64)


class AffineMatrix(NamedTuple):
    """M(w) = constant + sum of w[group[i]] left_i right_i^T."""

    constant: FloatArray
    left: FloatArray
    right: FloatArray
    group: IntArray
    groups: int

    def change(self, w: FloatArray) -> FloatArray:
        """Return M(w) - M(0)."""
        return np.asarray((self.left * w[self.group, None]).T @ self.right, dtype=np.float64)

    def norm(self, w: FloatArray) -> float:
        """Return ||M(w)||_2."""
        return float(np.linalg.norm(self.constant + self.change(w), 2))

    def inner(self, G: FloatArray) -> FloatArray:
        """Return <G, derivative by w_k> for each k."""
        each = np.einsum("ri,ri->r", self.left @ G, self.right)
        return np.asarray(np.bincount(self.group, each, minlength=self.groups), dtype=np.float64)


def least_affine_norm(
    affine: AffineMatrix, limits: LinearLimits, start: FloatArray, tolerance: float, deadline: float
) -> tuple[FloatArray, float, float]:
    """Minimise ||M(w)||_2 within limits by a primal-dual interior-point method.

    Return weights, norm, and a bound that no weights within the limits go below. For any G whose singular values sum to
    1 and any prices p >= 0 of the sums, the bound is <G, M(0)> - sum p + sum_k min of w_k (<G, D_k> + p's of k).
    """
    w = limits.inside(start)
    best, bound = (affine.norm(w), w), -np.inf
    for point in central_path(Embedded(affine, limits), w, best[0]):
        bound = max(bound, _bound(affine, limits, point.duals[0], limits.prices(point.multipliers)))
        best = min(best, (affine.norm(point.x), point.x), key=lambda pair: pair[0])
        if best[0] - bound <= tolerance or time.monotonic() > deadline:
            break
    return best[1], best[0], bound


class Embedded:
    """The matrix [[s I, M], [M^T, s I]]: it is positive semidefinite where ||M||_2 <= s."""

    basis: FloatArray | None = None

    def __init__(self, affine: AffineMatrix, limits: LinearLimits) -> None:
        self.affine, self.limits = affine, limits
        self.fixed: Sequence[FloatArray] = (_embedded(affine.constant, 0.0),)

    def change(self, s: float, x: FloatArray) -> list[FloatArray]:
        """Return its change."""
        return [_embedded(self.affine.change(x), s)]

    def paired(self, matrices: Sequence[FloatArray]) -> FloatArray:
        """Return the inner products of its derivatives with a matrix."""
        T, n = matrices[0], len(self.affine.constant)
        return np.append(np.trace(T), self.affine.inner(T[:n, n:] + T[n:, :n].T))

    def gram(self, inverses: Sequence[FloatArray], duals: Sequence[FloatArray]) -> FloatArray:
        """Return the matrix of the linear system."""
        n, left, right = len(self.affine.constant), self.affine.left, self.affine.right
        (Xll, Xlr, Xrr), (Yll, Ylr, Yrr) = (
            (left @ T[:n, :n] @ left.T, left @ T[:n, n:] @ right.T, right @ T[n:, n:] @ right.T)
            for T in (inverses[0], duals[0])
        )
        H = Xlr.T * Ylr + Xrr * Yll + Xll * Yrr + Xlr * Ylr.T
        group, K = self.affine.group, self.affine.groups
        if group.size > K:
            places = sparse.csr_array((np.ones(group.size), (group, np.arange(group.size))), (K, group.size))
            H = np.asarray(places @ (places @ H.T).T, dtype=np.float64)
        system = np.empty((K + 1, K + 1))
        system[0] = system[:, 0] = self.paired([inverses[0] @ duals[0]])
        system[1:, 1:] = (H + H.T) / 2
        return system


def _embedded(M: FloatArray, s: float) -> FloatArray:
    n = len(M)
    S = s * np.eye(2 * n)
    S[:n, n:], S[n:, :n] = M, M.T
    return S


def _bound(affine: AffineMatrix, limits: LinearLimits, Y: FloatArray, prices: FloatArray) -> float:
    n, trace = len(affine.constant), np.trace(Y)
    # The singular values of an off-diagonal block of Y >= 0 sum to at most half the trace.
    D = -2 * Y[:n, n:] / trace
    p = prices / trace
    worth = affine.inner(D) + limits.sums.T @ p
    least = np.where(worth > 0, limits.low, limits.high) * worth
    constant, paid = float(np.vdot(D, affine.constant)), float(limits.most @ p)
    return constant - paid + float(least.sum() - 8 * n * EPS * (abs(constant) + paid + np.abs(least).sum()))
