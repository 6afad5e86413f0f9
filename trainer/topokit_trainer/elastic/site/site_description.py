"""Describe a site: its model, the mixer's settings, its optimizers and its schedulers."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import signature
from typing import Any

from torch import Tensor
from torch.optim import Optimizer, lr_scheduler

from topokit.errors import InputError
from topokit.network import Network
from topokit_trainer.common.torch_private import private_scheduler_settings
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.state import IMPLEMENTATION, RunState, steps_per_call
from topokit_trainer.mixer.agreement import Description, first_difference, short_hash
from topokit_trainer.mixer.description import describe_model, fingerprint_of_all
from topokit_trainer.mixer.model_tensors import innermost_optimizer
from topokit_trainer.mixer.settings import Settings, check_resumed

# Arguments of optimizers and schedulers that choose an implementation, or that hold state.
NOT_COMPARED = frozenset({*IMPLEMENTATION, "differentiable", "train_mode", "last_epoch", "verbose"})
# The constants that PyTorch's schedulers keep in the optimizer's groups, and in attributes that no argument names.
SET_BY_SCHEDULERS = ("initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum")
SCHEDULER_PACE = "number of scheduler steps per optimizer step (one per process, if Accelerate prepares the scheduler)"
DERIVED_FROM_ARGUMENTS = ("max_lrs", "min_lrs", "total_size", "step_ratio")


def mixer_settings(topology: str, settings: Settings, network: Network | None) -> dict[str, Any]:
    """Return the settings of a mixer that must be equal on all sites of a run, and that its checkpoints record."""
    links = _digest_of_links(network) if network else "none"
    values = settings.values()
    del values["correct_drift"], values["rounds_per_step"]  # only fixed ranks have these options
    return {"topology": topology, **values, "links file": links}


def _digest_of_links(network: Network) -> str:
    """Hash the fields of `network` that elastic runs use. Checkpoints store the hash, so it must not change."""
    parts = ", ".join(
        f"{name}={getattr(network, name)!r}" for name in ("hosts", "links", "fabric", "overhead", "sites")
    )
    return short_hash(f"Network({parts})")


def describe_checkpoint(state: RunState, ranks: SiteRanks, settings: Mapping[str, Any]) -> Description:
    """Describe what a checkpoint must have in common with the site that loads it."""
    kinds = [type(one).__name__ for one in state.objects]
    return describe_model(state.replica.tensors).with_settings(
        {"number of shards": ranks.shards, **settings, "state": kinds}
    )


def describe_site(base: Description, state: RunState, ranks: SiteRanks, began_with: Description) -> Description:
    """Add to the result of `describe_checkpoint` what a checkpoint replaces or checks by itself.

    Frozen parameters may change during a run, as an EMA teacher's do. A site that has a run's state is therefore
    described by those that the run `began_with`. All ranks of the site call this together.
    """
    frozen = began_with.frozen if state.history else _frozen_fingerprints(base, state, ranks)
    described = base.model_copy(update={"frozen": frozen, "unsaved": state.replica.initial_buffers})
    return described.with_settings(_training_settings(state))


def _frozen_fingerprints(base: Description, state: RunState, ranks: SiteRanks) -> dict[str, str]:
    still_frozen = set(state.replica.still_frozen())
    named = state.replica.tensors.named_parameters().items()
    frozen = {name: p for name, p in named if p in still_frozen and name not in base.quantized}
    own = {name: fingerprint_of_all([parameter]) for name, parameter in frozen.items() if ranks.talks}
    shards = ranks.gather(own)[: ranks.shards]
    return {name: short_hash(" ".join(shard[name] for shard in shards)) for name in frozen}


def _training_settings(state: RunState) -> dict[str, Any]:
    optimizers = [innermost_optimizer(one) for one in state.objects if isinstance(one, Optimizer)]
    others = [_innermost_scheduler(one) for one in state.objects]
    schedulers = filter(_is_from_torch, others)
    settings: dict[str, Any] = {}
    for number, optimizer in enumerate(optimizers):
        name = f"optimizer {number}" if number else "optimizer"
        settings |= _optimizer_settings(name, optimizer, has_trained=bool(state.position.step or optimizer.state))
    for number, scheduler in enumerate(schedulers):
        settings |= _scheduler_settings(f"scheduler {number}" if number else "scheduler", scheduler)
    # A site that joins continues from its donor's count of the scheduler's steps, which must mean the same.
    settings[SCHEDULER_PACE] = max(map(steps_per_call, state.objects), default=1)
    return settings


def _innermost_scheduler(wrapper: Any) -> Any:
    """Return the scheduler inside the wrappers of Accelerate and the callbacks."""
    return _innermost_scheduler(wrapper.scheduler) if hasattr(wrapper, "scheduler") else wrapper


def _optimizer_settings(name: str, optimizer: Optimizer, *, has_trained: bool) -> dict[str, Any]:
    """Return the arguments of the optimizer's constructor, and the values with which its groups began.

    Schedulers and scripts change a group's values, so these say nothing about the start if the optimizer `has_trained`.
    """
    groups = optimizer.param_groups
    defaults = {key: value for key, value in getattr(optimizer, "defaults", {}).items() if key not in NOT_COMPARED}
    settings: dict[str, Any] = {
        name: f"{type(optimizer).__name__} of {type(optimizer).__module__.partition('.')[0]}",
        f"number of parameters in each group of the {name}": [len(group["params"]) for group in groups],
    }
    for key, value in defaults.items():
        if not (has_trained and isinstance(value, Tensor)):  # schedulers change a tensor in place
            settings[f"{key} of the {name}"] = value
    keys = [*SET_BY_SCHEDULERS, *(() if has_trained else defaults)]
    for number, group in enumerate(groups):
        settings |= {f"{key} in group {number} of the {name}": group[key] for key in keys if key in group}
    return settings


def _scheduler_settings(name: str, scheduler: Any) -> dict[str, Any]:
    settings: dict[str, Any] = {name: type(scheduler).__name__}
    if not _is_from_torch(scheduler):
        return settings
    names = {*signature(type(scheduler)).parameters, *DERIVED_FROM_ARGUMENTS} - {*NOT_COMPARED, "optimizer"}
    arguments = {key: value for key, value in vars(scheduler).items() if key in names}
    for function in getattr(scheduler, "lr_lambdas", ()):  # the schedules of transformers are partial functions
        arguments |= getattr(function, "keywords", {})
    arguments |= private_scheduler_settings(scheduler)
    for number, part in enumerate(arguments.get("schedulers", ())):
        settings |= _scheduler_settings(f"part {number} of the {name}", part)
    return settings | {f"{key} of the {name}": value for key, value in arguments.items()}


def _is_from_torch(scheduler: Any) -> bool:
    """Return whether PyTorch defines the scheduler. Others may keep their state under the names of their arguments."""
    return type(scheduler).__module__ == lr_scheduler.__name__


def require_fitting_checkpoint(saved: Description, own: Description) -> None:
    """Compare two results of `describe_checkpoint`. Raise `InputError` if a difference cannot be resumed."""
    if found := first_difference(saved.model_copy(update={"settings": {}}), own):
        raise InputError(
            f"the checkpoint's {found.subject} is {found.here}, and this mixer's is {found.there}; use the same model"
        )
    check_resumed(saved.settings, own.settings)
