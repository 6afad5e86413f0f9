"""Compute optimal weights for a graph: run a suitable solver until the certificate is tight or time runs out.

The SLEM depends only on the extreme eigenvalues of W, so many weights are optimal, and more are within the certificate
width. Their steady distances, which say how close the nodes' models stay in training, depend on all eigenvalues, and
differ by several percent. One step downhill from where a solver happens to stop recovers most of that.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np

from topokit.errors import ConvergenceError, GraphError, InputError, describe_choices
from topokit.graphs.adjacency import GraphLike
from topokit.matrix import FloatArray, IntArray, MixingMatrix
from topokit.skew.decay_factors import DEFAULT_DECAY
from topokit.skew.steady import WORST_BIAS_EXPONENT
from topokit.spectral import beta
from topokit.system.arguments import checks_keywords
from topokit.system.search import Progress as Progress
from topokit.system.search import ProgressMessage, Search, Tell, deadline_of
from topokit.system.threads import limit_blas_threads
from topokit.text.inexact import format_lower_bound, format_upper_bound
from topokit.weights.optimal.certificate import (
    DEFAULT_CERTIFICATE_WIDTH,
    MIN_USED_WEIGHT,
    Certificate,
    SolverIterate,
    min_bound_after_truncation,
    relative_duality_gap,
    truncate_certificate,
)
from topokit.weights.optimal.interior_point import (
    initial_directed_weights,
    interior_point_iterates,
    project_onto_circulations,
    strictly_feasible_weights,
)
from topokit.weights.optimal.methods import METHODS, solve_by_symmetry, solver_iterates
from topokit.weights.optimal.one_weight import FEASIBILITY_TOLERANCE, best_closed_form_weights
from topokit.weights.optimal.problem import WeightProblem, weight_problem
from topokit.weights.optimal.time_limit import NoTimeError, storing_seconds

MIN_SPECTRAL_GAP = 1e-10  # a SLEM or a lower bound this close to 1 counts as 1
MIN_GAP_IF_UNCONVERGED = 1e-5  # the same for a lower bound, if no converging weights were found
MAX_UNCOMPACTED_ENTRIES = 1_500_000  # certificates with more entries take megabytes in a file, so they are compacted
MAX_PRUNING_GAP_LOSS = 1e-9  # fraction of the spectral gap that dropping tiny weights may always cost
TINY_WEIGHT = 1e-5
PRUNING_THRESHOLDS = (1e-4, TINY_WEIGHT, MIN_USED_WEIGHT, 1e-7)  # the first that the width allows applies
# While more than this share of the weights is tiny, a few more steps follow after the width is reached.
MAX_TINY_SHARE = 0.01
MAX_PRUNING_STEPS = 3
# A solver usually ends below the width. These shares of the slack may go to the steady distance, and then to pruning.
STEADY_SLACK_SHARE = 0.5
PRUNING_SLACK_SHARE = 0.99
MAX_DIRECTLY_MEASURED_NODES = 300
MAX_SCALING_STEPS = 1000
SCALING_TOLERANCE = 1e-14  # such a self weight counts as a rounding error

Stop = Literal["width", "end", "time", "interrupt"]

MIN_STEADY_GAIN = 0.002  # a step must lower the cost by this fraction, so a unique optimum keeps its digits


@dataclass(frozen=True)
class SlemBoundsProgress(ProgressMessage):
    """Progress of a solver, with the upper and lower bound on the optimal SLEM."""

    upper: float
    lower: float


@dataclass(frozen=True)
class OptimalWeights:
    """Weights, and a dual certificate that bounds their distance from the optimum.

    Attributes
    ----------
    weights : ndarray of float64, shape (m,)
        The weights of the edges ``problem.edges``.
    slem : float
        ||W - J||_2, recomputed by an eigensolver.
    lower : float
        Lower bound on ||W - J||_2 for all feasible weights of `problem`. It can be recomputed from `certificate`.
    stopped : {"width", "end", "time", "interrupt"}
        Why the solver stopped: the certificate was tight enough, no further progress was possible, the time limit was
        reached, or Ctrl-C was pressed.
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
        """The duality gap relative to the spectral gap, (slem - lower)/(1 - slem)."""
        return relative_duality_gap(self.slem, self.lower)

    def sentence(self) -> str:
        """Describe how good the weights are, in one sentence.

        Examples
        --------
        >>> import networkx as nx
        >>> optimal_weights(nx.petersen_graph(), "fdla").sentence()  # doctest: +ELLIPSIS
        'SLEM 0.428571; no symmetric weights on these edges achieve less than 0.428571 (certificate width 0, ...)'
        """
        width_text = "0" if self.certificate_width < 1e-12 else f"{self.certificate_width:.1e}"
        return (
            f"{self.problem.metric} {self.slem:.6g}; no {self.problem.describe_weights()} on these edges achieve less "
            f"than {format_lower_bound(self.lower, 6)} (certificate width {width_text}, by {self.method})"
        )

    def provenance(self) -> dict[str, Any]:
        """Return the entry for the provenance of a schedule file, including the certificate.

        It contains no timings, so designing the schedule again gives the same file.
        """
        figures = {name: getattr(self, name) for name in ("method", "iterations", "stopped", "slem", "lower")}
        return {**figures, "width": self.certificate_width, "certificate": self.certificate.to_dict()}


