"""Weights for all rounds of a period: the norm of their product, not that of each round, is what counts.

Let W_t = I + sum_k w_tk D_tk, where D_tk moves what edge k of round t carries. In the weights of one round alone,
W_(p-1) ... W_0 - J is affine, and its norm convex. In all of them together it is not, but to first order it is affine
again: both problems are one, the least spectral norm of an affine matrix (`affine`), whose dual point bounds the
norm from below. Steps in all weights come first, kept short by a trust region, then a sweep over the rounds, one at a
time, which improves what is left or proves that no round can be changed alone to any gain.

Rounds together may still have a better optimum elsewhere: no method is known that rules it out. What bounds the norm
from below without conditions is how far values can travel in a period.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import reduce
from typing import Any, Literal, NamedTuple, TypeAlias

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.convergence.proofs.numerical import TOLERANCE
from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges
from topokit.graphs.messages import messages_of, require_connected
from topokit.kinds import Cyclic
from topokit.matrix import EPS, FloatArray, IntArray, MixingMatrix
from topokit.schedule import Schedule
from topokit.search import ENDINGS, Search, TellValue, deadline_of
from topokit.threads import few_threads
from topokit.weights.optimal.affine import AffineMatrix, least_affine_norm
from topokit.weights.optimal.central_path import LinearLimits
from topokit.weights.optimal.problem import WeightProblem

RoundLike: TypeAlias = "MixingMatrix | GraphLike | IntArray"
Weights: TypeAlias = list[FloatArray]  # of each round

LARGEST_PERIOD = 2000  # nodes; a step takes seconds from 300 on
NOTHING = 1e-6  # weights below are left out where that costs nothing
LARGEST = 100.0  # size of a weight that may have any sign


@dataclass(frozen=True)
class PeriodWeights:
    """Rounds of a period with their weights.

    Attributes
    ----------
    rounds : tuple of MixingMatrix
        Round 0 first; edges of weight 0 are left out.
    norm, norm_before : float
        ||W_(p-1) ... W_0 - J||_2, by which errors shrink at least in a period; the same of the start.
    lower : float
        No weights on these edges have a smaller norm, as far as values can travel in a period.
    bounds : tuple of float
        For each round, no weights of it have a smaller norm while the other rounds stay as they are.
    exact : bool
        Whether the norm is 0 up to rounding: at most 1e-9/n.
    steps : int
        Convex problems solved.
    """

    rounds: tuple[MixingMatrix, ...]
    norm: float
    norm_before: float
    lower: float
    bounds: tuple[float, ...]
    exact: bool
    stopped: Literal["exact", "optimum of every round", "time", "interrupt"]
    steps: int
    seconds: float

    @property
    def per_round(self) -> float:
        """Mean factor of a round, norm^(1/p)."""
        return float(self.norm ** (1 / len(self.rounds)))

    def provenance(self) -> dict[str, Any]:
        """Return what a schedule file says about the weights."""
        figures = {name: getattr(self, name) for name in ("steps", "stopped", "norm", "norm_before", "lower")}
        return {"method": "period", **figures, "summary": self.sentence()}

    def sentence(self) -> str:
        """Say it in one sentence."""
        before = f"{self.norm_before:.6g}"
        if self.exact and self.norm_before == self.norm:
            return "the period averages exactly as it is: no weights are better"
        if self.exact:
            return f"the period averages exactly with these weights (before, it shrank errors to {before})"
        end = ENDINGS.get(self.stopped, "; no round can be improved alone")
        return f"the period shrinks errors to {self.norm:.6g} (before, to {before}){end}"


def period_norm(rounds: Sequence[MixingMatrix]) -> float:
    """Compute ||W_(p-1) ... W_0 - J||_2 with a dense decomposition."""
    n = rounds[0].nodes
    product = reduce(lambda product, W: W.to_csr() @ product, rounds, np.eye(n))
    return float(np.linalg.norm(product - 1 / n, 2))


def period_weights(
    rounds: Schedule | Sequence[RoundLike],
    *,
    nodes: int | None = None,
    nonnegative: bool = True,
    time_limit: float | None = None,
    tolerance: float = 1e-6,
    starts: int = 1,
    seed: int = 0,
    progress: TellValue | None = None,
) -> PeriodWeights:
    """Choose the weights of all rounds of a period so that the norm of their product is small.

    Parameters
    ----------
    rounds : Schedule, or sequence of MixingMatrix, graphs, or arrays of edges of shape (m, 2)
        Which nodes exchange values in each round, round 0 first. The weights of mixing matrices are the start; on
        graphs, it is 1/(1 + largest degree). A directed round must be a permutation. All messages along a cycle of it
        have the same weight then, as all sums are 1.
    nodes : int, optional
        Where the rounds are arrays of edges; by default one more than the largest.
    nonnegative : bool, default True
        Whether all weights, self weights too, are to be at least 0. Else they are at most 100 in size.
    tolerance : float, default 1e-6
        Ends where no round can be changed alone to gain more than this part of the norm.
    starts, seed : int
        Starts beyond the first are drawn at random. Where all rounds are on one graph, Chebyshev weights are tried too.
    progress : callable, optional
        Called with the norm and the seconds, whenever it is smaller.

    Returns
    -------
    PeriodWeights
        Never worse than the start. After Ctrl-C or `time_limit` seconds, the best so far.

    Raises
    ------
    GraphError
        If the rounds together leave the graph disconnected, or a directed round is no permutation.
    InputError
        If a start is not doubly stochastic, sizes differ, or weights are negative and must not be.

    Notes
    -----
    It helps on the matchings of most graphs, and where rounds repeat. On one-peer exponential rounds it does not: 1/2
    was the optimum of every round for all numbers of nodes that were tried, up to 100.

    Examples
    --------
    >>> found = period_weights([np.array([[0, 1], [2, 3]]), np.array([[1, 2], [0, 3]])])
    >>> found.exact, found.rounds[0].to_dense()[0].tolist()
    (True, [0.5, 0.5, 0.0, 0.0])
    """
    search: Search[Weights] = Search(deadline_of(time_limit), tell_cost=progress)
    if starts < 1 or not tolerance > 0:
        raise InputError(f"starts is at least 1 and the tolerance above 0, got {starts} and {tolerance}")
    matrices = _start_matrices(rounds, nodes)
    n = matrices[0].nodes
    if n > LARGEST_PERIOD:
        raise InputError(f"weights of a period are optimised for at most {LARGEST_PERIOD} nodes, got {n}")
    patterns, first = zip(*(_pattern_of(W, t, nonnegative) for t, W in enumerate(matrices)), strict=True)
    edges = np.concatenate([pattern.graph.edges for pattern in patterns])
    try:
        require_connected(adjacency_of_edges(n, np.unique(np.sort(edges, axis=1), axis=0)))
    except GraphError as error:
        raise GraphError(f"no weights of these rounds can mix: together {error}") from None
    descent = _Descent(patterns, nonnegative, tolerance, search)
    start = list(first)
    with search.running(n):
        descent.measure(start)
        for weights in descent.starts(start, starts, np.random.default_rng(seed)):
            descent.improve(weights)
            if search.timed_out or search.cost <= TOLERANCE / n:
                break
    found = tuple(matrices)  # with exact fractions, where they are known
    if search.best is not start:
        found = tuple(pattern.graph.matrix(w[pattern.group]) for pattern, w in zip(patterns, search.best, strict=True))
    with few_threads(n):
        norm, before, lower = period_norm(found), period_norm(matrices), _reach_bound(patterns)
    exact = norm <= TOLERANCE / n
    proved = descent.bounds if descent.bounds_of is search.best else [lower] * len(patterns)
    bounds = tuple(min(norm, max(bound, lower)) for bound in proved)
    stopped: Any = "exact" if exact else "optimum of every round" if search.stopped == "end" else search.stopped
    return PeriodWeights(found, norm, before, lower, bounds, exact, stopped, descent.steps, search.seconds)


class _Pattern(NamedTuple):
    """What the weights of one round act on: W = I + sum of w[group[i]] left_i right_i^T.

    Of an exchange of u and v, left_i = e_v - e_u and right_i = e_u - e_v; of a message from u to v, left_i = e_v.
    """

    graph: WeightProblem
    group: IntArray  # of each edge

    @property
    def groups(self) -> int:
        """Number of different weights."""
        return int(self.group.max(initial=-1)) + 1

    def csr(self, weights: FloatArray) -> sparse.csr_array:
        """Return W."""
        return self.graph.sparse_matrix(weights[self.group])

    def factors(self, after: FloatArray, before: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return `after` left_i and right_i^T `before` as rows, shape (terms, n) each."""
        u, v = self.graph.edges.T
        left = after[:, v].T if self.graph.directed else after[:, v].T - after[:, u].T
        return left, before[u] - before[v]

    def limits(self, nonnegative: bool) -> LinearLimits:
        """Return the limits of the weights: nonnegative with self weights, or at most 100 in size."""
        low, high = (0.0, 1.0) if nonnegative else (-LARGEST, LARGEST)
        sums = sparse.csr_array((0, self.groups))
        if nonnegative and not self.graph.directed:  # where a node has one edge, `high` limits its sum
            sums = self.graph.sums[self.graph.degrees() > 1]
        return LinearLimits(np.full(self.groups, low), np.full(self.groups, high), sums, np.ones(sums.shape[0]))


