"""Closed-form weights: the best constant, which is optimal on edge-transitive graphs, and simple baselines."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from topokit.graphs.adjacency import adjacency_of_edges
from topokit.matrix import FloatArray
from topokit.spectral import laplacian_extremes, slem
from topokit.weights.optimal.certificate import Certificate, SolverIterate
from topokit.weights.optimal.problem import WeightProblem

EIGENVALUE_TOLERANCE = 1e-9  # eigenvalues within this relative distance count as equal
FEASIBILITY_TOLERANCE = 1e-12  # tolerance on constraint violations


class WeightsWithSlem(NamedTuple):
    """Edge weights and the SLEM of their mixing matrix."""

    weights: FloatArray
    slem: float


def best_constant_weight(problem: WeightProblem) -> SolverIterate:
    """Give all edges the best constant weight, with a certificate that is tight if the graph is edge-transitive.

    Without limits, the weight is 2/(mu_2 + mu_n) and the SLEM is (mu_n - mu_2)/(mu_n + mu_2). If a limit forces a
    smaller weight, the SLEM is 1 - weight * mu_2. The dual point averages the extreme eigenvectors over the
    automorphisms, that is, over their whole eigenspaces. The certificate shows whether the weight is optimal. If
    self-loops are forbidden, the weight may violate the limits.
    """
    num_edges = len(problem.edges)
    degree = problem.degrees()
    max_degree = int(degree.max())
    values, vectors = np.linalg.eigh(problem.laplacian(np.ones(num_edges)))
    mu_2, mu_n = float(values[1]), float(values[-1])
    unconstrained_weight = 2 / (mu_2 + mu_n)
    cap = np.inf if problem.upper is None else float(problem.upper.min())
    if problem.self_weights == "free":
        weight = min(unconstrained_weight, cap)
    elif problem.self_weights == "nonnegative":
        weight = min(unconstrained_weight, cap, 1 / max_degree)
    else:
        weight = 1 / max_degree
    if abs(weight - unconstrained_weight) <= FEASIBILITY_TOLERANCE * weight:  # on a path, they differ only by rounding
        unconstrained_weight = weight
    # mu_2 determines the SLEM if the weight is below the best constant, and mu_n does if the weight is above it.
    if weight == unconstrained_weight:
        mu_2_share = mu_n / (mu_2 + mu_n)
    elif weight < unconstrained_weight:
        mu_2_share = 1.0
    else:
        mu_2_share = 0.0
    mu_2_vectors = vectors[:, 1:][:, values[1:] <= mu_2 * (1 + EIGENVALUE_TOLERANCE)]
    mu_n_vectors = vectors[:, 1:][:, values[1:] >= mu_n * (1 - EIGENVALUE_TOLERANCE)]
    positive = _scale_to_trace(mu_2_vectors, mu_2_share)
    negative = _scale_to_trace(mu_n_vectors, 1 - mu_2_share)
    edge_gain = (mu_2_share * mu_2 - (1 - mu_2_share) * mu_n) / num_edges
    prices = np.zeros(problem.nodes)
    if problem.self_weights == "zero" or weight < min(unconstrained_weight, cap):
        # The limit binds at the nodes of the largest degree: at one end of every edge, or at both.
        has_max_degree = degree == max_degree
        binding_ends = 2 if has_max_degree.all() else 1
        prices[has_max_degree] = edge_gain / binding_ends
    certificate = Certificate.symmetric(problem, positive, negative, prices)
    upper = max(abs(1 - weight * mu_2), abs(1 - weight * mu_n))
    return SolverIterate(np.full(num_edges, weight), upper, certificate.bound(upper), lambda: certificate)


def _scale_to_trace(vectors: FloatArray, trace: float) -> FloatArray:
    """Scale orthonormal columns F so that F F^T has the given trace. A trace of 0 needs no columns."""
    if not trace:
        vectors = vectors[:, :0]
    return np.asarray(vectors * np.sqrt(trace / max(1, vectors.shape[1])))


def best_closed_form_weights(problem: WeightProblem) -> WeightsWithSlem | None:
    """Return the best feasible closed-form weights and their SLEM, or None if no closed-form weights are feasible.

    The candidates are the constants 2/(mu_2 + mu_n) and 1/(largest degree), and Metropolis-Hastings weights, all
    clipped to the bounds.
    """
    mu_2, mu_n = laplacian_extremes(adjacency_of_edges(problem.nodes, problem.edges))
    degree = problem.degrees()
    larger_degree = degree[problem.edges].max(axis=1)
    max_weight = np.inf if problem.upper is None else problem.upper
    candidates = []
    for weights in (2 / (mu_2 + mu_n), 1 / degree.max(), 1 / larger_degree, problem.metropolis_weights()):
        clipped = np.minimum(np.resize(weights, larger_degree.size), max_weight)
        if problem.excess(clipped) <= FEASIBILITY_TOLERANCE:
            candidates.append(WeightsWithSlem(clipped, slem(problem.matrix(clipped))))
    return min(candidates, key=lambda candidate: candidate.slem, default=None)
