"""The settings with which a schedule should be trained."""

from __future__ import annotations

from typing import Any

import numpy as np

from topokit.analysis.sentences import AMPLIFICATION_REASON
from topokit.convergence.drift import MIN_GAIN_LIMIT, DriftRule, UncorrectableError, drift_rule
from topokit.convergence.expectation import expected_contraction
from topokit.kinds import Drawn, Kind
from topokit.kinds.failing import Failing
from topokit.skew import LabelCounts

MIN_HETEROGENEITY_FOR_DRIFT = 0.01  # a random split into shares of 100 samples has this heterogeneity
GAIN_MARGIN_WITH_FAILURES = 1.5  # on the least useful gain, because each seed of a run draws other failures
MAX_SAFE_CONTRACTION = 0.7  # of the squared error in a random round; such rounds allow several times the least gain
INT8_BYTES_RATIO = (256 + 8) / (4 * 256)  # of the bytes of float32: each group of 256 values has a header of 8 bytes


def settings_for(rule: Kind, counts: LabelCounts | None, rounds_per_step: int = 1) -> dict[str, Any]:
    """Return the keywords of `topokit_trainer.train` for rounds that do not average exactly, with their failures.

    The drift is corrected wherever the mixer allows that, unless the label counts show that the nodes' data is equal.
    Quasi-global momentum is not chosen: it needs SGD, and whether it is better depends on the model.

    Examples
    --------
    >>> from topokit import design
    >>> [settings_for(design(name, 12).rule, None) for name in ("ring", "directed-ring")]
    [{'correct_drift': True}, {}]
    """
    corrects = False
    if may_drift(counts):
        corrects = _random_peers_mix_well(rule) or stable_drift_correction(rule, rounds_per_step) is not None
    return training_keywords(rounds_per_step, corrects=corrects)


def _random_peers_mix_well(rule: Kind) -> bool:
    """Return whether new random peers mix so well that the correction is stable. Drawing their rounds is slow."""
    if not isinstance(rule, Drawn) or rule.mixing != "doubly-stochastic":
        return False
    contraction = expected_contraction(rule)
    return contraction is not None and contraction.value <= MAX_SAFE_CONTRACTION


def training_keywords(rounds_per_step: int, *, corrects: bool) -> dict[str, Any]:
    """Return the keywords for training with or without a correction. Several rounds per step get 8-bit messages."""
    settings: dict[str, Any] = {}
    if corrects:
        settings["correct_drift"] = True
    if rounds_per_step > 1:
        settings["rounds_per_step"] = int(rounds_per_step)
        settings["message_dtype"] = "int8"
    return settings


def may_drift(counts: LabelCounts | None) -> bool:
    """Return whether the nodes' labels differ, or are unknown."""
    return counts is None or heterogeneity(counts) >= MIN_HETEROGENEITY_FOR_DRIFT


def stable_drift_correction(rule: Kind, rounds_per_step: int) -> DriftRule | None:
    """Return the scale and the gain of the correction, or None if the trainer may refuse it."""
    if rule.mixing != "doubly-stochastic":
        return None
    try:
        drift = drift_rule(rule, "", rounds_per_step=rounds_per_step)
    except UncorrectableError:
        return None
    if not isinstance(rule, Failing):
        return drift
    # The mixer gets the schedule without failures, and a simulation gets both.
    has_margin = drift.limit >= GAIN_MARGIN_WITH_FAILURES * MIN_GAIN_LIMIT
    if has_margin and stable_drift_correction(rule.base, rounds_per_step):
        return drift
    return None


def heterogeneity(counts: LabelCounts | None) -> float:
    """Return the skew of the labels, from 0 (equal or unknown) to 1 (one class per node), as in `topokit.plan`."""
    if counts is None:
        return 0.0
    bias = counts.bias
    classes = max(bias.shape[1], 2)
    mean_squared_bias = np.square(bias).sum(axis=1).mean()
    with_one_class_per_node = 1 - 1 / classes
    return min(float(mean_squared_bias / with_one_class_per_node), 1.0)


def amplification_reason(rounds_per_step: int) -> str:
    """Say why a ranking excludes rounds that amplify errors, even if the product of a step's rounds does not."""
    if rounds_per_step == 1:
        return AMPLIFICATION_REASON
    return "single rounds amplify the errors of the 8-bit messages that this ranking assumes"
