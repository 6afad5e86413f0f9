"""The built-in models."""

from __future__ import annotations

from collections.abc import Callable
from math import prod

from torch import nn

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
