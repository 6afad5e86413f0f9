"""Tell the user if training mode will change the statistics of a normalization layer that was meant to be frozen."""

from __future__ import annotations

from collections.abc import Collection

from torch import nn


def norms_in_evaluation_mode(model: nn.Module) -> list[str]:
    """Return the names of the layers that have running statistics, and do not update them in their present mode."""
    layers = model.named_modules()
    return [name for name, layer in layers if getattr(layer, "track_running_stats", False) and not layer.training]


def notes_on_frozen_norms(
    model: nn.Module, arrived_in_evaluation_mode: list[str], trained: Collection[str]
) -> list[str]:
    """Return a note if ``model.train()`` has switched a frozen layer to training mode.

    `trained` has the names of the parameters that the optimizer trains.
    """
    layers = dict(model.named_modules())
    for name in arrived_in_evaluation_mode:
        if layers[name].training and _is_frozen(name, layers, trained):
            return [
                f"the frozen layer {name} was in evaluation mode, but model.train() has put it into training mode, as "
                "in a plain loop, so its running statistics will change. To keep them, override train() in your "
                "model: call super().train(mode), then eval() on the frozen layers, and return self"
            ]
    return []


def _is_frozen(name: str, layers: dict[str, nn.Module], trained: Collection[str]) -> bool:
    """Return whether a layer is not trained. For a layer without parameters, the module around it decides."""
    while name and not list(layers[name].parameters()):
        name = name.rpartition(".")[0]
    return not any(parameter in trained for parameter, _ in layers[name].named_parameters(prefix=name))
