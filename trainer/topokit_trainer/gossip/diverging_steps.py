"""Refuse a new run of fixed ranks that is known to diverge. A stored run continues as it began.

Only the first step shows whether a state was loaded, and whether the rounds overlap. So that step checks, before it
sends anything.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from topokit.convergence.diverging_steps import why_steps_diverge
from topokit.errors import InputError
from topokit_trainer.common.momentum import uses_nesterov
from topokit_trainer.mixer.combinations import Combination


def refuse_diverging_steps(combination: Combination, optimizers: Sequence[Optimizer], *, overlaps: bool) -> None:
    """Raise `InputError` if `why_steps_diverge` applies to the mixer."""
    schedule = combination.schedule
    settings = combination.settings
    # Compression and the drift correction choose a stable fraction of the weights.
    if schedule is None or combination.way != "round" or settings.correct_drift:
        return
    momentum = 0.0
    if settings.momentum_mixing == "quasi-global":
        momentum = max(float(group["momentum"]) for optimizer in optimizers for group in optimizer.param_groups)
    why = why_steps_diverge(
        schedule.rule,
        schedule.name,
        settings.rounds_per_step,
        scales_weights=settings.scale_weights,
        mixed_momentum=settings.momentum_mixing == "mixed",
        quasi_global_momentum=momentum,
        nesterov=all(map(uses_nesterov, optimizers)),
        overlapped=overlaps,
    )
    if why:
        raise InputError(why)
