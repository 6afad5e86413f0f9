"""Label skew: each node's label counts, and the disagreement that they cause in training with a schedule."""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
