"""Find the schedulers that Accelerate steps once per process, because it expects fewer steps on more processes."""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import torch.distributed as dist
from torch import Tensor

from topokit_trainer.mixer.checks.training import held_by

LENGTHS = ("T_max", "total_iters", "total_steps")  # the attributes in which PyTorch's schedulers have their lengths
DECAYED = 0.01  # a decay has ended at this fraction of the learning rate; not 0, because some end slightly above it


class PreparedSchedulers:
    """The prepared schedulers of some parameters. They are looked up in the first call of `are_ahead`."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters

    def are_ahead(self, last_step: int) -> bool:
        """Return whether a scheduler has changed a learning rate, and does not seem to allow for its extra steps."""
        changed = (scheduler for scheduler, rates in self._first_rates if _rates(scheduler) != rates)
        return not all(_is_stretched(scheduler, last_step) for scheduler in changed)

    @cached_property
    def _first_rates(self) -> list[tuple[Any, list[float]]]:
        kind: Any = getattr(sys.modules.get("accelerate.scheduler"), "AcceleratedScheduler", None)
        if kind is None or not dist.is_initialized() or dist.get_world_size() == 1:
            return []
        prepared = [each for each in gc.get_referrers(kind) if type(each) is kind]  # optimizers do not know them
        fast = [each.scheduler for each in prepared if each.step_with_optimizer and not each.split_batches]
        return [(each, _rates(each)) for each in fast if set(self._parameters).intersection(held_by(each.optimizer))]


def _rates(scheduler: Any) -> list[float]:
    return [float(group["lr"]) for group in scheduler.optimizer.param_groups]


def _is_stretched(scheduler: Any, last_step: int) -> bool:
    """Return whether a schedule evidently lasts as many steps as Accelerate will take."""
    end = last_step * dist.get_world_size()
    with suppress(Exception):  # the script's function may not be defined that far
        if any(0 <= factor(end) < DECAYED * factor(last_step) for factor in getattr(scheduler, "lr_lambdas", ())):
            return True
    return any(0 < end <= getattr(scheduler, name, 0) for name in LENGTHS)
