"""The linear program that gives trees their shares, and the column generation that finds the trees for it.

The program minimises the time T such that the shares add up to 1, and no rate limit (such as a link or a network card)
is busy for longer than T. The dual solution puts a price on each rate limit. A tree that costs less than T at these
prices improves the solution. Since the prices add up to 1, the cost of the cheapest tree is a lower bound on the time
of any set of trees.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from scipy import sparse

from topokit.errors import ConvergenceError
from topokit.matrix import FloatArray, IntArray
from topokit.network.capacities import Capacities
from topokit.network.tree_cost import longest_paths
from topokit.trees.bounds import price_bound
from topokit.trees.growth import grow_prim_trees, reroot_at_centres

MIN_SHARE = 1e-5
OPTIMALITY_GAP = 1e-4  # the relative gap at which column generation stops
MAX_UNUSED_TREES = 48  # the number of trees with a share of 0 that stay in the linear program
NEW_TREES_PER_ROUND = 24  # the number of new trees in each round of column generation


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
