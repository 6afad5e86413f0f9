"""Optimise the weights of all rounds of a period, by minimising the norm of their product minus J.

Let W_t = I + sum_k w_tk D_tk, where D_tk is the update along edge k of round t. W_(p-1) ... W_0 - J is affine in the
weights of any single round, so its norm is convex in them. In all weights together it is affine only to first order.
Both cases lead to the same subproblem: minimising the spectral norm of an affine matrix (`affine`), whose dual point
bounds the norm from below. The solver first takes trust-region steps in all weights. It then sweeps over the rounds one
at a time, which either improves the result or proves that no single round can be improved.

The result may be a local optimum; no known method rules that out. The only unconditional lower bound on the norm comes
from how far values can travel in one period.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.convergence.proofs.numerical import EXACT_AVERAGING_TOLERANCE
from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges
from topokit.graphs.message_lists import messages_of, require_connected
from topokit.kinds import Cyclic
from topokit.kinds.kind import rounds_of
from topokit.matrix import EPS, BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.schedule import Schedule
from topokit.spectral import period_product
from topokit.system.search import STOP_REASON_SUFFIXES, Search, ValueCallback, deadline_of
from topokit.system.threads import limit_blas_threads
from topokit.weights.optimal.affine import SpectralNormProgram, group_sum_matrix
from topokit.weights.optimal.central_path import LinearConstraints, follow_central_path
from topokit.weights.optimal.problem import WeightProblem, describe_weights
from topokit.weights.optimal.time_limit import NoTimeError, norm_program_seconds, require_time

RoundLike: TypeAlias = "MixingMatrix | GraphLike | IntArray"

MAX_NODES = 2000  # maximum number of nodes; from 300 nodes on, a step takes seconds
SNAP_DISTANCE = 1e-6  # weights this close to 0 or to a bound are snapped to it, unless the norm grows
MAX_ABS_WEIGHT = 100.0  # maximum absolute weight, if negative weights are allowed


@dataclass(frozen=True)
class PeriodWeights:
    """Rounds of a period with their weights.

    Attributes
    ----------
    rounds : tuple of MixingMatrix
        Round 0 first; edges of weight 0 are left out.
    norm, norm_before : float
        The worst-case contraction of a period, ||W_(p-1) ... W_0 - J||_2, with the optimised and with the initial
        weights.
    lower : float
        Lower bound on the norm for any doubly stochastic weights on these edges, from how far values travel.
    bounds : tuple of float
        For each round, a lower bound on the norm if only that round changes, to other `feasible_weights`.
    exact : bool
        Whether the norm is 0 up to rounding: at most 1e-9/n.
    steps : int
        Number of convex problems solved.
    feasible_weights : str
        The kind of weights that were searched, in words.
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
    feasible_weights: str = "weights of the same kind"

    @property
    def per_round(self) -> float:
        """Geometric mean of the contraction per round, norm^(1/p)."""
        return float(self.norm ** (1 / len(self.rounds)))

    def provenance(self) -> dict[str, Any]:
        """Return the entry for the provenance of a schedule file."""
        figures = {name: getattr(self, name) for name in ("steps", "stopped", "norm", "norm_before", "lower")}
        return {"method": "period", **figures, "summary": self.sentence()}

    def sentence(self) -> str:
        """Summarise the result in one sentence."""
        before = f"{self.norm_before:.6g}"
        if self.exact and self.norm_before == self.norm:
            return "the period already averages exactly, so its contraction is 0"
        if self.exact:
            return f"the period averages exactly with these weights (its contraction was {before})"
        end = STOP_REASON_SUFFIXES.get(self.stopped, f"; no single round can be improved with {self.feasible_weights}")
        return f"contraction per period {self.norm:.6g} (was {before}){end}"


def period_norm(rounds: Sequence[MixingMatrix]) -> float:
    """Compute ||W_(p-1) ... W_0 - J||_2 with a dense decomposition."""
    n = rounds[0].nodes
    return float(np.linalg.norm(period_product(rounds, limit=n) - 1 / n, 2))


