"""The best weights for the links that the rounds use, and the mixing matrices of weights."""

from __future__ import annotations

import time
from contextlib import suppress

import numpy as np
from scipy.optimize import Bounds, minimize
from scipy.sparse import csgraph

from topokit.graphs.adjacency import adjacency_of_edges
from topokit.learned.rounds.objective import PeriodEvaluation, SteadyDistanceObjective
from topokit.matrix import FloatArray, IntArray, MixingMatrix

WEIGHT_DENOMINATOR = 10_000  # weights are stored as fractions with this denominator, so that all sums are exactly 1
MIN_WEIGHT = 1 / WEIGHT_DENOMINATOR


def connects_all_nodes(objective: SteadyDistanceObjective, weights: FloatArray) -> bool:
    """Return whether the rounds together connect all nodes. The steady distance alone would allow isolated groups."""
    used = objective.edges[(weights >= MIN_WEIGHT).any(axis=0)]
    return bool(csgraph.connected_components(adjacency_of_edges(objective.nodes, used))[0] == 1)


def optimize_link_weights(
    start: PeriodEvaluation, links: list[IntArray], steps: int, deadline: float
) -> PeriodEvaluation:
    """Change the weights of the given links of each round together, in about `steps` evaluations of L-BFGS-B.

    A node's weights may sum to at most 1. Where they sum to more, they are divided by that sum.
    """
    objective = start.objective
    best = start
    round_numbers = np.repeat(np.arange(len(links)), list(map(len, links)))
    link_numbers = np.concatenate(links)
    places = round_numbers, link_numbers
    ends = objective.edges[link_numbers] + objective.nodes * round_numbers[:, None]  # numbered through all rounds
    scale = _curvature_scaling(start, links)

    def value_and_gradient(scaled: FloatArray) -> tuple[float, FloatArray]:
        nonlocal best
        unclipped = scaled / scale
        sums = np.bincount(ends.ravel(), unclipped.repeat(2))
        fuller_end = np.where(sums[ends[:, 0]] >= sums[ends[:, 1]], ends[:, 0], ends[:, 1])
        divisor = np.maximum(sums[fuller_end], 1)
        weights = np.zeros_like(start.weights)
        weights[places] = unclipped / divisor
        evaluation = PeriodEvaluation(objective, weights)
        if evaluation.value < best.value and connects_all_nodes(objective, weights):
            best = evaluation
        gradient = np.concatenate([evaluation.weight_gradient(t, used) for t, used in enumerate(links)]) / divisor
        through_sums = np.bincount(fuller_end, gradient * weights[places], len(sums)) * (sums > 1)
        return evaluation.value, (gradient - through_sums[ends].sum(axis=1)) / scale

    def stop_at_the_deadline(_: FloatArray) -> None:
        if time.monotonic() > deadline:
            raise StopIteration

    with suppress(TimeoutError):  # keep the steps so far
        minimize(  # type: ignore[call-overload]
            value_and_gradient,
            start.weights[places] * scale,
            jac=True,
            method="L-BFGS-B",
            bounds=Bounds(0, scale),
            callback=stop_at_the_deadline,
            options={"maxfun": steps, "maxiter": steps},
        )
    return best


def _curvature_scaling(evaluation: PeriodEvaluation, links: list[IntArray]) -> FloatArray:
    """Return the factors that give all weights about the same curvature. L-BFGS-B then needs only a few steps."""
    edges = evaluation.objective.edges
    delivery = evaluation.objective.delivery
    curvature = np.concatenate(
        [delivery[e] * evaluation.half_hessian_entries(t, edges[e], edges[e]) for t, e in enumerate(links)]
    )
    return np.asarray(np.sqrt(2 * np.abs(curvature) + 0.2 * np.abs(curvature).mean() + 1e-12))


def mixing_matrix(nodes: int, edges: IntArray, weights: FloatArray) -> MixingMatrix:
    """Return the symmetric round with these weights on the edges, rounded down to four decimals.

    Examples
    --------
    >>> mixing_matrix(3, np.array([[0, 1], [1, 2]]), np.array([0.7, 0.0])).to_dense().tolist()
    [[0.3, 0.7, 0.0], [0.7, 0.3, 0.0], [0.0, 0.0, 1.0]]
    """
    edge_numerators = np.floor(weights * WEIGHT_DENOMINATOR + 1e-6).astype(np.int64)
    own = np.arange(nodes)
    self_numerators = WEIGHT_DENOMINATOR - np.bincount(edges.ravel(), edge_numerators.repeat(2), nodes).astype(np.int64)
    target, source = np.concatenate((edges, edges[:, ::-1], np.column_stack((own, own)))).T
    numerators = np.concatenate((edge_numerators, edge_numerators, self_numerators))
    used = numerators != 0
    return MixingMatrix.from_quotients(nodes, target[used], source[used], numerators[used], WEIGHT_DENOMINATOR)
