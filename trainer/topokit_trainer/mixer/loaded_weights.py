"""Detect weights that are loaded into a model, so that an outer step does not mistake the change for a gradient.

Calls of ``load_state_dict`` are detected at any time. Other writes look like an optimizer step, so they can only be
detected before the first step. To detect them, the parameters are compared with their initial values when the first
gradient arrives, and when the first optimizer step starts. A change within rounding is no load.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from weakref import finalize

import torch
from torch import Tensor, nn

from topokit.system.garbage import release_freed_memory
from topokit_trainer.common.parameters.closeness import BlockSums
from topokit_trainer.common.parameters.rows import ParameterRows, ParameterSlot, real_values
from topokit_trainer.mixer.fingerprints import digest
from topokit_trainer.mixer.weak_hooks import WeakHook, register_after_load, register_before_load, remove_lone_hooks


class LoadedWeights:
    """Keeps a copy of any weights that were loaded into the model since the last step, until `take` is called.

    Attributes
    ----------
    suspended : bool
        Set this to ignore loads while the model temporarily holds other values, such as the averaged model.

    Examples
    --------
    >>> model = nn.Linear(4, 2)
    >>> loaded = LoadedWeights(ParameterRows(model.parameters()), model)
    >>> _ = model.load_state_dict(nn.Linear(4, 2).state_dict())
    >>> loaded.take() is None, loaded.take() is None
    (False, True)
    """

    def __init__(self, rows: ParameterRows, model: nn.Module | None) -> None:
        self.suspended = False
        self._rows = rows
        self._stacks: list[Tensor] | None = None
        self._resumed = False
        # Each parameter's fingerprint before the first load, and after every load.
        self._histories: dict[nn.Parameter, list[bytes]] = {}
        self._loading: dict[nn.Module, list[ParameterSlot]] = {}
        self._slots_of = {} if model is None else _slots_by_module(model, rows)
        before = WeakHook(self._before_load)
        after = WeakHook(self._after_load)
        hooks = [register_before_load(module, before) for module in self._slots_of]
        hooks += [register_after_load(module, after) for module in self._slots_of]

        # None after the first step
        self._at_start: list[BlockSums] | None = [BlockSums.of(slot.parameter) for slot in rows.slots]
        release_freed_memory()  # many small sums lie between the freed temporary tensors, and keep them in memory
        self._saw_gradient = False
        hook = WeakHook(self._on_gradient)
        trained = [slot.parameter for slot in rows.slots if slot.parameter.requires_grad]
        self._gradient_hooks = [parameter.register_post_accumulate_grad_hook(hook) for parameter in trained]
        finalize(self, remove_lone_hooks, *hooks, *self._gradient_hooks)

    def peek(self) -> list[Tensor] | None:
        """Return the stacks as they were right after the last load, or None if nothing was loaded."""
        return None if self._at_start is None and self._swapped_back() else self._stacks

    def _swapped_back(self) -> bool:
        """Return whether other weights were loaded and the originals then restored, as when evaluating an EMA model."""
        histories = list(self._histories.values())
        # A single load counts even if it changes nothing, because torch.distributed.checkpoint writes the weights in
        # place before it calls load_state_dict.
        return bool(histories) and all(map(_is_restored, histories))

    def take(self) -> list[Tensor] | None:
        """Return the result of `peek` and clear it. Call this after every optimizer step."""
        stacks = self.peek()
        self._stacks = None
        self._histories = {}
        self._resumed = False
        self._end_start()
        return stacks

    def resume(self, stacks: list[Tensor] | None) -> None:
        """Restore a saved result of `peek`.

        Further loads before the next step are ignored, because they belong to the same checkpoint.
        """
        self.take()
        self._resumed = True
        if stacks is not None:
            self._stacks = [saved.to(own, copy=True) for saved, own in zip(stacks, self._rows.stacks, strict=True)]

    def restart(self) -> None:
        """Treat the current weights as loaded, and keep watching for further loads."""
        self._resumed = False
        self._histories = {}
        self._copy(self._rows.slots)

    # Before the first step

    def compare_with_start(self) -> None:
        """Treat any change to the initial parameters as loaded weights. After the first step, do nothing."""
        if self._at_start is None or self.suspended:
            return
        unchanged = (sums.match(slot.parameter) for sums, slot in zip(self._at_start, self._rows.slots, strict=False))
        if self._stacks is not None or len(self._at_start) != len(self._rows.slots) or not all(unchanged):
            self._copy(self._rows.slots)
        release_freed_memory()  # the temporary tensors of the sums spread over the parameters' old storage

    def _on_gradient(self, _: Tensor) -> None:
        if not self._saw_gradient and not self.suspended:
            self._saw_gradient = True
            self.compare_with_start()

    def _end_start(self) -> None:
        if self._at_start is not None:
            self._at_start = None
            for hook in self._gradient_hooks:
                hook.remove()

    # load_state_dict

    def _before_load(self, module: nn.Module, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
        # A shallow copy of a module shares the module's hooks, but is not tracked.
        if self._resumed or self.suspended or module not in self._slots_of:
            return
        self._loading[module] = [slot for name, slot in self._slots_of[module].items() if prefix + name in state]
        for slot in self._loading[module]:
            if slot.parameter not in self._histories:
                self._histories[slot.parameter] = [digest(real_values(slot.parameter))]

    def _after_load(self, module: nn.Module, _: Any) -> None:
        slots = self._loading.pop(module, [])
        for slot in slots:
            self._histories[slot.parameter].append(digest(real_values(slot.parameter)))
        if slots:
            self._copy(slots)

    @torch.no_grad()
    def _copy(self, slots: list[ParameterSlot]) -> None:
        """Copy the loaded values from the parameters, not from their master copies, which may not be loaded yet."""
        if self._stacks is None:
            self._stacks = [stack.clone() for stack in self._rows.gather()]
        for slot in slots:
            place = self._stacks[slot.stack][0, slot.columns].as_strided(slot.place.shape, slot.place.stride())
            place.copy_(real_values(slot.parameter))


def _is_restored(history: list[bytes]) -> bool:
    return len(history) > 2 and history[0] == history[-1]


def _slots_by_module(model: nn.Module, rows: ParameterRows) -> dict[nn.Module, dict[str, ParameterSlot]]:
    """Map each module to the slots of its direct parameters, by name. `load_state_dict` may be called on any module."""
    slots = {slot.parameter: slot for slot in rows.slots}
    found = {}
    for module in model.modules():
        own = {name: slots[value] for name, value in module.named_parameters(recurse=False) if value in slots}
        if own:
            found[module] = own
    return found
