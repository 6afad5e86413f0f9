"""The seconds that the messages of one exchange take between the replicas of a model."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from math import ceil

import networkx as nx
import numpy as np

from topokit.building.designer import design
from topokit.convergence.message_cost import measured_round_indices
from topokit.errors import LinkError
from topokit.kinds.trees import even_trees
from topokit.matrix import IntArray
from topokit.matrix.traffic import MessageList
from topokit.network import Network, message_seconds, round_seconds
from topokit.network.capacities import Capacities
from topokit.network.cost import RoundCost, network_in_schedule_order
from topokit.network.names import subnetwork
from topokit.network.steps import StepTimeSimulator, slow_start_trips, tree_handshake_seconds
from topokit.network.tree_cost import cost_of_trees, piece_handling_seconds
from topokit.planner.machines import sampled_pairs
from topokit.planner.methods import FP16_HOOK, POWER_SGD, REAL_SIZE, PlanMethod
from topokit.schedule import Schedule
from topokit.trees.gather import gather_seconds, sparse_message_bytes

# Sizes of compressed messages, as fractions of a model in float32.
INT4 = 36 / 256  # 64 numbers in 4 bits each, and their scale
INT8 = 264 / 1024  # 256 numbers in 8 bits each, with their scale and offset
SIGNS = 0.02  # a tenth of the numbers, as positions and signs
SAMPLED_PEERS = 63  # that stand for all peers of a node in a large all-to-all
# Seconds before a gossip message, after which TCP starts slowly. Busy connections can be faster, but plans that rely on
# that have not been timed.
PAUSE = 16.0

_designed = lru_cache(maxsize=32)(design)  # DDP and FSDP inside sites share their trees


@dataclass(frozen=True)
class Exchanges:
    """Predicts the communication time between the replicas of a model of `size` bytes on a network.

    Every `team` consecutive nodes hold one replica.
    """

    network: Network
    size: float
    team: int = 1

    @property
    def mesh(self) -> IntArray:
        """The node numbers arranged with one row per replica, shape (replicas, team)."""
        return np.arange(self.network.nodes).reshape(-1, self.team)

    @property
    def replicas(self) -> int:
        """The number of replicas."""
        return self.network.nodes // self.team

    def inside(self, size: float) -> float:
        """Return the seconds of a ring all-reduce of `size` bytes inside every replica."""
        return self._rings(1, size)

    def ring(self) -> float:
        """Return the seconds of a ring all-reduce between the replicas."""
        return self._rings(0, self.size / self.team)

    def in_buckets(self, schedule: Schedule, method: PlanMethod, buckets: int) -> float:
        """Return the seconds in which DDP or its hook averages all buckets, one after another."""
        if method.exchange == "hook":
            return self.along_trees(schedule, method._replace(options={**method.options, "fragments": buckets}))
        if method.algorithm == POWER_SGD:  # one all-reduce for the vectors, and one for each factor of the matrices
            return 3 * self._rings(0, _low_rank_fraction(self.size, method.options["rank"]) * self.size / 3)
        fraction = 0.5 if method.algorithm == FP16_HOOK else 1.0
        return buckets * self._rings(0, fraction * self.size / buckets)

    def _rings(self, axis: int, size: float) -> float:
        length = int(self.mesh.shape[axis])
        if length == 1:
            return 0.0
        following = np.roll(self.mesh, -1, axis)
        hop = message_seconds(self.network, self.mesh.ravel(), following.ravel(), size / length)
        return 2 * (length - 1) * _with_handshake(hop)

    def round(self, schedule: Schedule, fraction: float = 1.0, *, early: bool = False) -> float:
        """Return the seconds of a gossip round whose messages are compressed to `fraction` of the model's size."""
        return self._simulator(schedule, fraction).seconds(PAUSE, early=early) - PAUSE

    def overlapped_step(self, schedule: Schedule, fraction: float, compute: float) -> float:
        """Return the mean seconds of a step whose round travels during its `compute` seconds.

        That can exceed both `compute` and the mean round, because a short round does not make up for a long one.
        """
        return self._simulator(schedule, fraction).seconds(compute, overlap=True, early=True)

    def _simulator(self, schedule: Schedule, fraction: float) -> StepTimeSimulator:
        def of_machines(sent: MessageList) -> MessageList:
            source, target = self.mesh[sent.source].ravel(), self.mesh[sent.target].ravel()
            return MessageList(source, target, sent.vectors.repeat(self.team))

        network = network_in_schedule_order(schedule, self.network) if self.team == 1 else self.network
        rounds = [map(of_machines, schedule.rule.phases(t)) for t in measured_round_indices(schedule.rule)]
        return StepTimeSimulator(network, rounds, fraction * self.size / self.team)

    @cached_property
    def column(self) -> Network:
        """A network with one node per replica, namely its first machine.

        All machines of a replica communicate at once, so the rates of shared network cards, uplinks and the fabric are
        divided among them.
        """
        if self.team == 1:
            return self.network
        first = subnetwork(self.network, self.mesh[:, 0].tolist())
        sharing = {host.name: min(self.team, len(host.nodes)) for host in self.network.hosts}
        hosts = []
        for host in first.hosts:
            users = sharing[host.name]
            hosts.append(replace(host, send=host.send / users, receive=host.receive / users, both=host.both / users))
        sites = [
            replace(site, send=site.send / self.team, receive=site.receive / self.team, both=site.both / self.team)
            for site in first.sites
        ]
        return replace(first, hosts=tuple(hosts), sites=tuple(sites), fabric=first.fabric / self.team)

    @cached_property
    def capacities(self) -> Capacities:
        """The rate limits of the one-node-per-replica network `column`."""
        return Capacities(self.column)

    @property
    def all_linked(self) -> bool:
        """Whether every replica has a link to every other."""
        return bool(self.capacities.linked.sum() == self.replicas * (self.replicas - 1))

    @property
    def longest_latency(self) -> float:
        """The largest latency between two nodes, from a sample of their links."""
        return float(np.nan_to_num(self.network.link(*sampled_pairs(self.network.nodes))[1], posinf=0).max())

    def design_trees(self) -> Schedule:
        """Design a schedule of trees between the replicas, for a model that is quantized to 4 bits."""
        size = float(ceil(INT4 * self.size / self.team))
        return _designed("tree-packing", self.replicas, network=self.column, message_bytes=size)

    def along_trees(self, schedule: Schedule, method: PlanMethod) -> float:
        """Return the seconds of averaging all fragments of the model along trees, in 4 bits if it is compressed."""
        trees = schedule.trees
        assert trees is not None
        fraction = INT4 if method.is_compressed else 1.0
        cost = cost_of_trees(trees, self.capacities, fraction * self.size / self.team / method.fragments)
        if not method.overlap:
            return method.fragments * (cost.seconds + tree_handshake_seconds(trees, cost.latency))
        stages = 2 * max(tree.depth for tree in trees)
        transfer = cost.seconds - cost.latency
        if trees != even_trees(self.replicas):
            # Stages advance only between local steps, so the pipeline has a few large pieces, and fills slowly.
            pieces = max(1, method.overlap + 1 - stages)
            transfer *= 1 + (stages - 1) / pieces
        return method.fragments * (transfer + 2 * cost.latency)

    def gather(self, schedule: Schedule, fragments: int) -> float:
        """Return the seconds in which every replica receives the sparse messages of all others, along trees."""
        size = sparse_message_bytes(ceil(self.size / 4 / self.team / fragments))
        return fragments * self.gather_bytes(schedule, size)

    def gather_bytes(self, schedule: Schedule, size: float) -> float:
        """Return the seconds in which every replica receives `size` bytes from each of the others."""
        handshake = float(self.capacities.latency[self.capacities.linked].max())
        return gather_seconds(schedule.trees, self.column, size) + handshake

    def pairs(self, schedule: Schedule) -> float:
        """Return the seconds in which asynchronous gossip averages once per node, which takes n/2 exchanges."""
        one = round_seconds(schedule, self.network, self.size)
        count = self.replicas / 2
        cost = replace(one, seconds=count * one.seconds, transfer=count * one.transfer, latency=count * one.latency)
        trips = float(slow_start_trips(self.size, cost.transfer, cost.latency))
        return _with_handshake(cost) + 2 * cost.latency * trips

    @cached_property
    def final_average(self) -> float:
        """The seconds to compute the averaged model, which is an all-reduce in float64."""
        size = 2 * self.size / self.team
        try:
            return self._rings(0, size)
        except LinkError:  # the sums then travel up a spanning tree, and down again
            parents, children = np.array(list(nx.bfs_edges(nx.from_numpy_array(self.capacities.linked), 0))).T
            up = message_seconds(self.column, children, parents, size)
            down = message_seconds(self.column, parents, children, size)
            return _with_handshake(up) + _with_handshake(down)

    def all_to_all(self) -> float:
        """Estimate the seconds of 4-bit averaging by an all-to-all exchange, from a sample of the replica pairs."""
        count = self.replicas
        offsets = np.unique(np.linspace(1, count - 1, SAMPLED_PEERS).astype(np.int64))
        source, offset = np.meshgrid(np.arange(count), offsets)
        target = (source + offset) % count
        size = INT4 * self.size / self.team * (count - 1) / count / len(offsets)
        cost = message_seconds(self.network, self.mesh[source].ravel(), self.mesh[target].ravel(), size)
        handling = 2 * (count - 1) * piece_handling_seconds(self.network)
        return 2 * max(cost.transfer, handling) + 3 * cost.latency


def _low_rank_fraction(size: float, rank: int) -> float:
    """Return the fraction that PowerSGD sends of a transformer with `size` bytes and the proportions of GPT-2."""
    width = 768 * float((size / REAL_SIZE) ** (1 / 3))
    # A block of width w has 12 w^2 weights in matrices with 16 w rows and columns in all, and 13 w in vectors.
    return min(1.0, (16 * rank + 13) / (12 * width))


def _with_handshake(cost: RoundCost) -> float:
    """Add one latency: gloo sends a message only after the receiver has announced that it is ready."""
    return cost.seconds + cost.latency
