"""Gossip against the exact mean where latency is the limit: 16 distant hosts, a small adapter, uneven step times.

Seconds to a loss are steps times seconds per step.

Seconds per step are measured on network namespaces (root is needed), 20 to 100 ms apart one way. Ranks are numbered
around the map, which favours DDP's ring. The model has the size of a LoRA adapter, and waits instead of computing. The
columns "ranks %" and "delays %" give the load on the machine's cores, and that of the thread that delays packets.

Steps are counted on 16 virtual nodes, which train a perceptron on 7 x 7 MNIST with AdamW: until the test loss of the
averaged model, as a mean over 3 seeds, reaches the target. Each method has its best learning rate on a grid of factor
2. The counts are kept in tests/reproductions/results/latency-steps.jsonl::

    make bench NAME=latency                                  # about 4 minutes
    make bench NAME=latency OPTIONS=--keep-windows           # without TCP's slow start after a pause
    make bench NAME=latency OPTIONS=--count MNIST=FOLDER     # count the steps that are missing, and time nothing
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import permutations
from math import ceil, inf, isfinite
from pathlib import Path
from statistics import geometric_mean
from typing import Any

import numpy as np
import torch
from timing import emulated_hosts, show
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

sys.path.insert(0, str(Path(__file__).parents[1] / "reproductions"))

from tuned_steps import ALONE, best_rate, curve, steps_to, tanh_layers

from topokit import Schedule, design
from topokit.errors import InputError
from topokit.network import Host, Link, Network
from topokit.planner import Plan, Plans, plan
from topokit.planner.exchanges import INT4
from topokit.planner.steps import CALIBRATION
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.gossip import GossipMixer, OuterStep
from topokit_trainer.runner.launch.step_cost import noise_ratio
from topokit_trainer.runner.local.data import Data, mnist
from topokit_trainer.runner.ranks.process_group import open_world

from support.processes.hosts import Pair

HOSTS = 16
NEAREST, FARTHEST = 0.02, 0.1  # seconds, one way
MBITS = 1000
HYPERCUBE, EXPONENTIAL = "one-peer-hypercube", "one-peer-exponential"  # both reach the exact mean in 4 rounds
ADAPTER = (768, 24)  # as many parameters as LoRA of rank 1 on the attention inputs of distilgpt2
SIZE = 4 * ADAPTER[0] * ADAPTER[1]  # 74 kB
STEP, JITTER = 0.1, 0.3  # the mean seconds of a step, and their standard deviation divided by the mean
TIMED_STEPS = {1: 16, 4: 32, 15: 45}  # by the steps between two rounds; whole periods of one-peer gossip
TIMED_DDP_STEPS = 2  # each takes seconds
BUSY = 30  # percent of load from which the emulation distorts the result

RESULTS = Path(__file__).parents[1] / "reproductions" / "results" / "latency-steps.jsonl"
TARGET, MOST_STEPS, SEEDS = 0.4, 500, 3
CLASSES, ALPHA = 10, 0.3
HETEROGENEITY = {"iid": 0.0, "dirichlet": 1 / (ALPHA * CLASSES + 1)}  # of each split, as the planner defines it


@dataclass(frozen=True)
class Subject:
    """A way to train. `route` is "ddp", a gossip topology, or "stars" or "trees" for the exact mean in int:4.

    `hidden` is gossip by `start` and `finish`, and `overlap` is that of `OuterStep`.
    """

    route: str
    every: int = 1
    outer: str | None = None
    overlap: int = 0
    hidden: bool = False

    @property
    def gossips(self) -> bool:
        return self.route in (HYPERCUBE, EXPONENTIAL)

    @property
    def method(self) -> str:
        """The name without the shape of the trees, which hardly changes the steps."""
        if self.route == "ddp":
            return "DDP"
        if self.gossips:
            return f"{self.route} every {self.every}, {'start/finish' if self.hidden else 'mix'}"
        overlap = f", overlap {self.overlap}" if self.overlap else ""
        return f"{self.outer} every {self.every}{overlap}"

    @property
    def name(self) -> str:
        return f"{self.method}, {self.route}" if self.outer else self.method

    @property
    def algorithm(self) -> str:
        """The same method in `topokit train`, and in plans."""
        if self.outer:
            return "outer-auto" if self.outer == "auto" else self.outer
        return "allreduce" if self.route == "ddp" else "dsgd"

    @property
    def options(self) -> dict[str, Any]:
        """The settings of `algorithm` that differ from their defaults."""
        options: dict[str, Any] = {}
        if self.every > 1:
            options["local_steps"] = self.every
        if self.hidden:
            options["order"] = "awc"
        if self.outer:
            options["outer_compressor"] = "int:4"
        if self.overlap:
            options["outer_overlap"] = self.overlap
        return options


SUBJECTS = (
    Subject("ddp"),
    Subject(HYPERCUBE),
    Subject(HYPERCUBE, hidden=True),
    Subject(EXPONENTIAL, 4),
    Subject(EXPONENTIAL, 4, hidden=True),
    Subject("trees", 1, "average"),
    Subject("stars", 1, "average"),
    Subject("trees", 4, "average"),
    Subject("stars", 4, "average"),
    Subject("trees", 15, "auto"),
    Subject("trees", 15, "auto", overlap=4),
)


def latencies() -> np.ndarray[Any, Any]:
    """Return the seconds between hosts at random places of a map, numbered by their angle around its centre."""
    places = np.random.default_rng(0).uniform(-1, 1, (HOSTS, 2))
    places = places[np.argsort(np.arctan2(places[:, 1], places[:, 0]))]
    distances = np.linalg.norm(places[:, None] - places, axis=2)
    return np.interp(distances, (distances[distances > 0].min(), distances.max()), (NEAREST, FARTHEST))


def pairs() -> list[Pair]:
    """Return the links for the emulator."""
    seconds = latencies()
    return [Pair(u, v, MBITS * 1e6, float(seconds[u, v])) for u, v in permutations(range(HOSTS), 2)]


def network() -> Network:
    """Return the same links as topokit models them."""
    rate = MBITS * 1e6 / 8
    hosts = tuple(Host(f"host{k}", (k,), rate, rate) for k in range(HOSTS))
    return Network(hosts, tuple(Link(pair.source, pair.target, rate, pair.latency) for pair in pairs()))


@cache
def schedules_by_route() -> dict[str, Schedule]:
    """Return the schedule of each route. The all-reduce reads only the number of nodes."""
    return {
        "ddp": design("complete", HOSTS),
        HYPERCUBE: design(HYPERCUBE, HOSTS),
        EXPONENTIAL: design(EXPONENTIAL, HOSTS),
        "stars": design("tree-packing", HOSTS),
        "trees": design("tree-packing", HOSTS, network=network(), message_bytes=float(ceil(INT4 * SIZE))),
    }


# Steps to the loss


class Counts:
    """The stored counts. A missing count is trained on the MNIST files in `folder`, and stored."""

    def __init__(self, folder: str = "", path: Path = RESULTS) -> None:
        self.folder = folder
        self.path = path
        lines = path.read_text().splitlines() if path.exists() else []
        self.rows = {row["run"]: row for row in map(json.loads, lines)}

    def alone(self) -> dict[str, Any]:
        """Return the steps and the `noise_ratio` of one machine with all data."""
        if "alone" not in self.rows:
            found = self._tuned(ALONE, {}, lr=0.01, most_steps=HOSTS * MOST_STEPS)
            trainers = self._trainers(ALONE, {}, found["lr"])
            ratios = [noise_ratio(trainer.nodes, round(found["steps"]), inf) for trainer in trainers]
            self._keep("alone", found | {"noise_ratio": round(geometric_mean(ratios), 2)})
        return self.rows["alone"]

    def steps(self, subject: Subject, schedule: Schedule, split: str) -> float:
        """Return the steps to the target; infinity if MOST_STEPS are not enough."""
        run = f"{split}: {subject.method}"
        if run not in self.rows:
            options = {"algorithm": subject.algorithm, "partition": split, **subject.options}
            if split == "dirichlet":
                options["alpha"] = ALPHA
            # The search cannot leave a rate whose neighbours miss the target too. Outer momentum lengthens the steps.
            first_rate = 0.04 if subject.outer == "auto" else 0.08
            self._keep(run, self._tuned(schedule, options, lr=first_rate, most_steps=MOST_STEPS))
        return self.rows[run]["steps"] or inf

    def _tuned(self, schedule: Schedule, options: dict[str, Any], lr: float, most_steps: int) -> dict[str, Any]:
        def steps_at(rate: float, fewest: float) -> float:
            return steps_to(curve(self._trainers(schedule, options, rate), min(fewest, most_steps)), TARGET)

        steps, best = best_rate(steps_at, lr)
        return {"steps": steps, "lr": best} if isfinite(steps) else {"steps": None, "lr": None}

    def _trainers(self, schedule: Schedule, options: dict[str, Any], lr: float) -> list[Trainer]:
        gradients = "vmap" if schedule.nodes > 1 else "loop"
        common = {"optimizer": "adamw", "lr": lr, "batch_size": 4, "device": "cpu", "gradients": gradients}
        configs = [TrainConfig(seed=seed, **common, **options) for seed in range(SEEDS)]
        layers = tanh_layers(7 * 7, 32)
        return [Trainer(schedule, config, data=self._data, model=lambda: layers(CLASSES)) for config in configs]

    @cached_property
    def _data(self) -> Data:
        if not self.folder:
            raise InputError(f"{self.path.name} lacks a count; pass --mnist FOLDER to train it")
        full = mnist(Path(self.folder))
        parts = [part.tensors for part in (full.train, full.test)]
        return Data(*(TensorDataset(nn.functional.avg_pool2d(images, 4), labels) for images, labels in parts))

    def _keep(self, run: str, found: dict[str, Any]) -> None:
        self.rows[run] = {"run": run, **found}
        with self.path.open("a") as file:
            print(json.dumps(self.rows[run]), file=file)


# Seconds per step


def step_times(rank: int, steps: int) -> list[float]:
    """Return the seconds that a rank computes in each step: gamma distributed, and the same for all subjects."""
    shape = JITTER**-2
    return np.random.default_rng(rank).gamma(shape, STEP / shape, steps).tolist()


def window(subject: Subject, schedule: Schedule) -> tuple[int, int]:
    """Return the steps that warm up and those that are timed. Both end with no exchange in flight."""
    if subject.route == "ddp":
        return 2, TIMED_DDP_STEPS  # DDP rebuilds its buckets in the second step
    period = subject.every * (schedule.period if subject.gossips else 1)
    return period + subject.overlap, TIMED_STEPS[subject.every]


class Loop:
    """A user's training loop on one rank."""

    def __init__(self, subject: Subject, schedule: Schedule) -> None:
        torch.manual_seed(0)  # equal on all ranks, so that no model is sent at the start
        self.model: nn.Module = nn.Linear(*ADAPTER, bias=False)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        torch.manual_seed(torch.distributed.get_rank())
        self.mixer = None
        if subject.route == "ddp":
            self.model = DistributedDataParallel(self.model, init_sync=False)
            return
        exact = {}
        if subject.outer:
            exact = {"outer": OuterStep(subject.outer, overlap=subject.overlap), "compressor": "int:4"}
        self.mixer = GossipMixer(self.model, schedule, every=subject.every, broadcast=False, **exact)

    def run(self, step_seconds: Sequence[float], hidden: bool) -> None:
        """Take steps that compute for these seconds; with `hidden`, mix by `start` and `finish`."""
        for seconds in step_seconds:
            self.optimizer.zero_grad()
            if hidden:
                self.mixer.start()
            time.sleep(seconds)
            self.model(torch.randn(1, ADAPTER[0])).square().mean().backward()
            if hidden:
                self.mixer.finish()
            self.optimizer.step()
            if self.mixer is not None and not hidden:
                self.mixer.mix()


