"""Rough fmmc weights that follow a changing graph, and what they say about its missing edges.

Optimal weights take a few dozen eigendecompositions. A step here takes one, and a few steps adapt the weights to a new
edge. They maximise a soft spectral gap: (sum of d^-q)^(-1/q) over the distances d of the Laplacian's eigenvalues from 0
and from 2. At its optimum, what an edge gains with more weight equals the prices of its two nodes, whose weights may
sum to at most 1. Each step multiplies a weight by a power of the ratio of these two, and moves the prices until the
sums fit.
"""

from __future__ import annotations

from functools import cached_property, reduce

import numpy as np

from topokit.learned.moves import diagonals_of
from topokit.matrix import BoolArray, FloatArray, IntArray

STEP_SIZE = 1.7  # over q + 1; the weights oscillate above 2
PRICE_STEPS = 4  # for each step of the weights
PRICE_STEP_SIZE = 0.7
MAX_PRICE_FACTOR = 3.0  # of one step
MIN_WEIGHT = 1e-4  # a weight or a price of 0 could not grow again
MIN_PRICE = 1e-4  # over the number of nodes
MIN_SHARE = 1e-14  # eigenvalues with a smaller term in the soft gap are left out of its slopes
MIN_CONNECTED_GAP = 1e-12
NEW_EDGE_WEIGHTS = (0.05, 0.15, 0.3, 0.5)  # a new edge starts with the best of these
SATURATION_LEVEL = 0.5  # as a share of the gap; the resolvent at this level says when more weight stops helping
# Components count as joined by this share of the next eigenvalue, so that their central nodes make the best edge.
COMPONENT_GAP_SHARE = 0.3


