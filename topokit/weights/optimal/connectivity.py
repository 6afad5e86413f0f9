"""Weights, rates and probabilities of edges that maximise the algebraic connectivity within linear limits.

Maximise mu_2(sum_k x_k L_k) subject to A x <= b and x >= 0, where L_k is the Laplacian of a group of edges. The upper
bound comes from the dual. Let Z be positive semidefinite with Z 1 = 0 and trace 1, and let p >= 0 be the Lagrange
multipliers (prices) of the limits. Then

    mu_2(sum_k x_k L_k) <= sum_k x_k <Z, L_k> <= b^T p + sum_k x_k (<Z, L_k> - (A^T p)_k).

Z is computed from a factor and the prices are clipped at 0, so the bound is valid for any input.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from scipy import sparse

from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import GraphLike, adjacency_of_edges
from topokit.graphs.message_lists import messages_of, require_connected
from topokit.matrix import EPS, FloatArray, IntArray
from topokit.system.search import Search, deadline_of
from topokit.system.threads import limit_blas_threads
from topokit.weights.optimal.affine import LaplacianProgram, group_sum_matrix
from topokit.weights.optimal.central_path import LinearConstraints, PrimalDualPoint, follow_central_path
from topokit.weights.optimal.problem import WeightProblem, broadcast_checked_numbers

DEFAULT_DUALITY_GAP = 1e-8  # relative duality gap at which to stop
MAX_BYTES = 4e9  # maximum bytes; the solver holds about 12 matrices of n^2 numbers and 4 of K^2


@dataclass(frozen=True)
class Connectivity:
    """Edge weights, their algebraic connectivity, and an upper bound on the connectivity of any feasible weights.

    Attributes
    ----------
    edges, groups : ndarray of int64, shapes (m, 2) and (m,)
        The edges, and the group index of each edge.
    values : ndarray of float64, shape (K,)
        Weight of the edges of each group, within the limits.
    mu2 : float
        Second smallest eigenvalue of the weighted Laplacian, computed from the values.
    bound : float
        Upper bound on mu_2 for all values within the limits.
    """

    edges: IntArray
    groups: IntArray
    values: FloatArray
    mu2: float
    bound: float
    iterations: int
    seconds: float

    @property
    def weights(self) -> FloatArray:
        """Weight of each edge, shape (m,)."""
        return np.asarray(self.values[self.groups])

    @property
    def width(self) -> float:
        """The relative duality gap, (bound - mu2)/mu2."""
        if self.mu2 > 0:
            return (self.bound - self.mu2) / self.mu2
        return np.inf


@dataclass(frozen=True)
class ConnectivityProblem:
    """The problem of maximising the algebraic connectivity of a connected graph under linear constraints.

    The weights x must satisfy x >= 0 and ``limits @ x <= bounds``; `limits` and `bounds` are nonnegative. Edge e has
    the weight ``x[groups[e]]``.
    """

    nodes: int
    edges: IntArray
    limits: sparse.csr_array
    bounds: FloatArray
    groups: IntArray

    def __post_init__(self) -> None:
        require_connected(adjacency_of_edges(self.nodes, self.edges))

    @property
    def count(self) -> int:
        """Number K of groups."""
        return int(self.limits.shape[1])

    def initial_weights(self) -> FloatArray:
        """Return feasible initial weights. Each constraint's budget is divided equally among the groups that use it."""
        groups_per_limit = np.maximum(np.diff(self.limits.tocsr().indptr), 1)
        return self.scale_to_tightest_limit(self._max_group_weights(groups_per_limit))

    def _max_group_weights(self, parts: FloatArray | IntArray) -> FloatArray:
        """Return the largest weight of each group that uses at most 1 / `parts` of each limit."""
        entries = self.limits.tocoo()
        used = entries.data > 0
        row, column = entries.row[used], entries.col[used]
        max_weights = np.full(self.count, np.inf)
        np.minimum.at(max_weights, column, self.bounds[row] / parts[row] / entries.data[used])
        return max_weights

    def connectivity(self, values: FloatArray) -> float:
        """Return the algebraic connectivity mu_2 of the graph, given the weight of each group of edges."""
        L = WeightProblem(self.nodes, self.edges).laplacian(values[self.groups])
        return float(np.linalg.eigvalsh(L)[1])

    def scale_to_tightest_limit(self, values: FloatArray) -> FloatArray:
        """Scale the weights by a common factor, so that the tightest constraint holds with equality."""
        max_load = float((self.limits @ values / self.bounds).max())
        return np.asarray(values * ((1 - 4 * EPS) / max_load))

    def bound(self, factor: FloatArray, prices: FloatArray) -> float:
        """Return the upper bound on the algebraic connectivity that a dual point proves.

        The dual matrix is Z = P F F^T P / trace(P F F^T P), with P = I - J and F = `factor`. `prices` are the
        multipliers of the linear constraints, on the same scale as F F^T.
        """
        F = np.ascontiguousarray(factor - factor.mean(axis=0))  # row-major, because rows are gathered below
        rounding = (self.nodes + 8) * EPS  # relative rounding error of a sum of n squares
        trace = float(np.vdot(F, F)) * (1 - rounding)
        if not (np.isfinite(trace) and trace > 0):
            return np.inf
        differences = F[self.edges[:, 0]] - F[self.edges[:, 1]]
        squared_distances = np.einsum("ij,ij->i", differences, differences)
        gains = np.bincount(self.groups, squared_distances, self.count) * ((1 + rounding) / trace)
        prices = np.maximum(prices, 0) / trace
        reduced_gains = gains - self.limits.T @ prices * (1 - rounding)
        # Bound a positive reduced cost by the largest weight that the group could have on its own.
        max_weights = self._max_group_weights(np.ones(self.limits.shape[0]))
        return (float(self.bounds @ prices) + float(max_weights @ np.maximum(reduced_gains, 0))) * (1 + rounding)


