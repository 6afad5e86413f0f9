"""Search for the best graph within limits, among graphs with symmetry and by local search from random graphs."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from scipy import sparse

from topokit.errors import GraphError, InputError, count
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.learned.barrier import END_SLACK, START_SLACK, LocalSearch, barrier_search
from topokit.learned.cost_bounds import lower_bound
from topokit.learned.fmmc_edges import improve_for_fmmc, laplacian_weights_diverge
from topokit.learned.limits import Limits, require_limits
from topokit.learned.moves import EdgeListGraph
from topokit.learned.objectives import SLEM_OBJECTIVES, SPECTRAL_OBJECTIVES, GraphObjective, objective_by_name
from topokit.learned.restarts import RestartResult, Restarts, ResultCallback, round_cost
from topokit.learned.starts import random_connected_graph
from topokit.learned.symmetry import search_symmetric_graphs
from topokit.matrix import IntArray
from topokit.schedule.recipe import records_recipe
from topokit.system.arguments import checks_keywords
from topokit.system.pickling import PickledWithoutCaches
from topokit.system.search import STOP_REASON_SUFFIXES, ProgressMessage, Stopped, Tell, deadline_of
from topokit.text.inexact import format_lower_bound, format_upper_bound

# Pairs of (maximum number of nodes, number of restarts), used if there is no time limit.
RESTARTS_BY_SIZE = ((5, 16), (12, 48), (32, 16), (64, 8), (256, 4), (sys.maxsize, 2))
# objectives that can get worse when an edge is added
NON_MONOTONE_OBJECTIVES = ("laplacian", "metropolis-hastings", "eigenratio", "mixing-time")
MAX_SMALL_NODES = 32  # above this many nodes, every second restart tries symmetry
MAX_MEDIUM_NODES = 256  # above this many nodes, every restart does
# Above this many nodes, only every second restart refines its graph, because a step takes seconds.
MAX_ALWAYS_REFINED_NODES = 1500
MAX_LOCAL_SEARCH_NODES = 4000  # maximum number of nodes for local search, which uses dense matrices
SYMMETRY_TIME_FRACTION = 0.75  # fraction of the remaining time that the search for graphs with symmetry may use
# Pairs of (maximum number of nodes, number of restarts that take their steps together). Larger batches are no faster,
# because their arrays take longer to allocate. On larger graphs, every second restart may need a batch of its own.
BATCH_SIZES = ((12, 16), (MAX_SMALL_NODES, 5), (sys.maxsize, 1))
# Pairs of (maximum number of nodes, most annealing cycles of a restart), if some edges are fixed.
CYCLES_WITH_FIXED_EDGES = ((64, 8), (MAX_MEDIUM_NODES, 2), (sys.maxsize, 1))
MIN_CONNECTED_FIEDLER = 1e-9  # a graph counts as connected if its mu_2 exceeds this


@dataclass(frozen=True)
class LearnedGraph(PickledWithoutCaches):
    """The best graph that was found.

    Attributes
    ----------
    edges : ndarray of int64, shape (m, 2)
        The edges in ascending order, with the smaller node first.
    weights : str
        The weighting that suits the objective.
    value : float
        Value of the objective. Larger is better for the Fiedler value, and smaller is better for all others.
    bound : float
        Bound on the value of every graph within the limits. If `limits.regular` is set, it covers only regular graphs
        of that degree.
    bound_name, method : str
        The argument that proves the bound, and how the graph was found.
    search : int
        Index of the restart that found the graph.
    stopped : {"end", "bound", "time", "interrupt"}
        Why the search ended, after `elapsed` seconds.
    structure : dict or None
        For a graph with symmetry: its group as (m, k, r), its cycles and its arcs; see `topokit.learned.symmetry`.
    """

    limits: Limits = field(repr=False)
    edges: IntArray = field(repr=False)
    objective: str
    weights: str
    value: float
    bound: float
    bound_name: str
    method: str
    search: int
    seed: int
    stopped: Stopped
    elapsed: float
    structure: dict[str, Any] | None = field(default=None, repr=False)

    @property
    def adjacency(self) -> sparse.csr_array:
        """The adjacency matrix, shape (n, n), which can be passed to `topokit.design_graph`."""
        return adjacency_of_edges(self.limits.nodes, self.edges)

    @cached_property
    def degree(self) -> IntArray:
        """Number of neighbours of each node, shape (n,)."""
        return np.bincount(self.edges.ravel(), minlength=self.limits.nodes)

    @property
    def rival(self) -> str:
        """The kind of graph that the bound covers, in words."""
        return _describe_rival(self.limits, self.objective)

    def sentence(self, *, as_gap: bool = True) -> str:
        """Describe the graph and its distance from the bound in one line. `as_gap` states a SLEM as a spectral gap."""
        value = f"{self.objective} {self.value:.6g}"
        if as_gap and self.objective in SLEM_OBJECTIVES:
            value = f"gap {1 - self.value:.4g} with {self.objective} weights,"
        unreachable = _describe_unreachable(self.objective, self.bound, as_gap=as_gap)
        min_degree = int(self.degree.min())
        max_degree = int(self.degree.max())
        degrees = f"degrees {min_degree} to {max_degree}"
        if min_degree == max_degree:
            degrees = f"{min_degree}-regular"
        method = self.method
        if "lift" in method or "Z_" in method:  # few users know the names of symmetries; `self.method` keeps them
            method = "a search among symmetric graphs"
        text = f"{value} by {method}; {count(len(self.edges), 'edge')}, {degrees}"
        if self.stopped == "bound":
            return f"{text}; no {self.rival} is better (proof: {self.bound_name})"
        if self.bound_name != "trivial":
            text += f"; no {self.rival} has {unreachable} (proof: {self.bound_name})"
        return text + STOP_REASON_SUFFIXES.get(self.stopped, "")

    def provenance(self) -> dict[str, Any]:
        """Return the entry for the provenance of a schedule file."""
        entry = {name: getattr(self, name) for name in ("objective", "value", "method", "search", "seed", "stopped")}
        entry["summary"] = self.sentence()
        if self.objective in SLEM_OBJECTIVES:
            entry["gap"] = 1 - self.value
        if self.bound_name != "trivial":
            entry |= {"bound": self.bound, "bound_name": self.bound_name}
        if self.structure is not None:
            entry["structure"] = self.structure
        return entry


def _describe_rival(limits: Limits, objective: str) -> str:
    """Name the graphs for which a bound holds. Other weights can beat it, and so can directed graphs."""
    graph = f"graph of {limits.nodes} nodes within the limits"
    if limits.regular:
        graph = f"{limits.regular}-regular graph of {limits.nodes} nodes"
    if objective not in SLEM_OBJECTIVES:
        return f"undirected {graph}"
    if objective_by_name(objective).has_fixed_weights:  # only undirected graphs have these weights
        return f"{graph} with {objective} weights"
    return f"{graph} with symmetric weights"


def _describe_unreachable(objective: str, bound: float, *, as_gap: bool = True) -> str:
    """Name the values of an objective that a bound rules out."""
    if as_gap and objective in SLEM_OBJECTIVES:
        return f"a gap above {format_upper_bound(1 - bound, 6)}"
    if objective == "fiedler":
        return f"a value above {format_upper_bound(bound, 6)}"
    return f"a value below {format_lower_bound(bound, 6)}"


def default_num_restarts(nodes: int) -> int:
    """Return the number of restarts of `learn` without a time limit."""
    if nodes > MAX_LOCAL_SEARCH_NODES:
        return 1
    return next(searches for max_nodes, searches in RESTARTS_BY_SIZE if nodes <= max_nodes)


@checks_keywords
@records_recipe
def learn(
    limits: Limits,
    objective: str = "laplacian",
    *,
    seed: int = 0,
    time_limit: float | None = None,
    searches: int | None = None,
    workers: int = 1,
    structured: bool = True,
    progress: Tell | None = None,
    on_better: Callable[[float, float], None] | None = None,
) -> LearnedGraph:
    """Search for the graph within the limits that optimises an objective.

    If the only limit is a common maximum degree, graphs with symmetry (circulant graphs, Cayley graphs, lifts and
    others) are searched first, and the best of them is refined. Other local searches start from random graphs.

    Parameters
    ----------
    objective : str
        "laplacian" or "metropolis-hastings" (SLEM with these weights), "fmmc" or "fdla" (SLEM with optimal weights),
        "fiedler", "eigenratio" or "mixing-time".
    time_limit : float, optional
        Time limit in seconds; restarts continue until it is reached. Without a time limit, the number of restarts
        depends on the number of nodes, and the result is deterministic.
    searches : int, optional
        Number of restarts. Default: as many as fit in the time limit, or else a number based on the number of nodes.
    workers : int
        Number of processes that share the restarts. The result does not depend on this number. With more than one, a
        script must call this function under ``if __name__ == "__main__":``.
    structured : bool
        Whether to try graphs with symmetry.
    progress : callable, optional
        Called for every better graph, with its value and the bound as text.
    on_better : callable, optional
        Called for every better graph, with the elapsed seconds and the graph's value.

    Returns
    -------
    LearnedGraph
        After Ctrl-C or at the time limit, the best graph so far.

    Raises
    ------
    InputError
        If the objective is unknown, an argument is out of range, or no graph was found within the time limit.
    GraphError
        If no connected graph meets the limits, or none is found; the message names the limit.

    Notes
    -----
    A local search starts from a random connected graph. Each step makes one move within the limits: it adds an edge,
    deletes one, replaces one by another, or swaps the ends of two, so that a-x and b-y become a-y and b-x.
    ``help(topokit.learned.barrier)`` says how it rates the moves. The result is the graph with the best objective in up
    to 48 restarts, or in as many as ``time_limit`` allows.

    References
    ----------
    .. [1] M. Jameel, S. Jawed, L. Schmidt-Thieme, "Optimal topology search for fast model averaging in decentralized
       parallel SGD", PAKDD 2020.

    Examples
    --------
    Of all graphs of 10 nodes with 3 neighbours each, the Petersen graph mixes fastest with Laplacian weights:

    >>> found = learn(Limits(10, max_degree=3))
    >>> round(found.value, 6), found.stopped
    (0.428571, 'bound')
    """
    require_limits(limits)
    cost_function = objective_by_name(objective)
    for what, argument in (("workers", workers), ("searches", searches)):
        if argument is not None and argument < 1:
            raise InputError(f"{what} must be at least 1, got {argument}")
    start_time = time.monotonic()
    deadline = deadline_of(time_limit)
    limits.require()
    symmetric = structured and (limits.regular or 0) > 1
    if searches is None and time_limit is None:
        searches = default_num_restarts(limits.nodes)
    num_restarts = searches or 10**9  # without a number, until the time limit
    if limits.nodes > MAX_LOCAL_SEARCH_NODES:
        if not symmetric or not cost_function.has_fixed_weights:
            raise InputError(
                f"above {MAX_LOCAL_SEARCH_NODES:,} nodes, only regular graphs with symmetry can be searched: set one "
                "degree limit for all nodes (degree times nodes must be even), and do not use optimal weights as the "
                "objective"
            )
        num_restarts = 1
    bound = lower_bound(cost_function, limits, time_limit or math.inf)
    # A cost within this relative tolerance meets the bound.
    target_cost = bound.cost + 2e-6 * max(1e-3, abs(bound.cost))
    bound_text = ""
    if bound.name != "trivial":
        unreachable = _describe_unreachable(objective, cost_function.value_from_cost(bound.cost))
        bound_text = f", no {_describe_rival(limits, objective)} has {unreachable}"
    measure = "gap" if objective in SLEM_OBJECTIVES else objective
    reported_cost = math.inf

    def report(found: RestartResult) -> None:
        nonlocal reported_cost
        if round_cost(found.cost) >= reported_cost:  # an earlier restart has won a tie
            return
        reported_cost = round_cost(found.cost)
        value = cost_function.value_from_cost(found.cost)
        seconds = time.monotonic() - start_time
        if on_better is not None:
            on_better(seconds, value)
        if progress is not None:
            displayed = cost_function.displayed_value(found.cost)
            progress(ProgressMessage(seconds, f"search {found.solution.search}: {measure} {displayed:.6g}{bound_text}"))

    batches = _RestartBatches(limits, objective, seed, symmetric, target_cost, num_restarts, workers)
    restarts = Restarts(len(batches), target_cost, deadline, report)
    restarts.run(batches, workers, limits.nodes)
    if restarts.cost is None:
        raise InputError(f"no graph was found within {time_limit:g} s: allow more time")
    search, edges, method, structure = restarts.best.solution
    violation = limits.broken(edges)
    assert violation is None, violation
    return LearnedGraph(
        limits=limits,
        edges=edges,
        objective=objective,
        weights=cost_function.weights,
        value=cost_function.value_from_cost(restarts.best.cost),
        bound=cost_function.value_from_cost(bound.cost),
        bound_name=bound.name,
        method=method,
        search=search,
        seed=seed,
        stopped=restarts.stopped,
        elapsed=time.monotonic() - start_time,
        structure=structure,
    )


def adapt_to_fmmc(found: LearnedGraph, time_limit: float | None = None, progress: Tell | None = None) -> LearnedGraph:
    """Continue a search for Laplacian weights with fmmc weights, if training could diverge with the former.

    Examples
    --------
    >>> tree = learn(Limits(8, edges=7), searches=1)
    >>> tree.weights, adapt_to_fmmc(tree).weights
    ('laplacian', 'fmmc')
    """
    limits = found.limits
    if found.stopped == "interrupt" or limits.nodes > MAX_LOCAL_SEARCH_NODES:
        return found
    if not laplacian_weights_diverge(limits.nodes, found.edges):
        return found
    start_time = time.monotonic()
    best = improve_for_fmmc(limits, [found.edges], seed=found.seed, deadline=deadline_of(time_limit), progress=progress)
    bound = lower_bound(objective_by_name("fmmc"), limits)
    return replace(
        found,
        edges=best.edges,
        objective="fmmc",
        weights="fmmc",
        value=best.slem,
        bound=bound.cost,
        bound_name=bound.name,
        method="local search",
        stopped=best.stopped,
        elapsed=found.elapsed + time.monotonic() - start_time,
        structure=None,
    )


class _FoundGraph(NamedTuple):
    """A graph, the number of the restart that found it, and how it was found."""

    search: int
    edges: IntArray
    method: str
    structure: dict[str, Any] | None = None


class _StartGraph(NamedTuple):
    """A graph from which a local search may start, with its cost and its origin."""

    state: EdgeListGraph
    cost: float
    method: str
    structure: dict[str, Any] | None


_GraphCallback: TypeAlias = Callable[[float, _FoundGraph], None]  # called with the cost of each better graph


@dataclass(frozen=True)
class _RestartBatches:
    """A callable that runs one numbered batch of restarts, from the best graph with symmetry or from random graphs.

    Each restart finds the same graphs as it does alone. The first restart is a batch of its own, because it often meets
    the bound.
    """

    limits: Limits
    objective: str
    seed: int
    symmetric: bool
    target_cost: float  # the search stops at this cost, which meets the lower bound
    restarts: int
    workers: int

    @property
    def batch_size(self) -> int:
        """The number of restarts in each batch after the first. It is at most one worker's share of them."""
        fastest_size = next(size for max_nodes, size in BATCH_SIZES if self.limits.nodes <= max_nodes)
        restarts_per_worker = math.ceil((self.restarts - 1) / self.workers)
        return max(1, min(fastest_size, restarts_per_worker))

    @property
    def _varies_slack(self) -> bool:
        """Whether every second restart begins with narrow levels, and not with fewer edges.

        With fixed edges, wide levels can lead all restarts to the same graph, as on trees. A batch shares its slack, so
        this needs batches of one restart.
        """
        return self.limits.fixed_pairs is not None and self.limits.nodes > MAX_SMALL_NODES

    def __len__(self) -> int:
        return 1 + math.ceil((self.restarts - 1) / self.batch_size)

    def __call__(self, batch: int, deadline: float, report: ResultCallback) -> None:
        last = batch * self.batch_size
        first = max(0, last - self.batch_size + 1)
        nodes = self.limits.nodes

        def report_result(cost: float, result: _FoundGraph) -> None:
            report(RestartResult(batch, cost, result, position=result.search - first))

        # Local search suffices for small graphs. The larger a graph is, the more symmetry helps.
        tries_symmetry = first == 0 or nodes > MAX_MEDIUM_NODES or (nodes > MAX_SMALL_NODES and first % 2 == 0)
        if self.symmetric and tries_symmetry:
            self._search_symmetric_and_refine(first, deadline, report_result)
            return
        walks = self._start_from_random_graphs(range(first, min(last + 1, self.restarts)), deadline)
        if walks:
            self._run_local_searches(walks, deadline, report_result)

    def _start_from_random_graphs(self, numbers: range, deadline: float) -> list[LocalSearch]:
        """Return a local search from a random graph for each restart that finds such a graph."""
        walks = []
        for number in numbers:
            rng = np.random.default_rng([self.seed, number])
            limits = self.limits
            if number % 2 == 1 and not limits.regular and not self._varies_slack:
                limits = self._limits_with_fewer_edges(rng)
            try:
                walks.append(LocalSearch(number, random_connected_graph(limits, rng), limits, rng))
            except GraphError:
                if number == 0:  # otherwise, rely on the other restarts
                    raise
            if time.monotonic() > deadline:
                break
        return walks

    def _run_local_searches(self, walks: list[LocalSearch], deadline: float, report: _GraphCallback) -> None:
        """Run local searches, and report each improvement at once, because Ctrl-C ends a worker without warning."""
        objective = objective_by_name(self.objective)
        max_cycles = math.inf
        start_slack = START_SLACK
        if self.limits.fixed_pairs is not None:  # later cycles gain little if most edges cannot move
            max_cycles = next(cycles for max_nodes, cycles in CYCLES_WITH_FIXED_EDGES if self.limits.nodes <= max_nodes)
        if self._varies_slack and walks[0].number % 2 == 1:
            start_slack = 3 * END_SLACK
        for walk, state, cost in barrier_search(
            objective,
            walks,
            cycles=2,
            max_cycles=max_cycles,
            start_slack=start_slack,
            bound=self.target_cost,
            deadline=deadline,
        ):
            report(cost, _FoundGraph(walk.number, state.edges, "local search"))

    def _search_symmetric_and_refine(self, number: int, deadline: float, report: _GraphCallback) -> None:
        """Search for graphs with symmetry, and refine the best one by local search if that is likely to help."""
        objective = objective_by_name(self.objective)
        rng = np.random.default_rng([self.seed, number])
        costs: list[float] = []
        for state, cost, name, structure in self._search_symmetric_graphs(objective, rng, deadline):
            if cost < min(costs, default=math.inf):
                costs.append(cost)
                start = state
                origin = name
                report(cost, _FoundGraph(number, state.edges, name, structure))
        nodes = self.limits.nodes
        if not costs or nodes > MAX_LOCAL_SEARCH_NODES or costs[-1] <= self.target_cost or time.monotonic() > deadline:
            return
        is_random = len(costs) == 1  # the first graph is a random one
        # On large graphs, a local search takes minutes and does not get halfway from a random graph to the bound.
        is_far_ahead = nodes > MAX_MEDIUM_NODES and costs[-1] < (costs[0] + self.target_cost) / 2
        if is_far_ahead or (nodes > MAX_ALWAYS_REFINED_NODES and number % 2 == 0):
            return
        if is_random:
            start_slack = START_SLACK
            method = "local search"
        else:
            start_slack = START_SLACK if number % 2 else 2 * END_SLACK
            method = f"{origin}, refined"
        walks = [LocalSearch(number, start, self.limits, rng)]
        for _, state, cost in barrier_search(
            objective, walks, cycles=1, start_slack=start_slack, bound=self.target_cost, deadline=deadline
        ):
            report(cost, _FoundGraph(number, state.edges, method))

    def _limits_with_fewer_edges(self, rng: np.random.Generator) -> Limits:
        """Return a copy of the limits that fixes the number of edges slightly below the maximum.

        Graphs with fewer edges can be better, but local moves rarely reach them.
        """
        most = self.limits.most_edges
        fewest = self.limits.fewest_edges
        if fewest == most or self.objective not in NON_MONOTONE_OBJECTIVES:
            return self.limits
        edges = max(fewest, most - int(rng.geometric(0.5)))
        return replace(self.limits, edges=edges, min_edges=edges)

    def _search_symmetric_graphs(
        self, objective: GraphObjective, rng: np.random.Generator, deadline: float
    ) -> Iterator[_StartGraph]:
        """Search for graphs with symmetry, and yield each better one."""
        n = self.limits.nodes
        degree = self.limits.regular or 0
        if n <= MAX_LOCAL_SEARCH_NODES:  # yield a random graph first, so that there is a result even if time runs out
            state = random_connected_graph(self.limits, rng)
            yield _StartGraph(state, objective.cost(state), "random graph", None)
        # On a graph with symmetry, the optimal weights are close to the Laplacian weights.
        proxy_objective = objective if objective.has_fixed_weights else SPECTRAL_OBJECTIVES["laplacian"]
        scale = 1.0
        if objective.weights == "metropolis-hastings":
            scale = 1.0 / (1 + degree)

        def cost(low: float, high: float) -> float:
            if low > MIN_CONNECTED_FIEDLER:
                return proxy_objective.cost_from_eigenvalues(low * scale, high * scale)
            return math.inf

        lift_deadline = time.monotonic() + SYMMETRY_TIME_FRACTION * (deadline - time.monotonic())
        at_most = self.target_cost if objective.has_fixed_weights else -math.inf
        for lift in search_symmetric_graphs(n, degree, cost, rng, at_most=at_most, deadline=lift_deadline):
            state = EdgeListGraph(n, lift.edges())
            true_cost = lift.cost
            if not objective.has_fixed_weights:
                true_cost = objective.cost(state)
            yield _StartGraph(state, true_cost, lift.symmetry.group.name, lift.parameters)
