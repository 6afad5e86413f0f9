"""Chebyshev acceleration: agreement on a given graph in about the square root of the rounds that one matrix needs.

Round k is I - L / r_k for a Laplacian L, so a period multiplies the mode with the eigenvalue mu by the polynomial
p(mu) = prod_k (1 - mu / r_k). Of all polynomials with p(0) = 1, Chebyshev's is the smallest between the smallest and
the largest nonzero eigenvalue. If the roots r_k are the eigenvalues themselves, the period computes the exact mean.
"""

from __future__ import annotations

from contextlib import suppress
from math import acosh, ceil, exp, inf, log2
from typing import NamedTuple

import numpy as np
from scipy import sparse

from topokit.convergence import ERROR_REDUCTION_FACTOR
from topokit.errors import ConvergenceError, GraphError
from topokit.graphs.adjacency import weighted_laplacian
from topokit.graphs.message_lists import messages_of
from topokit.matrix import FloatArray, Graph, IntArray, MixingMatrix
from topokit.registry import Promise, topology
from topokit.system.sizes import CHEBYSHEV_NODES_LIMIT, CHEBYSHEV_NONZEROS_LIMIT
from topokit.topologies.underlying import graph_size_error, underlying_graph
from topokit.weights import optimal

EIGENVALUE_TOLERANCE = 1e-11  # eigenvalues that are closer than this share of the largest one count as one
# Up to these sizes, optimal weights take about a second.
MAX_NODES_TO_OPTIMISE = 100
MAX_EDGES_TO_OPTIMISE = 600
NUM_PROBE_VECTORS = 16  # random vectors with which a period is tried
PROBE_ERROR_MARGIN = 3  # the error on them may be this many times smaller than the largest one


class PeriodPolynomial(NamedTuple):
    """The roots of a period in the order of its rounds, the edge weights of its Laplacian, and the error it leaves."""

    roots: FloatArray
    weights: FloatArray
    error: float


def _chebyshev_size_error(
    nodes: int, graph: str | Graph = "erdos-renyi", rounds: int | None = None, seed: int = 0
) -> str | None:
    CHEBYSHEV_NODES_LIMIT.check(nodes)
    return graph_size_error(nodes, graph)


def _chebyshev_promise(
    nodes: int, graph: str | Graph = "erdos-renyi", rounds: int | None = None, seed: int = 0
) -> Promise:
    links = underlying_graph(nodes, graph, seed, "chebyshev")
    edges = messages_of(links, "chebyshev").edges
    period = len(_best_polynomial(links, edges, rounds).roots)
    max_degree = max(dict(links.degree).values())
    return Promise(max_degree, period, mean_degree=2 * links.number_of_edges() / nodes)


@topology(
    "chebyshev",
    "sequence",
    summary="fast agreement on a given graph; single rounds amplify errors, so plain gossip runs all in each step",
    source="Scaman, Bach, Bubeck, Lee, Massoulié 2017 (arXiv 1702.08704)",
    obstacle=_chebyshev_size_error,
    sizes="as its graph",
    degree="degree of its graph",
    period="until the error is 1000 times smaller",
    exact="with one round per distinct Laplacian eigenvalue",
    promise=_chebyshev_promise,
    ranked=False,
    takes_graph=True,
    period_is_step=True,
    least={"rounds": 1},
)
def chebyshev_topology(
    nodes: int, graph: str | Graph = "erdos-renyi", rounds: int | None = None, seed: int = 0
) -> tuple[MixingMatrix, ...]:
    """Build rounds that use all links of a graph, with weights that change so that the nodes agree sooner.

    Only the values at the end of a period are close to the mean. Single rounds have negative weights and amplify
    errors, so the schedule does not suit links that fail. Plain gossip runs the whole period in each step, if it
    has at most 64 rounds. Other algorithms, and longer periods, do not suit training.

    Parameters
    ----------
    graph : str or networkx.Graph, default "erdos-renyi"
        Connected, undirected, nodes numbered 0 to n - 1; or the name of an undirected static topology.
    rounds : int, optional
        The longest period. Default: the shortest one that reduces the error 1000-fold.
    seed : int, default 0
        Seed for the graph, if it is random.

    Notes
    -----
    If the period has room for one round per distinct nonzero eigenvalue of the Laplacian, it has just those, and the
    mean is exact up to rounding. If they are integers, the weights are fractions, and `topokit.analyze` proves it. On
    large irregular graphs, rounding errors ruin such a period; Chebyshev's roots are then used instead.

    Up to 100 nodes and 600 edges, the Laplacian has the optimal edge weights of ``fdla`` if they save rounds.

    Long periods lose digits. On a path of 200 nodes, float32 leaves an error of 3e-5 instead of 1e-13.

    Examples
    --------
    >>> [len(chebyshev_topology(16, graph)) for graph in ("path", "ring", "hypercube")]
    [15, 8, 4]
    """
    links = underlying_graph(nodes, graph, seed, "chebyshev")
    edges = messages_of(links, "chebyshev").edges
    best = _best_polynomial(links, edges, rounds)
    CHEBYSHEV_NONZEROS_LIMIT.check(len(best.roots) * (nodes + 2 * len(edges)))
    return tuple(_round_for_root(nodes, edges, best.weights, root) for root in best.roots)