def maximal_connectivity(
    problem: ConnectivityProblem, *, tolerance: float = DEFAULT_DUALITY_GAP, time_limit: float | None = None
) -> Connectivity:
    """Maximise mu_2(sum_k x_k L_k) by an interior-point method: about 15 iterations of O(n^3 + m^2 + K^3) each.

    The solver stops at a relative duality gap of `tolerance`, or returns the best values so far. It does not start an
    iteration that would overrun the time limit. If the optimum is not unique, values near the centre of the optimal set
    are returned, so groups that a symmetry of the problem interchanges get the same value.
    """
    memory = 8 * (12 * problem.nodes**2 + 4 * problem.count**2)
    if memory > MAX_BYTES:
        raise InputError(
            f"optimal connectivity of {problem.nodes:,} nodes with {problem.count:,} different weights would take "
            f"{memory / 1000000000.0:.1f} GB of memory, more than {MAX_BYTES / 1000000000.0:g} GB: use fewer nodes, "
            "or pass groups so that edges share weights"
        )
    if not tolerance > 0:
        raise InputError(f"the tolerance must be a positive number, got {tolerance!r}")
    search: Search[None] = Search(deadline_of(time_limit))
    values = problem.initial_weights()
    best_mu2 = 0.0
    bound = np.inf
    converged_iterations = 0
    previous_seconds = 0.0
    with limit_blas_threads(problem.nodes):
        for iterations, point in enumerate(connectivity_iterates(problem, tolerance / 4)):  # noqa: B007
            now = search.seconds
            bound = min(bound, problem.bound(point.dual_factors[0], point.multipliers[problem.count :]))
            # After convergence, a more central point is preferred, even if it is worse by up to the duality gap.
            min_mu2 = best_mu2
            if converged_iterations > 0:
                min_mu2 -= bound - best_mu2
            if bound < np.inf and -point.s > min_mu2:
                values = point.x
                best_mu2 = max(best_mu2, -point.s)
            # Once the gap is small enough, two more iterations move towards the centre of the optimal set.
            if bound - best_mu2 <= tolerance / 2 * best_mu2:
                converged_iterations += 1
            if converged_iterations > 2 or now - previous_seconds > (search.time_left or np.inf):
                break
            previous_seconds = now
        values, mu2 = _prune_tiny_weights(problem, problem.scale_to_tightest_limit(values), tolerance)
    return Connectivity(problem.edges, problem.groups, values, mu2, max(bound, mu2), iterations, search.seconds)


