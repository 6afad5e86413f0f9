"""The cost model against a real network: seconds measured and predicted of gossip rounds and all-reduce.

Hosts are network namespaces of this machine with links of a given rate (root is needed). On them `topokit measure`
finds the network and writes the links file, and the file predicts what is then timed: rounds of gossip, gloo's
all-reduce, and one over a binary tree::

    python tests/benchmarks/bench_network.py
    python tests/benchmarks/bench_network.py --rates 200 --hosts 4

With ``--delays``, the hosts are far apart instead. The steps of `GossipMixer` are then timed beside a plain loop that
posts its receives early, and beside what each rule of waiting predicts. ``--baseline`` adds the mixer of another
checkout, and compares the two on loopback too. All sizes take about half an hour::

    python tests/benchmarks/bench_network.py --delays --size 4000 40000
    python tests/benchmarks/bench_network.py --delays --baseline ../topokit-0.9.0

``--rounds`` times four rounds of int8 per step beside one of float32, on near and on distant hosts, in two minutes::

    python tests/benchmarks/bench_network.py --rounds

``pytest -m slow tests/trainer/runner/ranks/test_measure.py`` tests the measurement on the same hosts.
"""

import argparse
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import permutations
from pathlib import Path
from statistics import mean
from typing import Any

import network_delays
import network_rounds
import numpy as np
import torch
import torch.distributed as dist
from timing import emulated_hosts, ranks_in_turns

from topokit import design
from topokit.matrix.traffic import messages_of_matrix
from topokit.network import Network, allreduce_seconds, round_seconds
from topokit.schedule import Schedule
from topokit.text.tables import format_table
from topokit_trainer.common.ranks.world import World
from topokit_trainer.runner.config.train_config import TrainConfig
from topokit_trainer.runner.ranks.measure import MeasureSettings, measure
from topokit_trainer.runner.ranks.process_group import open_world

TOPOLOGIES = ("ring", "one-peer-exponential", "exponential", "torus", "complete")
GLOO, TREE = "all-reduce (gloo)", "all-reduce (tree, one piece)"
SETTINGS = MeasureSettings(time_limit=120.0, device="cpu")
REPEATS = 5
MESSAGE_SECONDS = 0.25  # that one message takes on the slowest link


@dataclass(frozen=True)
class Case:
    """Hosts of given rates, in Mbit/s, and how many ranks run on each."""

    rates: tuple[float, ...]
    ranks_per_host: int = 1


