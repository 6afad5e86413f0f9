"""Training plans for a cluster, ranked by the predicted time to a target loss."""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
