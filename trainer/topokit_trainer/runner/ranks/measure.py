"""Measure the network between the ranks, in the form that the cost model uses.

First, each link is measured alone, while nothing else uses the network cards of its two hosts. Then the links are
measured under load, which reveals shared capacity: each host sends, receives, and does both with several others at
once. Next, the uplink of each site is measured, and finally the total rate when all hosts send at once. Pairs of ranks
that cannot connect get no link in the result.
"""

from __future__ import annotations

import math
import os
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from itertools import combinations, zip_longest
from pathlib import Path
from typing import Any, Literal, NamedTuple

from topokit.errors import InputError, TopokitError, count
from topokit.matrix import FloatArray
from topokit.network import Host, Link, Network, Site, message_seconds
from topokit.network.parts import RESERVED_HOST_NAMES
from topokit.network.sites import find_sites
from topokit.system.own_files import is_sealed, sealed
from topokit.text.files import read_bytes, write_bytes
from topokit.text.tables import escape_formulas_in_plain_csv
from topokit_trainer.common.batches import group_by
from topokit_trainer.common.ranks.launchers import given_ranks
from topokit_trainer.common.ranks.world import CollectiveFailedError, PeerLostError, World, backend_error_reason
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.ranks.probes import MIN_ROUND_TRIPS_PER_MESSAGE, Flow, LinkTiming, NetworkProbes
from topokit_trainer.runner.ranks.process_group import open_world

TARGET_MESSAGE_SECONDS = 0.2  # the target transfer time of the largest test message, if the time limit allows it
MIN_MESSAGE_SECONDS = 0.005
MAX_MESSAGE_BYTES = 64e6  # the maximum size of a test message in bytes, unless --size is given
MAX_LOAD_PEERS = 8  # the maximum number of hosts that one host exchanges messages with in a load test
# A shared bottleneck is assumed if all hosts together take this many times the predicted time.
BOTTLENECK_SLOWDOWN = 1.1
SIGNIFICANT_DIGITS = 4

Pair = tuple[int, int]


class RankLocation(NamedTuple):
    """Where a rank runs."""

    host_name: str
    card_id: str  # equal for ranks that share a network card


@dataclass(frozen=True)
class MeasureSettings:
    """The settings of a measurement. Device, backend and timeout are as in `TrainConfig`."""

    size: float | None = None  # the maximum message size in bytes; None picks a size that takes 0.2 s, up to 64 MB
    repeats: int = 4  # how often each message size is timed
    time_limit: float = 300.0  # seconds; messages shrink to fit this limit, and measuring aborts at twice the limit
    every_pair: bool = False  # if False, time only one pair of ranks per pair of hosts, but all pairs within a host
    device: str = "auto"
    backend: Literal["auto", "gloo", "nccl"] = "auto"
    timeout: float = 60.0

    def __post_init__(self) -> None:
        if self.size is not None and self.size < 1000:
            raise InputError(f"--size is {self.size:g} bytes; expected at least 1kB, so that a rate can be measured")
        if self.repeats < 1:
            raise InputError(f"--repeats is {self.repeats}; expected at least 1")
        if not self.time_limit > 0:
            raise InputError(f"--time-limit is {self.time_limit}; expected a positive number of seconds")


class StepCost(NamedTuple):
    """The measured cost of one training step, excluding communication."""

    step_seconds: float  # the duration of a step on the slowest rank
    model_bytes: int
    noise_scale: float | None = None  # the gradient noise scale, in batches of one rank
    speeds: tuple[float, ...] = ()  # the speed of each rank, relative to the slowest rank
    frozen_bytes: int = 0  # the size of the frozen parameters, which `model_bytes` excludes
    jitter: float = 0.0  # the standard deviation of the step time divided by its mean, on the slowest rank
    pass_seconds: float | None = None  # the time to scale the trained parameters once, on the slowest rank
    device: str = "cpu"  # the type of the device that trained


