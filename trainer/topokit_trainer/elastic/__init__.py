"""Elastic training: sites join and leave a run, and the sites that are present average their models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from topokit_trainer.elastic.mixer import ElasticMixer

__all__ = ["ElasticMixer"]


def __getattr__(name: str) -> Any:
    if name == "ElasticMixer":  # the command line reads logs without PyTorch
        from topokit_trainer.elastic.mixer import ElasticMixer

        return ElasticMixer
    raise AttributeError(f"module 'topokit_trainer.elastic' has no attribute {name!r}")
