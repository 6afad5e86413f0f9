"""Build spanning trees: from shortest paths, from fixed edge costs, or by avoiding resources that other trees load."""

from __future__ import annotations

import numpy as np
from scipy.sparse.csgraph import csgraph_from_dense, shortest_path

from topokit.matrix import FloatArray, IntArray
from topokit.network.capacities import Capacities
from topokit.network.tree_cost import root_distances

DELAY_LIMIT_PENALTY = 1e6  # the penalty for an edge that would exceed the delay limit; ordinary edge costs are about 1
PENALTY_STEEPNESS = 12.0  # a rate limit's penalty grows by a factor of e when its load grows by 1/12 of the target time


def shortest_path_trees(delays: FloatArray) -> IntArray:
    """Return the shortest-path tree rooted at each node, as parent arrays of shape (n, n).

    `delays` holds the edge lengths, and is infinite where there is no edge.
    """
    _, parents = shortest_path(csgraph_from_dense(delays, null_value=np.inf), return_predecessors=True)
    return np.maximum(parents, -1).astype(np.int64)


def reroot_at_centres(parents: IntArray, delays: FloatArray) -> IntArray:
    """Re-root each tree at the centre of its longest path.

    The edges stay the same, and the largest delay from a node to the root is minimised.
    """
    trees = np.arange(len(parents))
    nodes = np.arange(len(delays))
    # The node farthest from any root is one end of the slowest path, and the node farthest from that end is the other
    # end.
    from_end = _reroot(parents, root_distances(parents, delays[nodes, parents]).argmax(axis=1))
    distance = root_distances(from_end, delays[nodes, from_end])
    reach = np.maximum(distance, distance.max(axis=1, keepdims=True) - distance)
    node = distance.argmax(axis=1)
    centre = node
    while (node >= 0).any():
        centre = np.where((node >= 0) & (reach[trees, node] < reach[trees, centre]), node, centre)
        node = np.where(node >= 0, from_end[trees, node], -1)
    return _reroot(parents, centre)


def _reroot(parents: IntArray, roots: IntArray) -> IntArray:
    """Re-root each tree at its node in `roots`, by reversing the path from the new root to the old root."""
    result = parents.copy()
    trees = np.arange(len(parents))
    node = roots
    previous = np.full(len(parents), -1)
    while trees.size:
        result[trees, node] = previous
        above = parents[trees, node]
        previous = node[above >= 0]
        trees = trees[above >= 0]
        node = above[above >= 0]
    return result


def grow_prim_trees(costs: FloatArray, roots: IntArray, delays: FloatArray, max_delay: float = np.inf) -> IntArray:
    """Grow one tree per root by Prim's algorithm, and return their parents, shape (trees, n).

    Without `max_delay` these are minimum spanning trees; ties go to the edge that is nearer to the root.

    Parameters
    ----------
    costs : ndarray of shape (trees, n, n)
        Edge costs for each tree; about 1 or less, and infinite where there is no edge.
    delays : ndarray of shape (n, n)
        Edge delays. Paths from the root stay within `max_delay` as long as any edge allows that.
    """
    trees = np.arange(len(roots))
    shape = (len(roots), len(delays))
    parents = np.full(shape, -1)
    outside = np.ones(shape, dtype=bool)
    best_cost = np.full(shape, np.inf)
    arrival = np.zeros(shape)
    newest = roots
    for _ in range(len(delays) - 1):
        outside[trees, newest] = False
        best_cost[trees, newest] = np.inf
        path_delay = arrival[trees, newest][:, None] + delays[newest]
        cost = costs[trees, newest]
        if max_delay < np.inf:
            cost = np.where(path_delay > max_delay, cost + DELAY_LIMIT_PENALTY * path_delay / max_delay, cost)
        is_nearer_tie = (cost == best_cost) & (path_delay < arrival)
        better = outside & ((cost < best_cost) | is_nearer_tie)
        best_cost = np.where(better, cost, best_cost)
        arrival = np.where(better, path_delay, arrival)
        parents = np.where(better, newest[:, None], parents)
        newest = best_cost.argmin(axis=1)
    return parents