class RoughWeights:
    """Nonnegative weights of a graph, with a price for each node. Methods return new objects.

    Attributes
    ----------
    matrix : ndarray, shape (n, n)
        The weights of the edges, with a diagonal of 0. They count as multiplied by `scale`.
    power : int
        The power q of the soft gap.
    """

    def __init__(self, matrix: FloatArray, prices: FloatArray, power: int) -> None:
        self.matrix = matrix
        self.prices = prices
        self.power = power

    @classmethod
    def of_graph(cls, adjacency: BoolArray, power: int) -> RoughWeights:
        """Start from Metropolis-Hastings weights."""
        degree = adjacency.sum(axis=1)
        prices = np.full(degree.size, 1 / degree.size)
        return cls(adjacency / (1 + np.maximum(degree[:, None], degree)), prices, power)

    @cached_property
    def edges(self) -> IntArray:
        """The edges in ascending order, with the smaller node first, shape (m, 2)."""
        pairs = np.argwhere(self.matrix)
        return np.asarray(pairs[pairs[:, 0] < pairs[:, 1]])

    @cached_property
    def _unscaled_spectrum(self) -> tuple[FloatArray, FloatArray]:
        shifted = 3 / len(self.matrix) - self.matrix  # moves the constant vector above all others
        diagonals_of(shifted)[:] += self.matrix.sum(axis=1)
        values, vectors = np.linalg.eigh(shifted)
        return np.maximum(values[:-1], 0), vectors[:, :-1]

    @cached_property
    def scale(self) -> float:
        """The factor, at most 1, for all weights that keeps the largest eigenvalue from limiting the gap."""
        values, _ = self._unscaled_spectrum
        return 2 / max(float(values[0] + values[-1]), 2.0)

    @cached_property
    def _spectrum(self) -> tuple[FloatArray, FloatArray]:
        """The eigenvalues and eigenvectors of the scaled Laplacian, without the constant vector."""
        values, vectors = self._unscaled_spectrum
        return self.scale * values, vectors

    @cached_property
    def gap(self) -> float:
        """The spectral gap with these weights. Optimal ones have at least this gap."""
        values, _ = self._spectrum
        return float(min(values[0], 2 - values[-1]))

    @property
    def is_connected(self) -> bool:
        """Whether the edges connect all nodes."""
        values, _ = self._spectrum
        return bool(values[0] > MIN_CONNECTED_GAP)

    @cached_property
    def soft_gap(self) -> float:
        """The objective, which is a little below the gap."""
        if not self.is_connected:
            return 0.0
        values, _ = self._spectrum
        total = np.sum((self.gap / values) ** self.power + (self.gap / (2 - values)) ** self.power)
        return float(self.gap * total ** (-1 / self.power))

    def _edge_slopes(self) -> tuple[FloatArray, FloatArray]:
        """Return what more weight on each edge adds to the logarithm of the soft gap, and what it subtracts."""
        values, vectors = self._spectrum
        u, v = self.edges.T
        distances = np.array([values, 2 - values])
        shares = (self.gap / distances) ** self.power
        matters = shares.max(axis=0) > MIN_SHARE
        slopes = (shares / shares.sum() / distances)[:, matters]
        vectors = vectors[:, matters]
        gains, losses = slopes @ np.square(vectors[u] - vectors[v]).T
        return gains, losses

    def edge_shares(self) -> FloatArray:
        """Return each edge's share of the soft gap. That of an edge outside all bottlenecks is nearly 0."""
        gains, _ = self._edge_slopes()
        return np.asarray(gains * self.scale * self.matrix[*self.edges.T])

    def improved(self, steps: int, power: int | None = None) -> RoughWeights:
        """Return the weights after some steps, optionally with another power. A disconnected graph keeps its own."""
        weights = self if power is None else RoughWeights(self.matrix, self.prices, power)
        for _ in range(steps):
            if weights.is_connected:
                weights = weights._after_step()
        return weights

    def _after_step(self) -> RoughWeights:
        n = len(self.matrix)
        u, v = self.edges.T
        gains, losses = self._edge_slopes()
        exponent = STEP_SIZE / (self.power + 1)
        old_weights = self.scale * self.matrix[u, v]
        prices = self.prices
        # The distance from 2 is more sensitive to the weights than that from 0, so losses need shorter steps.
        largest = self._spectrum[0][-1]
        loss_shares = losses / (losses + prices[u] + prices[v])
        exponents = exponent / (1 + loss_shares * largest / (2 - largest))
        for _ in range(PRICE_STEPS):
            weights = old_weights * (gains / (losses + prices[u] + prices[v])) ** exponents
            weights = np.maximum(weights, MIN_WEIGHT)
            sums = np.bincount(u, weights, n) + np.bincount(v, weights, n)
            factors = np.minimum(sums ** (PRICE_STEP_SIZE / exponent), MAX_PRICE_FACTOR)
            prices = np.maximum(prices * np.maximum(factors, 1 / MAX_PRICE_FACTOR), MIN_PRICE / n)
        sums = np.maximum(sums, 1)
        matrix = np.zeros((n, n))
        matrix[u, v] = matrix[v, u] = weights / np.maximum(sums[u], sums[v])
        stepped = RoughWeights(matrix, prices, self.power)
        stepped.edges = self.edges
        return stepped

    def without(self, edges: IntArray) -> RoughWeights:
        """Remove edges, shape (k, 2)."""
        matrix = self.matrix.copy()
        u, v = edges.T
        matrix[u, v] = matrix[v, u] = 0
        return RoughWeights(matrix, self.prices, self.power)

    def with_best_edge(self, is_open: BoolArray, node_noise: FloatArray) -> RoughWeights:
        """Add the open pair with the largest estimated gain, which is multiplied by the noise of its two nodes.

        The weights also take a step, which needs no further eigendecomposition.
        """
        values, vectors = self._spectrum
        is_zero = values <= MIN_CONNECTED_GAP
        values = np.where(is_zero, COMPONENT_GAP_SHARE * values[~is_zero].min(initial=1.0), values)
        stepped = self.improved(1)
        shares = (values[0] / values) ** self.power
        slopes = _squared_distances(vectors, shares / shares.sum() / values)
        resistances = _squared_distances(vectors, 1 / (values - SATURATION_LEVEL * values[0]))
        prices = stepped.prices[:, None] + stepped.prices

        def gains(weight: float, pair: tuple[int, int] | tuple[()] = ()) -> FloatArray:
            """Estimate the gain of all pairs, or of one. Taking weight from a node's edges gets ever more costly."""
            cost = prices[pair] * (weight / (1 - weight))
            return np.asarray(slopes[pair] / (1 / weight + resistances[pair]) - cost)

        ratings = reduce(np.maximum, map(gains, NEW_EDGE_WEIGHTS)) * node_noise * node_noise[:, None]
        ratings[~is_open] = -np.inf
        u, v = divmod(int(ratings.argmax()), len(ratings))
        return stepped._with_edge(u, v, max(NEW_EDGE_WEIGHTS, key=lambda weight: float(gains(weight, (u, v)))))

    def _with_edge(self, u: int, v: int, weight: float) -> RoughWeights:
        """Add an edge, and shrink the other edges of its nodes as far as their sums require."""
        room = 1 - weight
        scales = np.ones(len(self.matrix))
        scales[[u, v]] = room / np.maximum(self.matrix[[u, v]].sum(axis=1), room)
        matrix = self.matrix * np.minimum(scales[:, None], scales)
        matrix[u, v] = matrix[v, u] = weight
        return RoughWeights(matrix, self.prices, self.power)


def _squared_distances(vectors: FloatArray, coefficients: FloatArray) -> FloatArray:
    """Return the sum of c_k (x_k[u] - x_k[v])^2 over the vectors x_k, for all pairs of nodes."""
    scaled = vectors * np.sqrt(coefficients)
    products = scaled @ scaled.T
    lengths = products.diagonal()
    return np.asarray(lengths[:, None] + lengths - 2 * products)
