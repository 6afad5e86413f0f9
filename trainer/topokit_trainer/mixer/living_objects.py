"""Find the objects to which no reference leads, such as the module of a parameter, or the scheduler of an optimizer."""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")


def living_objects(kind: type[T], beside: Iterable[object]) -> list[T]:
    """Return this process's instances of `kind`, in no fixed order.

    Frozen objects are searched only if some of `beside` are frozen, because that freezes all newer objects too.

    Examples
    --------
    >>> from torch import nn
    >>> layer = nn.Linear(2, 2)
    >>> layer in living_objects(nn.Module, [layer.weight])
    True
    """
    objects = gc.get_objects()
    if gc.get_freeze_count() and {id(x) for x in beside}.difference(map(id, objects)):  # gc.freeze() hides them
        gc.unfreeze()
        objects = gc.get_objects()
        gc.freeze()
    return [x for x in objects if issubclass(type(x), kind)]  # isinstance would evaluate lazy proxies
