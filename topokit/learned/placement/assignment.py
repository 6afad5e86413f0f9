"""Local search for the quadratic assignment problem of placing nodes on machines."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import TypeAlias

import numpy as np

from topokit.matrix import FloatArray, IntArray
from topokit.system.search import Search

KICK = 8  # a restart perturbs the best permutation with one random swap per KICK nodes
SAME = 1e-9  # values within this relative tolerance count as equal

# A cost is (objective, tie-breaker). The objective can depend on few nodes, so most swaps leave it unchanged.
Cost: TypeAlias = Callable[[IntArray], tuple[float, float]]


def random_swaps(
    start: IntArray, free: IntArray, cost: Cost, rng: np.random.Generator, steps: int, deadline: float
) -> Iterator[tuple[IntArray, tuple[float, float]]]:
    """Repeatedly swap the positions of two random nodes from `free`. A swap is kept unless it increases the cost.

    Yield the permutation and its cost, at the start and after each step.
    """
    place = start
    least = cost(start)
    yield place, least
    for _ in range(steps):
        if time.monotonic() > deadline:
            return
        trial = place.copy()
        pair = free[rng.integers(free.size, size=2)]
        trial[pair] = trial[pair[::-1]]
        trial_cost = cost(trial)
        if trial_cost <= least:
            place = trial
            least = trial_cost
        yield place, least


def assign(
    search: Search[IntArray],
    flow: FloatArray,
    distance: FloatArray,
    pinned: IntArray,
    rng: np.random.Generator,
    cost: Cost,
    *,
    restarts: int,
    polish: int = 0,
    at_most: float = -np.inf,
) -> None:
    """Search for the permutation p of least cost, guided by the sum of flow[i, j] * distance[p[i], p[j]].

    Flow and distance are symmetric, with zeros on the diagonal. Local searches on that sum (descents) start from the
    identity, from greedy placements, and from perturbations of the best permutation. Each descent is followed by
    `polish` random swaps per node. The search ends early at a cost of `at_most`.
    """
    n = len(flow)
    free = np.setdiff1d(np.arange(n), pinned)
    with search.running(n):
        search.offer(np.arange(n), cost(np.arange(n)))
        if free.size <= 1:
            return
        for k in range(restarts + 1):
            place = search.best.copy()
            if k % 2 == 1:
                place = _grown(flow, distance, pinned, rng)
            elif k > 0:
                for pair in free[rng.integers(free.size, size=(max(2, n // KICK), 2))]:
                    place[pair] = place[pair[::-1]]
            place = _descended(flow, distance, place, free, search.deadline)
            for trial, trial_cost in random_swaps(place, free, cost, rng, polish * free.size, search.deadline):
                search.offer(trial, trial_cost)
                if search.cost[0] <= at_most:
                    search.stopped = "bound"
                    return
            if search.timed_out:
                return


def _grown(flow: FloatArray, distance: FloatArray, pinned: IntArray, rng: np.random.Generator) -> IntArray:
    """Build a placement greedily, filling the nearest free position next, starting from a random one.

    Each position gets the unplaced node with the most flow to the nodes placed nearby. If all placed nodes are far
    away, as on a new host, the flow to all placed nodes counts equally.
    """
    n = len(flow)
    max_distance = float(distance.max(initial=0.0))
    place = np.arange(n)
    is_unplaced = np.ones(n, dtype=np.bool_)  # by node
    is_vacant = np.ones(n, dtype=np.bool_)  # by position
    is_unplaced[pinned] = is_vacant[pinned] = False
    position = int(rng.choice(np.flatnonzero(is_vacant)))
    while is_unplaced.any():
        closeness = (1.001 * max_distance - distance[position, place]) * ~is_unplaced
        tie_breaker = 1e-9 * max_distance * flow.max(initial=0.0) * rng.random(n)
        attraction = flow @ closeness + tie_breaker
        node = int(np.where(is_unplaced, attraction, -np.inf).argmax())
        place[node] = position
        is_unplaced[node] = False
        is_vacant[position] = False
        position = int(np.where(is_vacant, distance[position], np.inf).argmin())
    return place


def _descended(flow: FloatArray, distance: FloatArray, place: IntArray, free: IntArray, deadline: float) -> IntArray:
    """Repeatedly apply the swap that lowers the sum of flow * distance most, until no swap lowers the sum.

    Swaps whose gains differ only by rounding count as tied, and the first pair wins, because all sites of an elastic
    run must find the same placement.
    """
    place = place.copy()
    D = distance[np.ix_(place, place)]
    G = flow @ D
    while time.monotonic() < deadline:
        # Swapping r and s changes the sum by twice sum_k (F_rk - F_sk) (D_sk - D_rk), over all k except r and s.
        own = np.diag(G)
        change = (G + G.T - own - own[:, None] + 2 * flow * D)[np.ix_(free, free)]
        rounding = SAME * (1 + np.abs(own).max())
        if change.min() >= -rounding:
            break
        r, s = free[np.argwhere(change <= change.min() + rounding)[0]]
        pair = [r, s]
        swapped = [s, r]
        place[pair] = place[swapped]
        before = D[pair]
        D[pair] = D[swapped]
        D[:, pair] = D[:, swapped]
        G += flow[:, pair] @ (D[pair] - before)
        G[:, pair] = flow @ D[:, pair]
    return place
