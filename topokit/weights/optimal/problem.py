"""The optimisation problem for optimal weights: the edges, and the constraints on edge and self weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges
from topokit.graphs.message_lists import messages_of
from topokit.matrix import EPS, FloatArray, IntArray, MixingMatrix

SelfWeights = Literal["free", "nonnegative", "zero"]


@dataclass(frozen=True)
class WeightProblem:
    """The problem of minimising ||W - J||_2 over W = I - sum_e w_e L_e, where L_e is the Laplacian of edge e.

    FDLA allows weights of any sign. FMMC requires all weights, including self weights, to be at least 0.

    Attributes
    ----------
    edges : ndarray of int64, shape (m, 2)
        Undirected edges, each listed once. In a directed problem, (u, v) means that u sends to v.
    nonnegative : bool
        Whether all edge weights must be at least 0.
    self_weights : {"free", "nonnegative", "zero"}
        The constraint on the self weights, 1 - (sum of the edge weights at a node).
    upper : ndarray of float64, shape (m,), or None
        Largest weight of each edge.
    """

    nodes: int
    edges: IntArray
    nonnegative: bool = False
    self_weights: SelfWeights = "free"
    upper: FloatArray | None = None
    directed: bool = False

    @property
    def name(self) -> str:
        """``"fmmc"`` if the weights must be nonnegative, otherwise ``"fdla"``."""
        return "fmmc" if self.nonnegative else "fdla"

    @property
    def metric(self) -> str:
        """The name of ||W - J||_2 in texts. Directed weights can have a SLEM below this norm."""
        return "beta" if self.directed else "SLEM"

    def describe_limits(self) -> str:
        """Describe the limits on the weights that the problem's `name` does not imply."""
        limits = []
        if self.self_weights == "zero":
            limits.append("without self-loops")
        elif self.self_weights == "nonnegative" and not self.nonnegative:
            limits.append("without negative self weights")
        if self.upper is not None:
            limits.append("within their bounds")
        return ", ".join(limits)

    def describe_weights(self) -> str:
        """Name the feasible weights, with all their conditions."""
        return describe_weights(directed=self.directed, nonnegative=self.nonnegative, limits=self.describe_limits())

    def node_sums(self, of_edges: FloatArray) -> FloatArray:
        """Sum per-edge values at each node. In a directed problem, each value counts only at the receiver."""
        u, v = self.edges.T
        sums = np.bincount(v, weights=of_edges, minlength=self.nodes)
        if not self.directed:
            sums = sums + np.bincount(u, weights=of_edges, minlength=self.nodes)
        return np.asarray(sums, dtype=np.float64)

    def ends_sum(self, of_nodes: FloatArray) -> FloatArray:
        """Sum per-node values over the ends of each edge. This is the transpose of `node_sums`."""
        u, v = self.edges.T
        if self.directed:
            return np.asarray(of_nodes[v], dtype=np.float64)
        return np.asarray(of_nodes[u] + of_nodes[v], dtype=np.float64)

    @property
    def sums(self) -> sparse.csr_array:
        """The matrix of `node_sums`, shape (n, m)."""
        ends = self.edges[:, 1:] if self.directed else self.edges
        rows = ends.ravel()
        columns = np.arange(len(ends)).repeat(ends.shape[1])
        return sparse.csr_array((np.ones(ends.size), (rows, columns)), shape=(self.nodes, len(ends)))

    def degrees(self) -> IntArray:
        """Count the edges at each node. In a directed problem, only incoming edges count."""
        return np.rint(self.node_sums(np.ones(len(self.edges)))).astype(np.int64)

    def metropolis_weights(self) -> FloatArray:
        """Return Metropolis-Hastings weights, whose self weights are all positive."""
        return np.asarray(1 / (1.0 + self.degrees()[self.edges].max(axis=1)))

    def laplacian(self, weights: FloatArray) -> FloatArray:
        """Return the dense matrix I - W."""
        n = self.nodes
        u, v = self.edges.T
        off_diagonal = np.bincount(v * n + u, weights, n * n).reshape(n, n)
        if not self.directed:
            off_diagonal = off_diagonal + off_diagonal.T
        return np.diag(self.node_sums(weights)) - off_diagonal

    def edge_gains(self, matrix: FloatArray) -> FloatArray:
        """Return <matrix, L_e> for each undirected edge e. This is the transpose of `laplacian`."""
        entries = matrix.take(self.edge_places)
        return np.asarray(entries[0] + entries[1] - entries[2] - entries[3])

    @cached_property
    def edge_places(self) -> IntArray:
        """The flat indices of the entries uu, vv, uv and vu of each edge in an n x n matrix, shape (4, m)."""
        n = self.nodes
        u, v = self.edges.T
        return np.array((u * n + u, v * n + v, u * n + v, v * n + u))

    def dense_slem(self, weights: FloatArray) -> float:
        """Compute ||W - J||_2 of symmetric weights from all eigenvalues, for sizes at which that is cheap."""
        W = np.eye(self.nodes) - 1 / self.nodes - self.laplacian(weights)
        return float(np.abs(np.linalg.eigvalsh(W)).max())

    def _assemble_sparse_matrix(self, edge_values: FloatArray, diagonal: FloatArray) -> sparse.csr_array:
        u, v = self.edges.T
        node_ids = np.arange(self.nodes)
        parts = [(edge_values, v, u), (diagonal, node_ids, node_ids)]
        if not self.directed:
            parts.append((edge_values, u, v))
        values, rows, columns = map(np.concatenate, zip(*parts, strict=True))
        return sparse.csr_array((values, (rows, columns)), shape=(self.nodes, self.nodes))

    def sparse_laplacian(self, weights: FloatArray) -> sparse.csr_array:
        """Return the sparse matrix I - W, explicit zeros included."""
        return self._assemble_sparse_matrix(-weights, self.node_sums(weights))

    def sparse_matrix(self, weights: FloatArray) -> sparse.csr_array:
        """Return the sparse matrix W, explicit zeros included."""
        return self._assemble_sparse_matrix(weights, 1 - self.node_sums(weights))

    def matrix(self, weights: FloatArray) -> MixingMatrix:
        """Return W as a `MixingMatrix`. Edges of weight 0 are omitted, so they send no messages."""
        W = self.sparse_matrix(weights)
        W.data[np.abs(W.data) <= 1e-14] = 0  # remove rounding errors from self weights that should be 0
        return MixingMatrix.from_matrix(W)

    def box(self, slem: float) -> tuple[FloatArray, FloatArray]:
        """Return the smallest and largest weight of each edge in any feasible matrix whose SLEM is at most `slem`.

        The entries of W - J are at most its norm, so the entries of W are at most the norm plus 1/n.
        """
        high = np.full(len(self.edges), slem + 1 / self.nodes)
        low = np.zeros(high.size) if self.nonnegative else -high
        if self.upper is not None:
            return low, np.minimum(high, self.upper)
        return low, high

    def repaired(self, weights: FloatArray) -> FloatArray:
        """Move the weights of an undirected problem to a nearby feasible point."""
        if self.self_weights == "zero":
            missing = 1 - self.node_sums(weights)
            return np.asarray(weights + sparse.linalg.lsqr(self.sums, missing, atol=1e-15, btol=1e-15)[0])
        low = 0.0 if self.nonnegative else -np.inf
        high = np.inf if self.upper is None else self.upper
        clipped = np.clip(weights, low, high)
        if self.self_weights == "nonnegative":
            # Shrink the positive weights at each node until its weights sum to at most 1.
            u, v = self.edges.T
            positive_sums = self.node_sums(np.maximum(clipped, 0))
            negative_sums = self.node_sums(np.maximum(-clipped, 0))
            scale = np.minimum(1.0, (1 + negative_sums) / np.maximum(positive_sums, EPS)) * (1 - 4 * EPS)
            clipped = np.where(clipped > 0, clipped * np.minimum(scale[u], scale[v]), clipped)
        return np.asarray(clipped, dtype=np.float64)

    def excess(self, weights: FloatArray) -> float:
        """Return the largest constraint violation of the weights, or 0 if they are feasible."""
        diagonal = 1 - self.node_sums(weights)
        diagonal_violations = {"free": 0 * diagonal, "nonnegative": -diagonal, "zero": abs(diagonal)}
        violations = [np.zeros(1), diagonal_violations[self.self_weights]]
        if self.nonnegative:
            violations.append(-weights)
        if self.upper is not None:
            violations.append(weights - self.upper)
        return float(np.concatenate(violations).max())


