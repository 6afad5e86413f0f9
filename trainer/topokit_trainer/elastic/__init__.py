"""Elastic training: sites join and leave a run, and the sites that are present average their models."""

from topokit.system.lazy import attach_exports

# The command line reads logs without PyTorch.
__getattr__, __dir__, __all__ = attach_exports(__name__)
