"""Effective mixing times of a topology at every number of nodes, by closed forms and Fourier modes where possible."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, reduce

import numpy as np

from topokit.convergence.averaging import one_peer_exponential_contraction
from topokit.convergence.transient import effective_mixing_time
from topokit.errors import ConvergenceError
from topokit.kinds import Cyclic
from topokit.matrix import FloatArray
from topokit.registry import TOPOLOGIES
from topokit.topologies.common import rectangle
from topokit.topologies.underlying import rounds_obstacle, underlying_rounds

MAX_WORK = 1e9  # the budget of arithmetic operations for all sizes together, which takes a few seconds
FORMULA_WORK = 20  # operations per node to evaluate a closed form
BUILD_WORK = 1000  # operations per node to build and analyse a round
ITERATIVE_FROM = 100  # from this number of nodes, norms are computed by an iterative solver


@lru_cache(maxsize=32)
def inner_mixing(name: str, nodes: int, seed: int = 0) -> tuple[FloatArray, tuple[int, ...]]:
    """Return a topology's effective mixing time for each size from 1 to `nodes`, and the sizes that were skipped.

    Sizes are skipped if they would take too long to compute.

    A mixing time is infinite if the topology does not exist for that size, does not contract, or was skipped. Powers of
    two and n are computed first, then the other sizes in ascending order.
    """
    rounds_obstacle(2, name)  # raises if the name is unknown, or if its rounds are random
    entry, parameters = TOPOLOGIES.resolve(name)
    times = np.full(nodes, np.inf)
    times[0] = 1.0
    sizes = [k for k in range(2, nodes + 1) if entry.obstacle(k, **parameters) is None]
    for k in sizes[:1]:
        underlying_rounds(k, name, seed)  # raises if the topology keeps two states per node
    missing, work_left = [], MAX_WORK
    for k in sorted(sizes, key=lambda k: (k & (k - 1) != 0 and k != nodes, k)):
        promise = None if entry.promise is None else entry.promise(k, **parameters)
        if promise is not None and promise.exact and promise.period is not None:
            times[k - 1] = promise.period
            continue
        work = FORMULA_WORK * k if name in CLOSED_FORMS else BUILD_WORK * k + float(k) ** 2 * min(k, ITERATIVE_FROM)
        if work > work_left:
            missing.append(k)
            continue
        work_left -= work
        try:
            if name in CLOSED_FORMS:
                times[k - 1] = CLOSED_FORMS[name](k)
            else:
                times[k - 1] = effective_mixing_time(Cyclic(underlying_rounds(k, name, seed))).value
        except ConvergenceError:
            missing.append(k)
    times.flags.writeable = False
    return times, tuple(sorted(missing))


def _of_norm(contraction: float, period: int = 1) -> float:
    return period / ((1 - contraction) * (1 + contraction))


def _torus(*sides: int) -> float:
    # Each adjacency eigenvalue of a torus is a sum of one eigenvalue per ring. Only the two largest and the smallest
    # eigenvalue of each ring matter.
    rings = [min(side - 1, 2) * np.cos(2 * np.pi * np.array([0, 1, side // 2]) / side) for side in sides]
    values = 1 + reduce(np.add.outer, rings).ravel()
    return _of_norm(float(np.abs(values[1:]).max() / values[0]))


def _exponential(k: int) -> float:
    m = (k - 1).bit_length()
    if k % 2 == 0:  # the second-largest eigenvalue modulus is (m - 1)/(m + 1), at the Fourier mode k/2
        return (1 + m) ** 2 / (4 * m)
    row = np.zeros(k)
    row[[0, *(1 << j for j in range(m))]] = 1 / (1 + m)
    return _of_norm(float(np.abs(np.fft.fft(row)[1:]).max()))


CLOSED_FORMS: dict[str, Callable[[int], float]] = {
    "ring": _torus,
    "torus": lambda k: _torus(*rectangle(k)),
    "hypercube": _exponential,
    "exponential": _exponential,
    "one-peer-exponential": lambda k: _of_norm(one_peer_exponential_contraction(k), (k - 1).bit_length()),
}
