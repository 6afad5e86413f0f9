"""Among weights of nearly the same SLEM, prefer those that keep the nodes' models closer in training.

The SLEM depends only on the extreme eigenvalues of W, so many weights are optimal, and more are within the certificate
width. Their steady distances depend on all eigenvalues, and differ by several percent. One step downhill from where a
solver happens to stop recovers most of that.
"""

from __future__ import annotations

import numpy as np

from topokit.matrix import FloatArray
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.skew.steady import WORST_BIAS_EXPONENT
from topokit.weights.optimal.certificate import SolverIterate
from topokit.weights.optimal.one_weight import FEASIBILITY_TOLERANCE
from topokit.weights.optimal.problem import WeightProblem

MIN_GAIN = 0.002  # a step must lower the cost by this fraction, so a unique optimum keeps its digits


def lower_steady_distance(problem: WeightProblem, iterate: SolverIterate, max_slem: float) -> FloatArray:
    """Return feasible weights with a lower steady distance and a SLEM of at most `max_slem`, or the iterate's own."""
    if iterate.precondition is None or max_slem >= 1:
        return iterate.weights
    matrix = np.eye(problem.nodes) - 1 / problem.nodes - problem.laplacian(iterate.weights)
    values, vectors = np.linalg.eigh(matrix)
    derivatives = 2 * values / (1 - (DEFAULT_DECAY * values) ** 2) ** 2  # of the noise, by each eigenvalue
    descent = problem.edge_gains((vectors * derivatives) @ vectors.T)
    direction = iterate.precondition(descent)
    slope = float(direction @ descent)
    if not slope > 0:
        return iterate.weights

    change = problem.laplacian(direction)
    # The noise is convex, and curves at least as much as the squared Frobenius norm. That limits the useful lengths.
    length = slope / (2 * float(np.vdot(change, change)))
    min_length = MIN_GAIN * _noise(values) / slope
    best_weights = iterate.weights
    best_cost = (1 - MIN_GAIN) * _cost(values, max_slem)
    while length > min_length:
        weights = iterate.weights + length * direction
        if problem.excess(weights) <= FEASIBILITY_TOLERANCE:
            trial_values = np.asarray(np.linalg.eigvalsh(matrix - length * change), dtype=np.float64)
            cost = _cost(trial_values, max_slem)
            if cost < best_cost:
                best_weights = weights
                best_cost = cost
            elif best_weights is not iterate.weights:  # the best length is passed
                break
        length /= 2
    return best_weights


def _noise(values: FloatArray) -> float:
    """Return the noise term of the steady distance, up to a constant factor, from the eigenvalues of W - J."""
    return float(np.sum(values**2 / (1 - (DEFAULT_DECAY * values) ** 2)))


def _cost(values: FloatArray, max_slem: float) -> float:
    """Return the steady distance over the spectral gap: a step must gain more in one than it loses in the other."""
    slem = np.abs(values).max()
    if slem > max_slem:
        return np.inf
    bias = np.max((values / (1 - DEFAULT_DECAY * values)) ** 2)
    return float(_noise(values) ** (1 - WORST_BIAS_EXPONENT) * bias**WORST_BIAS_EXPONENT / (1 - slem))