def _pattern_of(W: MixingMatrix, t: int, nonnegative: bool) -> tuple[_Pattern, FloatArray]:
    """Return what the weights of round t act on, and these weights, one for each group."""
    n, given = W.nodes, W.to_csr()
    apart = (W.target != W.source) & (W.weight != 0)
    target, source = W.target[apart], W.source[apart]
    edges = np.stack((source, target), axis=1)
    if np.array_equal(np.sort(target * n + source), np.sort(source * n + target)):
        pattern = _Pattern(WeightProblem(n, edges[target < source]), np.arange(len(edges) // 2))
    else:
        heard, sent = W.in_degree, W.out_degree
        if (wrong := np.flatnonzero((heard > 1) | (heard != sent))).size:
            i = wrong[0]
            raise GraphError(
                f"round {t} is directed, and node {i} has in-degree {heard[i]}, out-degree {sent[i]}; a directed round "
                "must be a permutation, as in the one-peer exponential graph"
            )
        cycle = connected_components(adjacency_of_edges(n, edges), directed=False)[1]
        pattern = _Pattern(WeightProblem(n, edges, directed=True), np.unique(cycle[target], return_inverse=True)[1])
    weights = np.zeros(pattern.groups)
    weights[pattern.group] = given.toarray().T[*pattern.graph.edges.T]
    if abs(pattern.csr(weights) - given).max() > 1e-9:
        raise InputError(
            f"the weights of round {t} are no start: expected a symmetric matrix, or one weight along each cycle "
            "of messages, and rows that sum to 1"
        )
    if nonnegative and W.weight.min() < 0:
        raise InputError(f"round {t} has a weight of {W.weight.min():g}; nonnegative=False allows negative weights")
    return pattern, weights


def _start_matrices(rounds: Schedule | Sequence[RoundLike], nodes: int | None) -> list[MixingMatrix]:
    """Return each round as a matrix whose weights are the start."""
    if isinstance(rounds, Schedule):
        rule = rounds.rule
        if not isinstance(rule, Cyclic) or rule.copies != 1 or rule.mixing != "doubly-stochastic":
            raise InputError(
                f"the weights of a period are optimised for doubly stochastic rounds that repeat, not for {rule.name} "
                f"rounds, {rule.mixing}"
            )
        rounds = rule.rounds
    given = list(rounds)
    if not given:
        raise InputError("a period needs at least one round, got none")
    if nodes is None:
        arrays = [r for r in given if isinstance(r, np.ndarray) and r.dtype.kind in "iu" and r.ndim == 2]
        nodes = 1 + max((int(edges.max(initial=-1)) for edges in arrays), default=-1)
    matrices = [W if isinstance(W, MixingMatrix) else _equal_weights(W, t, nodes) for t, W in enumerate(given)]
    for t, W in enumerate(matrices):
        if W.nodes != matrices[0].nodes:
            raise InputError(f"round {t} has {W.nodes} nodes, but round 0 has {matrices[0].nodes}; expected the same")
    return matrices


def _equal_weights(graph: Any, t: int, nodes: int) -> MixingMatrix:
    if isinstance(graph, np.ndarray):
        if graph.ndim != 2 or graph.shape[1] != 2 or graph.dtype.kind not in "iu":
            raise InputError(
                f"round {t} is an array of shape {graph.shape}; expected edges, whole numbers of shape (m, 2)"
            )
        if graph.size and (graph.min() < 0 or graph.max() >= nodes):
            raise InputError(f"an edge of round {t} leaves the nodes 0 to {nodes - 1}")
        graph = adjacency_of_edges(nodes, graph)
    messages = messages_of(graph, "period", directed=True, require=lambda _: None)
    A = messages.adjacency().T / (1.0 + int(messages.in_degree.max(initial=0)))
    return MixingMatrix.from_matrix(sparse.csr_array(A + sparse.diags_array(1 - A.sum(axis=1))))


def _reach_bound(patterns: Sequence[_Pattern]) -> float:
    """Bound the norm by how far values travel: k entries of sum 1 are at least sqrt(1/k - 1/n) off 1/n."""
    n = patterns[0].graph.nodes
    reached: Any = sparse.eye_array(n, format="csr")
    for pattern in patterns:
        reached = (abs(pattern.csr(np.full(pattern.groups, 0.1 / n))) @ reached > 0).astype(np.float64)
    off = np.maximum(0.0, 1 / np.array([reached.sum(axis=0), reached.sum(axis=1)]) - 1 / n)
    return float(np.sqrt(max(off.max(), off.sum(axis=1).max() / max(1, n - 1))) * (1 - 8 * EPS))


class _Descent:
    """The search for the least norm. `bounds` of single rounds hold for the weights `bounds_of`."""

    def __init__(
        self, patterns: Sequence[_Pattern], nonnegative: bool, tolerance: float, search: Search[Weights]
    ) -> None:
        self.nodes, self.patterns, self.tolerance = patterns[0].graph.nodes, patterns, tolerance
        self.search, self.steps = search, 0
        self.limits = [pattern.limits(nonnegative) for pattern in patterns]
        self.zero = 64 * EPS * len(patterns) * float(np.sqrt(self.nodes))
        self.bounds: list[float] = []
        self.bounds_of: Weights | None = None

    def measure(self, weights: Weights) -> float:
        """Compute the norm, and keep the weights if they are the best."""
        norm = self._norm(weights)
        self.search.offer(weights, norm)
        return norm

    def _norm(self, weights: Weights) -> float:
        return float(np.linalg.norm(self._before(weights)[-1] - 1 / self.nodes, 2))

    def _before(self, weights: Weights) -> list[FloatArray]:
        """Return the products of the rounds before each, and of all."""
        products = [np.eye(self.nodes)]
        for pattern, w in zip(self.patterns, weights, strict=True):
            products.append(pattern.csr(w) @ products[-1])
        return products

    def starts(self, first: Weights, count: int, rng: np.random.Generator) -> Iterator[Weights]:
        """Yield the first start, that of Chebyshev where all rounds are on one graph, and random ones."""
        yield first
        one, others = self.patterns[0], self.patterns[1:]
        same = all(np.array_equal(one.graph.edges, other.graph.edges) for other in others)
        if others and same and not any(pattern.graph.directed for pattern in self.patterns):
            yield self._chebyshev()
        for _ in range(count - 1):
            crowded = [max(1.0, float((L.sums @ np.ones(L.low.size)).max(initial=1.0))) for L in self.limits]
            yield [rng.uniform(0.1, 0.9, P.groups) / k for P, k in zip(self.patterns, crowded, strict=True)]

    def _chebyshev(self) -> Weights:
        """Return weights 1/x of all edges of a round, x a root of the Chebyshev polynomial on the Laplacian's spectrum.

        Of constant weights of any sign, these are the best known (Golub, Varga 1961).
        """
        one, p = self.patterns[0], len(self.patterns)
        L = one.graph.laplacian(np.ones(one.groups))
        values = np.linalg.eigvalsh(L)
        low, high = float(values[1]), float(values[-1])
        roots = (high + low) / 2 + (high - low) / 2 * np.cos(np.pi * (2 * np.arange(p) + 1) / (2 * p))
        most = 1 / float(np.diag(L).max()) if self.limits[0].low.min() >= 0 else LARGEST
        return [np.full(one.groups, min(1 / root, most)) for root in roots]

    def improve(self, weights: Weights) -> None:
        """Improve weights until no round can be changed alone to any gain."""
        norm, again = self.measure(weights), True
        while again and norm > self.zero and not self.search.timed_out:
            weights, norm = self._jointly(weights, norm)
            weights, norm = self._snapped(weights, norm)
            weights, norm, again = self._by_coordinates(weights, norm)

    def _jointly(self, weights: Weights, norm: float) -> tuple[Weights, float]:
        """Improve all rounds at once: minimise the norm of the product to first order, within a trust region."""
        every, radius = range(len(weights)), 0.25
        while norm > self.zero and radius > 1e-9 and not self.search.timed_out:
            trial, model, _ = self._least(weights, every, radius, 0.05 * norm)
            after = self._norm(trial)
            kept = (norm - after) / max(norm - model, EPS * norm)
            radius = radius / 4 if kept < 0.25 else 2 * radius if kept > 0.75 else radius
            if after < norm * (1 - self.tolerance):
                weights, norm = trial, self.measure(trial)
            elif after < norm or norm - model <= 0.1 * self.tolerance * norm:
                break  # smaller gains are left: weights that are optimal already stay as they are
        return weights, norm

    def _by_coordinates(self, weights: Weights, norm: float) -> tuple[Weights, float, bool]:
        """Make a sweep of block coordinate descent, a round at a time, and say whether any gained."""
        again, bounds = False, []
        for t, pattern in enumerate(self.patterns):
            if norm <= self.zero or self.search.timed_out:
                return weights, norm, again
            if not pattern.groups:
                bounds.append(norm)
                continue
            trial, _, bound = self._least(weights, [t], np.inf, 0.25 * norm)
            bounds.append(bound)
            # Here too, so that all bounds hold for the same weights.
            if self._norm(trial) < norm * (1 - self.tolerance):
                weights, norm, again = trial, self.measure(trial), True
        if not again and self.search.best is weights:
            self.bounds, self.bounds_of = bounds, weights
        return weights, norm, again

    def _snapped(self, weights: Weights, norm: float) -> tuple[Weights, float]:
        """Round weights near their limits to them, where it costs nothing: edges of weight 0 send no messages."""
        trial = []
        for w, limits in zip(weights, self.limits, strict=True):
            near = np.where(w - limits.low < NOTHING, limits.low, np.where(limits.high - w < NOTHING, limits.high, w))
            trial.append(np.where(np.abs(near) < NOTHING, 0.0, near))
        if self._norm(trial) > norm:
            return weights, norm
        if self.search.best is weights:
            self.search.best = trial
        return trial, self.measure(trial)

    def _least(
        self, weights: Weights, chosen: Sequence[int], radius: float, scale: float
    ) -> tuple[Weights, float, float]:
        """Minimise the norm of the product, to first order in the weights of some rounds, and bound it from below."""
        self.steps += 1
        before, after = self._before(weights), [np.eye(self.nodes)]
        for pattern, w in zip(self.patterns[::-1], weights[::-1], strict=True):
            after.append(after[-1] @ pattern.csr(w))
        factors = [self.patterns[t].factors(after[len(weights) - 1 - t], before[t]) for t in chosen]
        left, right = (np.concatenate(side) for side in zip(*factors, strict=True))
        parts = np.cumsum([0, *(self.patterns[t].groups for t in chosen)])
        group = np.concatenate([self.patterns[t].group + k for t, k in zip(chosen, parts[:-1], strict=True)])
        affine = AffineMatrix(before[-1], left, right, group, int(parts[-1]))
        w = np.concatenate([weights[t] for t in chosen])
        affine = affine._replace(constant=before[-1] - 1 / self.nodes - affine.change(w))
        limits = [self.limits[t] for t in chosen]
        low, high, most = (np.concatenate([getattr(L, name) for L in limits]) for name in ("low", "high", "most"))
        sums = sparse.csr_array(sparse.block_diag([L.sums for L in limits], format="csr"))
        region = LinearLimits(np.maximum(low, w - radius), np.minimum(high, w + radius), sums, most)
        found, model, bound = least_affine_norm(affine, region, w, scale * self.tolerance, self.search.deadline)
        trial = list(weights)
        for t, own in zip(chosen, np.split(found, parts[1:-1]), strict=True):
            trial[t] = own
        return trial, model, bound