def period_weights(
    rounds: Schedule | Sequence[RoundLike],
    *,
    nodes: int | None = None,
    nonnegative: bool = True,
    time_limit: float | None = None,
    tolerance: float = 1e-6,
    starts: int = 1,
    seed: int = 0,
    progress: ValueCallback | None = None,
) -> PeriodWeights:
    """Choose the weights of all rounds of a period so that the norm of their product is small.

    This helps if the rounds split a graph into matchings, or repeat one. It does not help one-peer exponential graphs.

    Parameters
    ----------
    rounds : Schedule, or sequence of MixingMatrix, graphs, or arrays of edges of shape (m, 2)
        Which nodes exchange values in each round, starting with round 0. Mixing matrices provide the initial weights;
        graphs start with 1/(1 + largest degree). A directed round must be a permutation. Since all row and column sums
        are 1, all messages along one of its cycles then have the same weight.
    nodes : int, optional
        Number of nodes, if the rounds are arrays of edges. Default: the largest node number plus one.
    nonnegative : bool, default True
        If True, all weights, including self weights, must be at least 0. Otherwise, their magnitude is at most 100.
    tolerance : float, default 1e-6
        Stop when changing a single round cannot improve the norm by more than this fraction.
    starts, seed : int
        Number of starting points, and the seed. All starting points after the first are random. If all rounds use the
        same graph, Chebyshev weights are also tried.
    progress : callable, optional
        Called with the norm and the elapsed seconds at every improvement.

    Returns
    -------
    PeriodWeights
        The result is never worse than the initial weights. After Ctrl-C or `time_limit` seconds, it is the best so far.

    Raises
    ------
    GraphError
        If the rounds together leave the graph disconnected, or a directed round is not a permutation.
    InputError
        If an initial matrix is not doubly stochastic, sizes differ, or a weight is negative although `nonnegative` is
        True.

    Examples
    --------
    >>> found = period_weights([np.array([[0, 1], [2, 3]]), np.array([[1, 2], [0, 3]])])
    >>> found.exact, found.rounds[0].to_dense()[0].tolist()
    (True, [0.5, 0.5, 0.0, 0.0])
    """
    search: Search[FloatArray] = Search(deadline_of(time_limit), tell_cost=progress)
    if starts < 1 or not tolerance > 0:
        raise InputError(
            f"the number of starts must be at least 1 and the tolerance above 0, got {starts} and {tolerance}"
        )
    matrices = _initial_matrices(rounds, nodes)
    n = matrices[0].nodes
    if n > MAX_NODES:
        raise InputError(f"weights of a period are optimised for at most {MAX_NODES} nodes, got {n}")
    optimiser = _PeriodOptimiser(matrices, nonnegative, tolerance, search)
    with search.running(n):
        for weights in optimiser.starting_points(starts, np.random.default_rng(seed)):
            try:
                optimiser.run_local_search(weights)
            except NoTimeError as error:
                error.stop_and_warn(search)
                break
            if search.timed_out or search.cost <= EXACT_AVERAGING_TOLERANCE / n:
                break
    best_rounds = matrices  # unchanged rounds keep their exact fractions
    if search.best is not optimiser.initial_weights:
        best_rounds = tuple(graph.matrix(search.best[group]) for graph, group in optimiser.rounds)
    with limit_blas_threads(n):
        norm = period_norm(best_rounds)
        norm_before = norm if best_rounds is matrices else period_norm(matrices)
        lower = optimiser.reachability_lower_bound()
    exact = norm <= EXACT_AVERAGING_TOLERANCE / n
    bounds = tuple(min(norm, max(bound, lower)) for bound in optimiser.bounds)
    stopped: Any = search.stopped
    if exact:
        stopped = "exact"
    elif stopped == "end":
        stopped = "optimum of every round"
    return PeriodWeights(
        best_rounds,
        norm,
        norm_before,
        lower,
        bounds,
        exact,
        stopped,
        optimiser.steps,
        search.seconds,
        optimiser.describe_weights(),
    )


def _initial_matrices(rounds: Schedule | Sequence[RoundLike], nodes: int | None) -> tuple[MixingMatrix, ...]:
    """Return each round as a mixing matrix that holds the initial weights."""
    if isinstance(rounds, Schedule):
        rule = rounds.rule
        if not isinstance(rule, Cyclic) or rule.copies != 1 or rule.mixing != "doubly-stochastic":
            raise InputError(
                "the weights of a period can be optimised only for doubly stochastic rounds that repeat, not for "
                f"{rule.name} rounds with {rule.mixing} mixing"
            )
        rounds = rule.rounds
    given = list(rounds)
    if nodes is None:
        arrays = [r for r in given if isinstance(r, np.ndarray) and r.dtype.kind in "iu"]
        nodes = 1 + max((int(edges.max(initial=0)) for edges in arrays), default=0)
    return rounds_of(
        W if isinstance(W, MixingMatrix) else _matrix_with_equal_weights(W, t, nodes) for t, W in enumerate(given)
    )


