"""The best weights for the links that the rounds use, and the mixing matrices of weights."""

from __future__ import annotations

import time
from contextlib import suppress

import numpy as np
from scipy.optimize import Bounds, minimize
from scipy.sparse import csgraph

from topokit.graphs.adjacency import adjacency_of_edges
from topokit.learned.rounds.objective import Objective, Response
from topokit.matrix import FloatArray, IntArray, MixingMatrix

WHOLE = 10_000  # weights are stored as fractions with this denominator, so that all sums are exactly 1
SMALLEST = 1 / WHOLE


def connects(objective: Objective, weights: FloatArray) -> bool:
    """Return whether the rounds together connect all nodes. The steady distance alone would allow isolated groups."""
    used = objective.edges[(weights >= SMALLEST).any(axis=0)]
    return bool(csgraph.connected_components(adjacency_of_edges(objective.nodes, used))[0] == 1)


def with_better_weights(start: Response, links: list[IntArray], steps: int, deadline: float) -> Response:
    """Change the weights of the given links of each round together, in about `steps` evaluations of L-BFGS-B.

    A node's weights may sum to at most 1. Where they sum to more, they are divided by that sum.
    """
    objective = start.objective
    best = start
    round_numbers = np.repeat(np.arange(len(links)), list(map(len, links)))
    link_numbers = np.concatenate(links)
    places = round_numbers, link_numbers
    ends = objective.edges[link_numbers] + objective.nodes * round_numbers[:, None]  # numbered through all rounds
    scale = _scale(start, links)

    def value_and_slopes(scaled: FloatArray) -> tuple[float, FloatArray]:
        nonlocal best
        wanted = scaled / scale
        sums = np.bincount(ends.ravel(), wanted.repeat(2))
        fuller = np.where(sums[ends[:, 0]] >= sums[ends[:, 1]], ends[:, 0], ends[:, 1])
        divisor = np.maximum(sums[fuller], 1)
        weights = np.zeros_like(start.weights)
        weights[places] = wanted / divisor
        found = Response(objective, weights)
        if found.value < best.value and connects(objective, weights):
            best = found
        slopes = np.concatenate([found.slopes(t, used) for t, used in enumerate(links)]) / divisor
        through_sums = np.bincount(fuller, slopes * weights[places], len(sums)) * (sums > 1)
        return found.value, (slopes - through_sums[ends].sum(axis=1)) / scale

    def stop_at_the_deadline(_: FloatArray) -> None:
        if time.monotonic() > deadline:
            raise StopIteration

    with suppress(TimeoutError):  # keep the steps so far
        minimize(  # type: ignore[call-overload]
            value_and_slopes,
            start.weights[places] * scale,
            jac=True,
            method="L-BFGS-B",
            bounds=Bounds(0, scale),
            callback=stop_at_the_deadline,
            options={"maxfun": steps, "maxiter": steps},
        )
    return best


def _scale(response: Response, links: list[IntArray]) -> FloatArray:
    """Return the factors that give all weights about the same curvature. L-BFGS-B then needs only a few steps."""
    edges = response.objective.edges
    delivery = response.objective.delivery
    curvature = np.concatenate([delivery[e] * response.coupling(t, edges[e], edges[e]) for t, e in enumerate(links)])
    return np.asarray(np.sqrt(2 * np.abs(curvature) + 0.2 * np.abs(curvature).mean() + 1e-12))


def mixing_matrix(nodes: int, edges: IntArray, weights: FloatArray) -> MixingMatrix:
    """Return the symmetric round with these weights on the edges, rounded down to four decimals.

    Examples
    --------
    >>> mixing_matrix(3, np.array([[0, 1], [1, 2]]), np.array([0.7, 0.0])).to_dense().tolist()
    [[0.3, 0.7, 0.0], [0.7, 0.3, 0.0], [0.0, 0.0, 1.0]]
    """
    parts = np.floor(weights * WHOLE + 1e-6).astype(np.int64)
    own = np.arange(nodes)
    kept = WHOLE - np.bincount(edges.ravel(), parts.repeat(2), nodes).astype(np.int64)
    target, source = np.concatenate((edges, edges[:, ::-1], np.column_stack((own, own)))).T
    numerators = np.concatenate((parts, parts, kept))
    used = numerators != 0
    return MixingMatrix.from_quotients(nodes, target[used], source[used], numerators[used], WHOLE)