def measure_and_time(
    schedules: dict[str, Schedule], size: int, settings: MeasureSettings
) -> tuple[Network, dict[str, float]]:
    """On a rank: measure the network, then time rounds and all-reduces of so many bytes."""
    with open_world(TrainConfig(device="cpu", timeout=120)) as world:
        network = measure(world, settings).network
        values = torch.zeros(size // 4)
        reductions = {GLOO: partial(dist.all_reduce, values), TREE: partial(_tree_allreduce, world, values)}
        times = ranks_in_turns(world, reductions, REPEATS)
        for name, schedule in schedules.items():
            rounds = {f"round {t}": _messages(world, schedule, t, size) for t in range(schedule.period)}
            times[name] = mean(ranks_in_turns(world, rounds, REPEATS).values())
        return network, times


def _messages(world: World, schedule: Schedule, t: int, size: int) -> Callable[[], Any]:
    """Give a function that sends and receives the messages of a round in memory that is there already."""
    sent = messages_of_matrix(schedule.round(t))
    peers_in = sent.source[sent.target == world.rank].tolist()
    peers_out = sent.target[sent.source == world.rank].tolist()
    outgoing, inbox = torch.zeros(size // 4), torch.zeros((len(peers_in), size // 4))
    operations = [dist.P2POp(dist.irecv, row, peer) for row, peer in zip(inbox, peers_in, strict=True)]
    operations += [dist.P2POp(dist.isend, outgoing, peer) for peer in peers_out]
    return lambda: _exchange(operations)


def _tree_allreduce(world: World, values: torch.Tensor) -> None:
    parent = (world.rank - 1) // 2
    children = [c for c in (2 * world.rank + 1, 2 * world.rank + 2) if c < world.size]
    inbox = [torch.empty_like(values) for _ in children]
    _exchange([dist.P2POp(dist.irecv, box, child) for box, child in zip(inbox, children, strict=True)])
    for box in inbox:
        values += box
    if world.rank:
        dist.send(values, parent)
        dist.recv(values, parent)
    _exchange([dist.P2POp(dist.isend, values, child) for child in children])


def _exchange(operations: list[dist.P2POp]) -> None:
    for work in dist.batch_isend_irecv(operations) if operations else ():
        work.wait()


def compare(
    case: Case,
    topologies: Sequence[str] = TOPOLOGIES,
    *,
    size: int | None = None,
    settings: MeasureSettings = SETTINGS,
    timeout: float = 600.0,
) -> dict[str, Any]:
    """Give the ``network`` that is measured, and ``rows`` of what is timed, its seconds, those predicted, the ratio."""
    size, ranks = size or int(min(case.rates) * 1e6 / 8 * MESSAGE_SECONDS / 4) * 4, case.ranks_per_host
    schedules = {name: design(name, len(case.rates) * ranks) for name in topologies}
    with emulated_hosts(case.rates) as up:
        network, times = up.run(measure_and_time, schedules, size, settings, ranks_per_host=ranks, timeout=timeout)[0]
    with tempfile.TemporaryDirectory() as folder:
        network.save(Path(folder, "links.csv"))
        network = Network.load(Path(folder, "links.csv"))
    predicted = {name: round_seconds(schedule, network, size).seconds for name, schedule in schedules.items()}
    predicted |= {GLOO: allreduce_seconds(network, size), TREE: allreduce_seconds(network, size, "tree")}
    rows = [(name, times[name], seconds, seconds / times[name]) for name, seconds in predicted.items()]
    return {"network": network, "rows": rows}


def link_errors(case: Case, network: Network) -> list[float]:
    """Give for each pair of hosts the measured over the true rate of their link, the smaller of both ends'."""
    pairs = np.array(list(permutations(range(len(case.rates)), 2))).T
    measured = network.link(*pairs * case.ranks_per_host)[0] * 8 / 1e6
    return (measured / np.array(case.rates)[pairs].min(axis=0)).tolist()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rates", type=float, nargs="+", default=[100, 200, 1000], help="Mbit/s (%(default)s)")
    parser.add_argument("--hosts", type=int, default=8, help="number of hosts (%(default)s)")
    parser.add_argument("--delays", action="store_true", help="time the mixer on hosts with unequal delays")
    sizes = "bytes of the model, with --delays (%(default)s)"
    parser.add_argument("--size", type=int, nargs="+", default=[4000, 40_000, 400_000, 5_000_000], help=sizes)
    parser.add_argument("--baseline", type=Path, help="another checkout, whose mixer --delays times too")
    parser.add_argument("--rounds", action="store_true", help="time four rounds of int8 beside one of float32")
    given = parser.parse_args()
    if given.rounds:
        network_rounds.main()
        return
    if given.delays:
        network_delays.main(given.size, given.baseline)
        return
    cases = [Case((rate,) * given.hosts) for rate in given.rates]
    cases += [Case((200,) * (given.hosts // 2), ranks_per_host=2), Case((100,) + (200,) * (given.hosts - 1))]
    for case in cases:
        found = compare(case)
        errors = link_errors(case, found["network"])
        print(f"\n{case}: links at {min(errors):.3f} to {max(errors):.3f} of the rate of their hosts")
        print(*format_table(["", "measured s", "predicted s", "ratio"], found["rows"]), sep="\n", flush=True)


if __name__ == "__main__":
    main()
