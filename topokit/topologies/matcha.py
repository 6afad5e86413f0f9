"""MATCHA: activate the matchings of a graph at random, so that a round costs only a fraction of the whole graph.

A graph is decomposed into matchings; all exchanges of one matching can run at the same time. The budget limits how many
matchings are active on average. The activation probabilities are chosen to maximise the connectivity of the expected
graph, and the mixing weight is then chosen to minimise the expected contraction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command
from scipy import sparse

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import adjacency_of_edges, weighted_laplacian
from topokit.graphs.matchings import decompose_by_maximum_matchings, decompose_into_matchings
from topokit.graphs.message_lists import require_connected
from topokit.kinds import Matchings
from topokit.matrix import FloatArray, Graph, IntArray
from topokit.registry import Promise, topology
from topokit.system.sizes import MATCHA_NODES_LIMIT
from topokit.topologies.common import round_to_six_digits
from topokit.topologies.underlying import graph_size_error, underlying_graph
from topokit.weights import optimal

# the solver's relative tolerance; a tighter one adds rounding errors to the centre of the optimal set
SOLVER_TOLERANCE = 1e-8
# the largest relative gap to the bound that is accepted if rounding errors stop the solver early
MAX_RELATIVE_DUALITY_GAP = 1e-4
EIGENVALUE_ROUNDING_ERROR = 1e-13  # the rounding error of eigenvalues, relative to the largest degree
# another split must mix this many times as fast, so that rounding errors do not decide between equal ones
MIN_MIXING_SPEEDUP = 1.01
MAX_SPLITS_TRIED = 8  # the most splits that are tried besides the edge colouring
# the most edges in all those splits together, because maximum matchings of large graphs are slow
MAX_TOTAL_SPLIT_EDGES = 1000


def _validated_matchings(matchings: Sequence[Any], nodes: int, probabilities: Sequence[float]) -> Matchings:
    """Validate the matchings, and raise an error if those with positive probability do not connect the nodes."""
    kind = Matchings(nodes, matchings, probabilities, 1, seed=0)
    require_connected(adjacency_of_edges(nodes, kind.edges[kind.chances > 0]))
    return kind


def _check_budget_range(budget: float) -> None:
    if not 0 < budget <= 1:
        raise InputError(f"budget must be more than 0 and at most 1 (all matchings active), got {budget}")


def activation_probabilities(matchings: Sequence[Any], nodes: int, budget: float) -> tuple[FloatArray, float, float]:
    """Choose the probabilities p of M matchings that maximise mu_2(sum_j p_j L_j) subject to sum_j p_j <= budget * M.

    Returns p, mu_2, and an upper bound on mu_2 for any choice of p. If the optimum is not unique, the centre of the
    optimal set is returned, so matchings that a symmetry of the problem interchanges get the same probability.
    """
    _check_budget_range(budget)
    ones = np.ones(len(matchings))
    edges = _validated_matchings(matchings, nodes, ones.tolist()).edges
    matching_of_edge = np.arange(len(matchings)).repeat([len(pairs) for pairs in matchings])
    if budget == 1:
        # Raising a probability never lowers an eigenvalue, so it is optimal to activate all matchings.
        mu2 = float(np.linalg.eigvalsh(weighted_laplacian(nodes, edges, ones[matching_of_edge]).toarray())[1])
        return ones, mu2, mu2
    limits = sparse.csr_array(np.vstack((np.eye(ones.size), ones)))
    bounds = np.append(ones, budget * ones.size)
    problem = optimal.connectivity.ConnectivityProblem(nodes, edges, limits, bounds, matching_of_edge)
    best = optimal.connectivity.maximal_connectivity(problem, tolerance=SOLVER_TOLERANCE)
    max_degree = float(np.bincount(edges.ravel()).max())
    if best.bound - best.mu2 > MAX_RELATIVE_DUALITY_GAP * best.mu2 + EIGENVALUE_ROUNDING_ERROR * max_degree:
        raise ConvergenceError(
            "the activation probabilities of the matchings cannot be proved optimal because of rounding errors: they "
            f"reach an algebraic connectivity of {best.mu2:.6g}, and the upper bound is {best.bound:.6g}; try another "
            "budget"
        )
    return best.values, best.mu2, best.bound


def mixing_weight(matchings: Sequence[Any], nodes: int, probabilities: Sequence[float]) -> tuple[float, float]:
    """Return the weight alpha of W = I - alpha sum_j B_j L_j that minimises rho = ||E[W^T W] - J||_2, and rho.

    With Lbar = sum_j p_j L_j and Ltilde = sum_j p_j (1 - p_j) L_j, independence and L_j^2 = 2 L_j give
    E[W^T W] = I - 2 alpha Lbar + alpha^2 (Lbar^2 + 2 Ltilde), whose largest eigenvalue is convex in alpha: the sign of
    its derivative along the eigenvector tells on which side the minimum is.
    """
    kind = _validated_matchings(matchings, nodes, probabilities)
    edges = kind.edges
    p = kind.chances
    mean = weighted_laplacian(nodes, edges, p).toarray()
    second_moment = mean @ mean + 2 * weighted_laplacian(nodes, edges, p * (1 - p)).toarray()
    centring = np.eye(nodes) - 1 / nodes

    def top_eigenpair(alpha: float) -> tuple[float, FloatArray]:
        expected = centring - 2 * alpha * mean + alpha**2 * second_moment
        values, vectors = np.linalg.eigh(expected)
        return float(values[-1]), vectors[:, -1]

    def slope(alpha: float) -> float:
        _, x = top_eigenpair(alpha)
        return float(alpha * (x @ second_moment @ x) - x @ mean @ x)

    # Bracket the minimum, with mu_n the largest eigenvalue of Lbar. Below alpha = 1/(mu_n + 2), a larger alpha improves
    # the contraction in every direction. At alpha = 2/mu_n, even the expected matrix E[W] does not contract.
    mu_n = float(np.linalg.eigvalsh(mean)[-1])
    weight = float(scipy.optimize.brentq(slope, 0.5 / (mu_n + 2), 2 / mu_n, xtol=1e-15))
    rho, _ = top_eigenpair(weight)
    return weight, max(rho, 0.0)


def matcha_rounds(matchings: Sequence[Any], nodes: int, budget: float, seed: int = 0) -> Matchings:
    """Build MATCHA's rounds from matchings: choose probabilities within the budget, then the mixing weight.

    Both are rounded to six digits, so that machines with different rounding errors build the same schedule.
    """
    probabilities, mu2, bound = activation_probabilities(matchings, nodes, budget)
    p = round_to_six_digits(probabilities).tolist()
    weight, _ = mixing_weight(matchings, nodes, p)
    kind = Matchings(nodes, matchings, p, float(f"{weight:.6g}"), seed)
    kind.remarks = optimal.connectivity.connectivity_provenance(mu2, bound)
    return kind


def fastest_matcha_rounds(graph: Graph, budget: float, seed: int, *, exact: bool = True) -> Matchings:
    """Try several splits into matchings, and return the rounds that mix fastest in at most the same time per round.

    An edge colouring has few matchings, but of similar sizes. With some large matchings, the same budget activates
    more edges. No single way of finding those is best on all graphs. `exact` is passed to
    `decompose_by_maximum_matchings`.

    Examples
    --------
    >>> from networkx import cycle_graph
    >>> fastest_matcha_rounds(cycle_graph(8), 0.5, 0).probabilities
    (0.5, 0.5)
    """
    colouring = decompose_into_matchings(graph)
    best = matcha_rounds(colouring, len(graph), budget, seed)
    if budget == 1 or min(map(len, colouring)) == len(graph) // 2:  # no other split activates more edges
        return best
    contraction = cache(_expected_contraction)
    for split in _alternative_matching_splits(graph, exact):
        if len(split) > len(colouring):  # its rounds would take longer
            continue
        with suppress(ConvergenceError):
            candidate = matcha_rounds(split, len(graph), budget, seed)
            if contraction(candidate) < contraction(best) ** MIN_MIXING_SPEEDUP:
                best = candidate
    return best


def _alternative_matching_splits(graph: Graph, exact: bool) -> Iterator[list[IntArray]]:
    priorities: list[Callable[[Graph, int], int]] = [
        lambda rest, node: len(rest[node]),  # busy nodes first, which keeps the matchings few
        lambda rest, node: len(graph) - len(graph[node]),  # poorly connected nodes first
    ]
    for attempt in range(min(MAX_SPLITS_TRIED, MAX_TOTAL_SPLIT_EDGES // graph.number_of_edges())):
        yield decompose_by_maximum_matchings(graph, priorities[attempt % 2], seed=attempt, exact=exact)


def _expected_contraction(kind: Matchings) -> float:
    _, rho = mixing_weight(kind.matchings, kind.nodes, list(map(float, kind.probabilities)))
    return rho


def _matcha_size_error(
    nodes: int, graph: str | Graph = "erdos-renyi", budget: float = 0.5, seed: int = 0
) -> str | None:
    _check_budget_range(budget)
    MATCHA_NODES_LIMIT.check(nodes)
    return graph_size_error(nodes, graph)


def _matcha_promise(nodes: int, graph: str | Graph = "erdos-renyi", budget: float = 0.5, seed: int = 0) -> Promise:
    degrees = dict(underlying_graph(nodes, graph, seed, "matcha").degree)
    return Promise(degree=max(degrees.values()), period=None)


@topology(
    "matcha",
    "random",
    summary="activates random matchings of a graph; the budget is the average fraction of matchings in use",
    source="Wang, Sahu, Yang, Joshi, Kar 2019 (arXiv 1905.09435)",
    obstacle=_matcha_size_error,
    sizes="as its graph",
    degree="<= degree of its graph",
    period="random",
    promise=_matcha_promise,
    ranked=False,
    takes_graph=True,
)
def matcha_topology(nodes: int, graph: str | Graph = "erdos-renyi", budget: float = 0.5, seed: int = 0) -> Matchings:
    """Decompose a graph into matchings and choose their activation probabilities and the mixing weight.

    In a round every matching is active with its probability, independently, and W = I - alpha (sum of the Laplacians
    of the active ones). The probabilities maximise the algebraic connectivity of the expected graph within the budget,
    alpha minimises ||E[W^T W] - J||_2. `matcha_rounds` does the same with matchings of your own.

    Activating all matchings is not always best. The mixing weight has to suit every combination of matchings that can
    be active together, so omitting matchings that add little connectivity allows a larger weight.

    On graphs with up to 1,000 edges, topokit searches for matchings that mix faster without lengthening a round.
    Elastic sites always use the matchings of an edge colouring.

    Parameters
    ----------
    graph : str or networkx.Graph, default "erdos-renyi"
        Connected, undirected, nodes numbered 0 to n - 1; or the name of an undirected static topology.
    budget : float, default 0.5
        Fraction of the matchings that are active on average, above 0 and at most 1. In the paper's model, matchings run
        one after the other, so this is also the communication time relative to the whole graph.
    seed : int, default 0
        Seed for the active matchings of each round, and for the graph if it is random.

    Examples
    --------
    >>> kind = matcha_topology(8, graph="ring", budget=0.5)
    >>> len(kind.matchings), kind.probabilities, kind.weight
    (2, (0.5, 0.5), 0.607369)
    """
    return fastest_matcha_rounds(underlying_graph(nodes, graph, seed, "matcha"), budget, seed)