def describe_weights(*, directed: bool, nonnegative: bool, limits: str = "") -> str:
    """Name the weights for which a bound holds. Weights that miss any of these conditions can beat it.

    Examples
    --------
    >>> describe_weights(directed=False, nonnegative=True, limits="without self-loops")
    'symmetric nonnegative weights (without self-loops)'
    """
    words = ["doubly stochastic" if directed else "symmetric"]
    if nonnegative:
        words.append("nonnegative")
    words.append("weights")
    if limits:
        words.append(f"({limits})")
    return " ".join(words)


def weight_problem(
    graph: GraphLike,
    objective: Literal["fdla", "fmmc"],
    *,
    upper: float | Sequence[float] | Any | None = None,
    self_loops: bool = True,
) -> WeightProblem:
    """Create the optimisation problem for a graph, and reject input that cannot have a solution.

    Parameters
    ----------
    graph : networkx.Graph or sparse array, shape (n, n)
        Connected, nodes 0 to n - 1, without self-loops. For an adjacency matrix, only the sparsity pattern is used. An
        edge u -> v of a directed graph means that u sends to v.
    objective : {"fdla", "fmmc"}
        "fdla" allows weights of any sign. "fmmc" requires nonnegative weights, including self weights.
    upper : float, array of shape (m,), or mapping of pairs to float, optional
        Upper bound on edge weights: one number for all edges, one per edge of `problem.edges` (sorted, smaller node
        first), or a mapping for selected pairs.
    self_loops : bool, default True
        Whether self weights may be nonzero.

    Raises
    ------
    InputError
        If the objective is unknown, or a bound is not a number or refers to a pair that is not an edge.
    GraphError
        If the graph is not connected or not simple, or the constraints rule out convergence.

    Examples
    --------
    >>> import networkx as nx
    >>> weight_problem(nx.path_graph(3), "fmmc").edges.tolist()
    [[0, 1], [1, 2]]
    """
    if objective not in ("fdla", "fmmc"):
        raise InputError(f"the objective of optimal weights must be 'fdla' or 'fmmc', got {objective!r}")
    messages = messages_of(graph, objective, directed=True)
    edges = messages.edges
    bounds = None
    if upper is not None:
        bounds = _parse_upper_bounds(edges, upper, messages.directed)
    nonnegative = objective == "fmmc"
    if nonnegative and bounds is not None:
        if edges.size and not bounds.any():
            raise GraphError("no weights within the limits converge, because every upper bound is 0; raise the bounds")
        usable = bounds > 0
        edges = edges[usable]
        bounds = bounds[usable]
    if not self_loops and not messages.directed and _is_bipartite(messages.nodes, edges):
        raise GraphError(
            "without self-loops, this graph never converges, because it is bipartite: the side with node "
            f"{edges[0, 0]} and the side with node {edges[0, 1]} would swap their means forever; allow self-loops"
        )
    self_weights: SelfWeights = "free"
    if not self_loops:
        self_weights = "zero"
    elif nonnegative:
        self_weights = "nonnegative"
    return WeightProblem(messages.nodes, edges, nonnegative, self_weights, bounds, messages.directed)


