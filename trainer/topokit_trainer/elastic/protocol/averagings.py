"""Choose how the sites of each quorum average.

CHOCO-SGD's public estimates and the periods of exact schedules both need a fixed set of sites. Where a run with fixed
ranks would use either method, an elastic run computes the exact mean of the outer gradients along trees instead.
"""

from __future__ import annotations

from topokit.network import Network
from topokit.topologies.tree_packing import TREE_PACKING
from topokit.trees import Tree, sparse_message_bytes
from topokit_trainer.common.averaging.gather import SparseGather
from topokit_trainer.common.averaging.gossip import gossip_dtype
from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.averaging.trees import TreeMean, bytes_per_number
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.common.specs import parse_sparsity
from topokit_trainer.elastic.protocol.joining import trees_as_lists, trees_of_lists
from topokit_trainer.elastic.protocol.members import QuorumGossip, QuorumMembers
from topokit_trainer.elastic.quorum.reports import BY_SAMPLES
from topokit_trainer.elastic.routing.links import relayed_pairs
from topokit_trainer.elastic.routing.schedules import QuorumSchedules
from topokit_trainer.elastic.transfers.encoding import AtMost
from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.model_tensors import ModelTensors
from topokit_trainer.mixer.settings import Settings


class QuorumAveragings:
    """Decides whether a run uses gossip or an exact mean, and builds the `Averaging` for each quorum.

    Parameters
    ----------
    tensors : ModelTensors
        The model, whose size determines the trees.
    always_gossips : bool
        Whether to gossip even with a method that needs the exact mean, in order to replay a run that did so.
    """

    def __init__(
        self, topology: str, settings: Settings, network: Network | None, tensors: ModelTensors, *, always_gossips: bool
    ) -> None:
        assert settings.outer is not None
        self._step = settings.outer
        self._compressor = settings.compressor
        way = self._step.way_of_averaging(self._compressor, along_trees=topology.partition(":")[0] == TREE_PACKING)
        self._gossips = way == "round" or always_gossips
        numbers = sum(parameter.numel() for parameter in tensors.parameters if parameter.requires_grad)
        size = _message_bytes(self._step, self._compressor, numbers // self._step.fragments)
        name = "complete" if self._step.all_reduces else topology
        self.schedules = QuorumSchedules(name, network, max(size, 1), self._step.is_sparse)
        if self._gossips:
            self.schedules.prepare_gossip()

    def of(self, members: QuorumMembers, round_number: int) -> Averaging:
        """Return the `Averaging` for round `round_number`. The first round is number 1."""
        weights = members.quorum.weights()
        if self._gossips:
            turn = (round_number - 1) // self._step.fragments
            return QuorumGossip(members, self.schedules.all_weights(turn, weights), gossip_dtype(self._compressor))
        trees = self._trees(members)
        members.channel = short_hash(repr(trees))
        mean = (SparseGather if self._step.is_sparse else TreeMean)(members, trees, self._compressor)
        unit = max(weights.values()) if self._step.is_sparse else 1  # a gather multiplies its values in float32
        mean.weights = [weights[site] / unit for site in members.sites]
        mean.counts_nodes = members.quorum.leader.protocol < BY_SAMPLES
        return mean

    def _trees(self, members: QuorumMembers) -> tuple[Tree, ...]:
        """Return this quorum's trees. One site designs them for all, because solvers can differ between machines."""
        if (rerouted := self.schedules.rerouted(members.quorum)) is not None:
            return rerouted
        relayed = relayed_pairs(members.quorum.current.values())
        if self.schedules.knows_links(members.sites):
            if members.site == members.sites[0]:
                members.ranks.publish("trees", trees_as_lists(self.schedules.trees(members.sites, relayed)))
            elif (trees := members.fetch("trees", members.sites[0], like=AtMost(0))) is not None:
                return trees_of_lists(trees)
        return self.schedules.trees(members.sites, relayed)


def _message_bytes(step: OuterStep, compressor: str | None, numbers: int) -> int:
    if step.is_sparse:
        sparsity = parse_sparsity(compressor)
        return sparse_message_bytes(max(numbers, 1), sparsity.density, sparsity.bits)
    return round(numbers * bytes_per_number(compressor))
