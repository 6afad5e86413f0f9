"""Seconds of one exact mean along designed trees and by their rivals, on seven emulated networks.

Hosts are network namespaces of this machine (root is needed), one rank each. All subjects send a model of the same
size: the mixers compress theirs to int:4, and gloo's ring all-reduces as many bytes, without compressing. Gossip runs
one period of hyper-cuboid. Subjects that need a missing link are left out. Subjects take turns; one that is far
behind the trees runs only once. Predictions and bounds use the rates that TCP's headers leave::

    python tests/benchmarks/bench_trees.py --regions aws-10-regions.csv

It takes 5 minutes. ``--regions`` reads the ten regions from a links file.

With ``--design``, nothing is emulated and root is not needed: the script times `pack_trees` on larger networks, and
compares the predicted time of the trees with the lower bound. ``--regions`` then adds two rows for that links file.

With ``--cpu``, four ranks on this machine average small models along the trees that were designed for 100 MB on two
racks. The script compares the CPU time of all ranks with that of gloo's all-reduce. The target is twice as much.
"""

import math
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import permutations
from statistics import median
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from timing import emulated_hosts, options, show, slowest

from support.processes.hosts import Pair, Uplink  # isort: skip (timing puts its folder on the path)
from support.processes.ranks import run_ranks  # isort: skip
from support.oracles.trees import hosts_in_a_plane  # isort: skip

from topokit import Schedule, design
from topokit.errors import LinkError
from topokit.network import Host, Link, Network, Site, allreduce_seconds, round_seconds
from topokit.trees import Trees, balanced_stars, even_trees, pack_trees, tree_seconds
from topokit_trainer import TrainConfig
from topokit_trainer.common.compression import make_compressor
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.runner.ranks.process_group import open_world

COMPRESSOR = "int:4"
PAYLOAD = 1448 / 1514  # of a full Ethernet frame of TCP
MBIT = 1e6 / 8 * PAYLOAD  # bytes of payload a second
TRICKLE = 0.1  # Mbit/s between hosts without a link, for the barriers and checks of the benchmark alone
COLUMNS = 100  # of the model's one matrix
FAR_BEHIND = 1.5  # times the seconds of the trees, from which one turn says enough
RING, GOSSIP = "gloo's ring", "gossip-isoloco"
# The regions have cards of 5 Gbit/s. Their rates and delays are divided, so that two cores can play them.
REGION_CARD, RATE_DIVISOR, DELAY_DIVISOR = 5000, 1600, 5
SMALL_MODELS = (1_000, 13_000, 100_000, 1_000_000)  # parameters
ROUNDS_PER_TURN = 20


@dataclass(frozen=True)
class Scene:
    """An emulated network: cards in Mbit/s, uplinks and pairs in bits a second, and the parameters of its model.

    If there are pairs, they are the only links.
    """

    cards: Sequence[float]
    uplinks: Sequence[Uplink] = ()
    pairs: Sequence[Pair] = ()
    parameters: int = 300_000

    def network(self) -> Network:
        """Return the same network as topokit models it."""
        hosts = tuple(Host(f"host{k}", (k,), rate * MBIT, rate * MBIT) for k, rate in enumerate(self.cards))
        links = tuple(Link(pair.source, pair.target, pair.rate / 1e6 * MBIT, pair.latency) for pair in self.pairs)
        # The emulator delays a packet in both uplinks that it passes, which are equally long in all scenes.
        sites = tuple(
            Site(f"site{k}", each.hosts, each.send / 1e6 * MBIT, each.receive / 1e6 * MBIT, latency=2 * each.latency)
            for k, each in enumerate(self.uplinks)
        )
        return Network(hosts, links or (Link(None, None, math.inf),), sites=sites)

    def all_pairs(self) -> list[Pair]:
        """Return the pairs, and a trickle for those that have no link."""
        linked = {(pair.source, pair.target) for pair in self.pairs}
        missing = [ends for ends in permutations(range(len(self.cards)), 2) if linked and ends not in linked]
        return [*self.pairs, *(Pair(source, target, TRICKLE * 1e6) for source, target in missing)]


def scenes(regions_file: str | None) -> dict[str, Scene]:
    """Return the networks, on each of which the trees need at least a second."""
    homes = zip((1, 2, 2, 4, 4, 5, 10, 50), (5, 10, 25, 25, 10, 50, 10, 50), strict=True)
    three = (((0, 1), 1e6), ((2, 3, 4), 5e6), ((5, 6, 7, 8), 2.5e6))
    edges = [*((k, (k + 1) % 8, 0.7e6) for k in range(8)), (0, 4, 1.4e6), (2, 6, 1.4e6), (1, 5, 0.35e6)]
    mesh = [Pair(source, target, rate) for u, v, rate in edges for source, target in ((u, v), (v, u))]
    return {
        "equal hosts": Scene([1.75] * 8),
        "one slow host": Scene([1] + [25] * 7),
        "two sites": Scene([25] * 8, [Uplink((0, 1, 2, 3), 1e6, 1e6), Uplink((4, 5, 6, 7), 1e6, 1e6)]),
        "three sites": Scene([25] * 9, [Uplink(hosts, rate, rate, 0.025) for hosts, rate in three]),
        "homes": Scene([100] * 8, [Uplink((k,), up * 1e6, down * 1e6) for k, (up, down) in enumerate(homes)]),
        "missing links": Scene([25] * 8, pairs=mesh),
        "regions" if regions_file else "made-up regions": regions(regions_file),
    }


