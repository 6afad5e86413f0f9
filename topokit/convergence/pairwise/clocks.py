"""Pairs that average on Poisson clocks, with or without A²CiD², and their simulation."""

from __future__ import annotations

from functools import cached_property
from math import expm1

import numpy as np

from topokit.convergence.acid import AcidConstants, acid_constants_of
from topokit.errors import InputError
from topokit.kinds import Pairwise
from topokit.matrix import FloatArray

MAX_SIMULATED_AVERAGINGS = 10_000_000  # these take minutes


class AcidPairs(Pairwise):
    """A pairwise rule that reports and plots measure with A²CiD². Its file and its rounds are the plain rule's."""

    @cached_property
    def constants(self) -> AcidConstants:
        """The parameters that training uses."""
        return acid_constants_of(self)


def simulate_errors_by_step(rule: Pairwise, steps: int, *, dim: int = 64, seed: int = 0) -> FloatArray:
    """Return the norm of the consensus error of random vectors, at the start and after each step."""
    max_steps = int(MAX_SIMULATED_AVERAGINGS / rule.averagings_per_step)
    if steps > max_steps:
        raise InputError(
            f"cannot simulate {steps} steps of {rule.averagings_per_step:.4g} averagings each; the limit is "
            f"{max_steps} steps"
        )
    values = np.random.default_rng(seed).standard_normal((rule.nodes, dim))
    values -= values.mean(axis=0)
    copies = values.copy()
    rng = np.random.default_rng([rule.seed, 1])  # independent of the values, even if the seeds are equal
    errors = [np.linalg.norm(values)]
    for _ in range(steps):
        num_events = rng.poisson(rule.averagings_per_step)
        pairs = rng.choice(rule.edges, num_events, p=rule.chances).tolist()
        times = np.sort(rng.random(num_events)).tolist()
        if isinstance(rule, AcidPairs):
            _average_with_acid(rule.constants, values, copies, pairs, times)
        else:
            for i, j in pairs:
                values[i] = values[j] = (values[i] + values[j]) / 2
        errors.append(np.linalg.norm(values))
    return np.array(errors)


def _average_with_acid(
    acid: AcidConstants, values: FloatArray, copies: FloatArray, pairs: list[list[int]], times: list[float]
) -> None:
    """Advance the nodes' values and second copies by one step, in which the pairs average at these times."""
    clocks = [0.0] * len(values)

    def relax(node: int, time: float) -> None:
        shift = expm1(-2 * acid.eta * (time - clocks[node])) / 2 * (values[node] - copies[node])
        values[node] += shift
        copies[node] -= shift
        clocks[node] = time

    for (i, j), time in zip(pairs, times, strict=True):
        relax(i, time)
        relax(j, time)
        shift = acid.alpha_tilde * (values[i] - values[j])
        copies[i] -= shift
        copies[j] += shift
        values[i] = values[j] = (values[i] + values[j]) / 2
    for node in range(len(values)):
        relax(node, 1.0)
