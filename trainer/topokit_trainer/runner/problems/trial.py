"""Call a problem's function before the run, to find random draws and a wrong optimum."""

from __future__ import annotations

from math import sqrt
from typing import Literal

import numpy as np

from topokit.errors import InputError
from topokit.matrix import FloatArray
from topokit_trainer.common.seeding import seeded_global_rngs
from topokit_trainer.runner.problems.problem import Problem

RandomSource = Literal["none", "global", "own"]  # the generators from which a function draws

NOISE_ESTIMATE_CALLS = 16  # calls that measure the noise of a random function
MAX_STANDARD_ERRORS = 6
TOLERANCE = 1e-5  # relative to the gradients; a solver in float32 gets this close
RANDOM_SOURCE_NOTES = {
    "global": "the problem's function draws random numbers, so gradient_norm is noisy, and results depend on the "
    "number of ranks; the arguments sigma and batch of Problem avoid that",
    "own": "the problem's function has its own random generator or other state, which the run neither seeds nor saves. "
    "Ranks that seed such a generator alike give their nodes the same noise, which does not average out; use the "
    "arguments sigma and batch of Problem, or a global function such as np.random.normal",
}


def detect_random_source(problem: Problem, nodes: int) -> RandomSource:
    """Return which generators make the gradients random. One that ignores the global seed is the function's own."""
    start = np.zeros(problem.dimension)
    with seeded_global_rngs(0):
        first, second = (problem.gradients_at(start, nodes).copy() for _ in range(2))
    if not np.isfinite(first).all():
        raise InputError("the problem's gradients are not finite at the start, x = 0")
    if _are_close(first, second):
        return "none"
    with seeded_global_rngs(0):
        if _are_close(first, problem.gradients_at(start, nodes)):
            return "global"
        return "own"


def _are_close(first: FloatArray, second: FloatArray) -> bool:
    return np.allclose(first, second, rtol=1e-9, atol=1e-12)


@np.errstate(all="ignore")  # a loss that is not smooth may have no gradient at its optimum
def notes_on_optimum(problem: Problem, nodes: int, is_random: bool) -> list[str]:
    """Return a note if the mean gradient at the optimum is not zero. That is no error, since a loss may have a kink."""
    optimum = problem.optimum
    if optimum is None:
        return []
    with seeded_global_rngs(0):
        at_start = problem.gradients_at(np.zeros(problem.dimension), nodes)
        initial = np.linalg.norm(at_start.mean(axis=0))
        of_nodes = np.linalg.norm(at_start) / sqrt(nodes)
        calls = NOISE_ESTIMATE_CALLS if is_random else 1
        means = np.array([problem.gradients_at(optimum, nodes).mean(axis=0) for _ in range(calls)])
    norm = np.linalg.norm(means.mean(axis=0))
    noise = sqrt(means.var(axis=0).sum() / len(means))
    if not norm > TOLERANCE * of_nodes + MAX_STANDARD_ERRORS * noise:
        return []
    return [
        f"the problem's optimum does not seem to minimize the mean loss of these {nodes} nodes: the mean gradient has "
        f"the norm {norm:.3g} there, and {initial:.3g} at the start. Unless the loss has a kink there, "
        "distance_to_optimum and excess_loss are wrong; compute the optimum from the same data and penalty"
    ]