@dataclass(frozen=True)
class Measurement:
    """The measured network (one node per rank), the seconds that measuring took, and notes for the user."""

    network: Network
    seconds: float
    notes: tuple[str, ...] = ()
    step: StepCost | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the measurement as JSON values. Unlimited rates are null."""

        def finite(values: dict[str, Any]) -> dict[str, Any]:
            return {k: None if isinstance(v, float) and math.isinf(v) else v for k, v in values.items()}

        return {
            "nodes": self.network.nodes,
            "hosts": [finite(asdict(host)) | {"duplex": host.duplex} for host in self.network.hosts],
            "sites": [finite(asdict(site)) for site in self.network.sites],
            "links": [finite(asdict(link)) for link in self.network.links],
            **finite({"fabric": self.network.fabric, "overhead": self.network.overhead}),
            "seconds": self.seconds,
            "notes": list(self.notes),
            **({} if self.step is None else self.step._asdict()),
        }


def run_measurement(
    settings: MeasureSettings,
    path: str | Path | None,
    report: Callable[[str], None],
    step: Callable[[World], StepCost] | None = None,
    *,
    is_named: bool = True,
) -> Measurement:
    """Join the launcher's ranks, measure a training step and the network, and write the links file on rank 0.

    Unless the user has named `path`, it replaces only an unedited measurement.
    """
    if given_ranks() < 2:
        raise InputError(
            "measuring a network needs several ranks, but this process is alone; start it with srun or mpirun, or "
            "on every machine as: "
            "torchrun --nproc-per-node 8 -m topokit_cli measure --out links.csv"
        )
    config = TrainConfig(device=settings.device, backend=settings.backend, timeout=settings.timeout)
    try:
        with open_world(config) as world:
            with world.raising_on_all_ranks():
                if world.rank == 0 and path is not None:
                    _require_writable(Path(path), is_named)
            cost = None if step is None else step(world)
            measurement = replace(measure(world, settings, report), step=cost)
            with world.raising_on_all_ranks():
                if world.rank == 0 and path is not None:
                    data = escape_formulas_in_plain_csv(measurement.network.dumps()).encode()
                    write_bytes(path, data if is_named else sealed(data))
            world.barrier()
    except (RuntimeError, CollectiveFailedError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, PeerLostError):
            reason = cause.reason
        else:
            reason = backend_error_reason(cause)
        raise TopokitError(
            f"measuring failed: a rank is lost, or took longer than --timeout ({reason}); start all ranks again"
        ) from error
    return measurement


def _require_writable(path: Path, is_named: bool) -> None:
    if not path.parent.is_dir():
        raise InputError(f"cannot write {path}: the folder {path.parent} does not exist")
    if not is_named and path.exists() and not is_sealed(read_bytes(path)):
        raise InputError(
            f"the measurement would replace {path}, which may hold your own work; pass --out {path} to replace it, or "
            "--out with another name"
        )


def measure(world: World, settings: MeasureSettings, report: Callable[[str], None] = lambda line: None) -> Measurement:
    """Measure the network between at least two ranks; every rank gets the result, and rank 0 reports progress."""
    say = report if world.rank == 0 else (lambda line: None)
    hosts = _group_ranks_by_host(world.gather(_locate_this_rank()))
    every_pair = settings.every_pair or all(len(ranks) == 1 for ranks in hosts.values())
    steps = [
        [pair for pair in step if world.linked(*pair)]
        for step in schedule_pair_timings(list(hosts.values()), every_pair)
    ]
    seconds = _affordable_message_seconds(len(steps), len(hosts), settings)
    size = MAX_MESSAGE_BYTES if settings.size is None else settings.size
    probes = NetworkProbes(world, settings.repeats, size)
    planned = _estimate_total_seconds(len(steps), len(hosts), settings.repeats, seconds)
    say(
        f"{world.size} ranks on {count(len(hosts), 'host')}: about {planned:.0f} s, or less if --size limits the "
        "messages"
    )
    start = time.monotonic()
    probes.connect()
    limit = max(10.0, 2 * settings.time_limit)
    idle_times = _measure_idle_links(probes, steps, seconds, limit, say)
    idle_network = Network(
        tuple(Host(name, tuple(ranks)) for name, ranks in hosts.items()), _build_links(hosts, idle_times, every_pair)
    )
    if idle_network.limited_by_window(*zip(*idle_times, strict=True)).any():
        # One connection has carried more than the default window allows, so these hosts have a larger one.
        idle_network = replace(idle_network, window=math.inf)
    sites = find_sites(idle_network, MAX_MESSAGE_BYTES)
    if len(sites) > 1:
        idle_network = replace(idle_network, sites=tuple(Site(f"site{k}", nodes) for k, nodes in enumerate(sites)))
        idle_times |= _measure_between_sites(idle_network, list(idle_times), probes, seconds, limit)
        idle_network = replace(idle_network, links=_build_links(hosts, idle_times, every_pair))
    say("under load")
    loaded = _measure_uplinks(_measure_hosts(idle_network, probes, seconds, size), probes, TARGET_MESSAGE_SECONDS, size)
    fabric = _measure_fabric(loaded, probes, seconds, size)
    overhead = _measure_overhead(world.size, probes)
    network = replace(loaded, fabric=_round_rate(fabric), overhead=_round_significant(overhead))
    measurement: Measurement = world.value_of_rank_0(
        Measurement(network, time.monotonic() - start, _notes_on_network(world, fabric))
    )
    return measurement


def _measure_between_sites(
    network: Network, pairs: Sequence[Pair], probes: NetworkProbes, seconds: float, limit: float
) -> dict[Pair, LinkTiming]:
    """Time one pair of ranks alone for every two sites, and use the result for all pairs between those sites.

    The earlier times are unreliable, because pairs that were timed concurrently shared the uplinks.
    """
    sites_of = {(a, b): (int(network.site_of[a]), int(network.site_of[b])) for a, b in pairs}
    chosen = {ends: pair for pair, ends in sites_of.items() if ends[0] != ends[1]}
    turns = schedule_pair_timings([[k] for k in range(len(network.sites))], True)
    steps = [[chosen[ends] for ends in turn if ends in chosen] for turn in turns]
    times = _measure_idle_links(probes, steps, seconds, limit, lambda line: None)
    return {pair: times[chosen[ends]] for pair, ends in sites_of.items() if ends in chosen}


def _notes_on_network(world: World, fabric: float) -> tuple[str, ...]:
    notes = []
    blocked = [f"{a}-{b}" for a, b in combinations(range(world.size), 2) if not world.linked(a, b)]
    if blocked:
        shown = ", ".join(blocked[:10])
        if len(blocked) > 10:
            shown += ", ..."
        notes.append(f"{count(len(blocked), 'pair')} of ranks cannot connect, and got no link: {shown}")
    if fabric < math.inf:
        notes.append(
            "when all hosts send at once, they are slower than their network cards allow: a shared switch or the CPUs "
            "limit their total rate"
        )
    return tuple(notes)


def schedule_pair_timings(hosts: Sequence[Sequence[int]], every_pair: bool) -> list[list[Pair]]:
    """Plan the order in which (sender, receiver) pairs of ranks are timed. Each host is in at most one pair per step.

    Hosts are paired as in a round-robin tournament: for H hosts, H - 1 rounds (H if H is odd) cover each pair of hosts
    once. Between hosts, only each host's first rank is timed, unless `every_pair` is set. Within a host, all pairs of
    ranks are timed.
    """
    steps: list[list[Pair]] = []

    def add(sequences: Iterable[list[Pair]]) -> None:
        steps.extend([pair for pair in step if pair is not None] for step in zip_longest(*sequences))

    add([(a, b) for a in ranks for b in ranks if a != b] for ranks in hosts)
    seats = len(hosts) + len(hosts) % 2
    order = list(range(seats))
    for _ in range(seats - 1):
        matches = [(order[k], order[seats - 1 - k]) for k in range(seats // 2)]
        sequences = []
        for first, second in matches:
            if max(first, second) < len(hosts):
                low, high = (hosts[k] if every_pair else hosts[k][:1] for k in sorted((first, second)))
                sequences.append([pair for a in low for b in high for pair in ((a, b), (b, a))])
        add(sequences)
        order = [order[0], order[-1], *order[1:-1]]
    return steps


def _locate_this_rank() -> RankLocation:
    """Return this host's name, and an identifier that is equal for ranks that share a network card."""
    name = socket.gethostname().split(".")[0]
    machine, namespace = name, ""
    with suppress(OSError):
        machine = Path("/proc/sys/kernel/random/boot_id").read_text()
    with suppress(OSError):
        namespace = os.readlink("/proc/self/ns/net")
    return RankLocation(name, f"{machine} {namespace}")


