"""The sparsest cut of a graph: the split of its nodes with the fewest links per pair of nodes on different sides.

Links may have weights, which then replace their number.

Finding it is NP-hard, so only small graphs get all their cuts compared. In others, the nodes are sorted by a slow
eigenvector of the Laplacian, and each prefix of that order is a candidate (a sweep). Moves of nodes improve the best.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.spectral.laplacians import rough_fiedler_vector

MAX_EXHAUSTIVE_NODES = 14
MAX_DENSE_NODES = 200
# The sweeps of a dense solver, as combinations of the three slowest eigenvectors. These are often almost equally slow.
COMBINATIONS = np.array(
    [[1, 0, 0], [0, 1, 0], [0, 0, 1], [1, 1, 0], [1, -1, 0], [1, 0, 1], [1, 0, -1], [2, 1, 0], [2, -1, 0]]
)
MAX_IMPROVEMENTS = 10


class Cut(NamedTuple):
    """A mask of the nodes on the smaller side, and whether it is proved that no cut is sparser."""

    side: BoolArray
    proved: bool


def sparsest_cut(nodes: int, edges: IntArray, weights: FloatArray | None = None) -> Cut | None:
    """Return the sparsest cut found in a connected graph, or None if its slowest eigenvector is not affordable.

    The `edges`, shape (m, 2), list each link once. Their `weights` are at least 0, and by default 1.

    Examples
    --------
    >>> sparsest_cut(5, np.array([[0, 1], [1, 2], [2, 3], [3, 4], [2, 4]]))
    Cut(side=array([ True,  True, False, False, False]), proved=True)
    """
    if weights is None:
        weights = np.ones(len(edges))
    proved = nodes <= MAX_EXHAUSTIVE_NODES
    if proved:
        side = _best_of_all_cuts(nodes, edges, weights)
    else:
        vectors = _slow_vectors(nodes, edges, weights)
        if vectors is None:
            return None
        side = _improve_by_moving_nodes(_best_sweep_cut(vectors, edges, weights), edges, weights)
    if 2 * side.sum() > nodes:
        side = ~side
    return Cut(side, proved)


def _density(links: Any, size: Any, nodes: int) -> Any:
    return links / (size * (nodes - size))


def _best_of_all_cuts(nodes: int, edges: IntArray, weights: FloatArray) -> BoolArray:
    """Compare all sets of nodes without the last one. Bit k of a set's number says whether it has node k."""
    matrix = np.zeros((nodes, nodes))
    matrix[*edges.T] = weights
    matrix += matrix.T
    sides = (np.arange(1, 1 << (nodes - 1))[:, None] >> np.arange(nodes) & 1).astype(np.float64)
    links = (sides @ matrix * (1 - sides)).sum(axis=1)
    best = _density(links, sides.sum(axis=1), nodes).argmin()
    return np.asarray(sides[best], dtype=np.bool_)


def _slow_vectors(nodes: int, edges: IntArray, weights: FloatArray) -> FloatArray | None:
    """Return vectors that change little along the edges, shape (k, n)."""
    u, v = edges.T
    degree = _degrees(nodes, edges, weights)
    if nodes <= MAX_DENSE_NODES:
        dense = np.diag(degree)
        dense[u, v] = dense[v, u] = -weights
        return np.asarray(COMBINATIONS @ np.linalg.eigh(dense)[1][:, 1:4].T)
    diagonal = np.arange(nodes)
    positions = (np.concatenate((u, v, diagonal), dtype=np.int32), np.concatenate((v, u, diagonal), dtype=np.int32))
    L = sparse.csr_array((np.concatenate((-weights, -weights, degree)), positions))
    vector = rough_fiedler_vector(L)
    return None if vector is None else vector[None]


def _best_sweep_cut(vectors: FloatArray, edges: IntArray, weights: FloatArray) -> BoolArray:
    """Return the sparsest cut that separates the smallest entries of one of the vectors from its others."""
    count, nodes = vectors.shape
    # Each sweep has its own range of n positions, so that all are counted together.
    order = vectors.argsort(axis=1) + nodes * np.arange(count)[:, None]
    positions = np.empty(count * nodes, dtype=np.int64)
    positions[order.ravel()] = np.arange(count * nodes)
    positions = positions.reshape(count, nodes)
    one, other = positions[:, edges[:, 0]].ravel(), positions[:, edges[:, 1]].ravel()
    repeated_weights = np.tile(weights, count)
    entering = np.bincount(np.minimum(one, other), repeated_weights, minlength=positions.size)
    leaving = np.bincount(np.maximum(one, other), repeated_weights, minlength=positions.size)
    links = (entering - leaving).cumsum().reshape(count, nodes)[:, :-1]
    sweep, last = divmod(int(_density(links, np.arange(1, nodes), nodes).argmin()), nodes - 1)
    return np.asarray(positions[sweep] <= sweep * nodes + last)


def _improve_by_moving_nodes(side: BoolArray, edges: IntArray, weights: FloatArray) -> BoolArray:
    """Move nodes to the other side while that makes the cut sparser."""
    nodes = len(side)
    degree = _degrees(nodes, edges, weights)
    for _ in range(MAX_IMPROVEMENTS):
        is_crossing = _is_crossing(side, edges)
        links = weights[is_crossing].sum()
        size = int(side.sum())
        density = _density(links, size, nodes)
        links_after = links + degree - 2 * _degrees(nodes, edges[is_crossing], weights[is_crossing])
        size_after = np.where(side, size - 1, size + 1)
        can_move = (size_after > 0) & (size_after < nodes)  # no side may become empty
        density_after = np.where(can_move, _density(links_after, size_after.clip(1, nodes - 1), nodes), np.inf)
        if density_after.min() >= density:
            break
        # Moving all these nodes at once saves steps in large graphs, but their gains need not add up.
        moved = side ^ (density_after < density)
        moved_size = int(moved.sum())
        moved_links = weights[_is_crossing(moved, edges)].sum()
        if not 0 < moved_size < nodes or _density(moved_links, moved_size, nodes) >= density:
            moved = side ^ (np.arange(nodes) == density_after.argmin())
        side = moved
    return side


def _degrees(nodes: int, edges: IntArray, weights: FloatArray) -> FloatArray:
    return np.asarray(np.bincount(edges.ravel(), weights.repeat(2), minlength=nodes), dtype=np.float64)


def _is_crossing(side: BoolArray, edges: IntArray) -> BoolArray:
    return np.asarray(side[edges[:, 0]] != side[edges[:, 1]])
