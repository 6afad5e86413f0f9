"""Describe a site: its model, the mixer's settings, its optimizers and its schedulers."""

from __future__ import annotations

from collections.abc import Mapping
from inspect import signature
from typing import Any

from torch.optim import Optimizer, lr_scheduler

from topokit.errors import InputError
from topokit.network import Network
from topokit_trainer.elastic.site.ranks import SiteRanks
from topokit_trainer.elastic.site.state import RunState
from topokit_trainer.mixer.agreement import Description, first_difference, plain, short_hash
from topokit_trainer.mixer.description import describe_model, fingerprint_of_all
from topokit_trainer.mixer.model_tensors import innermost_optimizer
from topokit_trainer.mixer.settings import Settings, check_resumed

# Arguments of optimizers and schedulers that choose an implementation, or that hold state.
NOT_COMPARED = frozenset({"foreach", "fused", "capturable", "differentiable", "train_mode", "last_epoch", "verbose"})


def mixer_settings(topology: str, settings: Settings, network: Network | None) -> dict[str, Any]:
    """Return the settings of a mixer that must be equal on all sites of a run, and that its checkpoints record."""
    links = _digest_of_links(network) if network else "none"
    return {"topology": topology, **settings.values(), "links file": links}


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


def describe_site(base: Description, state: RunState, ranks: SiteRanks) -> Description:
    """Add to the result of `describe_checkpoint` what a checkpoint replaces or checks by itself.

    All ranks of the site call this together.
    """
    still_frozen = set(state.replica.still_frozen())
    named = state.replica.tensors.named_parameters().items()
    frozen = {name: p for name, p in named if p in still_frozen and name not in base.quantized}
    own = {name: fingerprint_of_all([parameter]) for name, parameter in frozen.items() if ranks.talks}
    shards = ranks.gather(own)[: ranks.shards]
    fingerprints = {name: short_hash(" ".join(shard[name] for shard in shards)) for name in frozen}
    return base.model_copy(update={"frozen": fingerprints}).with_settings(_training_settings(state))


def _training_settings(state: RunState) -> dict[str, Any]:
    optimizers = [innermost_optimizer(one) for one in state.objects if isinstance(one, Optimizer)]
    others = [_innermost_scheduler(one) for one in state.objects]
    # Other schedulers may keep their state under the names of their arguments.
    schedulers = [one for one in others if type(one).__module__ == lr_scheduler.__name__]
    settings: dict[str, Any] = {}
    for number, optimizer in enumerate(optimizers):
        name = f"optimizer {number}" if number else "optimizer"
        settings |= _optimizer_settings(name, optimizer, has_trained=bool(state.position.step or optimizer.state))
    for number, scheduler in enumerate(schedulers):
        settings |= _scheduler_settings(f"scheduler {number}" if number else "scheduler", scheduler)
    return settings


def _innermost_scheduler(wrapper: Any) -> Any:
    """Return the scheduler inside the wrappers of Accelerate and the callbacks."""
    return _innermost_scheduler(wrapper.scheduler) if hasattr(wrapper, "scheduler") else wrapper


def _optimizer_settings(name: str, optimizer: Optimizer, *, has_trained: bool) -> dict[str, Any]:
    """Return the hyperparameters with which the optimizer began.

    Schedulers and scripts change hyperparameters during training. If the optimizer `has_trained`, a value that is not
    its constructor's says nothing about the start, and is left out.
    """
    groups = optimizer.param_groups
    settings: dict[str, Any] = {
        name: f"{type(optimizer).__name__} of {type(optimizer).__module__.partition('.')[0]}",
        f"number of parameters in each group of the {name}": [len(group["params"]) for group in groups],
    }
    for number, group in enumerate(groups):
        where = f"of the {name}" if len(groups) == 1 else f"in group {number} of the {name}"
        for key, default in getattr(optimizer, "defaults", {}).items():
            if key in NOT_COMPARED or key not in group:
                continue
            if key == "lr" and "initial_lr" in group:
                settings[f"lr {where}"] = group["initial_lr"]
            elif not has_trained or plain(group[key]) == plain(default):
                settings[f"{key} {where}"] = group[key]
    return settings


def _scheduler_settings(name: str, scheduler: Any) -> dict[str, Any]:
    arguments = {key: value for key, value in vars(scheduler).items() if key in signature(type(scheduler)).parameters}
    for function in getattr(scheduler, "lr_lambdas", ()):  # the schedules of transformers are partial functions
        arguments |= getattr(function, "keywords", {})
    compared = {key: value for key, value in arguments.items() if key not in {*NOT_COMPARED, "optimizer"}}
    return {name: type(scheduler).__name__} | {f"{key} of the {name}": value for key, value in compared.items()}


def require_fitting_checkpoint(saved: Description, own: Description) -> None:
    """Compare two results of `describe_checkpoint`. Raise `InputError` if a difference cannot be resumed."""
    if found := first_difference(saved.model_copy(update={"settings": {}}), own):
        raise InputError(
            f"the checkpoint's {found.subject} is {found.here}, and this mixer's is {found.there}; use the same model"
        )
    check_resumed(saved.settings, own.settings)
