"""Keep the values of cached properties out of pickles."""

from __future__ import annotations

from functools import cached_property
from typing import Any


class PickledWithoutCaches:
    """A base for results with a `functools.cached_property`, whose value is not saved in pickles.

    Examples
    --------
    >>> from topokit import design
    >>> ring = design("ring", 4)
    >>> ring.origin.topology, "origin" in ring.__getstate__()
    ('ring', False)
    """

    def __getstate__(self) -> dict[str, Any]:
        cls = type(self)
        return {name: x for name, x in vars(self).items() if not isinstance(getattr(cls, name, None), cached_property)}
