"""Support optimizers that update their own copies of the parameters, and then overwrite the model with them.

Such an optimizer undoes every gossip round, unless its master copies are mixed too. `masters_of` finds the copies for
`ParameterRows`, and `UndoneRounds` stops the run if the user has not passed them to the mixer.

Schedule-free optimizers are refused, because no mixer averages their second set of weights.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeAlias

from torch import Tensor, nn
from torch.optim import Optimizer

from topokit.errors import InputError
from topokit_trainer.common.parameters.rows import MasterWeightLookup
from topokit_trainer.mixer.model_tensors import innermost_optimizer

MasterWeights: TypeAlias = Iterable[Tensor] | Mapping[nn.Parameter, Tensor] | MasterWeightLookup


def masters_of(given: MasterWeights | None, parameters: Sequence[nn.Parameter]) -> MasterWeightLookup | None:
    """Return a function that maps a parameter to its master copy or None, and rejects copies of the wrong shape.

    Examples
    --------
    >>> import torch
    >>> weight = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    >>> masters_of([weight.detach().float()], [weight])(weight)
    tensor([1., 1.])
    """
    if given is None:
        return None
    find = _as_function(given, parameters)

    def checked(parameter: nn.Parameter) -> Tensor | None:
        master = find(parameter)
        if master is None or (isinstance(master, Tensor) and master.shape == parameter.shape):
            return master
        found = f"has shape {tuple(master.shape)}" if isinstance(master, Tensor) else f"is a {type(master).__name__}"
        raise InputError(
            f"in master_weights, the copy of a parameter of shape {tuple(parameter.shape)} {found}; pass tensors of "
            "the parameters' shapes, in the order of model.parameters()"
        )

    for parameter in parameters:
        checked(parameter)
    return checked


def _as_function(given: MasterWeights, parameters: Sequence[nn.Parameter]) -> MasterWeightLookup:
    if isinstance(given, Mapping):
        if not all(isinstance(key, Tensor) for key in given):
            raise InputError("the keys of master_weights must be the parameters themselves, not their names")
        return given.get
    if not isinstance(given, Iterable):
        if not callable(given):
            raise InputError(f"master_weights must be tensors, a dict or a function; got {type(given).__name__}")
        return given
    copies = list(given)
    trained = [parameter for parameter in parameters if parameter.requires_grad]
    for owners in (parameters, trained):
        if len(copies) == len(owners):
            return dict(zip(owners, copies, strict=True)).get
    raise InputError(
        f"master_weights has {len(copies)} tensors, but the model trains {len(trained)} parameters; pass one copy for "
        "each, or a dict from parameters to their copies"
    )


def refuse_schedule_free(objects: Iterable[Any]) -> None:
    """Raise `InputError` if one of `objects` is an optimizer that swaps the model's weights in its ``eval()``."""
    # Accelerate's wrapper always has `eval`, so look at the innermost optimizer.
    for optimizer in map(innermost_optimizer, objects):
        if isinstance(optimizer, Optimizer) and hasattr(optimizer, "eval"):
            raise InputError(
                f"{type(optimizer).__name__} is a schedule-free optimizer: it keeps a second set of weights, which "
                "gossip does not average, so the models would drift apart. Use an optimizer such as AdamW, with a "
                "learning-rate schedule"
            )
