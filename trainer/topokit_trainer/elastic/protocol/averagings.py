"""Build the averaging of each quorum: a round of gossip, or the exact mean along trees."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from topokit.kinds.trees import even_trees
from topokit.network import Network
from topokit.trees import Tree, sparse_message_bytes
from topokit_trainer.common.averaging.gather import SparseGather
from topokit_trainer.common.averaging.gossip import gossip_dtype
from topokit_trainer.common.averaging.interface import Averaging
from topokit_trainer.common.averaging.subset import Subset
from topokit_trainer.common.averaging.trees import TreeMean, compressed_bytes_per_value
from topokit_trainer.common.logger import logger, warn
from topokit_trainer.common.outer import OuterStep
from topokit_trainer.common.specs import parse_sparsity
from topokit_trainer.elastic.protocol.members import QuorumGossip, QuorumMembers
from topokit_trainer.elastic.routing.links import relayed_pairs
from topokit_trainer.elastic.routing.schedules import (
    FALLBACK,
    QuorumSchedules,
    obstacle,
    trees_as_lists,
    trees_of_lists,
)
from topokit_trainer.elastic.transfers.encoding import AtMost
from topokit_trainer.mixer.agreement import short_hash
from topokit_trainer.mixer.model_tensors import ModelTensors
from topokit_trainer.mixer.settings import Settings

WEIGHT_TOLERANCE = 0.01  # a smaller `weight_error` is not reported


class QuorumAveragings:
    """Builds the `Averaging` for each quorum, and reports where gossip departs from the script's arguments.

    Parameters
    ----------
    tensors : ModelTensors
        The model, whose size determines the trees.
    gossips : bool
        Whether the sites gossip, instead of computing the exact mean.
    """

    def __init__(
        self, topology: str, settings: Settings, network: Network | None, tensors: ModelTensors, *, gossips: bool
    ) -> None:
        assert settings.outer is not None
        self._step = settings.outer
        self._topology = "complete" if self._step.all_reduces else topology
        self._gossips = gossips
        self._replaced_sizes: set[int] = set()
        self._has_told_weights = False
        numbers = sum(parameter.numel() for parameter in tensors.parameters if parameter.requires_grad)
        size = _message_bytes(self._step, settings.compressor, numbers // self._step.fragments)
        self.schedules = QuorumSchedules(self._topology, network, max(size, 1), self._step.is_sparse)
        if self._gossips:
            self.schedules.prepare_gossip()

    def among(self, members: QuorumMembers, sites: Sequence[str], compressor: str | None) -> Averaging:
        """Return the exact mean of gradients over some of the quorum's sites."""
        trees = self._trees(members) if len(sites) == members.living else even_trees(len(sites))
        if len(sites) > 1:
            members.channel = short_hash(repr(trees))
        return TreeMean(Subset(members, list(map(members.sites.index, sites))), trees, compressor)

    def of(self, members: QuorumMembers, round_number: int, compressor: str | None) -> Averaging:
        """Return the `Averaging` for round `round_number`. The first round is number 1."""
        weights = members.quorum.weights()
        if self._gossips:
            turn = (round_number - 1) // self._step.fragments
            rows = self.schedules.all_weights(turn, weights)
            if len(weights) > 1 and not members.ranks.rank:
                self._tell_replacement(members)
                self._tell_inexact_weights(members, rows)
            return QuorumGossip(members, rows, gossip_dtype(compressor))
        trees = self._trees(members)
        members.channel = short_hash(repr(trees))
        mean = (SparseGather if self._step.is_sparse else TreeMean)(members, trees, compressor)
        unit = max(weights.values()) if self._step.is_sparse else 1  # a gather multiplies its values in float32
        mean.weights = [weights[site] / unit for site in members.sites]
        return mean

    def _tell_replacement(self, members: QuorumMembers) -> None:
        """Log, once for each number of sites, that another topology is used."""
        sites = len(members.sites)
        reason = obstacle(self._topology, sites)
        if reason and sites not in self._replaced_sizes:
            self._replaced_sizes.add(sites)
            logger.info(f"{members.site} gossips on {FALLBACK}, because {self._topology} {reason}")

    def _tell_inexact_weights(self, members: QuorumMembers, rows: Mapping[str, Mapping[str, float]]) -> None:
        """Say once that gossip does not preserve the mean with the sites' weights, if it does not."""
        if self._has_told_weights or weight_error(rows, members.quorum.weights()) <= WEIGHT_TOLERANCE:
            return
        self._has_told_weights = True
        problem = (
            f"gossip on {self._topology} only approximates the weighted mean, because each site weights only its "
            "neighbours. For the exact mean, use the topology 'tree-packing'"
        )
        if members.quorum.current[members.site].weight is not None:
            warn(f"the sites pass different values of weight=, but {problem}")
        else:  # any run can have such a round, for example when a site leaves early
            logger.info(f"the sites have trained on unequal numbers of samples, and {problem}")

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


def weight_error(rows: Mapping[str, Mapping[str, float]], weights: Mapping[str, float]) -> float:
    """Return the fraction of the weighted mean that a round moves from some sites to others.

    `rows` has the mixing weights that each site gives to its peers. The result is 0 if the round preserves the mean.

    Examples
    --------
    >>> halves = {"a": {"b": 0.5}, "b": {"a": 0.5}}
    >>> weight_error(halves, {"a": 1, "b": 1}), weight_error(halves, {"a": 3, "b": 1})
    (0.0, 0.25)
    """
    gains = dict.fromkeys(weights, 0.0)
    for site, row in rows.items():
        for peer, mixing_weight in row.items():
            gains[peer] += weights[site] * mixing_weight
            gains[site] -= weights[site] * mixing_weight
    return sum(gain for gain in gains.values() if gain > 0) / sum(weights.values())


def _message_bytes(step: OuterStep, compressor: str | None, numbers: int) -> int:
    if step.is_sparse:
        sparsity = parse_sparsity(compressor)
        return sparse_message_bytes(max(numbers, 1), sparsity.density, sparsity.bits)
    return round(numbers * compressed_bytes_per_value(compressor))
