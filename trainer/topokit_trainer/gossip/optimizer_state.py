"""Access to the user's optimizers: their learning rates, their loads, and the state that ranks mix."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from topokit_trainer.common.parameters.rows import StateRows, real_values
from topokit_trainer.common.torch_private import copy_each_
from topokit_trainer.mixer.model_tensors import calls_step_hooks
from topokit_trainer.mixer.replica import Replica
from topokit_trainer.mixer.weak_hooks import WeakHook, remove_lone_hooks


def call_after_loads(owner: object, optimizers: Sequence[Optimizer], method: Callable[[Optimizer], None]) -> None:
    """Call a method of `owner` after each ``load_state_dict`` of the optimizers, without keeping `owner` alive."""
    hooks = [optimizer.register_load_state_dict_post_hook(WeakHook(method)) for optimizer in optimizers]
    weakref.finalize(owner, remove_lone_hooks, *hooks)


class LearningRates:
    """The learning rates of an optimizer's last step, even if a scheduler has changed them since."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        # The hook refers only to this dict, so that the optimizer does not keep the mixer alive.
        last: dict[int, Any] = {}
        self._last = last

        def remember(stepping: Optimizer, *_: Any) -> None:
            for index, group in enumerate(stepping.param_groups):
                last[index] = deepcopy(group.get("lr"))  # schedulers change a tensor in place

        if calls_step_hooks(optimizer):
            weakref.finalize(self, optimizer.register_step_pre_hook(remember).remove)

    def of_last_step(self, group: int = 0) -> float:
        """Return a group's rate in the last step, or its current one if there was no step since the last call."""
        return float(self._last.pop(group, self._optimizer.param_groups[group]["lr"]))


class OptimizerBuffers:
    """Reads and writes the tensors that the optimizers keep under `key` in the state of each parameter.

    Groups and buffers are looked up in every call, because ``Optimizer.load_state_dict`` replaces them.
    """

    def __init__(self, optimizers: Sequence[Optimizer], replica: Replica, key: str) -> None:
        self.optimizers = optimizers
        self._replica = replica
        self._key = key

    def groups(self) -> Iterator[tuple[tuple[int, int], dict[str, Any], dict[Tensor, Tensor]]]:
        """Yield each parameter group.

        Before the group come the indices of its optimizer and of itself. After it comes a dict from its mixed
        parameters to the tensors that it holds for them, which may be master copies.
        """
        mixed = self._replica.mixed_parameters()
        owners = {x: parameter for parameter in mixed for x in (parameter, self._replica.master_of(parameter))}
        for number, optimizer in enumerate(self.optimizers):
            for index, group in enumerate(optimizer.param_groups):
                yield (number, index), group, {owners[x]: x for x in group["params"] if x in owners}

    def states(self) -> dict[Tensor, dict[str, Any]]:
        """Return the state of each mixed parameter that has a buffer."""
        states = {}
        for (number, _), _, held in self.groups():
            state = self.optimizers[number].state
            states.update({parameter: state[x] for parameter, x in held.items() if self._key in state.get(x, ())})
        return states

    def read(self, rows: StateRows) -> list[Tensor]:
        """Copy the buffers into `rows`, and return the places for which there is none.

        Where a parameter lives in its row, its buffer does so too from now on.
        """
        states = self.states()
        unshared = {p: state for p, state in states.items() if state[self._key] is not rows.places[p]}
        copy_each_([rows.places[p] for p in unshared], [real_values(state[self._key]) for state in unshared.values()])
        for slot in rows.layout.slots:
            if slot.parameter in unshared and slot.parameter.data_ptr() == slot.address != 0:
                unshared[slot.parameter][self._key] = rows.places[slot.parameter]
        return [place for parameter, place in rows.places.items() if parameter not in states]

    def write(self, rows: StateRows) -> None:
        """Copy `rows` into the buffers."""
        unshared = {p: state[self._key] for p, state in self.states().items() if state[self._key] is not rows.places[p]}
        copy_each_([real_values(buffer) for buffer in unshared.values()], [rows.places[p] for p in unshared])
