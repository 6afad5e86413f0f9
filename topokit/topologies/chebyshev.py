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

from topokit.convergence import FACTOR
from topokit.errors import ConvergenceError, GraphError
from topokit.graphs.adjacency import weighted_laplacian
from topokit.graphs.messages import messages_of
from topokit.matrix import FloatArray, Graph, IntArray, MixingMatrix
from topokit.registry import Promise, topology
from topokit.system.sizes import CHEBYSHEV, CHEBYSHEV_PERIOD
from topokit.topologies.underlying import graph_obstacle, underlying_graph
from topokit.weights import optimal

SAME = 1e-11  # eigenvalues that are closer than this share of the largest one count as one
# Up to these sizes, optimal weights take about a second.
OPTIMAL_NODES = 100
OPTIMAL_EDGES = 600
PROBES = 16  # random vectors with which a period is tried
MARGIN = 3  # the error on them may be this many times smaller than the largest one


class Polynomial(NamedTuple):
    """The roots of a period in the order of its rounds, the edge weights of its Laplacian, and the error it leaves."""

    roots: FloatArray
    weights: FloatArray
    error: float


def _no_chebyshev(
    nodes: int, graph: str | Graph = "erdos-renyi", rounds: int | None = None, seed: int = 0
) -> str | None:
    CHEBYSHEV.check(nodes)
    return graph_obstacle(nodes, graph)


def _promise(nodes: int, graph: str | Graph = "erdos-renyi", rounds: int | None = None, seed: int = 0) -> Promise:
    links = underlying_graph(nodes, graph, seed, "chebyshev")
    edges = messages_of(links, "chebyshev").edges
    period = len(_best_polynomial(links, edges, rounds).roots)
    max_degree = max(dict(links.degree).values())
    return Promise(max_degree, period, mean_degree=2 * links.number_of_edges() / nodes)


