"""Least squares and logistic regression: a node's loss is the mean over its samples, plus l2 |x|^2 / 2."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import sqrt
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import LinearOperator, cg, svds
from scipy.special import expit, log_expit

from topokit.errors import InputError
from topokit.matrix import FloatArray, IntArray
from topokit_trainer.runner.config.kept import Split
from topokit_trainer.runner.problems.problem import Index, Problem
from topokit_trainer.runner.problems.quadratic import draw_heterogeneous_gradients

MAX_DENSE_DIMENSION = 2000  # the largest dimension for which the Hessian is formed
MAX_NEWTON_STEPS = 100
MAX_DENSE_EIGENSOLVER_SIZE = 200  # up to this many rows or columns, a dense eigensolver is faster than ARPACK
NO_OPTIMUM_MESSAGE = "the problem has no unique optimum that float64 can resolve; pass a larger l2, such as l2=0.01"


class SampleLoss(NamedTuple):
    """A sample's loss and its two derivatives by the prediction z, for the target y; and the default of l2."""

    value: Callable[[Any, Any], Any]
    slope: Callable[[Any, Any], Any]
    curvature: Callable[[Any], Any]  # largest at 0
    l2: float


LOSSES = {
    "least-squares": SampleLoss(lambda z, y: (z - y) ** 2 / 2, np.subtract, np.ones_like, 0.0),
    "logistic": SampleLoss(
        lambda z, y: -log_expit(y * z), lambda z, y: -y * expit(-y * z), lambda z: expit(z) * expit(-z), 0.01
    ),
}


