"""Select the parameters and buffers of a model that are mixed."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Sequence
from inspect import GEN_CREATED, getgeneratorlocals, getgeneratorstate, isgenerator
from itertools import zip_longest
from typing import Any

import torch
from torch import Tensor, nn

from topokit.errors import InputError
from topokit_trainer.common import torch_private
from topokit_trainer.common.parameters.buffers import UnsavedBuffers, modules_with_unsaved_buffers
from topokit_trainer.common.parameters.rows import NEW_MIXER_ADVICE, local_part
from topokit_trainer.mixer.living_objects import living_objects

# What DDP, torch.compile and activation checkpointing insert into the names of a model's tensors.
WRAPPERS = frozenset({"module", "_orig_mod", "_checkpoint_wrapped_module"})


class ModelTensors:
    """The parameters and buffers that ranks keep in sync. Tensors that DistributedDataParallel ignores are excluded.

    Attributes
    ----------
    model : nn.Module or None
        The model that was passed, or whose ``parameters()`` were. None for any other collection of parameters.
    with_buffers : nn.Module
        The model. Without one, the layers that have running statistics and some of the parameters.
    given : list of nn.Parameter
        All parameters that were passed.
    parameters : list of nn.Parameter
        The synchronized parameters, both trainable and frozen, without duplicates.
    frozen : list of nn.Parameter
        The synchronized parameters that were frozen when this object was created.
    device : torch.device
        The device of the first synchronized parameter.

    Examples
    --------
    >>> model = nn.Linear(4, 2)
    >>> model._ddp_params_and_buffers_to_ignore = ["bias"]
    >>> [tuple(parameter.shape) for parameter in ModelTensors(model).parameters]
    [(2, 4)]
    """

    def __init__(self, given: nn.Module | Iterable[nn.Parameter]) -> None:
        self.model = _model_of(given)
        modules = [] if self.model is None else self.model.modules()
        self._sharded: list[Any] = [module for module in modules if _is_fsdp(module)]
        self.reshard()  # otherwise model.parameters() may return FSDP's temporary unsharded copies
        self.given = _parameters_of(given)
        self.parameters: list[nn.Parameter] = self._common(self.given)
        self.with_buffers = _normalization_layers(self.parameters) if self.model is None else self.model
        self.frozen = [parameter for parameter in self.parameters if not parameter.requires_grad]
        self.device = local_part(self.parameters[0]).device if self.parameters else torch.device("cpu")

    def _common(self, tensors: Iterable[Any]) -> list[Any]:
        own = set() if self.model is None else torch_private.tensors_ignored_by_ddp(self.model)
        return [x for x in dict.fromkeys(tensors) if x not in own and not torch_private.is_ignored_by_ddp(x)]

    def shard(self) -> list[int]:
        """Return this rank's index along each mesh axis on which the model is sharded."""
        sharded: Any = next((x for x in self.parameters if hasattr(x, "placements")), None)
        placements = enumerate(getattr(sharded, "placements", ()))
        return [sharded.device_mesh.get_local_rank(axis) for axis, kind in placements if not kind.is_replicate()]

    def require_shard(self, saved: list[int] | None) -> None:
        """Raise `InputError` if a state has recorded another `shard`. Its tensors may have the right shapes anyway."""
        if saved and (own := self.shard()) and saved != own:
            raise InputError(
                f"the mixer's state belongs to another shard of the model ({saved} instead of {own}). Each rank must "
                "save and load its own state; put dist.get_rank() into the name of its file, or into its key for "
                "torch.distributed.checkpoint"
            )

    def buffers(self) -> list[Tensor]:
        """Return the model's current buffers. Modules may replace their buffers at any time."""
        return self._common(self.with_buffers.buffers())

    def named_parameters(self) -> dict[str, nn.Parameter]:
        """Return `parameters` by their names without wrappers, or by their numbers if the model is unknown."""
        self.reshard()
        names = {} if self.model is None else {p: name for name, p in self.model.named_parameters()}
        return _by_short_name({names.get(p, f"number {k}"): p for k, p in enumerate(self.parameters)})

    def named_buffers(self, *, saved: bool) -> dict[str, Tensor]:
        """Return the buffers that the model's ``state_dict`` has if `saved` is set, and otherwise the other buffers."""
        common = set(self.buffers())
        persistent = {x for module in self.with_buffers.modules() for x in torch_private.persistent_buffers(module)}
        named = self.with_buffers.named_buffers()
        return _by_short_name({name: x for name, x in named if x in common and (x in persistent) == saved})

    def watch_unsaved_buffers(self) -> UnsavedBuffers:
        """Return what saves the changes of the non-persistent `buffers` from now on."""
        ignored = set() if self.model is None else set(self.model.buffers()).difference(self.buffers())
        return UnsavedBuffers(_by_short_name(modules_with_unsaved_buffers(self.model)), ignored)

    def reshard(self) -> None:
        """Make FSDP2 drop its gathered parameters; call this whenever the shards are changed.

        After a forward pass without a backward pass, FSDP2 keeps the gathered parameters and would reuse them.
        """
        for module in self._sharded:
            module.reshard()

    def require_same(self) -> None:
        """Raise `InputError` if the model's parameters have been replaced."""
        if self.model is None:
            return
        if any(hasattr(parameter, "to_local") for parameter in self.given):
            return  # FSDP changes the parameters of a module around each forward pass
        if not all(now is then for now, then in zip_longest(self.model.parameters(), self.given)):
            raise InputError(
                "the model's parameters were replaced after the mixer was created (by a new layer, pruning, a "
                f"parametrization, fully_shard, or load_state_dict with assign=True); {NEW_MIXER_ADVICE}"
            )