def regions(file: str | None) -> Scene:
    """Scale down the links of a file, or of ten made-up regions that are slower and later the farther apart."""
    if file is None:
        at = np.random.default_rng(0).random((10, 2))
        distance = np.linalg.norm(at[:, None] - at, axis=2)
        bandwidth = 3e7 / (0.15 + 0.6 * distance)
        latency = 0.25 * distance
    else:
        bandwidth, latency = Network.load(file).link_matrices
    pairs = [
        Pair(u, v, float(8 * bandwidth[u, v] / RATE_DIVISOR), float(latency[u, v] / DELAY_DIVISOR))
        for u, v in permutations(range(len(bandwidth)), 2)
        if not np.isnan(bandwidth[u, v])
    ]
    return Scene([REGION_CARD / RATE_DIVISOR] * len(bandwidth), pairs=pairs, parameters=2_000_000)


def contestants(network: Network, size: int) -> tuple[dict[str, Schedule | None], dict[str, float], float]:
    """Return the schedules that the network has the links for (None for the ring), their seconds, and the bound."""
    packing = pack_trees(network, size)
    choices = {
        "trees": lambda: packing.trees,
        "all-to-all": lambda: even_trees(network.nodes),
        "balanced stars": lambda: balanced_stars(network),
    }
    schedules: dict[str, Schedule | None] = {}
    predicted = {}
    for name, choose in choices.items():
        with suppress(LinkError):
            trees = choose()
            predicted[name] = tree_seconds(trees, network, size)
            schedules[name] = Schedule.of(Trees(trees))
    with suppress(LinkError):
        predicted[RING] = allreduce_seconds(network, size)
        schedules[RING] = None
    with suppress(LinkError):
        gossip = design("hyper-cuboid", network.nodes)
        predicted[GOSSIP] = len(gossip.rounds) * round_seconds(gossip, network, size).seconds
        schedules[GOSSIP] = gossip
    return schedules, predicted, packing.bound