def _is_bipartite(nodes: int, edges: IntArray) -> bool:
    """Return whether the connected component of the first edge is bipartite, that is, has no odd cycle."""
    if not edges.size:
        return False
    # In the bipartite double cover, the two copies of a node are connected only by way of an odd cycle.
    doubled = np.concatenate((edges + np.array([0, nodes]), edges + np.array([nodes, 0])))
    _, component = connected_components(adjacency_of_edges(2 * nodes, doubled), directed=False)
    return bool(component[edges[0, 0]] != component[edges[0, 0] + nodes])


def infeasible_weights_error(problem: WeightProblem) -> GraphError:
    """Return the error for a problem without self-loops that has no feasible weights."""
    which = describe_weights(directed=problem.directed, nonnegative=problem.nonnegative)
    if problem.upper is not None:
        return GraphError(
            f"without self-loops, no {which} between their bounds sum to 1 at every node of this graph: raise the "
            "bounds, or allow self-loops"
        )
    if not problem.nonnegative:
        # Weights outside the range of `box` would amplify the error, so they are not considered.
        which += " between -1 and 1"
    return GraphError(f"without self-loops, no {which} sum to 1 at every node of this graph: allow self-loops")


def _parse_upper_bounds(edges: IntArray, upper: Any, directed: bool) -> FloatArray:
    if not isinstance(upper, Mapping):
        return broadcast_checked_numbers(edges, upper, "the largest weight")
    index = {(u, v): k for k, (u, v) in enumerate(edges.tolist())}
    if not directed:
        index |= {(v, u): k for (u, v), k in index.items()}
    values = np.full(len(edges), np.inf)
    for pair, bound in upper.items():
        if pair not in index:
            raise InputError(f"an upper bound was passed for {pair!r}, which is not an edge of the graph")
        values[[index[pair]]] = broadcast_checked_numbers(edges[[index[pair]]], bound, "the largest weight")
    return values


def broadcast_checked_numbers(places: IntArray, values: Any, what: str, *, positive: bool = False) -> FloatArray:
    """Broadcast `values` to one nonnegative number for each edge or node in `places`, or raise `InputError`.

    If `positive` is true, 0 and infinity are also rejected. `what` names the values in the error message.
    """
    kind = "edge" if places.ndim == 2 else "node"
    try:
        numbers = np.array(np.broadcast_to(np.asarray(values, dtype=np.float64), (len(places),)))
    except (TypeError, ValueError):
        expected = "one number"
        if len(places) > 1:
            expected += f", or one for each of the {len(places)} {kind}s"
        raise InputError(f"{what} must be {expected}, got {values!r}") from None
    if positive:
        is_valid = (numbers > 0) & (numbers < np.inf)
        expected = "positive number"
    else:
        is_valid = numbers >= 0
        expected = "number of at least 0"
    if not is_valid.all():
        k = int(is_valid.argmin())
        place = "-".join(map(str, np.atleast_1d(places[k]).tolist()))
        raise InputError(f"{what} of {kind} {place} is {numbers[k]:g}; expected a {expected}")
    return numbers