class Linear(Problem):
    """A linear model without an intercept. `features` is a dense or a CSR array, and `shares` has each node's rows.

    With `zeta`, each node's loss gets a linear term that sets its gradient at the optimum. These terms sum to zero.

    The loss, the optimum and the constants include the `loss_factors`. The nodes' gradients do not, because the runner
    scales them.
    """

    optimum: FloatArray

    def __init__(
        self,
        loss: SampleLoss,
        features: Any,
        targets: FloatArray,
        shares: Sequence[IntArray],
        seed: int,
        *,
        l2: float | None = None,
        batch: int | None = None,
        sigma: float = 0,
        zeta: float | None = None,
        loss_factors: FloatArray | None = None,
    ) -> None:
        sizes = np.array([len(share) for share in shares])
        super().__init__(self._gradients, features.shape[1], loss=self._loss, sigma=sigma, samples=sizes, batch=batch)
        order = np.concatenate(shares)
        # Unequal shares cannot be stacked.
        self._features: Any = sparse.csr_array(features[order]) if np.ptp(sizes) else features[order]
        self._targets = targets[order]
        self._sizes = sizes
        self._starts = np.cumsum(sizes) - sizes
        self.loss_factors = loss_factors
        self.split: Split | None = None  # which the run stores, if the shares come from a file
        self._factors = np.ones(len(sizes)) if loss_factors is None else loss_factors
        self._weights = np.repeat(self._factors / (len(sizes) * sizes), sizes)
        self._sample_loss = loss
        self._l2 = loss.l2 if l2 is None else l2
        self._shifts: FloatArray | None = None
        self.optimum = self._find_optimum()
        if zeta is not None:
            wanted = draw_heterogeneous_gradients(len(sizes), self.dimension, zeta, seed)
            self._shifts = wanted - self.gradients_at(self.optimum, len(sizes))

    def _gradients(self, x: FloatArray, index: Index) -> FloatArray:
        if sparse.issparse(self._features):
            gradients = self._sparse_gradients(x, index)
        else:
            gradients = self._dense_gradients(x, index)
        gradients += self._l2 * x
        if self._shifts is not None:
            nodes = index[0][:, 0] if isinstance(index, tuple) else index
            gradients += self._shifts[nodes]
        return gradients

    def _dense_gradients(self, x: FloatArray, index: Index) -> FloatArray:
        nodes = len(self._sizes)
        features = self._features.reshape(nodes, -1, self.dimension)[index]
        targets = self._targets.reshape(nodes, -1)[index]
        slopes = self._sample_loss.slope(np.einsum("nsd,nd->ns", features, x), targets) / targets.shape[1]
        return np.asarray(np.einsum("nsd,ns->nd", features, slopes))

    def _sparse_gradients(self, x: FloatArray, index: Index) -> FloatArray:
        if isinstance(index, tuple):
            nodes, batches = index
            sizes = np.full(len(x), batches.shape[1])
            sample_indices = (self._starts[nodes] + batches).ravel()
        else:
            sizes = self._sizes[index]
            sample_indices = np.arange(sizes.sum()) + np.repeat(self._starts[index] - (np.cumsum(sizes) - sizes), sizes)
        # A block-diagonal matrix multiplies each node's samples by that node's own row of x.
        rows = self._features[sample_indices]
        entries = np.diff(rows.indptr[np.cumsum(sizes)], prepend=0)
        columns = rows.indices + np.repeat(np.arange(len(x)) * self.dimension, entries)
        blocks = sparse.csr_array((rows.data, columns, rows.indptr), shape=(len(sample_indices), x.size))
        slopes = self._sample_loss.slope(blocks @ x.ravel(), self._targets[sample_indices]) / np.repeat(sizes, sizes)
        return np.asarray(blocks.T @ slopes).reshape(x.shape)

    def _loss(self, point: FloatArray) -> float:
        return self.loss_and_gradient(point, len(self._sizes))[0]

    def loss_and_gradient(self, point: FloatArray, nodes: int) -> tuple[float, FloatArray]:
        """Return the mean loss and its gradient."""
        predictions = self._features @ point
        loss = self._weights @ self._sample_loss.value(predictions, self._targets) + self._l2 / 2 * point @ point
        slopes = self._weights * self._sample_loss.slope(predictions, self._targets)
        return float(loss), self._features.T @ slopes + self._l2 * point

    def _find_optimum(self) -> FloatArray:
        """Run Newton's method. SciPy's minimizers stop when the loss stalls, at half of the optimum's digits."""
        point = np.zeros(self.dimension)
        rounding = 1e-14 * self._loss(point)
        for _ in range(MAX_NEWTON_STEPS):
            loss, gradient = self.loss_and_gradient(point, len(self._sizes))
            step = self._newton_step(point, gradient)
            if np.linalg.norm(step) <= 1e-9 * np.linalg.norm(point):  # the last step squares this error
                return point - step
            while self._loss(point - step) > loss + rounding:
                step /= 2
            point = point - step
        raise InputError(NO_OPTIMUM_MESSAGE)

    def _newton_step(self, point: FloatArray, gradient: FloatArray) -> FloatArray:
        weights = self._weights * self._sample_loss.curvature(self._features @ point)
        root = self._features * np.sqrt(weights)[:, None]
        if self.dimension > MAX_DENSE_DIMENSION:
            if not self._l2:
                raise InputError(
                    f"a problem with more than {MAX_DENSE_DIMENSION:,} features needs l2 above 0, such as l2=0.01"
                )
            product = LinearOperator((self.dimension,) * 2, lambda v: root.T @ (root @ v) + self._l2 * v)
            return np.asarray(cg(product, gradient, maxiter=1000)[0])
        hessian = root.T @ root + self._l2 * np.eye(self.dimension)
        scale = np.sqrt(hessian.diagonal())  # so that the features' units do not matter
        if not scale.all() or np.linalg.eigvalsh(hessian / scale / scale[:, None])[0] < 1e-13:
            raise InputError(NO_OPTIMUM_MESSAGE)
        return np.asarray(np.linalg.solve(hessian, gradient), dtype=np.float64)

    def curvature(self) -> float:
        """Return the largest curvature that a step meets on average. Small batches have more than a node's loss."""
        of_nodes = self._smoothness()
        if not self.batch:
            return of_nodes
        squares = self._features**2
        curvatures = self._sample_loss.curvature(0.0) * squares.sum(axis=1) + self._l2
        of_samples = float((np.repeat(self._factors, self._sizes) * curvatures).max())
        return of_nodes + (of_samples - of_nodes) / self.batch

    def _smoothness(self) -> float:
        shares = zip(self._starts, self._sizes, strict=True)
        norms = [_squared_spectral_norm(self._features[start : start + size]) / size for start, size in shares]
        curvatures = self._sample_loss.curvature(0.0) * np.array(norms) + self._l2
        return float((self._factors * curvatures).max())

    def constants(self, nodes: int) -> dict[str, float]:
        """Return all constants of the bound. The noise includes that of the batches."""
        slopes = self._sample_loss.slope(self._features @ self.optimum, self._targets)
        variance = 0.0
        for start, size, factor in zip(self._starts, self._sizes, self._factors, strict=True):
            features = self._features[start : start + size]
            gradients = features * (factor * slopes[start : start + size, None])
            variance += max(0, (gradients**2).sum() / size - np.square(gradients.mean(axis=0)).sum()) / nodes
        batch_variance = variance / self.batch if self.batch else 0
        at_optimum = self._factors[:, None] * self.gradients_at(self.optimum, nodes)
        return super().constants(nodes) | {
            "heterogeneity": sqrt(at_optimum.var(axis=0).sum()),
            "smoothness": self._smoothness(),
            "noise": sqrt(self.sigma**2 * np.square(self._factors).mean() + batch_variance),
        }


def _squared_spectral_norm(matrix: Any) -> float:
    """Return the square of the largest singular value."""
    if min(matrix.shape) <= MAX_DENSE_EIGENSOLVER_SIZE:
        gram: Any = matrix @ matrix.T if matrix.shape[0] < matrix.shape[1] else matrix.T @ matrix
        if not isinstance(gram, np.ndarray):
            gram = gram.toarray()
        return float(np.linalg.eigvalsh(gram)[-1])
    if not (matrix**2).sum():  # ARPACK would fail
        return 0.0
    return float(svds(matrix, k=1, return_singular_vectors=False, random_state=0)[0] ** 2)
