"""Select the solver for a problem of optimal weights: the requested one, or the first that is applicable."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, TypeAlias

from topokit.errors import GraphError, InputError
from topokit.system.search import Search
from topokit.weights.optimal.certificate import SolverIterate
from topokit.weights.optimal.characters import find_cayley_group_shape, optimise_cayley_weights
from topokit.weights.optimal.first_order import first_order_iterates
from topokit.weights.optimal.interior_point import interior_point_iterates
from topokit.weights.optimal.one_weight import FEASIBILITY_TOLERANCE, best_constant_weight
from topokit.weights.optimal.problem import WeightProblem
from topokit.weights.optimal.sdp import sdp_iterates

METHODS = ("auto", "closed-form", "characters", "interior-point", "first-order", "sdp")
# `auto` tries the closed form only up to this many nodes, because it needs all eigenvectors
MAX_CLOSED_FORM_NODES = 1000
MAX_CLOSED_FORM_WIDTH = 1e-7  # a certificate of at most this width proves optimality, up to rounding errors
# Above these sizes, the interior-point method is too slow.
MAX_INTERIOR_POINT_NODES = 2500
MAX_INTERIOR_POINT_EDGES = 10_000
MAX_NODES_TO_PREFER_INTERIOR_POINT = 250  # up to this size, it is the fastest method


class _WidthTarget(NamedTuple):
    """A certificate width to reach within a number of iterations."""

    iterations: int
    width: float


# `auto` leaves the first-order method if it misses one of these.
FIRST_ORDER_WIDTH_TARGETS = (_WidthTarget(iterations=400, width=1e-2), _WidthTarget(iterations=1000, width=0.0))

NamedIterates: TypeAlias = Iterator[tuple[str, SolverIterate]]


def solver_iterates(problem: WeightProblem, method: str, search: Search[SolverIterate]) -> NamedIterates:
    """Run a solver, and yield its name and its iterate after each iteration.

    Raises `InputError` if `method` is not applicable to the problem.
    """
    if method == "auto":
        return _iterates_of_best_method(problem, search)
    if method == "characters":
        shape = find_cayley_group_shape(problem)
        if shape is None:
            raise InputError(
                "the method 'characters' needs a graph that looks the same from every node of a product of cycles "
                "(circulant, torus, hypercube, numbered in reading order); use 'auto' to select a suitable method"
            )
        return iter([(method, optimise_cayley_weights(problem, shape, search.deadline))])
    if method == "interior-point":
        return ((method, iterate) for iterate in interior_point_iterates(problem))
    if problem.directed:
        raise GraphError(f"{method} needs an undirected graph; the default solver of --weights fdla and fmmc does not")
    if method == "first-order":
        return ((method, iterate) for iterate in first_order_iterates(problem))
    if method == "sdp":
        return ((method, iterate) for iterate in sdp_iterates(problem, search))
    closed_form = _closed_form_if_optimal(problem)
    if closed_form is None:
        raise InputError(
            "the closed form gives all edges the same weight, which is not proved to be optimal on this graph: use "
            "'auto' to select a suitable method"
        )
    return iter([(method, closed_form)])


def _iterates_of_best_method(problem: WeightProblem, search: Search[SolverIterate]) -> NamedIterates:
    if find_cayley_group_shape(problem) is not None:
        return solver_iterates(problem, "characters", search)
    if problem.directed:
        return solver_iterates(problem, "interior-point", search)
    if problem.nodes <= MAX_CLOSED_FORM_NODES:
        closed_form = _closed_form_if_optimal(problem)
        if closed_form is not None:
            return iter([("closed-form", closed_form)])
    if not _is_interior_point_affordable(problem, search.time_left):
        return solver_iterates(problem, "first-order", search)
    if problem.nodes <= MAX_NODES_TO_PREFER_INTERIOR_POINT:
        return solver_iterates(problem, "interior-point", search)
    return _first_order_then_interior_point(problem)


def _closed_form_if_optimal(problem: WeightProblem) -> SolverIterate | None:
    """Return the best constant edge weight if it is feasible and provably optimal, and None otherwise."""
    iterate = best_constant_weight(problem)
    if iterate.width <= MAX_CLOSED_FORM_WIDTH and problem.excess(iterate.weights) <= FEASIBILITY_TOLERANCE:
        return iterate
    return None


def _is_interior_point_affordable(problem: WeightProblem, seconds: float | None) -> bool:
    """Return whether the problem is small enough for the interior-point method to run five iterations in time."""
    if problem.nodes > MAX_INTERIOR_POINT_NODES or len(problem.edges) > MAX_INTERIOR_POINT_EDGES:
        return False
    n = problem.nodes / 1024
    m = len(problem.edges) / 2048
    iteration_seconds = 0.4 * n**3 + 0.3 * m**2 + 0.2 * m**3  # seconds on one 2 GHz core
    return seconds is None or 5 * iteration_seconds <= seconds


def _first_order_then_interior_point(problem: WeightProblem) -> NamedIterates:
    """Run the first-order method, and switch to the interior-point method if it is slow, as on graphs with hubs.

    The switch depends on the iteration count, not on the time, so the result is reproducible.
    """
    best: SolverIterate | None = None
    for k, best in enumerate(first_order_iterates(problem)):
        yield "first-order", best
        if any(k >= target.iterations and best.width > target.width for target in FIRST_ORDER_WIDTH_TARGETS):
            break
    for iterate in interior_point_iterates(problem):
        yield "interior-point", iterate.best_of_both(best)