def _best_polynomial(graph: Graph, edges: IntArray, rounds: int | None) -> PeriodPolynomial:
    """Return the shortest period that reduces the error 1000-fold, or the best one of at most `rounds` rounds."""
    nodes = len(graph)
    ones = np.ones(len(edges))
    eigenvalues = _nonzero_laplacian_eigenvalues(nodes, edges, ones)
    best = _chebyshev_polynomial(eigenvalues, ones, rounds)
    weights = _optimal_edge_weights(graph, edges)
    if weights is not None:
        weighted = _chebyshev_polynomial(_nonzero_laplacian_eigenvalues(nodes, edges, weights), weights, rounds)
        if rounds is None:
            if len(weighted.roots) < len(best.roots):
                best = weighted
        elif weighted.error < 0.99 * best.error:
            best = weighted
    distinct = _distinct_eigenvalues(eigenvalues)
    if len(distinct) > (rounds or len(best.roots)):
        return best
    exact = _polynomial_with_measured_error(nodes, edges, _sort_in_leja_order(distinct))
    target_error = 1 / ERROR_REDUCTION_FACTOR if rounds is None else 1e-9
    if PROBE_ERROR_MARGIN * exact.error <= max(best.error, target_error):
        return exact
    return best


def _nonzero_laplacian_eigenvalues(nodes: int, edges: IntArray, weights: FloatArray) -> FloatArray:
    """Return the nonzero eigenvalues of the Laplacian, in ascending order."""
    return np.asarray(np.linalg.eigvalsh(weighted_laplacian(nodes, edges, weights).toarray())[1:])


def _optimal_edge_weights(graph: Graph, edges: IntArray) -> FloatArray | None:
    """Return the weights whose Laplacian has the smallest ratio of eigenvalues, unless they would take long."""
    if len(graph) <= MAX_NODES_TO_OPTIMISE and len(edges) <= MAX_EDGES_TO_OPTIMISE:
        with suppress(ConvergenceError, GraphError):
            weights = optimal.solve.fdla_for_named_schedule(graph).to_dense()[edges[:, 0], edges[:, 1]]
            return np.asarray((weights / weights.max()).round(3))  # later digits differ between machines
    return None


def _chebyshev_polynomial(eigenvalues: FloatArray, weights: FloatArray, rounds: int | None) -> PeriodPolynomial:
    """Return the Chebyshev polynomial for the interval of the eigenvalues."""
    # With a margin and few digits, the interval holds all eigenvalues, and is the same on all machines.
    low = float(f"{eigenvalues[0] * (1 - 1e-5):.6g}")
    high = float(f"{eigenvalues[-1] * (1 + 1e-5):.6g}")
    rate = acosh((high + low) / (high - low))
    degree = rounds or ceil(acosh(ERROR_REDUCTION_FACTOR) / rate)
    CHEBYSHEV_NONZEROS_LIMIT.check(degree * len(weights))
    roots = (high + low + (high - low) * np.cos(np.pi * (np.arange(degree) + 0.5) / degree)) / 2
    decay = exp(-degree * rate)
    error = 2 * decay / (1 + decay**2)  # 1 / cosh, which would overflow
    return PeriodPolynomial(_sort_in_leja_order(roots), weights, error)


def _distinct_eigenvalues(eigenvalues: FloatArray) -> FloatArray:
    """Return each of the ascending eigenvalues once, as integers if they all are."""
    tolerance = EIGENVALUE_TOLERANCE * eigenvalues[-1]
    group_starts = np.flatnonzero(np.diff(eigenvalues) > tolerance) + 1
    means = np.array([group.mean() for group in np.split(eigenvalues, group_starts)])
    if np.abs(means - means.round()).max() < tolerance:
        return np.asarray(means.round())
    return means


def _sort_in_leja_order(roots: FloatArray) -> FloatArray:
    """Return the roots in Leja's order: the largest, and then always the one that is farthest from those before it.

    The distance is the product of the differences. In ascending or descending order, the values or their rounding
    errors would grow exponentially during a period.
    """
    remaining = np.sort(roots)[::-1]
    log_distance = np.zeros(len(remaining))
    order = []
    while remaining.size:
        k = int(np.argmax(log_distance > log_distance.max() - 1e-6))  # all machines break ties alike
        order.append(remaining[k])
        remaining = np.delete(remaining, k)
        log_distance = np.delete(log_distance, k) + np.log(np.abs(remaining - order[-1]))
    return np.array(order)


def _polynomial_with_measured_error(nodes: int, edges: IntArray, roots: FloatArray) -> PeriodPolynomial:
    """Return the polynomial with the error that its rounds leave in float64, measured on random values."""
    ones = np.ones(len(edges))
    CHEBYSHEV_NONZEROS_LIMIT.check(len(roots) * len(edges))
    values = np.random.RandomState(0).standard_normal((nodes, NUM_PROBE_VECTORS))
    mean = values.mean(axis=0)
    with np.errstate(over="ignore", invalid="ignore"):
        for root in roots:
            values = _round_for_root(nodes, edges, ones, root).operator @ values
        error = float(np.linalg.norm(values - mean) / np.sqrt(NUM_PROBE_VECTORS))
    return PeriodPolynomial(roots, ones, error if np.isfinite(error) else inf)


def _round_for_root(nodes: int, edges: IntArray, weights: FloatArray, root: float) -> MixingMatrix:
    """Return I - L / root, with fractions if the root is an integer and all edges have the weight 1."""
    eye = sparse.eye_array(nodes)
    if root == round(root) and (weights == 1).all():
        numerators = sparse.coo_array(root * eye - weighted_laplacian(nodes, edges, weights))
        integers = numerators.data.astype(np.int64)
        return MixingMatrix.from_quotients(nodes, numerators.row, numerators.col, integers, round(root))
    # Large weights would sum to 1 only roughly. Multiples of this unit are added without a rounding error.
    max_weighted_degree = np.bincount(edges.ravel(), np.abs(weights).repeat(2)).max()
    unit = 2.0 ** (ceil(log2(1 + max_weighted_degree / root)) - 52)
    rounded_weights = (weights / root / unit).round() * unit
    return MixingMatrix.from_matrix(eye - weighted_laplacian(nodes, edges, rounded_weights))
