"""The gradient noise that stays in TELEPORTATION's models, from which topokit recommends a number of active nodes.

The models move to random nodes, which turns the nodes' different data into noise. On a noisy quadratic, a model's loss
above the minimum is proportional to the noise that stays in it. Relative to a single model, that is one over the
effective number of neighbours (Vogels et al., "Beyond spectral gap", NeurIPS 2022). A longer run has a lower best
learning rate, so its noise decays more slowly, and spreads over more nodes.

This rule is topokit's, and not that of TELEPORTATION's paper. ``make reproduce NAME=active`` tests it in training.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import ceil, sqrt
from statistics import fmean

import numpy as np

from topokit.convergence.neighbours import effective_neighbours
from topokit.errors import ConvergenceError, InputError
from topokit.schedule import Schedule

# These two constants are fitted to the calibration settings of the reproduction.
DECAYS_PER_RUN = 2  # during a run, old noise shrinks this many times by a factor of e
NOISE_TOLERANCE = 0.01  # this much more noise than the lowest trains about as well

MAX_DECAY = 0.9999  # closer to 1, the covariance is slow to compute, and the recommendation hardly changes
# The noise changes slowly with the number. Beyond 256, even exact averaging gains less than the tolerance.
CANDIDATE_COUNTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 256)


@dataclass(frozen=True)
class Prediction:
    """What a number of active nodes gains and costs.

    Attributes
    ----------
    active : int
        The number of active nodes.
    noise : float
        The gradient noise that stays in a model, as a share of that with one active node.
    messages : float
        The messages of all active nodes in a step, with one hand-over for each model.
    """

    active: int
    noise: float
    messages: float


def noise_decay(iterations: int) -> float:
    """Return the share of a model's noise that remains after one step of a run."""
    return min(iterations / (iterations + DECAYS_PER_RUN), MAX_DECAY)


def candidate_counts(counts: Sequence[int]) -> list[int]:
    """Round each of `CANDIDATE_COUNTS` up to one of the ascending `counts`, or down to the last."""
    positions = {min(bisect_left(counts, candidate), len(counts) - 1) for candidate in CANDIDATE_COUNTS}
    return [counts[position] for position in sorted(positions)]


def predict_noise(
    mixing_times: Mapping[int, float], build: Callable[[int], Schedule], iterations: int
) -> tuple[Prediction, ...]:
    """Predict the noise for each number of active nodes in `mixing_times`. `build` designs the inner topology."""
    decay = noise_decay(iterations)
    predictions = []
    for active, mixing_time in mixing_times.items():
        if mixing_time == 1:  # one round gives the exact mean, so the graph is complete, and slow to build
            predictions.append(Prediction(active, 1 / active, float(active**2)))
            continue
        schedule = build(active)
        messages = active + fmean(W.out_degree.sum() for W in schedule.rounds)
        try:
            noise = 1 / effective_neighbours(schedule, decay).value
        except (ConvergenceError, InputError):  # the covariance is too large, or too ill-conditioned
            noise = simulate_noise(schedule, decay)
        predictions.append(Prediction(active, noise, messages))
    return tuple(predictions)


def simulate_noise(schedule: Schedule, decay: float) -> float:
    """Estimate one over the effective neighbours of a large schedule, from the random walk that defines them."""
    rng = np.random.default_rng(0)
    rounds = [W.to_csr() for W in schedule.rounds]
    periods = ceil(4 / (1 - decay) / len(rounds))  # the variance needs these to come within 2 % of its limit
    values = np.zeros(schedule.nodes)
    variances = []
    for W in rounds * (2 * periods):
        values = W @ (sqrt(decay) * values + sqrt(1 - decay) * rng.standard_normal(schedule.nodes))
        variances.append(values.var())
    return 1 / schedule.nodes + fmean(variances[len(variances) // 2 :])


def fewest_with_low_noise(predictions: Sequence[Prediction]) -> int:
    """Return the fewest active nodes whose noise is within `NOISE_TOLERANCE` of the lowest."""
    lowest = min(prediction.noise for prediction in predictions)
    return min(prediction.active for prediction in predictions if prediction.noise <= lowest + NOISE_TOLERANCE)
