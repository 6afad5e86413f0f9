"""The planner against training, on 30 emulated networks and two models that its constants were not fitted to.

Seconds to a loss are the steps times the seconds per step, plus what a run pays once: the final averaged model, and the
start of a split batch.

Steps are counted with virtual nodes, each plan at its best learning rate; those of a split batch on real ranks, at the
learning rate of one machine. They do not depend on the links, and are kept in results/tuned-steps.jsonl.
The hooks of DDP are assumed to need its steps.
Seconds are measured on network namespaces (root is needed), which train a stand-in model that waits instead of
computing. The planner is told the measured links and step times, the gradient noise scale, and the steps of one
machine. Timed are its plan, one machine, and the two best other plans by counted steps. Some networks time further
plans, so that every kind of plan that the planner can recommend is checked.

All hosts share this machine's cores, on which their outer steps and their compression queue up. Separate hosts have no
such queue. To keep it small, steps and links are `SLOWER` times slower than the networks' names say::

    python tests/benchmarks/bench_plans.py --mnist FOLDER --text FOLDER    # the folders serve steps not counted yet
    python tests/benchmarks/bench_plans.py --seed 1 --mnist ...            # 30 other networks of the same shapes
    python tests/benchmarks/bench_plans.py --seed 2 --quick --mnist ...    # 12 of these, from all four groups
    python tests/benchmarks/bench_plans.py --log FILE --mnist ...          # run it again to resume

The timing needs an idle machine. With --log, a network on which the stand-in is late is left for the next run.
"""

import argparse
import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[1] / "reproductions"))

from split_steps import split_steps
from tuned_steps import ALONE, HELD_OUT, TASKS, Counts

from topokit.errors import InputError
from topokit.network import Host, Link, Network, Site
from topokit.planner import Plan, Plans, plan
from topokit.planner.methods import FP16_HOOK, SMALL_BUCKETS, TREE_HOOK
from topokit.planner.steps import CALIBRATION
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.common.ranks.world import World
from topokit_trainer.gossip import GossipMixer
from topokit_trainer.runner.ranks.measure import MeasureSettings, measure
from topokit_trainer.runner.ranks.process_group import open_world

from support.gossip.network_workers import CPU, loop_of, names_of
from support.processes.hosts import Hosts, Uplink, namespaces_allowed, network_hosts

SLOWER = 3
STEP = SLOWER * 0.03  # seconds that a computer of speed 1 waits in a step
MBIT = 1e6 / SLOWER  # bits per second for each Mbit/s of a case
LAYERS = 12  # square matrices, so that isotropy and fragments have their usual work
WIDTH = 102
SIZE = 4 * LAYERS * WIDTH**2  # bytes of the stand-in: 500 kB
TIMED = 8  # steps, at least
LATE = 0.012  # seconds by which a step may exceed its waiting time on an idle machine
RIVALS = 2
QUICK = (1, 2, 3, 8, 9, 10, 11, 14, 17, 19, 25, 29)  # numbers of networks
COUNTED = 3  # plans from the top of the ranking
RIVAL_KINDS = ("allreduce", "outer-auto", "sparse-isoloco")
FASTEST = 300  # Mbit/s
GOSSIP, HIDDEN, LOCAL_GOSSIP = "dsgd", "dsgd --order", "dsgd --local-steps"
LOCAL_SGD, AVERAGE = "local-sgd --local-steps", "average --local-steps --outer-compressor"
AUTO = "outer-auto --local-steps"
OVERLAPPED = f"{AUTO} --outer-compressor --fragments --outer-overlap"
DDP_INSIDE, FSDP, SPLIT = "DDP inside sites", "FSDP", "split batch"
# The numbers of the networks on which each kind of plan is timed, however the planner ranks it.
CHECKS = {
    "allreduce": (2, 9),
    SMALL_BUCKETS: (2, 9),
    FP16_HOOK: (5, 7),
    TREE_HOOK: (9, 19),
    f"{TREE_HOOK} --compressor": (4, 19),
    GOSSIP: (2, 7),
    HIDDEN: (5, 9),
    f"{HIDDEN} --message-dtype": (4, 7),
    LOCAL_GOSSIP: (10, 14),
    LOCAL_SGD: (3, 12),
    AVERAGE: (5, 16),
    "choco-sgd": (4, 7),
    AUTO: (6, 12),
    f"{AUTO} --outer-compressor": (1, 3),
    OVERLAPPED: (1, 8),
    DDP_INSIDE: (17, 19, 22),
    FSDP: (17, 20),
    SPLIT: (25, 28, 29),
}


