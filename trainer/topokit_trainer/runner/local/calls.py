"""Model inputs (one tensor, or several named ones) and outputs (logits, optionally with a loss)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import nan
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from topokit.errors import InputError

Outputs = Tensor | tuple[Tensor, ...]

TARGETS = ("labels", "targets")  # the keys that hold the targets in a dictionary sample


class NamedTensors:
    """Named tensors that are indexed and moved together, as the inputs of a model with several inputs."""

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
    """Move inputs to a device, and cast floating-point inputs to the parameters' dtype."""
    if isinstance(inputs, NamedTensors):
        return NamedTensors({name: placed(tensor, device, dtype) for name, tensor in inputs.tensors.items()})
    return inputs.to(device, dtype if inputs.is_floating_point() else inputs.dtype)


def take_by_name(model: nn.Module) -> None:
    """Make a model accept `NamedTensors` or a dictionary as its only argument, unpacked as keyword arguments."""

    def spread(module: nn.Module, args: Any, named: dict[str, Any]) -> Any:
        if not args or not isinstance(args[0], dict | NamedTensors):
            return None
        return (), args[0] if isinstance(args[0], dict) else args[0].tensors

    model.register_forward_pre_hook(spread, with_kwargs=True)


def answer(outputs: Any) -> Outputs:
    """Extract the logits from a model's output. Return (logits, loss) if the output also has a loss.

    Parameters
    ----------
    outputs : Any
        Logits, a pair (logits, loss), or an object with a `loss` attribute and optionally `logits`.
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
            f"the model returns {type(outputs).__name__}; it should return logits, a pair (logits, loss), or an "
            "object with the attribute 'loss'"
        )
    return logits if loss is None else (logits, loss)


def collate(samples: Sequence[Any]) -> tuple[Any, Tensor]:
    """Stack samples into a batch: the inputs of a model (Tensor or `NamedTensors`) and its targets.

    Samples are (input, target) pairs or dictionaries. All entries of a dictionary are passed to the model. Its
    ``labels`` or ``targets`` entry supplies the targets. If the dictionary has neither entry, the targets are NaN.
    """
    try:
        if not isinstance(samples[0], Mapping):
            inputs, targets = default_collate(list(samples))
            return inputs, targets
        batch = {name: torch.stack([torch.as_tensor(s[name]) for s in samples]) for name in samples[0]}
    except RuntimeError as error:
        raise InputError(
            f"samples cannot be stacked into a batch; they must all have the same shape: {error}"
        ) from error
    named = [batch[name] for name in TARGETS if name in batch]
    return NamedTensors(batch), named[0] if named else torch.full((len(samples),), nan)
