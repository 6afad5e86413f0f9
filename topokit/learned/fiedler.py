"""Add edges to a graph to maximise its Fiedler value mu_2, and bound the best achievable value.

The greedy rule joins the two nodes that the Fiedler vector puts furthest apart [1]_. It needs only sparse matrices, so
it also gives the search of `added_edges` a good start on graphs for which that has little time.

Adding k of the candidate edges, at most r_i of them at node i, means choosing each x_e in {0, 1}. Relaxing this to
0 <= x_e <= 1 gives a semidefinite program [1]_. Each feasible point of the dual program gives a bound. A positive
semidefinite Z with Z 1 = 0 and trace 1, and one Lagrange multiplier (price) p_i >= 0 per node, prove that

    mu_2(L + sum_e x_e a_e a_e^T) <= <Z, L> + sum_i p_i r_i + the sum of the k largest max(a_e^T Z a_e - p_u - p_v, 0).

.. [1] A. Ghosh, S. Boyd, "Growing well-connected graphs", IEEE Conference on Decision and Control, 2006.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import breadth_first_tree, connected_components

from topokit.errors import ConvergenceError, InputError
from topokit.graphs.adjacency import adjacency_of_edges, sorted_edges, weighted_laplacian
from topokit.kinds.kind import edge_array
from topokit.learned.limits import Limits
from topokit.learned.moves import EdgeListGraph
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.spectral.laplacians import fiedler_value, laplacian_of, rough_fiedler_vector
from topokit.system.search import Search, Stopped, Tell
from topokit.system.threads import limit_blas_threads
from topokit.text.inexact import format_upper_bound
from topokit.weights.optimal.connectivity import ConnectivityProblem, connectivity_iterates

MAX_GREEDY_NODES = 6000  # for `greedy_edges`
MAX_BOUND_NODES = 2000  # for `fiedler_upper_bound`
MAX_DENSE_NODES = 200  # up to this many nodes, a dense solver computes the Fiedler vector
VECTOR_TOLERANCE = 1e-6  # a rougher vector often has its ends at other nodes
ROUNDING_MARGIN = 1e-12  # relative; added to a bound
INITIAL_CANDIDATES = 800  # the candidate edges with which column generation starts
CANDIDATES_PER_ITERATION = 400  # the candidates that each iteration adds
MAX_ITERATIONS = 60  # of column generation
MIN_RELATIVE_WEIGHT = 1e-3  # a candidate is dropped if its weight is below this fraction of the largest weight


@dataclass(frozen=True)
class GreedyGraph:
    """A graph to which edges were added greedily.

    Attributes
    ----------
    edges : ndarray, shape (m, 2)
        All edges, sorted.
    added : ndarray, shape (k, 2)
        The added edges, in the order in which they were added.
    fiedler
        mu_2 of the final graph.
    trace : ndarray, shape (k + 1,)
        mu_2 before the first addition, and after each addition.
    stopped : {"end", "full", "time", "interrupt"}
        Why the search ended: all edges were added, no more were allowed, the deadline passed, or Ctrl-C was pressed.
    """

    edges: IntArray
    added: IntArray
    fiedler: float
    trace: FloatArray
    stopped: Stopped | Literal["full"]


@dataclass(frozen=True)
class FiedlerBound:
    """A proof that adding any k candidate edges cannot raise mu_2 above `value`.

    Attributes
    ----------
    mu2
        The mu_2 that the relaxed weights achieve. The relaxation cannot prove a bound below this value.
    pairs : ndarray, shape (p, 2)
        The candidate edges. In a large problem, candidates without weight are omitted.
    weights : ndarray, shape (p,)
        The relaxed solution x_e.
    factor : ndarray, shape (n, r)
        The factor F of the certificate Z = P F F^T P / trace(P F F^T P), with P = I - J.
    prices : ndarray, shape (n,)
        The multipliers p_i.
    """

    value: float
    mu2: float
    pairs: IntArray = field(repr=False)
    weights: FloatArray = field(repr=False)
    factor: FloatArray = field(repr=False)
    prices: FloatArray = field(repr=False)

    def sentence(self) -> str:
        """Return the bound in words."""
        bound = format_upper_bound(self.value, 6)
        return f"no choice of edges within the limits has a Fiedler value above {bound} (semidefinite relaxation)"


def greedy_edges(
    edges: IntArray,
    nodes: int,
    k: int,
    *,
    allowed: Any = None,
    max_degree: Any = None,
    deadline: float = math.inf,
    tell: Tell | None = None,
) -> GreedyGraph:
    """Add k edges to a graph greedily, each time choosing the edge with the largest estimated gain in mu_2.

    Parameters
    ----------
    edges, nodes
        The edges of the graph, shape (m, 2), which may be empty, and its number of nodes, at most 6,000.
    allowed : ndarray of bool, shape (n, n), or of int, shape (p, 2), optional
        Pairs that may be added, as a mask or as a list of pairs. Default: all pairs.
    max_degree : int or ndarray of int, shape (n,), optional
        Maximum degree, as one number or one per node.
    deadline : float, optional
        Value of time.monotonic() at which to stop.
    tell : callable, optional
        Called with progress.

    Raises
    ------
    InputError
        If an edge is invalid or given twice, a node already exceeds `max_degree`, or there are too many nodes.
    ConvergenceError
        If a Fiedler vector takes too long to compute.

    See Also
    --------
    topokit.add_edges : Search for the edges with the largest spectral gap, starting from these.

    Notes
    -----
    To first order an edge u-v adds (x_u - x_v)^2 to mu_2, where x is the unit eigenvector. This estimate is poor if
    other eigenvalues are nearly as small, as they are in many trees.

    Examples
    --------
    >>> grown = greedy_edges(np.array([[0, 1], [1, 2], [2, 3]]), 4, 1)
    >>> grown.added.tolist(), round(grown.fiedler, 6)
    ([[0, 3]], 2.0)
    """
    problem = _EdgeAdditionProblem(edges, nodes, k, allowed, max_degree, MAX_GREEDY_NODES)
    search: Search[list[float]] = Search(deadline, tell)  # stores the longest history of mu_2 so far
    added: list[tuple[int, int]] = []
    with search.running(nodes):
        search.offer([fiedler_value(adjacency_of_edges(nodes, problem.edges))], 0)
        pairs = greedy_pairs(problem.limits, problem.edges)
        while len(added) < k and not search.timed_out:
            pair = next(pairs, None)
            if pair is None:
                break
            added.append(pair)
            fiedler = fiedler_value(adjacency_of_edges(nodes, np.concatenate((problem.edges, added))))
            search.offer([*search.best, fiedler], -len(added))
            search.report_progress(f"{len(added):,} of {k:,} edges added, Fiedler value {fiedler:.6g}")
    added_edges = np.array(added[: len(search.best) - 1], dtype=np.int64).reshape(-1, 2)
    stopped: Stopped | Literal["full"] = search.stopped
    if search.stopped == "end" and len(added_edges) < k:
        stopped = "full"
    all_edges = sorted_edges(nodes, *np.concatenate((problem.edges, added_edges)).T)
    return GreedyGraph(all_edges, added_edges, search.best[-1], np.array(search.best), stopped)


def greedy_pairs(limits: Limits, edges: IntArray) -> Iterator[tuple[int, int]]:
    """Yield the edges that the greedy rule adds, for as long as the allowed pairs and the degrees permit.

    A disconnected graph first gets edges between its components. If a Fiedler vector takes too long to compute, this
    raises `ConvergenceError`.

    Examples
    --------
    >>> list(greedy_pairs(Limits(4, max_degree=2), np.array([[0, 1], [1, 2], [2, 3]])))
    [(0, 3)]
    """
    is_open = limits.pairs.copy()
    is_open[*edges.T] = is_open[*edges.T[::-1]] = False
    while True:
        has_room = np.bincount(edges.ravel(), minlength=limits.nodes) < limits.degrees
        pair = _furthest_pair(_fiedler_vector(limits.nodes, edges), is_open, has_room)
        if pair is None:
            return
        yield pair
        u, v = pair
        is_open[u, v] = is_open[v, u] = False
        edges = np.vstack((edges, pair))


def _fiedler_vector(nodes: int, edges: IntArray) -> FloatArray:
    adjacency = adjacency_of_edges(nodes, edges).astype(np.float64)
    parts, part_of = connected_components(adjacency, directed=False)
    if parts > 1:  # every vector that is constant on each component is one
        is_in_largest = part_of == np.bincount(part_of).argmax()
        return np.asarray(np.where(is_in_largest, parts, part_of), dtype=np.float64)
    laplacian = laplacian_of(adjacency)
    if nodes <= MAX_DENSE_NODES:
        return np.linalg.eigh(laplacian.toarray())[1][:, 1]
    vector = rough_fiedler_vector(laplacian, VECTOR_TOLERANCE)
    if vector is None:
        vector = rough_fiedler_vector(laplacian)
    if vector is None:
        raise ConvergenceError(f"the Fiedler vector of this graph of {nodes:,} nodes takes too long to compute")
    return vector


def _furthest_pair(vector: FloatArray, is_open: BoolArray, has_room: BoolArray) -> tuple[int, int] | None:
    """Return the open pair of nodes with room whose entries differ the most, with the smaller node first."""
    best = None
    best_distance = -math.inf
    highest = vector.max()
    for u in vector.argsort(kind="stable").tolist():
        if highest - vector[u] <= best_distance:
            break
        if not has_room[u]:
            continue
        distances = np.where(is_open[u] & has_room, vector - vector[u], -math.inf)
        v = int(distances.argmax())
        if distances[v] > best_distance:
            best = (min(u, v), max(u, v))
            best_distance = distances[v]
    return best


def fiedler_upper_bound(
    edges: IntArray,
    nodes: int,
    k: int,
    *,
    allowed: Any = None,
    max_degree: Any = None,
    tolerance: float = 1e-6,
    deadline: float = math.inf,
    tell: Tell | None = None,
) -> FiedlerBound:
    """Compute an upper bound on mu_2 of a graph after adding any k edges.

    An interior-point method solves the relaxation by column generation: candidates with a positive reduced gain are
    added.

    Parameters
    ----------
    edges, nodes, k, allowed, max_degree, deadline, tell
        As in `greedy_edges`, but with at most 2,000 nodes. A graph of 50 nodes takes seconds, and one of 100 nodes a
        minute or more. If the deadline is reached, the bound is still valid, but looser.
    tolerance : float
        Relative duality gap at which to stop.

    Examples
    --------
    One more edge turns a path of four nodes into a ring, and no other edge is better:

    >>> round(fiedler_upper_bound(np.array([[0, 1], [1, 2], [2, 3]]), 4, 1).value, 6)
    2.0
    """
    problem = _EdgeAdditionProblem(edges, nodes, k, allowed, max_degree, MAX_BOUND_NODES)
    search: Search[FiedlerBound] = Search(deadline, tell)  # stores the smallest bound so far
    pairs = problem.pairs
    full_adjacency = adjacency_of_edges(nodes, np.concatenate((problem.edges, pairs)))
    component = connected_components(full_adjacency, directed=False)[1]
    all_fit = k >= len(pairs) and (np.bincount(pairs.reshape(-1), minlength=nodes) <= problem.spare_degree).all()
    with limit_blas_threads(nodes):
        if component.any():  # the graph is disconnected even with all candidate edges
            indicator = (component == 0)[:, None].astype(np.float64)
            return problem.bound_from_dual(pairs[:0], np.zeros(0), indicator, np.zeros(nodes))[0]
        if all_fit:
            laplacian = laplacian_of(full_adjacency.astype(np.float64))
            fiedler_vector = np.linalg.eigh(laplacian.toarray())[1][:, 1:2]
            return problem.bound_from_dual(pairs, np.ones(len(pairs)), fiedler_vector, np.zeros(nodes))[0]
        tree = breadth_first_tree(full_adjacency, 0, directed=False).toarray()
        in_tree = (tree + tree.T)[*pairs.T] > 0  # to keep the nodes connected
        chosen = in_tree | (np.random.default_rng(0).permutation(len(pairs)) < INITIAL_CANDIDATES)
        trivial = problem.bound_from_dual(pairs[:0], np.zeros(0), np.eye(nodes), np.zeros(nodes))[0]
        search.offer(trivial, trivial.value)
        relative_gap = 1.0
        for _ in range(MAX_ITERATIONS):
            accuracy = tolerance / 4
            if not chosen.all():  # more candidates will follow, so a rough solution suffices
                accuracy = max(accuracy, relative_gap / 10)
            weights, factor, prices = _solve_relaxation(problem, pairs[chosen], accuracy, deadline)
            bound, reduced_gains = problem.bound_from_dual(pairs[chosen], weights, factor, prices)
            search.offer(bound, bound.value)
            search.report_progress(search.best.sentence())
            relative_gap = (search.cost - bound.mu2) / search.cost
            if relative_gap <= tolerance or chosen.all() or search.timed_out:
                break
            reduced_gains[chosen] = -np.inf
            chosen[chosen] = bound.weights >= MIN_RELATIVE_WEIGHT * bound.weights.max()
            chosen[np.argsort(-reduced_gains)[:CANDIDATES_PER_ITERATION]] = True
            chosen |= in_tree
    return replace(search.best, mu2=bound.mu2, pairs=bound.pairs, weights=bound.weights)


def _solve_relaxation(
    candidates: _EdgeAdditionProblem, pairs: IntArray, accuracy: float, deadline: float
) -> tuple[FloatArray, FloatArray, FloatArray]:
    """Solve the relaxation for the candidates `pairs`. Return their weights, a factor of Z, and the node prices."""
    m = len(candidates.edges)
    p = len(pairs)
    # Existing edges also get weights of at most 1. If there are many existing edges, they share one variable.
    fixed_variables = m if m <= INITIAL_CANDIDATES else 1
    K = fixed_variables + p
    groups = np.concatenate((np.minimum(np.arange(m), fixed_variables - 1), np.arange(fixed_variables, K)))
    variables = np.tile(np.arange(fixed_variables, K), 2)
    ends = sparse.csr_array((np.ones(2 * p), (pairs.T.reshape(-1), variables)), (candidates.nodes, K))
    limited_nodes = np.flatnonzero(ends.sum(axis=1) > candidates.spare_degree)
    is_candidate = np.arange(K) >= fixed_variables
    total = sparse.csr_array(is_candidate[None].astype(np.float64))
    limits = sparse.csr_array(sparse.vstack([sparse.eye_array(K), total, ends[limited_nodes]]))
    upper_limits = np.concatenate((np.ones(K), [candidates.k], candidates.spare_degree[limited_nodes]))
    problem = ConnectivityProblem(
        candidates.nodes, np.concatenate((candidates.edges, pairs)), limits, upper_limits, groups
    )
    bound = np.inf
    for point in connectivity_iterates(problem, accuracy / 100):
        factor = point.dual_factors[0]
        limit_multipliers = point.multipliers[K:]
        bound = min(bound, problem.bound(factor, limit_multipliers))
        if bound + point.s <= accuracy * bound or time.monotonic() >= deadline:
            break
    prices = np.zeros(candidates.nodes)
    prices[limited_nodes] = limit_multipliers[K + 1 :] / np.square(factor - factor.mean(axis=0)).sum()
    return np.minimum(point.x[fixed_variables:], 1), factor, prices


class _EdgeAdditionProblem:
    """The graph, and the pairs that may be added to it."""

    def __init__(self, edges: Any, nodes: int, k: int, allowed: Any, max_degree: Any, max_nodes: int) -> None:
        if k < 0:
            raise InputError(f"the number of edges to add cannot be negative, got {k}")
        if nodes > max_nodes:
            raise InputError(f"the graph has {nodes:,} nodes; expected at most {max_nodes:,}")
        mask = None if allowed is None else np.asarray(allowed)
        if mask is not None and mask.dtype == np.bool_ and mask.shape == (nodes, nodes):
            mask = mask | mask.T
        self.limits = Limits(nodes, max_degree=max_degree, allowed=mask)
        self.nodes = nodes
        self.k = k
        self.edges = edge_array(nodes, np.asarray(edges, dtype=np.int64).reshape(-1, 2).tolist(), "edges")
        degree = np.bincount(self.edges.reshape(-1), minlength=nodes)
        self.spare_degree = self.limits.degrees - degree
        if (self.spare_degree < 0).any():
            i = int(np.argmax(self.spare_degree < 0))
            limit = self.limits.degrees[i]
            raise InputError(f"node {i} already has {degree[i]} edges, more than its max_degree of {limit}")

    @cached_property
    def pairs(self) -> IntArray:
        """The candidate pairs, shape (p, 2). There are none if k is 0."""
        has_room = self.spare_degree > 0
        is_open = self.limits.pairs & ~EdgeListGraph(self.nodes, self.edges).adjacency
        return np.argwhere(np.triu(is_open & has_room & has_room[:, None] & (self.k > 0))).astype(np.int64)

    def bound_from_dual(
        self, pairs: IntArray, weights: FloatArray, factor: FloatArray, prices: FloatArray
    ) -> tuple[FiedlerBound, FloatArray]:
        """Evaluate a dual point. Return the bound that it proves, and the reduced gain of each candidate pair.

        The returned `FiedlerBound` also holds the mu_2 that the relaxed `weights` of `pairs` achieve.
        """
        F = factor - factor.mean(axis=0)
        node_prices = np.maximum(prices, 0)
        Z = F @ F.T / np.vdot(F, F)
        squared_distances = np.diag(Z)[:, None] + np.diag(Z) - 2 * Z
        reduced_gains = squared_distances[*self.pairs.T] - node_prices[self.pairs].sum(axis=1)
        top_gains = np.sort(np.maximum(reduced_gains, 0))[::-1][: self.k]
        value = float(squared_distances[*self.edges.T].sum() + node_prices @ self.spare_degree + top_gains.sum()) * (
            1 + ROUNDING_MARGIN
        )
        all_weights = np.concatenate((np.ones(len(self.edges)), weights))
        L = weighted_laplacian(self.nodes, np.concatenate((self.edges, pairs)), all_weights)
        mu2 = max(float(np.linalg.eigvalsh(L.toarray())[1]), 0.0)
        return FiedlerBound(value, mu2, pairs, weights, factor, prices), reduced_gains
