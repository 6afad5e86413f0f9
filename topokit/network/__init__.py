"""The cost of communication: networks of links and shared network cards, and the predicted time of rounds."""

from typing import TYPE_CHECKING

from topokit.system.lazy import attach_lazily

if TYPE_CHECKING:
    from topokit.network.allreduce import allreduce_seconds
    from topokit.network.cost import BytesPerNode, RoundCost, bytes_per_node, message_seconds, round_seconds
    from topokit.network.model import Network
    from topokit.network.names import without_hosts
    from topokit.network.parts import Host, Link, Site
    from topokit.network.prediction import ConsensusTime, Prediction, consensus_seconds, predict
    from topokit.network.quantities import (
        format_rate,
        format_seconds,
        format_size,
        parse_rate,
        parse_seconds,
        parse_size,
    )
    from topokit.network.steps import seconds_per_step
else:
    __getattr__, __dir__ = attach_lazily(
        __name__,
        {
            "allreduce": ["allreduce_seconds"],
            "cost": ["BytesPerNode", "RoundCost", "bytes_per_node", "message_seconds", "round_seconds"],
            "model": ["Network"],
            "names": ["without_hosts"],
            "parts": ["Host", "Link", "Site"],
            "prediction": ["ConsensusTime", "Prediction", "consensus_seconds", "predict"],
            "quantities": ["format_rate", "format_seconds", "format_size", "parse_rate", "parse_seconds", "parse_size"],
            "steps": ["seconds_per_step"],
        },
    )

__all__ = [
    "BytesPerNode",
    "ConsensusTime",
    "Host",
    "Link",
    "Network",
    "Prediction",
    "RoundCost",
    "Site",
    "allreduce_seconds",
    "bytes_per_node",
    "consensus_seconds",
    "format_rate",
    "format_seconds",
    "format_size",
    "message_seconds",
    "parse_rate",
    "parse_seconds",
    "parse_size",
    "predict",
    "round_seconds",
    "seconds_per_step",
    "without_hosts",
]