@dataclass(frozen=True)
class Case:
    """A task on hosts with links of these Mbit/s. Sites have so many hosts each, and uplinks (out, in, seconds)."""

    task: str
    rates: Sequence[float]
    sites: Sequence[int] = ()
    uplink: tuple[float, float, float] = (0, 0, 0)
    slow: Sequence[float] = ()  # speeds of the last computers

    @property
    def speeds(self) -> list[float]:
        return [1.0] * (len(self.rates) - len(self.slow)) + [*self.slow]

    @property
    def uplinks(self) -> list[Uplink]:
        """Of all sites; of two, one uplink is the link between them."""
        out, into, latency = self.uplink
        hosts = [tuple(range(sum(self.sites[:k]), sum(self.sites[: k + 1]))) for k in range(len(self.sites))]
        return [
            Uplink(own, out * MBIT, into * MBIT, latency * SLOWER) for own in hosts[: 1 if len(hosts) == 2 else None]
        ]

    def __str__(self) -> str:
        words = [self.task, f"{'+'.join(map(str, self.sites)) or len(self.rates)} at {max(self.rates)}"]
        words += [f"one at {min(self.rates)}"] * (len(set(self.rates)) > 1)
        words += ["uplink {}/{}, {} s".format(*self.uplink)] * bool(self.sites)
        return ", ".join(words + [f"{len(self.slow)} of speed {speed}" for speed in self.slow[:1]])

    def varied(self, draw: random.Random) -> "Case":
        """Return a case of this shape with either task, each rate halved to doubled, and other slow computers."""
        rates = {rate: min(FASTEST, round(rate * 2 ** draw.uniform(-1, 1))) for rate in (*self.rates, *self.uplink[:2])}
        uplink = rates[self.uplink[0]], rates[self.uplink[1]], self.uplink[2]
        slow, task = [round(draw.uniform(0.3, 0.8), 1)] * len(self.slow), draw.choice([*HELD_OUT])
        return replace(self, task=task, rates=[rates[rate] for rate in self.rates], uplink=uplink, slow=slow)

    def nominal(self) -> Network:
        """Return the network as it is configured."""
        rates = [rate * MBIT / 8 for rate in self.rates]
        hosts = tuple(Host(f"host{k}", (k,), rate, rate) for k, rate in enumerate(rates))
        sites = [
            Site(f"site{k}", u.hosts, u.send / 8, u.receive / 8, inf, u.latency) for k, u in enumerate(self.uplinks)
        ]
        if len(sites) == 1:
            sites.append(Site("other", tuple(range(self.sites[0], len(hosts)))))
        return Network(hosts, (Link(None, None, max(rates), 1e-4),), sites=tuple(sites))


