"""The settings with which a schedule should be trained."""

from __future__ import annotations

from typing import Any

import numpy as np

from topokit.convergence.drift import LEAST_LIMIT, UncorrectableError, drift_rule
from topokit.kinds import Kind
from topokit.kinds.failing import Failing
from topokit.skew import LabelCounts

EQUAL_LABELS = 0.01  # a random split into shares of 100 samples has this heterogeneity
FAILURE_MARGIN = 1.5  # on the least useful gain, because each seed of a run draws other failures


def settings_for(rule: Kind, counts: LabelCounts | None) -> dict[str, Any]:
    """Return the keywords of `topokit_trainer.train` for rounds that do not average exactly, with their failures.

    The drift is corrected wherever the mixer allows that, unless the label counts show that the nodes' data is equal.
    Quasi-global momentum is not chosen: it needs SGD, and whether it is better depends on the model.

    Examples
    --------
    >>> from topokit import design
    >>> [settings_for(design(name, 12).rule, None) for name in ("ring", "directed-ring")]
    [{'correct_drift': True}, {}]
    """
    if counts is not None and heterogeneity(counts) < EQUAL_LABELS:
        return {}
    if isinstance(rule, Failing):  # the mixer gets the schedule without failures, and a simulation gets both
        is_stable = _gain_limit(rule.base) > 0 and _gain_limit(rule) >= FAILURE_MARGIN * LEAST_LIMIT
    else:
        is_stable = _gain_limit(rule) > 0
    return {"correct_drift": True} if is_stable else {}


def _gain_limit(rule: Kind) -> float:
    """Return the largest stable gain of the correction, or 0 if the trainer refuses it."""
    try:
        return drift_rule(rule, "").limit if rule.mixing == "doubly-stochastic" else 0.0
    except UncorrectableError:
        return 0.0


def heterogeneity(counts: LabelCounts | None) -> float:
    """Return the skew of the labels, from 0 (equal or unknown) to 1 (one class per node), as in `topokit.plan`."""
    if counts is None:
        return 0.0
    bias = counts.bias
    return min(float(np.square(bias).sum(axis=1).mean() / (1 - 1 / max(bias.shape[1], 2))), 1.0)
