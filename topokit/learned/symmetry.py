"""Groups of symmetries of graphs, the orbits of edges under them, and spectra by small blocks.

The nodes are pairs (u, a) of a row u and a number a modulo m. Two permutations generate the group Z_m ⋊ Z_k:

    (u, a) -> (u, a + 1)        and        (u, a) -> (next row of u's cycle, r a),   where r^k = 1 modulo m.

The rows form cycles whose lengths divide k. A graph has this symmetry if it is a union of orbits of edges. If all
cycles have the length k, the graph is a lift of a base with one node for each cycle [1]_; with one such cycle it is a
Cayley graph. Shorter cycles hold nodes that some symmetries fix, as in many strongly regular graphs.

An arc (u, v, g) represents the edges from (u, a) to (v, a + g), for all a. The discrete Fourier transform over Z_m
turns the adjacency matrix into m Hermitian blocks, in which the arc adds exp(2 pi i j g / m) to the entry (u, v) of
block j. Blocks j, -j and r j have the same eigenvalues.

.. [1] E. Loz, J. Siran, "New record graphs in the degree-diameter problem", Australasian Journal of Combinatorics 41,
   2008 (lifts over semidirect products of cycles).
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate, combinations_with_replacement
from typing import Any, NamedTuple

import numpy as np
from scipy.linalg import lapack

from topokit.matrix import FloatArray, IntArray

MAX_BLOCK_ROWS = 64
# If an Abelian group has b orbits on a graph, the graph mixes well only if log2(nodes) - b is at most this.
MAX_ORBIT_DEFICIT = 4
MAX_SHORT_CYCLES = 3  # maximum number of cycles shorter than k in a group
MAX_NODES_FOR_SHORT_CYCLES = 128  # short cycles are tried only up to this many nodes
MAX_BLOCK_ENTRIES = 2**20  # maximum number of block entries in memory at a time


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