CASES = [
    *(Case("mnist", [rate] * n) for n, rate in ((2, 4), (2, 200), (4, 20), (6, 60), (8, 200))),
    *(Case("gpt", [rate] * n) for n, rate in ((2, 30), (3, 100), (4, 5), (4, 300), (8, 40))),
    *(Case("mnist", [200] * (n - 1) + [rate]) for n, rate in ((3, 5), (4, 60), (8, 20))),
    *(Case("gpt", [rate] + [200] * (n - 1)) for n, rate in ((3, 50), (4, 10), (8, 100))),
    Case("mnist", [300] * 4, (2, 2), (10, 10, 0)),
    Case("mnist", [200] * 6, (4, 2), (10, 40, 0)),
    Case("mnist", [300] * 8, (4, 4), (50, 50, 0)),
    Case("gpt", [300] * 4, (2, 2), (30, 30, 0.01)),
    Case("gpt", [200] * 8, (4, 4), (15, 15, 0)),
    Case("mnist", [300] * 6, (2, 2, 2), (40, 40, 0)),
    Case("gpt", [300] * 6, (2, 2, 2), (10, 30, 0)),
    Case("gpt", [200] * 8, (4, 2, 2), (25, 25, 0)),
    Case("mnist", [50] * 2, slow=[0.4]),
    Case("mnist", [40] * 4, slow=[0.8] * 2),
    Case("mnist", [50] * 8, slow=[0.4] * 4),
    Case("gpt", [20] * 3, slow=[0.5]),
    Case("gpt", [60] * 4, slow=[0.3]),
    Case("gpt", [40] * 8, slow=[0.7] * 4),
]


