"""Find the normalization layers that stay in evaluation mode: those that arrive in it, and are not trained."""

from __future__ import annotations

from collections.abc import Collection

from torch import nn


def norms_in_evaluation_mode(model: nn.Module) -> list[str]:
    """Return the names of the layers that have running statistics, and do not update them in their present mode."""
    layers = model.named_modules()
    return [name for name, layer in layers if getattr(layer, "track_running_stats", False) and not layer.training]


def frozen_layers(model: nn.Module, names: Collection[str], trained: Collection[str]) -> list[str]:
    """Return those of the layers `names` that have none of the parameters that the optimizer trains, `trained`."""
    layers = dict(model.named_modules())
    return [name for name in names if _is_frozen(name, layers, trained)]


def _is_frozen(name: str, layers: dict[str, nn.Module], trained: Collection[str]) -> bool:
    """Return whether a layer is not trained. For a layer without parameters, the module around it decides."""
    while name and not list(layers[name].parameters()):
        name = name.rpartition(".")[0]
    return not any(parameter in trained for parameter, _ in layers[name].named_parameters(prefix=name))