def _group_ranks_by_host(places: Sequence[RankLocation]) -> dict[str, list[int]]:
    """Group the ranks by host, and return the groups under unique host names."""
    named: dict[str, list[int]] = {}
    for ranks in group_by(range(len(places)), lambda rank: places[rank].card_id):
        host_name = places[ranks[0]].host_name
        plain = "".join(c if c.isalnum() or c in "-_" else "-" for c in host_name) or "host"
        if plain.isdecimal() or plain in RESERVED_HOST_NAMES:
            base = f"host-{plain}"
        else:
            base = plain
        name, k = base, 2
        while name in named:
            name, k = f"{base}-{k}", k + 1
        named[name] = ranks
    return named


def _estimate_total_seconds(steps: int, hosts: int, repeats: int, seconds: float) -> float:
    """Estimate the duration of the measurement. Pairs are timed with three message sizes, and loads with two."""
    alone = steps * (seconds * (1.75 * repeats + 1.7) + 0.02)
    loads = 4 * hosts + 2
    return alone + loads * seconds * (1.25 * repeats + 1) + 1


def _affordable_message_seconds(steps: int, hosts: int, settings: MeasureSettings) -> float:
    """Return how many seconds the largest test message may take, so that the measurement fits the time limit."""
    fixed = _estimate_total_seconds(steps, hosts, settings.repeats, 0.0)
    each = _estimate_total_seconds(steps, hosts, settings.repeats, 1.0) - fixed
    seconds = min(TARGET_MESSAGE_SECONDS, (settings.time_limit - fixed) / each)
    if seconds < MIN_MESSAGE_SECONDS:
        needed = _estimate_total_seconds(steps, hosts, settings.repeats, MIN_MESSAGE_SECONDS)
        raise InputError(
            f"--time-limit is {settings.time_limit:g} s, but measuring {steps} steps takes at least {needed:.0f} s; "
            "increase --time-limit or reduce --repeats"
        )
    return seconds