class StandIn(nn.Sequential):
    """A model of SIZE bytes that waits `seconds` per sample: a third in the forward pass, the rest in the backward."""

    seconds = 0.0

    def __init__(self) -> None:
        super().__init__(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
        for weight in self.parameters():  # with PyTorch's smaller weights, a step is too small to change them
            nn.init.normal_(weight, std=WIDTH**-0.5)

    def forward(self, inputs: Tensor) -> Tensor:
        seconds = self.seconds * len(inputs)
        time.sleep(seconds / 3)
        for layer in self:  # each layer waits, so that DDP's buckets become ready one after another
            inputs = layer(inputs)
            if isinstance(inputs, Tensor) and inputs.requires_grad:
                inputs.register_hook(lambda _: time.sleep(2 * seconds / 3 / LAYERS))
        return inputs


def step_seconds(one: Plan | None, world: World, speed: float) -> float:
    """Time steps of a plan, over whole periods of its schedule; without a plan, of this rank alone."""
    inputs = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(inputs, torch.arange(16) % 10)
    StandIn.seconds, local = 0.0, one.method.local_steps if one else 1
    step: Callable[[int], object]
    if one and (one.team > 1 or one.method.has_buckets):
        step = loop_of(one, StandIn(), inputs[[world.rank % len(inputs)]])
    else:
        options = {"algorithm": one.algorithm, **one.options} if one else {}
        options |= {"consensus_step": "0.1"} if options.get("algorithm") == "choco-sgd" else {}  # spares the search
        config = TrainConfig(lr=1e-4, batch_size=1, device="cpu", **options)
        trainer = Trainer(one.schedule if one else ALONE, config, world, data=(data, data), model=StandIn)
        step = lambda number: trainer.algorithm.step(trainer.nodes, number)  # noqa: E731
    period = local * ((one.schedule.period or 4) if one else 1)
    warm, steps = max(2, local), -(-TIMED // period) * period
    for number in range(warm):
        step(number)
    StandIn.seconds = STEP / speed
    world.barrier()
    began = time.perf_counter()
    for number in range(warm, warm + steps):
        step(number)
    return max(world.gather(time.perf_counter() - began)) / steps


def split_seconds(one: Plan, world: World, speed: float, batch: int) -> tuple[float, float]:
    """Time a whole run with a split batch, whose way depends on its length.

    Return the seconds of a step in its later rounds, and those that the whole run takes longer.
    """
    loader = DataLoader(torch.randn(16 * batch, WIDTH), batch)

    def run(mixer: GossipMixer, steps: int) -> list[float]:
        optimizer = torch.optim.SGD(mixer.model.parameters(), lr=1e-4)
        world.barrier()
        times = [time.perf_counter()]
        for inputs in mixer.loader(loader, steps=steps):
            optimizer.zero_grad()
            mixer.model(inputs).square().mean().backward()
            optimizer.step()
            mixer.mix()
            times.append(time.perf_counter())
        return times

    StandIn.seconds = 0.0
    run(GossipMixer(StandIn(), "tree-packing", split_batch=True, every=2, compressor="int:4"), 2)  # warms up
    mixer = names_of(one, StandIn())["mixer"]
    StandIn.seconds = STEP / speed / batch
    steps = round(one.task.iterations)
    times = run(mixer, steps)
    ends = [step for step in range(steps // 2, steps + 1) if step % one.method.local_steps == 0]
    step = max(world.gather(times[ends[-1]] - times[ends[0]])) / (ends[-1] - ends[0])
    return step, max(world.gather(times[-1] - times[0])) - steps * step


def measured(speeds: Sequence[float]) -> tuple[Network, list[float]]:
    """On a rank: return the network, and the seconds of a step of each host."""
    with open_world(CPU) as world:
        seconds = world.gather(step_seconds(None, World(), speeds[world.rank]))
        return measure(world, MeasureSettings(repeats=2, time_limit=9 + 2 * world.size)).network, seconds


def final_seconds(one: Plan, world: World) -> float:
    """Time the averaged model at the end of a plan. For gossip, it is an all-reduce in float64 between the replicas."""
    if one.method.ends_equal:
        return 0.0
    if one.method.is_exact:
        return averaged_seconds(one, world)
    columns = [list(range(first, world.size, one.team)) for first in range(one.team)]
    group, _ = dist.new_subgroups_by_enumeration(columns)
    values = torch.zeros(SIZE // 4 // one.team, dtype=torch.float64)
    world.barrier()
    began = time.perf_counter()
    dist.all_reduce(values, group=group)
    return max(world.gather(time.perf_counter() - began))


def averaged_seconds(one: Plan, world: World) -> float:
    """Time the averaged model of a plan with outer steps, after a round in which the replicas move apart."""
    model = StandIn()
    mixer = names_of(one, model)["mixer"]
    for _ in range(one.method.local_steps):
        with torch.no_grad():
            for weight in model.parameters():
                weight.mul_(1 + 1e-5 * (1 + world.rank // one.team))
        mixer.mix()
    world.barrier()
    began = time.perf_counter()
    with mixer.averaged():
        seconds = time.perf_counter() - began
    return max(world.gather(seconds))


def timed(plans: Sequence[Plan], speeds: Sequence[float], batch: int) -> list[tuple[float, float]]:
    """On a rank: return the seconds of a step and those that a run pays once, for plans on the same machines."""
    with open_world(CPU) as world:
        speed = speeds[plans[0].machines[world.rank]]
        return [
            split_seconds(one, world, speed, batch)
            if one.shares
            else (step_seconds(one, world, speed), final_seconds(one, world))
            for one in plans
        ]


def kind(one: Plan) -> str:
    """Return the kind of a plan: how its machines are arranged, or else its algorithm and the names of its options."""
    if one.sharded:
        return FSDP
    if one.team > 1:
        return DDP_INSIDE
    if one.shares:
        return SPLIT
    return " ".join([one.algorithm, *(f"--{name.replace('_', '-')}" for name in one.options)])


def planned(case: Case, counts: Counts, network: Network, seconds: Sequence[float], memory: float = inf) -> Plans:
    """Return the plans for hosts whose steps take these seconds. Speeds are passed only for unequal computers."""
    alone = counts.alone(case.task)
    task = {"noise_scale": CALIBRATION * alone["noise_ratio"], "iterations": round(alone["steps"])}
    task |= {"optimizer": TASKS[case.task].optimizer, "batch_size": TASKS[case.task].batch_size}
    task |= {"speeds": [min(seconds) / each for each in seconds]} if case.slow else {}
    return plan(network.nodes, network=network, message_bytes=SIZE, step_seconds=min(seconds), memory=memory, **task)


def of_kind(name: str, plans: Plans, replan: Callable[..., Plans]) -> list[Plan]:
    """Return the plans of a kind on several machines, the best first. FSDP is planned only if memory is short."""
    if name == FSDP:
        plans = replan(memory=4 * SIZE)
    # One replica with FSDP or DDP would leave the exchange between sites unchecked.
    return [one for one in plans.considered if kind(one) == name and one.schedule.nodes > 1]


def steps_of(case: Case, counts: Counts, one: Plan, train: bool = True) -> float:
    """Return the counted steps of a plan."""
    if one.shares:
        return split_steps(counts, case.task, one, [case.speeds[node] for node in one.machines], train=train)
    if one.method.has_buckets:  # virtual nodes have no hooks
        return counts.steps(case.task, one.schedule, "allreduce", {}, train=train) if one.checked else inf
    return counts.steps(case.task, one.schedule, one.algorithm, one.options, one.team, train=train)


def estimated_seconds(case: Case, counts: Counts, one: Plan) -> float:
    """Return the seconds of a plan from its predicted times and its counted steps; infinity if they are not counted."""
    return steps_of(case, counts, one, train=False) * one.step_seconds + one.start_seconds + one.final_seconds


def count(case: Case, counts: Counts, checks: Sequence[str] = ()) -> None:
    """Count the steps of the first plans for the configured network, and of the best plan of each kind in RIVAL_KINDS.

    Sparse steps are among these kinds, although the planner does not recommend them. The best split batch is counted
    too, and the best plan of each kind in `checks`.
    """
    replan = partial(planned, case, counts, case.nominal(), [STEP / speed for speed in case.speeds])
    plans = replan()
    of_all = [one for one in plans.considered if len(one.machines) == len(case.rates) and not one.shares]
    # Sparse steps are ranked at their fewest rounds, which would hide the steps that an overlap costs.
    of_all = [one for one in of_all if one.checked or not one.method.overlap]
    usual = [next(one for one in of_all if one.algorithm == name) for name in RIVAL_KINDS]
    others = [one for name in (SPLIT, *checks) for one in of_kind(name, plans, replan)[:1]]
    for one in [*plans.plans[:COUNTED], *usual, *others]:
        steps_of(case, counts, one)


def subjects_of(case: Case, counts: Counts, replan: Callable[..., Plans], checks: Sequence[str]) -> list[Plan]:
    """Return the chosen plan, its rivals, a plan of each kind in `checks`, and one machine."""
    plans = replan()
    others: dict[float, Plan] = {}  # by counted steps: many schedules are the same under another name
    for one in sorted(plans.considered, key=partial(estimated_seconds, case, counts)):
        others.setdefault(steps_of(case, counts, one, False), one)
    taken = inf, steps_of(case, counts, plans.best), steps_of(case, counts, plans.alone)
    subjects = [plans.best, *[one for steps, one in others.items() if steps not in taken][:RIVALS]]
    for name in checks:
        if name not in map(kind, subjects):
            counted = [one for one in of_kind(name, plans, replan) if steps_of(case, counts, one, False) < inf]
            subjects += counted[:1]
    return subjects if plans.best is plans.alone else [*subjects, plans.alone]


def compare(case: Case, counts: Counts, checks: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Measure, plan and train; return a row for the chosen plan, and for each other that was timed."""
    with network_hosts([rate * MBIT for rate in case.rates], case.uplinks) as up:
        network, each = up.run(measured, case.speeds, timeout=200)[0]
        subjects = subjects_of(case, counts, partial(planned, case, counts, network, each), checks)
        seconds = {id(one): (min(each), 0.0) for one in subjects if len(one.machines) == 1}
        for machines in {one.machines for one in subjects if len(one.machines) > 1}:
            same = [one for one in subjects if one.machines == machines]
            hosts = Hosts(tuple(up.names[k] for k in machines))
            found = hosts.run(timed, same, case.speeds, TASKS[case.task].batch_size, timeout=200)[0]
            seconds |= zip(map(id, same), found, strict=True)
    rows = [{"plan": one, "steps": steps_of(case, counts, one), "step": seconds[id(one)][0]} for one in subjects]
    late = max(took - STEP / speed for took, speed in zip(each, case.speeds, strict=True))
    return [row | {"seconds": row["steps"] * row["step"] + seconds[id(row["plan"])][1], "late": late} for row in rows]


def summarized(rows: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Print predicted / measured for the plans of one network, and return the figures of that network."""
    for row in rows:
        one = row["plan"]
        print(
            f"  {one.seconds:5.2f} / {row['seconds']:5.2f} s = {one.total_steps:3.0f} / "
            f"{row['steps']:3.0f} steps of {1e3 * one.step_seconds:3.0f} / {1e3 * row['step']:3.0f} ms  "
            f"{len(one.machines)}: {one.label}"
        )
    # The seconds of one machine are given to the planner, and no prediction.
    errors = [
        {
            "kind": kind(row["plan"]),
            "seconds": abs(row["plan"].seconds / row["seconds"] - 1),
            "steps": abs(row["plan"].total_steps / row["steps"] - 1),
            "step": abs(row["plan"].step_seconds / row["step"] - 1),
        }
        for row in rows
        if len(row["plan"].machines) > 1
    ]
    regret = rows[0]["seconds"] / min(row["seconds"] for row in rows)
    print(f"  chosen over best {regret:.2f}; a step alone is up to {1e3 * rows[0]['late']:.0f} ms late", flush=True)
    return {"regret": regret, "errors": errors, "late": rows[0]["late"]}


def verdict(results: Sequence[dict[str, Any]]) -> str:
    """Return the figures of all networks."""
    regrets = [result["regret"] for result in results]
    errors = [error for result in results for error in result["errors"]]
    lines = [f"{'median errors':66}  plans  seconds  steps  step time"]
    for name in dict.fromkeys([*CHECKS, *(error["kind"] for error in errors), "all"]):
        own = [error for error in errors if name in (error["kind"], "all")]
        medians = [median(error[part] for error in own) for part in ("seconds", "steps", "step") if own]
        lines.append(f"{name:66}  {len(own):5}" + "".join(f"{value:8.1%}" for value in medians))
    misses = [result["number"] for result in results if result["regret"] > 1.1]
    lines.append(
        f"within 10 % of the best on {len(regrets) - len(misses)} of {len(regrets)}, worst {max(regrets):.2f}; "
        f"missed networks: {misses}"
    )
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print predicted / measured for every network, and the figures so far."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mnist", default="", help="folder that holds the files in MNIST format")
    parser.add_argument("--text", default="", help="folder that holds Shakespeare's plays")
    parser.add_argument("--seed", type=int, help="vary the networks at random")
    parser.add_argument("--only", type=int, nargs="+", metavar="K", help="numbers of networks, from 1")
    parser.add_argument("--quick", dest="only", action="store_const", const=QUICK, help="run 12 of the 30 networks")
    parser.add_argument("--count", action="store_true", help="count the steps that are missing, and time nothing")
    parser.add_argument("--log", type=Path, metavar="FILE", help="keep finished networks here, and skip them")
    options = parser.parse_args(arguments)
    if not options.count and not namespaces_allowed():
        sys.exit("this machine or this user may not make network namespaces; run as root where iproute2 is installed")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # takes the hosts down
    os.environ["TORCH_CPP_LOG_LEVEL"] = "ERROR"
    counts = Counts(folders=vars(options))
    logged = map(json.loads, options.log.read_text().splitlines()) if options.log and options.log.exists() else ()
    results = {result["number"]: result for result in logged if result["seed"] == options.seed}
    draw = random.Random(options.seed)
    for number, case in enumerate(CASES if options.seed is None else [case.varied(draw) for case in CASES], 1):
        if number in results or (options.only and number not in options.only):
            continue
        print(f"{number}. {case}", flush=True)
        checks = [name for name, numbers in CHECKS.items() if number in numbers]
        count(case, counts, checks)
        if options.count:
            continue
        result = {"seed": options.seed, "number": number} | summarized(compare(case, counts, checks))
        if result["late"] > LATE:
            print("  the machine is too busy for this timing" + ("; run again to repeat it" if options.log else ""))
            if options.log:
                continue
        results[number] = result
        if options.log:
            with options.log.open("a") as file:
                print(json.dumps(result), file=file)
    if results:
        print(verdict(list(results.values())))


if __name__ == "__main__":
    try:
        main()
    except InputError as error:
        sys.exit(f"error: {error}")
