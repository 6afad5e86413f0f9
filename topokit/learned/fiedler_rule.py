"""Add edges greedily, each between the two nodes that the Fiedler vector puts furthest apart.

This needs only sparse matrices, so it gives a good start on graphs for which the local search has little time.

References
----------
.. [1] A. Ghosh, S. Boyd, "Growing well-connected graphs", IEEE Conference on Decision and Control, 2006.
"""

from __future__ import annotations

import time

import numpy as np
from scipy.sparse.csgraph import connected_components

from topokit.graphs.adjacency import adjacency_of_edges
from topokit.learned.limits import Limits
from topokit.matrix import BoolArray, FloatArray, IntArray
from topokit.spectral.laplacians import laplacian_of, rough_fiedler_vector

MAX_DENSE_NODES = 200
VECTOR_TOLERANCE = 1e-6  # a rougher vector often has its ends at other nodes


def add_edges_greedily(limits: Limits, edges: IntArray, deadline: float) -> IntArray:
    """Add edges to a graph until the limits allow no more, or until the deadline. Return the new edges, shape (k, 2).

    A disconnected graph first gets edges between its components. It stays disconnected if the limits end that early.

    Examples
    --------
    >>> add_edges_greedily(Limits(4, edges=4), np.array([[0, 1], [1, 2], [2, 3]]), np.inf).tolist()
    [[0, 3]]
    """
    given = len(edges)
    is_open = limits.pairs.copy()
    is_open[*edges.T] = is_open[*edges.T[::-1]] = False
    while len(edges) < limits.most_edges and time.monotonic() < deadline:
        vector = _slowest_vector(limits.nodes, edges)
        if vector is None:
            break
        has_room = np.bincount(edges.ravel(), minlength=limits.nodes) < limits.degrees
        pair = _furthest_pair(vector, is_open, has_room)
        if pair is None:
            break
        u, v = pair
        is_open[u, v] = is_open[v, u] = False
        edges = np.vstack((edges, sorted(pair)))
    return edges[given:]


def _slowest_vector(nodes: int, edges: IntArray) -> FloatArray | None:
    """Return a Fiedler vector, or None if that takes too long."""
    adjacency = adjacency_of_edges(nodes, edges).astype(np.float64)
    parts, part_of = connected_components(adjacency, directed=False)
    if parts > 1:  # every vector that is constant on each component is one
        return np.asarray(part_of == np.bincount(part_of).argmax(), dtype=np.float64)
    laplacian = laplacian_of(adjacency)
    if nodes <= MAX_DENSE_NODES:
        return np.linalg.eigh(laplacian.toarray())[1][:, 1]
    vector = rough_fiedler_vector(laplacian, VECTOR_TOLERANCE)
    return rough_fiedler_vector(laplacian) if vector is None else vector


def _furthest_pair(vector: FloatArray, is_open: BoolArray, has_room: BoolArray) -> tuple[int, int] | None:
    """Return the open pair of nodes with room whose entries differ the most, or None if no such entries differ."""
    best = None
    best_distance = 0.0
    highest = vector.max()
    for u in vector.argsort(kind="stable").tolist():
        if highest - vector[u] <= best_distance:
            break
        if not has_room[u]:
            continue
        distances = np.where(is_open[u] & has_room, vector - vector[u], 0.0)
        v = int(distances.argmax())
        if distances[v] > best_distance:
            best = (u, v)
            best_distance = distances[v]
    return best