def clocks(emulator: int) -> np.ndarray[Any, Any]:
    """Return the time, the CPU seconds of this process, and those of the process that delays packets."""
    fields = Path(f"/proc/{emulator}/stat").read_text().rpartition(")")[2].split()
    ticks = int(fields[11]) + int(fields[12])  # user and system
    return np.array([time.monotonic(), time.process_time(), ticks / os.sysconf("SC_CLK_TCK")])


def time_subjects(subjects: Sequence[Subject], schedules: dict[str, Schedule], emulator: int) -> list[Any]:
    """On a rank: return for each subject how far `clocks` advance per step."""
    found = []
    loops: dict[Subject, Loop] = {}
    with open_world(TrainConfig(device="cpu", timeout=300)) as world:
        for subject in subjects:
            schedule = schedules[subject.route]
            # Creating a mixer takes about 10 seconds at these latencies, so `mix` and `start`/`finish` share one.
            settings = replace(subject, hidden=False)
            if settings not in loops:
                loops[settings] = Loop(settings, schedule)
            warm, timed = window(subject, schedule)
            seconds = step_times(world.rank, warm + timed)
            loops[settings].run(seconds[:warm], subject.hidden)
            # No barrier: it would take several latencies, and remove the lead that some ranks have in a long run.
            before = clocks(emulator)
            loops[settings].run(seconds[warm:], subject.hidden)
            found.append((clocks(emulator) - before) / timed)
            world.barrier()
    return found


