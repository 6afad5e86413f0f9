"""Effective mixing times of a topology at every number of nodes, by closed forms and Fourier modes where possible."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from math import cos, pi

import numpy as np

from topokit.convergence.averaging import one_peer_exponential_contraction
from topokit.convergence.transient import effective_mixing_time
from topokit.errors import ConvergenceError
from topokit.kinds import Cyclic
from topokit.matrix import FloatArray
from topokit.registry import TOPOLOGIES
from topokit.topologies.common import rectangle
from topokit.topologies.underlying import rounds_obstacle, underlying_rounds

MAX_WORK = 1e9  # numbers computed: some seconds for all sizes together
CLOSED = 20  # numbers that a closed form takes for each node
BUILT = 1000  # what building a round and looking at it costs for each node
SQUARED = 100  # nodes from which norms are found by iteration


@lru_cache(maxsize=32)
def inner_mixing(
    name: str, nodes: int, seed: int = 0, max_work: float = MAX_WORK
) -> tuple[FloatArray, tuple[int, ...]]:
    """Return the effective mixing times h_1 ... h_n of a topology, and the sizes that would take too long.

    A time is infinite where there is no such topology, where it does not contract, and where it was left out. The work
    goes to powers of two and n first, then to the others from small to large.
    """
    rounds_obstacle(2, name)  # refuses what is no inner topology whatever its size
    entry, parameters = TOPOLOGIES.resolve(name)
    times = np.full(nodes, np.inf)
    times[0] = 1.0
    sizes = [k for k in range(2, nodes + 1) if entry.obstacle(k, **parameters) is None]
    for k in sizes[:1]:
        underlying_rounds(k, name, seed)  # refuses two states a node
    missing = []
    for k in sorted(sizes, key=lambda k: (k & (k - 1) != 0 and k != nodes, k)):
        promise = None if entry.promise is None else entry.promise(k, **parameters)
        if promise is not None and promise.exact and promise.period is not None:
            times[k - 1] = promise.period
            continue
        work = CLOSED * k if name in RULES else BUILT * k + float(k) ** 2 * min(k, SQUARED)
        if work > max_work:
            missing.append(k)
            continue
        max_work -= work
        try:
            if name in RULES:
                times[k - 1] = RULES[name](k)
            else:
                times[k - 1] = effective_mixing_time(Cyclic(underlying_rounds(k, name, seed))).value
        except ConvergenceError:
            missing.append(k)
    times.flags.writeable = False
    return times, tuple(sorted(missing))


def _of_norm(contraction: float, period: int = 1) -> float:
    return period / ((1 - contraction) * (1 + contraction))


def _ring(k: int) -> float:
    # The slowest mode turns by one step round the ring, or by about half a turn a node.
    return _of_norm(max(abs(1 + 2 * cos(2 * pi * f / k)) for f in (1, k // 2)) / 3)


def _torus(k: int) -> float:
    def ends(side: int) -> tuple[float, float, float]:
        """Largest eigenvalue of a ring of that length, adjacency alone, then the next and the least."""
        if side == 2:
            return 1.0, -1.0, -1.0
        return 2.0, 2 * cos(2 * pi / side), 2 * cos(2 * pi * (side // 2) / side)

    (top, next_, least), (other_top, other_next, other_least) = map(ends, rectangle(k))
    slow = max(next_ + other_top, top + other_next)
    return _of_norm(max(abs(1 + slow), abs(1 + least + other_least)) / (1 + top + other_top))


def _exponential(k: int) -> float:
    m = (k - 1).bit_length()
    if k % 2 == 0:  # the eigenvalue (m - 1)/(m + 1) at the mode that turns by half a circle; none is larger
        return (1 + m) ** 2 / (4 * m)
    row = np.zeros(k)
    row[[0, *(1 << j for j in range(m))]] = 1 / (1 + m)
    return _of_norm(float(np.abs(np.fft.fft(row)[1:]).max()))


RULES: dict[str, Callable[[int], float]] = {
    "ring": _ring,
    "torus": _torus,
    "hypercube": _exponential,
    "exponential": _exponential,
    "one-peer-exponential": lambda k: _of_norm(one_peer_exponential_contraction(k), (k - 1).bit_length()),
}
