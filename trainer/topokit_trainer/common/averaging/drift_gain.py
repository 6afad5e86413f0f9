"""Choose the gain of the drift correction for compressed gossip, in short trial runs.

The correction learns from the public estimates, which lag behind the models. If an estimate follows its model at the
rate omega, a gain above about omega makes the nodes oscillate ever further. That rate can differ between the entries,
as with signs from a user's function. The entries of a trial therefore differ in size.

The lag gives an upper bound, and trials of corrected gossip find the largest stable gain below it. Trials alone would
miss the slow oscillations of signs and of very sparse messages. As without compression, half of that gain is used.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from math import inf

import numpy as np
import torch
from torch import Tensor

from topokit.convergence.drift import CORRECTION_LEAK, MIN_GAIN_LIMIT, UncorrectableError, largest_gain
from topokit.schedule import Schedule
from topokit_trainer.common.averaging.consensus_step import (
    StepSizeTrial,
    create_small_trial,
    distance_from_mean,
    one_thread,
    rounds_per_message,
    tuned_step,
)
from topokit_trainer.common.compression import Codec
from topokit_trainer.common.compression.codec import SeedKey
from topokit_trainer.common.drift import apply_drift_correction_
from topokit_trainer.common.specs import name_of_function, parse_compressor

MAX_GAIN_LIMIT = 1.0
CANDIDATE_FRACTIONS = np.geomspace(1 / 64, 1, 15)  # of the upper bound
GAIN_PER_LEAK = 25  # as on a ring without compression; the leak then leaves 4 % of the drift
MIN_TRIAL_ROUNDS = 200
MEASURED_ROUNDS = 50  # at the end of a trial
MAX_LAG_ROWS = 8  # the number of nodes on which the lag is measured
SIZE_DEVIATION = 1.0  # of the logarithms of the entries' sizes
UNSTABLE_RATIO = 2.0  # a gain is unstable if the nodes end this much further apart than without a correction
STEP_FACTORS = (1.0, 0.7, 0.5)  # a tuned consensus step can be too close to divergence to allow any gain


def with_rotated_signs(compressor: str) -> str:
    """Return the compressor that corrected gossip uses in place of `compressor`.

    Plain signs move all entries of a tensor by one amount. The estimate of a fast entry can therefore lag by as many
    rounds as there are entries, so no useful gain is stable where the loss is flat. A rotation evens out the entries.

    Examples
    --------
    >>> [with_rotated_signs(text) for text in ("sign", "top-k:0.1+sign", "int:4", "mine:sign")]
    ['rotated-sign', 'top-k:0.1+rotated-sign', 'int:4', 'mine:sign']
    """
    if name_of_function(compressor) or parse_compressor(compressor)[-1].name != "sign":
        return compressor
    selection, plus, _ = compressor.rpartition("+")
    return f"{selection}{plus}rotated-sign"


def leak_for_gain(gain: float) -> float:
    """Return the leak for a gain. The usual one would drain a correction that grows as slowly as these do.

    Examples
    --------
    >>> leak_for_gain(0.1), leak_for_gain(1.0)
    (0.004, 0.02)
    """
    return min(gain / GAIN_PER_LEAK, CORRECTION_LEAK)


def tuned_step_and_gain(
    schedule: Schedule, codec: Codec, seed: int, given_step: float | None, on_round: Callable[[], None] = lambda: None
) -> tuple[float, float]:
    """Return the consensus step size, which is tuned unless it is given, and the correction's gain for it.

    `on_round` is called for each round of gossip.

    Raises
    ------
    UncorrectableError
        If no gain is stable.
    """
    if given_step is None:
        uncorrected_step = tuned_step(schedule, codec, codec.make, seed, on_round)
        steps = [factor * uncorrected_step for factor in STEP_FACTORS]
    else:
        steps = [given_step]
    if not codec.segments:  # this rank's shard of the model is empty
        return steps[0], MAX_GAIN_LIMIT / 2
    with one_thread():
        trial = create_small_trial(schedule, codec, seed)
        trial.on_round = on_round
        sizes = trial.generator.lognormal(sigma=SIZE_DEVIATION, size=trial.start.shape[1])
        drift = trial.start * torch.from_numpy(sizes).float()
        bound_from_lag = 1 / max(_lag_in_rounds(trial, drift), 1 / MAX_GAIN_LIMIT)
        for step in steps:
            # The limit without compression accounts for random pauses that are too rare for a trial to show them.
            uncompressed_limit = max(largest_gain(schedule.rule, scale=step), MIN_GAIN_LIMIT)
            if limit := _largest_stable_gain(trial, drift, step, min(bound_from_lag, uncompressed_limit)):
                return step, float(f"{limit / 2:.2g}")
    advice = "use a compressor that loses less, such as 'int:8', or train without the correction"
    if given_step is not None:
        advice = f"pass a smaller consensus step or none, {advice}"
    raise UncorrectableError(
        f"the drift correction is unstable on {schedule.name} with this compressor and the consensus step "
        f"{steps[-1]:.3g}, even with a small gain, because the nodes' public estimates lag too far behind; {advice}"
    )


def _trial_rounds(trial: StepSizeTrial) -> int:
    return max(2 * trial.rounds, MIN_TRIAL_ROUNDS)


def _lag_in_rounds(trial: StepSizeTrial, drift: Tensor) -> float:
    """Return by how many rounds an estimate stays behind a model that moves at a constant speed."""
    # Top-k lags most if all entries move equally fast.
    even = drift[:1].sign() * drift.std()
    lag_of_all = _remaining_difference(trial, even).norm() / even.norm()
    # With signs, the fastest entry falls behind, and its oscillation can grow for thousands of rounds.
    uneven = drift[:MAX_LAG_ROWS]
    lag_of_fastest = _remaining_difference(trial, uneven).abs().max() / uneven.abs().max()
    return max(float(lag_of_all), float(lag_of_fastest)) * rounds_per_message(trial.plans)


def _remaining_difference(trial: StepSizeTrial, velocity: Tensor) -> Tensor:
    """Move models by `velocity` before each of many messages, and return what their estimates lack in the end."""
    estimates = torch.zeros_like(velocity)
    messages = _trial_rounds(trial)
    for number in range(1, messages + 1):
        keys: list[SeedKey] = [(row, 0, number) for row in range(len(velocity))]
        packed = trial.codec.encode([number * velocity], keys, minus=[estimates])
        trial.codec.add_([estimates], None, packed, keys)
    return messages * velocity - estimates


def _largest_stable_gain(trial: StepSizeTrial, drift: Tensor, step: float, highest: float) -> float:
    """Return the largest gain up to `highest` with which drifting nodes stay together, or 0 if there is none."""
    trial_step = min(step / trial.scale, 1.0)
    uncorrected = _final_distance(trial, drift, trial_step, gain=0.0)
    if uncorrected == inf:
        return 0.0

    def is_unstable(gain: float) -> bool:
        distance = _final_distance(trial, drift, trial_step, gain, ceiling=10 * uncorrected)
        return distance > UNSTABLE_RATIO * uncorrected

    candidates: list[float] = (highest * CANDIDATE_FRACTIONS).tolist()
    num_stable = bisect_left(candidates, True, key=is_unstable)
    if not num_stable:
        return 0.0
    return candidates[num_stable - 1] * trial.scale


def _final_distance(trial: StepSizeTrial, drift: Tensor, step: float, gain: float, ceiling: float = inf) -> float:
    """Return the mean consensus error in the last rounds, if the nodes move by `drift` before each round.

    The result is inf if the error exceeds `ceiling`, or the error that the nodes would have without any mixing.
    """
    replicas = trial.new_replicas()
    x = torch.zeros_like(drift)
    correction = torch.zeros_like(drift)
    rounds = _trial_rounds(trial)
    ceiling = min(ceiling, rounds * distance_from_mean(drift))
    distances = []
    for round_number in range(rounds):
        trial.on_round()
        x += drift
        apply_drift_correction_(x, correction, step * gain, leak_for_gain(gain), factor=1.0)
        for block, change in replicas.exchange([x], round_number, totals=[correction]):
            block.add_(change, alpha=step)
        distances.append(distance_from_mean(x))
        if not distances[-1] <= ceiling:  # also true for NaN
            return inf
    return float(np.mean(distances[-MEASURED_ROUNDS:]))
