"""What goes into a model and what comes out: one tensor, or several by name; logits, or these with a loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from topokit.errors import InputError

Outputs = Tensor | tuple[Tensor, ...]

TARGETS = ("labels", "targets")  # their names in a dictionary


class NamedTensors:
    """Tensors that are indexed and moved together: the inputs of a model that takes several."""

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        self.tensors = tensors

    def __getitem__(self, index: Any) -> NamedTensors:
        """Index every tensor."""
        return NamedTensors({name: tensor[index] for name, tensor in self.tensors.items()})


def stacked(parts: Sequence[Any]) -> Any:
    """Stack tensors, or `NamedTensors` name by name."""
    if not isinstance(parts[0], NamedTensors):
        return torch.stack(list(parts))
    return NamedTensors({name: torch.stack([p.tensors[name] for p in parts]) for name in parts[0].tensors})


def placed(inputs: Any, device: torch.device, dtype: torch.dtype) -> Any:
    """Put inputs on a device; floating-point ones take the dtype of the parameters."""
    if isinstance(inputs, NamedTensors):
        return NamedTensors({name: placed(tensor, device, dtype) for name, tensor in inputs.tensors.items()})
    return inputs.to(device, dtype if inputs.is_floating_point() else inputs.dtype)


def take_by_name(model: nn.Module) -> None:
    """Let a model take `NamedTensors`, or a dictionary, as its only argument: as ``model(**tensors)``."""

    def spread(module: nn.Module, args: Any, named: dict[str, Any]) -> Any:
        if not args or not isinstance(args[0], dict | NamedTensors):
            return None
        return (), args[0] if isinstance(args[0], dict) else args[0].tensors

    model.register_forward_pre_hook(spread, with_kwargs=True)


def answer(outputs: Any) -> Outputs:
    """Return the logits that a model has returned, and its loss as well where there is one.

    outputs: logits; a pair of logits and loss; or an object with the attribute `loss`, and `logits` where it has them
    """
    if isinstance(outputs, Tensor):
        return outputs
    if isinstance(outputs, tuple) and len(outputs) == 2:
        logits, loss = outputs
    else:
        loss = getattr(outputs, "loss", None)
        logits = getattr(outputs, "logits", loss)
    if not isinstance(logits, Tensor) or not (loss is None or (isinstance(loss, Tensor) and not loss.ndim)):
        raise InputError(
            f"the model returns {type(outputs).__name__}; it should return logits, a pair (logits, loss), or an object "
            "with the attribute loss"
        )
    return logits if loss is None else (logits, loss)


def collate(samples: Sequence[Any]) -> tuple[Any, Tensor]:
    """Stack samples into a batch: the inputs of a model (Tensor or `NamedTensors`) and its targets.

    Samples are pairs of an input and a target, or dictionaries. A dictionary goes to the model as a whole, and its
    ``labels`` or ``targets`` are the targets; without them those are NaN.
    """
    try:
        if not isinstance(samples[0], Mapping):
            inputs, targets = default_collate(list(samples))
            return inputs, targets
        batch = {name: torch.stack([torch.as_tensor(s[name]) for s in samples]) for name in samples[0]}
    except RuntimeError as error:
        raise InputError(f"samples cannot be stacked into a batch, give them one shape: {error}") from error
    named = [batch[name] for name in TARGETS if name in batch]
    return NamedTensors(batch), named[0] if named else torch.full((len(samples),), nan)