def _measure_idle_links(
    probes: NetworkProbes, steps: Sequence[Sequence[Pair]], seconds: float, limit: float, say: Callable[[str], None]
) -> dict[Pair, LinkTiming]:
    own_times: dict[Pair, LinkTiming] = {}
    world = probes.world
    start = time.monotonic()
    for k, step in enumerate(steps):
        if k % max(1, len(steps) // 10) == 0:
            say(f"alone: step {k} of {len(steps)}")
        for sender, receiver in step:
            if world.rank == sender:
                own_times[sender, receiver] = probes.measure_pair(receiver, seconds)
            elif world.rank == receiver:
                probes.answer_pair_measurement(sender)
        if world.value_of_rank_0(time.monotonic() - start > limit):
            raise InputError(
                f"the links are too slow to measure in time: the first {k + 1} of {len(steps)} steps took more than "
                f"{limit:g} s; increase --time-limit or start fewer ranks"
            )
    return {pair: times for part in world.gather(own_times) for pair, times in part.items()}


def _build_links(hosts: dict[str, list[int]], idle_times: dict[Pair, LinkTiming], every_pair: bool) -> tuple[Link, ...]:
    host_of = {rank: name for name, ranks in hosts.items() for rank in ranks}
    links = []
    for (a, b), (bandwidth, latency) in sorted(idle_times.items()):
        shared = every_pair or host_of[a] == host_of[b]
        source, target = (a, b) if shared else (host_of[a], host_of[b])
        links.append(Link(source, target, _round_rate(bandwidth), _round_significant(latency)))
    # List the links between hosts before the links within hosts, which makes the links file easier to read.
    return tuple(sorted(links, key=lambda link: isinstance(link.source, int)))


def _measure_hosts(network: Network, probes: NetworkProbes, seconds: float, size: float) -> Network:
    """Measure each host's capacity under load: sending, receiving, both at once, and between its own ranks."""
    hosts = []
    for k, host in enumerate(network.hosts):
        send = receive = both = inside = math.inf
        if len(network.hosts) > 1:
            others = _linked_hosts(network, k)
            pairs = _pair_ranks_with_hosts(
                network, k, others[:: max(1, len(others) // MAX_LOAD_PEERS)][:MAX_LOAD_PEERS]
            )
            send, receive, both = _measure_rates_under_load(network, probes, pairs, seconds, size)
        if len(host.nodes) > 1:
            inner = _flows_within_host(network, k, seconds, size)
            inside = probes.measure_total_rate(inner)
            if not inside < _idle_link_rates(network, inner).sum():  # the links share no capacity
                inside = math.inf
        hosts.append(Host(host.name, host.nodes, *map(_round_rate, (send, receive, both, inside))))
    return replace(network, hosts=tuple(hosts))


def _measure_uplinks(network: Network, probes: NetworkProbes, seconds: float, size: float) -> Network:
    """Measure the uplink of each site with several hosts: sending, receiving, and both at once."""
    sites = []
    for site in network.sites:
        if len(set(network.host_of[list(site.nodes)])) > 1:
            outside = [b for b in range(network.nodes) if b not in site.nodes]
            pairs = []
            for k, a in enumerate(site.nodes):
                ends = [b for b in outside if probes.world.linked(a, b)]
                if ends:  # spread the partners evenly over the other sites
                    pairs.append((a, ends[k * len(ends) // len(site.nodes)]))
            sites.append(
                Site(
                    site.name,
                    site.nodes,
                    *map(_round_rate, _measure_rates_under_load(network, probes, pairs, seconds, size)),
                )
            )
    return replace(network, sites=tuple(sites))


def _measure_rates_under_load(
    network: Network, probes: NetworkProbes, pairs: list[Pair], seconds: float, size: float
) -> tuple[float, ...]:
    """Measure the send, receive and combined rates of a network card or uplink.

    Each rate is at least the rate of the fastest single link.
    """
    out = _make_flows(network, pairs, seconds, size)
    into = _make_flows(network, [(b, a) for a, b in pairs], seconds, size)
    send = max(probes.measure_total_rate(out), _idle_link_rates(network, out).max())
    receive = max(probes.measure_total_rate(into), _idle_link_rates(network, into).max())
    both = max(probes.measure_total_rate([*out, *into]), send, receive)
    if both < send + receive:
        return send, receive, both
    return send, receive, math.inf  # full duplex


def _linked_hosts(network: Network, k: int) -> list[int]:
    """Return the hosts that host `k` has links to, in cyclic order from k + 1.

    If any of these hosts are in the same site as host `k`, return only the hosts in that site.
    """
    first = [host.nodes[0] for host in network.hosts]
    others = [j for j in (*range(k + 1, len(first)), *range(k)) if network.link_matrices[0][first[k], first[j]] > 0]
    return [j for j in others if network.site_of[first[j]] == network.site_of[first[k]]] or others


def _pair_ranks_with_hosts(network: Network, k: int, peers: list[int]) -> list[Pair]:
    """Pair the ranks of host `k` with ranks of the hosts `peers`, using all ranks of `k` and all hosts in `peers`."""
    own = network.hosts[k].nodes
    pairs = []
    for j in range(max(len(peers), len(own))):
        theirs = network.hosts[peers[j % len(peers)]].nodes
        pairs.append((own[j % len(own)], theirs[(j // len(peers)) % len(theirs)]))
    return pairs


def _make_flows(network: Network, pairs: Sequence[Pair], seconds: float, size: float) -> list[Flow]:
    """Return flows that take about `seconds` in total, sized by link rate so that a slow link delays no other."""
    rates, latency = network.link([a for a, _ in pairs], [b for _, b in pairs])
    total = min(max(seconds, 2 * MIN_ROUND_TRIPS_PER_MESSAGE * latency.max()) * rates.max(), size)
    return [Flow(a, b, int(total * rate / rates.sum())) for (a, b), rate in zip(pairs, rates.tolist(), strict=True)]


def _flows_within_host(network: Network, k: int, seconds: float, size: float) -> list[Flow]:
    """Return test messages within host `k`, from each rank to the next and to the previous rank in a ring."""
    nodes = network.hosts[k].nodes
    pairs = sorted({(a, nodes[(j + o) % len(nodes)]) for j, a in enumerate(nodes) for o in (1, -1)})
    rates = _idle_link_rates(network, pairs)
    share = seconds / len(nodes)
    return [Flow(a, b, int(min(size, rate * share))) for (a, b), rate in zip(pairs, rates.tolist(), strict=True)]


def _idle_link_rates(network: Network, flows: Sequence[Flow | Pair]) -> FloatArray:
    """Return the bandwidth of each flow's link, as measured without other traffic."""
    return network.link([flow[0] for flow in flows], [flow[1] for flow in flows])[0]


def _measure_fabric(network: Network, probes: NetworkProbes, seconds: float, size: float) -> float:
    """Measure the total rate at which all hosts can send at once. Return infinity if only their cards limit it.

    Each host sends to one other host. In an all-to-all, congestion at the receivers would look like a slow switch.
    """
    if len(network.hosts) < 3:
        return math.inf
    flows = []
    for k in range(len(network.hosts)):
        others = _linked_hosts(network, k)
        flows += _make_flows(network, _pair_ranks_with_hosts(network, k, [others[len(others) // 2]]), seconds, size)
    rate = probes.measure_total_rate(flows)
    sizes = [flow.size for flow in flows]
    predicted = message_seconds(network, [f.source for f in flows], [f.target for f in flows], sizes).transfer
    if sum(sizes) / rate > BOTTLENECK_SLOWDOWN * predicted:
        return rate
    return math.inf


def _measure_overhead(ranks: int, probes: NetworkProbes) -> float:
    """Measure the seconds that each additional message costs a rank. With k peers, a rank handles 2 k messages."""
    max_peers = min(MAX_LOAD_PEERS, ranks - 1)
    if max_peers < 2:
        return 0.0
    return max(0.0, (probes.time_small_messages(max_peers) - probes.time_small_messages(1)) / (2 * (max_peers - 1)))


def _round_rate(value: float) -> float:
    """Round a rate in bytes per second, so that it has `SIGNIFICANT_DIGITS` significant digits in bits per second."""
    return _round_significant(8 * value) / 8


def _round_significant(value: float) -> float:
    return float(f"{value:.{SIGNIFICANT_DIGITS}g}")
