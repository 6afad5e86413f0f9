"""A quadratic whose curvature differs between the nodes.

Node i = 1, ..., n has the loss h_i |x - x*|^2 / 2 + c_i . (x - x*), with h_i = L (i/n)^2. The c_i sum to zero, so x* is
the optimum and the minimum is 0. Unlike h_i = i^2/n, which is the same for n = L, this keeps L fixed as n grows.
"""

from __future__ import annotations

from math import sqrt

import numpy as np

from topokit.matrix import FloatArray
from topokit_trainer.common.seeding import keyed_generator
from topokit_trainer.runner.problems.problem import ARRAY_SIZE_LIMIT, Index, Problem


def draw_heterogeneous_gradients(nodes: int, dimension: int, zeta: float, seed: int) -> FloatArray:
    """Draw one vector per node. Their mean is 0, and their mean squared norm is exactly zeta^2."""
    vectors = keyed_generator(seed, "heterogeneity").standard_normal((nodes, dimension))
    vectors -= vectors.mean(axis=0)
    if nodes > 1:
        return vectors * (zeta / sqrt(vectors.var(axis=0).sum()))
    return vectors


class Quadratic(Problem):
    """``--problem quadratic``. The optimum lies in a random direction, at the distance sqrt(dimension)."""

    optimum: FloatArray

    def __init__(
        self, nodes: int, seed: int, dimension: int = 50, smoothness: float = 100, sigma: float = 0, zeta: float = 1
    ) -> None:
        ARRAY_SIZE_LIMIT.check(nodes * dimension)
        direction = keyed_generator(seed, "optimum").standard_normal(dimension)
        optimum = direction * sqrt(dimension) / np.linalg.norm(direction)
        super().__init__(self._gradients, dimension, optimum=optimum, loss=self._loss, sigma=sigma)
        self._curvature = smoothness * (np.arange(1, nodes + 1)[:, None] / nodes) ** 2
        self._at_zero = draw_heterogeneous_gradients(nodes, dimension, zeta, seed) - self._curvature * optimum

    def _gradients(self, x: FloatArray, index: Index) -> FloatArray:
        gradients: FloatArray = self._curvature[index] * x
        gradients += self._at_zero[index]
        return gradients

    def _loss(self, point: FloatArray) -> float:
        return float(self._curvature.mean() * np.square(point - self.optimum).sum() / 2)

    def loss_and_gradient(self, point: FloatArray, nodes: int) -> tuple[float, FloatArray]:
        """Return the mean loss and its gradient."""
        return self._loss(point), self._curvature.mean() * (point - self.optimum)

    def curvature(self) -> float:
        """Return the largest curvature of a node's loss."""
        return float(self._curvature.max())

    def constants(self, nodes: int) -> dict[str, float]:
        """Return all constants of the bound."""
        return super().constants(nodes) | {"smoothness": self.curvature()}
