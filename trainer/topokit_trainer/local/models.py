"""The built-in models, and the import of user-defined ones."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable
from math import prod
from typing import Any

from torch import nn

from topokit.errors import InputError

ModelFactory = Callable[[], nn.Module]


def mlp(shape: tuple[int, ...], classes: int, hidden: int = 128) -> nn.Module:
    """Two hidden ReLU layers on the flattened input."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(prod(shape), hidden),
        nn.ReLU(),
        nn.Linear(hidden, hidden),
        nn.ReLU(),
        nn.Linear(hidden, classes),
    )


def cnn(shape: tuple[int, ...], classes: int, width: int = 16) -> nn.Module:
    """Two 3 x 3 convolutions with GroupNorm and pooling, then a linear layer.

    It uses GroupNorm, because BatchNorm's statistics would diverge between nodes with heterogeneous data.
    """
    channels, height, breadth = shape
    return nn.Sequential(
        nn.Conv2d(channels, width, 3, padding=1),
        nn.GroupNorm(4, width),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(width, 2 * width, 3, padding=1),
        nn.GroupNorm(4, 2 * width),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(2 * width * (height // 4) * (breadth // 4), classes),
    )


def import_object(path: str, option: str) -> Any:
    """Import ``package.module:name``. If that fails, the error names the command-line option."""
    module, _, name = path.partition(":")
    here = os.getcwd()
    if here not in sys.path:
        sys.path.append(here)  # an installed command, unlike `python -m`, does not look into the current folder
    try:
        return getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError) as error:
        raise InputError(f"{option} {path} cannot be imported: {error}") from error
