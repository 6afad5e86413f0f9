"""Search for the graph on which D-SGD disagrees least, given each node's label counts.

With M = (I - DATA_DECAY W)^-1 and the products G of the nodes' biases, the disagreement of `topokit.skew` is
trace((M - I) G (M - I)') / (n DATA_DECAY^2). A move changes W by a matrix U V' of rank one or two, so the Woodbury
identity gives the exact change for thousands of candidate moves from a few entries of four matrices. The search anneals
with these scores. It keeps the usual weights, because optimising them for this objective lowers the training accuracy.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass

import networkx as nx
import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.building.apply_weights import apply_weights, design_plain_graph
from topokit.building.find_weighting import find_weighting
from topokit.errors import GraphError, InputError
from topokit.learned.limits import Limits, require_limits
from topokit.learned.moves import GraphBatch, candidate_moves
from topokit.learned.placement.by_labels import place_for_data
from topokit.learned.restarts import RestartResult, Restarts, ResultCallback
from topokit.learned.starts import random_connected_graph
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.node_names import NodeNames
from topokit.schedule import Schedule
from topokit.schedule.recipe import records_recipe
from topokit.skew import LabelCountsLike, as_label_counts
from topokit.skew.decay_factors import DATA_DECAY
from topokit.skew.disagreement import bias_gram_matrix
from topokit.system.arguments import checks_keywords
from topokit.system.search import STOP_REASON_SUFFIXES, ProgressMessage, Tell, deadline_of

RESTARTS_BY_SIZE = ((12, 4), (24, 2), (math.inf, 1))  # pairs of (maximum number of nodes, number of restarts)
STEPS_PER_NODE = 12
MAX_STEPS = 400
MAX_CANDIDATE_MOVES = 3000  # candidate moves of each kind per step
NODES_PER_MOVE = 48  # on large graphs, a step applies several moves that have no node in common
ZERO_DISAGREEMENT = 1e-20  # a disagreement below this is 0 up to rounding
UPHILL_TOLERANCE_FACTOR = 20  # a step may raise the disagreement by about this many times the temperature
PROPOSALS_PER_STEP = 6  # proposals per step
START_TEMPERATURE = 0.15  # in units of the disagreement divided by the nodes
END_TEMPERATURE = 0.002


@checks_keywords
@records_recipe
def learn_for_data(
    limits: Limits,
    label_counts: LabelCountsLike,
    *,
    undirected: bool = False,
    seed: int = 0,
    time_limit: float | None = None,
    workers: int = 1,
    progress: Tell | None = None,
    restarts: int | None = None,
) -> Schedule:
    """Search for the graph within the limits that minimises the disagreement of `topokit.skew.data_disagreement`.

    Parameters
    ----------
    limits : Limits
        If the only limit is a common `max_degree`, the graph is directed: each node sends to that many nodes and
        receives from that many, with uniform weights. Otherwise it is undirected, with Metropolis-Hastings weights.
        ``Limits.of_network(network, max_degree=2)`` allows only the links of a network, but ignores their speeds.
    label_counts : array_like of shape (nodes, classes), mapping, str or Path
        Anything that `topokit.skew.as_label_counts` accepts. Node i holds row i, unless the rows have the
        names in `limits`.
    undirected : bool
        Whether to require a symmetric mixing matrix, as some algorithms do. Directed graphs disagree less.
    seed, time_limit, workers, progress
        As in `learn`.
    restarts : int, optional
        Number of searches. Default: one to four, or as many as fit into the time limit.

    Returns
    -------
    Schedule
        After Ctrl-C or at the time limit, the best graph so far. ``provenance["search"]["value"]`` is its disagreement.

    Raises
    ------
    InputError
        If the counts are invalid, or belong to a different number of nodes.
    GraphError
        If no connected graph meets the limits.

    Examples
    --------
    >>> cats, dogs = [9, 0], [0, 9]
    >>> ring = learn_for_data(Limits(4, max_degree=2), [cats, cats, dogs, dogs], undirected=True)
    >>> ring.round(0).to_dense()[0].round(2).tolist()
    [0.33, 0.0, 0.33, 0.33]
    """
    require_limits(limits)
    if workers < 1:
        raise InputError(f"workers must be at least 1, got {workers}")
    if restarts is not None and restarts < 1:
        raise InputError(f"restarts must be at least 1, got {restarts}")
    deadline = deadline_of(time_limit)
    counts = as_label_counts(label_counts)
    counts = counts.of_free_nodes(NodeNames(limits.nodes, limits.names))
    limits.require()
    directed = not undirected and _limits_only_the_degree(limits)
    if not directed and limits.regular == 2:  # the only such graph is the ring, which most moves would cut in two
        return place_for_data(_ring(limits.nodes), counts, seed=seed, time_limit=time_limit, progress=progress)

    def report(found: RestartResult) -> None:
        if progress is not None:
            progress(ProgressMessage(searches.seconds, f"search {found.number}: disagreement {found.cost:.4g}"))

    if restarts is None and time_limit is None:
        restarts = next(default for max_nodes, default in RESTARTS_BY_SIZE if limits.nodes <= max_nodes)
    # Without a number of restarts, search until the time limit.
    searches = Restarts(restarts or 10**9, ZERO_DISAGREEMENT, deadline, report)
    annealing = _GraphAnnealing(limits, bias_gram_matrix(counts), directed, seed)
    searches.run(annealing, min(workers, searches.count), limits.nodes)
    linked = searches.best.solution
    value = searches.best.cost
    if np.array_equal(linked, linked.T):
        weights = "metropolis-hastings"
        kind = "an undirected graph"
    else:
        weights = "uniform"
        kind = "a directed graph"
    schedule = design_plain_graph(sparse.csr_array(linked.T.astype(np.int64)), weights, name="learned")
    degree = linked.sum(axis=1).max()
    summary = (
        f"{kind} of degree {degree} for the data: disagreement "
        f"{value:.4g}{STOP_REASON_SUFFIXES.get(searches.stopped, '')}"
    )
    entry = {"objective": "disagreement", "value": value, "seed": seed, "stopped": searches.stopped, "summary": summary}
    if counts.names:
        return schedule.recording(search=entry, labels=list(counts.names))
    return schedule.recording(search=entry)


def _ring(nodes: int) -> Schedule:
    """Return the schedule of ``design("ring", nodes)``, without the registry of topologies, which may be empty."""
    provenance = {"topology": "ring", "parameters": {}}
    return apply_weights(nx.cycle_graph(nodes), find_weighting("uniform"), None, provenance)


def _limits_only_the_degree(limits: Limits) -> bool:
    others = (limits.edges, limits.min_edges, limits.allowed, limits.host_edges)
    return all(limit is None for limit in others) and not np.ptp(limits.degrees)


@dataclass(frozen=True)
class _GraphAnnealing:
    """A callable that runs one numbered restart. A graph is a mask `linked`: node i receives from j if linked[i, j]."""

    limits: Limits
    products: FloatArray
    directed: bool
    seed: int

    def __call__(self, number: int, deadline: float, report: ResultCallback) -> None:
        rng = np.random.default_rng([self.seed, number])
        try:
            linked = self._random_graph(rng)
        except GraphError:
            if number:  # rely on the other restarts
                return
            raise
        n = self.limits.nodes
        cost = best_cost = self._disagreement(linked)
        report(RestartResult(number, cost, linked))
        for relative_temperature in np.geomspace(
            START_TEMPERATURE, END_TEMPERATURE, min(MAX_STEPS, STEPS_PER_NODE * n)
        ):
            if time.monotonic() > deadline or best_cost < ZERO_DISAGREEMENT:
                return
            temperature = relative_temperature * cost / n
            for proposal in self._propose_graphs(linked, temperature, rng):
                proposal_cost = self._disagreement(proposal)
                if (
                    proposal_cost < cost + UPHILL_TOLERANCE_FACTOR * temperature * rng.exponential()
                    and self._is_connected_within_limits(proposal)
                ):
                    linked = proposal
                    cost = proposal_cost
                    break
            if cost < best_cost * (1 - 1e-9):
                best_cost = cost
                report(RestartResult(number, cost, linked))

    def _random_graph(self, rng: np.random.Generator) -> BoolArray:
        """Return a random connected graph. A directed one is a circulant graph with shuffled nodes."""
        if not self.directed:
            return random_connected_graph(self.limits, rng).adjacency
        n = self.limits.nodes
        shifts = [1, *rng.choice(np.arange(2, n), self.limits.degrees[0] - 1, replace=False)]
        position = rng.permutation(n)
        return np.isin((position - position[:, None]) % n, shifts)

    def _disagreement(self, linked: BoolArray) -> float:
        """Return the disagreement with Metropolis-Hastings weights, which are uniform on a regular graph."""
        degree = linked.sum(axis=1)
        response = _resolvent(linked / (1 + np.maximum(degree, degree[:, None]))) - np.eye(len(linked))
        response -= response.mean(
            axis=1, keepdims=True
        )  # the large response to a common bias would only add rounding errors
        return float(np.vdot(response @ self.products, response)) / (len(linked) * DATA_DECAY**2)

    def _propose_graphs(self, linked: BoolArray, temperature: float, rng: np.random.Generator) -> Iterator[BoolArray]:
        """Yield graphs that are a few moves away, the most promising first. They may be disconnected."""
        moves = self._candidate_moves(linked, rng)
        if not len(moves):
            return
        changes = self._disagreement_changes(linked, moves) - temperature * rng.gumbel(size=len(moves))
        moves = moves[np.argsort(changes)]
        moves_per_proposal = max(1, len(linked) // NODES_PER_MOVE)
        for first in range(0, min(len(moves), PROPOSALS_PER_STEP * moves_per_proposal), moves_per_proposal):
            proposal = linked.copy()
            for move in _first_disjoint_moves(moves[first:], moves_per_proposal):
                for (target, source), present in zip(move, (False, False, True, True), strict=True):
                    if target < 0:  # the move has no such edge
                        continue
                    proposal[target, source] = present
                    if not self.directed:
                        proposal[source, target] = present
            yield proposal

    def _is_connected_within_limits(self, linked: BoolArray) -> bool:
        if len(linked) >= 2 * NODES_PER_MOVE and not self.directed:  # several moves together may exceed a limit
            return self.limits.broken(np.argwhere(np.triu(linked))) is None
        return bool(connected_components(linked)[0] == 1)  # in-degrees equal out-degrees

    def _candidate_moves(self, linked: BoolArray, rng: np.random.Generator) -> IntArray:
        """Return candidate moves as `Moves.edges` does. In a directed graph, two nodes exchange a sender."""
        if not self.directed:
            return candidate_moves(GraphBatch(linked[None]), [self.limits], [rng], 2 * MAX_CANDIDATE_MOVES).edges()
        arcs = np.argwhere(linked)
        samples = min(MAX_CANDIDATE_MOVES, len(arcs) ** 2)
        a, b = arcs[rng.integers(len(arcs), size=samples)].T
        y, x = arcs[rng.integers(len(arcs), size=samples)].T
        fits = ~(linked[a, x] | linked[y, b]) & (a != x) & (y != b)
        return np.stack((a, b, y, x, a, x, y, b), axis=1).compress(fits, axis=0).reshape(-1, 4, 2)

    def _disagreement_changes(self, linked: BoolArray, moves: IntArray) -> FloatArray:
        """Return each move's change of the disagreement if all edges have one weight; exact on a regular graph."""
        n = len(linked)
        weight = 1 / (1 + linked.sum(axis=1).max())
        M = _resolvent(weight * linked)
        U, V = _low_rank_factors(moves, self.directed)
        # Woodbury: M changes by M U S V' M.
        S = _invert_batch(np.eye(U.shape[1]) / (DATA_DECAY * weight) - _bilinear_forms(V, M, U))
        MG = M @ self.products
        MM = M.T @ M
        linear = _bilinear_forms(V, MG @ (MM - M), U)
        quadratic = _bilinear_forms(V, MG @ M.T, V) @ S.transpose(0, 2, 1) @ _bilinear_forms(U, MM, U)
        return np.asarray(np.einsum("kij,kji->k", S, 2 * linear + quadratic) / (n * DATA_DECAY**2))


