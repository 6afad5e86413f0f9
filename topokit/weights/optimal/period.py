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

from collections.abc import Callable, Iterator, Sequence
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
from topokit.search import Clock
from topokit.threads import few_threads
from topokit.weights.optimal.affine import AffineMatrix, least_affine_norm
from topokit.weights.optimal.central_path import LinearLimits
from topokit.weights.optimal.problem import WeightProblem

__all__ = ["PeriodWeights", "period_norm", "period_weights"]

Stopped: TypeAlias = Literal["exact", "optimum of every round", "time", "interrupt"]
RoundLike: TypeAlias = "MixingMatrix | GraphLike | IntArray"

STOPPED = {"time": "time was up", "interrupt": "interrupted"}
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
    norm : float
        ||W_(p-1) ... W_0 - J||_2: errors shrink at least by this in a period.
    norm_before : float
        The same of the start.
    lower : float
        No weights on these edges have a smaller norm, as far as values can travel in a period.
    bounds : tuple of float
        For each round, no weights of it have a smaller norm while the other rounds stay as they are.
    exact : bool
        Whether the norm is 0 up to rounding: at most 1e-9/n.
    stopped : {"exact", "optimum of every round", "time", "interrupt"}
    steps : int
        Convex problems solved.
    seconds : float
    """

    rounds: tuple[MixingMatrix, ...]
    norm: float
    norm_before: float
    lower: float
    bounds: tuple[float, ...]
    exact: bool
    stopped: Stopped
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
        if self.exact and self.norm_before == self.norm:
            return "the period averages exactly as it is: no weights are better"
        if self.exact:
            return (
                f"the period averages exactly with these weights (before, it shrank errors to {self.norm_before:.6g})"
            )
        proved = self.stopped == "optimum of every round"
        end = "; no round can be improved alone" if proved else f" when it was stopped ({STOPPED[self.stopped]})"
        return f"the period shrinks errors to {self.norm:.6g} (before, to {self.norm_before:.6g}){end}"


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
    progress: Callable[[float, float], None] | None = None,
) -> PeriodWeights:
    """Choose the weights of all rounds of a period so that the norm of their product is small.

    Parameters
    ----------
    rounds : Schedule, or sequence of MixingMatrix, graphs, or arrays of edges of shape (m, 2)
        Which nodes exchange values in each round, round 0 first. The weights of mixing matrices are the start; on
        graphs, it is 1/(1 + largest degree). A directed round must be a permutation: every node that sends, sends to
        one node and hears one. All messages along a cycle of it have the same weight then, as all sums are 1.
    nodes : int, optional
        Where the rounds are arrays of edges; by default one more than the largest.
    nonnegative : bool, default True
        Whether all weights, self weights too, are to be at least 0. Else they are at most 100 in size.
    time_limit : float, optional
        Seconds.
    tolerance : float, default 1e-6
        Ends where no round can be changed alone to gain more than this part of the norm.
    starts : int, default 1
        Starts beyond the first are drawn at random. Where all rounds are on one graph, Chebyshev weights are tried too.
    seed : int, default 0
        Of these.
    progress : callable, optional
        Called with the norm and the seconds, whenever it is smaller.

    Returns
    -------
    PeriodWeights
        Never worse than the start. Interrupted (``KeyboardInterrupt``), the best so far.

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
    >>> import networkx as nx
    >>> found = period_weights([np.array([[0, 1], [2, 3]]), np.array([[1, 2], [0, 3]])])
    >>> found.exact, found.rounds[0].to_dense()[0].tolist()
    (True, [0.5, 0.5, 0.0, 0.0])
    """
    clock = Clock(time_limit)
    if starts < 1 or not tolerance > 0:
        raise InputError(f"starts is at least 1 and the tolerance above 0, got {starts} and {tolerance}")
    matrices = _start_matrices(rounds, nodes)
    n = matrices[0].nodes
    if n > LARGEST_PERIOD:
        raise InputError(f"weights of a period are optimised for at most {LARGEST_PERIOD} nodes, got {n}")
    patterns = [_Pattern.of(W, t) for t, W in enumerate(matrices)]
    edges = np.concatenate([pattern.graph.edges for pattern in patterns])
    try:
        require_connected(adjacency_of_edges(n, np.unique(np.sort(edges, axis=1), axis=0)))
    except GraphError as error:
        raise GraphError(f"no weights of these rounds can mix: together {error}") from None
    first = [
        pattern.weights_of(W, t, nonnegative) for t, (W, pattern) in enumerate(zip(matrices, patterns, strict=True))
    ]
    search = _Search(patterns, nonnegative, tolerance, clock, progress)
    stopped: Stopped = "optimum of every round"
    with few_threads(n):
        before = search.offer(first)
        try:
            for weights in search.starts(first, starts, np.random.default_rng(seed)):
                stopped = search.run(weights)
                if stopped != "optimum of every round" or search.norm <= TOLERANCE / n:
                    break
        except KeyboardInterrupt:
            stopped = "interrupt"
        found = tuple(matrices)  # with exact fractions, where they are known
        if search.best is not first:
            found = tuple(
                pattern.graph.matrix(w[pattern.group]) for pattern, w in zip(patterns, search.best, strict=True)
            )
        norm = period_norm(found)
    exact = norm <= TOLERANCE / n
    bounds = search.bounds if search.bounds_of is search.best else [search.lower] * len(patterns)
    return PeriodWeights(
        rounds=found,
        norm=norm,
        norm_before=norm if search.best is first else before,
        lower=search.lower,
        bounds=tuple(min(norm, max(bound, search.lower)) for bound in bounds),
        exact=exact,
        stopped="exact" if exact else stopped,
        steps=search.steps,
        seconds=clock.seconds,
    )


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

    @classmethod
    def of(cls, W: MixingMatrix, t: int) -> _Pattern:
        """Say what the weights of round t act on; refuse directed ones that are no permutation."""
        n = W.nodes
        apart = (W.target != W.source) & (W.weight != 0)
        target, source = W.target[apart], W.source[apart]
        if np.array_equal(np.sort(target * n + source), np.sort(source * n + target)):
            edges = np.stack((source, target), axis=1)[target < source]
            return cls(WeightProblem(n, edges), np.arange(len(edges)))
        heard, sent = W.in_degree, W.out_degree
        if (heard > 1).any() or (heard != sent).any():
            i = int(np.flatnonzero((heard > 1) | (heard != sent))[0])
            raise GraphError(
                f"round {t} is directed, and node {i} hears {heard[i]} and sends to {sent[i]}; in a directed round "
                "every node hears one and sends to one, or none, as in one-peer exponential rounds"
            )
        links = sparse.csr_array((np.ones(target.size), (target, source)), shape=(n, n))
        _, group = np.unique(connected_components(links, directed=False)[1][target], return_inverse=True)
        return cls(WeightProblem(n, np.stack((source, target), axis=1), directed=True), group.astype(np.int64))

    def csr(self, weights: FloatArray) -> sparse.csr_array:
        """Return W, zeros included."""
        return sparse.csr_array(sparse.eye_array(self.graph.nodes) - self.graph.sparse_laplacian(weights[self.group]))

    def weights_of(self, W: MixingMatrix, t: int, nonnegative: bool) -> FloatArray:
        """Take the weights of round t as they are, one for each group, or refuse them."""
        given = W.to_csr()
        weights = np.zeros(self.groups)
        if self.groups:
            weights[self.group] = given[self.graph.edges[:, 1], self.graph.edges[:, 0]]
        if abs(self.csr(weights) - given).max() > 1e-9:
            raise InputError(
                f"the weights of round {t} are no start: expected a symmetric matrix, or one weight along each cycle "
                "of messages, and rows that sum to 1"
            )
        if nonnegative and W.weight.min() < 0:
            raise InputError(f"round {t} has a weight of {W.weight.min():g}; nonnegative=False allows negative weights")
        return weights

    def factors(self, after: FloatArray, before: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return `after` left_i and right_i^T `before` as rows, shape (terms, n) each."""
        u, v = self.graph.edges.T
        left = after[:, v].T if self.graph.directed else after[:, v].T - after[:, u].T
        return left, before[u] - before[v]

    def limits(self, nonnegative: bool) -> LinearLimits:
        """Return the limits of the weights: nonnegative with self weights, or at most 100 in size."""
        ones = np.ones(self.groups)
        if not nonnegative:
            return LinearLimits(-LARGEST * ones, LARGEST * ones, sparse.csr_array((0, self.groups)), np.ones(0))
        # A weight alone is at most 1 anyway, as all are in directed rounds.
        sums = sparse.csr_array((0, self.groups)) if self.graph.directed else self.graph.sums
        sums = sparse.csr_array(sums[np.diff(sums.indptr) > 1])
        return LinearLimits(0 * ones, ones, sums, np.ones(sums.shape[0]))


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


