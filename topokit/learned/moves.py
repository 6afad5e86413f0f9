"""The graphs of a local search, and their moves: swaps, exchanges, additions and deletions of edges.

On small graphs, a call of NumPy costs more than its arithmetic. The moves of several graphs are therefore listed
together. Each graph has its own random generator, so that its moves do not depend on the other graphs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from topokit.learned.limits import Limits
from topokit.matrix import BoolArray, FloatArray, IntArray

# The two edges that a move removes and the two that it adds, as positions in its nodes (a, b, x, y). An exchange has
# no second edges, so it lists a loop in their place.
SWAP_EDGE_POSITIONS = np.array([[0, 2], [3, 1], [0, 3], [2, 1]])
EXCHANGE_EDGE_POSITIONS = np.array([[0, 1], [0, 0], [2, 3], [0, 0]])


@dataclass(frozen=True)
class EdgeListGraph:
    """A simple undirected graph, given by its edges."""

    nodes: int
    edges: IntArray  # shape (m, 2), the smaller node first, in ascending order

    @cached_property
    def adjacency(self) -> BoolArray:
        """The boolean adjacency matrix, shape (n, n)."""
        matrix = np.zeros((self.nodes, self.nodes), dtype=np.bool_)
        u, v = self.edges.T
        matrix[u, v] = matrix[v, u] = True
        return matrix


@dataclass(frozen=True)
class EdgeMoves:
    """Moves of a batch of graphs: first the swaps, and then the exchanges.

    A move has four nodes a, b, x and y. A swap replaces the edges a-x and b-y by a-y and b-x. An exchange replaces a-b
    by x-y. Additions are exchanges with a = b = 0, and deletions are exchanges with x = y = 0.
    """

    graph: IntArray  # shape (moves,): the index of each move's graph in the batch
    nodes: IntArray  # shape (4, moves)
    swaps: int  # the number of swaps

    def __len__(self) -> int:
        return len(self.graph)

    def select(self, indices: IntArray) -> EdgeMoves:
        """Return the moves at the given indices, which must be in ascending order."""
        swaps = int(indices.searchsorted(self.swaps))
        return EdgeMoves(self.graph.take(indices), self.nodes.take(indices, axis=1), swaps)

    def edges(self) -> IntArray:
        """Return two edges to remove and two to add for each move, shape (moves, 4, 2). An unused edge is (-1, -1)."""
        swaps = self.nodes.T[: self.swaps].take(SWAP_EDGE_POSITIONS, axis=1)
        exchanges = self.nodes.T[self.swaps :].take(EXCHANGE_EDGE_POSITIONS, axis=1)
        edges = np.concatenate((swaps, exchanges))
        edges[edges[:, :, 0] == edges[:, :, 1]] = -1
        return edges


@dataclass(frozen=True)
class GraphBatch:
    """Simple undirected graphs with the same number of nodes."""

    adjacency: BoolArray  # shape (graphs, n, n)

    @classmethod
    def of(cls, *states: EdgeListGraph) -> GraphBatch:
        """Return the batch of the given graphs."""
        return cls(np.array([state.adjacency for state in states]))

    def __len__(self) -> int:
        return len(self.adjacency)

    def __getitem__(self, graph: int) -> EdgeListGraph:
        return EdgeListGraph(self.nodes, np.argwhere(self.adjacency[graph] & _upper_triangle(self.nodes)))

    @property
    def nodes(self) -> int:
        """The number of nodes of each graph."""
        return int(self.adjacency.shape[1])

    @cached_property
    def degree(self) -> IntArray:
        """Number of neighbours of each node, shape (graphs, n)."""
        return np.asarray(self.adjacency.sum(axis=2))

    @cached_property
    def laplacians(self) -> FloatArray:
        """The Laplacians with unit weights, shape (graphs, n, n)."""
        matrices = np.subtract(0, self.adjacency, dtype=np.float64)
        diagonals_of(matrices)[:] = self.degree
        return matrices

    @cached_property
    def extreme_eigenvalues(self) -> list[tuple[float, float]]:
        """The second smallest and the largest eigenvalue, mu_2 and mu_n, of each Laplacian with unit weights."""
        return _extreme_eigenvalues(self.laplacians)

    def metropolis_extreme_eigenvalues(self) -> list[tuple[float, float]]:
        """Return mu_2 and mu_n of each Laplacian with Metropolis-Hastings weights."""
        larger_degree = np.maximum(self.degree[:, :, None], self.degree[:, None])
        matrices = 0.0 - self.adjacency / (1 + larger_degree)
        diagonals_of(matrices)[:] = -matrices.sum(axis=2)
        return _extreme_eigenvalues(matrices)

    def after_moves(self, moves: EdgeMoves) -> GraphBatch:
        """Return the graphs that result from at most one move each."""
        adjacency = self.adjacency.copy()
        edges = moves.edges()
        move, position = (edges[:, :, 0] >= 0).nonzero()
        graph = moves.graph[move]
        u, v = edges[move, position].T
        is_added = position >= 2
        adjacency[graph, u, v] = adjacency[graph, v, u] = is_added
        return GraphBatch(adjacency)


def diagonals_of(matrices: FloatArray) -> FloatArray:
    """Return a writable view of the diagonals of matrices, shape (..., n)."""
    return np.asarray(np.einsum("...ii->...i", matrices))


def take_unchecked(array: NDArray[Any], indices: IntArray) -> NDArray[Any]:
    """Return array[..., indices] for valid indices, in half the time that NumPy needs if it may have to raise."""
    return array.take(indices, axis=-1, mode="clip")


def candidate_moves(
    batch: GraphBatch, limits: Sequence[Limits], rngs: Sequence[np.random.Generator], max_moves: int
) -> EdgeMoves:
    """Return moves within each graph's limits, which may disconnect it. Large sets of moves are sampled at random.

    The limits of the graphs may differ only in their numbers of edges.
    """
    lister = _MoveLister(batch, limits, rngs)
    swaps = lister.swaps(max_moves)
    exchanges = lister.list_deletions() + lister.list_exchanges(max_moves)
    table = np.concatenate(swaps + exchanges, axis=1)
    moves = EdgeMoves(table[0], table[1:], swaps=sum(part.shape[1] for part in swaps))
    if limits[0].host_edges is None:
        return moves
    return moves.select(np.flatnonzero(lister.keeps_host_limits(moves)))


class _MoveLister:
    """Lists the moves of a batch by kind, in arrays with the five rows graph, a, b, x and y."""

    def __init__(self, batch: GraphBatch, limits: Sequence[Limits], rngs: Sequence[np.random.Generator]) -> None:
        self.batch = batch
        self.limits = limits
        self.rngs = rngs
        self.is_addable = limits[0].pairs & ~batch.adjacency  # the pairs that are allowed and not yet joined
        self.edges = _pairs_in_masks(batch.adjacency)  # those that a move may remove
        self.total_edges = self._count_per_graph(self.edges)
        self.edge_counts = self.total_edges
        fixed_pairs = limits[0].fixed_pairs
        if fixed_pairs is not None:
            self.edges = _columns_where(~fixed_pairs[self.edges[1], self.edges[2]], self.edges)
            self.edge_counts = self._count_per_graph(self.edges)

    def swaps(self, max_moves: int) -> list[IntArray]:
        """List the swaps. Two edges can be swapped in two ways."""
        pairs = self._sample_index_pairs(self.edge_counts, self.edge_counts, max_moves)
        pairs = _columns_where(pairs[0] < pairs[1], pairs)
        graph, a, x = take_unchecked(self.edges, pairs[0])
        u, v = take_unchecked(self.edges[1:], pairs[1])
        parts = []
        for b, y in ((v, u), (u, v)):
            fits = self._can_add_edge(graph, a, y) & self._can_add_edge(graph, b, x)
            parts.append(_columns_where(fits, np.array((graph, a, b, x, y))))
        return parts

    def list_deletions(self) -> list[IntArray]:
        """List the deletions."""
        may_delete = self.total_edges > [limits.fewest_edges for limits in self.limits]
        removed = _columns_where(may_delete.repeat(self.edge_counts), self.edges)
        return [np.concatenate((removed, np.zeros((2, removed.shape[1]), dtype=np.int64)))]

    def list_exchanges(self, max_moves: int) -> list[IntArray]:
        """List the additions and the exchanges. A node that gains an edge must be below its degree limit."""
        has_room = self.batch.degree < self.limits[0].degrees
        open_nodes = np.array(has_room.nonzero())
        if not open_nodes.size:
            return []
        node_counts = self._count_per_graph(open_nodes)
        open_pairs = _pairs_in_masks(self.is_addable & has_room[:, :, None] & has_room[:, None])
        pair_counts = self._count_per_graph(open_pairs)
        parts = self._list_additions(open_pairs, pair_counts, max_moves)
        for kept_end in (0, 1):  # the new edge keeps one end of the old one
            edge, node = self._sample_index_pairs(self.edge_counts, node_counts, max_moves // 4)
            graph, a, b = take_unchecked(self.edges, edge)
            x = (a, b)[kept_end]
            y = take_unchecked(open_nodes[1], node)
            parts.append(_columns_where(self._can_add_edge(graph, x, y), np.array((graph, a, b, x, y))))
        edge, pair = self._sample_index_pairs(self.edge_counts, pair_counts, max_moves // 2)
        parts.append(np.concatenate((take_unchecked(self.edges, edge), take_unchecked(open_pairs[1:], pair))))
        return parts

    def _list_additions(self, open_pairs: IntArray, pair_counts: IntArray, max_moves: int) -> list[IntArray]:
        may_add = self.total_edges < [limits.most_edges for limits in self.limits]
        chosen = []
        start = 0
        for rng, count, is_allowed in zip(self.rngs, pair_counts.tolist(), may_add.tolist(), strict=True):
            if is_allowed and count <= max_moves:
                chosen.append(np.arange(start, start + count))
            elif is_allowed:
                chosen.append(start + rng.choice(count, max_moves, replace=False))
            start += count
        if not chosen:
            return []
        graph, x, y = take_unchecked(open_pairs, np.concatenate(chosen))
        zeros = np.zeros(len(graph), dtype=np.int64)
        return [np.array((graph, zeros, zeros, x, y))]

    def keeps_host_limits(self, moves: EdgeMoves) -> BoolArray:
        """Return a mask of the moves that respect every host's limit on edges to other hosts."""
        host_of = self.limits[0].host_of
        leaving = self.limits[0].leaving
        assert host_of is not None
        edge_hosts = host_of.take(self.edges[1:])
        crosses = edge_hosts[0] != edge_hosts[1]
        crossing_ends = _columns_where(crosses, self.edges[0] * leaving.size + edge_hosts)
        used = np.bincount(crossing_ends.ravel(), minlength=len(self.batch) * leaving.size)
        room = leaving - used.reshape(len(self.batch), -1)
        # For each of a move's four nodes, count how many more of its edges leave its host.
        hosts = take_unchecked(host_of, moves.nodes)
        gained = np.zeros(hosts.shape, dtype=np.int8)
        lost = np.zeros(hosts.shape, dtype=np.int8)
        a, b, x, y = hosts[:, : moves.swaps]
        gained[:, : moves.swaps] = (a != y, b != x, x != b, y != a)
        lost[:, : moves.swaps] = (a != x, b != y, x != a, y != b)
        a, b, x, y = hosts[:, moves.swaps :]
        gained[2:, moves.swaps :] = x != y
        lost[:2, moves.swaps :] = a != b
        same_host = hosts == hosts[:, None]
        change_of_host = ((gained - lost) * same_host).sum(axis=1, dtype=np.int8)
        return np.asarray((change_of_host <= room.take(moves.graph * leaving.size + hosts)).all(axis=0))

    def _can_add_edge(self, graph: IntArray, u: IntArray, v: IntArray) -> BoolArray:
        n = self.batch.nodes
        return take_unchecked(self.is_addable.ravel(), (graph * n + u) * n + v)  # faster than three indices

    def _count_per_graph(self, table: IntArray) -> IntArray:
        return np.bincount(table[0], minlength=len(self.batch))

    def _sample_index_pairs(self, first_counts: IntArray, second_counts: IntArray, max_pairs: int) -> IntArray:
        """Pair the items of two tables within each graph, and return their indices, shape (2, pairs).

        The tables are sorted by graph, and the counts say how many items each graph has. A graph with more than
        `max_pairs` pairs gets a random sample.
        """
        parts = []
        for rng, first, second in zip(self.rngs, first_counts.tolist(), second_counts.tolist(), strict=True):
            if first * second <= max_pairs:
                parts.append(_all_index_pairs(first, second))
            else:
                parts.append(np.array((rng.integers(first, size=max_pairs), rng.integers(second, size=max_pairs))))
        counts = np.array((first_counts, second_counts))
        starts = counts.cumsum(axis=1) - counts
        pairs = np.concatenate(parts, axis=1)
        pairs += starts.repeat([part.shape[1] for part in parts], axis=1)
        return pairs


def _columns_where(mask: BoolArray, table: IntArray) -> IntArray:
    return take_unchecked(table, mask.nonzero()[0])


def _extreme_eigenvalues(laplacians: FloatArray) -> list[tuple[float, float]]:
    values = np.linalg.eigvalsh(laplacians)
    return list(zip(values[:, 1].tolist(), values[:, -1].tolist(), strict=True))


def _pairs_in_masks(masks: BoolArray) -> IntArray:
    """Return the graph and the nodes u < v of each pair in symmetric masks, in ascending order, shape (3, pairs)."""
    (positions,) = (masks & _upper_triangle(masks.shape[1])).ravel().nonzero()
    return np.array(np.unravel_index(positions, masks.shape))


@lru_cache(maxsize=1)
def _upper_triangle(nodes: int) -> BoolArray:
    return ~np.tri(nodes, dtype=np.bool_)


@lru_cache(maxsize=256)  # a search needs the same few sizes in each of its steps
def _all_index_pairs(first: int, second: int) -> IntArray:
    return np.indices((first, second)).reshape(2, -1)
