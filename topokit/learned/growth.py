"""Add edges to a graph to maximise its Fiedler value mu_2, and bound the best achievable value.

Adding k of the candidate edges, at most r_i of them at node i, means choosing each x_e in {0, 1}. Relaxing this to
0 <= x_e <= 1 gives a semidefinite program [1]_. Each feasible point of the dual program gives a bound. A positive
semidefinite Z with Z 1 = 0 and trace 1, and one Lagrange multiplier (price) p_i >= 0 per node, prove that

    mu_2(L + sum_e x_e a_e a_e^T) <= <Z, L> + sum_i p_i r_i + the sum of the k largest max(a_e^T Z a_e - p_u - p_v, 0).

.. [1] A. Ghosh, S. Boyd, "Growing well-connected graphs", IEEE Conference on Decision and Control, 2006.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import breadth_first_tree, connected_components
from scipy.sparse.linalg import LinearOperator, eigsh, splu
from scipy.spatial.distance import cdist

from topokit.errors import InputError
from topokit.graphs.adjacency import adjacency_of_edges, sorted_edges, weighted_laplacian
from topokit.kinds.kind import edge_array
from topokit.learned.limits import Limits
from topokit.learned.moves import EdgeListGraph
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.system.search import Search, Stopped, Tell
from topokit.system.threads import limit_blas_threads
from topokit.text.bounds import format_upper_bound
from topokit.weights.optimal.connectivity import ConnectivityProblem, connectivity_iterates

MAX_GREEDY_NODES = 6000  # for `greedy_edges`
MAX_BOUND_NODES = 2000  # for `fiedler_upper_bound`
MAX_DENSE_NODES = 300  # up to this many nodes, a dense solver computes all eigenvectors
NUM_EIGENVECTORS = 12  # number of smallest eigenvalues whose eigenvectors are used to score edges
BARRIER_DISTANCE = 0.3  # the barrier is this times min(1, spread of the smallest eigenvalues) below mu_2
DIAGONAL_SHIFT = 1e-3  # added to the diagonal of a Laplacian to make it invertible
TIE_TOLERANCE = 1e-9  # relative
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

    Notes
    -----
    To first order an edge u-v adds (x_u - x_v)^2 to mu_2, where x is the unit eigenvector. This estimate is poor if
    other eigenvalues are nearly as small. The search therefore chooses the edge that lowers trace (L - s)^-1 most,
    restricted to the eigenvectors of the smallest eigenvalues, with a barrier s somewhat below mu_2.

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
        values, vectors = _smallest_eigenpairs(nodes, problem.edges)
        search.offer([float(values[0])], 0)
        while len(added) < k and problem.is_addable.any() and not search.timed_out:
            added.append(_best_edge_to_add(values, vectors, problem.is_addable))
            problem.add_edge(*added[-1])
            values, vectors = _smallest_eigenpairs(nodes, np.concatenate((problem.edges, added)))
            search.offer([*search.best, float(values[0])], -len(added))
            search.report_progress(f"{len(added):,} of {k:,} edges added, Fiedler value {values[0]:.6g}")
    added_edges = np.array(added[: len(search.best) - 1], dtype=np.int64).reshape(-1, 2)
    stopped: Stopped | Literal["full"] = search.stopped
    if search.stopped == "end" and len(added_edges) < k:
        stopped = "full"
    all_edges = sorted_edges(nodes, *np.concatenate((problem.edges, added_edges)).T)
    return GreedyGraph(all_edges, added_edges, search.best[-1], np.array(search.best), stopped)


def _smallest_eigenpairs(nodes: int, edges: IntArray) -> tuple[FloatArray, FloatArray]:
    """Return the smallest Laplacian eigenvalues, except that of the constant vector, and their eigenvectors."""
    L = weighted_laplacian(nodes, edges, np.ones(len(edges)))
    if nodes <= MAX_DENSE_NODES:
        values, vectors = np.linalg.eigh(L.toarray() + 2.0)  # the constant vector comes last, with the eigenvalue 2n
        others = values[:-1]
        # Include every copy of a repeated eigenvalue, because a partial eigenspace would depend on the solver.
        count = int((others <= others[:NUM_EIGENVECTORS][-1] + TIE_TOLERANCE * (1 + others[-1])).sum())
        return np.maximum(values[:count], 0), vectors[:, :count]
    options = {"SymmetricMode": True}
    shifted = sparse.csc_array(L + DIAGONAL_SHIFT * sparse.eye_array(nodes))
    factors: Any = splu(shifted, permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0, options=options)
    inverse = LinearOperator((nodes, nodes), lambda x: factors.solve(x - x.mean()), dtype=np.float64)
    start = np.random.default_rng(0).standard_normal(nodes)
    inverses, vectors = eigsh(inverse, k=NUM_EIGENVECTORS, which="LA", v0=start - start.mean())
    return np.maximum(1 / inverses[::-1] - DIAGONAL_SHIFT, 0), vectors[:, ::-1]


def _best_edge_to_add(values: FloatArray, vectors: FloatArray, candidates: BoolArray) -> tuple[int, int]:
    """Return the pair whose edge lowers the trace of the resolvent most (Sherman-Morrison).

    Ties go to the first pair.
    """
    barrier_gap = min(BARRIER_DISTANCE, BARRIER_DISTANCE * float(values[-1] - values[0]))
    distance = values - values[0] + max(barrier_gap, TIE_TOLERANCE * (1 + float(values[-1])))
    far = vectors / distance
    near = vectors / np.sqrt(distance)
    score = cdist(far, far, "sqeuclidean") / (1 + cdist(near, near, "sqeuclidean"))
    score[~candidates] = -1
    u, v = divmod(int(np.argmax(score >= score.max() * (1 - TIE_TOLERANCE))), len(score))
    return min(u, v), max(u, v)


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
            fiedler_vector = _smallest_eigenpairs(nodes, np.concatenate((problem.edges, pairs)))[1][:, :1]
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
        limits = Limits(nodes, max_degree=max_degree, allowed=mask)
        self.nodes = nodes
        self.k = k
        self.edges = edge_array(nodes, np.asarray(edges, dtype=np.int64).reshape(-1, 2).tolist(), "edges")
        degree = np.bincount(self.edges.reshape(-1), minlength=nodes)
        self.spare_degree = limits.degrees - degree
        if (self.spare_degree < 0).any():
            i = int(np.argmax(self.spare_degree < 0))
            raise InputError(f"node {i} already has {degree[i]} edges, more than its max_degree of {limits.degrees[i]}")
        has_room = self.spare_degree > 0
        self.is_addable = limits.pairs & ~EdgeListGraph(nodes, self.edges).adjacency & has_room & has_room[:, None]

    @cached_property
    def pairs(self) -> IntArray:
        """The candidate pairs, shape (p, 2). There are none if k is 0."""
        return np.argwhere(np.triu(self.is_addable & (self.k > 0))).astype(np.int64)

    def add_edge(self, u: int, v: int) -> None:
        """Record the new edge u-v: close this pair, and all pairs of a node that has reached its maximum degree."""
        self.spare_degree[[u, v]] -= 1
        self.is_addable[u, v] = self.is_addable[v, u] = False
        full = [node for node in (u, v) if self.spare_degree[node] <= 0]
        self.is_addable[full] = self.is_addable[:, full] = False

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
