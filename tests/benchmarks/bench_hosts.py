"""Schedules learned for hosts of different speeds beside named ones: seconds until all nodes agree.

Hosts are network namespaces of this machine (root is needed), whose network cards have different rates. Every rank
holds a random vector, and ranks gossip by the trainer's own exchange and mixing::

    python tests/benchmarks/bench_hosts.py
    python tests/benchmarks/bench_hosts.py --rates 400 400 40 --ranks 4 --size 2MB

With ``--train``, which needs no root, D-SGD runs over the same schedules for equal predicted seconds of communication:
on virtual nodes, with digits sorted by class. That shows what negative weights cost::

    python tests/benchmarks/bench_hosts.py --train --seconds 10 --seeds 1 --only base-2
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import mean
from typing import Any

import torch
import torch.distributed as dist
from timing import emulated_hosts, options, ranks_in_turns, show

from topokit.convergence.consensus import consensus_distance
from topokit.designer import design
from topokit.learned import host_sequence, sequence_schedule
from topokit.network import Host, Link, Network, allreduce_seconds, consensus_seconds, parse_size, round_seconds
from topokit.schedule import Schedule
from topokit_trainer import TrainConfig, train
from topokit_trainer.common.mixing.rounds import plan_round
from topokit_trainer.common.transport.exchange import Exchange
from topokit_trainer.runner.ranks.process_group import open_world

RATES, RANKS = (200.0, 100.0, 50.0, 25.0), 8  # Mbit/s of each host's card, and ranks on it
INSIDE, LATENCY = 5e8, 5e-3  # bytes a second and seconds of messages inside a host, about as on two cores
PAYLOAD = 0.95  # of a rate, left by the headers of packets
ANY_SIGN, NONNEGATIVE, ALL_REDUCE = "learned, weights of any sign", "learned, nonnegative weights", "all-reduce"
NAMED = ("base-2", "one-peer-exponential")
LEARNING_RATES = (0.02, 0.03, 0.05, 0.1, 0.3, 0.6)


def network_of(rates: Sequence[float] = RATES, ranks: int = RANKS) -> Network:
    """Describe hosts with cards of these rates."""
    hosts = tuple(
        Host(f"host{k}", tuple(range(k * ranks, (k + 1) * ranks)), *[rate * 1e6 / 8 * PAYLOAD] * 2, inside=INSIDE)
        for k, rate in enumerate(rates)
    )
    return Network(hosts, (Link(None, None, INSIDE, LATENCY),))


def schedules_for(network: Network, size: int) -> dict[str, Schedule]:
    """Learn the schedules for a network, and design the named ones for its number of nodes."""
    found = {
        name: sequence_schedule(host_sequence(network, size, nonnegative=name == NONNEGATIVE), name=name)
        for name in (ANY_SIGN, NONNEGATIVE)
    }
    return found | {name: design(name, network.nodes) for name in NAMED}


def time_all(schedules: Mapping[str, tuple[Schedule, int]], size: int, turns: int) -> dict[str, float]:
    """On a rank: time so many rounds of each schedule, and all-reduces, in turn."""
    with open_world(TrainConfig(device="cpu", timeout=300)) as world:
        exchange, vector = Exchange(world), torch.empty((1, size // 4))
        random = torch.Generator().manual_seed(world.rank)

        def errors() -> float:
            return consensus_distance(torch.stack(world.gather(vector[0, :64].clone())).double().numpy())

        def gossip(schedule: Schedule, count: int) -> Callable[[], Any]:
            plans = [plan_round(W, world.rank, world.size) for W in schedule.rounds]

            def run() -> None:
                for t in range(count):
                    plan = plans[t % len(plans)]
                    plan.mix_(vector, exchange.start([(plan.route, [vector])]).wait()[0])

            return run

        subjects = {name: gossip(*wanted) for name, wanted in schedules.items()}
        subjects[ALL_REDUCE] = lambda: dist.all_reduce(vector)
        for name, run in subjects.items():
            vector.normal_(generator=random)
            before = errors()
            run()
            assert errors() <= 1.001e-3 * before, f"{name} leaves more than a thousandth of the errors"
        return ranks_in_turns(world, subjects, turns)


def compare(
    rates: Sequence[float] = RATES, ranks: int = RANKS, size: int = 1_000_000, turns: int = 5
) -> dict[str, dict[str, float]]:
    """Return the rounds that shrink every error 1000-fold, their predicted seconds, and those measured."""
    network = network_of(rates, ranks)
    schedules = schedules_for(network, size)
    times = {name: consensus_seconds(schedule, network, size) for name, schedule in schedules.items()}
    wanted = {name: (schedule, times[name].worst_rounds) for name, schedule in schedules.items()}
    with emulated_hosts(rates) as hosts:
        timed = hosts.run(time_all, wanted, size, turns, ranks_per_host=ranks, timeout=1800.0)[0]
    found = {name: {"rounds": time.worst_rounds, "predicted s": time.worst_seconds} for name, time in times.items()}
    found[ALL_REDUCE] = {"rounds": 1, "predicted s": allreduce_seconds(network, size)}
    return {name: row | {"measured s": timed[name]} for name, row in found.items()}


def accuracies(schedule: Schedule, steps: int, seeds: int) -> Iterator[dict[str, float]]:
    """Yield the accuracy of the mean model for every learning rate: mean, least and most over the seeds."""
    common = {"algorithm": "dsgd", "device": "cpu", "threads": 1, "partition": "sorted", "batch_size": 16}
    for lr in LEARNING_RATES:
        configs = [TrainConfig(lr=lr, seed=seed, steps=steps, eval_every=steps, **common) for seed in range(seeds)]
        found = [train(schedule, config).final["accuracy"] for config in configs]
        yield {"steps": steps, "lr": lr, "accuracy": mean(found), "least": min(found), "most": max(found)}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=5)
    parser.add_argument("--rates", type=float, nargs="+", default=RATES, help="Mbit/s of each host's card")
    parser.add_argument("--ranks", type=int, default=RANKS, help="on each host")
    parser.add_argument("--size", default="1MB", help="of a message")
    parser.add_argument("--train", action="store_true", help="print accuracies instead of seconds")
    parser.add_argument("--seconds", type=float, default=30.0, help="of communication in training, as predicted")
    parser.add_argument("--seeds", type=int, default=3, help="of training")
    parser.add_argument("--only", nargs="+", help="names of the schedules to train with")
    given = parser.parse_args(arguments)
    size = int(parse_size(given.size)) // 4 * 4
    if not given.train:
        found = compare(given.rates, given.ranks, size, given.turns)
        show([{"schedule": name} | row for name, row in found.items()], given.json)
        return
    network = network_of(given.rates, given.ranks)
    schedules = schedules_for(network, size)
    for name in given.only or schedules:
        steps = max(1, round(given.seconds / round_seconds(schedules[name], network, size).seconds))
        show([{"schedule": name} | row for row in accuracies(schedules[name], steps, given.seeds)], given.json)


if __name__ == "__main__":
    main()
