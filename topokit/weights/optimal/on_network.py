"""Weights for a given network: the least seconds until the nodes agree, not the fewest rounds.

Errors shrink by a factor F in ln F / -ln(SLEM) rounds, and a round takes as long as what is busy longest: a host's
network card, a link, the switch. Edges through it cost time, and the fewer there are, the slower a round mixes. For
given edges the SLEM is a convex problem; which edges are worth their time is a combinatorial one, which is searched:
all edges, then fewer and fewer, always those of least weight out of what is busiest. At each limit on the seconds of a
round that is met this way, edges that cost nothing more come back where the dual point says that they help.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple, TypeAlias

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components, minimum_spanning_tree

from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges
from topokit.matrix import BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.network.cost import message_seconds, round_seconds, shared_things
from topokit.network.model import Network
from topokit.network.quantities import parse_size
from topokit.search import Clock
from topokit.spectral import slem
from topokit.threads import few_threads
from topokit.weights.optimal.certificate import UNUSED, Certificate
from topokit.weights.optimal.certificate import width as width_of
from topokit.weights.optimal.interior_point import interior_point
from topokit.weights.optimal.problem import WeightProblem, weight_problem

__all__ = ["NetworkWeights", "network_weights"]

Report: TypeAlias = "Callable[[float, float], None] | None"
Stopped: TypeAlias = Literal["end", "time", "interrupt"]

STOPPED = {"time": "; the search was stopped when time was up", "interrupt": "; the search was interrupted"}
WIDTH = 1e-5  # of the certificates
FALL = 0.9  # of the limit on a round's seconds, from one level to the next
ROUNDING = 1 + 1e-9


@dataclass(frozen=True)
class NetworkWeights:
    """Weights that agree fast on a network.

    Attributes
    ----------
    matrix : MixingMatrix
    edges : ndarray of int64, shape (k, 2)
        Those that are used.
    weights : ndarray of float64, shape (k,)
    slem : float
    round_seconds : float
    rounds : float
        ln(factor) / -ln(slem), at least 1; not rounded up.
    seconds : float
        Their product.
    lower : float
        No weights on any of the graph's edges need fewer seconds.
    optimal_seconds : float
        What the weights of the smallest SLEM take, which know nothing of the network.
    metropolis_seconds : float
        What Metropolis-Hastings weights on all edges take.
    solved : int
        Sets of edges whose optimal weights were computed.
    stopped : {"end", "time", "interrupt"}
    elapsed : float
        Seconds of the search.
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

    def provenance(self) -> dict[str, Any]:
        """Return what a schedule file says about the weights."""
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
        """Say it in one sentence."""
        edges = f"{len(self.edges)} edge{'s' if len(self.edges) > 1 else ''}"
        return (
            f"{self.seconds:.4g} s: {self.rounds:.4g} x {self.round_seconds:.4g} s on {edges}, SLEM {self.slem:.6g} "
            f"(at least {self.lower:.4g} s for any weights; {self.optimal_seconds:.4g} s with the smallest SLEM, "
            f"{self.metropolis_seconds:.4g} s with Metropolis-Hastings weights on all edges)"
            f"{STOPPED.get(self.stopped, '')}"
        )


