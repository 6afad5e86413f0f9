"""The distance of the nodes' models in training with the drift correction.

The deviations of `topokit.skew.steady` get the correction d of `topokit.convergence.drift`, with its scale and gain:

    y = decay e + d + g,    e+ = W y,    d+ = (1 - leak) d + gain (W y - y)
"""

from __future__ import annotations

from itertools import cycle, islice
from math import ceil

import numpy as np

from topokit.convergence.drift import CORRECTION_LEAK, DriftRule, StepOperators
from topokit.skew.counts import LabelCounts
from topokit.skew.disagreement import OWN_BIAS_SQUARED_NORM
from topokit.skew.responses import zero_mean_directions

BURN_IN_STEPS = 150  # three times as long as the correction takes to decay
MEASURED_STEPS = 200
NUM_RANDOM_DIRECTIONS = 16  # of the noise, and of the nodes' own biases


def distance_with_drift_correction(
    steps: StepOperators, drift: DriftRule | None, counts: LabelCounts | None, decay: float
) -> float:
    """Simulate the distance (N B)^(1/2) with the correction `drift`, or with plain steps if that is None.

    N and B are the responses to noise and to the bias of the labels, or to a random bias without `counts`. All
    schedules get the same random numbers, so their ratios are more accurate than their values.

    Examples
    --------
    >>> from topokit import design
    >>> from topokit.convergence.drift import drift_rule
    >>> ring = design("ring", 16).rule
    >>> drifts = None, drift_rule(ring, "")
    >>> [round(distance_with_drift_correction(StepOperators(ring, 1), drift, None, 0.9), 2) for drift in drifts]
    [0.1, 0.01]
    """
    nodes = steps.rule.nodes
    rng = np.random.default_rng(0)
    scale = 1.0
    gain = 0.0
    if drift is not None:
        scale = drift.scaling.scale
        gain = drift.gain()
    bias = zero_mean_directions(nodes, NUM_RANDOM_DIRECTIONS, rng)
    if counts is not None:
        bias = np.hstack((counts.bias, np.sqrt(OWN_BIAS_SQUARED_NORM) * bias))
    g = np.hstack((np.zeros((nodes, NUM_RANDOM_DIRECTIONS)), bias / np.linalg.norm(bias)))
    e = np.zeros_like(g)
    d = np.zeros_like(g)
    squares = []
    measured_steps = steps.count * ceil(MEASURED_STEPS / steps.count)
    for W in islice(cycle(steps.products(scale)), BURN_IN_STEPS + measured_steps):
        noise = rng.standard_normal((nodes, NUM_RANDOM_DIRECTIONS))
        g[:, :NUM_RANDOM_DIRECTIONS] = noise - noise.mean(axis=0)
        y = decay * e + d + g
        e = W @ y
        d = (1 - CORRECTION_LEAK) * d + gain * (e - y)
        squares.append(np.einsum("ij,ij->j", e, e))
    to_noise, to_bias = np.split(np.mean(squares[BURN_IN_STEPS:], axis=0), [NUM_RANDOM_DIRECTIONS])
    return float((1 - decay) * np.sqrt((1 - decay**2) * to_noise.mean() / (nodes - 1) * to_bias.sum()))