def measure(subjects: Sequence[Subject], schedules: dict[str, Schedule], keep_windows: bool) -> list[dict[str, float]]:
    """Return the seconds per step of each subject, as a mean over the ranks, and the load on this machine."""
    with emulated_hosts([MBITS] * HOSTS, pairs=pairs()) as hosts:
        if keep_windows:
            for host in range(HOSTS):
                subprocess.run(hosts.command(host, "sysctl", "-qw", "net.ipv4.tcp_slow_start_after_idle=0"), check=True)
        by_rank = hosts.run(time_subjects, subjects, schedules, os.getpid(), timeout=600)
    cores = len(os.sched_getaffinity(0))
    return [
        {
            "s/step": seconds,
            "ranks %": round(100 * HOSTS * own / cores / seconds),
            "delays %": round(100 * delaying / seconds),
        }
        for seconds, own, delaying in np.mean(by_rank, axis=0).tolist()
    ]


# The planner


def planned(alone: dict[str, Any], split: str) -> Plans:
    """Return the plans for this network and task."""
    return plan(
        HOSTS,
        network=network(),
        message_bytes=SIZE,
        step_seconds=STEP,
        jitter=JITTER,
        optimizer="adamw",
        heterogeneity=HETEROGENEITY[split],
        noise_scale=CALIBRATION * alone["noise_ratio"],
        iterations=round(alone["steps"]),
    )


