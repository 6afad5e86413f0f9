"""Matchings with a large total gain."""

from __future__ import annotations

import numpy as np
import scipy  # loads its subpackages on first use, which shortens the start of a command

from topokit.matrix import FloatArray, IntArray


def approximate_max_weight_matching(nodes: int, edges: IntArray, gains: FloatArray) -> IntArray:
    """Return the indices of edges that share no node, and have nearly the largest total gain.

    SciPy finds the best assignment of nodes to nodes much faster than networkx finds the best matching. It consists of
    pairs and cycles. Taking every other edge of a cycle loses nothing if it is even, and at most a third if it is odd.

    Examples
    --------
    >>> approximate_max_weight_matching(4, np.array([[0, 1], [1, 2], [2, 3]]), np.array([2.0, 3.0, 2.0])).tolist()
    [0, 2]
    """
    useful = np.flatnonzero(gains > 0)
    i, j = edges[useful].T
    gain_matrix = np.zeros((nodes, nodes))
    edge_index = np.full((nodes, nodes), -1)  # -1 stands for no edge
    gain_matrix[i, j] = gain_matrix[j, i] = gains[useful]
    edge_index[i, j] = edge_index[j, i] = useful
    _, assignment = scipy.optimize.linear_sum_assignment(gain_matrix, maximize=True)
    successor = assignment.tolist()
    seen: set[int] = set()
    chosen: list[int] = []
    for node in range(nodes):
        cycle = []
        while node not in seen:
            seen.add(node)
            cycle.append(node)
            node = successor[node]
        if len(cycle) == 2:
            chosen.append(edge_index[cycle[0], cycle[1]])
        elif len(cycle) > 2:
            ends = cycle, [*cycle[1:], cycle[0]]
            chosen.extend(edge_index[ends][_best_matching_in_cycle(gain_matrix[ends].tolist())])
    return np.array([link for link in chosen if link >= 0], dtype=np.int64)


def _best_matching_in_cycle(gains: list[float]) -> list[int]:
    """Return the positions in a cycle of which no two are adjacent, and that have the largest total gain."""
    # A choice is its total gain and its positions. These stay plain tuples, because searches run this loop very often.
    choices = []
    for path in (range(len(gains) - 1), range(1, len(gains))):  # the first or the last position is not used
        best: tuple[float, list[int]] = (0.0, [])
        best_without_previous = best
        for k in path:
            gain, positions = best_without_previous
            best_without_previous = best
            best = max(best, (gain + gains[k], [*positions, k]))
        choices.append(best)
    _, positions = max(choices)
    return positions
