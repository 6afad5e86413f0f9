"""Tell a rollback from harmless loads, such as those of a target network or around an evaluation."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.gossip.optimizer_state import call_after_loads
from topokit_trainer.mixer.hooks import WeakHook, remove_lone_hooks
from topokit_trainer.mixer.model_tensors import calls_step_hooks
from topokit_trainer.mixer.replica import Replica

WATCHED = 4  # the most parameters with a checksum, each of which costs two kernels per step
INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Rollback:
    """Notices if training continues from other weights after a load of the model or an optimizer, but not the mixer.

    It compares some of the parameters that have had a gradient with their checksums after the last step or round. A
    load's own hooks come too late for that, because ``torch.distributed.checkpoint`` first writes the weights in place.
    """

    def __init__(self, optimizers: Sequence[Optimizer], replica: Replica) -> None:
        self._replica = replica
        self._is_noted = False
        self._is_resuming = False
        self._has_loaded_optimizer = False
        self._trained: list[nn.Parameter] = []
        self._checksums: dict[nn.Parameter, Tensor] = {}
        replica.watch_loads().take()
        call_after_loads(self, optimizers, self._after_load)
        for optimizer in filter(calls_step_hooks, optimizers):
            before = optimizer.register_step_pre_hook(WeakHook(self.before_update))
            after = optimizer.register_step_post_hook(WeakHook(self._after_step))
            weakref.finalize(self, remove_lone_hooks, before, after)

    def _after_load(self, _: Optimizer) -> None:
        self._has_loaded_optimizer |= not self._is_resuming

    def _after_step(self, *_: Any) -> None:
        known = set(self._trained)
        for parameter in (slot.parameter for slot in self._replica.rows.slots if slot.parameter not in known):
            copies = parameter, self._replica.master_of(parameter)
            if any(x is not None and x.grad is not None for x in copies) and real_values(parameter).numel():
                self._trained.append(parameter)
        self.after_update()

    def before_update(self, *_: Any) -> None:
        """Judge the loads so far. Call this before a round changes the parameters."""
        assert self._replica.loaded is not None
        if not self._replica.loaded.suspended:
            self._is_noted = self.is_pending
            self._replica.loaded.take()
            self._has_loaded_optimizer = self._is_resuming = False

    def after_update(self) -> None:
        """Take new checksums, without waiting for a GPU. Call this when a round has changed the parameters."""
        assert self._replica.loaded is not None
        if not self._replica.loaded.suspended:
            parameters = self._trained or [slot.parameter for slot in self._replica.rows.slots]
            self._checksums = {p: _checksum(p) for p in parameters[:: -(-len(parameters) // WATCHED)]}

    @property
    def is_pending(self) -> bool:
        """Whether there was a rollback since the last `take`."""
        assert self._replica.loaded is not None
        return self._is_noted or any(
            int(_checksum(parameter)) != int(checksum)
            for parameter, checksum in self._checksums.items()
            if self._has_loaded_optimizer or self._replica.loaded.includes(parameter)
        )

    def take(self) -> bool:
        """Return `is_pending`, and clear it."""
        self.before_update()
        was_pending, self._is_noted = self._is_noted, False
        return was_pending

    def resume(self, *, is_pending: bool) -> None:
        """Restore `is_pending`. Loads before the next step belong to the mixer's checkpoint."""
        assert self._replica.loaded is not None
        self._replica.loaded.resume(None)
        self._is_noted = is_pending
        self._has_loaded_optimizer = False
        self._is_resuming = True


def _checksum(parameter: Tensor) -> Tensor:
    """Sum the values' bits as integers, which gives the same result in any order."""
    values = real_values(parameter)
    dtype = INTEGERS[values.element_size()]
    return values.view(dtype).sum(dtype=dtype)