def _matrix_with_equal_weights(graph: Any, t: int, nodes: int) -> MixingMatrix:
    if isinstance(graph, np.ndarray):
        has_integer_pairs = graph.shape[1:] == (2,) and graph.dtype.kind in "iu"
        if not has_integer_pairs or not ((graph >= 0) & (graph < nodes)).all():
            raise InputError(f"round {t} is not an array of edges; expected shape (m, 2), with nodes 0 to {nodes - 1}")
        graph = adjacency_of_edges(nodes, graph)
    messages = messages_of(graph, "period", directed=True, disconnected=True)
    equal = np.full(len(messages.edges), 1 / (1 + messages.in_degree.max()))
    return WeightProblem(messages.nodes, messages.edges, directed=messages.directed).matrix(equal)


def _extract_round_weights(W: MixingMatrix, t: int, nonnegative: bool) -> tuple[WeightProblem, IntArray, FloatArray]:
    """Return the graph of round t, the group of each edge, and the weight of each group."""
    given = W.to_csr()
    messages = messages_of(given.T, "period", directed=True, loops=True, disconnected=True)
    graph = WeightProblem(W.nodes, messages.edges, directed=messages.directed)
    u, v = graph.edges.T
    group = np.arange(len(graph.edges))
    if graph.directed:
        in_degree, out_degree = W.in_degree, W.out_degree
        invalid_nodes = np.flatnonzero((in_degree > 1) | (in_degree != out_degree))
        if invalid_nodes.size:
            i = invalid_nodes[0]
            raise GraphError(
                f"round {t} is directed, and node {i} has in-degree {in_degree[i]}, out-degree {out_degree[i]}; a "
                "directed round must be a permutation, as in the one-peer exponential graph"
            )
        _, cycle = connected_components(messages.adjacency())
        _, group = np.unique(cycle[v], return_inverse=True)
    _, first_edges = np.unique(group, return_index=True)
    weights = given.toarray()[v, u][first_edges]
    if abs(graph.sparse_matrix(weights[group]) - given).max() > 1e-9:
        raise InputError(
            f"the weights of round {t} cannot be used as initial weights: expected a symmetric matrix, or one "
            "weight along each cycle of messages, and rows that sum to 1"
        )
    if nonnegative and W.weight.min() < 0:
        raise InputError(f"round {t} has a weight of {W.weight.min():g}; nonnegative=False allows negative weights")
    return graph, group, weights


