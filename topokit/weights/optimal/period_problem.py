"""The product of a period as a function of one vector, which holds the weights of all rounds.

Round t is W_t = I + sum_e w_e a_e b_e^T. An exchange of u and v has a_e = e_v - e_u, and a message from u to v has
a_e = e_v. Both have b_e = e_u - e_v. The derivative of the product by w_e is l_e r_e^T, where l_e is a_e multiplied by
the later rounds, and r_e is b_e multiplied by the earlier rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np
from scipy import sparse
from scipy.sparse.csgraph import connected_components

from topokit.convergence.proofs.numerical import EXACT_AVERAGING_TOLERANCE
from topokit.errors import GraphError, InputError
from topokit.graphs.adjacency import adjacency_of_edges
from topokit.graphs.message_lists import messages_of, require_connected
from topokit.matrix import EPS, BoolArray, FloatArray, IntArray, MixingMatrix
from topokit.weights.optimal.affine import group_sum_matrix
from topokit.weights.optimal.central_path import LinearConstraints
from topokit.weights.optimal.problem import WeightProblem, describe_weights

MAX_ABS_WEIGHT = 100.0  # maximum absolute weight, if negative weights are allowed
MAX_DENSE_NODES = 64  # up to this many nodes, a dense product takes less time than the call of a sparse one


class PeriodProblem:
    """The rounds of a period, and the limits on their weights.

    The edges of all rounds are numbered together, and so are their nodes: node i of round t has the number t n + i.

    Attributes
    ----------
    graphs : tuple of WeightProblem
        The edges of each round.
    group : ndarray of int64, shape (edges,)
        The index of each edge's weight in the vector. The messages along a cycle of a permutation share one weight.
    round_of_edge, round_of_weight : ndarray of int64
    exact_norm : float
        The largest norm that counts as exact averaging.
    low, high : float
        The range of every weight.
    sums : sparse array, shape (limits, weights)
        The sums of weights that must be at most 1, so that no self weight is negative. `high` implies all others.
    """

    def __init__(self, matrices: Sequence[MixingMatrix], nonnegative: bool) -> None:
        self.nodes = matrices[0].nodes
        self.period = len(matrices)
        self.nonnegative = nonnegative
        self.exact_norm = EXACT_AVERAGING_TOLERANCE / self.nodes
        self.graphs, groups, weights = zip(
            *(_extract_round_weights(W, t, nonnegative) for t, W in enumerate(matrices)), strict=True
        )
        edges = np.concatenate([graph.edges for graph in self.graphs])
        try:
            require_connected(adjacency_of_edges(self.nodes, edges))
        except GraphError as error:
            raise GraphError(f"no weights can make these rounds converge: over all rounds, {error}") from None
        self.initial_weights: FloatArray = np.concatenate(weights)
        weight_counts = np.array([of_round.size for of_round in weights])
        self.round_of_weight = np.arange(self.period).repeat(weight_counts)
        self.round_of_edge = np.arange(self.period).repeat([group.size for group in groups])
        first_weights = weight_counts.cumsum() - weight_counts
        self.group = np.concatenate(groups) + first_weights[self.round_of_edge]
        self.low, self.high = (0.0, 1.0) if nonnegative else (-MAX_ABS_WEIGHT, MAX_ABS_WEIGHT)

        u, v = edges.T + self.nodes * self.round_of_edge
        is_exchange = np.array([not graph.directed for graph in self.graphs])[self.round_of_edge]
        unit_rows = sparse.eye_array(self.period * self.nodes, format="csr")
        at_sender = unit_rows[u]
        at_receiver = unit_rows[v]
        at_exchanging_sender = sparse.diags_array(is_exchange.astype(np.float64)) @ at_sender
        self._a = sparse.csr_array(at_receiver - at_exchanging_sender)
        self._b = sparse.csr_array(at_sender - at_receiver)
        sums = sparse.csr_array((at_receiver + at_exchanging_sender).T @ group_sum_matrix(self.group).T)
        self.sums = sums[(sums.sum(axis=1) > 1) & nonnegative]
        self._index_entries(u, v, is_exchange)

        self._centring: FloatArray = np.eye(self.nodes) - 1 / self.nodes
        # For each round, the product of the earlier rounds, and the transposed product of the later ones.
        self._before = np.empty((self.period, self.nodes, self.nodes))
        self._after = np.empty_like(self._before)

    def _index_entries(self, u: IntArray, v: IntArray, is_exchange: BoolArray) -> None:
        """List the entries of all rounds as a linear function of the weights, so that new weights are quick to set."""
        n = self.nodes
        all_nodes = np.arange(self.period * n)
        receivers = np.concatenate((v, u[is_exchange]))
        senders = np.concatenate((u, v[is_exchange]))
        groups = np.concatenate((self.group, self.group[is_exchange]))
        rows = np.concatenate((receivers, receivers, all_nodes))
        columns = np.concatenate((senders, receivers, all_nodes)) % n
        self._places, entry = np.unique(rows * n + columns, return_inverse=True)
        signs = np.repeat([1.0, -1.0], groups.size)
        shape = (self._places.size, self.initial_weights.size)
        self._entries_by_weight = sparse.csr_array((signs, (entry[: signs.size], np.tile(groups, 2))), shape=shape)
        self._identity_entries = np.bincount(entry[signs.size :], minlength=self._places.size)
        self._first_entries = self._places.searchsorted(np.arange(self.period + 1) * n * n)
        self._rounds: list[tuple[Any, Any]]  # each with its transpose
        if n <= MAX_DENSE_NODES:
            self._dense_rounds = np.zeros((self.period, n, n))
            self._rounds = [(W, W.T) for W in self._dense_rounds]
        else:
            stacked = sparse.csr_array((np.ones(self._places.size), np.divmod(self._places, n)))
            patterns = [stacked[t * n : (t + 1) * n] for t in range(self.period)]
            self._rounds = [(W, W.T) for W in patterns]

    def _set_weights(self, weights: FloatArray) -> None:
        entries = self._identity_entries + self._entries_by_weight @ weights
        if self.nodes <= MAX_DENSE_NODES:
            self._dense_rounds.put(self._places, entries)
            return
        for t, (W, transpose) in enumerate(self._rounds):
            W.data = transpose.data = entries[self._first_entries[t] : self._first_entries[t + 1]]

    def error(self, weights: FloatArray) -> FloatArray:
        """Compute W_(p-1) ... W_0 - J. `gradient` and `factors` then refer to these weights."""
        self._set_weights(weights)
        product = self._centring
        for t, (W, _) in enumerate(self._rounds):
            self._before[t] = product
            product = W @ product
        return product

    def norm(self, weights: FloatArray) -> float:
        """Compute the spectral norm of the `error`."""
        error = self.error(weights)
        return float(np.sqrt(np.linalg.eigvalsh(error.T @ error)[-1]))

    def gradient(self, by_error: FloatArray) -> FloatArray:
        """Return the gradient of a function by the weights, given its gradient by the last `error`."""
        left, right = self.factors(by_error)
        return np.asarray(np.bincount(self.group, np.vecdot(left, right)), dtype=np.float64)

    def factors(self, last: FloatArray | None = None) -> tuple[FloatArray, FloatArray]:
        """Return the rows l_e^T and r_e^T of all edges at the last `error`. The former are multiplied by `last`."""
        self._after[-1] = self._centring if last is None else last
        for t in range(self.period - 1, 0, -1):
            _, transpose = self._rounds[t]
            self._after[t - 1] = transpose @ self._after[t]
        left = self._a @ self._after.reshape(-1, self.nodes)
        right = self._b @ self._before.reshape(-1, self.nodes)
        return left, right

    def limits(self, only_round: int | None = None) -> LinearConstraints:
        """Return the limits on all weights, or on those of one round."""
        sums = self.sums
        if only_round is not None:
            sums = sums[:, self.round_of_weight == only_round]
            sums = sums[sums.sum(axis=1) > 0]
        ones = np.ones(sums.shape[1])
        return LinearConstraints(self.low * ones, self.high * ones, sums, np.ones(sums.shape[0]))

    def random_weights(self, rng: np.random.Generator) -> FloatArray:
        """Draw weights within the limits."""
        weights = rng.uniform(0.1, 0.9, self.initial_weights.size)
        if self.nonnegative:
            weights /= self.max_degrees  # keeps the self weights positive
        return weights

    @cached_property
    def max_degrees(self) -> IntArray:
        """For each weight, the largest degree in its round."""
        return np.asarray(np.array([graph.degrees().max() for graph in self.graphs])[self.round_of_weight])

    def feasible(self, weights: FloatArray) -> FloatArray:
        """Clip the weights to their range, and divide each by the largest sum above 1 that it is a part of."""
        clipped = weights.clip(self.low, self.high)
        divisors = np.ones(weights.size)
        np.maximum.at(divisors, self.sums.indices, (self.sums @ clipped).repeat(np.diff(self.sums.indptr)))
        return np.asarray(clipped / divisors)

    def matrices(self, weights: FloatArray) -> tuple[MixingMatrix, ...]:
        """Return the rounds, without the edges of weight 0."""
        ends = np.cumsum([len(graph.edges) for graph in self.graphs])
        of_rounds = np.split(weights[self.group], ends[:-1])
        return tuple(graph.matrix(of_edges) for graph, of_edges in zip(self.graphs, of_rounds, strict=True))

    def describe_weights(self) -> str:
        """Name the weights that a round may have."""
        is_directed = [graph.directed for graph in self.graphs]
        limits = ""
        if any(is_directed) and not all(is_directed):
            limits = "symmetric in undirected rounds"
        return describe_weights(directed=any(is_directed), nonnegative=self.nonnegative, limits=limits)

    @cached_property
    def reachability_bound(self) -> float:
        """A lower bound on the norm for any weights, from the number of nodes that a value reaches in a period.

        A row or column that sums to 1 and has only k nonzero entries is at least sqrt(1/k - 1/n) away from the uniform
        vector.
        """
        n = self.nodes
        self._set_weights(np.full(self.initial_weights.size, 0.1 / n))
        reached = np.eye(n, dtype=np.bool_)
        for W, _ in self._rounds:
            reached = W @ reached > 0
        nonzeros = np.array([reached.sum(axis=0), reached.sum(axis=1)])
        squared_distances = np.maximum(0.0, 1 / nonzeros - 1 / n)
        # The squared norm is at least that of any row or column, and the squared Frobenius norm over the rank.
        frobenius_bound = squared_distances.sum(axis=1).max() / max(1, n - 1)
        return float(np.sqrt(max(squared_distances.max(), frobenius_bound)) * (1 - 8 * EPS))


def _extract_round_weights(W: MixingMatrix, t: int, nonnegative: bool) -> tuple[WeightProblem, IntArray, FloatArray]:
    """Return the graph of round t, the group of each edge, and the weight of each group."""
    given = W.to_csr()
    messages = messages_of(given.T, "period", directed=True, loops=True, disconnected=True)
    graph = WeightProblem(W.nodes, messages.edges, directed=messages.directed)
    u, v = graph.edges.T
    group = np.arange(len(graph.edges))
    if graph.directed:
        in_degree, out_degree = W.in_degree, W.out_degree
        invalid_nodes = np.flatnonzero((in_degree > 1) | (in_degree != out_degree))
        if invalid_nodes.size:
            i = invalid_nodes[0]
            raise GraphError(
                f"round {t} is directed, and node {i} has in-degree {in_degree[i]}, out-degree {out_degree[i]}; a "
                "directed round must be a permutation, as in the one-peer exponential graph"
            )
        _, cycle = connected_components(messages.adjacency())
        _, group = np.unique(cycle[v], return_inverse=True)
    _, first_edges = np.unique(group, return_index=True)
    weights = given.toarray()[v, u][first_edges]
    if abs(graph.sparse_matrix(weights[group]) - given).max() > 1e-9:
        raise InputError(
            f"the weights of round {t} cannot be used as initial weights: expected a symmetric matrix, or one "
            "weight along each cycle of messages, and rows that sum to 1"
        )
    if nonnegative and W.weight.min() < 0:
        raise InputError(f"round {t} has a weight of {W.weight.min():g}; nonnegative=False allows negative weights")
    return graph, group, weights
