"""Refuse schedule-free optimizers, whose second set of weights no mixer averages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch.optim import Optimizer

from topokit.errors import InputError


def refuse_schedule_free(objects: Iterable[Any]) -> None:
    """Raise `InputError` if one of `objects` is an optimizer that swaps the model's weights in its ``eval()``."""
    for optimizer in objects:
        # Accelerate's wrapper always has `eval`, so look at the innermost optimizer.
        while isinstance(within := getattr(optimizer, "optimizer", None), Optimizer):
            optimizer = within
        if isinstance(optimizer, Optimizer) and hasattr(optimizer, "eval"):
            raise InputError(
                f"{type(optimizer).__name__} is a schedule-free optimizer: it keeps a second set of weights, which "
                "gossip does not average, so the models would drift apart. Use an optimizer such as AdamW, with a "
                "learning-rate schedule"
            )
