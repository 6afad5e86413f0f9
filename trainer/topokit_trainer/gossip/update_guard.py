"""Leave an exploded update out of the outer steps of fixed ranks. The module `explosions` has the rule.

Before each exchange, every rank writes the norm of its update to the launcher's store, and waits for no answer. Only a
rank whose own history makes its update suspect waits for the norms of the others.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import asdict
from math import sqrt
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from topokit_trainer.explosions import Update, UpdateHistory, explosion
from topokit_trainer.gossip.coordinator import Coordinator
from topokit_trainer.gossip.ranks import TIMEOUTS
from topokit_trainer.outer import OuterSteps
from topokit_trainer.parameters.model_tensors import ModelTensors
from topokit_trainer.parameters.rows import real_values, writable


class UpdateGuard:
    """Judges this rank's updates. All ranks must call `undo_if_exploded` and `has_exploded` in the same order."""

    def __init__(self, outer: OuterSteps, tensors: ModelTensors, coordinator: Coordinator) -> None:
        self._outer = outer
        self._tensors = tensors
        self._coordinator = coordinator
        self._history = UpdateHistory()
        self._good_buffers: list[Tensor] = []

    def undo_if_exploded(self, stacks: Sequence[Tensor], round_number: int) -> bool:
        """Return to the last outer step if the update has exploded, and return whether it has."""
        update, why = self._judge(stacks, round_number)
        if not why:
            self._history.accept(update)
            self.remember_buffers()
            return False
        self._outer.undo_update(stacks, row=0)
        self._restore_buffers()
        self._warn(
            f"round {round_number} of gossip: {why}; the rank returns to its last outer step; check its learning rate "
            "and its data, and call optimizer.state.clear() whenever mix() or finish() returns a Round with "
            "replaced=True"
        )
        return True

    def has_exploded(self, stacks: Sequence[Tensor], round_number: int) -> bool:
        """Return whether the steps since the last round must be left out of the averaged model. Nothing is changed."""
        _, why = self._judge(stacks, round_number)
        if why:
            self._warn(f"the averaged model: {why}")
        return bool(why)

    def _warn(self, of_what: str) -> None:
        warnings.warn(f"rank {self._coordinator.world.rank} is left out of {of_what}", RuntimeWarning, stacklevel=6)

    def _judge(self, stacks: Sequence[Tensor], round_number: int) -> tuple[Update, str]:
        outer = self._outer
        norm = self._norm(outer.squared_update(stacks))
        update = self._history.describe(norm, outer.pace, lambda: self._norm(outer.squared_weights()))
        self._coordinator.share(update)
        if not update.is_suspect:
            return update, ""
        with self._coordinator.waiting(round_number):
            others = self._coordinator.shared_by_others(TIMEOUTS["cpu"])
        return update, explosion(update, [Update(*numbers) for numbers in others])

    def _norm(self, square: float) -> float:
        """Return the norm over all shards of the model, so that the ranks that hold them come to one verdict."""
        sharded: Any = next((p for p in self._tensors.parameters if hasattr(p, "placements")), None)
        for axis, placement in enumerate(getattr(sharded, "placements", ())):
            if not placement.is_replicate():
                total = torch.tensor(square, dtype=torch.float64, device=self._coordinator.world.device)
                dist.all_reduce(total, group=sharded.device_mesh.get_group(axis))
                square = float(total)
        return sqrt(square)

    # Buffers, such as BatchNorm's statistics, explode together with the parameters.

    def _buffers(self) -> list[Tensor]:
        floating = [x for x in self._tensors.buffers() if x.is_floating_point() and x.layout == torch.strided]
        return [writable(real_values(x)) for x in floating]

    def remember_buffers(self) -> None:
        """Copy the buffers to the CPU, to restore them if the next update explodes."""
        self._good_buffers = [buffer.to("cpu", copy=True) for buffer in self._buffers()]

    def _restore_buffers(self) -> None:
        for buffer, good in zip(self._buffers(), self._good_buffers, strict=False):
            if buffer.shape == good.shape and not buffer.is_inference():  # otherwise it is a cache
                buffer.copy_(good)

    def state_dict(self) -> dict[str, Any]:
        """Return the history of this rank's updates."""
        return asdict(self._history)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the history. An empty state begins a new history."""
        self._history = UpdateHistory(**state)
