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
from topokit.learned.moves import State
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.system.search import Search, Stopped, Tell
from topokit.system.threads import few_threads
from topokit.weights.optimal.connectivity import ConnectivityProblem, path_of

MOST_NODES = 6000  # for `greedy_edges`
MOST_BOUNDED = 2000  # for `fiedler_upper_bound`
DENSE = 300  # up to this many nodes, a dense solver computes all eigenvectors
VECTORS = 12  # number of smallest eigenvalues whose eigenvectors are used to score edges
NEAR = 0.3  # the barrier is NEAR * min(1, spread of the smallest eigenvalues) below mu_2
SHIFT = 1e-3  # added to the diagonal of a Laplacian to make it invertible
SAME = 1e-9  # relative
ROUNDING = 1e-12  # relative; added to a bound
COLUMNS = 800  # the candidate edges with which column generation starts
MORE = 400  # the candidates that each iteration adds
ROUNDS = 60  # of column generation
UNUSED = 1e-3  # a candidate is dropped if its weight is below this fraction of the largest weight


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
        return f"no choice of edges has a Fiedler value above {self.value:.6g} (semidefinite relaxation)"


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
    choice = _Choice(edges, nodes, k, allowed, max_degree, MOST_NODES)
    search: Search[list[float]] = Search(deadline, tell)  # stores the longest history of mu_2 so far
    added: list[tuple[int, int]] = []
    with search.running(nodes):
        values, vectors = _smallest(nodes, choice.edges)
        search.offer([float(values[0])], 0)
        while len(added) < k and choice.open.any() and not search.timed_out:
            added.append(_best_pair(values, vectors, choice.open))
            choice.join(*added[-1])
            values, vectors = _smallest(nodes, np.concatenate((choice.edges, added)))
            search.offer([*search.best, float(values[0])], -len(added))
            search.say(f"{len(added):,} of {k:,} edges added, Fiedler value {values[0]:.6g}")
    new = np.array(added[: len(search.best) - 1], dtype=np.int64).reshape(-1, 2)
    stopped: Stopped | Literal["full"] = search.stopped
    if search.stopped == "end" and len(new) < k:
        stopped = "full"
    everything = sorted_edges(nodes, *np.concatenate((choice.edges, new)).T)
    return GreedyGraph(everything, new, search.best[-1], np.array(search.best), stopped)


def _smallest(nodes: int, edges: IntArray) -> tuple[FloatArray, FloatArray]:
    """Return the smallest Laplacian eigenvalues, except that of the constant vector, and their eigenvectors."""
    L = weighted_laplacian(nodes, edges, np.ones(len(edges)))
    if nodes <= DENSE:
        values, vectors = np.linalg.eigh(L.toarray() + 2.0)  # the constant vector comes last, with the eigenvalue 2n
        others = values[:-1]
        # Include every copy of a repeated eigenvalue, because a partial eigenspace would depend on the solver.
        count = int((others <= others[:VECTORS][-1] + SAME * (1 + others[-1])).sum())
        return np.maximum(values[:count], 0), vectors[:, :count]
    options = {"SymmetricMode": True}
    shifted = sparse.csc_array(L + SHIFT * sparse.eye_array(nodes))
    factors: Any = splu(shifted, permc_spec="MMD_AT_PLUS_A", diag_pivot_thresh=0, options=options)
    inverse = LinearOperator((nodes, nodes), lambda x: factors.solve(x - x.mean()), dtype=np.float64)
    start = np.random.default_rng(0).standard_normal(nodes)
    inverses, vectors = eigsh(inverse, k=VECTORS, which="LA", v0=start - start.mean())
    return np.maximum(1 / inverses[::-1] - SHIFT, 0), vectors[:, ::-1]


