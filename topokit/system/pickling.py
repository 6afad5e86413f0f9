"""Keep the values of cached properties out of pickles."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Any


class PickledWithoutCaches:
    """A base for results with a `functools.cached_property`, whose value another version may compute differently.

    Such values are not saved, and those that a released version has saved are not loaded.

    Examples
    --------
    >>> from topokit import design
    >>> ring = design("ring", 4)
    >>> ring.origin.topology, "origin" in ring.__getstate__()
    ('ring', False)
    """

    def __getstate__(self) -> dict[str, Any]:
        return self._without_caches(vars(self))

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(self._without_caches(state))

    @classmethod
    def _without_caches(cls, state: Mapping[str, Any]) -> dict[str, Any]:
        return {name: x for name, x in state.items() if not isinstance(getattr(cls, name, None), cached_property)}