class _Search:
    """Weights under improvement, the best found so far, and what is proved about them."""

    def __init__(
        self,
        patterns: Sequence[_Pattern],
        nonnegative: bool,
        tolerance: float,
        clock: Clock,
        progress: Callable[[float, float], None] | None,
    ) -> None:
        self.nodes, self.patterns, self.tolerance = patterns[0].graph.nodes, patterns, tolerance
        self.clock, self.progress = clock, progress
        self.limits = [pattern.limits(nonnegative) for pattern in patterns]
        self.lower = self._reach_bound()
        self.zero = 64 * EPS * len(patterns) * float(np.sqrt(self.nodes))
        self.steps, self.norm = 0, np.inf
        self.best: list[FloatArray] = []
        self.bounds: list[float] = []
        self.bounds_of: list[FloatArray] | None = None

    def _reach_bound(self) -> float:
        """Bound the norm by how far values travel: k entries of sum 1 are at least sqrt(1/k - 1/n) off 1/n."""
        reached: Any = sparse.eye_array(self.nodes, format="csr")
        for pattern in self.patterns:
            reached = (abs(pattern.csr(np.full(pattern.groups, 0.1 / self.nodes))) @ reached > 0).astype(np.float64)
        bound = 0.0
        for axis in (0, 1):
            off = np.maximum(0.0, 1 / reached.sum(axis=axis) - 1 / self.nodes)
            bound = max(bound, float(off.max()), float(off.sum()) / max(1, self.nodes - 1))
        return float(np.sqrt(bound) * (1 - 8 * EPS))

    def offer(self, weights: list[FloatArray]) -> float:
        """Compute the norm, and keep the weights if they are the best."""
        norm = self._norm(weights)
        if norm < self.norm:
            self.best, self.norm = weights, norm
            if self.progress is not None:
                self.progress(norm, self.clock.seconds)
        return norm

    def _norm(self, weights: list[FloatArray]) -> float:
        return float(np.linalg.norm(self._before(weights)[-1] - 1 / self.nodes, 2))

    def _before(self, weights: list[FloatArray]) -> list[FloatArray]:
        """Return the products of the rounds before each, and of all."""
        products = [np.eye(self.nodes)]
        for pattern, w in zip(self.patterns, weights, strict=True):
            products.append(pattern.csr(w) @ products[-1])
        return products

    def starts(self, first: list[FloatArray], count: int, rng: np.random.Generator) -> Iterator[list[FloatArray]]:
        """Yield the first start, that of Chebyshev where all rounds are on one graph, and random ones."""
        yield first
        one, others = self.patterns[0], self.patterns[1:]
        same = all(np.array_equal(one.graph.edges, other.graph.edges) for other in others)
        if others and same and not any(pattern.graph.directed for pattern in self.patterns):
            yield self._chebyshev()
        for _ in range(count - 1):
            crowded = [max(1.0, float((L.sums @ np.ones(L.low.size)).max(initial=1.0))) for L in self.limits]
            yield [rng.uniform(0.1, 0.9, P.groups) / k for P, k in zip(self.patterns, crowded, strict=True)]

    def _chebyshev(self) -> list[FloatArray]:
        """Return weights 1/x of all edges of a round, x a root of the Chebyshev polynomial on the Laplacian's spectrum.

        Of constant weights of any sign, these are the best known (Golub, Varga 1961).
        """
        one, p = self.patterns[0], len(self.patterns)
        L = np.eye(self.nodes) - one.csr(np.ones(one.groups)).toarray()
        values = np.linalg.eigvalsh(L)
        low, high = float(values[1]), float(values[-1])
        roots = (high + low) / 2 + (high - low) / 2 * np.cos(np.pi * (2 * np.arange(p) + 1) / (2 * p))
        most = 1 / float(np.diag(L).max()) if self.limits[0].low.min() >= 0 else LARGEST
        return [np.full(one.groups, min(1 / root, most)) for root in roots]

    def run(self, weights: list[FloatArray]) -> Stopped:
        """Improve weights until no round can be changed alone to any gain."""
        norm = self.offer(weights)
        while norm > self.zero:
            weights, norm = self._together(weights, norm)
            weights, norm = self._tidied(weights, norm)
            weights, norm, again = self._one_by_one(weights, norm)
            if self.clock.is_up:
                return "time"
            if not again:
                break
        return "optimum of every round"

    def _together(self, weights: list[FloatArray], norm: float) -> tuple[list[FloatArray], float]:
        """Improve all rounds at once: minimise the norm of the product to first order, within a radius."""
        every, radius = range(len(weights)), 0.25
        while norm > self.zero and radius > 1e-9 and not self.clock.is_up:
            trial, model, _ = self._least(weights, every, radius, 0.05 * norm)
            after = self._norm(trial)
            kept = (norm - after) / max(norm - model, EPS * norm)
            radius = radius / 4 if kept < 0.25 else 2 * radius if kept > 0.75 else radius
            if after < norm * (1 - self.tolerance):
                weights, norm = trial, self.offer(trial)
            elif after < norm or norm - model <= 0.1 * self.tolerance * norm:
                break  # smaller gains are left: weights that are optimal already stay as they are
        return weights, norm

    def _one_by_one(self, weights: list[FloatArray], norm: float) -> tuple[list[FloatArray], float, bool]:
        """Improve the rounds one at a time, each to its optimum, and say whether any gained."""
        again, bounds = False, []
        for t, pattern in enumerate(self.patterns):
            if norm <= self.zero or self.clock.is_up:
                return weights, norm, again
            if not pattern.groups:
                bounds.append(norm)
                continue
            trial, _, bound = self._least(weights, [t], np.inf, 0.25 * norm)
            bounds.append(bound)
            # Here too, so that all bounds hold for the same weights.
            if self._norm(trial) < norm * (1 - self.tolerance):
                weights, norm, again = trial, self.offer(trial), True
        if not again and self.best is weights:
            self.bounds, self.bounds_of = bounds, weights
        return weights, norm, again

    def _tidied(self, weights: list[FloatArray], norm: float) -> tuple[list[FloatArray], float]:
        """Round weights near their limits to them, where it costs nothing: edges of weight 0 send no messages."""
        trial = []
        for w, limits in zip(weights, self.limits, strict=True):
            near = np.where(w - limits.low < NOTHING, limits.low, np.where(limits.high - w < NOTHING, limits.high, w))
            trial.append(np.where(np.abs(near) < NOTHING, 0.0, near))
        if self._norm(trial) > norm:
            return weights, norm
        if self.best is weights:
            self.best = trial
        return trial, self.offer(trial)

    def _least(
        self, weights: list[FloatArray], chosen: Sequence[int], radius: float, scale: float
    ) -> tuple[list[FloatArray], float, float]:
        """Minimise the norm of the product, to first order in the weights of some rounds, and bound it from below."""
        self.steps += 1
        before, after = self._before(weights), [np.eye(self.nodes)]
        for pattern, w in zip(self.patterns[::-1], weights[::-1], strict=True):
            after.append(after[-1] @ pattern.csr(w))
        factors = [self.patterns[t].factors(after[len(weights) - 1 - t], before[t]) for t in chosen]
        left, right = (np.concatenate(side) for side in zip(*factors, strict=True))
        parts = np.cumsum([0, *(self.patterns[t].groups for t in chosen)])
        group = np.concatenate([self.patterns[t].group + k for t, k in zip(chosen, parts[:-1], strict=True)])
        affine, w = (
            AffineMatrix(before[-1], left, right, group, int(parts[-1])),
            np.concatenate([weights[t] for t in chosen]),
        )
        affine = affine._replace(constant=before[-1] - 1 / self.nodes - affine.change(w))
        limits = [self.limits[t] for t in chosen]
        low, high, most = (np.concatenate([getattr(L, name) for L in limits]) for name in ("low", "high", "most"))
        sums = sparse.csr_array(sparse.block_diag([L.sums for L in limits], format="csr"))
        found, model, bound = least_affine_norm(
            affine,
            LinearLimits(low, high, sums, most).near(w, radius),
            w,
            tolerance=scale * self.tolerance,
            clock=self.clock,
        )
        trial = list(weights)
        for t, own in zip(chosen, np.split(found, parts[1:-1]), strict=True):
            trial[t] = own
        return trial, model, bound
