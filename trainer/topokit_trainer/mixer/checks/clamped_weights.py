"""Warn of a loop that clamps its weights only before a round, which can move them out of their range again.

The mixer does not clamp them itself. It can only guess the bounds, and ranks would guess different ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from weakref import finalize

import torch
from torch import Tensor
from torch.optim import Optimizer

from topokit_trainer.common.batches import copies_on_cpu
from topokit_trainer.common.messages import warn
from topokit_trainer.common.parameters.rows import real_values
from topokit_trainer.mixer.checks.switch import checks_are_on
from topokit_trainer.mixer.checks.training import Training
from topokit_trainer.mixer.hooks import WeakHook, remove_lone_hooks
from topokit_trainer.mixer.model_tensors import ModelTensors, calls_step_hooks

FIRST_ROUND = 8  # weights need some steps to reach a bound
FAR = 8  # units in the last place; a shorter move may be reversed exactly by chance


class ClampedWeights:
    """Warns once if a step begins beyond a parameter's smallest or largest value, and ends exactly on it again.

    It looks at the steps after rounds 8, 16, 32 and so on.
    """

    def __init__(self, parameters: Sequence[Tensor], training: Training, tensors: ModelTensors) -> None:
        self._training = training
        self._tensors = tensors
        self._parameters = [p for p in parameters if real_values(p).numel()] if checks_are_on() else []
        self._rounds = 0
        self._before: Tensor | None = None
        self._used: Tensor | None = None  # the extremes with which the next gradient was computed
        self._stepped: Tensor | None = None  # those right after the step of a trusted optimizer
        self._suspects: set[tuple[int, float]] = set()

    def trust(self, optimizers: Sequence[Optimizer]) -> None:
        """Ignore the values that these optimizers reach by themselves. In a run at rest, each step undoes a round."""
        for optimizer in filter(calls_step_hooks, optimizers if self._parameters else ()):
            hook = optimizer.register_step_post_hook(WeakHook(self._after_trusted_step))
            hooks: Any = hook.hooks_dict_ref()
            hooks.move_to_end(hook.id, last=False)  # the script's own hook may clamp
            finalize(self, remove_lone_hooks, hook)

    def _after_trusted_step(self, *_: Any) -> None:
        if self._before is not None:
            self._stepped = self._extremes()

    def stop(self) -> None:
        """End the check. A round that ends between the backward pass and the step needs none."""
        self._parameters = []
        self._before = None

    def before_round(self) -> None:
        """Call this before a round changes the parameters."""
        number = self._rounds + 1
        if self._parameters and number >= FIRST_ROUND and number.bit_count() == 1:
            self._before = self._extremes()

    def after_round(self) -> None:
        """Call this when a round has changed the parameters."""
        self._rounds += 1
        if self._before is not None:
            self._training.call_before_next_step(self._before_step)

    def _before_step(self) -> None:
        if self._before is not None:
            self._used = self._extremes()

    def after_step(self) -> None:
        """Call this after every optimizer step, before `before_round`."""
        if self._before is not None and self._used is not None:
            self._judge(self._before, self._used)
        self._before = None
        self._used = None
        self._stepped = None

    def _extremes(self) -> Tensor:
        """Return a row with the smallest and the largest value of each parameter."""
        extremes = copies_on_cpu([x for parameter in self._parameters for x in real_values(parameter).aminmax()])
        return torch.stack([x.double() for x in extremes]).view(-1, 2)

    def _judge(self, before: Tensor, used: Tensor) -> None:
        has_returned = self._extremes() == before
        if self._stepped is not None:
            has_returned &= self._stepped != before
        for index, is_upper in has_returned.nonzero().tolist():
            parameter = self._parameters[index]
            bound = float(before[index, is_upper])
            value = float(used[index, is_upper])
            excess = value - bound if is_upper else bound - value
            if not excess > FAR * torch.finfo(parameter.dtype).eps * abs(bound):
                continue
            # Half precision has so few values that one return is no evidence.
            if parameter.element_size() > 2 or (index, bound) in self._suspects:
                self._warn(parameter, bound, value)
                return
            self._suspects.add((index, bound))

    def _warn(self, parameter: Tensor, bound: float, value: float) -> None:
        self.stop()
        name = next(name for name, each in self._tensors.named_parameters().items() if each is parameter)
        warn(
            f"the loop seems to clamp the parameter {name} at {bound:g}, but a round has moved it to {value:g}, and "
            "the next forward pass has used that value. Outer steps, compressors and the drift correction do not keep "
            "a range; clamp again after mix(), and inside averaged()"
        )
