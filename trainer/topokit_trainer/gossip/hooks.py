"""Run gossip from optimizer hooks, so that the training loop needs no change."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from traceback import walk_stack
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from topokit.errors import InputError
from topokit.schedule import Schedule
from topokit_trainer.common.logger import warn
from topokit_trainer.common.torch_private import exclude_from_compile, observe_all_optimizers
from topokit_trainer.gossip.mixer import GossipMixer
from topokit_trainer.mixer.checks.missed_rounds import PATIENCE
from topokit_trainer.mixer.checks.training import held_by
from topokit_trainer.mixer.master_weights import refuse_schedule_free
from topokit_trainer.mixer.model_tensors import calls_step_hooks, innermost_optimizer
from topokit_trainer.mixer.weak_hooks import never_copied


@contextmanager
def gossip(
    model: nn.Module,
    optimizer: Optimizer,
    schedule: str | Path | Schedule,
    *,
    overlap: bool = False,
    scaler: GradScaler | None = None,
    **options: Any,
) -> Iterator[GossipMixer]:
    """Gossip in every optimizer step inside a ``with`` block.

    Parameters
    ----------
    model : Module
    optimizer : Optimizer
        If there are several optimizers, pass the one that steps last. The rounds also follow its inner optimizer, as
        with SAM, and a new optimizer of the same parameters.
    schedule, **options
        As for `GossipMixer`.
    overlap : bool
        Whether messages travel while the gradient is computed, as with `GossipMixer.start` and `GossipMixer.finish`;
        otherwise each step works like `GossipMixer.mix`.
    scaler : GradScaler, optional
        The scaler that steps the optimizer. By default, ``GradScaler.step`` is wrapped for all scalers in the block.

    Yields
    ------
    GossipMixer
        Use `GossipMixer.paused` to suspend gossip.

    Notes
    -----
    A step that `torch.amp.GradScaler` skips on this rank, because its gradients are not finite, counts like any
    other step, since the peers still wait for this rank. The dummy step with which `torch.distributed.checkpoint`
    initializes the optimizer's state does not count. Put other dummy steps in `GossipMixer.paused`.

    With TELEPORTATION, ranks that are not `GossipMixer.active` must call ``optimizer.step()`` too. They may skip the
    forward and backward passes.

    Examples
    --------
    >>> model = nn.Linear(4, 2)
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> with gossip(model, optimizer, "one-peer-exponential") as mixer:
    ...     for _ in range(3):
    ...         optimizer.zero_grad()
    ...         model(torch.ones(1, 4)).sum().backward()
    ...         optimizer.step()
    >>> mixer.rounds
    3
    """
    optimizer = _unwrap_optimizer(optimizer)
    mixer = GossipMixer(model, schedule, optimizer=optimizer, **options)
    if mixer.size > 1:
        refuse_schedule_free([optimizer])

    def before_forward(module: nn.Module, inputs: Any) -> None:
        if module.training and torch.is_grad_enabled() and not mixer.under_way:
            mixer.start()

    def around_step(stepping: Optimizer) -> None:
        if not _is_training_step(stepping):
            return
        if overlap:
            mixer.finish()
        else:
            mixer.mix()

    with ExitStack() as hooks:
        hooks.callback(mixer._replica.training.end)
        if overlap:
            hooks.enter_context(never_copied(model.register_forward_pre_hook(exclude_from_compile(before_forward))))
        steps = _OptimizerStepHooks(optimizer, around_step, hooks, acts_before=overlap)
        _report_skipped_steps(steps, scaler, hooks)
        yield mixer


class _OptimizerStepHooks:
    """Calls `callback` in each step of the `given` optimizer, or of one that replaces it, until `hooks` is closed."""

    def __init__(
        self, given: Optimizer, callback: Callable[[Optimizer], None], hooks: ExitStack, *, acts_before: bool
    ) -> None:
        self.step_count = 0  # the steps of all optimizers
        self._given = given
        self._callback = callback
        self._acts_before = acts_before
        self._hooked_optimizer = given
        self._has_stepped = False
        self._has_other_optimizer = False  # whether another optimizer has stepped the same parameters
        self._takes_turns = False  # whether the given optimizer has stepped after that, and so was not replaced
        self._is_stepping = False
        self._has_acted = False  # in the present step
        self._seen: WeakSet[Optimizer] = WeakSet()
        self._step_hooks = hooks.enter_context(ExitStack())
        self._move_hooks_to(given)
        hooks.enter_context(observe_all_optimizers(exclude_from_compile(self._choose_optimizer)))

    def _move_hooks_to(self, optimizer: Optimizer) -> None:
        self._hooked_optimizer = optimizer
        self._step_hooks.close()
        if self._acts_before:
            self._step_hooks.enter_context(optimizer.register_step_pre_hook(exclude_from_compile(self._before_step)))
        self._step_hooks.enter_context(optimizer.register_step_post_hook(exclude_from_compile(self._after_step)))

    def _choose_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        self.step_count += 1
        if self._is_stepping:  # the hooked optimizer's step calls an inner optimizer
            return
        if self._is_given_optimizer(optimizer):
            self._switch_back_to(optimizer)
        elif optimizer is not self._hooked_optimizer and self._replaces_hooked_optimizer(optimizer):
            self._move_hooks_to(optimizer)
        self._is_stepping = optimizer is self._hooked_optimizer

    def _is_given_optimizer(self, optimizer: Optimizer) -> bool:
        """Return whether this is the given optimizer, or its inner one, which SAM steps."""
        return optimizer is self._given or any(optimizer is x for x in vars(self._given).values())

    def _switch_back_to(self, given: Optimizer) -> None:
        self._takes_turns = self._has_other_optimizer
        if given is self._hooked_optimizer:
            return
        if not self._is_given_optimizer(self._hooked_optimizer):
            warn(
                "gossip() ran rounds in the steps of a new optimizer, but the given one has stepped again, so only its "
                "steps count from now on; to choose the steps yourself, call GossipMixer.mix()"
            )
        self._move_hooks_to(given)

    def _replaces_hooked_optimizer(self, optimizer: Optimizer) -> bool:
        if self._takes_turns or (self._has_stepped and optimizer in self._seen):
            return False
        self._seen.add(optimizer)
        if set(held_by(optimizer)).isdisjoint(held_by(self._hooked_optimizer)):
            return False
        self._has_other_optimizer = True
        # an inner loop may precede the given optimizer's first step
        return self._has_stepped or self.step_count >= PATIENCE

    def _before_step(self, *_: Any) -> None:
        # Both hooks run twice if a subclass calls the step of its base class.
        if not self._has_acted:
            self._callback(self._hooked_optimizer)
            self._has_acted = True

    def _after_step(self, *_: Any) -> None:
        self._has_acted = False
        is_due = self._is_stepping and not self._acts_before
        self._is_stepping = False
        self._has_stepped = True
        if is_due:
            self._callback(self._hooked_optimizer)

    def handle_skipped_step(self, optimizer: Optimizer) -> None:
        """Treat a step that was skipped like one that was taken."""
        self._choose_optimizer(optimizer)
        if optimizer is self._hooked_optimizer:
            if self._acts_before:
                self._before_step()
            self._after_step()


def _unwrap_optimizer(wrapper: Optimizer) -> Optimizer:
    """Unwrap the optimizer that takes the steps and calls step hooks. Accelerate's wrapper does not call hooks."""
    optimizer: Optimizer = innermost_optimizer(wrapper)
    if not calls_step_hooks(optimizer):
        raise InputError(
            f"a {type(optimizer).__name__} calls no hooks when it steps: pass the wrapped optimizer to gossip(), or "
            "call GossipMixer.mix() after each step"
        )
    return optimizer


