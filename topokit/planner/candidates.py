"""The plans that one set of machines can run: each method, on each schedule that its links allow."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import cache, cached_property, lru_cache, partial
from math import inf
from typing import Any, NamedTuple

import networkx as nx
import numpy as np

from topokit.building.designer import design, design_graph
from topokit.convergence.disagreement import simulate_disagreement
from topokit.convergence.message_cost import max_messages_per_round
from topokit.errors import InputError, LinkError
from topokit.graphs.matchings import decompose_into_matchings
from topokit.kinds.kind import pair_averages
from topokit.kinds.trees import MAX_TREE_NODES
from topokit.matrix import FloatArray
from topokit.network import Network, parse_seconds, parse_size
from topokit.network.names import has_user_host_names, node_names, subnetwork
from topokit.planner.devices import Device, device_named
from topokit.planner.exchanges import INT8, SIGNS, Exchanges
from topokit.planner.machines import Machines
from topokit.planner.methods import (
    ALL_REDUCE,
    METHODS,
    STATE,
    STEP_PASSES,
    TREE_LAUNCHES,
    UNPACKED,
    Exchange,
    PlanMethod,
    compressed_auto,
)
from topokit.planner.one_plan import Plan, single_node
from topokit.planner.steps import Task
from topokit.planner.timing import all_reduce_step, bucket_counts, bucketed_step, step_seconds, waiting_factor
from topokit.registry import TOPOLOGIES
from topokit.schedule import Schedule

FEWEST_FOR_TOKENS = 16  # nodes, of which a quarter is active
MOST_COMPLETE = 64  # nodes for which all pairs are listed, as the design of trees does
MOST_PAIRS = 2000  # nodes for asynchronous gossip, and for a search for missing links

_designed = lru_cache(maxsize=32)(design)  # the same for every network


class GossipLimits(NamedTuple):
    """The user's constraints on gossip schedules, and the seed for random ones."""

    max_degree: int | None
    undirected: bool
    seed: int

    def allow(self, schedule: Schedule) -> bool:
        """Return whether a schedule respects the limits."""
        few = self.max_degree is None or max_messages_per_round(schedule.rule) <= self.max_degree
        return few and (not self.undirected or bool(schedule.claims.symmetric))


class Workload(NamedTuple):
    """The size of the model and the compute time of the nodes. See `topokit.plan` for the attributes."""

    size: float
    frozen: float
    seconds: FloatArray  # of a step, for each node of the whole network
    jitter: float
    pass_seconds: float
    batch_size: float
    device: Device


def checked_speeds(speeds: Sequence[float] | None, nodes: int) -> FloatArray:
    """Return the relative speed of each node, after checking it."""
    pace = np.ones(nodes) if speeds is None else np.asarray(speeds, dtype=np.float64)
    if pace.shape != (nodes,) or not ((pace > 0) & (pace < inf)).all():
        raise InputError(f"speeds must be {nodes} numbers above 0")
    return pace


def checked_workload(
    message_bytes: str | float,
    frozen_bytes: str | float,
    step_seconds: str | float,
    pace: FloatArray,
    jitter: float,
    pass_seconds: str | float | None,
    batch_size: int | None,
    device: str = "cpu",
) -> Workload:
    """Parse and check these arguments of `topokit.plan`."""
    size = parse_size(message_bytes, "the size of the model", of_model=True)
    frozen = parse_size(frozen_bytes, "the size of the frozen parameters", of_model=True)
    step = parse_seconds(step_seconds, "the time of a step")
    if not step > 0 or not size > 0:
        raise InputError("the time of a step and the size of the model must be above 0")
    if not 0 <= jitter < inf:
        raise InputError(
            f"the jitter is {jitter}; expected the standard deviation of the step time divided by its mean, such as 0.2"
        )
    if batch_size is not None and not batch_size >= 1:
        raise InputError(f"the batch size is {batch_size}; expected at least 1")
    seconds = step / pace
    costs = device_named(device)
    if pass_seconds is None:
        pass_seconds = min(costs.pass_seconds * size, float(seconds.min()) / STEP_PASSES)
    one_pass = parse_seconds(pass_seconds, "the time of a pass")
    return Workload(size, frozen, seconds, jitter, one_pass, batch_size or inf, costs)


