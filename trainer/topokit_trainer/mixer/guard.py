"""Return a replica to its last outer step if its update is not finite or has exploded; `explosions` has the rule."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from math import sqrt
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from topokit_trainer.common.batches import copies_on_cpu
from topokit_trainer.common.logger import warn
from topokit_trainer.common.mixing.finite import ROUNDS_UNTIL_SECOND_WARNING, finite_rows
from topokit_trainer.common.outer import OuterSteps
from topokit_trainer.common.parameters.buffers import BufferSnapshot
from topokit_trainer.common.parameters.untrained import Kind
from topokit_trainer.mixer.explosions import Update, UpdateHistory
from topokit_trainer.mixer.replica import Replica


class Guard:
    """Measures a replica's updates, and discards the bad ones. The group compares the updates of its replicas.

    All ranks that hold shards of the model must call `are_finite` and `measure` together.

    Parameters
    ----------
    total : callable
        Returns the sum of a number over the shards of the model, so that their ranks come to one verdict.
    optimizers : sequence of Optimizer
        The optimizers to reset, besides those that have stepped. A bad update has spoilt their momentum too.

    Attributes
    ----------
    streak : int
        The number of consecutive updates that were discarded.
    """

    def __init__(self, replica: Replica, total: Callable[[float], float], optimizers: Sequence[Optimizer] = ()) -> None:
        self.streak = 0
        self._replica = replica
        self._total = total
        self._optimizers = optimizers
        self._history = UpdateHistory()
        self._good_buffers = BufferSnapshot()
        self._good_frozen: dict[str, Tensor] = {}  # the frozen parameters that change

    @property
    def _outer(self) -> OuterSteps:
        assert self._replica.outer is not None
        return self._replica.outer

    def are_finite(self, stacks: Sequence[Tensor]) -> bool:
        """Return whether `stacks` have no NaN or Inf in any shard. On a GPU this waits, once in many steps."""
        return not self._total(float(not finite_rows(stacks).all()))

    def measure(self, stacks: Sequence[Tensor], steps: int) -> Update:
        """Return the numbers that describe the change of `stacks` in the `steps` steps since the last outer step."""
        norm = sqrt(self._total(self._outer.squared_update(stacks)))
        return self._history.describe(norm, steps, lambda: sqrt(self._total(self._outer.squared_weights())))

    def accept(self, update: Update) -> None:
        """Add an update that has not exploded to the history."""
        self._history.accept(update)
        if update.norm:
            self.end_streak()

    def end_streak(self) -> None:
        """Record that an update was kept."""
        self.streak = 0

    def discard(self, problem: str) -> None:
        """Restore the slow weights and the remembered buffers, and reset the optimizers. Warn of the `problem`."""
        self._outer.wait_for_device()
        self._outer.undo_update(self._replica.stacks(), row=0)
        self._replica.write_back()
        self._good_buffers.restore()
        self._replica.untrained.write(self._good_frozen)
        self._replica.training.reset_optimizers(self._optimizers)
        self.streak += 1
        if self.streak in (1, ROUNDS_UNTIL_SECOND_WARNING):
            again = (
                f", for the {ROUNDS_UNTIL_SECOND_WARNING}th time in a row"
                if self.streak == ROUNDS_UNTIL_SECOND_WARNING
                else ""
            )
            warn(f"{problem}{again}; it returns to its last outer step, and its optimizer is reset")

    def remember_buffers(self) -> None:
        """Copy the state that is not trained to the CPU, to restore it if the next update is discarded."""
        self._good_buffers = BufferSnapshot(self._replica.tensors.with_buffers)
        state = self._replica.untrained
        changing = state.known_to_change()
        rounds = self._outer.rounds + 1
        if state.is_due(rounds):
            averages = state.changes(name for name in state.names(Kind.MOVING_AVERAGE) if name not in changing)
            state.record(averages, rounds)
            changing.update(averages)
        frozen = state.values(name for name in changing if not state.is_buffer(name))
        self._good_frozen = dict(zip(frozen, copies_on_cpu(list(frozen.values())), strict=True))

    def state_dict(self) -> dict[str, Any]:
        """Return the history of the updates."""
        return asdict(self._history)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the history. An empty state begins a new history."""
        self._history = UpdateHistory(**state)
