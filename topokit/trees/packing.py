"""Choose trees and their shares for a network.

A linear program minimises the time T such that the shares add up to 1, and no rate limit (such as a link or a network
card) is busy for longer than T. The dual solution puts a price on each rate limit. A tree that costs less than T at
these prices improves the solution. Since the prices add up to 1, the cost of the cheapest tree is a lower bound on the
time of any set of trees. Column generation thus finds the trees that are best for bandwidth alone, with a proof.

Latency and the CPU time per pipeline piece are not linear in the shares, so that solution is compared with further
candidates by predicted time: stars, a few trees grown to avoid each other's load, and the solutions of the same linear
program with a limit on the delay of a tree. Among the candidates within 1% of the fastest, the candidate with the
fewest trees is chosen, and ties go to the smallest depth.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from topokit.errors import ConvergenceError, GraphError, LinkError
from topokit.kinds.trees import Tree, even_trees
from topokit.matrix import FloatArray, IntArray
from topokit.network.capacities import Capacities, Limit
from topokit.network.model import Network, require_network
from topokit.network.quantities import parse_size
from topokit.network.tree_cost import (
    CPU_SECONDS_PER_PIECE,
    MIN_PIECE_BYTES,
    cost_of_tree_arrays,
    cost_of_trees,
    longest_paths,
    piece_handling_seconds,
)
from topokit.network.tree_cost import piece_count as piece_count  # the package exports these two
from topokit.network.tree_cost import tree_seconds as tree_seconds
from topokit.system.arguments import checks_keywords
from topokit.trees.growth import grow_load_balanced_trees, grow_prim_trees, reroot_at_centres, shortest_path_trees
from topokit.trees.time_bounds import latency_bound, narrowest_cut, price_bound

MAX_NODES = 512
MAX_FULL_SEARCH_NODES = 64  # larger networks get less search per node, so the result may be further from the bound
MIN_SPEEDUP_FOR_MORE_TREES = 1.01
# Pairs (slack, weight of delays) for growing a few trees. The target time is the bandwidth bound plus slack times the
# smallest delay of any tree. If delays dominate the transfer time, a shallower tree is worth a busier network card.
SLACKS_AND_DELAY_WEIGHTS = ((0.0, 0.3), (0.25, 1.0), (1.0, 3.0))
HOP_PENALTY = 1e-3  # cost per edge, relative to the target time; keeps trees shallow even if delays are negligible
SHARE_DENOMINATOR = 1_000_000  # shares are rounded to multiples of its reciprocal

MIN_SHARE = 1e-5
OPTIMALITY_GAP = 1e-4  # the relative gap at which column generation stops
MAX_UNUSED_TREES = 48  # the number of trees with a share of 0 that stay in the linear program
NEW_TREES_PER_ROUND = 24  # the number of new trees in each round of column generation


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


@checks_keywords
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
    require_network(network)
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


class ShareSolution(NamedTuple):
    """A solution of the linear program for the shares of trees.

    Attributes
    ----------
    parents : ndarray of shape (trees, n)
        The trees with a positive share, as the parent of each node.
    shares : ndarray of shape (trees,)
        The fraction of the vector that each tree carries.
    load : ndarray of shape (limits,)
        The busy time of each rate limit, in seconds per byte of the vector.
    prices : ndarray of shape (limits,)
        The dual price of each rate limit.
    """

    parents: IntArray
    shares: FloatArray
    load: FloatArray
    prices: FloatArray

    @property
    def byte_seconds(self) -> float:
        """The busy time of the busiest rate limit, in seconds per byte of the vector."""
        return float(self.load.max())


def best_shares(parents: IntArray, capacities: Capacities) -> ShareSolution:
    """Choose the shares of the given trees that minimise the busy time of the busiest rate limit."""
    from scipy.optimize import linprog  # imported here because it is slow to import

    loads = capacities.loads(parents).tocsr()
    prices = np.zeros(len(capacities.limits))
    single_tree_seconds = loads.max(axis=0).toarray().ravel()
    scale = single_tree_seconds.min()  # the time of the best single tree
    if scale == 0:
        return ShareSolution(parents[[single_tree_seconds.argmin()]], np.ones(1), prices, prices)
    peaks = loads.max(axis=1).toarray().ravel()
    # The optimum is at least the best single tree's time divided by the number of trees. A rate limit whose load is
    # always below that value cannot be an active constraint, so leave it out.
    rows = capacities.bottleneck_candidates[peaks[capacities.bottleneck_candidates] >= scale / len(parents) / 2]
    busy_minus_time: Any = sparse.hstack((loads[rows] / scale, sparse.csr_array(-np.ones((rows.size, 1)))))
    result = linprog(
        np.append(np.zeros(len(parents)), 1.0),
        A_ub=busy_minus_time,
        b_ub=np.zeros(rows.size),
        A_eq=np.append(np.ones(len(parents)), 0.0)[None],
        b_eq=[1.0],
        method="highs-ds",
        options={"presolve": False},  # presolving takes more time than it saves
    )
    if not result.success or result.x is None:
        raise ConvergenceError(f"the linear program for the shares of the trees failed: {result.message}")
    shares = np.where(result.x[:-1] >= MIN_SHARE, result.x[:-1], 0.0)
    shares /= shares.sum()
    prices[rows] = np.maximum(-result.ineqlin.marginals, 0.0)
    return ShareSolution(parents[shares > 0], shares[shares > 0], loads @ shares, prices)


class TreePool:
    """The state of column generation: the trees found so far, and the dual prices with the best lower bound.

    Parameters
    ----------
    delays : ndarray of shape (n, n)
        The delay of each edge in seconds, summed over both directions.
    """

    def __init__(self, capacities: Capacities, delays: FloatArray) -> None:
        self.capacities = capacities
        self.delays = delays
        self.prices = np.zeros(len(capacities.limits))
        self.bound = 0.0  # seconds per byte
        self._trees: dict[bytes, tuple[float, IntArray]] = {}  # maps a set of edges to (delay, parents)
        self._random = np.random.default_rng(0)

    def max_root_delays(self, parents: IntArray) -> FloatArray:
        """Return each tree's largest delay from the root to a node; infinite if the network lacks one of its edges."""
        return longest_paths(parents, self.delays[np.arange(self.capacities.nodes), parents])

    def add(self, parents: IntArray) -> int:
        """Add trees to the pool, and return how many were new or better.

        Of trees with the same edges, only the one whose root gives the smallest delay is kept.
        """
        nodes = np.arange(self.capacities.nodes)
        edges = np.where(parents < 0, -1, np.minimum(parents, nodes) * nodes.size + np.maximum(parents, nodes))
        added = 0
        for tree, sorted_edges, delay in zip(parents, np.sort(edges), self.max_root_delays(parents), strict=True):
            key = sorted_edges.tobytes()
            known_delay, _ = self._trees.get(key, (np.inf, None))
            if delay < known_delay:
                self._trees[key] = (float(delay), tree)
                added += 1
        return added

    def trees_within_delay(self, max_delay: float) -> IntArray:
        """Return the trees whose delay is at most `max_delay`."""
        return np.array([tree for delay, tree in self._trees.values() if delay <= max_delay])

    def offer_prices(self, prices: FloatArray) -> None:
        """Store these dual prices if they prove a higher lower bound than the best prices so far."""
        bound = price_bound(self.capacities, prices)
        if bound > self.bound:
            self.bound = bound
            self.prices = prices / prices.sum()

    def guess_prices(self, load: FloatArray) -> None:
        """Try heuristic dual prices: an equal price per byte for all nearly saturated limits of one type.

        Optimal prices often have this form, but with thousands of links, column generation is slow to find them.
        """
        tightest = self.capacities.bottleneck_candidates
        parts = np.array([self.capacities.limits[k].part for k in tightest])
        for part in np.unique(parts):
            for fullness in (0.0, 0.5, 0.8, 0.95):
                full = tightest[(parts == part) & (load[tightest] >= fullness * load.max())]
                prices = np.zeros(len(load))
                prices[full] = 1 / self.capacities.byte_seconds[full]
                self.offer_prices(prices)

    def solve(self, rounds: int, max_delay: float = np.inf) -> ShareSolution:
        """Run up to `rounds` rounds of column generation, and return the best shares.

        Only trees with a delay of at most `max_delay` are used. The pool must contain at least one such tree.
        """
        trees = self.trees_within_delay(max_delay)
        solution = best_shares(trees, self.capacities)
        self.offer_prices(solution.prices)
        for _ in range(rounds):
            if solution.byte_seconds <= self.bound * (1 + OPTIMALITY_GAP):
                break
            new_trees = self._generate_trees(solution, max_delay)
            new_trees = new_trees[self.max_root_delays(new_trees) <= max_delay]
            if not (self._relative_tree_costs(new_trees, solution) < 1 - OPTIMALITY_GAP / 2).any():
                break
            self.add(new_trees)
            # Trees that are too expensive at these prices would only slow down the linear program.
            cheapest = np.argsort(self._relative_tree_costs(trees, solution), kind="stable")[
                : len(solution.shares) + MAX_UNUSED_TREES
            ]
            trees = np.unique(np.concatenate((solution.parents, trees[cheapest], new_trees)), axis=0)
            solution = best_shares(trees, self.capacities)
            self.offer_prices(solution.prices)
        return solution

    def _relative_tree_costs(self, trees: IntArray, solution: ShareSolution) -> FloatArray:
        """Return each tree's relative cost at a solution's dual prices.

        A tree that costs less than 1 improves the solution.
        """
        costs: FloatArray = solution.prices @ self.capacities.loads(trees) / solution.byte_seconds
        return costs

    def _generate_trees(self, solution: ShareSolution, max_delay: float) -> IntArray:
        """Generate new trees: the cheapest at the solution's dual prices, and others at smoothed, perturbed prices."""
        fullness = np.exp(8 * (solution.load / solution.byte_seconds - 1))
        smoothed_prices = (self.prices + fullness / fullness.sum()) / 2
        exact = self.capacities.edge_costs(solution.prices / solution.byte_seconds)
        smooth = self.capacities.edge_costs(smoothed_prices / solution.byte_seconds)
        # Noise makes the trees of a batch differ. It is seeded, so that equal input gives equal trees.
        noise = self._random.uniform(0.5, 1.5, (NEW_TREES_PER_ROUND, *exact.shape))
        costs = exact + np.geomspace(0.01, 3, NEW_TREES_PER_ROUND)[:, None, None] * smooth * (noise + noise.mT) / 2
        costs[0] = exact
        roots = self._random.integers(self.capacities.nodes, size=NEW_TREES_PER_ROUND)
        return reroot_at_centres(grow_prim_trees(costs, roots, self.delays, max_delay), self.delays)
