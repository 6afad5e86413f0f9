"""Seconds to a loss on two sites and on four homes: the planner's plan, topokit 0.1, and the fastest host alone.

The task is the GPT of ``make reproduce NAME=outer``. Virtual nodes count the steps to the target loss; the counts are
stored. Network namespaces (root is needed) time rounds of the same model, whose steps wait instead of computing.
topokit 0.1 runs the better of tuned DiLoCo and isoloco, with its compressed all-reduce in overlapped fragments. The
averaged model at the end of the run is timed separately::

    python tests/benchmarks/bench_outer.py --text FOLDER
    python tests/benchmarks/bench_outer.py --text FOLDER --slower 16 --turns 0    # slower links; counts steps only
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from timing import emulated_hosts, options, show

sys.path.insert(0, str(Path(__file__).parents[1] / "reproductions"))

from outer_tasks import characters, gpt, perform
from reproduce_outer import GPT, REPRODUCTION
from training_runs import Results, Run
from tuned_steps import ALONE

from topokit.network import Host, Link, Network
from topokit.planner import Plan, plan
from topokit.planner.steps import CALIBRATION
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.runner.launch.step_cost import noise_ratio

from support.processes.hosts import INTERFACE, PORT, Hosts, Uplink

ROOT = Path(__file__).parents[2]
RELEASE = "7966dce"
STEP = 0.05  # seconds
LATENCY = 0.0125  # seconds of each uplink, one way
MODEL_BYTES = 3_790_080
MBIT = 1e6 / 8 * 1448 / 1514  # bytes of TCP's payload per second
LENGTHS = (200, 300, 600, 900, 1200, 1800, 2700)  # of runs; the learning rate decays over the length of each
OLD = {15: ("isoloco",), 30: ("diloco", "isoloco"), 100: ("diloco", "isoloco")}  # methods of 0.1, by local steps
NOISE_STEPS = 200  # training steps before the gradient noise scale is measured
TUNED_AT = 100  # local steps


@dataclass(frozen=True)
class Scene:
    """Hosts by the Mbit/s of their uploads and downloads. A site with DDP inside counts as one host."""

    uploads: tuple[float, ...]
    downloads: tuple[float, ...]

    @property
    def nodes(self) -> int:
        return len(self.uploads)

    def slower(self, factor: float) -> "Scene":
        return Scene(*(tuple(rate / factor for rate in rates) for rates in (self.uploads, self.downloads)))

    def network(self) -> Network:
        rates = enumerate(zip(self.uploads, self.downloads, strict=True))
        hosts = tuple(Host(f"host{k}", (k,), up * MBIT, down * MBIT) for k, (up, down) in rates)
        return Network(hosts, (Link(None, None, inf, 2 * LATENCY),))

    def uplinks(self) -> list[Uplink]:
        rates = enumerate(zip(self.uploads, self.downloads, strict=True))
        return [Uplink((k,), up * 1e6, down * 1e6, LATENCY) for k, (up, down) in rates]


# For a billion parameters and steps of one second, the equivalent rates are 50 times as high.
SCENES = {
    "two sites": Scene((8, 8), (8, 8)),
    "four homes": Scene((8, 16, 16, 32), (160, 160, 160, 160)),
}


def steps_to(target: float, loss_after: Callable[[int], float]) -> float:
    """Return the length of the run that ends at the target, interpolated between two `LENGTHS`.

    Infinity if the longest run is too short, and the shortest length if that is enough.
    """
    place = LENGTHS.index(GPT.steps)
    while place > 0 and loss_after(LENGTHS[place]) <= target:
        place -= 1
    if loss_after(LENGTHS[place]) <= target:
        return LENGTHS[place]
    for short, long in zip(LENGTHS[place:], LENGTHS[place + 1 :], strict=False):
        if loss_after(long) <= target:
            part = (loss_after(short) - target) / (loss_after(short) - loss_after(long))
            return short * (long / short) ** part
    return inf


class Counts:
    """Counts steps to the target; a run that the results lack is trained and stored."""

    def __init__(self, results: Results, folder: Path, target: float) -> None:
        self.results = results
        self.folder = folder
        self.target = target

    def loss(self, run: Run) -> float:
        if run.key not in self.results.found:
            self.results.add(perform(run, self.folder))
        return self.results.found[run.key].last("loss")

    def steps(self, run: Run) -> float:
        return steps_to(self.target, lambda steps: self.loss(replace(run, steps=steps, every=steps)))

    def alone(self, nodes: int) -> float:
        """Return the steps of one of the nodes, at the learning rate that is better in a run of the usual length."""
        return self.steps(min(GPT.alone(self.results, nodes), key=self.loss))

    def noise_scale(self, nodes: int) -> float:
        """Return the gradient noise scale in batches of one of the nodes, as `topokit measure` estimates it."""
        run = min(GPT.alone(self.results, nodes), key=self.loss)
        config = TrainConfig(optimizer="adamw", lr=run.lr, batch_size=GPT.batch // nodes, device="cpu")
        data = characters(self.folder)
        trainer = Trainer(ALONE, config, data=data, model=lambda: gpt(data))
        return CALIBRATION * noise_ratio(trainer.nodes, NOISE_STEPS, inf)

    def old(self, method: str, nodes: int, local_steps: int) -> Run:
        """Return a run of isoloco with its defaults, or of tuned DiLoCo, without compression and overlap."""
        if method == "isoloco":
            return GPT.untuned(self.results, method, (nodes, local_steps), seeds=[0])[0]
        while trial := GPT.search(self.results, (nodes, TUNED_AT))[1]:
            self.loss(trial)
        setting, _ = GPT.search(self.results, (nodes, TUNED_AT))
        return GPT.diloco(setting, (nodes, local_steps))

    def best_old(self, nodes: int, local_steps: int) -> Run:
        """Return the method of 0.1 that needs the fewest steps, now with compression and the longest overlap."""
        run = min((self.old(method, nodes, local_steps) for method in OLD[local_steps]), key=self.steps)
        fragments = 2 if local_steps % 3 else 3
        streamed = {"fragments": fragments, "outer_overlap": local_steps // fragments - 1}
        return replace(run, options={**run.options, **streamed, "outer_compressor": "int:3,128"})

    def planned(self, one: Plan, nodes: int) -> float:
        """Return the steps of a plan that uses some of the nodes, at DDP's best learning rate."""
        setup = replace(GPT, batch=GPT.batch // nodes * len(one.machines))
        return self.steps(setup.run(one.algorithm, len(one.machines), GPT.best_rate(self.results), **one.options))


def timed(hosts: Hosts, source: Path, subjects: Sequence[Mapping[str, Any]], rounds: int) -> list[list[float]]:
    """Run outer_rank.py on every host with the topokit in `source`.

    Return the seconds of a step and of the final averaged model for each subject, on the slowest host.
    """
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, (source, source / "trainer"))),
        "WORLD_SIZE": str(len(hosts.names)),
        "MASTER_ADDR": hosts.address(int(hosts.names[0].rpartition("h")[2])),
        "MASTER_PORT": str(PORT),
        "GLOO_SOCKET_IFNAME": INTERFACE,
    }
    script = [sys.executable, str(Path(__file__).with_name("outer_rank.py")), json.dumps([STEP, rounds, subjects])]
    # Each host gets its own shared memory, so that all messages use the network.
    isolated = ["sh", "-c", 'mount -t tmpfs tmpfs /dev/shm && exec "$@"', "sh", *script]
    ranks = [
        subprocess.Popen(hosts.command(k, *isolated), env=environment | {"RANK": str(k)}, stdout=subprocess.PIPE)
        for k in range(len(hosts.names))
    ]
    try:
        printed = [json.loads(rank.communicate(timeout=900)[0]) for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    print(f"timed {len(subjects)} subjects of {source}", file=sys.stderr)
    return np.max(printed, axis=0).tolist()


def subject_of(one: Plan, folder: Path) -> dict[str, Any]:
    """Return a plan as the settings of outer_rank.py."""
    one.schedule.save(folder / "plan.json")
    method = {"local-sgd": "average"}.get(one.algorithm, one.algorithm.removeprefix("outer-"))
    return {
        "schedule": str(folder / "plan.json"),
        "every": one.method.local_steps,
        "outer": {"method": method, "fragments": one.method.fragments, "overlap": one.method.overlap},
        "compressor": one.options.get("outer_compressor"),
    }


def old_subject(run: Run) -> dict[str, Any]:
    """Return a run of 0.1 as the settings of outer_rank.py."""
    given = run.options
    outer = {"method": run.algorithm, "fragments": given["fragments"], "overlap": given["outer_overlap"]}
    compressor = given["outer_compressor"]
    return {"schedule": "complete", "every": given["local_steps"], "outer": outer, "compressor": compressor}


def compare(name: str, scene: Scene, counts: Counts, folder: Path, rounds: int) -> list[dict[str, Any]]:
    """Return a row for the plan and for each rival; with no rounds to time, only the steps are counted."""
    alone = counts.alone(scene.nodes)
    task = {"message_bytes": MODEL_BYTES, "step_seconds": STEP, "optimizer": "adamw", "iterations": round(alone)}
    plans = plan(scene.nodes, network=scene.network(), noise_scale=counts.noise_scale(scene.nodes), **task)
    best = next(one for one in plans.plans if one.method.has_mixer and len(one.machines) > 1)
    steps = {f"{len(best.machines)} hosts: {best.label}": counts.planned(best, scene.nodes)}
    old = [counts.best_old(scene.nodes, local_steps) for local_steps in OLD]
    steps |= {f"0.1: {run.algorithm}, {run.options['local_steps']}": counts.steps(run) for run in old}
    steps["one host alone"] = alone
    rows = [{"network": name, "": label, "steps": count} for label, count in steps.items()]
    print(f"{name}: the planner chooses {plans.best.label}, {plans.best.seconds:.1f} s", file=sys.stderr)
    if not rounds:
        return rows
    with emulated_hosts([100] * scene.nodes, uplinks=scene.uplinks()) as hosts:
        used = Hosts(tuple(hosts.names[k] for k in best.machines))
        seconds = timed(used, ROOT, [subject_of(best, folder)], rounds)
        seconds += timed(hosts, folder, [old_subject(run) for run in old], rounds)
    for row, (step, final) in zip(rows, [*seconds, (STEP, 0.0)], strict=True):
        training = row["steps"] * step
        row |= {"ms per step": 1e3 * step, "s to the loss": training, "with the averaged model": training + final}
    return rows


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=2)
    parser.add_argument("--text", type=Path, required=True, help="folder with text files")
    parser.add_argument("--target", type=float, default=2.0, help="validation loss of the averaged model")
    parser.add_argument("--results", type=Path, default=REPRODUCTION.results, help="file that stores the counted runs")
    parser.add_argument("--slower", type=float, default=1.0, metavar="FACTOR", help="divide all rates by this factor")
    given = parser.parse_args(arguments)
    counts = Counts(Results(given.results), given.text, given.target)
    with TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, capture_output=True, check=True).stdout
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
        for name, scene in SCENES.items():
            show(compare(name, scene.slower(given.slower), counts, Path(folder), given.turns), given.json)


if __name__ == "__main__":
    main()
