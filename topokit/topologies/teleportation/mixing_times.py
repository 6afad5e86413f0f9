"""Effective mixing times of a topology at every number of nodes, by closed forms and Fourier modes where possible."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial, reduce
from typing import Any, NamedTuple

import numpy as np

from topokit.building.find_topology import InnerTopology, find_topology, is_built_in, is_name
from topokit.building.find_weighting import find_weighting
from topokit.building.inputs import Inputs
from topokit.convergence.averaging import one_peer_exponential_contraction
from topokit.convergence.transient import effective_mixing_time
from topokit.errors import ConvergenceError
from topokit.matrix import FloatArray
from topokit.schedule import Schedule
from topokit.topologies.common import rectangle_sides
from topokit.topologies.underlying import (
    inner_topology_size_error,
    is_size_dependent_error,
    underlying_rounds,
    underlying_schedule,
)

MAX_WORK = 1e9  # the budget of arithmetic operations for all sizes together, which takes a few seconds
FORMULA_WORK_PER_NODE = 20  # operations per node to evaluate a closed form
BUILD_WORK_PER_NODE = 1000  # operations per node to build and analyse a round
MIN_ITERATIVE_SOLVER_NODES = 100  # from this number of nodes, norms are computed by an iterative solver
OPTIMAL_WEIGHTS_WORK_FACTOR = 50  # optimal weights take about this many times the work of analysing a round
MAX_LEARNED_GRAPH_NODES = 128  # a learned graph takes seconds for each size, and far longer above this number of nodes


class MixingTimes(NamedTuple):
    """A topology's effective mixing time for each size from 1 to n.

    A time is infinite if the topology does not exist for that size, does not contract, or was skipped.
    """

    times: FloatArray
    skipped: tuple[int, ...]  # these sizes would take too long
    errors: Mapping[int, Exception]  # why the topology could not be built for a size, if only trying shows that


def mixing_times_by_size(
    topology: Any, nodes: int, seed: int = 0, build: Callable[[int], Schedule] | None = None
) -> MixingTimes:
    """Compute the mixing times of a topology, which is anything that `InnerTopology.of` accepts.

    Powers of two and n are computed first, then the other sizes in ascending order. A caller that needs the schedules
    too can pass `build`, which designs the topology for a size, and keep them there.
    """
    inner = InnerTopology.of(topology)
    if isinstance(inner.topology, str) and is_built_in(inner.topology) and inner.weights is None:
        return _cached_mixing_times(inner.topology, nodes, seed)
    return _compute_mixing_times(inner, nodes, seed, build)


@lru_cache(maxsize=32)  # a user's function or file may change between two calls, so only names are cached
def _cached_mixing_times(name: str, nodes: int, seed: int) -> MixingTimes:
    return _compute_mixing_times(InnerTopology(name), nodes, seed)


def _compute_mixing_times(
    inner: InnerTopology, nodes: int, seed: int, build: Callable[[int], Schedule] | None = None
) -> MixingTimes:
    build = build or partial(underlying_schedule, topology=inner, seed=seed)
    times = np.full(nodes, np.inf)
    times[0] = 1.0
    sizes = _supported_sizes(inner, nodes)
    formula = None
    if isinstance(inner.topology, str) and inner.weights is None:
        formula = MIXING_TIME_FORMULAS.get(inner.name)
    exact_periods = _exact_periods_by_size(inner, sizes, seed)
    estimate_work = _make_work_estimator(inner, nodes, has_formula=formula is not None)
    skipped = []
    errors = {}
    work_left = MAX_WORK
    for k in sorted(sizes, key=lambda k: (not _is_priority_size(k, nodes), k)):
        if k in exact_periods:
            times[k - 1] = exact_periods[k]
            continue
        if estimate_work(k) > work_left:
            skipped.append(k)
            continue
        work_left -= estimate_work(k)
        try:
            times[k - 1] = formula(k) if formula else _mixing_time_from_schedule(build(k))
        except ConvergenceError:
            skipped.append(k)
        except Exception as error:
            if not is_size_dependent_error(error):
                raise
            errors[k] = error
    times.flags.writeable = False
    return MixingTimes(times, tuple(sorted(skipped)), dict(sorted(errors.items())))


def _is_priority_size(size: int, nodes: int) -> bool:
    is_power_of_two = size & (size - 1) == 0
    return is_power_of_two or size == nodes


def _supported_sizes(inner: InnerTopology, nodes: int) -> list[int]:
    """Return the sizes from 2 to n for which the topology may exist."""
    if not is_name(inner.topology):
        size = Inputs().read(inner.topology, inner.weights).nodes
        if size > nodes:
            return []
        return [size]
    inner_topology_size_error(2, inner)  # raises if the rounds are random
    entry, parameters = find_topology(inner.topology)
    arguments = entry.arguments(parameters)
    return [k for k in range(2, nodes + 1) if entry.obstacle(k, **arguments) is None]


def _exact_periods_by_size(inner: InnerTopology, sizes: Sequence[int], seed: int) -> dict[int, int]:
    """Return the period of each size for which the family guarantees the exact mean. That is its mixing time."""
    if not is_name(inner.topology) or inner.weights is not None:
        return {}
    entry, parameters = find_topology(inner.topology)
    if entry.promise is None or entry.searches or not sizes:
        return {}
    underlying_rounds(sizes[0], inner, seed)  # raises if the topology keeps two states per node
    if entry.takes_graph:  # such a family never promises the exact mean, and would design each size to say so
        return {}
    promises = {k: entry.promise(k, **parameters) for k in sizes}
    return {k: promise.period for k, promise in promises.items() if promise.exact and promise.period is not None}


def _make_work_estimator(inner: InnerTopology, nodes: int, *, has_formula: bool) -> Callable[[int], float]:
    """Return the function that estimates the work for one size. It counts no seconds, so that results repeat."""
    searches = is_name(inner.topology) and find_topology(inner.topology)[0].searches
    optimises = inner.weights is not None and find_weighting(inner.weights).optimise is not None

    def estimate_work(size: int) -> float:
        if has_formula:
            return FORMULA_WORK_PER_NODE * size
        if searches and not (_is_priority_size(size, nodes) and size <= MAX_LEARNED_GRAPH_NODES):
            return np.inf
        analysis = BUILD_WORK_PER_NODE * size + float(size) ** 2 * min(size, MIN_ITERATIVE_SOLVER_NODES)
        if optimises:
            return OPTIMAL_WEIGHTS_WORK_FACTOR * analysis
        return analysis

    return estimate_work


def _mixing_time_from_schedule(schedule: Schedule) -> float:
    contraction = schedule.claims.period_contraction
    if schedule.claims.exact_averaging:
        contraction = 0.0
    return effective_mixing_time(schedule, contraction=contraction).value


def _mixing_time_from_contraction(contraction: float, period: int = 1) -> float:
    return period / ((1 - contraction) * (1 + contraction))


def _torus_mixing_time(*sides: int) -> float:
    # Each adjacency eigenvalue of a torus is a sum of one eigenvalue per ring. Only the two largest and the smallest
    # eigenvalue of each ring matter.
    ring_eigenvalues = []
    for side in sides:
        degree = min(side - 1, 2)
        modes = np.array([0, 1, side // 2])
        ring_eigenvalues.append(degree * np.cos(2 * np.pi * modes / side))
    eigenvalues = 1 + reduce(np.add.outer, ring_eigenvalues).ravel()
    return _mixing_time_from_contraction(float(np.abs(eigenvalues[1:]).max() / eigenvalues[0]))


def _exponential_mixing_time(k: int) -> float:
    m = (k - 1).bit_length()
    if k % 2 == 0:  # the second-largest eigenvalue modulus is (m - 1)/(m + 1), at the Fourier mode k/2
        return (1 + m) ** 2 / (4 * m)
    row = np.zeros(k)
    offsets = [1 << j for j in range(m)]
    row[[0, *offsets]] = 1 / (1 + m)
    return _mixing_time_from_contraction(float(np.abs(np.fft.fft(row)[1:]).max()))


MIXING_TIME_FORMULAS: dict[str, Callable[[int], float]] = {
    "ring": _torus_mixing_time,
    "torus": lambda k: _torus_mixing_time(*rectangle_sides(k)),
    "hypercube": _exponential_mixing_time,
    "exponential": _exponential_mixing_time,
    "one-peer-exponential": lambda k: _mixing_time_from_contraction(
        one_peer_exponential_contraction(k), (k - 1).bit_length()
    ),
}