def _is_training_step(optimizer: Optimizer) -> bool:
    """Return whether the current optimizer step is a real training step.

    `torch.distributed.checkpoint` initializes the optimizer's state by a step with zero gradients and learning rates.
    Only the caller tells it from a real step: at the start of a warm-up, one rank's gradients may be zero too.
    """
    if any(group.get("lr", 1.0) != 0 for group in optimizer.param_groups):
        return True
    callers = (frame.f_globals.get("__name__") for frame, _ in walk_stack(None))
    return "torch.distributed.checkpoint.state_dict" not in callers


def _report_skipped_steps(steps: _OptimizerStepHooks, scaler: GradScaler | None, hooks: ExitStack) -> None:
    """Tell `steps` whenever a `GradScaler` skips a step, since no step hooks run then. Closing `hooks` undoes this."""
    owner: Any = GradScaler if scaler is None else scaler
    original = owner.step

    def step(*arguments: Any, **more: Any) -> Any:
        taken = steps.step_count
        result = original(*arguments, **more)
        for argument in (*arguments, *more.values()):
            if steps.step_count == taken and calls_step_hooks(argument):
                steps.handle_skipped_step(argument)
        return result

    if "step" in vars(owner):
        hooks.callback(setattr, owner, "step", original)
    else:
        hooks.callback(delattr, owner, "step")
    owner.step = step
