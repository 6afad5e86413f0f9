"""The cost of communication: networks of links and shared network cards, and the predicted time of rounds."""

from topokit.network.allreduce import allreduce_seconds
from topokit.network.cost import BytesPerNode, RoundCost, bytes_per_node, message_seconds, round_seconds
from topokit.network.model import Network
from topokit.network.names import without_hosts
from topokit.network.parts import Host, Link, Site
from topokit.network.prediction import ConsensusTime, Prediction, consensus_seconds, predict
from topokit.network.quantities import format_rate, format_seconds, format_size, parse_rate, parse_seconds, parse_size
from topokit.network.steps import seconds_per_step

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
