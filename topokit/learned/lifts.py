"""Regular graphs with symmetry, whose spectra are those of small blocks: circulant graphs, Cayley graphs, and lifts.

A lift has a copy (u, x) of each node u of a base for every element x of a group, and for every arc (u, v, s) of the
base the edges (u, x) - (v, x s). Over one node it is a Cayley graph. Groups are Z_m ⋊ Z_k, of pairs with the product

    (a, c) (a', c') = (a + r^c a' mod m, c + c' mod k),   where r^k = 1 modulo m.

So the arc with s = (g, t) stands for k arcs (u, c) - (v, c + t) with shifts r^c g modulo m, one for each c. The
discrete Fourier transform over Z_m turns the adjacency matrix into m Hermitian blocks, in which a shift g is
exp(2 pi i j g / m). Blocks j, -j and r j have the same eigenvalues.

Many bases and groups are tried for a little while, the best third of them goes on for three times as long, and so on
(successive halving).

.. [1] E. Loz, J. Siran, "New record graphs in the degree-diameter problem", Australasian Journal of Combinatorics 41,
   2008 (lifts over semidirect products of cycles).
.. [2] K. Jamieson, A. Talwalkar, "Non-stochastic Best Arm Identification and Hyperparameter Optimization", AISTATS
   2016.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from topokit.matrix import FloatArray, IntArray

LARGEST_BLOCK = 64
FEW = 4  # with b rows of blocks, the few different shifts mix over 2^(b + FEW) copies at most
WATCHED = 3  # blocks at either end of the spectrum that are looked at first
BEGUN, KEPT = 27, 3  # climbs that are begun; one of so many goes on, and so forth
SAME = 1e-12  # relative difference of costs that is rounding


class Lift:
    """A lift on its way to a lower cost, which is one of the second smallest and the largest Laplacian eigenvalue.

    Arc e joins the base's nodes ``ends[2 e]`` and ``ends[2 e + 1]``. Where their number is odd, the last stands for
    half a loop: its element (m/2, 0) is its own inverse.
    """

    def __init__(
        self,
        base: int,
        group: tuple[int, int, int],  # m, k, r
        degree: int,
        cost: Callable[[float, float], float],
        rng: np.random.Generator,
    ) -> None:
        self.base, self.group, self.degree, self.cost_of, self.rng = base, group, degree, cost, rng
        m, k, r = group
        self.powers = np.array([pow(r, c, m) for c in range(k)])
        same = np.arange(m) * self.powers[:, None] % m
        self.blocks = np.unique(np.minimum(same, -same % m).min(axis=0))  # one of those with the same eigenvalues
        self.roots = np.exp(2j * np.pi * np.arange(m) / m)
        self.size = base * k
        self.cost = math.inf
        self.ends = rng.permutation(np.repeat(np.arange(base), degree))
        self.elements = self.drawn(self.ends.size // 2)

    @property
    def milliseconds(self) -> float:
        """About what a try takes; the clock would make searches differ."""
        return 0.4 + (2 * WATCHED + len(self.blocks) / 10) * (0.01 + 3e-6 * self.size**3)

    @property
    def name(self) -> str:
        """What kind of graph it is."""
        m, k, r = self.group
        group = f"Z_{m} × Z_{k}" if r == 1 else f"Z_{m} ⋊ Z_{k} (by {r})"
        if self.base == 1:
            return "circulant graph" if k == 1 else f"Cayley graph of {group}"
        if m * k == 1:
            return "graph without symmetry"
        return f"{m * k}-fold lift of {self.base} nodes" + (f" over {group}" if k > 1 else "")

    @property
    def parameters(self) -> dict[str, Any]:
        """What the edges can be made of again, as plain values."""
        parts = {"ends": self.ends.tolist(), "elements": self.elements.tolist()}
        return {"group": list(self.group), "base": self.base, **parts}

    def drawn(self, count: int) -> IntArray:
        """Draw elements of the group, shape (count, 2)."""
        return self.rng.integers((self.group[0], self.group[1]), size=(count, 2))

    def arcs(self, ends: IntArray, elements: IntArray) -> tuple[IntArray, IntArray, IntArray]:
        """Return ends and shifts of the arcs between the blocks' rows; those of half a loop come last."""
        m, k, _ = self.group
        if ends.size % 2:
            ends, elements = np.append(ends, ends[-1]), np.append(elements, [[m // 2, 0]], axis=0)
        c = np.arange(k)
        tail, head = ends[::2, None] * k + c, ends[1::2, None] * k + (c + elements[:, 1:]) % k
        return tail.ravel(), head.ravel(), (elements[:, :1] * self.powers % m).ravel()

    def simple(self, tail: IntArray, head: IntArray, shift: IntArray) -> bool:
        """Say whether the graph has neither loops nor an edge twice."""
        m, k, _ = self.group
        back, whole = -shift % m, self.ends.size // 2 * k
        if ((tail == head) & (shift == back))[:whole].any():
            return False
        way = np.where(tail < head, shift, np.where(tail > head, back, np.minimum(shift, back)))
        keys = (np.minimum(tail, head) * self.size + np.maximum(tail, head)) * m + way
        return bool(np.unique(keys).size == keys.size)

    def spectrum(self, arcs: tuple[IntArray, IntArray, IntArray], blocks: IntArray) -> FloatArray:
        """Return the smallest and the largest eigenvalue of each block, shape (blocks, 2), but for the constant's."""
        tail, head, shift = arcs
        entries = self.roots[blocks[:, None] * shift % self.group[0]]
        entries[:, self.ends.size // 2 * self.group[1] :] /= 2  # comes twice, as its own conjugate
        matrices = np.zeros((len(blocks), self.size, self.size), dtype=np.complex128)
        np.add.at(matrices, (np.arange(len(blocks))[:, None], tail, head), entries)
        values = np.linalg.eigvalsh(matrices + matrices.conj().swapaxes(1, 2))
        if self.size == 1:
            values = np.where(blocks[:, None] == 0, np.nan, values)
        else:
            values[blocks == 0, -1] = values[blocks == 0, -2]
        return np.asarray(values[:, [0, -1]], dtype=np.float64)

    def climb(self, tries: int, deadline: float) -> Iterator[None]:
        """Change one or two arcs at a time, and go on from every graph that is not worse; stop at every better one."""
        for _ in range(tries):
            if time.monotonic() > deadline:
                return
            ends, elements = self.ends.copy(), self.elements.copy()
            if math.isinf(self.cost):
                ends, elements = self.rng.permutation(ends), self.drawn(len(elements))
            else:
                i, j = self.rng.integers(ends.size, size=2)
                if self.rng.random() < 0.5:
                    ends[i], ends[j] = ends[j], ends[i]
                changed = [arc for arc in {i // 2, j // 2} if arc < len(elements)]
                elements[changed] = self.drawn(len(changed))
            before = self.cost
            if self.attempt(ends, elements) and self.cost < before - SAME * abs(self.cost):
                yield

    def attempt(self, ends: IntArray, elements: IntArray) -> bool:
        """Take a graph unless it is worse, which most are already by the blocks that were outermost before."""
        arcs = self.arcs(ends, elements)
        if not self.simple(*arcs):
            return False
        found = np.full((len(self.blocks), 2), np.nan)
        for part in (slice(2 * WATCHED), slice(2 * WATCHED, None)):
            found[part] = self.spectrum(arcs, self.blocks[part])
            low, high = self.degree - np.nanmax(found[:, 1]), self.degree - np.nanmin(found[:, 0])
            cost = self.cost_of(float(low), float(high))
            if not cost <= self.cost + SAME * abs(cost):
                return False
        self.ends, self.elements, self.cost = ends, elements, cost
        first = np.unique((np.argsort(found[:, 0])[:WATCHED], np.argsort(-found[:, 1])[:WATCHED]))
        self.blocks = np.concatenate((self.blocks[first], np.delete(self.blocks, first)))
        return True

    def edges(self) -> IntArray:
        """List the edges, shape (edges, 2), the smaller node first, in ascending order."""
        tail, head, shift = (part[:, None] for part in self.arcs(self.ends, self.elements))
        m, a = self.group[0], np.arange(self.group[0])
        pairs = np.stack((tail * m + a, head * m + (a + shift) % m), axis=-1)
        return np.unique(np.sort(pairs.reshape(-1, 2), axis=1), axis=0)


def search_lifts(
    nodes: int,
    degree: int,
    cost: Callable[[float, float], float],
    rng: np.random.Generator,
    *,
    at_most: float = -math.inf,
    deadline: float = math.inf,
) -> Iterator[Lift]:
    """Search for a connected regular graph, and yield every one that is better than all before."""
    best = math.inf
    budget = min(30 * nodes**0.6, 2000)  # milliseconds for all climbs of one round of halving
    kinds = [(1, (nodes, 1, 1)), *(_drawn_kind(nodes, degree, rng) for _ in range(BEGUN - 1))]
    climbs = [Lift(*kind, degree, cost, rng) for kind in kinds]
    while climbs:
        for lift in climbs:
            for _ in lift.climb(1 + int(budget / len(climbs) / lift.milliseconds), deadline):
                if lift.cost < best - SAME * abs(lift.cost):
                    best = lift.cost
                    yield lift
            if best <= at_most or time.monotonic() > deadline:
                return
        climbs = sorted(climbs, key=lambda lift: lift.cost)[: len(climbs) // KEPT]


def _drawn_kind(nodes: int, degree: int, rng: np.random.Generator) -> tuple[int, tuple[int, int, int]]:
    """Draw a number of nodes of a base, and a group."""

    def divisor(of: int, least: int = 1) -> int:
        return int(rng.choice([k for k in range(1, min(of, LARGEST_BLOCK) + 1) if of % k == 0 and k >= least] or [1]))

    size = divisor(nodes, least=math.ceil(math.log2(nodes) - FEW) if nodes > 2**FEW else 1)
    m, k = nodes // size, divisor(size)
    if m == 1:
        return size // k, (k, 1, 1)
    if m % 2 and size // k * degree % 2:  # there would be half a loop, and no element for it
        k = 1
    return size // k, (m, k, int(rng.choice([r for r in range(1, m) if pow(r, k, m) == 1])))
