"""Select the solver for a problem of optimal weights: the requested one, or the first that is applicable."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, TypeAlias

from topokit.errors import GraphError, InputError
from topokit.system.search import Search
from topokit.weights.optimal.certificate import Iterate
from topokit.weights.optimal.characters import cayley_shape, character_weights
from topokit.weights.optimal.first_order import first_order
from topokit.weights.optimal.interior_point import interior_point
from topokit.weights.optimal.one_weight import KEPT, one_weight
from topokit.weights.optimal.problem import WeightProblem
from topokit.weights.optimal.sdp import sdp_iterates

METHODS = ("auto", "closed-form", "characters", "interior-point", "first-order", "sdp")
CLOSED_NODES = 1000  # `auto` tries the closed form only up to this many nodes, because it needs all eigenvectors
PROVED = 1e-7  # a certificate of at most this width proves optimality, up to rounding errors
# Above these sizes, the interior-point method is too slow.
MOST_NODES = 2500
MOST_EDGES = 10_000
FEW_NODES = 250  # up to this size, it is the fastest method


class _WidthTarget(NamedTuple):
    """A certificate width to reach within a number of iterations."""

    iterations: int
    width: float


# `auto` leaves the first-order method if it misses one of these.
CHECKPOINTS = (_WidthTarget(iterations=400, width=1e-2), _WidthTarget(iterations=1000, width=0.0))

Iterates: TypeAlias = Iterator[tuple[str, Iterate]]


def iterates(problem: WeightProblem, method: str, search: Search[Iterate]) -> Iterates:
    """Run a solver, and yield its name and its iterate after each iteration.

    Raises `InputError` if `method` is not applicable to the problem.
    """
    if method == "auto":
        return _automatic(problem, search)
    if method == "characters":
        shape = cayley_shape(problem)
        if shape is None:
            raise InputError(
                "the method 'characters' needs a graph that looks the same from every node of a product of cycles "
                "(circulant, torus, hypercube, numbered in reading order); use 'auto' to select a suitable method"
            )
        return iter([(method, character_weights(problem, shape, search.deadline))])
    if method == "interior-point":
        return ((method, found) for found in interior_point(problem))
    if problem.directed:
        raise GraphError(f"{method} needs an undirected graph; the default solver of --weights fdla and fmmc does not")
    if method == "first-order":
        return ((method, found) for found in first_order(problem))
    if method == "sdp":
        return ((method, found) for found in sdp_iterates(problem, search))
    closed = _closed_form(problem)
    if closed is None:
        raise InputError(
            "the closed form gives all edges the same weight, which is not proved to be optimal on this graph: use "
            "'auto' to select a suitable method"
        )
    return iter([(method, closed)])


def _automatic(problem: WeightProblem, search: Search[Iterate]) -> Iterates:
    if cayley_shape(problem) is not None:
        return iterates(problem, "characters", search)
    if problem.directed:
        return iterates(problem, "interior-point", search)
    if problem.nodes <= CLOSED_NODES:
        closed = _closed_form(problem)
        if closed is not None:
            return iter([("closed-form", closed)])
    if not _interior_point_fits(problem, search.time_left):
        return iterates(problem, "first-order", search)
    if problem.nodes <= FEW_NODES:
        return iterates(problem, "interior-point", search)
    return _first_order_then_interior_point(problem)


def _closed_form(problem: WeightProblem) -> Iterate | None:
    """Return the best constant edge weight if it is feasible and provably optimal, and None otherwise."""
    found = one_weight(problem)
    if found.width <= PROVED and problem.excess(found.weights) <= KEPT:
        return found
    return None


def _interior_point_fits(problem: WeightProblem, seconds: float | None) -> bool:
    """Return whether the problem is small enough for the interior-point method to run five iterations in time."""
    if problem.nodes > MOST_NODES or len(problem.edges) > MOST_EDGES:
        return False
    n = problem.nodes / 1024
    m = len(problem.edges) / 2048
    iteration = 0.4 * n**3 + 0.3 * m**2 + 0.2 * m**3  # seconds on one 2 GHz core
    return seconds is None or 5 * iteration <= seconds


def _first_order_then_interior_point(problem: WeightProblem) -> Iterates:
    """Run the first-order method, and switch to the interior-point method if it is slow, as on graphs with hubs.

    The switch depends on the iteration count, not on the time, so the result is reproducible.
    """
    best: Iterate | None = None
    for k, best in enumerate(first_order(problem)):
        yield "first-order", best
        if any(k >= target.iterations and best.width > target.width for target in CHECKPOINTS):
            break
    for found in interior_point(problem):
        yield "interior-point", found.joined(best)