def minimum_spanning_tree_cost(costs: FloatArray) -> float:
    """Return the cost of a minimum spanning tree, given the costs of the edges, shape (n, n)."""
    parents = grow_prim_trees(costs[None], np.array([0]), np.zeros(costs.shape))[0]
    return float(costs[np.arange(1, len(costs)), parents[1:]].sum())


def grow_load_balanced_trees(capacities: Capacities, num_trees: int, weight: float, delays: FloatArray) -> IntArray:
    """Grow `num_trees` spanning trees with equal shares, each avoiding the resources that the other trees load.

    The trees are grown one at a time, and then each is rebuilt once, given the load of all other trees. Return the
    parent of each node in each tree, shape (num_trees, n).

    Parameters
    ----------
    weight : float
        The size of the vector in bytes, divided by the target time.
    delays : ndarray of shape (n, n)
        The penalty for each edge on a path from the root; infinite where there is no edge.
    """
    parents = np.zeros((num_trees, capacities.nodes), dtype=np.int64)
    loads = np.zeros((num_trees, len(capacities.limits)))
    eccentricity = shortest_path(csgraph_from_dense(delays, null_value=np.inf)).max(axis=1)
    passes = min(num_trees, 2)  # a single tree has no others to avoid
    for k in list(range(num_trees)) * passes:
        loads[k] = 0.0
        load = loads.sum(axis=0)
        root = _best_root(capacities, load, weight / num_trees, eccentricity)
        parents[k], loads[k] = _grow_tree_avoiding_load(capacities, load, weight / num_trees, root, delays)
    return reroot_at_centres(parents, delays)


def _best_root(capacities: Capacities, load: FloatArray, weight: float, eccentricity: FloatArray) -> int:
    """Choose a root that is close to all other nodes, and has spare capacity for several children."""
    added = _load_penalty(load + 3 * weight * capacities.byte_seconds) - _load_penalty(load)
    one_way = added[capacities.limits_by_pair].sum(axis=0)
    mean_cost = np.mean(one_way + one_way.T, axis=1, where=capacities.linked)
    return int((mean_cost + eccentricity).argmin())


def _grow_tree_avoiding_load(
    capacities: Capacities, load: FloatArray, weight: float, root: int, delays: FloatArray
) -> tuple[IntArray, FloatArray]:
    """Grow a tree that has short paths and, where possible, keeps every rate limit busy for less than the target time.

    Edge costs are updated as the tree grows, so the tree avoids saturating a network card, and fewer trees are needed.

    Parameters
    ----------
    load : ndarray of shape (limits,)
        The busy time of each rate limit due to the other trees, as a fraction of the target time.
    weight : float
        The bytes of this tree's share, divided by the target time.
    delays : ndarray of shape (n, n)
        The penalty for each edge on the path from the root; infinite where there is no edge.

    Returns
    -------
    parents, load : ndarray
        The tree, and the load that it adds.
    """
    step = capacities.byte_seconds * weight
    total = load.copy()
    parents = np.full(capacities.nodes, -1)
    arrival = np.full(capacities.nodes, np.inf)
    # Each node's estimated cost of joining the tree, which only decides the order in which nodes are added.
    estimate = np.full(capacities.nodes, np.inf)
    node = root
    for _ in range(capacities.nodes):
        used = np.concatenate((capacities.limits_by_pair[:, node], capacities.limits_by_pair[:, :, node]))
        before = total[used]
        cost = (_load_penalty(before + step[used]) - _load_penalty(before)).sum(axis=0) + delays[node]
        arrival[node] = 0.0
        if node != root:
            parent = (cost + arrival).argmin()
            parents[node] = parent
            arrival[node] = arrival[parent] + delays[node, parent]
            np.add.at(total, used[:, parent], step[used[:, parent]])
        estimate = np.where(np.isinf(arrival), np.minimum(estimate, cost + arrival[node]), np.inf)
        node = int(estimate.argmin())
    return parents, total - load


def _load_penalty(load: FloatArray) -> FloatArray:
    """Return the penalty for a load: exponential with slope 1 at load 1, and linear above load 3 to avoid overflow."""
    capped = np.minimum(load, 3.0)
    penalty: FloatArray = np.exp(PENALTY_STEEPNESS * (capped - 1)) * (1 / PENALTY_STEEPNESS + load - capped)
    return penalty