def unwrapped(name: str) -> str:
    """Return the name that a module or tensor has in the model without `WRAPPERS`.

    Examples
    --------
    >>> unwrapped("_orig_mod.module.head.weight")
    'head.weight'
    """
    return ".".join(part for part in name.split(".") if part not in WRAPPERS)


def calls_step_hooks(optimizer: Any) -> bool:
    """Return whether an optimizer supports step hooks. Wrappers that skip ``Optimizer.__init__`` do not."""
    try:
        torch.optim.Optimizer.register_step_post_hook(optimizer, lambda *_: None).remove()
    except AttributeError:
        return False
    return True


def innermost_optimizer(wrapper: Any) -> Any:
    """Return the optimizer inside the wrappers of Accelerate, Lightning and Opacus, or else `wrapper` itself."""
    for name in ("optimizer", "original_optimizer"):
        if isinstance(within := getattr(wrapper, name, None), torch.optim.Optimizer):
            return innermost_optimizer(within)
    return wrapper


def _by_short_name(named: dict[str, Any]) -> dict[str, Any]:
    short = {unwrapped(name): tensor for name, tensor in named.items()}
    return short if len(short) == len(named) else named  # a user's own submodule may be called "module"


def _is_fsdp(module: nn.Module) -> bool:
    # Compare class names instead of using isinstance, because importing FSDP takes a second.
    return any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__)


def _model_of(given: Any) -> nn.Module | None:
    """Return the module that was passed, or of which `given` yields all parameters."""
    if isinstance(given, nn.Module):
        return given
    if isgenerator(given) and given.gi_code is nn.Module.parameters.__code__:
        arguments = getgeneratorlocals(given)
        if getgeneratorstate(given) == GEN_CREATED and arguments["recurse"]:
            model: nn.Module = arguments["self"]
            return model
    return None


def living_modules(beside: Iterable[Tensor]) -> list[nn.Module]:
    """Return the modules of this process, with all that hold some of these tensors. A tensor does not know its own."""
    return [x for x in living_objects(nn.Module, beside) if "training" in vars(x)]  # the others are not initialized


def _normalization_layers(parameters: Sequence[nn.Parameter]) -> nn.ModuleList:
    """Return the layers with running statistics that own some of `parameters`, in their order."""
    owners = _normalization_layers_of_each(parameters)
    if any(len(layers) > 1 for layers in owners):
        del owners
        gc.collect()  # a layer may have been replaced by one with the same parameters
        owners = _normalization_layers_of_each(parameters)
    for number, layers in enumerate(owners):
        if len(layers) > 1:
            raise InputError(
                f"parameter number {number} belongs to {len(layers)} normalization layers with different running "
                "statistics, which a list of parameters cannot tell apart; pass the model instead"
            )
    return nn.ModuleList(dict.fromkeys(layer for layers in owners for layer in layers))


def _normalization_layers_of_each(parameters: Sequence[nn.Parameter]) -> list[list[nn.Module]]:
    """Return the layers with running statistics that own each parameter. Those with the same buffers count as one."""
    owners: dict[Tensor, dict[frozenset[Tensor], nn.Module]] = {parameter: {} for parameter in parameters}
    for layer in living_modules(parameters):
        if vars(layer).get("track_running_stats"):
            for parameter in layer.parameters(recurse=False):
                if parameter in owners:
                    owners[parameter][frozenset(layer.buffers())] = layer
    return [list(layers.values()) for layers in owners.values()]


def _parameters_of(given: Any) -> list[nn.Parameter]:
    if isinstance(given, nn.Module):
        return list(given.parameters())
    parameters = list(given) if isinstance(given, Iterable) else [given]
    for parameter in parameters:
        if not isinstance(parameter, nn.Parameter):
            raise InputError(
                f"the first argument must be the model, or its parameters(); got {type(parameter).__name__}"
            )
    return parameters
