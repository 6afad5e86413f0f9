"""Check before the first step that a run can load the state that it will save."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import torch

from topokit.errors import InputError
from topokit_trainer.common.logger import warn
from topokit_trainer.common.saved_state import TYPES_ADVICE, why_not_loadable
from topokit_trainer.common.seeding import seeded_global_rngs
from topokit_trainer.runner.local.optimizers import OptimizerFactory, SchedulerFactory
from topokit_trainer.runner.nodes import Nodes


class LoadableStateCheck:
    """Checks the state of the user's optimizer and scheduler, given their factories. Only rank 0 warns, once."""

    def __init__(self, nodes: Nodes, optimizer: OptimizerFactory | None, scheduler: SchedulerFactory | None) -> None:
        self._nodes = nodes
        self._make_optimizer = optimizer
        has_own_parts = optimizer is not None or scheduler is not None
        self._is_needed = has_own_parts and nodes.world.process == 0

    def before_first_step(self) -> None:
        """Check the present state, and that which the optimizer will create in its first step."""
        self.check_present_state()
        is_from_pytorch = type(self._nodes.optimizer.optimizer).__module__.startswith("torch.optim.")
        if self._is_needed and self._make_optimizer is not None and not is_from_pytorch:
            self._check(self._nodes.optimizer.optimizer, self._state_after_trial_step(self._make_optimizer))

    def check_present_state(self) -> None:
        """Check what a checkpoint would hold now."""
        if not self._is_needed:
            return
        optimizer = self._nodes.optimizer.optimizer
        groups: list[dict[str, Any]] = [group | {"params": []} for group in optimizer.param_groups]
        self._check(optimizer, [groups, list(optimizer.state.values())])
        for scheduler in self._nodes.optimizer.schedulers[:1]:
            self._check(scheduler, scheduler.state_dict())

    def _check(self, owner: object, state: Any) -> None:
        obstacle = why_not_loadable(state)
        if obstacle is not None and self._is_needed:
            self._is_needed = False
            name = type(owner).__name__
            warn(f"this run cannot load what it saves, because the state of {name} {obstacle}; {TYPES_ADVICE}")

    def _state_after_trial_step(self, make_optimizer: OptimizerFactory) -> dict[str, Any]:
        """Step a new optimizer on a copy of the model, for half the squared norm of its parameters."""
        device = self._nodes.world.device
        with seeded_global_rngs(0, device):
            model = self._nodes.stacks.copier.independent_copy()
            optimizer: Any = make_optimizer(model)

            def set_gradients() -> torch.Tensor:
                loss = torch.zeros((), device=device)  # a line search needs one that fits the gradients
                for parameter in model.parameters():
                    if parameter.requires_grad:
                        parameter.grad = parameter.detach().clone()
                        loss += parameter.grad.abs().square().sum() / 2
                return loss

            # An optimizer may refuse made-up gradients with any error. Each checkpoint checks the real state.
            with suppress(Exception):
                set_gradients()
                if self._nodes.optimizer.needs_closure:
                    optimizer.step(set_gradients)
                else:
                    optimizer.step()
        state: dict[str, Any] = optimizer.state_dict()
        return state


def require_loadable_model(model: torch.nn.Module) -> None:
    """Check the model's extra state, for a run that reads its result from ``averaged-model.pt``."""
    obstacle = why_not_loadable(model.state_dict())
    if obstacle is not None:
        raise InputError(f"a run on a real clock cannot return a model whose state dict {obstacle}; {TYPES_ADVICE}")
