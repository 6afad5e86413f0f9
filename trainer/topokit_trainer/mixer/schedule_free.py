"""Refuse schedule-free optimizers, whose second set of weights no mixer averages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch.optim import Optimizer

from topokit.errors import InputError
from topokit_trainer.mixer.model_tensors import innermost_optimizer


def refuse_schedule_free(objects: Iterable[Any]) -> None:
    """Raise `InputError` if one of `objects` is an optimizer that swaps the model's weights in its ``eval()``."""
    # Accelerate's wrapper always has `eval`, so look at the innermost optimizer.
    for optimizer in map(innermost_optimizer, objects):
        if isinstance(optimizer, Optimizer) and hasattr(optimizer, "eval"):
            raise InputError(
                f"{type(optimizer).__name__} is a schedule-free optimizer: it keeps a second set of weights, which "
                "gossip does not average, so the models would drift apart. Use an optimizer such as AdamW, with a "
                "learning-rate schedule"
            )
