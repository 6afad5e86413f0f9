"""Elastic training: sites join and leave a run, and the sites that are present average their models."""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from topokit_trainer.elastic.mixer import ElasticMixer

__all__ = ["ElasticMixer"]

# The command line reads logs without PyTorch.
__getattr__, __dir__, _ = lazy_loader.attach(__name__, submod_attrs={"mixer": __all__})