def _best_pair(values: FloatArray, vectors: FloatArray, candidates: BoolArray) -> tuple[int, int]:
    """Return the pair whose edge lowers the trace of the resolvent most (Sherman-Morrison).

    Ties go to the first pair.
    """
    apart = min(NEAR, NEAR * float(values[-1] - values[0]))
    distance = values - values[0] + max(apart, SAME * (1 + float(values[-1])))
    far = vectors / distance
    near = vectors / np.sqrt(distance)
    score = cdist(far, far, "sqeuclidean") / (1 + cdist(near, near, "sqeuclidean"))
    score[~candidates] = -1
    u, v = divmod(int(np.argmax(score >= score.max() * (1 - SAME))), len(score))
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
    choice = _Choice(edges, nodes, k, allowed, max_degree, MOST_BOUNDED)
    search: Search[FiedlerBound] = Search(deadline, tell)  # stores the smallest bound so far
    pairs = choice.pairs
    everything = adjacency_of_edges(nodes, np.concatenate((choice.edges, pairs)))
    part = connected_components(everything, directed=False)[1]
    all_fit = k >= len(pairs) and (np.bincount(pairs.reshape(-1), minlength=nodes) <= choice.room).all()
    with few_threads(nodes):
        if part.any():  # the graph is disconnected even with all candidate edges
            indicator = (part == 0)[:, None].astype(np.float64)
            return choice.proved(pairs[:0], np.zeros(0), indicator, np.zeros(nodes))[0]
        if all_fit:
            slowest = _smallest(nodes, np.concatenate((choice.edges, pairs)))[1][:, :1]
            return choice.proved(pairs, np.ones(len(pairs)), slowest, np.zeros(nodes))[0]
        tree = breadth_first_tree(everything, 0, directed=False).toarray()
        needed = (tree + tree.T)[*pairs.T] > 0  # to keep the nodes connected
        chosen = needed | (np.random.default_rng(0).permutation(len(pairs)) < COLUMNS)
        trivial = choice.proved(pairs[:0], np.zeros(0), np.eye(nodes), np.zeros(nodes))[0]
        search.offer(trivial, trivial.value)
        width = 1.0
        for _ in range(ROUNDS):
            accuracy = tolerance / 4
            if not chosen.all():  # more candidates will follow, so a rough solution suffices
                accuracy = max(accuracy, width / 10)
            weights, factor, prices = _relaxed(choice, pairs[chosen], accuracy, deadline)
            found, net = choice.proved(pairs[chosen], weights, factor, prices)
            search.offer(found, found.value)
            search.say(search.best.sentence())
            width = (search.cost - found.mu2) / search.cost
            if width <= tolerance or chosen.all() or search.timed_out:
                break
            net[chosen] = -np.inf
            chosen[chosen] = found.weights >= UNUSED * found.weights.max()
            chosen[np.argsort(-net)[:MORE]] = True
            chosen |= needed
    return replace(search.best, mu2=found.mu2, pairs=found.pairs, weights=found.weights)


def _relaxed(
    choice: _Choice, pairs: IntArray, accuracy: float, deadline: float
) -> tuple[FloatArray, FloatArray, FloatArray]:
    """Solve the relaxation for the candidates `pairs`. Return their weights, a factor of Z, and the node prices."""
    m = len(choice.edges)
    p = len(pairs)
    # Existing edges also get weights of at most 1. If there are many existing edges, they share one variable.
    given = m if m <= COLUMNS else 1
    K = given + p
    groups = np.concatenate((np.minimum(np.arange(m), given - 1), np.arange(given, K)))
    variables = np.tile(np.arange(given, K), 2)
    ends = sparse.csr_array((np.ones(2 * p), (pairs.T.reshape(-1), variables)), (choice.nodes, K))
    limited = np.flatnonzero(ends.sum(axis=1) > choice.room)
    is_candidate = np.arange(K) >= given
    total = sparse.csr_array(is_candidate[None].astype(np.float64))
    limits = sparse.csr_array(sparse.vstack([sparse.eye_array(K), total, ends[limited]]))
    most = np.concatenate((np.ones(K), [choice.k], choice.room[limited]))
    problem = ConnectivityProblem(choice.nodes, np.concatenate((choice.edges, pairs)), limits, most, groups)
    bound = np.inf
    for point in path_of(problem, accuracy / 100):
        factor = point.dual_factors[0]
        of_limits = point.multipliers[K:]
        bound = min(bound, problem.bound(factor, of_limits))
        if bound + point.s <= accuracy * bound or time.monotonic() >= deadline:
            break
    prices = np.zeros(choice.nodes)
    prices[limited] = of_limits[K + 1 :] / np.square(factor - factor.mean(axis=0)).sum()
    return np.minimum(point.x[given:], 1), factor, prices


