"""Closed-form weights: the best constant, which is optimal on edge-transitive graphs, and simple baselines."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from topokit.graphs.adjacency import adjacency_of_edges
from topokit.matrix import FloatArray
from topokit.spectral import laplacian_bounds, slem
from topokit.system.search import Search
from topokit.weights.optimal.certificate import Certificate, SolverIterate
from topokit.weights.optimal.problem import WeightProblem

EIGENVALUE_TOLERANCE = 1e-9  # eigenvalues within this relative distance count as equal
FEASIBILITY_TOLERANCE = 1e-12  # tolerance on constraint violations
MAX_UNTIMED_NODES = 400  # a SLEM then takes milliseconds, and a longer time only shows a busy machine
TIME_MARGIN = 1.5  # another SLEM may take this many times as long as the slowest so far


class WeightsWithSlem(NamedTuple):
    """Edge weights and the SLEM of their mixing matrix, which took `seconds` to compute."""

    weights: FloatArray
    slem: float
    seconds: float


# A search needs the closed-form weights for its start, and again to compare them with its result.
_CLOSED_FORM_CACHE: WeakKeyDictionary[Search[Any], WeightsWithSlem | None] = WeakKeyDictionary()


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


def best_closed_form_weights(problem: WeightProblem, search: Search[Any] | None = None) -> WeightsWithSlem | None:
    """Return the best feasible closed-form weights and their SLEM, or None if no closed-form weights are feasible.

    The candidates are the constants 2/(mu_2 + mu_n) and 1/(largest degree), and Metropolis-Hastings weights, all
    clipped to the bounds. After the first, only those are compared for which the problem's `search` has time.
    """
    search = search or Search()
    if search not in _CLOSED_FORM_CACHE:
        _CLOSED_FORM_CACHE[search] = _compare_closed_forms(problem, search)
    return _CLOSED_FORM_CACHE[search]


def _compare_closed_forms(problem: WeightProblem, search: Search[Any]) -> WeightsWithSlem | None:
    def best_constant() -> float:
        mu_2, mu_n = laplacian_bounds(adjacency_of_edges(problem.nodes, problem.edges)).estimates
        return 2 / (mu_2 + mu_n)

    degree = problem.degrees()
    larger_degree = degree[problem.edges].max(axis=1)
    max_weight = np.inf if problem.upper is None else problem.upper
    # The most useful rules come first. Of equally good ones, the lowest key wins.
    rules: dict[int, Callable[[], Any]] = {
        3: problem.metropolis_weights,
        0: best_constant,
        2: lambda: 1 / larger_degree,
        1: lambda: 1 / degree.max(),
    }
    candidates: dict[int, WeightsWithSlem] = {}
    for key, rule in rules.items():
        seconds = max((candidate.seconds for candidate in candidates.values()), default=0.0)
        if rule is best_constant:  # the Laplacian's eigenvalues take as long again
            seconds *= 2
        if not search.has_time_for(TIME_MARGIN * seconds):
            continue
        weights = np.minimum(np.full(larger_degree.size, rule()), max_weight)
        if problem.excess(weights) <= FEASIBILITY_TOLERANCE:
            equal = (candidate for candidate in candidates.values() if np.array_equal(candidate.weights, weights))
            candidates[key] = next(equal, None) or _measure(problem, weights)
    return min((candidates[key] for key in sorted(candidates)), key=lambda candidate: candidate.slem, default=None)


def _measure(problem: WeightProblem, weights: FloatArray) -> WeightsWithSlem:
    begin = time.monotonic()
    modulus = slem(problem.matrix(weights))
    seconds = time.monotonic() - begin if problem.nodes > MAX_UNTIMED_NODES else 0.0
    return WeightsWithSlem(weights, modulus, seconds)
