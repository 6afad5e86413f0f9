"""Closed-form weights: the best constant, which is optimal on edge-transitive graphs, and simple baselines."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from topokit.graphs.adjacency import adjacency_of_edges
from topokit.matrix import FloatArray
from topokit.spectral import laplacian_extremes, slem
from topokit.weights.optimal.certificate import Certificate, Iterate
from topokit.weights.optimal.problem import WeightProblem

SAME = 1e-9  # eigenvalues within this relative distance count as equal
KEPT = 1e-12  # tolerance on constraint violations


class WeightsWithSlem(NamedTuple):
    """Edge weights and the SLEM of their mixing matrix."""

    weights: FloatArray
    slem: float


def one_weight(problem: WeightProblem) -> Iterate:
    """Give all edges the best constant weight, with a certificate that is tight if the graph is edge-transitive.

    Without limits, the weight is 2/(mu_2 + mu_n) and the SLEM is (mu_n - mu_2)/(mu_n + mu_2). If a limit forces a
    smaller weight, the SLEM is 1 - weight * mu_2. The dual point averages the extreme eigenvectors over the
    automorphisms, that is, over their whole eigenspaces. The certificate shows whether the weight is optimal. If
    self-loops are forbidden, the weight may violate the limits.
    """
    count = len(problem.edges)
    degree = problem.degrees()
    most = int(degree.max())
    values, vectors = np.linalg.eigh(problem.laplacian(np.ones(count)))
    low, high = float(values[1]), float(values[-1])
    best = 2 / (low + high)
    cap = np.inf if problem.upper is None else float(problem.upper.min())
    if problem.self_weights == "free":
        weight = min(best, cap)
    elif problem.self_weights == "nonnegative":
        weight = min(best, cap, 1 / most)
    else:
        weight = 1 / most
    # mu_2 determines the SLEM if the weight is below the best constant, and mu_n does if the weight is above it.
    if weight == best:
        part = high / (low + high)
    elif weight < best:
        part = 1.0
    else:
        part = 0.0
    slow = vectors[:, 1:][:, values[1:] <= low * (1 + SAME)]
    fast = vectors[:, 1:][:, values[1:] >= high * (1 - SAME)]
    positive = _scaled(slow, part)
    negative = _scaled(fast, 1 - part)
    worth = (part * low - (1 - part) * high) / count
    prices = np.zeros(problem.nodes)
    if problem.self_weights == "zero" or weight < min(best, cap):
        # The limit binds at the nodes of the largest degree: at one end of every edge, or at both.
        has_max_degree = degree == most
        binding_ends = 2 if has_max_degree.all() else 1
        prices[has_max_degree] = worth / binding_ends
    certificate = Certificate.symmetric(problem, positive, negative, prices)
    upper = max(abs(1 - weight * low), abs(1 - weight * high))
    return Iterate(np.full(count, weight), upper, certificate.bound(upper), lambda: certificate)


def _scaled(vectors: FloatArray, part: float) -> FloatArray:
    """Scale orthonormal columns F so that F F^T has the given trace. A trace of 0 needs no columns."""
    if not part:
        vectors = vectors[:, :0]
    return np.asarray(vectors * np.sqrt(part / max(1, vectors.shape[1])))


def simple_weights(problem: WeightProblem) -> WeightsWithSlem | None:
    """Return the best feasible closed-form weights and their SLEM, or None if no closed-form weights are feasible.

    The candidates are the constants 2/(mu_2 + mu_n) and 1/(largest degree), and Metropolis-Hastings weights, all
    clipped to the bounds.
    """
    low, high = laplacian_extremes(adjacency_of_edges(problem.nodes, problem.edges))
    degree = problem.degrees()
    larger_degree = degree[problem.edges].max(axis=1)
    max_weight = np.inf if problem.upper is None else problem.upper
    candidates = []
    for weights in (2 / (low + high), 1 / degree.max(), 1 / larger_degree, problem.metropolis_weights()):
        clipped = np.minimum(np.resize(weights, larger_degree.size), max_weight)
        if problem.excess(clipped) <= KEPT:
            candidates.append(WeightsWithSlem(clipped, slem(problem.matrix(clipped))))
    return min(candidates, key=lambda candidate: candidate.slem, default=None)