def network_weights(
    graph: GraphLike | None,
    network: Network,
    message_bytes: str | float,
    *,
    objective: Literal["fmmc", "fdla"] = "fmmc",
    factor: float = 1000,
    time_limit: float | None = None,
    progress: Report = None,
) -> NetworkWeights:
    """Choose edges and weights such that errors shrink by a factor in the fewest seconds on a network.

    Parameters
    ----------
    graph : networkx.Graph, sparse array of shape (n, n), or None
        Connected, undirected, nodes 0 to n - 1: the edges that may be used. None for all pairs that have links.
    network : Network
        Node i of the graph runs as node i of it.
    message_bytes : str or float
        Size of one vector: "100MB", or bytes.
    objective : {"fmmc", "fdla"}
        Nonnegative weights, or weights of any sign.
    factor : float, default 1000
    time_limit : float, optional
        Seconds of the search. Ctrl-C ends it, too, with the best so far.
    progress : callable, optional
        Called with the seconds to consensus and the seconds of the search, whenever the former are fewer.

    Returns
    -------
    NetworkWeights
        Never slower than the weights of the smallest SLEM. Which edges are best is searched, not proved; `lower` says
        how much better others could be at most.

    Raises
    ------
    InputError
        If the network has another number of nodes or no link that an edge needs, or a number is out of range.
    GraphError
        If the graph is directed or not connected.

    Notes
    -----
    A round takes as long as `topokit.network.round_seconds` says. One round of a complete graph averages exactly: where
    all nodes may talk to each other, the search found nothing faster on uniform networks of 8, 16 and 24 nodes.

    Examples
    --------
    The hub of a wheel takes part in every exchange of the smallest SLEM, and a round waits for it; with one spoke left
    it takes more rounds, and less than half of the time:

    >>> import networkx as nx
    >>> found = network_weights(nx.wheel_graph(9), Network.uniform(9, "1Gbit/s"), "125MB")
    >>> len(found.edges), round(found.seconds, 1), round(found.optimal_seconds, 1)
    (9, 57.0, 129.0)
    """
    size = parse_size(message_bytes, "the size of a message")
    if not (math.isfinite(factor) and factor > 1):
        raise InputError(f"the factor by which errors shrink is a number above 1, got {factor}")
    clock = Clock(time_limit)
    problem = weight_problem(sparse.csr_array(network.linked) if graph is None else graph, objective)
    _require_fitting(problem, network, size)
    loads = _Loads(network, problem.edges, size)
    search = _Search(problem, loads, factor, clock, progress)
    every = np.ones(len(problem.edges), dtype=np.bool_)
    stopped: Stopped = "end"
    with few_threads(problem.nodes):
        try:
            search.run()
        except KeyboardInterrupt:
            if search.best is None:
                raise
            stopped, clock.limit = "interrupt", 0.0
        if stopped == "end" and clock.is_up:
            stopped = "time"
        best, lower = search.best, search.lower_bound()
    assert best is not None
    W = problem.matrix(best.weights)
    reached, each = slem(W), round_seconds(W, network, size).seconds
    # The search has the same figure but for rounding, and has compared it with those of other weights.
    total = min(each * search.rounds(reached), best.seconds)
    metropolis = problem.dense_slem(1 / (1.0 + problem.degrees()[problem.edges].max(axis=1)))
    return NetworkWeights(
        matrix=W,
        edges=problem.edges[best.mask],
        weights=best.weights[best.mask],
        slem=reached,
        round_seconds=each,
        rounds=search.rounds(reached),
        seconds=total,
        lower=min(total, lower),
        optimal_seconds=search.known[every.tobytes()].seconds,
        metropolis_seconds=loads.seconds(every) * search.rounds(metropolis),
        solved=search.solved,
        stopped=stopped,
        elapsed=clock.seconds,
    )


def _require_fitting(problem: WeightProblem, network: Network, size: float) -> None:
    if problem.directed:
        raise GraphError(
            "weights for a network are chosen for exchanges, and this graph is directed; make every edge an exchange: "
            "graph.to_undirected()"
        )
    if problem.nodes != network.nodes:
        raise InputError(
            f"the graph has {problem.nodes} nodes and the network {network.nodes}; expected the same number"
        )
    if problem.nodes == 1:
        raise InputError("one node has nothing to agree on; expected at least 2")
    u, v = problem.edges.T
    message_seconds(network, np.concatenate((u, v)), np.concatenate((v, u)), size)  # refuses edges without links


