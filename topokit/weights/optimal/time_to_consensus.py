"""Weights for a given network, which minimise the time to consensus instead of the number of rounds.

Reducing the error by a factor F takes ln F / -ln(SLEM) rounds. A round takes as long as the busiest resource: a host's
network card, a link, or the switch. Removing edges that use this resource makes a round faster, but mixes more slowly.
For fixed edges, minimising the SLEM is a convex problem. Choosing the edges is a combinatorial problem, which is solved
by search: start with all edges, and repeatedly remove the lowest-weight edges from overloaded resources. At each limit
on the time per round, edges that add no time are put back if the dual point shows that they help.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal, NamedTuple

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import minimum_spanning_tree

from topokit.errors import GraphError, InputError, count
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges, reachable_mask
from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.matrix.traffic import MessageList
from topokit.network.cost import RoundCost, message_seconds, resource_busy_seconds
from topokit.network.model import Network, require_network
from topokit.network.quantities import parse_size
from topokit.spectral import DENSE_LIMIT, beta
from topokit.system.arguments import checks_keywords
from topokit.system.search import STOP_REASON_SUFFIXES, Search, Stopped, ValueCallback, deadline_of
from topokit.text.inexact import format_lower_bound
from topokit.weights.optimal.certificate import MIN_USED_WEIGHT, Certificate
from topokit.weights.optimal.interior_point import interior_point_iterates
from topokit.weights.optimal.problem import WeightProblem, weight_problem
from topokit.weights.optimal.time_limit import NoTimeError, interior_point_seconds, require_time

TARGET_CERTIFICATE_WIDTH = 1e-5  # certificate width at which the solver stops for each set of edges
ROUND_TIME_SHRINK_FACTOR = 0.9  # each level multiplies the limit on the seconds per round by this factor
SECONDS_PER_EDGE = 4e-4  # for predicting the time of a round on one edge
ROUNDING_SLACK_FACTOR = 1 + 1e-9


@dataclass(frozen=True)
class NetworkWeights:
    """Weights that reach consensus quickly on a network.

    Attributes
    ----------
    matrix, edges, weights, slem
        The mixing matrix, the edges that it uses, shape (k, 2), their weights, and its SLEM.
    round_seconds, rounds, seconds : float
        Seconds per round; the number of rounds, ln(factor) / -ln(slem), at least 1 and not rounded up; and the product
        of the two.
    lower : float
        Lower bound on the seconds for any `feasible_weights` on the graph's edges.
    optimal_seconds, metropolis_seconds : float
        Seconds with the weights that minimise the SLEM, and with Metropolis-Hastings weights on all edges.
    solved : int
        Number of edge sets whose optimal weights were computed.
    stopped : {"end", "time", "interrupt"}
    elapsed : float
        Duration of the search in seconds.
    feasible_weights : str
        The kind of weights that were searched, in words.
    """

    matrix: MixingMatrix = field(repr=False)
    edges: IntArray = field(repr=False)
    weights: FloatArray = field(repr=False)
    slem: float
    round_seconds: float
    rounds: float
    seconds: float
    lower: float
    optimal_seconds: float
    metropolis_seconds: float
    solved: int
    stopped: Stopped
    elapsed: float
    feasible_weights: str = "symmetric weights"

    def provenance(self) -> dict[str, Any]:
        """Return the entry for the provenance of a schedule file."""
        return {
            "method": "network",
            "solved": self.solved,
            "stopped": self.stopped,
            "slem": self.slem,
            "seconds": self.seconds,
            "round_seconds": self.round_seconds,
            "seconds_at_least": self.lower,
            "seconds_of_the_smallest_slem": self.optimal_seconds,
            "seconds_of_metropolis_hastings": self.metropolis_seconds,
            "summary": self.sentence(),
        }

    def sentence(self) -> str:
        """Summarise the result in one sentence."""
        edges = count(len(self.edges), "edge")
        return (
            f"{self.seconds:.4g} s: {self.rounds:.4g} rounds of {self.round_seconds:.4g} s on {edges}, SLEM "
            f"{self.slem:.6g} (at least {format_lower_bound(self.lower, 4)} s for any {self.feasible_weights} on this "
            f"graph; {self.optimal_seconds:.4g} s with their smallest SLEM, {self.metropolis_seconds:.4g} s with "
            f"Metropolis-Hastings weights on all edges){STOP_REASON_SUFFIXES.get(self.stopped, '')}"
        )


@checks_keywords
def network_weights(
    graph: GraphLike | None,
    network: Network,
    message_bytes: str | float,
    *,
    objective: Literal["fmmc", "fdla"] = "fmmc",
    factor: float = 1000,
    time_limit: float | None = None,
    progress: ValueCallback | None = None,
) -> NetworkWeights:
    """Choose edges and weights that minimise the time to reduce the consensus error by `factor` on a network.

    Parameters
    ----------
    graph : networkx.Graph, sparse array of shape (n, n), or None
        Connected, undirected, nodes 0 to n - 1: the edges that may be used. None for all pairs that have links.
    network : Network
        Node i of the graph runs on node i of the network.
    message_bytes : str or float
        Size of one vector: "100MB", or bytes.
    objective : {"fmmc", "fdla"}
        Nonnegative weights, or weights of any sign.
    time_limit : float, optional
        Time limit of the search in seconds. At the limit or on Ctrl-C, the best result so far is returned.
    progress : callable, optional
        Called at every improvement with the seconds to consensus and the elapsed seconds of the search.

    Returns
    -------
    NetworkWeights
        The result is never slower than the weights that minimise the SLEM. The choice of edges is heuristic; `lower`
        bounds the time of any other choice.

    Raises
    ------
    InputError
        If the network has a different number of nodes or lacks a link that an edge needs, or a number is out of range.
    GraphError
        If the graph is directed or not connected.

    Examples
    --------
    With the weights that minimise the SLEM, the hub of a wheel exchanges with all nodes and slows every round down.
    Keeping only one spoke needs more rounds, but less than half of the time:

    >>> import networkx as nx
    >>> found = network_weights(nx.wheel_graph(9), Network.uniform(9, "1Gbit/s"), "125MB")
    >>> len(found.edges), round(found.seconds, 1), round(found.optimal_seconds, 1)
    (9, 57.0, 129.0)
    """
    require_network(network)
    size = parse_size(message_bytes, "the size of a message")
    if not (math.isfinite(factor) and factor > 1):
        raise InputError(f"the error reduction factor must be a number above 1, got {factor}")
    search: Search[_EdgeSubsetSolution] = Search(deadline_of(time_limit), tell_cost=progress)
    if graph is None:
        problem = weight_problem(sparse.csr_array(network.linked), objective)
    else:
        problem = weight_problem(graph, objective)
    _require_graph_matches_network(problem, network)
    edge_search = _EdgeSubsetSearch(problem, network, size, factor, search)
    with search.running(problem.nodes):
        try:
            require_time(search, "interior-point", interior_point_seconds(problem))
            edge_search.run()
        except NoTimeError as error:
            error.stop_and_warn(search)
            edge_search.record_metropolis_weights()
    best = search.best
    optimal = edge_search.solutions[0]  # the first solution may use all edges, and so has the smallest SLEM
    metropolis_slem = edge_search.metropolis_slem
    # No subset of the edges has a smaller optimal SLEM than all edges together. A round takes at least as long as the
    # slowest edge of a minimum spanning tree.
    single_edge_seconds = np.zeros(len(problem.edges))
    for edge in range(len(problem.edges)):
        if not search.has_time_for(SECONDS_PER_EDGE * (len(problem.edges) - edge)):  # the zeros give a weaker bound
            break
        single_edge_seconds[edge] = edge_search.round_cost([edge]).seconds
    ends = tuple(problem.edges.T.astype(np.int32))  # SciPy 1.14 refuses wider indices
    tree = minimum_spanning_tree(sparse.csr_array((single_edge_seconds + 1e-300, ends), (problem.nodes,) * 2))
    return NetworkWeights(
        matrix=problem.matrix(best.weights),
        edges=problem.edges[best.mask],
        weights=best.weights[best.mask],
        slem=best.slem,
        round_seconds=best.round_seconds,
        rounds=rounds_to_reduce_error(best.slem, factor),
        seconds=best.cost,
        lower=min(
            best.cost,
            float(tree.data.max() - 1e-300) * rounds_to_reduce_error(optimal.lower, factor) / ROUNDING_SLACK_FACTOR,
        ),
        optimal_seconds=optimal.cost,
        metropolis_seconds=edge_search.round_cost(edge_search.all_edges).seconds
        * rounds_to_reduce_error(metropolis_slem, factor),
        solved=len(edge_search.solutions),
        stopped=search.stopped,
        elapsed=search.seconds,
        feasible_weights=problem.describe_weights(),
    )


def rounds_to_reduce_error(slem: float, factor: float) -> float:
    """Return the number of rounds that reduce the error by `factor`: at least 1, and not rounded up."""
    if slem >= 1:
        return math.inf
    if slem <= 1 / factor:
        return 1.0
    return math.log(factor) / -math.log(slem)


def _require_graph_matches_network(problem: WeightProblem, network: Network) -> None:
    if problem.directed:
        raise GraphError(
            "weights for a network need an undirected graph, but this graph is directed; convert it with "
            "graph.to_undirected()"
        )
    if problem.nodes != network.nodes:
        raise InputError(
            f"the graph has {problem.nodes} nodes and the network {network.nodes}; expected the same number"
        )
    if problem.nodes == 1:
        raise InputError("weights for a network need at least 2 nodes, got 1")


class _EdgeSubsetSolution(NamedTuple):
    """A subset of the edges with its optimal weights. All other edges have weight 0."""

    mask: BoolArray
    weights: FloatArray
    slem: float
    lower: float  # lower bound on the SLEM of any feasible weights on these edges
    gain: FloatArray  # reduced gain of each edge at the dual point; positive if the edge may help
    round_seconds: float
    cost: float  # seconds to reduce the error by the required factor


class _EdgeSubsetSearch:
    """A search over subsets of the edges, which lowers the limit `max_round_seconds` level by level."""

    def __init__(
        self, problem: WeightProblem, network: Network, size: float, factor: float, search: Search[_EdgeSubsetSolution]
    ) -> None:
        self.problem = problem
        self.network = network
        self.size = size
        self.factor = factor
        self.search = search
        self.all_edges = np.ones(len(problem.edges), dtype=np.bool_)
        self.max_round_seconds = self.round_cost(self.all_edges).seconds  # raises if an edge has no link
        self.solutions: list[_EdgeSubsetSolution] = []

    def run(self) -> None:
        """Search all levels of `max_round_seconds`.

        A level with a worse result does not end the search, because a later level may be better.
        """
        solution: _EdgeSubsetSolution | None = self.optimise_subset(self.all_edges)
        while solution is not None and not self.search.timed_out:
            solution = self.tighten_limit_and_prune(solution)
        if not self.problem.nonnegative and not self.search.timed_out:
            # Also try the best edges for nonnegative weights, so that weights of any sign never give a slower result.
            nonnegative = replace(self.problem, nonnegative=True, self_weights="nonnegative")
            other = _EdgeSubsetSearch(nonnegative, self.network, self.size, self.factor, Search(self.search.deadline))
            other.run()
            self.optimise_subset(other.search.best.mask)

    @cached_property
    def metropolis_slem(self) -> float:
        """The SLEM of Metropolis-Hastings weights on all edges."""
        weights = self.problem.metropolis_weights()
        if self.problem.nodes > DENSE_LIMIT:
            return beta(self.problem.matrix(weights))
        return self.problem.dense_slem(weights)

    def record_metropolis_weights(self) -> None:
        """Record the solution that needs no solver."""
        weights = self.problem.metropolis_weights()
        round_seconds = self.round_cost(self.all_edges).seconds
        seconds = round_seconds * rounds_to_reduce_error(self.metropolis_slem, self.factor)
        no_gain = np.zeros(weights.size)
        solution = _EdgeSubsetSolution(
            self.all_edges, weights, self.metropolis_slem, 0.0, no_gain, round_seconds, seconds
        )
        self.solutions.append(solution)
        self.search.offer(solution, seconds)

    def messages_on_edges(self, chosen: BoolArray | list[int]) -> MessageList:
        """Return the messages along the chosen edges, one in each direction."""
        u, v = self.problem.edges[chosen].T
        return MessageList(np.append(u, v), np.append(v, u), np.ones(2 * u.size))

    def round_cost(self, chosen: BoolArray | list[int]) -> RoundCost:
        """Predict the cost of a round in which only the chosen edges are used."""
        senders, receivers, _ = self.messages_on_edges(chosen)
        return message_seconds(self.network, senders, receivers, self.size)

    def seconds_over_limit(self, mask: BoolArray) -> float:
        """Return the total time by which the network's resources exceed `max_round_seconds` with these edges."""
        overhead = self.round_cost(mask).overhead if self.network.overhead else 0.0
        busy = resource_busy_seconds(self.network, self.messages_on_edges(mask), self.size) + overhead
        return float(np.maximum(busy - self.max_round_seconds * ROUNDING_SLACK_FACTOR, 0).sum())

    def tighten_limit_and_prune(self, solution: _EdgeSubsetSolution) -> _EdgeSubsetSolution | None:
        """Lower `max_round_seconds`, remove low-weight edges until a round meets it, and optimise the weights again.

        Return None if the limit cannot be met with a connected graph, if rounds already take no time, or at the
        deadline.
        """
        self.max_round_seconds = ROUND_TIME_SHRINK_FACTOR * min(self.max_round_seconds, solution.round_seconds)
        edges = self.problem.edges
        mask = solution.mask
        excess = self.seconds_over_limit(mask)
        if not excess:  # rounds take no time
            return None
        lightest_first = np.flatnonzero(mask)[np.argsort(np.abs(solution.weights[mask]), kind="stable")]
        for edge in lightest_first:
            if self.search.timed_out:
                break
            reduced_mask = mask.copy()
            reduced_mask[edge] = False
            degree = np.bincount(edges[mask].ravel())
            # The overhead falls only when all of the busiest nodes have lost an edge.
            touches_busiest_node = self.network.overhead > 0 and degree[edges[edge]].max() == degree.max()
            reduced_excess = self.seconds_over_limit(reduced_mask)
            helps = reduced_excess * ROUNDING_SLACK_FACTOR < excess or touches_busiest_node
            if helps and reachable_mask(adjacency_of_edges(self.problem.nodes, edges[reduced_mask]), 0).all():
                mask = reduced_mask
                excess = reduced_excess
            if not excess:
                return self.add_edges_within_limit(self.optimise_subset(mask))
        return None

    def add_edges_within_limit(self, solution: _EdgeSubsetSolution) -> _EdgeSubsetSolution:
        """Add unused edges in order of their dual gain, as long as a round stays within `max_round_seconds`.

        Return the new solution if it is better, and `solution` otherwise.
        """
        mask = solution.mask.copy()
        promising_edges = np.flatnonzero(~mask & (solution.gain > 1e-9))
        for edge in promising_edges[np.argsort(-solution.gain[promising_edges], kind="stable")]:
            if self.search.timed_out:
                break
            mask[edge] = True
            if self.seconds_over_limit(mask):
                mask[edge] = False
        if np.array_equal(mask, solution.mask) or self.search.timed_out:
            return solution
        extended = self.optimise_subset(mask)
        if extended.slem * ROUNDING_SLACK_FACTOR < solution.slem and extended.cost <= solution.cost:
            return extended
        return solution

    def optimise_subset(self, mask: BoolArray) -> _EdgeSubsetSolution:
        """Compute the optimal weights of the edges in `mask`, drop unused edges, and record the result."""
        for iterate in interior_point_iterates(replace(self.problem, edges=self.problem.edges[mask])):
            if iterate.width <= TARGET_CERTIFICATE_WIDTH or self.search.timed_out:
                break
        gain = self._reduced_edge_gains(iterate.certificate())
        weights = np.zeros(mask.size)
        weights[mask] = iterate.weights
        candidates = []
        for used in (np.abs(weights) > MIN_USED_WEIGHT, mask):
            slem = self.problem.dense_slem(weights * used)
            round_seconds = self.round_cost(used).seconds
            seconds = round_seconds * rounds_to_reduce_error(slem, self.factor)
            candidates.append(
                _EdgeSubsetSolution(used, weights * used, slem, iterate.lower, gain, round_seconds, seconds)
            )
        solution = min(candidates, key=lambda support: support.cost)
        self.solutions.append(solution)
        self.search.offer(solution, solution.cost)
        return solution

    def _reduced_edge_gains(self, certificate: Certificate) -> FloatArray:
        """Return the reduced gain of every edge, including the edges that the solution does not use."""
        u, v = self.problem.edges.T
        left, right = certificate.left, certificate.right
        norm = float((np.linalg.norm(left, axis=0) * np.linalg.norm(right, axis=0)).sum()) or 1.0
        gains = ((left[u] - left[v]) * (right[u] - right[v])).sum(axis=1) / norm
        if self.problem.nonnegative:
            return np.asarray(gains - self.problem.ends_sum(certificate.prices))
        return np.asarray(abs(gains))  # a negative weight makes use of a negative gain