class _Choice:
    """The graph, and the pairs that may be added to it."""

    def __init__(self, edges: Any, nodes: int, k: int, allowed: Any, max_degree: Any, most: int) -> None:
        if k < 0:
            raise InputError(f"the number of edges to add cannot be negative, got {k}")
        if nodes > most:
            raise InputError(f"the graph has {nodes:,} nodes; expected at most {most:,}")
        mask = None if allowed is None else np.asarray(allowed)
        if mask is not None and mask.dtype == np.bool_ and mask.shape == (nodes, nodes):
            mask = mask | mask.T
        limits = Limits(nodes, max_degree=max_degree, allowed=mask)
        self.nodes = nodes
        self.k = k
        self.edges = edge_array(nodes, np.asarray(edges, dtype=np.int64).reshape(-1, 2).tolist(), "edges")
        degree = np.bincount(self.edges.reshape(-1), minlength=nodes)
        self.room = limits.degrees - degree
        if (self.room < 0).any():
            i = int(np.argmax(self.room < 0))
            raise InputError(f"node {i} already has {degree[i]} edges, more than its max_degree of {limits.degrees[i]}")
        has_room = self.room > 0
        self.open = limits.pairs & ~State(nodes, self.edges).adjacency & has_room & has_room[:, None]

    @cached_property
    def pairs(self) -> IntArray:
        """The candidate pairs, shape (p, 2). There are none if k is 0."""
        return np.argwhere(np.triu(self.open & (self.k > 0))).astype(np.int64)

    def join(self, u: int, v: int) -> None:
        """Record the new edge u-v: close this pair, and all pairs of a node that has reached its maximum degree."""
        self.room[[u, v]] -= 1
        self.open[u, v] = self.open[v, u] = False
        full = [node for node in (u, v) if self.room[node] <= 0]
        self.open[full] = self.open[:, full] = False

    def proved(
        self, pairs: IntArray, weights: FloatArray, factor: FloatArray, prices: FloatArray
    ) -> tuple[FiedlerBound, FloatArray]:
        """Evaluate a dual point. Return the bound that it proves, and the reduced gain of each candidate pair.

        The returned `FiedlerBound` also holds the mu_2 that the relaxed `weights` of `pairs` achieve.
        """
        F = factor - factor.mean(axis=0)
        paid = np.maximum(prices, 0)
        Z = F @ F.T / np.vdot(F, F)
        apart = np.diag(Z)[:, None] + np.diag(Z) - 2 * Z
        net = apart[*self.pairs.T] - paid[self.pairs].sum(axis=1)
        best = np.sort(np.maximum(net, 0))[::-1][: self.k]
        value = float(apart[*self.edges.T].sum() + paid @ self.room + best.sum()) * (1 + ROUNDING)
        all_weights = np.concatenate((np.ones(len(self.edges)), weights))
        L = weighted_laplacian(self.nodes, np.concatenate((self.edges, pairs)), all_weights)
        mu2 = max(float(np.linalg.eigvalsh(L.toarray())[1]), 0.0)
        return FiedlerBound(value, mu2, pairs, weights, factor, prices), net
