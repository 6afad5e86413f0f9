"""From a graph to optimal weights: the method that suits it, until the certificate is tight or time is up."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeAlias

import numpy as np

from topokit.errors import ConvergenceError, GraphError, InputError
from topokit.graphs.adjacency import GraphLike
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.search import Clock, News, Tell
from topokit.spectral import beta
from topokit.threads import few_threads
from topokit.weights.optimal.certificate import UNUSED, Certificate, Iterate, compact
from topokit.weights.optimal.certificate import width as width_of
from topokit.weights.optimal.characters import cayley_shape, character_weights
from topokit.weights.optimal.circulations import best_circulation, rebalanced
from topokit.weights.optimal.first_order import first_order
from topokit.weights.optimal.interior_point import interior_point
from topokit.weights.optimal.one_weight import one_weight, simple_weights
from topokit.weights.optimal.problem import WeightProblem, weight_problem

__all__ = ["METHODS", "OptimalWeights", "optimal_weights"]

METHODS = ("auto", "closed-form", "characters", "interior-point", "first-order", "sdp")
WIDTH = 1e-6
HARDLY = 1e-5  # the same, where no weights were found either
NEVER = 1e-10  # distance of the bound from 1 at which it is 1
MANY_NUMBERS = 1_500_000  # in a certificate, from which on it is worth while to look for fewer: megabytes of a file
ROUNDED = 1e-9  # of the spectral gap, that leaving tiny weights out may cost
# An iteration of the interior-point method takes too long beyond so many nodes or edges; on fewer, no method is faster.
MOST_NODES, MOST_EDGES, FEW_NODES = 2500, 10_000, 250
CHECKPOINTS = ((400, 1e-2), (1000, 0.0))  # iterations of the first-order method, and widths that it should have then

Steps: TypeAlias = "Iterator[tuple[str, Iterate]]"
"""What a solver has reached after each iteration, and the name of its method."""
Stop = Literal["width", "end", "time", "interrupt"]


@dataclass(frozen=True)
class Reached(News):
    """Progress of a solver, with what its weights reach and what none go below."""

    upper: float
    lower: float


@dataclass(frozen=True)
class OptimalWeights:
    """Weights, and the proof of how near to the optimum they are.

    Attributes
    ----------
    problem : WeightProblem
    weights : ndarray of float64, shape (m,)
        Of the edges ``problem.edges``.
    slem : float
        ||W - J||_2, recomputed by an eigensolver.
    lower : float
        No weights within the limits of the problem have a smaller one: the bound of the certificate.
    certificate : Certificate
        From which anyone can compute `lower` again.
    method : str
    iterations : int
    seconds : float
    stopped : {"width", "end", "time", "interrupt"}
        Whether the certificate became tight enough, the solver could do no better, time was up, or Ctrl-C was pressed.
    """

    problem: WeightProblem
    weights: FloatArray
    slem: float
    lower: float
    certificate: Certificate = field(repr=False)
    method: str = ""
    iterations: int = 0
    seconds: float = 0.0
    stopped: Stop = "width"

    @property
    def edges(self) -> IntArray:
        """The edges that the weights belong to, shape (m, 2)."""
        return self.problem.edges

    @property
    def matrix(self) -> MixingMatrix:
        """The mixing matrix W."""
        return self.problem.matrix(self.weights)

    @property
    def certificate_width(self) -> float:
        """(slem - lower)/(1 - slem): how much of the spectral gap may still be missing, relative to it."""
        return width_of(self.slem, self.lower)

    def sentence(self) -> str:
        """Say how good the weights are, in one sentence.

        Examples
        --------
        >>> import networkx as nx
        >>> optimal_weights(nx.petersen_graph(), "fdla").sentence()
        'SLEM 0.428571; no weights on these edges go below 0.428571 (certificate width 0, by closed-form)'
        """
        shown = "0" if self.certificate_width < 1e-12 else f"{self.certificate_width:.1e}"
        what = "beta" if self.problem.directed else "SLEM"
        kind = "nonnegative weights" if self.problem.nonnegative else "weights"
        return (
            f"{what} {self.slem:.6g}; no {kind} on these edges go below {self.lower:.6g} "
            f"(certificate width {shown}, by {self.method})"
        )

    def provenance(self) -> dict[str, Any]:
        """Return what a schedule file says about the weights, certificate included.

        No times, so that a schedule that is designed again is the same.
        """
        figures = {name: getattr(self, name) for name in ("method", "iterations", "stopped", "slem", "lower")}
        return {**figures, "width": self.certificate_width, "certificate": self.certificate.to_dict()}


def optimal_weights(
    graph: GraphLike | WeightProblem,
    objective: Literal["fdla", "fmmc"] = "fdla",
    *,
    width: float = WIDTH,
    time_limit: float | None = None,
    upper: Any | None = None,
    self_loops: bool = True,
    method: str = "auto",
    progress: Tell | None = None,
) -> OptimalWeights:
    """Find the symmetric weights with the smallest SLEM, and prove how small it can be.

    A directed graph gets the doubly stochastic weights with the smallest beta = ||W - J||_2, which bounds the SLEM.

    Parameters
    ----------
    graph : networkx.Graph, sparse array of shape (n, n), or WeightProblem
        Connected, nodes 0 to n - 1; or a problem, which then says what the next parameters but the time do.
    objective : {"fdla", "fmmc"}
        Weights of any sign (fastest distributed linear averaging), or none negative, self weights included (fastest
        mixing Markov chain).
    width : float
        Stop when (SLEM - bound)/(1 - SLEM) is no more.
    time_limit : float, optional
        Stop after this many seconds, at the end of an iteration, with the best weights so far. Ctrl-C does the same.
    upper : float, array or mapping, optional
        Largest weights of the edges; see `weight_problem`.
    self_loops : bool, default True
        Whether a node may keep a part of its own value.
    method : {"auto", "closed-form", "characters", "interior-point", "first-order", "sdp"}
        By default the fastest that proves an optimum: a linear program over the characters of an abelian group,
        the closed form where one weight for all edges is, the interior-point method, and for more than some hundred
        nodes the first-order method. "sdp" needs cvxpy.
    progress : callable, optional
        Called after every iteration with what has a `sentence`, and the `upper` and `lower` bound.

    Returns
    -------
    OptimalWeights
        With ``matrix``, ``slem``, the bound ``lower`` and its ``certificate``. A schedule that carries the proof is
        ``Schedule.cyclic([found.matrix], provenance={"optimality": found.provenance()})``.

    Raises
    ------
    InputError
        If the method does not exist or does not suit the graph, or a number is out of range.
    GraphError
        If the graph is not connected, or no weights within the limits can mix.

    References
    ----------
    .. [1] L. Xiao, S. Boyd, "Fast linear iterations for distributed averaging", Systems & Control Letters 53, 2004.
    .. [2] S. Boyd, P. Diaconis, L. Xiao, "Fastest mixing Markov chain on a graph", SIAM Review 46(4), 2004.

    Examples
    --------
    A triangle with a tail; weights that may be negative reach 1/sqrt(3) instead of 7/11:

    >>> import networkx as nx
    >>> paw = nx.Graph([(0, 1), (0, 2), (1, 2), (2, 3)])
    >>> [round(optimal_weights(paw, objective).slem, 6) for objective in ("fdla", "fmmc")]
    [0.57735, 0.636364]
    """
    if not isinstance(width, (int, float)) or not 0 < width < 1:
        raise InputError(f"the certificate width must be between 0 and 1, got {width}")
    clock = Clock(time_limit)
    problem = (
        graph
        if isinstance(graph, WeightProblem)
        else weight_problem(graph, objective, upper=upper, self_loops=self_loops)
    )
    if problem.nodes == 1:
        alone = Certificate.symmetric(problem, np.zeros((1, 0)), np.zeros((1, 0)), np.zeros(1))
        return OptimalWeights(problem, np.zeros(0), 0.0, 0.0, alone, "closed-form")
    best: Iterate | None = None
    name, iterations = method, 0
    stopped: Stop = "end"
    with few_threads(problem.nodes):
        try:
            for name, best in _steps(problem, method, clock):
                if progress is not None:
                    said = f"{name} {iterations}: SLEM {best.upper:.8g}, no weights below {best.lower:.8g}"
                    progress(Reached(clock.seconds, said, best.upper, best.lower))
                if _near(best, width) and _near(best := _as_stored(best), width):
                    stopped = "width"
                    break
                if best.lower > 1 + NEVER:
                    break
                if clock.is_up:
                    stopped = "time"
                    break
                iterations += 1
        except KeyboardInterrupt:
            if best is None:
                raise
            stopped = "interrupt"
        if best is None:
            raise ConvergenceError(f"{name} found no weights; try another method")
        return _measured(problem, best, name, iterations, clock, stopped, width)


def _steps(problem: WeightProblem, method: str, clock: Clock) -> Steps:
    """Choose a method, and go through its iterations."""
    if method not in METHODS:
        raise InputError(f"unknown method {method!r} of optimal weights; known: {', '.join(METHODS)}")
    if method in ("auto", "characters"):
        shape = cayley_shape(problem)
        if shape is not None:
            yield "characters", character_weights(problem, shape, clock)
            return
        if method == "characters":
            raise InputError(
                "the method characters needs a graph that looks the same from every node of a product of cycles "
                "(circulant, torus, hypercube, numbered in reading order); auto finds the method that suits"
            )
    if problem.directed:
        if method not in ("auto", "interior-point"):
            raise InputError(f"the method {method} needs an undirected graph; auto finds the method that suits")
        yield from (("interior-point", found) for found in best_circulation(problem))
        return
    if method == "sdp":
        from topokit.weights.optimal.sdp import sdp_weights

        yield method, sdp_weights(problem, None if clock.limit == np.inf else clock.limit - clock.seconds)
        return
    if method == "closed-form" or (method == "auto" and problem.nodes <= 1000):
        found = one_weight(problem)
        if width_of(found.upper, found.lower) <= 1e-7 and problem.excess(found.weights) <= 1e-12:
            yield "closed-form", found
            return
        if method == "closed-form":
            raise InputError(
                "the closed form gives all edges one weight, and on this graph that is not proved to be optimal: auto "
                "finds the method that suits"
            )
    # Seconds of an interior-point iteration on one thread of 2 GHz; there should be time for five.
    n, m = problem.nodes / 1024, len(problem.edges) / 2048
    possible = problem.nodes <= MOST_NODES and len(problem.edges) <= MOST_EDGES
    possible = possible and 5 * (0.4 * n**3 + 0.3 * m**2 + 0.2 * m**3) <= clock.limit - clock.seconds
    best: Iterate | None = None
    if problem.self_weights == "zero":  # sums of 1 at every node are for the interior-point method
        possible, method = True, "interior-point"
    if method == "first-order" or (method == "auto" and not (possible and problem.nodes <= FEW_NODES)):
        for k, best in enumerate(first_order(problem)):
            yield "first-order", best
            # Where it is slow, as on graphs with hubs, an interior point takes over. That is told by iterations, not by
            # time, so that the same problem has the same answer.
            late = any(
                k >= iterations and width_of(best.upper, best.lower) > wanted for iterations, wanted in CHECKPOINTS
            )
            if late and possible and method == "auto":
                break
        if not possible or method == "first-order":
            return
    for found in interior_point(problem):
        yield "interior-point", found.joined(best)


def _near(found: Iterate, wanted: float) -> bool:
    return width_of(found.upper, found.lower) <= wanted or found.upper <= found.lower


def _as_stored(found: Iterate) -> Iterate:
    """Return the bound that the certificate has when it comes back from a file, with fewer columns and digits."""
    certificate = found.certificate()
    if certificate.left.size > MANY_NUMBERS and not certificate.problem.directed:
        certificate = compact(certificate, found.upper)
    stored = Certificate.from_dict(certificate.problem.nodes, certificate.to_dict())
    return replace(found, lower=min(found.lower, stored.bound(found.upper)), certificate=lambda: stored)


def _measured(
    problem: WeightProblem, best: Iterate, name: str, iterations: int, clock: Clock, stopped: Stop, width: float
) -> OptimalWeights:
    """Measure the weights anew, by an eigensolver that the method did not use, and the bound from what is stored."""
    weights, reached = best.weights, beta(problem.matrix(best.weights))
    if problem.nonnegative and problem.self_weights != "zero":
        used = np.where(weights < UNUSED, 0.0, weights)
        most = reached + ROUNDED * (1 - reached)
        if problem.directed and name == "interior-point":
            used, most = rebalanced(problem, used), max(most, (best.lower + width) / (1 + width))
        if problem.excess(used) <= 1e-9 and (found := beta(problem.matrix(used))) <= most:
            weights, reached = used, found
    if stopped != "width" and not problem.directed and (simple := simple_weights(problem)) is not None:
        weights, reached = min((weights, reached), simple, key=lambda pair: pair[1])
    certificate = _as_stored(best).certificate()
    lower = min(certificate.bound(reached), reached)
    _require_mixing(problem, weights, reached, lower, stopped)
    return OptimalWeights(problem, weights, reached, lower, certificate, name, iterations, clock.seconds, stopped)


def _require_mixing(problem: WeightProblem, weights: FloatArray, reached: float, lower: float, stopped: Stop) -> None:
    """Refuse results that would be no mixing matrix, or not the one that was asked for."""
    remedies = ["raise the bounds"] if problem.upper is not None else []
    remedies += ["allow self-loops"] if problem.self_weights == "zero" else []
    remedy = " or ".join(remedies) or "add edges"
    if lower > 1 - NEVER or (not reached < 1 - NEVER and lower > 1 - HARDLY):
        raise GraphError(f"no weights within the limits mix: none have a SLEM below {lower:.6g}; {remedy}")
    if not reached < 1 - NEVER:
        when = "" if stopped == "end" else " in the time that there was"
        raise ConvergenceError(
            f"no weights that mix were found{when}: the best have a SLEM of {reached:.6g}, and none go below "
            f"{lower:.6g}; allow more time, or {remedy}"
        )
    if (excess := problem.excess(weights)) > 1e-9:  # what rounding errors may leave a limit by
        raise ConvergenceError(f"the weights that were found leave their limits by {excess:.3g}; try another method")
