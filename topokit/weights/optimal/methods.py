"""Select the solver for a problem of optimal weights: the requested one, or the one that should be fastest."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf, log, log10
from typing import NamedTuple, TypeAlias

from topokit.errors import GraphError, InputError
from topokit.system.search import Search
from topokit.weights.optimal.admm import STEPS_PER_ITERATE, admm_iterates
from topokit.weights.optimal.certificate import DEFAULT_CERTIFICATE_WIDTH, SolverIterate
from topokit.weights.optimal.characters import find_cayley_group_shape, optimise_cayley_weights
from topokit.weights.optimal.first_order import first_order_iterates
from topokit.weights.optimal.interior_point import check_directed_problem, interior_point_iterates
from topokit.weights.optimal.one_weight import FEASIBILITY_TOLERANCE, best_constant_weight
from topokit.weights.optimal.problem import WeightProblem
from topokit.weights.optimal.sdp import sdp_iterates
from topokit.weights.optimal.time_limit import (
    SolverSeconds,
    admm_seconds,
    certificate_seconds,
    eigendecomposition_seconds,
    interior_point_seconds,
    newton_step_seconds,
    require_time,
)

METHODS = ("auto", "closed-form", "characters", "interior-point", "first-order", "admm", "sdp")
# `auto` tries the closed form only up to this many nodes, because it needs all eigenvectors
MAX_CLOSED_FORM_NODES = 1000
MAX_CLOSED_FORM_WIDTH = 1e-7  # a certificate of at most this width proves optimality, up to rounding errors
# Above these sizes, the interior-point method is too slow.
MAX_INTERIOR_POINT_NODES = 2500
MAX_INTERIOR_POINT_EDGES = 10_000
ROUGH_WIDTH = 1e-2  # the interior-point method is used only if it can reach this width within the time limit
MAX_EDGES_TO_PREFER_INTERIOR_POINT = 400  # up to this size, no method is much faster, and it is the most accurate
MIN_ADMM_DENSITY = 0.06  # with a smaller share of all pairs as edges, the first-order method is better than ADMM
MIN_ADMM_GAP = 0.02  # the same for a smaller spectral gap of Metropolis-Hastings weights
MAX_ADMM_NODES = 2000  # it holds about 50 matrices of n^2 numbers
MIN_TRIAL_ITERATIONS = 6  # the first iterations of both methods say little about their pace
# As shares of the interior-point method's time: how long another method is tried, and how long it may then still need.
MIN_TRIAL_SHARE = 0.2
MAX_REMAINING_SHARE = 0.7

NamedIterates: TypeAlias = Iterator[tuple[str, SolverIterate]]


class _CostEstimate(NamedTuple):
    """What a method needs on a graph that suits it. The seconds are those of one 2 GHz core, and are never measured."""

    method: str
    iterations: float
    iteration_seconds: float

    @property
    def seconds(self) -> float:
        return self.iterations * self.iteration_seconds


def solver_iterates(
    problem: WeightProblem, method: str, search: Search[SolverIterate], width: float = DEFAULT_CERTIFICATE_WIDTH
) -> NamedIterates:
    """Run a solver, and yield its name and its iterate after each iteration.

    "auto" chooses the solver that should reach the certificate `width` first.
    Raises `InputError` if `method` is not applicable to the problem, and `NoTimeError` if no step fits.
    """
    if method == "auto":
        return _iterates_of_best_method(problem, search, width)
    if method == "characters":
        shape = find_cayley_group_shape(problem)
        if shape is None:
            raise InputError(
                "the method 'characters' needs a graph that looks the same from every node of a product of cycles "
                "(circulant, torus, hypercube, numbered in reading order); use 'auto' to select a suitable method"
            )
        return iter([(method, optimise_cayley_weights(problem, shape, search.deadline))])
    if method == "interior-point":
        check_directed_problem(problem)
        require_time(search, method, interior_point_seconds(problem))
        return ((method, iterate) for iterate in interior_point_iterates(problem))
    if problem.directed:
        raise GraphError(f"{method} needs an undirected graph; the default solver of --weights fdla and fmmc does not")
    if method == "first-order":
        return ((method, iterate) for iterate in first_order_iterates(problem, search))
    if method == "admm":
        require_time(search, method, admm_seconds(problem))
        return ((method, iterate) for iterate in admm_iterates(problem, search.deadline))
    if method == "sdp":
        return ((method, iterate) for iterate in sdp_iterates(problem, search))
    require_time(search, method, _closed_form_seconds(problem))
    closed_form = _closed_form_if_optimal(problem)
    if closed_form is None:
        raise InputError(
            "the closed form gives all edges the same weight, which is not proved to be optimal on this graph: use "
            "'auto' to select a suitable method"
        )
    return iter([(method, closed_form)])


def solve_by_symmetry(problem: WeightProblem, search: Search[SolverIterate]) -> tuple[str, SolverIterate] | None:
    """Return the name and the result of a method that uses the graph's symmetry, or None if none applies."""
    if find_cayley_group_shape(problem) is not None:
        return next(solver_iterates(problem, "characters", search))
    if problem.directed or problem.nodes > MAX_CLOSED_FORM_NODES:
        return None
    if not search.has_time_for(sum(_closed_form_seconds(problem))):
        return None
    closed_form = _closed_form_if_optimal(problem)
    return None if closed_form is None else ("closed-form", closed_form)


