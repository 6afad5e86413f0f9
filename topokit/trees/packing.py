"""Choose trees and their shares for a network.

Column generation finds the trees that are best for bandwidth alone, and the dual prices that prove their optimality.
Latency and the CPU time per pipeline piece are not linear in the shares, so that solution is compared with further
candidates by predicted time: stars, a few trees grown to avoid each other's load, and the solutions of the same linear
program with a limit on the delay of a tree. Among the candidates within 1% of the fastest, the candidate with the
fewest trees is chosen, and ties go to the smallest depth.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from topokit.errors import GraphError, LinkError
from topokit.kinds.trees import Tree, even_trees
from topokit.matrix import FloatArray, IntArray
from topokit.network.capacities import Capacities, Limit
from topokit.network.model import Network
from topokit.network.quantities import parse_size
from topokit.network.tree_cost import (
    CPU_SECONDS_PER_PIECE,
    MIN_PIECE_BYTES,
    cost_of_tree_arrays,
    cost_of_trees,
    longest_paths,
    piece_handling_seconds,
)
from topokit.schedule.arguments import checks_argument_types
from topokit.trees.bounds import latency_bound, narrowest_cut
from topokit.trees.growth import grow_load_balanced_trees, shortest_path_trees
from topokit.trees.linear_program import OPTIMALITY_GAP, ShareSolution, TreePool, best_shares

MAX_NODES = 512
MAX_FULL_SEARCH_NODES = 64  # larger networks get less search per node, so the result may be further from the bound
MIN_SPEEDUP_FOR_MORE_TREES = 1.01
# Pairs (slack, weight of delays) for growing a few trees. The target time is the bandwidth bound plus slack times the
# smallest delay of any tree. If delays dominate the transfer time, a shallower tree is worth a busier network card.
SLACKS_AND_DELAY_WEIGHTS = ((0.0, 0.3), (0.25, 1.0), (1.0, 3.0))
HOP_PENALTY = 1e-3  # cost per edge, relative to the target time; keeps trees shallow even if delays are negligible
SHARE_DENOMINATOR = 1_000_000  # shares are rounded to multiples of its reciprocal


@dataclass(frozen=True)
class Packing:
    """Trees for a network, with their predicted seconds and a lower bound.

    Attributes
    ----------
    trees : tuple of Tree
        The trees, sorted by decreasing share.
    seconds : float
        Predicted time of one averaging, including latency and the overhead per piece.
    bound : float
        Lower bound on the seconds of any schedule that sums each entry along a spanning tree, and returns it along the
        same edges.
    prices : mapping from Limit to float
        Dual prices of the network's rate limits. They add up to 1, and prove the bandwidth part of the bound.
    """

    trees: tuple[Tree, ...]
    seconds: float
    bound: float
    prices: Mapping[Limit, float]


class _TimedTrees(NamedTuple):
    parents: IntArray
    shares: FloatArray
    seconds: float
    depth: int


@checks_argument_types
def pack_trees(network: Network, message_bytes: str | float) -> Packing:
    """Choose the trees and shares that minimise the time until all nodes have the exact mean.

    The search is limited by step counts, not by time, so the same input gives the same trees. However, another
    processor or version of SciPy may round differently. Design the trees on one machine, and send them to the others.

    Parameters
    ----------
    network : Network
        A network of at most 512 nodes.
    message_bytes : str or float
        Size of the whole vector as transmitted, after any compression: "100MB", or bytes.

    Raises
    ------
    InputError
        If the network is too large, or the links that exist in both directions do not connect all nodes.

    Examples
    --------
    >>> from topokit.network import Host, Link
    >>> hosts = (Host("home", (0,), 1e6, 1e6), Host("lab", (1,), 1e8, 1e8), Host("cloud", (2,), 1e8, 1e8))
    >>> packing = pack_trees(Network(hosts, (Link(None, None, 1e8),)), "100MB")
    >>> len(packing.trees), round(packing.seconds), round(packing.bound)
    (1, 101, 100)
    """
    size = parse_size(message_bytes, "the size of a message")
    if network.nodes > MAX_NODES:
        raise GraphError(
            f"trees are designed for at most {MAX_NODES} nodes, and the network has {network.nodes}; describe it "
            "with one node per host or site, or omit the network to get n stars with equal shares"
        )
    if network.nodes == 1:
        return Packing(even_trees(1), 0.0, 0.0, {})
    capacities = Capacities(network)
    search = _TreeSearch(capacities, size)
    trees = search.best_trees()
    pool = search.pool
    prices = {capacities.limits[k]: float(pool.prices[k]) for k in np.flatnonzero(pool.prices)}
    bound = max(pool.bound * size, latency_bound(capacities), narrowest_cut(network).byte_seconds * size)
    return Packing(trees, cost_of_trees(trees, capacities, size).seconds, bound, prices)


def balanced_stars(network: Network) -> tuple[Tree, ...]:
    """Return star-shaped trees whose shares minimise the transfer time.

    This is an all-to-all exchange in which hosts with more bandwidth reduce a larger part of the vector.

    Raises
    ------
    LinkError
        If no node has links to and from all others.

    Examples
    --------
    >>> [str(star.share) for star in balanced_stars(Network.uniform(4, "1Gbit/s"))]
    ['1/4', '1/4', '1/4', '1/4']
    """
    capacities = Capacities(network)
    stars = _star_trees(capacities)
    if not len(stars):
        raise LinkError("stars need a node that has links to and from all others, and the network has none")
    solution = best_shares(stars, capacities)
    return _trees_with_exact_shares(solution.parents, solution.shares)


class _TreeSearch:
    """The search for trees for one network and one vector size. It collects candidate sets of trees."""

    def __init__(self, capacities: Capacities, size: float) -> None:
        self.capacities = capacities
        self.size = size
        self.pool = TreePool(capacities, _edge_delays(capacities, size))
        self.candidates: list[_TimedTrees] = []
        self.effort = min(1.0, MAX_FULL_SEARCH_NODES / capacities.nodes)
        # The linear program has a constraint per link, so large networks get fewer rounds of column generation.
        self.rounds = round(np.clip(3000 / (1 + len(capacities.bottleneck_candidates)), 5, 60) * self.effort)

    def best_trees(self) -> tuple[Tree, ...]:
        """Generate all candidates, and return the simplest set of trees whose time is close to the fastest."""
        nearest = shortest_path_trees(self.pool.delays)
        nearest = nearest[np.argsort(self.pool.max_root_delays(nearest), kind="stable")[:MAX_FULL_SEARCH_NODES]]
        min_delay = float(self.pool.max_root_delays(nearest)[0])
        self.pool.add(nearest)
        for tree in nearest[:8]:
            self._add_with_best_shares(tree[None])
        stars = _star_trees(self.capacities)
        if len(stars):
            self.pool.add(self._add_with_best_shares(stars).parents)
        optimum = self._solve_linear_program(self.rounds)
        self._try_few_trees(min_delay)
        if optimum.byte_seconds > self.pool.bound * MIN_SPEEDUP_FOR_MORE_TREES:
            optimum = self._solve_linear_program(0)  # solve again, now that the pool includes the trees just grown
        self._try_delay_limits(min_delay, float(self.pool.max_root_delays(optimum.parents).max()))
        self._drop_small_trees()
        chosen = self._simplest_fast_candidate()
        # If no candidate is faster than n stars with equal shares, use those stars, unless the chosen candidate has
        # fewer stars. Deeper trees do not count as simpler, because they compress each value more often.
        is_deep_or_as_many = chosen.depth > 1 or len(chosen.shares) == len(stars)
        if len(stars) == self.capacities.nodes and is_deep_or_as_many:
            even_stars = self._predict_time(stars, np.full(len(stars), 1 / len(stars)))
            if even_stars.seconds <= self._fastest_candidate().seconds * (1 + 1e-6):
                return even_trees(len(stars))
        return _trees_with_exact_shares(chosen.parents, chosen.shares)

    def _solve_linear_program(self, rounds: int) -> ShareSolution:
        """Solve the linear program, which considers only bandwidth. This also updates the pool's dual prices."""
        optimum = self.pool.solve(rounds)
        if optimum.byte_seconds > self.pool.bound * (1 + OPTIMALITY_GAP):
            self.pool.guess_prices(optimum.load)
        self._add_candidate(optimum.parents, optimum.shares)
        return optimum

    def _predict_time(self, parents: IntArray, shares: FloatArray) -> _TimedTrees:
        seconds = cost_of_tree_arrays(parents, shares, self.capacities, self.size).seconds
        depth = int(longest_paths(parents, np.ones(parents.shape)).max())
        return _TimedTrees(parents, shares, seconds, depth)

    def _add_candidate(self, parents: IntArray, shares: FloatArray) -> _TimedTrees:
        self.candidates.append(self._predict_time(parents, shares))
        return self.candidates[-1]

    def _add_with_best_shares(self, parents: IntArray) -> _TimedTrees:
        if len(parents) == 1:
            return self._add_candidate(parents, np.ones(1))
        solution = best_shares(parents, self.capacities)
        return self._add_candidate(solution.parents, solution.shares)

    def _fastest_candidate(self) -> _TimedTrees:
        return min(self.candidates, key=lambda candidate: candidate.seconds)

    def _simplest_fast_candidate(self) -> _TimedTrees:
        """Among the candidates within 1% of the fastest, return the shallowest of those with the fewest trees."""
        slowest = self._fastest_candidate().seconds * MIN_SPEEDUP_FOR_MORE_TREES
        close = [candidate for candidate in self.candidates if candidate.seconds <= slowest]
        return min(close, key=lambda candidate: (len(candidate.shares), candidate.depth, candidate.seconds))

    def _try_few_trees(self, min_delay: float) -> None:
        """Try 1, 2, 4, ... trees with equal shares, as long as more trees reduce the time."""
        transfer_seconds = self.pool.bound * self.size
        balances = list(SLACKS_AND_DELAY_WEIGHTS)
        previous_seconds = np.inf
        for num_trees in (1, 2, 4, 8, 16, 32, 64, 128):
            if num_trees > self.capacities.nodes * 2 * self.effort**3 + 1:
                return
            seconds = [
                self._grow_and_time_trees(num_trees, transfer_seconds + slack * min_delay, weight)
                for slack, weight in balances
            ]
            simplest = self._simplest_fast_candidate()
            is_near_bound = simplest.seconds <= max(transfer_seconds, min_delay) * MIN_SPEEDUP_FOR_MORE_TREES
            if is_near_bound and len(simplest.shares) <= 2 * num_trees:
                return
            if num_trees >= 4:
                if min(seconds) * MIN_SPEEDUP_FOR_MORE_TREES > previous_seconds:
                    return
                balances = [balances[int(np.argmin(seconds))]]
            previous_seconds = min(seconds)

    def _grow_and_time_trees(self, num_trees: int, target: float, delay_weight: float) -> float:
        """Grow trees that aim to keep every rate limit busy for under `target` seconds. Return their predicted time."""
        target = max(target, CPU_SECONDS_PER_PIECE)
        penalties = delay_weight * (self.pool.delays / target + HOP_PENALTY)
        parents = grow_load_balanced_trees(self.capacities, num_trees, self.size / target, penalties)
        self.pool.add(parents)
        return self._add_with_best_shares(parents).seconds

    def _try_delay_limits(self, min_delay: float, delay_of_optimum: float) -> None:
        """Solve the linear program again with several upper bounds on the delay of a tree."""
        fastest = self._fastest_candidate().seconds
        longest = min(fastest - self.pool.bound * self.size, delay_of_optimum)
        if longest - min_delay < fastest * (MIN_SPEEDUP_FOR_MORE_TREES - 1) / 2:
            return
        for max_delay in np.geomspace(min_delay, longest, 6)[1:]:
            solution = self.pool.solve(self.rounds // 6, max_delay)
            self._add_candidate(solution.parents, solution.shares)

    def _drop_small_trees(self) -> None:
        """Drop the trees with the smallest shares from the best candidate, while the time grows by under 1%."""
        current = self._simplest_fast_candidate()
        step = max(1, len(current.shares) // 4)
        while step and len(current.shares) > 1:
            largest = np.argsort(-current.shares, kind="stable")[: max(1, len(current.shares) - step)]
            smaller = self._add_with_best_shares(current.parents[largest])
            if smaller.seconds <= self._fastest_candidate().seconds * MIN_SPEEDUP_FOR_MORE_TREES:
                current = smaller
            else:
                step //= 2


def _edge_delays(capacities: Capacities, size: float) -> FloatArray:
    """Return the delay of each edge for the smallest piece, summed over both directions, shape (n, n)."""
    byte_seconds = capacities.byte_seconds[capacities.limits_by_pair].max(axis=0)
    one_way = (
        capacities.latency + min(size, MIN_PIECE_BYTES) * byte_seconds + 2 * piece_handling_seconds(capacities.network)
    )
    delays: FloatArray = one_way + one_way.T
    return delays


def _star_trees(capacities: Capacities) -> IntArray:
    """Return the parent array of a star for each node that is linked to all other nodes, shape (stars, n)."""
    hubs = np.flatnonzero(capacities.linked.sum(axis=1) == capacities.nodes - 1)[:, None]
    return np.where(hubs == np.arange(capacities.nodes), -1, hubs)


def _trees_with_exact_shares(parents: IntArray, shares: FloatArray) -> tuple[Tree, ...]:
    """Round shares to fractions that add up to exactly 1, and sort the trees by decreasing share."""
    units = np.diff(np.rint(np.cumsum(shares) * SHARE_DENOMINATOR), prepend=0).astype(np.int64)
    trees = [
        Tree(Fraction(int(k), SHARE_DENOMINATOR), tuple(tree.tolist())) for k, tree in zip(units, parents, strict=True)
    ]
    return tuple(sorted(trees, key=lambda tree: (-tree.share, tree.root, tree.parents)))
