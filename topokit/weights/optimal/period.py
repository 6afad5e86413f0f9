"""Optimise the weights of all rounds of a period, by minimising the norm of their product minus J.

`period_problem` has the product as a function of the weights, and `period_descent` minimises its norm, with
`period_exact` where it may be 0. The result may be a local optimum; no known method rules that out. The only
unconditional lower bound on the norm comes from how far values can travel in one period.

The product is affine in the weights of any single round. Minimising its norm in those is a semidefinite program
(`affine`), whose dual point proves how little a change of that round can gain.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal, TypeAlias

import numpy as np

from topokit.errors import InputError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges
from topokit.graphs.message_lists import messages_of
from topokit.kinds import Cyclic
from topokit.kinds.kind import rounds_of
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.schedule import Schedule
from topokit.spectral import period_product
from topokit.system.lazy_fields import with_lazy_fields
from topokit.system.search import STOP_REASON_SUFFIXES, Search, ValueCallback, deadline_of
from topokit.system.threads import limit_blas_threads
from topokit.weights.optimal.affine import SpectralNormProgram
from topokit.weights.optimal.central_path import follow_central_path
from topokit.weights.optimal.period_descent import PeriodDescent
from topokit.weights.optimal.period_problem import PeriodProblem
from topokit.weights.optimal.problem import WeightProblem
from topokit.weights.optimal.time_limit import NoTimeError, period_descent_seconds, require_time

RoundLike: TypeAlias = "MixingMatrix | GraphLike | IntArray"

MAX_NODES = 2000  # maximum number of nodes; there, a step takes seconds
BOUND_ACCURACY = 1e-8  # of the bound for a round, relative to the norm


@with_lazy_fields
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
        For each round, a lower bound on the norm if only that round changes, to other `feasible_weights`. They are
        computed when they are first read, which can take longer than finding the weights.
    exact : bool
        Whether the norm is 0 up to rounding: at most 1e-9/n.
    stopped : {"exact", "converged", "time", "interrupt"}
        Why the search ended.
    steps : int
        Number of steps of the descent.
    feasible_weights : str
        The kind of weights that were searched, in words.
    """

    rounds: tuple[MixingMatrix, ...]
    norm: float
    norm_before: float
    lower: float
    bounds: tuple[float, ...] = field(repr=False, metadata={"lazy": True})  # mypy takes `lazy_field` for a default
    exact: bool
    stopped: Literal["exact", "converged", "time", "interrupt"]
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
        end = STOP_REASON_SUFFIXES.get(self.stopped, f", by a local search among {self.feasible_weights}")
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
    tolerance: float = 2.5e-4,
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
    tolerance : float, default 2.5e-4
        Stop when further steps are expected to raise the rate of agreement, -log(norm), by less than this fraction. A
        norm below 1e-3 is not refined to this tolerance, and one below 1e-6 is lowered only towards exact averaging.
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
    problem = PeriodProblem(matrices, nonnegative)
    descent = PeriodDescent(problem, tolerance, search, np.random.default_rng(seed))
    with search.running(n):
        search.offer(problem.initial_weights, problem.norm(problem.initial_weights))
        try:
            if search.cost > problem.exact_norm:
                require_time(search, "L-BFGS", period_descent_seconds(n, len(matrices), problem.group.size))
            for weights in _starting_points(problem, starts, descent.rng):
                if descent.is_finished:
                    break
                descent.run(weights)
        except NoTimeError as error:
            error.stop_and_warn(search)
    best_rounds = matrices  # unchanged rounds keep their exact fractions
    if search.best is not problem.initial_weights:
        best_rounds = problem.matrices(search.best)
    with limit_blas_threads(n):
        norm = period_norm(best_rounds)
        norm_before = norm if best_rounds is matrices else period_norm(matrices)
        lower = problem.reachability_bound
    exact = norm <= problem.exact_norm
    stopped: Any = search.stopped
    if exact:
        stopped = "exact"
    elif stopped == "end":
        stopped = "converged"
    bounds: Any = (0.0,) * len(matrices)
    if not exact:
        bounds = partial(single_round_bounds, matrices, nonnegative, search.best, norm)
    return PeriodWeights(
        best_rounds,
        norm,
        norm_before,
        lower,
        bounds,
        exact,
        stopped,
        descent.steps,
        search.seconds,
        problem.describe_weights(),
    )


def _starting_points(problem: PeriodProblem, count: int, rng: np.random.Generator) -> Iterator[FloatArray]:
    """Yield `count` initial weight vectors: the given one, then random ones.

    If all rounds use the same graph, Chebyshev weights are also yielded, in second place.
    """
    yield problem.initial_weights
    graphs = problem.graphs
    first_graph = graphs[0]
    p = problem.period
    if p > 1 and all(np.array_equal(first_graph.edges, graph.edges) and not graph.directed for graph in graphs):
        # All edges of a round get the weight 1/x, where x is a root of the Chebyshev polynomial on the Laplacian's
        # spectrum. These are the best known constant weights if negative weights are allowed (Golub, Varga 1961).
        low, high = np.linalg.eigvalsh(first_graph.laplacian(np.ones(len(first_graph.edges))))[[1, -1]]
        roots = (high + low) / 2 + (high - low) / 2 * np.cos(np.pi * (2 * problem.round_of_weight + 1) / (2 * p))
        max_weights = 1 / problem.max_degrees if problem.nonnegative else problem.high
        yield np.minimum(1 / roots, max_weights)
    for _ in range(count - 1):
        yield problem.random_weights(rng)


def single_round_bounds(
    matrices: Sequence[MixingMatrix], nonnegative: bool, weights: FloatArray, norm: float
) -> tuple[float, ...]:
    """Compute `PeriodWeights.bounds` of the `weights` on the edges of the `matrices`. Pickles name this function."""
    problem = PeriodProblem(matrices, nonnegative)
    with limit_blas_threads(problem.nodes):
        error = problem.error(weights)
        left, right = problem.factors()
        bounds = [norm] * problem.period  # a round without edges cannot change
        for t in np.unique(problem.round_of_weight).tolist():
            is_free = problem.round_of_weight == t
            edges = problem.round_of_edge == t
            _, group = np.unique(problem.group[edges], return_inverse=True)
            program = SpectralNormProgram(error, left[edges], right[edges], group, problem.limits(t))
            program.constant = error - program.linear_part(weights[is_free])
            bound = _bound_on_norm(program, weights[is_free], BOUND_ACCURACY * norm)
            bounds[t] = min(norm, max(bound, problem.reachability_bound))
    return tuple(bounds)


def _bound_on_norm(program: SpectralNormProgram, weights: FloatArray, accuracy: float) -> float:
    start = program.limits.interior_point_near(weights)
    bound = -np.inf
    for point in follow_central_path(program, start, program.norm(start)):
        bound = max(bound, program.dual_lower_bound(point))
        if program.norm(point.x) - bound <= accuracy:
            break
    return bound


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
