"""Find the buffers that are caches, which only their own module may write.

A cache, such as the frequencies of dynamic RoPE, is a non-persistent buffer that goes with a plain attribute, such as
the length for which it was computed. If we copied or restored the buffer alone, the module would take the wrong values
for valid. The module may also have made it an alias of a constant, which we would then overwrite.
"""

from __future__ import annotations

import weakref
from numbers import Number
from typing import Any

from torch import Tensor, nn

from topokit_trainer.common.torch_private import non_persistent_buffers


class CacheFinder:
    """Finds the non-persistent buffers of the modules whose plain attributes have changed since it was created.

    Examples
    --------
    >>> import torch
    >>> model = nn.Module()
    >>> model.register_buffer("table", torch.zeros(2), persistent=False)
    >>> finder = CacheFinder(model)
    >>> finder.caches()
    set()
    >>> model.length = 5
    >>> finder.caches()
    {tensor([0., 0.])}
    """

    def __init__(self, model: nn.Module | None) -> None:
        modules = [] if model is None else model.modules()
        self._attributes = {module: _plain_attributes(module) for module in modules if non_persistent_buffers(module)}
        self._first_buffers = [weakref.ref(x) for module in self._attributes for x in non_persistent_buffers(module)]

    def caches(self) -> set[Tensor]:
        """Return the present tensors of those buffers."""
        caches = set()
        for module, before in self._attributes.items():
            now = _plain_attributes(module)
            if now.keys() != before.keys() or not all(_is_same(now[name], before[name]) for name in now):
                caches.update(non_persistent_buffers(module))
        return caches

    def replaced_caches(self) -> set[Tensor]:
        """Return those `caches` that are new tensors. A running mean beside a plain counter is written in place."""
        first_buffers = {reference() for reference in self._first_buffers}
        return {cache for cache in self.caches() if cache not in first_buffers}


def _plain_attributes(module: nn.Module) -> dict[str, Any]:
    """Return the attributes that can describe a cache. Flags and other objects are changed by trainers too."""
    return {
        name: value
        for name, value in vars(module).items()
        if isinstance(value, Number | Tensor | tuple) and not isinstance(value, bool)
    }


def _is_same(one: Any, other: Any) -> bool:
    if isinstance(one, tuple) and isinstance(other, tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    if isinstance(one, Number) and isinstance(other, Number):
        return one is other or one == other  # NaN differs from itself
    return one is other
