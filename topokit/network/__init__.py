"""The cost of communication: networks of links and shared network cards, and the predicted time of rounds."""

from topokit.system.lazy import attach_exports

__getattr__, __dir__, __all__ = attach_exports(__name__)