class _Loads:
    """What the messages of each edge, one each way, keep busy, for `round_seconds` of any subset of the edges.

    `busy` and `delay`, shape (things, m), are the seconds that an edge takes of a network card, the fabric or the
    inside of a host, and the largest latency of its messages through it; `alone` the seconds of a round of one edge.
    """

    def __init__(self, network: Network, edges: IntArray, size: float) -> None:
        source, target = edges.T.ravel(), edges[:, ::-1].T.ravel()
        bandwidth, latency = network.link(source, target)
        self.edges, self.nodes, self.overhead, self.host_of = edges, network.nodes, network.overhead, network.host_of
        busy: list[FloatArray] = []
        delay: list[FloatArray] = []
        for shared in shared_things(network, source, target):
            edge = np.resize(np.arange(len(edges)), shared.used.size)
            limited = (shared.used >= 0) & np.isfinite(shared.rate[shared.used])
            place = shared.used[limited], edge[limited]
            for table, ufunc, amount in (
                (busy, np.add, size / shared.rate[shared.used]),
                (delay, np.maximum, np.resize(latency, shared.used.size)),
            ):
                table.append(np.zeros((shared.rate.size, len(edges))))
                ufunc.at(table[-1], place, amount[limited])
        self.busy, self.delay = np.vstack(busy), np.vstack(delay)
        used = self.busy.any(axis=1)
        self.busy, self.delay = self.busy[used], self.delay[used]
        links = np.maximum(*np.split(size / bandwidth + latency, 2))
        self.alone = np.maximum(links, (self.busy + self.delay).max(axis=0, initial=0.0)) + self.overhead

    def of_things(self, mask: BoolArray) -> FloatArray:
        """Return the seconds that each thing takes, overhead included."""
        waits = np.where(mask, self.delay, 0.0).max(axis=1, initial=0.0)
        return np.asarray(self.busy @ mask + waits + self.of_nodes(mask).max(), dtype=np.float64)

    def of_nodes(self, mask: BoolArray) -> FloatArray:
        """Return the seconds that each node is busy with its messages beyond the first."""
        degree = np.bincount(self.edges[mask].ravel(), minlength=self.nodes)
        return np.asarray(self.overhead * np.maximum(0.0, 2.0 * degree - 1), dtype=np.float64)

    def seconds(self, mask: BoolArray) -> float:
        """Return the seconds of a round."""
        extra = self.of_nodes(mask).max() - self.overhead
        return max(float((self.alone[mask] + extra).max(initial=0.0)), float(self.of_things(mask).max(initial=0.0)))

    def relief(self, mask: BoolArray, limit: float) -> FloatArray:
        """Count for each edge of the subset the things over the limit that would be less busy without it."""
        count = (self.busy[self.of_things(mask) > limit] > 0).sum(axis=0) + (self.alone > limit)
        extra = self.of_nodes(mask)
        if extra.max() > 0:
            count = count + (extra == extra.max())[self.edges].sum(axis=1)
        return np.asarray(np.where(mask, count, 0), dtype=np.float64)


class _Support(NamedTuple):
    """Edges with their optimal weights, 0 outside, and what each edge outside promises by the dual point."""

    mask: BoolArray
    weights: FloatArray
    slem: float
    lower: float
    gain: FloatArray
    round_seconds: float
    seconds: float