class _PeriodOptimiser:
    """The search for the weights that minimise the norm. One vector holds the weights of all rounds.

    Attributes
    ----------
    rounds
        For each round, its graph and the index of each edge's weight in the vector.
    round_of_weight
        The round of each weight.
    sums
        The matrix that sums the weights at each node in each round. It has no rows if self weights may be negative.
    bounds
        For each round, a lower bound on the norm if all other rounds keep their best weights.
    """

    def __init__(
        self, matrices: Sequence[MixingMatrix], nonnegative: bool, tolerance: float, search: Search[FloatArray]
    ) -> None:
        self.nodes = matrices[0].nodes
        self.nonnegative = nonnegative
        self.tolerance = tolerance
        self.search = search
        graphs, groups, weights = zip(
            *(_extract_round_weights(W, t, nonnegative) for t, W in enumerate(matrices)), strict=True
        )
        try:
            require_connected(adjacency_of_edges(self.nodes, np.concatenate([graph.edges for graph in graphs])))
        except GraphError as error:
            raise GraphError(f"no weights can make these rounds converge: over all rounds, {error}") from None
        self.initial_weights = np.concatenate(weights)
        self.round_of_weight = np.repeat(np.arange(len(graphs)), [w.size for w in weights])
        self.rounds = []
        for t, graph in enumerate(graphs):
            offset = (self.round_of_weight < t).sum()  # the weights of the earlier rounds
            self.rounds.append((graph, groups[t] + offset))
        self.low, self.high = (0.0, 1.0) if nonnegative else (-MAX_ABS_WEIGHT, MAX_ABS_WEIGHT)
        sums = sparse.block_diag([graph.sums @ group_sum_matrix(groups[t]).T for t, graph in enumerate(graphs)])
        num_limited_sums = sums.shape[0] if nonnegative else 0
        self.sums = sparse.csr_array(sums)[:num_limited_sums]
        self.negligible_norm = 64 * EPS * len(graphs) * float(np.sqrt(self.nodes))
        self.bounds = [0.0] * len(graphs)
        self.steps = 0

    def describe_weights(self) -> str:
        """Name the weights that a round may have."""
        is_directed = [graph.directed for graph, _ in self.rounds]
        limits = ""
        if any(is_directed) and not all(is_directed):
            limits = "symmetric in undirected rounds"
        return describe_weights(directed=any(is_directed), nonnegative=self.nonnegative, limits=limits)

    def reachability_lower_bound(self) -> float:
        """Return a lower bound on the norm for any weights, from the number of nodes that a value reaches in a period.

        A row or column that sums to 1 and has only k nonzero entries is at least sqrt(1/k - 1/n) away from the uniform
        vector.
        """
        n = self.nodes
        reached = np.eye(n, dtype=np.bool_)
        for W in self._round_matrices(np.full(self.initial_weights.size, 0.1 / n)):
            reached = W @ reached > 0
        nonzeros = np.array([reached.sum(axis=0), reached.sum(axis=1)])
        squared_distances = np.maximum(0.0, 1 / nonzeros - 1 / n)
        # The squared norm is at least that of any row or column, and the squared Frobenius norm over the rank.
        frobenius_bound = squared_distances.sum(axis=1).max() / max(1, n - 1)
        return float(np.sqrt(max(squared_distances.max(), frobenius_bound)) * (1 - 8 * EPS))

    def starting_points(self, count: int, rng: np.random.Generator) -> Iterator[FloatArray]:
        """Yield `count` initial weight vectors: the given one, then random ones.

        If all rounds use the same graph, Chebyshev weights are also yielded, in second place.
        """
        yield self.initial_weights
        graphs = [graph for graph, _ in self.rounds]
        first_graph = graphs[0]
        p = len(graphs)
        degrees = np.array([graph.degrees().max() for graph in graphs])[self.round_of_weight]
        if p > 1 and all(np.array_equal(first_graph.edges, graph.edges) and not graph.directed for graph in graphs):
            # All edges of a round get the weight 1/x, where x is a root of the Chebyshev polynomial on the Laplacian's
            # spectrum. These are the best known constant weights if negative weights are allowed (Golub, Varga 1961).
            low, high = np.linalg.eigvalsh(first_graph.laplacian(np.ones(len(first_graph.edges))))[[1, -1]]
            roots = (high + low) / 2 + (high - low) / 2 * np.cos(np.pi * (2 * self.round_of_weight + 1) / (2 * p))
            max_weights = 1 / degrees if self.nonnegative else MAX_ABS_WEIGHT
            yield np.minimum(1 / roots, max_weights)
        for _ in range(count - 1):
            weights = rng.uniform(0.1, 0.9, degrees.size)
            if self.nonnegative:
                weights /= degrees  # keeps the self weights positive
            yield weights

    def run_local_search(self, weights: FloatArray) -> None:
        """Run a local search from `weights`, until no single round can be changed to lower the norm."""
        self._accept_weights(weights, self._period_norm(weights))
        if not self.steps and self.norm > self.negligible_norm:
            edges = sum(len(graph.edges) for graph, _ in self.rounds)
            require_time(self.search, "interior-point", norm_program_seconds(self.nodes, edges, weights.size))
        while self._should_continue:
            self._improve_all_rounds_jointly()
            self._snap_weights_to_bounds()
            if not self._improve_round_by_round():
                break

    @property
    def _should_continue(self) -> bool:
        return self.norm > self.negligible_norm and not self.search.timed_out

    def _accept_weights(self, weights: FloatArray, norm: float) -> None:
        """Continue from these weights, and keep them if they are the best."""
        self.weights = weights
        self.norm = norm
        if self.search.offer(weights, norm):
            self.bounds = [0.0] * len(self.rounds)

    def _round_matrices(self, weights: FloatArray) -> list[sparse.csr_array]:
        return [graph.sparse_matrix(weights[group]) for graph, group in self.rounds]

    def _partial_products(self, matrices: Sequence[Any]) -> list[FloatArray]:
        """Return the partial products I, W_0, W_1 W_0, and so on up to the product of all matrices."""
        products = [np.eye(self.nodes)]
        for W in matrices:
            products.append(W @ products[-1])
        return products

    def _period_norm(self, weights: FloatArray) -> float:
        product = self._partial_products(self._round_matrices(weights))[-1]
        return float(np.linalg.norm(product - 1 / self.nodes, 2))

    def _improve_all_rounds_jointly(self) -> None:
        """Improve all rounds at once: minimise the norm of the product to first order, within a trust region."""
        radius = 0.25
        while self._should_continue and radius > 1e-9:
            norm = self.norm
            trial, predicted_norm, _ = self._minimise_linearised_norm(range(len(self.rounds)), radius, 0.05 * norm)
            trial_norm = self._period_norm(trial)
            # The actual gain over the predicted one.
            gain_ratio = (norm - trial_norm) / max(norm - predicted_norm, EPS * norm)
            if gain_ratio < 0.25:
                radius /= 4
            elif gain_ratio > 0.75:
                radius *= 2
            if trial_norm < norm * (1 - self.tolerance):
                self._accept_weights(trial, trial_norm)
            elif trial_norm < norm or norm - predicted_norm <= 0.1 * self.tolerance * norm:
                break  # ignore gains below the tolerance, so that optimal weights stay unchanged

    def _snap_weights_to_bounds(self) -> None:
        """Snap weights that are close to 0 or to a bound, unless the norm grows. Edges of weight 0 send no messages."""
        trial = self.weights
        for value in (self.low, 0.0, self.high):
            trial = np.where(np.abs(trial - value) < SNAP_DISTANCE, value, trial)
        trial_norm = self._period_norm(trial)
        if trial_norm <= self.norm:
            if self.search.best is self.weights:
                self.search.best = trial
            self._accept_weights(trial, trial_norm)

    def _improve_round_by_round(self) -> bool:
        """Run one sweep of block coordinate descent over the rounds, and return whether the weights improved."""
        before = self.weights
        bounds = [self.norm] * len(self.rounds)
        for t in np.unique(self.round_of_weight).tolist():
            if not self._should_continue:
                return False
            trial, trial_norm, bounds[t] = self._minimise_linearised_norm([t], np.inf, 0.25 * self.norm)
            # Ignore gains below the tolerance, so that the bounds of all rounds refer to the same weights.
            if trial_norm < self.norm * (1 - self.tolerance):
                self._accept_weights(trial, self._period_norm(trial))
        improved = self.weights is not before
        if not improved and self.weights is self.search.best:
            self.bounds = bounds
        return improved

    def _minimise_linearised_norm(
        self, round_indices: Sequence[int], radius: float, scale: float
    ) -> tuple[FloatArray, float, float]:
        """Minimise the norm, linearised in the weights of the given rounds.

        Return the weights, their linearised norm, and a lower bound on that norm.
        """
        self.steps += 1
        free = np.isin(self.round_of_weight, round_indices)
        program = self._linearise_period(
            round_indices, self._trust_region_constraints(free, radius), self.weights[free]
        )
        trial = self.weights.copy()
        start = program.limits.interior_point_near(self.weights[free])
        best_norm = np.inf
        bound = -np.inf
        for point in follow_central_path(program, start, program.norm(start)):
            bound = max(bound, program.dual_lower_bound(point))
            norm = program.norm(point.x)
            if norm < best_norm:
                trial[free] = point.x
                best_norm = norm
            if best_norm - bound <= scale * self.tolerance or self.search.timed_out:
                break
        return trial, best_norm, bound

    def _trust_region_constraints(self, free: BoolArray, radius: float) -> LinearConstraints:
        """Return the constraints on the `free` weights, restricted to a trust region of the given radius."""
        w = self.weights[free]
        sums = self.sums[:, free]
        sums = sums[sums.sum(axis=1) > 1]  # for a node with one edge, `high` already limits the sum
        low = np.maximum(self.low, w - radius)
        high = np.minimum(self.high, w + radius)
        return LinearConstraints(low, high, sums, np.ones(sums.shape[0]))

    def _linearise_period(
        self, round_indices: Sequence[int], limits: LinearConstraints, w: FloatArray
    ) -> SpectralNormProgram:
        """Linearise the product of the rounds minus J, around the weights `w` of the given rounds.

        D is (e_v - e_u) (e_u - e_v)^T for an exchange of u and v, and e_v (e_u - e_v)^T for a message from u to v.
        """
        matrices = self._round_matrices(self.weights)
        before = self._partial_products(matrices)
        after = self._partial_products([W.T for W in reversed(matrices)])[-2::-1]  # transposed
        left, right, groups = [], [], []
        for t in round_indices:
            graph, group = self.rounds[t]
            u, v = graph.edges.T
            if graph.directed:
                left.append(after[t][v])
            else:
                left.append(after[t][v] - after[t][u])
            right.append(before[t][u] - before[t][v])
            groups.append(group)
        _, group = np.unique(np.concatenate(groups), return_inverse=True)
        program = SpectralNormProgram(
            before[-1] - 1 / self.nodes, np.concatenate(left), np.concatenate(right), group, limits
        )
        program.constant -= program.linear_part(w)
        return program