def _message_fraction(method: PlanMethod) -> float:
    """Return the size of a message of plain gossip, as a fraction of the model's."""
    return INT8 if "message_dtype" in method.options else 1.0


@dataclass(frozen=True)
class Cluster:
    """A subset of a network's machines, for which training plans are generated.

    Every `team` consecutive machines hold one replica of the model, with FSDP if `sharded` and otherwise with DDP.
    """

    whole: Network
    work: Workload
    task: Task
    limits: GossipLimits
    machines: Machines
    team: int = 1
    sharded: bool = False
    methods: tuple[PlanMethod, ...] = METHODS

    @cached_property
    def network(self) -> Network:
        """The subnetwork of the selected machines."""
        return self.whole if self.machines == tuple(range(self.whole.nodes)) else subnetwork(self.whole, self.machines)

    @cached_property
    def exchanges(self) -> Exchanges:
        """The cost model for communication between the replicas."""
        return Exchanges(self.network, self.work.size, self.team)

    @property
    def replicas(self) -> int:
        """The number of replicas."""
        return len(self.machines) // self.team

    @cached_property
    def incomplete(self) -> bool:
        """Whether some pairs of machines have no link. Networks above `MOST_PAIRS` nodes are assumed to be complete."""
        nodes = self.network.nodes
        if nodes > MOST_PAIRS or any(link.source is link.target is None for link in self.network.links):
            return False
        return bool(self.network.linked.sum() < nodes * (nodes - 1))

    @cached_property
    def inside(self) -> float:
        """The seconds of an all-reduce of the model among the machines of each replica."""
        return self.exchanges.inside(self.work.size)

    @cached_property
    def compute(self) -> float:
        """The seconds of a local step on the slowest replica, including its DDP or FSDP communication."""
        slowest = float(self.work.seconds[list(self.machines)].max())
        slowest *= waiting_factor(ALL_REDUCE, self.work.jitter, self.team, self.team - 1)
        messages = self.inside
        if self.sharded:
            # FSDP gathers all parameters twice, which equals one all-reduce, and scatters the gradients once.
            messages = self.exchanges.inside(self.work.size + self.work.frozen) + self.inside / 2
        return all_reduce_step(slowest, messages, self.work.size)

    def alone(self) -> Plan:
        """Return the baseline plan that trains on the fastest single machine."""
        node = int(self.work.seconds.argmin())
        memory = STATE[self.task.optimizer] * self.work.size + self.work.frozen
        seconds = float(self.work.seconds[node])
        return Plan(ALL_REDUCE, single_node(), seconds, 0.0, memory, self.task, (0.0, 0.0), (node,))

    def plans(self, schedules: Iterable[Schedule]) -> Iterator[Plan]:
        """Yield a plan for each method and each suitable schedule, skipping those that need a missing link."""
        if self.replicas == 1:
            yield self._plan(ALL_REDUCE, single_node(), 0.0, (0.0, 0.0))
            return
        with suppress(LinkError):
            yield from self._by_all_reduce()
        with suppress(LinkError):
            yield from self._along_trees()
        for schedule in schedules:
            with suppress(LinkError):
                yield from self._by_gossip(schedule)
        if self.replicas == self.whole.nodes and not self.incomplete and any(self._methods("tokens", "pairs")):
            with suppress(LinkError):
                yield from self._with_tokens()
                yield from self._in_pairs()

    def _methods(self, *exchanges: Exchange) -> Iterator[PlanMethod]:
        for method in self.methods:
            between_sites = method.exchange not in ("hidden", "signs", "ddp", "hook") and method is not ALL_REDUCE
            if method.exchange in exchanges and (self.team == 1 or between_sites):
                yield method

    def _plan(
        self,
        method: PlanMethod,
        schedule: Schedule,
        messages: float,
        apart: tuple[float, float],
        peers: int = 1,
        buckets: int = 0,
    ) -> Plan:
        """Return a plan, from the seconds of the messages in one exchange and the disagreement of the replicas."""
        work = self.work
        compute = self.compute * waiting_factor(method, work.jitter, self.replicas, peers)
        if method.exchange == "pairs":  # fast nodes take more steps, so speeds add up
            compute = float(1 / (1 / work.seconds[list(self.machines)]).mean())
        processing = method.processing_seconds(work.size, work.pass_seconds, self.team, work.device)
        if method.exchange == "hook":
            processing += buckets * work.device.bucket_seconds
        elif method.exchange == "trees" and method.is_compressed:
            processing += TREE_LAUNCHES * work.size / self.team * self.replicas * work.device.launch_seconds
        memory = method.models(self.task.optimizer, peers) * work.size + work.frozen
        if self.sharded:
            memory /= self.team
        elif self.team > 1:
            processing += self.inside / 2  # the machines of a replica gather their shares
            memory += work.size  # the buckets of DDP
        if buckets:
            step = bucketed_step(compute, messages, processing, buckets)
        elif method.exchange == "hidden":
            simulated = self.exchanges.overlapped_step(schedule, _message_fraction(method), compute)
            # The simulation keeps connections busy, but measured steps on distant links take as long as a cold round.
            step = max(simulated, messages) + processing
        else:
            step = step_seconds(method, compute, messages, processing, work.size)
        return Plan(
            method=method,
            schedule=schedule,
            step_seconds=step,
            exchange_seconds=messages + processing,
            memory=memory,
            task=self.task,
            disagreement=apart,
            machines=self.machines,
            team=self.team,
            sharded=self.sharded,
            final_seconds=self._final_seconds(method, schedule, processing),
            firewalled=self.incomplete,
            bucket_bytes=work.size / buckets if buckets else None,
        )

    def _final_seconds(self, method: PlanMethod, schedule: Schedule, processing: float) -> float:
        """Return the seconds of the averaged model after a whole number of rounds."""
        if method.ends_equal:
            return 0.0
        if not method.is_exact:
            return self.exchanges.final_average
        # Replicas that share their slow weights average their differences from them: in 4 bits after sparse steps, and
        # otherwise in 8 bits.
        in_4_bits = self.exchanges.along_trees(schedule, compressed_auto(method.local_steps))
        return processing + (1 if method.exchange == "sparse" else 2) * in_4_bits

    def _exact_plan(self, method: PlanMethod, schedule: Schedule, messages: float) -> Plan:
        # A mean that arrives T steps late leaves nodes as far apart, on average, as 2 T more local steps.
        apart = simulate_disagreement(None, self.replicas).at_gradients(method.local_steps + 2 * method.overlap)
        return self._plan(method, schedule, messages, apart)

    @property
    def _any_schedule(self) -> Schedule:
        """A schedule for methods that read only its number of nodes."""
        return _designed("complete" if self.replicas <= MOST_COMPLETE else "ring", self.replicas)

    def _by_all_reduce(self) -> Iterator[Plan]:
        seconds = self.exchanges.ring()
        for method in self._methods("exact"):
            yield self._exact_plan(method, self._any_schedule, seconds)
        yield from self._in_buckets("ddp", self._any_schedule)

    def _in_buckets(self, exchange: Exchange, schedule: Schedule) -> Iterator[Plan]:
        """Yield the plans of DDP and its hooks, each with its best bucket size."""
        if self.incomplete:  # DDP's own broadcasts do not follow the schedule
            return
        for method in self._methods(exchange):
            tried = []
            for buckets in bucket_counts(method, self.work.size):
                messages = self.exchanges.in_buckets(schedule, method, buckets)
                tried.append(self._plan(method, schedule, messages, (0.0, 0.0), buckets=buckets))
            yield min(tried, key=lambda plan: plan.step_seconds)

    def _along_trees(self) -> Iterator[Plan]:
        if not any(self._methods("trees", "sparse")):
            return
        if self.replicas <= MOST_COMPLETE:
            schedules = [self.exchanges.design_trees()]
            if self.exchanges.all_linked:
                schedules.append(_designed("tree-packing", self.replicas))
            for trees in filter(self.limits.allow, schedules):
                for method in self._methods("trees"):
                    yield self._exact_plan(method, trees, self.exchanges.along_trees(trees, method))
                yield from self._in_buckets("hook", trees)
                gather = cache(partial(self.exchanges.gather, trees))
                for method in self._methods("sparse"):
                    yield self._exact_plan(method, trees, gather(method.fragments))
        elif self.replicas <= MAX_TREE_NODES and not self.incomplete and self.limits.max_degree is None:
            # With a compressor and any other schedule, the mixer uses the even trees.
            seconds = self.exchanges.all_to_all()
            for method in self._methods("trees"):
                if not method.overlap:
                    yield self._exact_plan(method, self._any_schedule, seconds)

    def _by_gossip(self, schedule: Schedule) -> Iterator[Plan]:
        round_seconds = cache(partial(self.exchanges.round, schedule))
        apart = simulate_disagreement(schedule.rule, self.replicas)
        peers = max_messages_per_round(schedule.rule) if schedule.period else int(schedule.rule.sent(0).max())
        for method in self._methods("round", "hidden"):
            late = method.exchange == "hidden"
            seconds = round_seconds(_message_fraction(method), early=True)
            yield self._plan(method, schedule, seconds, apart.at_gradients(method.local_steps, late=late), peers)
        if schedule.period == 1 and schedule.claims.symmetric:
            for method in self._methods("signs"):
                yield self._plan(method, schedule, round_seconds(SIGNS), apart.at_gradients(UNPACKED), peers)

    def _with_tokens(self) -> Iterator[Plan]:
        """Yield the plan in which a quarter of the nodes is active at a time."""
        if self.replicas < FEWEST_FOR_TOKENS or self.limits.undirected:
            return
        quarter = _designed("teleportation", self.replicas, active=(self.replicas // 4,), seed=self.limits.seed)
        if self.limits.allow(quarter):
            peers = int(quarter.rule.sent(0).max())
            for method in self._methods("tokens"):
                yield self._plan(method, quarter, self.exchanges.round(quarter), (0.0, 0.0), peers)

    def _in_pairs(self) -> Iterator[Plan]:
        """Yield the plan of asynchronous gossip."""
        if self.replicas > MOST_PAIRS:
            return
        pairs = _designed("pairwise", self.replicas, seed=self.limits.seed)
        # The pairs are the edges of a ring.
        apart = simulate_disagreement(_designed("ring", self.replicas).rule, self.replicas).at_gradients(late=True)
        for method in self._methods("pairs"):
            yield self._plan(method, pairs, self.exchanges.pairs(pairs), apart)

    def schedules(self, families: Sequence[str]) -> Iterator[Schedule]:
        """Yield the gossip schedules that exist for the replicas and respect the limits."""
        yield from filter(self.limits.allow, self._named_schedules(families))
        if self.replicas == self.whole.nodes and self.incomplete:
            yield from filter(self.limits.allow, self._schedules_on_links())

    def _named_schedules(self, families: Sequence[str]) -> Iterator[Schedule]:
        nodes = self.replicas
        hosts = self.network.hosts
        named: list[tuple[str, dict[str, Any]]] = [(name, {}) for name in families]
        if self.team == 1 and 1 < len(hosts) < nodes and len({len(host.nodes) for host in hosts}) == 1:
            named.append(("two-level", {"hosts": len(hosts)}))
        if nodes == 2:  # one pair has one way to mix
            named = named[:1]
        for name, parameters in named:
            entry, preset = TOPOLOGIES.resolve(name)
            is_ring = (name, nodes) == ("torus", 4)
            if not is_ring and entry.obstacle(nodes, **preset, **parameters) is None:
                seeded: dict[str, Any] = {"seed": self.limits.seed} if "seed" in entry.parameters else {}
                yield _designed(name, nodes, **parameters, **seeded)

    def _schedules_on_links(self) -> Iterator[Schedule]:
        graph = nx.from_numpy_array(self.network.linked)
        if not nx.is_connected(graph):
            return
        # With their names, the nodes find their hosts again in a links file whose lines have another order.
        names = {"labels": node_names(self.network)} if has_user_host_names(self.network) else {}
        yield design_graph(graph, name="links").recording(**names)
        if self.replicas <= MOST_COMPLETE:
            rounds = [pair_averages(self.replicas, pairs, Fraction(1, 2)) for pairs in decompose_into_matchings(graph)]
            yield Schedule.cyclic(rounds, provenance={"topology": "one-peer-links", **names})