def _iterates_of_best_method(problem: WeightProblem, search: Search[SolverIterate], width: float) -> NamedIterates:
    solution = solve_by_symmetry(problem, search)
    if solution is not None:
        return iter([solution])
    if problem.directed:
        return solver_iterates(problem, "interior-point", search)
    is_affordable = _is_interior_point_affordable(problem, search.time_left)
    if is_affordable and len(problem.edges) <= MAX_EDGES_TO_PREFER_INTERIOR_POINT:
        return solver_iterates(problem, "interior-point", search)
    if not is_affordable and not search.has_time_for(sum(admm_seconds(problem))):
        return solver_iterates(problem, "first-order", search)
    alternative = _estimate_alternative(problem, width)
    if not is_affordable:
        return _end_with_first_order(problem, alternative.method, search)
    if _estimate_interior_point(problem, width).seconds <= alternative.seconds:
        return solver_iterates(problem, "interior-point", search)
    return _try_before_interior_point(problem, alternative, search, width)


def _closed_form_seconds(problem: WeightProblem) -> SolverSeconds:
    unit = eigendecomposition_seconds(problem.nodes)
    if problem.nodes <= MAX_CLOSED_FORM_NODES:  # the certificate is then stored as it is
        return SolverSeconds(setup=0.0, step=unit, finish=unit)
    return SolverSeconds(setup=0.0, step=unit, finish=certificate_seconds(problem))


def _closed_form_if_optimal(problem: WeightProblem) -> SolverIterate | None:
    """Return the best constant edge weight if it is feasible and provably optimal, and None otherwise."""
    iterate = best_constant_weight(problem)
    if iterate.width <= MAX_CLOSED_FORM_WIDTH and problem.excess(iterate.weights) <= FEASIBILITY_TOLERANCE:
        return iterate
    return None


def _is_interior_point_affordable(problem: WeightProblem, seconds: float | None) -> bool:
    """Return whether the problem is small enough for the interior-point method to find good weights in time."""
    if problem.nodes > MAX_INTERIOR_POINT_NODES or len(problem.edges) > MAX_INTERIOR_POINT_EDGES:
        return False
    return seconds is None or _estimate_interior_point(problem, ROUGH_WIDTH).seconds <= seconds


def _estimate_interior_point(problem: WeightProblem, width: float) -> _CostEstimate:
    n = problem.nodes / 1000
    iterations = 6 - log10(width)
    iterations *= 1 + 0.5 * min(n, 1) ** 2  # on large graphs, the steps are shorter
    if problem.nonnegative or problem.upper is not None:
        iterations *= 1.6
    return _CostEstimate("interior-point", iterations, newton_step_seconds(problem))


def _estimate_alternative(problem: WeightProblem, width: float) -> _CostEstimate:
    """Choose between the two methods with many cheap steps: ADMM for dense graphs that mix well, or "first-order"."""
    n = problem.nodes / 1000
    m = len(problem.edges) / 1000
    digits = -log10(width)
    density = 2 * len(problem.edges) / problem.nodes**2
    is_dense = density >= MIN_ADMM_DENSITY and problem.nodes <= MAX_ADMM_NODES
    if is_dense and 1 - problem.dense_slem(problem.metropolis_weights()) >= MIN_ADMM_GAP:
        step_seconds = 0.0004 + eigendecomposition_seconds(problem.nodes)
        return _CostEstimate("admm", 4 + 0.08 * digits**2 / density, STEPS_PER_ITERATE * step_seconds)
    degrees = problem.degrees()
    spread = degrees.std() / degrees.mean()
    slowdown = 1 + 10 * spread  # the first-order method is slow if the degrees vary
    return _CostEstimate("first-order", 45 * digits**1.4 * slowdown, 0.0022 + 0.0122 * n + 0.0022 * m)


def _end_with_first_order(problem: WeightProblem, method: str, search: Search[SolverIterate]) -> NamedIterates:
    """Run `method`. If that is ADMM, and it stalls, the first-order method takes over."""
    best: SolverIterate | None = None
    for _, best in solver_iterates(problem, method, search):
        yield method, best
    if method == "admm":
        for iterate in first_order_iterates(problem, search):
            yield "first-order", iterate.best_of_both(best)


def _try_before_interior_point(
    problem: WeightProblem, trial: _CostEstimate, search: Search[SolverIterate], width: float
) -> NamedIterates:
    """Run the method of `trial`, and switch to the interior-point method if that would reach the `width` sooner.

    The switch depends on the iteration count, not on the time, so the result is reproducible.
    """
    break_even = _estimate_interior_point(problem, width).seconds / trial.iteration_seconds
    min_iterations = max(MIN_TRIAL_ITERATIONS, MIN_TRIAL_SHARE * break_even, trial.iterations / 2)
    best: SolverIterate | None = None
    widths = []
    for iteration, (method, best) in enumerate(solver_iterates(problem, trial.method, search)):
        yield method, best
        widths.append(best.width)
        if iteration >= min_iterations and _extrapolate_iterations(widths, width) > MAX_REMAINING_SHARE * break_even:
            break
    require_time(search, "interior-point", interior_point_seconds(problem))
    for iterate in interior_point_iterates(problem):
        yield "interior-point", iterate.best_of_both(best)


def _extrapolate_iterations(widths: list[float], target: float) -> float:
    """Return how many more iterations reach the `target`, at the pace of the second half of the `widths`."""
    half = len(widths) // 2
    earlier = widths[-1 - half]
    if not 0 < widths[-1] < earlier:
        return inf
    return half * log(widths[-1] / target) / log(earlier / widths[-1])
