"""The search for regular graphs with symmetry: circulant graphs, Cayley graphs, lifts and others; see `symmetry`.

A climb is a hill-climbing run that exchanges orbits of edges under one group. Many groups are tried briefly, the best
third of the climbs continues for three times as long, and so on (successive halving [1]_). Work is measured in
operation counts instead of time, so the result depends only on the seed.

.. [1] K. Jamieson, A. Talwalkar, "Non-stochastic Best Arm Identification and Hyperparameter Optimization", AISTATS
   2016.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from topokit.learned.symmetry import Orbit, Symmetry, SymmetryGroup, candidate_symmetry_groups
from topokit.matrix import FloatArray, IntArray

HALVING_STAGES = 4  # stages of successive halving
HALVING_REDUCTION_FACTOR = 3  # one climb in three continues to the next stage of successive halving
FIRST_STAGE_STEPS = 60  # steps of a climb before it is first compared
MAX_CLIMBS_PER_GROUP = 4  # maximum number of climbs per group
RESTART_PATIENCE = 0.05  # steps without progress before a climb starts again, relative to the number of possible moves
# Temperature of the soft extremes of the spectrum, in units of sqrt(degree - 1)/nodes^1.2.
SOFT_EXTREME_TEMPERATURE = 56
MIN_ROWS_TO_SCREEN = 8  # for blocks with at least this many rows, a factorisation is much cheaper than the eigenvalues
MAX_FAILED_DRAWS = 8  # after this many random orbits in a row do not fit, another orbit is removed from the graph
COST_TOLERANCE = 1e-9  # costs that differ by less than this count as equal

SpectralCost: TypeAlias = Callable[[float, float], float]  # maps the Laplacian's mu_2 and mu_n to a cost


class SymmetricGraph(NamedTuple):
    """A graph with symmetry, and its cost."""

    symmetry: Symmetry
    arcs: IntArray
    cost: float

    def edges(self) -> IntArray:
        """Return the edges in ascending order, with the smaller node first, shape (m, 2)."""
        return self.symmetry.edges(self.arcs)

    @property
    def parameters(self) -> dict[str, Any]:
        """The group, cycles and arcs that define the graph, as JSON values."""
        m, k, r, cycles = self.symmetry.group
        return {"group": [m, k, r], "cycles": list(cycles), "arcs": self.arcs.tolist()}


class HillClimb:
    """Hill climbing over the regular graphs with one symmetry, which restarts when it is stuck.

    The cost is evaluated on soft extremes of the spectrum, to which all eigenvalues near an end contribute. The true
    extremes would hide any progress until the outermost eigenvalue moves.

    Attributes
    ----------
    best : Lift
        The best graph by the true cost, which is infinite until a connected graph is found.
    work : float
        Work done so far, in nominal microseconds.
    has_found_graph : bool
        Whether any regular graph of the required degree has been found, connected or not.
    """

    def __init__(self, group: SymmetryGroup, degree: int, cost: SpectralCost, rng: random.Random) -> None:
        self.symmetry = Symmetry(group)
        self.degree = degree
        self.cost_of = cost
        self.rng = rng
        self.best = SymmetricGraph(self.symmetry, np.zeros((0, 3), dtype=np.int64), math.inf)
        self.work = 0.0
        self.has_found_graph = False
        self._softness = SOFT_EXTREME_TEMPERATURE * math.sqrt(degree - 1) / max(group.nodes, 32) ** 1.2
        self._blocks_to_screen: list[int] = []
        if group.rows >= MIN_ROWS_TO_SCREEN:
            self._blocks_to_screen = self.symmetry.blocks.tolist()
        # A small group has few graphs, which a climb meets again and again.
        self._evaluation_cache: dict[frozenset[Orbit], tuple[float, float, float]] = {}
        self._reset_climb()

    def _reset_climb(self) -> None:
        self._orbits: list[Orbit] = []
        self._soft_cost = math.inf
        self._levels = (-math.inf, math.inf)  # adjacency eigenvalues beyond these rule a graph out
        self._idle_steps = 0

    def step(self) -> None:
        """Take one hill-climbing step: draw a neighbouring graph, and accept it unless its smoothed cost is worse."""
        group = self.symmetry.group
        self.work += 5
        self._idle_steps += 1
        if self._idle_steps > RESTART_PATIENCE * max(len(self._orbits), 4) ** 2 * group.m * group.k:
            self._reset_climb()
        orbits = self._draw_neighbouring_graph()
        if orbits is None:
            return
        graph = frozenset(orbits)
        if graph == frozenset(self._orbits):
            return
        self.has_found_graph = True
        if not self._is_spectrum_within_levels(orbits):
            return
        self.work += 60 + len(self.symmetry.blocks) * (0.3 + 0.085 * group.rows**2 + 0.001 * group.rows**3)
        if graph not in self._evaluation_cache:
            self._evaluation_cache[graph] = self._evaluate_spectrum(orbits)
        low, high, soft_cost = self._evaluation_cache[graph]
        if soft_cost < self._soft_cost - COST_TOLERANCE:
            self._idle_steps = 0
        if soft_cost <= self._soft_cost + COST_TOLERANCE:
            self._orbits = orbits
            self._soft_cost = soft_cost
            self._levels = self._eigenvalue_limits_around(low, high)

    def _evaluate_spectrum(self, orbits: list[Orbit]) -> tuple[float, float, float]:
        """Return mu_2, mu_n and the smoothed cost of a graph, and keep the graph if it is the best so far."""
        arcs = np.concatenate([orbit.arcs for orbit in orbits])
        values = self.degree - self.symmetry.eigenvalues(arcs)
        low = float(values.min())
        high = float(values.max())
        if self.cost_of(low, high) < self.best.cost - COST_TOLERANCE:
            self.best = SymmetricGraph(self.symmetry, arcs, self.cost_of(low, high))
        soft_cost = self.cost_of(low + self._soft_minimum(values - low), high - self._soft_minimum(high - values))
        return low, high, soft_cost

    def _soft_minimum(self, distances: FloatArray) -> float:
        """Return a soft minimum of the eigenvalues' distances from one end of the spectrum."""
        near = self.symmetry.multiplicities @ np.exp(-distances / self._softness).sum(axis=1)
        return float(-self._softness * math.log(near / self.symmetry.group.nodes))

    def _eigenvalue_limits_around(self, low: float, high: float) -> tuple[float, float]:
        """Return levels just outside the adjacency spectrum. A level is infinite if the cost ignores that end."""
        cost = self.cost_of(low, high) + COST_TOLERANCE
        slack = self._softness
        lower_level = -math.inf
        if self.cost_of(low, high + slack) > cost:
            lower_level = self.degree - high - slack
        upper_level = math.inf
        if self.cost_of(low - slack, high) > cost:
            upper_level = self.degree - low + slack
        return lower_level, upper_level

    def _is_spectrum_within_levels(self, orbits: list[Orbit]) -> bool:
        """Return whether all blocks have their eigenvalues within the levels.

        The block that failed last is tested first.
        """
        if not self._orbits or not self._blocks_to_screen:
            return True
        arcs = np.concatenate([orbit.arcs for orbit in orbits])
        for place, block in enumerate(self._blocks_to_screen):
            self.work += 20 + 0.02 * self.symmetry.group.rows**2
            if not self.symmetry.has_eigenvalues_between(arcs, block, *self._levels):
                self._blocks_to_screen.insert(0, self._blocks_to_screen.pop(place))
                return False
        return True

    def _draw_neighbouring_graph(self) -> list[Orbit] | None:
        """Remove one or two orbits, and add random ones until the graph is regular.

        Return the orbits of the new graph, or None if no regular graph was found.
        """
        orbits = list(self._orbits)
        # `free` lists each cycle of block rows once for every neighbour that its nodes still lack.
        free: list[int] = []
        if not orbits:
            free = list(range(len(self.symmetry.group.cycles))) * self.degree
        removals = 2 if self.rng.random() < 0.6 else 1
        for _ in range(4 if orbits else 25):
            for _ in range(min(removals, len(orbits))):
                free += orbits.pop(int(self.rng.random() * len(orbits))).ends
            self._add_random_orbits(orbits, free)
            if not free:
                return orbits
            removals = 1
        return None

    def _add_random_orbits(self, orbits: list[Orbit], free: list[int]) -> None:
        """Add random orbits between free edge ends, until no end is free or too many in a row do not fit."""
        m, k, _, cycles = self.symmetry.group
        starts = self.symmetry.starts
        # Only `random` has a sequence that is stable across Python versions.
        uniform = self.rng.random
        misses = 0
        while free and misses < MAX_FAILED_DRAWS:
            self.work += 4 + k / 2
            tail = free[int(uniform() * len(free))]
            head = free[int(uniform() * len(free))]
            u = starts[tail]
            v = starts[head] + int(uniform() * cycles[head])
            # The shifts 0 and m/2 have short orbits, which odd degrees and short cycles need.
            allows_any_shift = uniform() < 0.9
            shift = int(uniform() * m) if allows_any_shift else int(uniform() * 2) * (m // 2)
            orbit = self.symmetry.orbit(u, v, shift)
            fits = orbit.ends.count(tail) <= free.count(tail) and orbit.ends.count(head) <= free.count(head)
            if not fits or orbit in orbits or (u == v and shift == 0):
                misses += 1
                continue
            misses = 0
            orbits.append(orbit)
            for end in orbit.ends:
                free.remove(end)


def search_symmetric_graphs(
    nodes: int,
    degree: int,
    cost: SpectralCost,
    rng: np.random.Generator,
    *,
    at_most: float = -math.inf,
    deadline: float = math.inf,
) -> Iterator[SymmetricGraph]:
    """Search for a connected regular graph with symmetry and low cost, and yield each new best graph."""
    best_cost = math.inf
    for climb in _successive_halving(nodes, degree, cost, random.Random(int(rng.integers(2**62)))):
        climb.step()
        if climb.best.cost < best_cost - COST_TOLERANCE:
            best_cost = climb.best.cost
            yield climb.best
        if best_cost <= at_most or time.monotonic() > deadline:
            return


def _successive_halving(nodes: int, degree: int, cost: SpectralCost, rng: random.Random) -> Iterator[HillClimb]:
    """Yield the climb that makes the next step, by successive halving."""
    # A circulant graph exists for every size. The other groups are shuffled, with a bias towards small blocks and
    # groups that are far from Abelian.
    circulant, *others = candidate_symmetry_groups(nodes)
    others.sort(key=lambda group: rng.random() * group.rows * group.k / group.order_of_r)
    # Work budget per stage, in nominal microseconds.
    stage_budget = 1000 * min(40 * nodes**0.85, 14_000) / HALVING_STAGES
    climbs: list[HillClimb] = []
    spent = 0.0
    for group in [circulant, *others * MAX_CLIMBS_PER_GROUP]:
        climb = HillClimb(group, degree, cost, rng)
        climbs.append(climb)
        for step in range(FIRST_STAGE_STEPS):
            yield climb
            # Some symmetries allow no graph of this degree.
            if climb.work > stage_budget / 4 or (step > 3 and not climb.has_found_graph):
                break
        spent += climb.work
        if spent > stage_budget:
            break
    for _ in range(HALVING_STAGES - 1):
        climbs.sort(key=lambda climb: round(climb.best.cost, 8))
        climbs = climbs[: math.ceil(len(climbs) / HALVING_REDUCTION_FACTOR)]
        for climb in climbs:
            work_limit = climb.work + spent / len(climbs)
            while climb.work < work_limit:
                yield climb
