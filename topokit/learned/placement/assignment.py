"""Local search for the quadratic assignment problem of placing nodes on machines."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import TypeAlias

import numpy as np

from topokit.matrix import FloatArray, IntArray
from topokit.system.search import Search

NODES_PER_RANDOM_SWAP = 8  # a restart perturbs the best permutation with one random swap per this many nodes
RELATIVE_TOLERANCE = 1e-9  # values within this relative tolerance count as equal

# A cost is (objective, tie-breaker). The objective can depend on few nodes, so most swaps leave it unchanged.
PermutationCost: TypeAlias = Callable[[IntArray], tuple[float, float]]


def climb_by_random_swaps(
    start: IntArray, free: IntArray, cost: PermutationCost, rng: np.random.Generator, steps: int, deadline: float
) -> Iterator[tuple[IntArray, tuple[float, float]]]:
    """Repeatedly swap the positions of two random nodes from `free`. A swap is kept unless it increases the cost.

    Yield the permutation and its cost, at the start and after each step.
    """
    permutation = start
    best_cost = cost(start)
    yield permutation, best_cost
    for _ in range(steps):
        if time.monotonic() > deadline:
            return
        trial = permutation.copy()
        pair = free[rng.integers(free.size, size=2)]
        trial[pair] = trial[pair[::-1]]
        trial_cost = cost(trial)
        if trial_cost <= best_cost:
            permutation = trial
            best_cost = trial_cost
        yield permutation, best_cost


def search_assignment(
    search: Search[IntArray],
    flow: FloatArray,
    distance: FloatArray,
    pinned: IntArray,
    rng: np.random.Generator,
    cost: PermutationCost,
    *,
    restarts: int,
    swaps_per_node: int = 0,
    target_cost: float = -np.inf,
) -> None:
    """Search for the permutation p of least cost, guided by the sum of flow[i, j] * distance[p[i], p[j]].

    Flow and distance are symmetric, with zeros on the diagonal. Local searches on that sum (descents) start from the
    identity, from greedy placements, and from perturbations of the best permutation. Each descent is followed by
    `swaps_per_node` random swaps per node. The search ends early at `target_cost`.
    """
    n = len(flow)
    free = np.setdiff1d(np.arange(n), pinned)
    with search.running(n):
        search.offer(np.arange(n), cost(np.arange(n)))
        if free.size <= 1:
            return
        for k in range(restarts + 1):
            permutation = search.best.copy()
            if k % 2 == 1:
                permutation = _greedy_placement(flow, distance, pinned, rng)
            elif k > 0:
                for pair in free[rng.integers(free.size, size=(max(2, n // NODES_PER_RANDOM_SWAP), 2))]:
                    permutation[pair] = permutation[pair[::-1]]
            permutation = _descend_by_swaps(flow, distance, permutation, free, search.deadline)
            for trial, trial_cost in climb_by_random_swaps(
                permutation, free, cost, rng, swaps_per_node * free.size, search.deadline
            ):
                search.offer(trial, trial_cost)
                if search.cost[0] <= target_cost:
                    search.stopped = "bound"
                    return
            if search.timed_out:
                return


def _greedy_placement(flow: FloatArray, distance: FloatArray, pinned: IntArray, rng: np.random.Generator) -> IntArray:
    """Build a placement greedily, filling the nearest free position next, starting from a random one.

    Each position gets the unplaced node with the most flow to the nodes placed nearby. If all placed nodes are far
    away, as on a new host, the flow to all placed nodes counts equally.
    """
    n = len(flow)
    max_distance = float(distance.max(initial=0.0))
    permutation = np.arange(n)
    is_unplaced = np.ones(n, dtype=np.bool_)  # by node
    is_vacant = np.ones(n, dtype=np.bool_)  # by position
    is_unplaced[pinned] = is_vacant[pinned] = False
    position = int(rng.choice(np.flatnonzero(is_vacant)))
    while is_unplaced.any():
        closeness = (1.001 * max_distance - distance[position, permutation]) * ~is_unplaced
        tie_breaker = 1e-9 * max_distance * flow.max(initial=0.0) * rng.random(n)
        attraction = flow @ closeness + tie_breaker
        node = int(np.where(is_unplaced, attraction, -np.inf).argmax())
        permutation[node] = position
        is_unplaced[node] = False
        is_vacant[position] = False
        position = int(np.where(is_vacant, distance[position], np.inf).argmin())
    return permutation


def _descend_by_swaps(
    flow: FloatArray, distance: FloatArray, permutation: IntArray, free: IntArray, deadline: float
) -> IntArray:
    """Repeatedly apply the swap that lowers the sum of flow * distance most, until no swap lowers the sum.

    Swaps whose gains differ only by rounding count as tied, and the first pair wins, because all sites of an elastic
    run must find the same placement.
    """
    permutation = permutation.copy()
    D = distance[np.ix_(permutation, permutation)]
    G = flow @ D
    while time.monotonic() < deadline:
        # Swapping r and s changes the sum by twice sum_k (F_rk - F_sk) (D_sk - D_rk), over all k except r and s.
        diagonal = np.diag(G)
        change = (G + G.T - diagonal - diagonal[:, None] + 2 * flow * D)[np.ix_(free, free)]
        rounding = RELATIVE_TOLERANCE * (1 + np.abs(diagonal).max())
        if change.min() >= -rounding:
            break
        r, s = free[np.argwhere(change <= change.min() + rounding)[0]]
        pair = [r, s]
        swapped = [s, r]
        permutation[pair] = permutation[swapped]
        before = D[pair]
        D[pair] = D[swapped]
        D[:, pair] = D[:, swapped]
        G += flow[:, pair] @ (D[pair] - before)
        G[:, pair] = flow @ D[:, pair]
    return permutation
