"""The state of a graph search, and its moves: swaps, exchanges, additions and deletions of edges."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TypeAlias

import numpy as np

from topokit.graphs.adjacency import sorted_edges
from topokit.learned.limits import Limits
from topokit.matrix import BoolArray, FloatArray, IntArray

# Shape (moves, 4, 2): each move lists two edges to remove, then two edges to add. An unused edge is (-1, -1).
Moves: TypeAlias = IntArray


@dataclass(frozen=True)
class State:
    """The current graph of a local search: a simple undirected graph, given by its edges."""

    nodes: int
    edges: IntArray  # shape (m, 2), the smaller node first, in ascending order

    @cached_property
    def adjacency(self) -> BoolArray:
        """The boolean adjacency matrix, shape (n, n)."""
        matrix = np.zeros((self.nodes, self.nodes), dtype=np.bool_)
        u, v = self.edges.T
        matrix[u, v] = matrix[v, u] = True
        return matrix

    @cached_property
    def degree(self) -> IntArray:
        """Number of neighbours of each node, shape (n,)."""
        return np.bincount(self.edges.ravel(), minlength=self.nodes)

    def laplacian(self, weights: FloatArray | float = 1.0) -> FloatArray:
        """Return the weighted Laplacian, shape (n, n)."""
        matrix = np.zeros((self.nodes, self.nodes))
        u, v = self.edges.T
        matrix[u, v] = matrix[v, u] = -weights
        matrix[np.diag_indices(self.nodes)] = -matrix.sum(axis=1)
        return matrix

    def ends(self, weights: FloatArray | float = 1.0) -> tuple[float, float]:
        """Return the second smallest and the largest eigenvalue, mu_2 and mu_n, of the weighted Laplacian."""
        values = np.linalg.eigvalsh(self.laplacian(weights))
        return float(values[1]), float(values[-1])

    def after(self, move: IntArray) -> State:
        """Return the graph that results from a move, which lists up to two edges to remove and up to two to add."""
        gone, new = (np.sort(edges[edges[:, 0] >= 0], axis=1) for edges in (move[:2], move[2:]))
        kept = ~np.isin(self.edges @ (self.nodes, 1), gone @ (self.nodes, 1))
        return State(self.nodes, sorted_edges(self.nodes, *np.concatenate((self.edges[kept], new)).T))


def candidate_moves(state: State, limits: Limits, rng: np.random.Generator, most: int) -> Moves:
    """Return moves within the limits, which may disconnect the graph. Large sets of moves are sampled at random."""
    parts = [_swaps(state, limits, rng, most)]
    if len(state.edges) > limits.fewest_edges:
        parts.append(_single(state.edges, -1))
    free, slack = limits.pairs & ~state.adjacency, state.degree < limits.degrees
    if slack.any():
        pairs = np.argwhere(np.triu(free & slack & slack[:, None], 1))
        if len(state.edges) < limits.most_edges:
            parts.append(_single(-1, pairs if len(pairs) <= most else rng.choice(pairs, most, replace=False)))
        removed, added = _exchanges(state.edges, np.flatnonzero(slack), pairs, rng, most)
        parts.append(_single(removed, added)[free[*added.T]])
    moves = np.concatenate(parts)
    return moves if limits.host_of is None else moves[_keeps_hosts(state, limits, moves)]


def _single(removed: IntArray | int, added: IntArray | int) -> Moves:
    """Return moves that remove one edge and add one edge. Pass -1 to remove nothing or to add nothing."""
    return np.stack(np.broadcast_arrays(removed, -1, added, -1), axis=1)


def _swaps(state: State, limits: Limits, rng: np.random.Generator, most: int) -> Moves:
    """Return the valid moves that replace two edges a-b and x-y by a-x and b-y."""
    i, j = _some(rng, len(state.edges), len(state.edges), most)
    i, j = i[i < j], j[i < j]
    a, b = np.tile(state.edges[i], (2, 1)).T
    x, y = np.concatenate((state.edges[j], state.edges[j, ::-1])).T
    taken = state.adjacency | ~limits.pairs  # also excludes self-loops
    fits = ~(taken[a, x] | taken[b, y]) & (a != y) & (b != x)
    return np.stack((a, b, x, y, a, x, b, y), axis=1).compress(fits, axis=0).reshape(-1, 4, 2)


def _exchanges(
    edges: IntArray, loose: IntArray, pairs: IntArray, rng: np.random.Generator, most: int
) -> tuple[IntArray, IntArray]:
    """Return edges to remove and their replacements. Each new end of a replacement is a node below its degree limit."""
    gone, new = [], []
    for end in (0, 1):
        edge, other = _some(rng, len(edges), loose.size, most // 4)
        gone.append(edges[edge])
        new.append(np.stack((edges[edge, end], loose[other]), axis=1))
    edge, pair = _some(rng, len(edges), len(pairs), most // 2)
    return np.concatenate((*gone, edges[edge])), np.concatenate((*new, pairs[pair]))


def _some(rng: np.random.Generator, first: int, second: int, most: int) -> tuple[IntArray, IntArray]:
    """Return all index pairs (i < first, j < second), or a random sample of `most` pairs if there are more."""
    if first * second <= most:
        one, other = np.divmod(np.arange(first * second), second)
        return one, other
    return rng.integers(first, size=most), rng.integers(second, size=most)


def _keeps_hosts(state: State, limits: Limits, moves: Moves) -> BoolArray:
    """Return a mask of the moves that respect every host's limit on edges to other hosts."""
    assert limits.host_of is not None
    busy = limits.crossing(state.edges)
    ends = limits.host_of[moves]
    sign = np.where(ends[:, :, 0] != ends[:, :, 1], [-1, -1, 1, 1], 0)
    more = np.zeros((len(moves), busy.size), dtype=np.int64)
    np.add.at(more, (np.arange(len(moves))[:, None, None], ends), sign[:, :, None])
    return np.asarray((busy + more <= limits.leaving).all(axis=1))