def describes(one: Plan, subject: Subject) -> bool:
    """Return whether a plan has the method and the schedule of a subject."""
    if one.algorithm != subject.algorithm or dict(one.options) != subject.options:
        return False
    return one.schedule.content_hash == schedules_by_route()[subject.route].content_hash


def measured_seconds(one: Plan, rows: Sequence[dict[str, Any]], split: str) -> str:
    """Return the measured counterpart of a plan's prediction."""
    names = [subject.name for subject in SUBJECTS if describes(one, subject)]
    for row in rows:
        if row["subject"] in names:
            return f"{row['s/step']:.3f} s/step x {row[f'{split} steps']:.0f} steps = {row[f'{split} s']:.1f} s"
    return "not among the subjects"


def table(
    subjects: Sequence[Subject], timings: Sequence[dict[str, float]], counts: Counts, plans: dict[str, Plans]
) -> list[dict[str, Any]]:
    """Return a row for each subject: measured and predicted seconds per step, steps, and seconds to the loss."""
    schedules = schedules_by_route()
    rows = []
    for subject, timing in zip(subjects, timings, strict=True):
        schedule = schedules[subject.route]
        predictions = (one.step_seconds for one in plans["iid"].considered if describes(one, subject))
        row = {"subject": subject.name, "predicted s/step": next(predictions, None), **timing}
        for split in HETEROGENEITY:
            steps = counts.steps(subject, schedule, split)
            row[f"{split} steps"] = steps
            row[f"{split} s"] = steps * timing["s/step"]
        rows.append(row)
    return rows


def conclude(rows: Sequence[dict[str, Any]], alone: dict[str, Any], plans: dict[str, Plans]) -> None:
    """Print the fastest subject beside the planner's choices, and warn of an overloaded machine."""
    print(f"one machine with all data: {alone['steps']:.0f} steps, {alone['steps'] * STEP:.1f} s")
    for split, ranking in plans.items():
        fastest = min(rows, key=lambda row: row[f"{split} s"])
        print(f"{split}: fastest is {fastest['subject']}, {fastest[f'{split} s']:.1f} s")
        for use, one in (("topokit train", ranking.best), ("your own script", ranking.for_own_script().best)):
            steps = one.total_steps
            print(f"  plan for {use}: {one.label}, on {len(one.machines)} hosts")
            print(f"    predicted: {one.step_seconds:.3f} s/step x {steps:.0f} steps = {one.seconds:.1f} s")
            print(f"    measured:  {measured_seconds(one, rows, split)}")
    for row in rows:
        if max(row["ranks %"], row["delays %"]) >= BUSY:
            print(f"warning: {row['subject']} was limited by this machine's processors, not only by the network")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark, and print its table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mnist", default="", help="folder with files in MNIST format, for counts that are missing")
    parser.add_argument("--count", action="store_true", help="count the steps that are missing, and time nothing")
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="subjects whose name contains a TEXT")
    parser.add_argument("--keep-windows", action="store_true", help="set net.ipv4.tcp_slow_start_after_idle=0")
    options = parser.parse_args(arguments)
    subjects = [subject for subject in SUBJECTS if any(text in subject.name for text in options.only)]
    if not subjects:
        parser.error(f"no subject has such a name; they are: {'; '.join(subject.name for subject in SUBJECTS)}")

    counts = Counts(options.mnist)
    schedules = schedules_by_route()
    alone = counts.alone()
    for subject in subjects:  # before the timing, so that a missing count fails at once
        for split in HETEROGENEITY:
            steps = counts.steps(subject, schedules[subject.route], split)
            if options.count:
                print(f"{subject.name}, {split}: {steps} steps", flush=True)
    if options.count:
        return
    plans = {split: planned(alone, split) for split in HETEROGENEITY}
    rows = table(subjects, measure(subjects, schedules, options.keep_windows), counts, plans)
    show(rows, as_json=False)
    conclude(rows, alone, plans)


if __name__ == "__main__":
    try:
        main()
    except InputError as error:
        sys.exit(f"error: {error}")