def connectivity_iterates(problem: ConnectivityProblem, accuracy: float) -> Iterator[PrimalDualPoint]:
    """Yield interior-point iterates for the problem, down to a relative duality gap of `accuracy`.

    The objective `s` of each iterate is the negative of the algebraic connectivity that it guarantees.
    """
    K = problem.count
    limits = LinearConstraints(np.zeros(K), np.full(K, np.inf), problem.limits, problem.bounds)
    start = 0.9 * problem.initial_weights()
    program = LaplacianProgram(WeightProblem(problem.nodes, problem.edges), limits, problem.groups)
    return follow_central_path(program, start, -problem.connectivity(start), accuracy)


def _prune_tiny_weights(problem: ConnectivityProblem, values: FloatArray, tolerance: float) -> tuple[FloatArray, float]:
    """Set tiny weights to 0 if the connectivity does not suffer. Return the weights and their connectivity."""
    mu2 = problem.connectivity(values)
    for threshold in (1e-5, 1e-7, 1e-9):  # thresholds, as fractions of the largest weight
        is_tiny = values < threshold * values.max()
        if not is_tiny.any():
            break
        pruned = problem.scale_to_tightest_limit(np.where(is_tiny, 0, values))
        pruned_mu2 = problem.connectivity(pruned)
        if pruned_mu2 >= mu2 * (1 - tolerance):
            return pruned, pruned_mu2
    return values, mu2


def fastest_mixing_process(
    graph: GraphLike,
    *,
    costs: Sequence[float] | FloatArray | None = None,
    budget: float = 1.0,
    groups: IntArray | None = None,
    tolerance: float = DEFAULT_DUALITY_GAP,
    time_limit: float | None = None,
) -> Connectivity:
    """Choose rates w_e of the edges that maximise mu_2 of their Laplacian subject to sum_e c_e w_e <= budget, w >= 0.

    A continuous-time Markov chain that moves along e at the rate w_e then mixes fastest: its distance to the uniform
    distribution shrinks as exp(-mu_2 t).

    Parameters
    ----------
    graph : networkx.Graph or sparse array, shape (n, n)
        Connected, undirected, nodes 0 to n - 1, without self-loops. For an adjacency matrix, only the sparsity pattern
        is used.
    costs : array of shape (m,), optional
        Positive cost of each edge (sorted, smaller node first), d_e^2 in the paper; 1 by default.
    budget : float, default 1.0
        Upper bound on the total cost. With unit costs and a budget equal to the number of edges, the result is the
        absolute algebraic connectivity.
    groups : ndarray of int64, shape (m,), optional
        Group index (0 to K - 1) of each edge. Edges in one group get the same rate. Default: one group per edge.
    tolerance : float, default 1e-8
        Relative duality gap at which to stop.
    time_limit : float, optional
        Seconds after which to stop with the best rates so far.

    Raises
    ------
    InputError
        If the budget or a cost is not positive, or there are fewer than 2 nodes or too many.
    GraphError
        If the graph is directed, not connected or not simple.

    References
    ----------
    .. [1] J. Sun, S. Boyd, L. Xiao, P. Diaconis, "The fastest mixing Markov process on a graph and a connection to a
       maximum variance unfolding problem", SIAM Review 48(4), 2006.

    Examples
    --------
    >>> import networkx as nx
    >>> best = fastest_mixing_process(nx.path_graph(4), budget=3)
    >>> best.weights.round(5).tolist(), round(best.mu2, 6)
    ([0.9, 1.2, 0.9], 0.6)
    """
    nodes, edges, edge_groups = _read_edges_and_groups(graph, groups)
    edge_costs = broadcast_checked_numbers(edges, 1.0 if costs is None else costs, "the cost", positive=True)
    if not 0 < budget < np.inf:
        raise InputError(f"the budget must be a positive number, got {budget!r}")
    limits = sparse.csr_array(np.bincount(edge_groups, weights=edge_costs)[np.newaxis])
    problem = ConnectivityProblem(nodes, edges, limits, np.array([float(budget)]), edge_groups)
    return maximal_connectivity(problem, tolerance=tolerance, time_limit=time_limit)