@checks_keywords
def optimal_weights(
    graph: GraphLike | WeightProblem,
    objective: Literal["fdla", "fmmc"] = "fdla",
    *,
    width: float = DEFAULT_CERTIFICATE_WIDTH,
    time_limit: float | None = None,
    upper: Any | None = None,
    self_loops: bool = True,
    method: str = "auto",
    progress: Tell | None = None,
) -> OptimalWeights:
    """Find the symmetric weights with the smallest SLEM, and prove a lower bound on it.

    The problems are FDLA (Xiao, Boyd 2004) and FMMC (Boyd, Diaconis, Xiao 2004). A directed graph gets the doubly
    stochastic weights with the smallest beta = ||W - J||_2, which only bounds the SLEM, so other weights may need fewer
    rounds. Unless it is circulant, it needs self-loops, and may have at most 1,000 nodes and 5,000 edges.

    Parameters
    ----------
    graph, objective, upper, self_loops
        As in `weight_problem`. `graph` may also be a `WeightProblem`, which then replaces all four arguments.
    width : float
        Tolerance: stop when the relative duality gap (SLEM - bound)/(1 - SLEM) is at most this. Slack below it may be
        used to lower the steady distance, and to drop tiny nonnegative weights.
    time_limit : float, optional
        Stop after this many seconds with the best weights so far, as Ctrl-C does. The last step and the certificate may
        take as long again. If not even one step fits, a warning says so, and closed-form weights are returned without a
        lower bound. Their SLEM is computed whatever the limit. Steps are predicted for one 2 GHz core, so a slower or
        busy machine can take longer.
    method : {"auto", "closed-form", "characters", "interior-point", "first-order", "admm", "sdp"}
        The solver. By default, the first that applies: "characters" (a linear program) for circulant graphs, tori and
        hypercubes; "closed-form" if all edges are equivalent by symmetry; "interior-point" for directed graphs.
        Otherwise, the size and the `width` decide between "interior-point", "admm" (dense, with a large gap) and
        "first-order" (an augmented Lagrangian method for other large graphs). If one of the last two starts slowly,
        "interior-point" takes over, up to 2,500 nodes and 10,000 edges. "sdp" needs cvxpy: it uses Clarabel for graphs
        that a few nodes separate, and up to 50 nodes unless the gap is large, and otherwise SCS. If SCS is too slow,
        Clarabel takes over, which can need many minutes and gigabytes. On very long rings, "sdp" misses the `width`.
    progress : callable, optional
        Called after every iteration with a `Progress` that also has the bounds `upper` and `lower`.

    Returns
    -------
    OptimalWeights
        ``Schedule.cyclic([found.matrix], provenance={"optimality": found.provenance()})`` carries the proof.

    Raises
    ------
    InputError
        If the method does not exist or is not applicable to the graph, or a number is out of range.
    GraphError
        If the graph is not connected, or no weights within the limits converge.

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
    if method not in METHODS:
        raise InputError(f"unknown method {method!r} of optimal weights; {describe_choices(method, METHODS)}")
    search: Search[SolverIterate] = Search(deadline_of(time_limit))
    problem = graph
    if not isinstance(problem, WeightProblem):
        problem = weight_problem(problem, objective, upper=upper, self_loops=self_loops)
    if problem.nodes == 1:
        return OptimalWeights(problem, np.zeros(0), 0.0, 0.0, _empty_certificate(problem), "closed-form")
    search.final_deadline -= storing_seconds(problem)
    result: SolverIterate | None = None  # within the width, and with its measured SLEM
    with search.running(problem.nodes):
        pruning_steps = 0
        for iterations, (solver_name, iterate) in enumerate(_iterates_in_time(problem, method, search, width)):
            search.offer(iterate, iterate.upper - iterate.lower)
            if progress is not None:
                progress(_describe_progress(f"{solver_name} {iterations}", problem, iterate, search.seconds))
            if _is_within_width(iterate, width):
                stored = _with_round_tripped_certificate(iterate)
                if _is_within_width(stored, width):
                    max_slem = _allowed_slem(stored, width, STEADY_SLACK_SHARE)
                    steady_weights = _lower_steady_distance(problem, stored, max_slem)
                    result = _prune_tiny_weights(
                        problem, replace(stored, weights=steady_weights), width, solver_name, search
                    )
                    if pruning_steps == MAX_PRUNING_STEPS or not _can_prune_more(problem, result.weights, solver_name):
                        search.stopped = "bound"
                        break
                    pruning_steps += 1
            if iterate.lower > 1 + MIN_SPECTRAL_GAP or search.timed_out:
                break
    stopped: Stop = "width" if search.stopped == "bound" else search.stopped
    if stopped == "end" and result is not None:  # the solver had no further steps for pruning
        stopped = "width"
    with limit_blas_threads(problem.nodes):
        if result is None:
            result = _finish_early(problem, search, width, solver_name)
        weights = result.weights
        slem = result.upper
        certificate = result.certificate()
        lower = min(certificate.bound(slem), slem)
    _require_convergent_and_feasible(problem, weights, slem, lower, stopped)
    return OptimalWeights(problem, weights, slem, lower, certificate, solver_name, iterations, search.seconds, stopped)


def fdla_for_named_schedule(graph: GraphLike) -> MixingMatrix:
    """Return FDLA weights of a small graph that are the same in every release, even if the optimum is not unique.

    Sites and their logs identify a schedule by its name alone, so it must not depend on which solver is fastest.
    """
    problem = weight_problem(graph, "fdla")
    width = DEFAULT_CERTIFICATE_WIDTH
    with limit_blas_threads(problem.nodes):
        solution = solve_by_symmetry(problem, Search())
        if solution is not None:
            _, iterate = solution
            return problem.matrix(iterate.weights)
        for iterate in interior_point_iterates(problem, exact_steps=True):
            if _is_within_width(iterate, width) and _is_within_width(_with_round_tripped_certificate(iterate), width):
                break
    return problem.matrix(iterate.weights)


def _iterates_in_time(
    problem: WeightProblem, method: str, search: Search[SolverIterate], width: float
) -> Iterator[tuple[str, SolverIterate]]:
    """Like `solver_iterates`, but if there is no time for the first step, warn and yield weights that need none."""
    try:
        yield from solver_iterates(problem, method, search, width)
    except NoTimeError as error:
        if search.cost is not None:  # another method has run before
            search.stopped = "time"
            return
        error.stop_and_warn(search)
        yield "closed-form", _weights_without_solver(problem, search)


def _weights_without_solver(problem: WeightProblem, search: Search[SolverIterate]) -> SolverIterate:
    certificate = _empty_certificate(problem)
    if problem.directed:
        weights = initial_directed_weights(problem)
    elif simple := best_closed_form_weights(problem, search):
        return SolverIterate(simple.weights, simple.slem, 0.0, lambda: certificate)
    else:
        weights = _weights_without_self_loops(problem)
    return SolverIterate(weights, _measure_slem(problem, weights), 0.0, lambda: certificate)


def _weights_without_self_loops(problem: WeightProblem) -> FloatArray:
    """Scale equal weights until they sum to 1 at each node (Sinkhorn). If that fails, solve a linear program."""
    weights = np.ones(len(problem.edges))
    u, v = problem.edges.T
    for _ in range(MAX_SCALING_STEPS):
        sums = problem.node_sums(weights)
        weights /= np.sqrt(sums[u] * sums[v])
        if problem.excess(weights) <= SCALING_TOLERANCE:
            return weights
    return strictly_feasible_weights(problem)[0]


def _empty_certificate(problem: WeightProblem) -> Certificate:
    """Return the certificate of the lower bound 0."""
    no_columns = np.zeros((problem.nodes, 0))
    return Certificate.symmetric(problem, no_columns, no_columns, np.zeros(problem.nodes))


def _is_within_width(iterate: SolverIterate, max_width: float) -> bool:
    return iterate.width <= max_width or iterate.upper <= iterate.lower


def _with_round_tripped_certificate(iterate: SolverIterate) -> SolverIterate:
    """Return the iterate with the bound that its certificate proves after being compacted and stored in a file."""
    certificate = iterate.certificate()
    if certificate.left.size > MAX_UNCOMPACTED_ENTRIES and not certificate.problem.directed:
        certificate = truncate_certificate(certificate, iterate.upper)
    stored = certificate.as_stored()
    return replace(iterate, lower=min(iterate.lower, stored.bound(iterate.upper)), certificate=lambda: stored)


def _describe_progress(step: str, problem: WeightProblem, iterate: SolverIterate, seconds: float) -> SlemBoundsProgress:
    """Report the bounds of an iterate. The lower one allows for what the stored certificate may lose."""
    lower = max(0.0, min_bound_after_truncation(iterate.upper, iterate.lower))
    bounds = f"{format_upper_bound(iterate.upper, 8)} or less, lower bound {format_lower_bound(lower, 8)}"
    return SlemBoundsProgress(seconds, f"{step}: {problem.metric} {bounds}", iterate.upper, lower)


def _allowed_slem(iterate: SolverIterate, width: float, share: float) -> float:
    """Return the SLEM that uses a `share` of the slack between the iterate and the certificate `width`."""
    slack = (iterate.lower + width) / (1 + width) - iterate.upper
    return iterate.upper + share * slack


def _finish_early(
    problem: WeightProblem, search: Search[SolverIterate], width: float, solver_name: str
) -> SolverIterate:
    """Return the result of a solver that has missed the `width`, with closed-form weights if those are better."""
    best = _with_round_tripped_certificate(search.best)
    if solver_name == "closed-form" and search.stopped == "time":  # these weights are measured already
        return best
    result = _prune_tiny_weights(problem, best, width, solver_name, search)
    simple = None if problem.directed else best_closed_form_weights(problem, search)
    if simple is not None and simple.slem < result.upper:
        return replace(result, weights=simple.weights, upper=simple.slem)
    return result


def _prune_tiny_weights(
    problem: WeightProblem, best: SolverIterate, width: float, solver_name: str, search: Search[SolverIterate]
) -> SolverIterate:
    """Set tiny weights to 0, which saves their messages, as far as the certificate stays within `width`.

    The result's `upper` is its independently computed SLEM.
    """
    begin = time.monotonic()
    slem = _measure_slem(problem, best.weights)
    slem_seconds = time.monotonic() - begin
    measured = SolverIterate(best.weights, slem, best.lower, best.certificate)
    if not problem.nonnegative or problem.self_weights == "zero":
        return measured
    max_slem = max(_allowed_slem(measured, width, PRUNING_SLACK_SHARE), slem + MAX_PRUNING_GAP_LOSS * (1 - slem))
    for threshold in PRUNING_THRESHOLDS:
        pruned = np.where(best.weights < threshold, 0.0, best.weights)
        if np.array_equal(pruned, best.weights) or not search.has_time_for(slem_seconds):
            break
        if problem.directed and solver_name == "interior-point":
            pruned = project_onto_circulations(problem, pruned)
        if problem.excess(pruned) <= 1e-9:
            pruned_slem = _measure_slem(problem, pruned)
            if pruned_slem <= max_slem:
                return replace(measured, weights=pruned, upper=pruned_slem)
    return measured


def _can_prune_more(problem: WeightProblem, weights: FloatArray, solver_name: str) -> bool:
    """Return whether many tiny weights are left, which another step would shrink about tenfold."""
    if solver_name != "interior-point" or problem.directed or not problem.nonnegative or problem.self_weights == "zero":
        return False
    is_tiny = (weights > 0) & (weights < TINY_WEIGHT)
    return bool(is_tiny.mean() > MAX_TINY_SHARE)


def _measure_slem(problem: WeightProblem, weights: FloatArray) -> float:
    """Compute ||W - J||_2. On a small graph, `beta` takes longer to look for a symmetry than to find eigenvalues."""
    may_be_circulant = not np.ptp(problem.degrees())
    if problem.directed or may_be_circulant or problem.nodes > MAX_DIRECTLY_MEASURED_NODES:
        return beta(problem.matrix(weights))
    return problem.dense_slem(weights)


def _require_convergent_and_feasible(
    problem: WeightProblem, weights: FloatArray, slem: float, lower: float, stopped: Stop
) -> None:
    """Raise an error if the weights do not converge or violate their constraints."""
    remedies = []
    if problem.upper is not None:
        remedies.append("raise the bounds")
    if problem.self_weights == "zero":
        remedies.append("allow self-loops")
    remedy = " or ".join(remedies) or "add edges"
    kind = problem.describe_weights()
    bound = format_lower_bound(lower, 6)
    converges = slem < 1 - MIN_SPECTRAL_GAP
    if lower > 1 - MIN_SPECTRAL_GAP or (not converges and lower > 1 - MIN_GAP_IF_UNCONVERGED):
        if not remedies:  # a connected graph mixes, but here too slowly for the solver's precision
            raise GraphError(
                f"this graph mixes too slowly to optimize its weights: no {kind} have a {problem.metric} below "
                f"1 - {format_upper_bound(1 - lower, 2)}; add edges, or use 'metropolis-hastings' or 'laplacian' "
                "weights"
            )
        raise GraphError(f"the limits are too tight: no {kind} have a {problem.metric} below {bound}; {remedy}")
    if not converges:
        when = "" if stopped == "end" else " in the available time"
        raise ConvergenceError(
            f"no weights that converge were found{when}: the best {problem.metric} is {slem:.6g}, and the lower "
            f"bound for {kind} is {bound}; allow more time, or {remedy}"
        )
    excess = problem.excess(weights)
    if excess > 1e-9:  # smaller violations are rounding errors
        raise ConvergenceError(f"the weights that were found violate their limits by {excess:.3g}; try another method")


def _lower_steady_distance(problem: WeightProblem, iterate: SolverIterate, max_slem: float) -> FloatArray:
    """Return feasible weights with a lower steady distance and a SLEM of at most `max_slem`, or the iterate's own."""
    if iterate.precondition is None or max_slem >= 1:
        return iterate.weights
    matrix = np.eye(problem.nodes) - 1 / problem.nodes - problem.laplacian(iterate.weights)
    values, vectors = np.linalg.eigh(matrix)
    derivatives = 2 * values / (1 - (DEFAULT_DECAY * values) ** 2) ** 2  # of the noise, by each eigenvalue
    descent = problem.edge_gains((vectors * derivatives) @ vectors.T)
    direction = iterate.precondition(descent)
    slope = float(direction @ descent)
    if not slope > 0:
        return iterate.weights

    change = problem.laplacian(direction)
    # The noise is convex, and curves at least as much as the squared Frobenius norm. That limits the useful lengths.
    length = slope / (2 * float(np.vdot(change, change)))
    min_length = MIN_STEADY_GAIN * _steady_noise(values) / slope
    best_weights = iterate.weights
    best_cost = (1 - MIN_STEADY_GAIN) * _distance_over_gap(values, max_slem)
    while length > min_length:
        weights = iterate.weights + length * direction
        if problem.excess(weights) <= FEASIBILITY_TOLERANCE:
            trial_values = np.asarray(np.linalg.eigvalsh(matrix - length * change), dtype=np.float64)
            cost = _distance_over_gap(trial_values, max_slem)
            if cost < best_cost:
                best_weights = weights
                best_cost = cost
            elif best_weights is not iterate.weights:  # the best length is passed
                break
        length /= 2
    return best_weights


def _steady_noise(values: FloatArray) -> float:
    """Return the noise term of the steady distance, up to a constant factor, from the eigenvalues of W - J."""
    return float(np.sum(values**2 / (1 - (DEFAULT_DECAY * values) ** 2)))


def _distance_over_gap(values: FloatArray, max_slem: float) -> float:
    """Return the steady distance over the spectral gap: a step must gain more in one than it loses in the other."""
    slem = np.abs(values).max()
    if slem > max_slem:
        return np.inf
    bias = np.max((values / (1 - DEFAULT_DECAY * values)) ** 2)
    return float(_steady_noise(values) ** (1 - WORST_BIAS_EXPONENT) * bias**WORST_BIAS_EXPONENT / (1 - slem))