def _resolvent(weights: FloatArray) -> FloatArray:
    """Return (I - DATA_DECAY W)^-1, given the weights of W outside its diagonal."""
    return np.asarray(np.linalg.inv(np.diag(1 - DATA_DECAY * (1 - weights.sum(axis=1))) - DATA_DECAY * weights))


def _low_rank_factors(moves: IntArray, directed: bool) -> tuple[IntArray, IntArray]:
    """Return U and V, such that a move adds the edge weight times U V' to W.

    Each column of U and V is the difference of two unit vectors, and is given by their two nodes. The shape is (moves,
    columns, 2).
    """
    nodes = np.maximum(moves, 0).reshape(-1, 8)  # a missing edge becomes (0, 0), whose column is zero
    if directed:
        return nodes[:, None, [0, 2]], nodes[:, None, [3, 1]]
    swap = moves[:, 1, :1] >= 0
    U = np.where(swap, nodes[:, [0, 3, 2, 1]], nodes[:, [0, 1, 4, 5]])
    V = np.where(swap, nodes[:, [2, 1, 0, 3]], nodes[:, [0, 1, 5, 4]])
    return U.reshape(-1, 2, 2), V.reshape(-1, 2, 2)


def _bilinear_forms(left: IntArray, matrix: FloatArray, right: IntArray) -> FloatArray:
    """Return left' matrix right for each move, with factors as `_low_rank_factors` gives them."""
    a, b = np.moveaxis(left[:, :, None], -1, 0)
    x, y = np.moveaxis(right[:, None], -1, 0)
    return np.asarray(matrix[a, x] - matrix[a, y] - matrix[b, x] + matrix[b, y])


def _invert_batch(matrices: FloatArray) -> FloatArray:
    if matrices.shape[1] == 1:
        return np.asarray(1 / matrices)
    return np.asarray(np.linalg.inv(matrices))


def _first_disjoint_moves(moves: IntArray, count: int) -> Iterator[IntArray]:
    """Yield the first `count` moves that have no node in common."""
    used: set[int] = set()
    for move in moves:
        nodes = set(move[move >= 0].tolist())
        if used.isdisjoint(nodes):
            used |= nodes
            count -= 1
            yield move
        if not count:
            return