def optimal_rates(
    graph: GraphLike,
    *,
    limit: float | Any = 1.0,
    upper: float | Any | None = None,
    groups: IntArray | None = None,
    tolerance: float = DEFAULT_DUALITY_GAP,
    time_limit: float | None = None,
) -> Connectivity:
    """Choose edge rates that maximise mu_2 of their Laplacian, such that no node averages more often than `limit`.

    This minimises chi_1 = 1 / mu_2 of A²CiD², the time scale on which plain averaging reduces differences. Edges that
    do not help get a rate of nearly 0.

    Parameters
    ----------
    limit : float or array of shape (n,), default 1.0
        Maximum number of averaging events of a node per unit of time (one gradient step), that is, the maximum sum of
        the rates of its edges.
    upper : float or array of shape (m,), optional
        Largest rate of an edge (sorted, smaller node first).
    graph, groups, tolerance, time_limit
        As in `fastest_mixing_process`.

    Raises
    ------
    InputError
        If a limit is not positive, an upper bound is negative, or there are fewer than 2 nodes or too many.
    GraphError
        If the graph is directed, not connected or not simple, or if removing the edges with upper bound 0 disconnects
        it.

    References
    ----------
    .. [1] S. Boyd, A. Ghosh, B. Prabhakar, D. Shah, "Randomized gossip algorithms", IEEE Transactions on Information
       Theory 52(6), 2006.
    .. [2] A. Nabli, E. Belilovsky, E. Oyallon, "A²CiD²: Accelerating Asynchronous Communication in Decentralized Deep
       Learning", NeurIPS 2023 (arXiv 2306.08289).

    Examples
    --------
    Two triangles that share an edge, with a fifth node attached to node 3:

    >>> import networkx as nx
    >>> graph = nx.Graph([(0, 1), (0, 2), (1, 2), (1, 3), (2, 3), (3, 4)])
    >>> best = optimal_rates(graph)
    >>> best.edges.tolist()[-1], round(best.mu2, 5), best.width < 1e-8
    ([3, 4], 0.29925, True)
    """
    nodes, edges, edge_groups = _read_edges_and_groups(graph, groups)
    limits = broadcast_checked_numbers(np.arange(nodes), limit, "the limit", positive=True)
    max_rates = np.full(int(edge_groups.max()) + 1, np.inf)
    edge_bounds = broadcast_checked_numbers(edges, np.inf if upper is None else upper, "the largest rate")
    np.minimum.at(max_rates, edge_groups, edge_bounds)
    usable_groups = max_rates > 0
    usable_edges = usable_groups[edge_groups]
    _, renumbered_groups = np.unique(edge_groups[usable_edges], return_inverse=True)  # renumber the remaining groups
    bounded = np.isfinite(max_rates[usable_groups])
    at_nodes = WeightProblem(nodes, edges[usable_edges]).sums @ group_sum_matrix(renumbered_groups).T
    rows = sparse.csr_array(sparse.vstack((at_nodes, sparse.eye_array(bounded.size, format="csr")[bounded])))
    bounds = np.append(limits, max_rates[usable_groups][bounded])
    try:
        problem = ConnectivityProblem(nodes, edges[usable_edges], rows, bounds, renumbered_groups)
    except GraphError as error:
        raise GraphError(f"without the edges whose rate is bounded by 0, {error}") from None
    solution = maximal_connectivity(problem, tolerance=tolerance, time_limit=time_limit)
    values = np.zeros(max_rates.size)
    values[usable_groups] = solution.values
    return replace(solution, edges=edges, groups=edge_groups, values=values)


def connectivity_provenance(mu2: float, bound: float) -> dict[str, Any]:
    """Return the provenance entry for a schedule's connectivity, rounded so that it is the same on all machines."""
    return {"connectivity": {"mu2": float(f"{mu2:.6g}"), "bound": float(f"{bound:.6g}")}}


def _read_edges_and_groups(graph: GraphLike, groups: Any) -> tuple[int, IntArray, IntArray]:
    """Return the number of nodes, the sorted edges (smaller node first), and the group of each edge."""
    messages = messages_of(graph, "optimal")
    if messages.nodes < 2:
        raise InputError(f"rates of edges need at least 2 nodes, got {messages.nodes}")
    edges = messages.edges
    edge_groups = np.arange(len(edges)) if groups is None else np.asarray(groups)
    if edge_groups.shape != (len(edges),) or not np.issubdtype(edge_groups.dtype, np.integer):
        raise InputError(f"groups must contain one integer for each of the {len(edges)} edges")
    if not np.array_equal(np.unique(edge_groups), np.arange(edge_groups.max(initial=-1) + 1)):
        raise InputError("groups must be numbered 0 to K - 1, and each group must contain an edge")
    return messages.nodes, edges, edge_groups.astype(np.int64)
