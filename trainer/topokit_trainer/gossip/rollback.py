"""Notice a rollback, in which a script loads both the model and an optimizer, but not the mixer."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from topokit_trainer.gossip.optimizer_state import call_after_loads
from topokit_trainer.mixer.hooks import WeakHook, register_after_load, remove_lone_hooks
from topokit_trainer.mixer.replica import Replica


class RollbackDetector:
    """Watches ``load_state_dict`` of the model and the optimizers. Without a model, loading an optimizer suffices."""

    def __init__(self, optimizers: Sequence[Optimizer], replica: Replica) -> None:
        model = replica.tensors.owner
        self._has_model = model is not None
        self._has_loaded_model = False
        self._has_loaded_optimizer = False
        self._is_resuming = False
        call_after_loads(self, optimizers, self._after_optimizer_load)
        if model is not None:
            # A script may load the module inside a wrapper, such as that of torch.compile.
            hooks = [register_after_load(module, WeakHook(self._after_model_load)) for module in model.modules()]
            weakref.finalize(self, remove_lone_hooks, *hooks)

    def _after_model_load(self, *_: Any) -> None:
        if not self._is_resuming:
            self._has_loaded_model = True

    def _after_optimizer_load(self, _: Optimizer) -> None:
        if not self._is_resuming:
            self._has_loaded_optimizer = True

    @property
    def is_pending(self) -> bool:
        """Whether there was a rollback since the last `take`."""
        return self._has_loaded_optimizer and (self._has_loaded_model or not self._has_model)

    def consume(self) -> bool:
        """Return `is_pending`, and forget all loads. Call this once per step."""
        was_pending = self.is_pending
        self._has_loaded_model = False
        self._has_loaded_optimizer = False
        self._is_resuming = False
        return was_pending

    def resume(self, *, is_pending: bool) -> None:
        """Restore `is_pending`. Loads before the next `take` belong to the mixer's checkpoint."""
        self._has_loaded_model = is_pending
        self._has_loaded_optimizer = is_pending
        self._is_resuming = True