class _Search:
    """Sets of edges, their optimal weights, and the best found so far."""

    def __init__(self, problem: WeightProblem, loads: _Loads, factor: float, clock: Clock, report: Report) -> None:
        self.problem, self.loads, self.clock, self.report = problem, loads, clock, report
        self.factor = factor
        self.best: _Support | None = None
        self.known: dict[bytes, _Support] = {}
        self.solved = 0

    def rounds(self, slem: float) -> float:
        """Return the rounds to shrink errors by the factor."""
        if slem >= 1:
            return math.inf
        return 1.0 if slem <= 0 else max(1.0, math.log(self.factor) / -math.log(slem))

    def run(self) -> None:
        """Take edges out, level by level."""
        self.levels()
        if not self.problem.nonnegative and not self.clock.is_up:
            # The edges that suit nonnegative weights are a start, too: weights of any sign are never slower on them.
            nonnegative = replace(self.problem, nonnegative=True, self_weights="nonnegative")
            other = _Search(nonnegative, self.loads, self.factor, self.clock, None)
            other.levels()
            assert other.best is not None
            self.support(other.best.mask)

    def levels(self) -> None:
        """Take out what is busiest, level by level."""
        found = self.support(np.ones(len(self.problem.edges), dtype=np.bool_))
        limit = found.round_seconds
        while not self.clock.is_up:
            limit = FALL * min(limit, found.round_seconds)
            mask = self.without(found.mask, np.abs(found.weights), limit)
            if mask is None:
                break
            found = self.filled(self.support(mask), limit)

    def filled(self, found: _Support, limit: float) -> _Support:
        """Add edges that help while there is room, and compute the weights again."""
        for _ in range(5):
            mask = self._with_gains(found.mask, found.gain, limit)
            if np.array_equal(mask, found.mask) or self.clock.is_up:
                break
            more = self.support(mask)
            if more.slem >= found.slem * (1 - 1e-9):
                break
            found = more
        return found

    def _with_gains(self, mask: BoolArray, gain: FloatArray, limit: float) -> BoolArray:
        mask = mask.copy()
        outside = np.flatnonzero(~mask & (gain > 1e-9) & (self.loads.alone <= limit * ROUNDING))
        for e in outside[np.argsort(-gain[outside], kind="stable")]:
            mask[e] = True
            mask[e] = self.loads.seconds(mask) <= limit * ROUNDING
        return mask

    def without(self, mask: BoolArray, value: FloatArray, limit: float) -> BoolArray | None:
        """Take out edges of least value until a round keeps the limit; None if the graph would come apart."""
        mask = mask.copy()
        stuck = np.zeros_like(mask)
        while self.loads.seconds(mask) > limit * ROUNDING:
            relief = np.where(stuck, 0.0, self.loads.relief(mask, limit * ROUNDING))
            candidates = np.flatnonzero(relief)
            if not candidates.size:
                return None
            e = candidates[np.argmin(value[candidates] / relief[candidates])]
            mask[e] = False
            if not self.connected(mask):
                mask[e] = stuck[e] = True
        return mask

    def connected(self, mask: BoolArray) -> bool:
        """Say whether edges connect all nodes."""
        links = adjacency_of_edges(self.problem.nodes, self.problem.edges[mask])
        return bool(connected_components(links, directed=False)[0] == 1)

    def support(self, mask: BoolArray) -> _Support:
        """Compute the optimal weights on edges, and what they take; keep the best."""
        key = mask.tobytes()
        if key not in self.known:
            self.known[key] = self._solved(mask)
        found = self.known[key]
        if self.best is None or found.seconds < self.best.seconds:
            self.best = found
            if self.report is not None:
                self.report(found.seconds, self.clock.seconds)
        return found

    def _solved(self, mask: BoolArray) -> _Support:
        self.solved += 1
        for iterate in interior_point(replace(self.problem, edges=self.problem.edges[mask])):
            if width_of(iterate.upper, iterate.lower) <= WIDTH or self.clock.is_up:
                break
        weights = np.zeros(mask.size)
        weights[mask] = iterate.weights
        reached, used = iterate.upper, np.abs(weights) > UNUSED
        cut = np.where(used, weights, 0.0)
        without = self.problem.dense_slem(cut)
        if self.loads.seconds(used) * self.rounds(without) <= self.loads.seconds(mask) * self.rounds(reached):
            mask, weights, reached = used, cut, without
        each, gain = self.loads.seconds(mask), self._gain(iterate.certificate())
        return _Support(mask, weights, reached, iterate.lower, gain, each, each * self.rounds(reached))

    def _gain(self, certificate: Certificate) -> FloatArray:
        u, v = self.problem.edges.T
        left, right = certificate.left, certificate.right
        norm = float((np.linalg.norm(left, axis=0) * np.linalg.norm(right, axis=0)).sum()) or 1.0
        worth = ((left[u] - left[v]) * (right[u] - right[v])).sum(axis=1) / norm
        if not self.problem.nonnegative:
            return np.asarray(np.abs(worth), dtype=np.float64)
        return np.asarray(worth - certificate.prices[u] - certificate.prices[v], dtype=np.float64)

    def lower_bound(self) -> float:
        """Bound the seconds of any weights from below.

        No SLEM is below that of all edges, and a round takes at least as long as the slowest edge of the quickest tree.
        """
        assert self.best is not None
        u, v = self.problem.edges.T
        shape = (self.problem.nodes, self.problem.nodes)
        tree = minimum_spanning_tree(sparse.csr_array((self.loads.alone + 1e-300, (u, v)), shape=shape))
        every = self.known[np.ones(len(self.problem.edges), dtype=np.bool_).tobytes()]
        return min(self.best.seconds, float(tree.data.max()) * self.rounds(every.lower) * (1 - 1e-9))
