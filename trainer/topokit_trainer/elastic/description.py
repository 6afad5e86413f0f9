"""Describe a site: its model, the mixer's settings, its optimizers and its schedulers."""

from __future__ import annotations

import re
import warnings
from ast import literal_eval
from collections.abc import Mapping
from hashlib import sha256
from inspect import signature
from typing import Any

from torch import nn
from torch.optim import Optimizer, lr_scheduler

from topokit.errors import InputError, count
from topokit.network import Network
from topokit_trainer.agreement import Description, first_difference, plain
from topokit_trainer.elastic.site import SiteRanks
from topokit_trainer.elastic.state import RunState
from topokit_trainer.outer import OuterStep
from topokit_trainer.outer.saved_settings import outer_settings, step_settings
from topokit_trainer.parameters.description import describe_model, fingerprint_of_all

LINKS = "links file"
# Arguments of optimizers and schedulers that choose an implementation, or that hold state.
NOT_COMPARED = frozenset({"foreach", "fused", "capturable", "differentiable", "train_mode", "last_epoch", "verbose"})


def mixer_settings(
    topology: str, every: int, outer: OuterStep, compressor: str | None, network: Network | None
) -> dict[str, Any]:
    """Return the settings of a mixer that must be equal on all sites of a run, and in its checkpoints."""
    links = _digest_of_links(network) if network else "none"
    return {"topology": topology, **step_settings(every, outer, compressor), LINKS: links}


def _digest_of_links(network: Network) -> str:
    """Hash the fields of `network` that elastic runs use. Checkpoints store the hash, so it must not change."""
    parts = ", ".join(
        f"{name}={getattr(network, name)!r}" for name in ("hosts", "links", "fabric", "overhead", "sites")
    )
    return _hashed(f"Network({parts})")


def _hashed(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]


def describe_checkpoint(state: RunState, ranks: SiteRanks, settings: Mapping[str, Any]) -> Description:
    """Describe what a checkpoint must have in common with the site that loads it."""
    kinds = [type(one).__name__ for one in state.objects]
    return describe_model(state.tensors).with_settings({"number of shards": ranks.shards, **settings, "state": kinds})


def describe_site(base: Description, state: RunState, ranks: SiteRanks) -> Description:
    """Add to the result of `describe_checkpoint` what a checkpoint replaces or checks by itself.

    All ranks of the site call this together.
    """
    still_frozen = set(state.still_frozen())
    named = state.tensors.named_parameters().items()
    frozen = {name: p for name, p in named if p in still_frozen and name not in base.quantized}
    own = {name: fingerprint_of_all([parameter]) for name, parameter in frozen.items() if ranks.talks}
    shards = ranks.gather(own)[: ranks.shards]
    fingerprints = {name: _hashed(" ".join(shard[name] for shard in shards)) for name in frozen}
    return base.model_copy(update={"frozen": fingerprints}).with_settings(_training_settings(state))


def _training_settings(state: RunState) -> dict[str, Any]:
    optimizers = [_inner(one, "optimizer") for one in state.objects if isinstance(one, Optimizer)]
    others = [_inner(one, "scheduler") for one in state.objects]
    # Other schedulers may keep their state under the names of their arguments.
    schedulers = [one for one in others if type(one).__module__ == lr_scheduler.__name__]
    settings = {}
    for number, optimizer in enumerate(optimizers):
        name = f"optimizer {number}" if number else "optimizer"
        settings |= _optimizer_settings(name, optimizer, has_trained=bool(state.position.step or optimizer.state))
    for number, scheduler in enumerate(schedulers):
        settings |= _scheduler_settings(f"scheduler {number}" if number else "scheduler", scheduler)
    return settings


def _inner(wrapper: Any, attribute: str) -> Any:
    """Return the optimizer or scheduler inside the wrappers of Accelerate, Lightning and the callbacks."""
    return _inner(getattr(wrapper, attribute), attribute) if hasattr(wrapper, attribute) else wrapper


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


def require_fitting_checkpoint(checkpoint: Mapping[str, Any], own: Description, model: nn.Module) -> None:
    """Raise `InputError` if a checkpoint does not fit `own`, the result of `describe_checkpoint`."""
    if "description" in checkpoint:
        saved = Description.model_validate(checkpoint["description"])
    else:
        saved = _description_of_0_2(checkpoint["settings"], own)
        own = own.with_settings({"model": _model_as_in_0_2(model, own)})
    if found := first_difference(saved, own):
        raise InputError(
            f"the checkpoint's {found.subject} is {found.here}, and this mixer's is {found.there}; use the same model "
            "and settings"
        )


def _description_of_0_2(texts: Mapping[str, str], own: Description) -> Description:
    """Convert the settings that checkpoints up to topokit 0.2 have as text. They have only a hash of the tensors."""
    settings: dict[str, Any] = {name: texts[name] for name in ("model", "topology", LINKS)}
    settings["number of local steps"] = int(texts["number of local steps"])
    settings["compressor"] = None if texts.get("compressor", "none") == "none" else texts["compressor"]
    settings["state"] = literal_eval(texts["state"])
    # NumPy 2 writes its numbers as np.float64(0.7).
    settings |= outer_settings(literal_eval(re.sub(r"np\.\w+\((.*?)\)", r"\1", texts["outer step"])))
    links = {settings[LINKS], own.settings[LINKS]}
    is_from_0_1 = "compressor" not in texts
    if is_from_0_1 and len(links) > 1 and "none" not in links:
        # The digest covers the parsed network, and 0.1 did not copy missing values from the reverse direction.
        warnings.warn(
            "topokit 0.1 saved this checkpoint with different links. Either the links file has changed, or it "
            "lists a pair in one direction only, and its values now apply to both directions. The run resumes "
            "with the current links",
            RuntimeWarning,
            stacklevel=4,
        )
        del settings[LINKS]
    return Description(tensors=own.tensors).with_settings(settings)


def _model_as_in_0_2(model: nn.Module, own: Description) -> str:
    size = sum(parameter.numel() for parameter in model.parameters())
    layout = _hashed(repr([(x.shape, x.dtype, x.requires_grad) for x in (*model.parameters(), *model.buffers())]))
    shards = own.settings["number of shards"]
    assert isinstance(shards, int)
    return f"{size} parameters in {count(shards, 'shard')} (layout {layout})"