def _subject(name: str, schedule: Schedule | None, parameters: int, size: int) -> tuple[Callable[[], Any], ...]:
    """On a rank: return a local step, which is not timed, and the exchange."""
    if schedule is None:
        vector = torch.zeros(size // 4)
        return vector.zero_, lambda: dist.all_reduce(vector)
    model = torch.nn.Embedding(parameters // COLUMNS, COLUMNS)
    torch.nn.init.zeros_(model.weight)  # equal on all ranks, so that no model is sent at the start
    mixer = GossipMixer(model, schedule, outer=GOSSIP if name == GOSSIP else "diloco", compressor=COMPRESSOR, every=1)
    return lambda: model.weight.data.add_(torch.randn_like(model.weight)), mixer.mix


def time_exchanges(
    schedules: Mapping[str, Schedule | None], parameters: int, size: int, turns: int
) -> dict[str, list[float]]:
    """On a rank: return the seconds of the slowest rank in each turn of each subject."""
    with open_world(TrainConfig(device="cpu", timeout=300)) as world:
        torch.manual_seed(world.rank)
        for name, schedule in schedules.items():  # a tiny model compiles kernels and opens connections
            for warm_up in _subject(name, schedule, 1000 * COLUMNS, 1000):
                warm_up()
        subjects = {name: _subject(name, schedule, parameters, size) for name, schedule in schedules.items()}
        seconds: dict[str, list[float]] = {name: [] for name in subjects}
        for _ in range(turns):
            for name, (local_step, exchange) in subjects.items():
                if seconds[name] and seconds[name][0] > FAR_BEHIND * seconds["trees"][0]:
                    continue
                local_step()
                seconds[name].append(slowest(world, exchange))
    return seconds


def measure(name: str, scene: Scene, turns: int, only: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Return a row for each subject that can run on a network."""
    size = make_compressor(COMPRESSOR, "compressor")((scene.parameters,), torch.float32).size
    schedules, predicted, bound = contestants(scene.network(), size)
    schedules = {subject: each for subject, each in schedules.items() if subject in ("trees", *(only or schedules))}
    with emulated_hosts(scene.cards, uplinks=scene.uplinks, pairs=scene.all_pairs()) as hosts:
        seconds = hosts.run(time_exchanges, schedules, scene.parameters, size, turns, timeout=600)[0]
    measured = {subject: median(found) for subject, found in seconds.items()}
    return [
        {
            "network": name,
            "subject": subject,
            "turns": len(seconds[subject]),
            "measured s": found,
            "predicted s": predicted[subject],
            "bound s": bound,
            "/ predicted": found / predicted[subject],
            "/ bound": found / bound,
            "/ trees": found / measured["trees"],
        }
        for subject, found in measured.items()
    ]


def design_cases(regions_file: str | None) -> list[tuple[str, Network, str]]:
    """Return the name, the network and the vector size of each row of ``--design``."""
    plane = hosts_in_a_plane(16)
    cases = [("16 hosts, every link a bottleneck", plane, size) for size in ("10GB", "100MB")]
    if regions_file is not None:
        measured = Network.load(regions_file)
        unlimited = tuple(Host(host.name, host.nodes) for host in measured.hosts)
        slow_links = tuple(replace(link, bandwidth=link.bandwidth / 100) for link in measured.links)
        slow = replace(measured, hosts=unlimited, links=slow_links)
        cases.append((f"{measured.nodes} regions", measured, "1GB"))
        cases.append(("the same links at 1/100 of their rates, unlimited network cards", slow, "10GB"))
    rates = np.random.default_rng(0).uniform(1e7, 1e8, 512).tolist()
    hosts = tuple(Host(f"host{k}", (k,), rate, rate) for k, rate in enumerate(rates))
    cases.append(("512 hosts with unequal network cards", Network(hosts, (Link(None, None, math.inf),)), "10GB"))
    return cases


def time_design(name: str, network: Network, size: str) -> dict[str, Any]:
    """Return a row of ``--design``: the number of trees, their distance from the bound, and the CPU time."""
    pack_trees(Network.uniform(3, 1e6), size)  # imports the solver, which must not be timed
    start = time.process_time()
    packing = pack_trees(network, size)
    seconds = time.process_time() - start
    return {
        "network": name,
        "vector": size,
        "trees": len(packing.trees),
        "predicted time / bound": packing.seconds / packing.bound,
        "seconds to design": seconds,
    }


def two_racks() -> Network:
    """Return two racks of two hosts, with links of 10 Gbit/s inside a rack and of 1 Gbit/s between them."""
    rates = {(u, v): 1.25e9 if u // 2 == v // 2 else 1.25e8 for u, v in permutations(range(4), 2)}
    hosts = tuple(Host(f"host{k}", (k,), 1.25e9, 1.25e9) for k in range(4))
    return Network(hosts, tuple(Link(u, v, rate, 0.0005) for (u, v), rate in rates.items()))


def _cpu_seconds(exchange: Callable[[], Any]) -> float:
    """On a rank: return the CPU seconds that all threads of all ranks need for one exchange."""
    dist.barrier()
    start = time.process_time()
    for _ in range(ROUNDS_PER_TURN):
        exchange()
    seconds = torch.tensor(time.process_time() - start)
    dist.all_reduce(seconds)
    return float(seconds) / ROUNDS_PER_TURN


def _cpu_rows(schedule: Schedule, sizes: Sequence[int], turns: int) -> list[dict[str, Any]]:
    """On a rank: return a row for each size of the model. The first turn is not counted."""
    rows = []
    for size in sizes:
        mixer = GossipMixer([torch.nn.Parameter(torch.zeros(size))], schedule)
        all_reduce = partial(dist.all_reduce, torch.zeros(size))
        seconds = [(_cpu_seconds(mixer.mix), _cpu_seconds(all_reduce)) for _ in range(turns + 1)]
        on_trees, by_gloo = np.array(seconds[1:]).T
        rows.append(
            {
                "parameters": size,
                "trees, CPU ms": 1000 * median(on_trees),
                "all-reduce, CPU ms": 1000 * median(by_gloo),
                "ratio": median(on_trees / by_gloo),
            }
        )
    return rows


def measure_cpu(sizes: Sequence[int], turns: int) -> list[dict[str, Any]]:
    """Return the rows of ``--cpu``."""
    schedule = design("tree-packing", 4, network=two_racks(), message_bytes="100MB")
    return run_ranks(_cpu_rows, 4, schedule, sizes, turns, timeout=600)[0]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print its table."""
    parser = options(__doc__, turns=3)
    parser.add_argument("--regions", metavar="FILE", help="links file of the regions; default: made-up ones")
    parser.add_argument("--networks", nargs="+", default=[""], metavar="WORD", help="only those with such a word")
    parser.add_argument("--rivals", nargs="+", default=[], metavar="NAME", help="only these, beside the trees")
    parser.add_argument("--design", action="store_true", help="time the design of trees instead; needs no root")
    parser.add_argument("--cpu", action="store_true", help="measure the CPU time of a round instead; needs no root")
    args = parser.parse_args(arguments)
    if args.cpu:
        show(measure_cpu(SMALL_MODELS, args.turns), args.json)
        return
    if args.design:
        show([time_design(*case) for case in design_cases(args.regions)], args.json)
        return
    chosen = {name: scene for name, scene in scenes(args.regions).items() if any(w in name for w in args.networks)}
    if not chosen:
        parser.error(f"no network has such a word; they are: {', '.join(scenes(args.regions))}")
    rows = []
    for name, scene in chosen.items():
        print(f"{name} ...", file=sys.stderr, flush=True)
        rows += measure(name, scene, args.turns, args.rivals)
    show(rows, args.json)


if __name__ == "__main__":
    main()