@topology(
    "chebyshev",
    "sequence",
    summary="fast agreement on a given graph; single rounds amplify errors, so a training step must run all",
    source="Scaman, Bach, Bubeck, Lee, Massoulié 2017 (arXiv 1702.08704)",
    obstacle=_no_chebyshev,
    sizes="as its graph",
    degree="degree of its graph",
    period="until the error is 1000 times smaller",
    exact="with one round per distinct Laplacian eigenvalue",
    promise=_promise,
    ranked=False,
    takes_graph=True,
    least={"rounds": 1},
)
def chebyshev_topology(
    nodes: int, graph: str | Graph = "erdos-renyi", rounds: int | None = None, seed: int = 0
) -> tuple[MixingMatrix, ...]:
    """Build rounds that use all links of a graph, with weights that change so that the nodes agree sooner.

    Only the values at the end of a period are close to the mean. Single rounds have negative weights and amplify
    errors, so the schedule suits training only with a whole period in each step, and does not suit links that fail.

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
    CHEBYSHEV_PERIOD.check(len(best.roots) * (nodes + 2 * len(edges)))
    return tuple(_round(nodes, edges, best.weights, root) for root in best.roots)


def _best_polynomial(graph: Graph, edges: IntArray, rounds: int | None) -> Polynomial:
    """Return the shortest period that reduces the error 1000-fold, or the best one of at most `rounds` rounds."""
    nodes = len(graph)
    ones = np.ones(len(edges))
    values = _eigenvalues(nodes, edges, ones)
    best = _of_interval(values, ones, rounds)
    weights = _optimal_edge_weights(graph, edges)
    if weights is not None:
        weighted = _of_interval(_eigenvalues(nodes, edges, weights), weights, rounds)
        if rounds is None:
            if len(weighted.roots) < len(best.roots):
                best = weighted
        elif weighted.error < 0.99 * best.error:
            best = weighted
    distinct = _distinct(values)
    if len(distinct) > (rounds or len(best.roots)):
        return best
    exact = _tried(nodes, edges, _in_stable_order(distinct))
    target_error = 1 / FACTOR if rounds is None else 1e-9
    if MARGIN * exact.error <= max(best.error, target_error):
        return exact
    return best


def _eigenvalues(nodes: int, edges: IntArray, weights: FloatArray) -> FloatArray:
    """Return the nonzero eigenvalues of the Laplacian, in ascending order."""
    return np.asarray(np.linalg.eigvalsh(weighted_laplacian(nodes, edges, weights).toarray())[1:])


def _optimal_edge_weights(graph: Graph, edges: IntArray) -> FloatArray | None:
    """Return the weights whose Laplacian has the smallest ratio of eigenvalues, unless they would take long."""
    if len(graph) <= OPTIMAL_NODES and len(edges) <= OPTIMAL_EDGES:
        with suppress(ConvergenceError, GraphError):
            weights = optimal.optimal_weights(graph, "fdla").matrix.to_dense()[edges[:, 0], edges[:, 1]]
            return np.asarray((weights / weights.max()).round(3))  # later digits differ between machines
    return None


def _of_interval(values: FloatArray, weights: FloatArray, rounds: int | None) -> Polynomial:
    """Return the Chebyshev polynomial for the interval of the eigenvalues."""
    # With a margin and few digits, the interval holds all eigenvalues, and is the same on all machines.
    low = float(f"{values[0] * (1 - 1e-5):.6g}")
    high = float(f"{values[-1] * (1 + 1e-5):.6g}")
    rate = acosh((high + low) / (high - low))
    count = rounds or ceil(acosh(FACTOR) / rate)
    CHEBYSHEV_PERIOD.check(count * len(weights))
    roots = (high + low + (high - low) * np.cos(np.pi * (np.arange(count) + 0.5) / count)) / 2
    decay = exp(-count * rate)
    error = 2 * decay / (1 + decay**2)  # 1 / cosh, which would overflow
    return Polynomial(_in_stable_order(roots), weights, error)


def _distinct(values: FloatArray) -> FloatArray:
    """Return each of the ascending eigenvalues once, as integers if they all are."""
    tolerance = SAME * values[-1]
    group_starts = np.flatnonzero(np.diff(values) > tolerance) + 1
    means = np.array([group.mean() for group in np.split(values, group_starts)])
    if np.abs(means - means.round()).max() < tolerance:
        return np.asarray(means.round())
    return means


def _in_stable_order(roots: FloatArray) -> FloatArray:
    """Return the roots in Leja's order: the largest, and then always the one that is farthest from those before it.

    The distance is the product of the differences. In ascending or descending order, the values or their rounding
    errors would grow exponentially during a period.
    """
    left = np.sort(roots)[::-1]
    distance = np.zeros(len(left))
    order = []
    while left.size:
        k = int(np.argmax(distance > distance.max() - 1e-6))  # all machines break ties alike
        order.append(left[k])
        left = np.delete(left, k)
        distance = np.delete(distance, k) + np.log(np.abs(left - order[-1]))
    return np.array(order)


def _tried(nodes: int, edges: IntArray, roots: FloatArray) -> Polynomial:
    """Return the polynomial with the error that its rounds leave in float64, measured on random values."""
    ones = np.ones(len(edges))
    CHEBYSHEV_PERIOD.check(len(roots) * len(edges))
    values = np.random.RandomState(0).standard_normal((nodes, PROBES))
    mean = values.mean(axis=0)
    with np.errstate(over="ignore", invalid="ignore"):
        for root in roots:
            values = _round(nodes, edges, ones, root).operator @ values
        error = float(np.linalg.norm(values - mean) / np.sqrt(PROBES))
    return Polynomial(roots, ones, error if np.isfinite(error) else inf)


def _round(nodes: int, edges: IntArray, weights: FloatArray, root: float) -> MixingMatrix:
    """Return I - L / root, with fractions if the root is an integer and all edges have the weight 1."""
    eye = sparse.eye_array(nodes)
    if root == round(root) and (weights == 1).all():
        whole = sparse.coo_array(root * eye - weighted_laplacian(nodes, edges, weights))
        return MixingMatrix.from_quotients(nodes, whole.row, whole.col, whole.data.astype(np.int64), round(root))
    # Large weights would sum to 1 only roughly. Multiples of this unit are added without a rounding error.
    max_weighted_degree = np.bincount(edges.ravel(), np.abs(weights).repeat(2)).max()
    unit = 2.0 ** (ceil(log2(1 + max_weighted_degree / root)) - 52)
    rounded_weights = (weights / root / unit).round() * unit
    return MixingMatrix.from_matrix(eye - weighted_laplacian(nodes, edges, rounded_weights))
