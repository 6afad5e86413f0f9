"""The search for regular graphs with symmetry: circulant graphs, Cayley graphs, lifts and others.

The nodes are pairs (u, a) of a row u and a number a modulo m. Two permutations generate the group Z_m ⋊ Z_k:

    (u, a) -> (u, a + 1)        and        (u, a) -> (next row of u's cycle, r a),   where r^k = 1 modulo m.

The rows form cycles whose lengths divide k. A graph has this symmetry if it is a union of orbits of edges. If all
cycles have the length k, the graph is a lift of a base with one node for each cycle [1]_; with one such cycle it is a
Cayley graph. Shorter cycles hold nodes that some symmetries fix, as in many strongly regular graphs.

An arc (u, v, g) represents the edges from (u, a) to (v, a + g), for all a. The discrete Fourier transform over Z_m
turns the adjacency matrix into m Hermitian blocks, in which the arc adds exp(2 pi i j g / m) to the entry (u, v) of
block j. Blocks j, -j and r j have the same eigenvalues.

A climb is a hill-climbing run that exchanges orbits of edges under one group. Many groups are tried briefly, the best
third of the climbs continues for three times as long, and so on (successive halving [2]_). Work is measured in
operation counts instead of time, so the result depends only on the seed.

.. [1] E. Loz, J. Siran, "New record graphs in the degree-diameter problem", Australasian Journal of Combinatorics 41,
   2008 (lifts over semidirect products of cycles).
.. [2] K. Jamieson, A. Talwalkar, "Non-stochastic Best Arm Identification and Hyperparameter Optimization", AISTATS
   2016.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import accumulate, combinations_with_replacement
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from scipy.linalg import lapack

from topokit.matrix import FloatArray, IntArray

MAX_BLOCK_ROWS = 64
# If an Abelian group has b orbits on a graph, the graph mixes well only if log2(nodes) - b is at most this.
MAX_ORBIT_DEFICIT = 4
MAX_SHORT_CYCLES = 3  # maximum number of cycles shorter than k in a group
MAX_NODES_FOR_SHORT_CYCLES = 128  # short cycles are tried only up to this many nodes
MAX_BLOCK_ENTRIES = 2**20  # maximum number of block entries in memory at a time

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


class SymmetryGroup(NamedTuple):
    """The group Z_m ⋊ Z_k with multiplier r, and its action on the nodes.

    The nodes form rows of m nodes each. Z_m shifts the nodes within each row, and Z_k permutes the rows in cycles whose
    lengths are `cycles`.
    """

    m: int
    k: int
    r: int
    cycles: tuple[int, ...]

    @property
    def rows(self) -> int:
        """The number of rows of nodes, which is also the size of each Fourier block of the adjacency matrix."""
        return sum(self.cycles)

    @property
    def nodes(self) -> int:
        """The number of nodes."""
        return self.m * self.rows

    @property
    def order_of_r(self) -> int:
        """The multiplicative order of r modulo m. It is 1 for an Abelian group, and at most k."""
        return len({pow(self.r, power, self.m) for power in range(self.k)})

    @property
    def name(self) -> str:
        """A description of the graph family with this symmetry, such as "circulant graph" or "Cayley graph of ..."."""
        m, k, r, cycles = self
        group = f"Z_{m} × Z_{k}"
        if r != 1:
            group = f"Z_{m} ⋊ Z_{k} (by {r})"
        if set(cycles) != {k}:
            sizes = " + ".join(str(m * length) for length in cycles)
            return f"graph with the symmetry {group} on {sizes} nodes"
        if len(cycles) == 1:
            return "circulant graph" if k == 1 else f"Cayley graph of {group}"
        name = f"{m * k}-fold lift of {len(cycles)} nodes"
        if k > 1:
            name += f" over {group}"
        return name


def candidate_symmetry_groups(nodes: int) -> list[SymmetryGroup]:
    """Return the symmetry groups to try for graphs with `nodes` nodes.

    The first group is the cyclic group, which gives circulant graphs.

    Examples
    --------
    >>> [group.name for group in candidate_symmetry_groups(6)][:3]
    ['circulant graph', '3-fold lift of 2 nodes', 'Cayley graph of Z_3 × Z_2']
    """
    groups = [SymmetryGroup(nodes, 1, 1, (1,))]
    min_orbits = math.log2(nodes) - MAX_ORBIT_DEFICIT
    for rows in range(max(2, math.ceil(min_orbits)), min(MAX_BLOCK_ROWS, nodes // 2) + 1):
        if nodes % rows:
            continue
        for k, r in _orders_and_multipliers(nodes // rows, rows):
            for cycles in _partitions_into_cycles(rows, k, allow_short=nodes <= MAX_NODES_FOR_SHORT_CYCLES and r > 1):
                group = SymmetryGroup(nodes // rows, k, r, cycles)
                if len(cycles) * group.order_of_r >= min_orbits:
                    groups.append(group)
    return groups


def _orders_and_multipliers(m: int, max_k: int) -> Iterator[tuple[int, int]]:
    """Yield the pairs (k, r) with r^k = 1 modulo m and k up to `max_k`, one for each group."""
    powers = np.ones(m, dtype=np.int64)
    for k in range(1, max_k + 1):
        powers = powers * np.arange(m) % m
        seen = set()
        for r in np.flatnonzero(powers == 1).tolist():
            if r not in seen:
                seen |= {pow(r, power, m) for power in range(1, k) if math.gcd(power, k) == 1}
                yield k, r


def _partitions_into_cycles(rows: int, k: int, *, allow_short: bool) -> Iterator[tuple[int, ...]]:
    """Yield ways to divide the rows into cycles of length k.

    If `allow_short` is true, a few cycles may be shorter, with at most k rows in total.
    """
    lengths = [length for length in range(k - 1, 0, -1) if k % length == 0]
    max_short_cycles = MAX_SHORT_CYCLES if allow_short else 0
    for count in range(max_short_cycles + 1):
        for short_cycles in combinations_with_replacement(lengths, count):
            full_cycles, leftover = divmod(rows - sum(short_cycles), k)
            if full_cycles > 0 and leftover == 0 and sum(short_cycles) <= k:
                yield (k,) * full_cycles + short_cycles


@dataclass(frozen=True, eq=False)
class Orbit:
    """The orbit of one arc under the symmetries, in both directions."""

    arcs: IntArray  # shape (arcs, 3)
    ends: tuple[int, ...]  # lists each cycle of rows once for every neighbour that the orbit adds to its nodes


class Symmetry:
    """Orbits, spectra and edges of the regular graphs with one group of symmetries.

    Attributes
    ----------
    starts : list of int
        The first row of each cycle.
    blocks, multiplicities : ndarray of int64
        One index j from each set of blocks with the same eigenvalues, and the size of that set.
    """

    def __init__(self, group: SymmetryGroup) -> None:
        m, k, r, cycles = group
        self.group = group
        self.starts = [0, *accumulate(cycles[:-1])]
        self._cycle_at = {start: cycle for cycle, start in enumerate(self.starts)}
        self._next_row: list[int] = []
        for start, length in zip(self.starts, cycles, strict=True):
            self._next_row += [*range(start + 1, start + length), start]
        self._orbits: dict[tuple[int, int, int], Orbit] = {}
        self._roots_of_unity = np.exp(2j * np.pi * np.arange(m) / m)
        self._identity = np.eye(group.rows)
        representative = np.arange(m)
        for power in range(k):
            image = np.arange(m) * pow(r, power, m) % m
            representative = np.minimum(representative, np.minimum(image, -image % m))
        self.blocks, self.multiplicities = np.unique(representative, return_counts=True)

    def orbit(self, u: int, v: int, shift: int) -> Orbit:
        """Return the orbit of the arc (u, v, shift) under the group.

        Orbits are cached, so all arcs of an orbit return the same object.
        """
        if (u, v, shift) not in self._orbits:
            m, _, r, _ = self.group
            arcs = set()
            while (u, v, shift) not in arcs:
                arcs.add((u, v, shift))
                u, v, shift = self._next_row[u], self._next_row[v], shift * r % m
            ordered = sorted(arcs | {(head, tail, -g % m) for tail, head, g in arcs})
            ends = tuple(self._cycle_at[tail] for tail, _, _ in ordered if tail in self._cycle_at)
            self._orbits |= dict.fromkeys(ordered, Orbit(np.array(ordered), ends))
        return self._orbits[u, v, shift]

    def _fourier_blocks(self, arcs: IntArray, blocks: IntArray) -> Any:
        """Return Fourier blocks of the adjacency matrix, with the trivial eigenvalue set to the mean of the others."""
        m = self.group.m
        rows = len(self._identity)
        tail, head, shift = arcs.T
        entries = np.zeros(len(blocks) * rows**2, dtype=np.complex128)
        places = np.arange(0, entries.size, rows**2)[:, None] + (tail * rows + head)
        np.add.at(entries, places.ravel(), self._roots_of_unity[blocks[:, None] * shift % m].ravel())
        if blocks[0] == 0:
            degree = len(arcs) / rows
            entries[: rows**2] -= (degree + degree / (m * rows - 1)) / rows
        return entries.reshape(-1, rows, rows)

    def eigenvalues(self, arcs: IntArray) -> FloatArray:
        """Return the eigenvalues of the adjacency matrix by Fourier block, shape (blocks, rows).

        The trivial eigenvalue, which equals the degree, is replaced by the mean of the others, so that the minimum and
        the maximum of the result are nontrivial eigenvalues.
        """
        step = MAX_BLOCK_ENTRIES // self._identity.size
        parts = (self.blocks[begin : begin + step] for begin in range(0, len(self.blocks), step))
        return np.concatenate([np.linalg.eigvalsh(self._fourier_blocks(arcs, part)) for part in parts])

    def has_eigenvalues_between(self, arcs: IntArray, block: int, lower: float, upper: float) -> bool:
        """Return whether all eigenvalues of one Fourier block lie between `lower` and `upper`."""
        (matrix,) = self._fourier_blocks(arcs, np.array([block]))
        # A Cholesky factorisation returns a nonzero status if its matrix is not positive definite.
        if upper < math.inf and lapack.zpotrf(upper * self._identity - matrix, clean=False)[1]:
            return False
        return lower == -math.inf or not lapack.zpotrf(matrix - lower * self._identity, clean=False)[1]

    def edges(self, arcs: IntArray) -> IntArray:
        """Expand arcs to the graph's edges, in ascending order and with the smaller node first, shape (edges, 2)."""
        m = self.group.m
        tail, head, shift = arcs.T[:, :, None]
        a = np.arange(m)
        pairs = np.stack((tail * m + a, head * m + (a + shift) % m), axis=-1).reshape(-1, 2)
        pairs = pairs[pairs[:, 0] < pairs[:, 1]]
        return pairs[np.lexsort(pairs.T[::-1])]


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
