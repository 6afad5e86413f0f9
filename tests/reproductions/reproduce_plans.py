"""What the planner predicts against training runs: steps to a target by plan, and its choices on several networks.

Virtual nodes train by every method, on i.i.d. data and on data that differs. The steps of each run are counted
until the averaged model has the test loss that an all-reduce after every step reaches in 50 and in 100 steps. The
constants of `topokit.planner` are fitted to the digits; MNIST, and text with AdamW, are held out. What more machines
save, and what a short run loses of that, is fitted to the runs of `tuned_steps`.

``make reproduce NAME=plans MNIST=FOLDER TEXT=FOLDER`` runs what the results file does not hold yet, fits the constants,
and writes its tables beside the results.
"""

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise, product
from math import inf, isinf, log
from statistics import median
from typing import Any

import numpy as np
import tuned_steps
from results_file import add_results_option
from results_page import command, folder_of, write_pages
from scipy.optimize import least_squares
from training_runs import RESULTS_FOLDER, Result, Results, Run, Table, perform_all

from topokit import design
from topokit.convergence.disagreement import simulate_disagreement
from topokit.network import Host, Link, Network
from topokit.planner import Plan, plan
from topokit.planner.methods import AUTO, UNPACKED, PlanMethod
from topokit.planner.steps import CALIBRATION, EXACT, GOSSIP, MOST_STEPS, Effect, Scaling, Task

RESULTS = RESULTS_FOLDER / "plan-results.jsonl"
SCHEDULES = ("one-peer-exponential", "exponential", "ring")
METHODS: dict[str, tuple[str, str, dict[str, Any]]] = {
    "all-reduce": ("allreduce", SCHEDULES[0], {}),
    "dsgd one-peer": ("dsgd", SCHEDULES[0], {}),
    "dsgd one-peer awc": ("dsgd", SCHEDULES[0], {"order": "awc"}),
    "dsgd ring": ("dsgd", "ring", {}),
    "dsgd exponential": ("dsgd", "exponential", {}),
    "dsgd one-peer H4": ("dsgd", SCHEDULES[0], {"local_steps": 4}),
    "dsgd one-peer H16": ("dsgd", SCHEDULES[0], {"local_steps": 16}),
    "dsgd one-peer H32": ("dsgd", SCHEDULES[0], {"local_steps": 32}),
    "local-sgd H4": ("local-sgd", SCHEDULES[0], {"local_steps": 4}),
    "local-sgd H16": ("local-sgd", SCHEDULES[0], {"local_steps": 16}),
    "local-sgd H32": ("local-sgd", SCHEDULES[0], {"local_steps": 32}),
    "diloco H30": ("diloco", SCHEDULES[0], {"local_steps": 30, "outer_step": "0.7,0.5"}),
    "choco ring": ("choco-sgd", "ring", {}),
    "acid": ("async-gossip", "pairwise", {"acid": True}),
    "teleportation n/4": ("teleportation", "teleportation", {}),
}
OUTER = {  # with AdamW
    "gossip-diloco H30": ("gossip-diloco", SCHEDULES[0], {"local_steps": 30}),
    "diloco H30": ("diloco", SCHEDULES[0], {"local_steps": 30}),
}
SEEDS = {"digits": (0, 1), "mnist": (0, 1), "text": (0,)}
TASKS: dict[str, dict[str, Any]] = {
    "digits": {"lr": 0.02, "batch_size": 16, "hidden": 64, "steps": 600, "every": 10},
    "mnist": {"lr": 0.02, "batch_size": 16, "hidden": 64, "steps": 400, "every": 10, "test_every": 4},
    "text": {"lr": 2e-3, "batch_size": 4, "hidden": 8, "steps": 360, "every": 15, "test_every": 16},
}
HETEROGENEITY = {"iid": 0.0, "dirichlet": 0.5, "sorted": 1.0}  # ten classes, concentration 0.1
FITTED = ("digits",)
TARGETS = (50, 100)  # steps of an all-reduce
BANDWIDTHS = ("10Gbit/s", "2Gbit/s", "500Mbit/s", "100Mbit/s")
SIZE, STEP = "100MB", "200ms"


@dataclass(frozen=True)
class Cell:
    """One task on so many nodes, with its data split in one way."""

    task: str
    nodes: int
    partition: str

    @property
    def heterogeneity(self) -> float:
        """How much the nodes' data differs; plays of three genres, letter by letter, hardly do."""
        return 0.0 if self.task == "text" else HETEROGENEITY[self.partition]

    def runs(self, seed: int) -> list[Run]:
        """Return the run of every method with a seed."""
        text = self.task == "text"
        usual = {"optimizer": "adamw", "clip": 1.0} if text else {"momentum": 0.9}
        return [
            Run(
                experiment=self.task,
                method=name,
                algorithm=algorithm,
                topology=topology,
                nodes=self.nodes,
                partition=self.partition,
                seed=seed,
                data=self.task,
                parameters={"active": self.nodes // 4} if algorithm == "teleportation" else {},
                options=usual | options,
                **TASKS[self.task],
            )
            for name, (algorithm, topology, options) in (METHODS | (OUTER if text else {})).items()
            if not (text and (algorithm in ("choco-sgd", "async-gossip", "teleportation") or "outer_step" in options))
        ]


CELLS = [
    *(Cell("digits", nodes, partition) for nodes in (8, 12, 16, 32) for partition in HETEROGENEITY),
    *(Cell("mnist", nodes, partition) for nodes in (8, 16) for partition in HETEROGENEITY),
    *(Cell("text", 8, partition) for partition in ("iid", "sorted")),
]


def cells_of(task: str) -> list[Cell]:
    """Return the cells of a task."""
    return [cell for cell in CELLS if cell.task == task]


def steps_to(result: Result, target: float) -> float:
    """Return the steps until the loss is at a target, between two evaluations in proportion; infinity if it is not."""
    curve = list(zip(result.columns["step"], result.columns["loss"], strict=True))
    for (a, x), (b, y) in pairwise(curve):
        if a is not None and b is not None and x is not None and y is not None and y <= target:
            return a + (b - a) * (x - target) / (x - y) if x > target else a
    return inf


def factors(results: Results, cell: Cell, at: int = TARGETS[-1]) -> dict[str, float]:
    """Return the steps of each method to the target over those of an all-reduce, the median of the seeds."""
    made: dict[str, list[float]] = defaultdict(list)
    for seed in SEEDS[cell.task]:
        found = {result.run["method"]: result for result in results.of(cell.runs(seed))}
        if reference := found.get("all-reduce"):
            reached = zip(reference.columns["step"], reference.columns["loss"], strict=True)
            target = min(loss for step, loss in reached if step is not None and loss is not None and step <= at)
            for name, result in found.items():
                made[name].append(steps_to(result, target) / steps_to(reference, target))
    return {name: median(several) for name, several in made.items()}


# The fit


@cache
def apart(topology: str | None, nodes: int, local_steps: int, late: bool) -> tuple[float, float]:
    """Return the disagreement at gradients, as the planner has it."""
    rule = None if topology is None else design(topology, nodes).rule
    return simulate_disagreement(rule, nodes).at_gradients(local_steps, late=late)


@dataclass(frozen=True)
class Point:
    """A measured factor with what it is predicted from."""

    exact: bool
    heterogeneity: float
    noise: float
    pull: float
    factor: float
    least: float  # where the target was not reached, what the factor is at least


def points(results: Results, cells: Sequence[Cell]) -> Iterator[Point]:
    """Yield the factors of methods whose disagreement is simulated."""
    for cell in cells:
        for at in TARGETS:
            for name, factor in factors(results, cell, at).items():
                algorithm, topology, options = (METHODS | OUTER)[name]
                if algorithm in ("dsgd", "local-sgd", "choco-sgd"):
                    exact, H = algorithm == "local-sgd", options.get("local_steps", 1)
                    local_steps = UNPACKED if algorithm == "choco-sgd" else H
                    noise, pull = apart(None if exact else topology, cell.nodes, local_steps, "order" in options)
                    least = TASKS[cell.task]["steps"] / at
                    yield Point(exact, cell.heterogeneity, noise, pull, factor, least)


def errors(effect: Effect, exact: Effect, found: Sequence[Point]) -> list[float]:
    """Return log(predicted / measured) for each point; none where the target is out of reach for both."""
    made = []
    for p in found:
        predicted = log((exact if p.exact else effect)(p.noise, p.pull, p.heterogeneity))
        made.append(min(0.0, predicted - log(p.least)) if isinf(p.factor) else predicted - log(p.factor))
    return made


def fit(found: Sequence[Point]) -> tuple[Effect, Effect]:
    """Fit the constants of gossip, and of exact averages, which share what noise costs."""

    def both(x: Sequence[float]) -> tuple[Effect, Effect]:
        a, p, *pulls = np.exp(x).tolist()
        return Effect(a, p, *pulls[:3]), Effect(a, p, *pulls[3:])

    start = np.log([0.03, 0.7, 2.0, 3.0, 0.3, 1.0, 2.5, 0.4])
    best = least_squares(lambda x: errors(*both(x), found), start, loss="soft_l1", f_scale=0.1)
    return both(best.x)


TUNED = [  # each task takes every other cell of these methods and 2, 4 and 8 nodes
    *(METHODS[name] for name in ("dsgd one-peer awc", "dsgd one-peer H4", "dsgd one-peer H16", "local-sgd H4")),
    *(METHODS[name] for name in ("local-sgd H32", "diloco H30", "choco ring")),
]
_designed = cache(design)


def scaling_errors(constants: Sequence[float], counts: tuned_steps.Counts) -> list[float]:
    """Return log(predicted / measured) for the runs at their best learning rates; train those that are missing.

    constants: the calibration of the noise scale, and those of `Scaling`
    """
    made = []
    for (i, name), (j, nodes) in product(enumerate(tuned_steps.FITTED), enumerate((2, 4, 8))):
        alone = counts.alone(name)
        task = Task("sgd", 0.0, constants[0] * alone["noise_ratio"], alone["steps"], Scaling(*constants[1:]))
        for algorithm, topology, options in (METHODS["all-reduce"], *TUNED[(i + j) % 2 :: 2]):
            local_steps = UNPACKED if algorithm == "choco-sgd" else options.get("local_steps", 1)
            gossip = algorithm in ("dsgd", "choco-sgd")
            found = apart(topology if gossip else None, nodes, local_steps, "order" in options)
            share = task.share(nodes) * task.factor(PlanMethod(algorithm, options, "round"), nodes, *found)
            made.append(
                log(alone["steps"] * share / counts.steps(name, _designed(topology, nodes), algorithm, options))
            )
    return made


def fit_scaling(counts: tuned_steps.Counts) -> list[float]:
    """Fit how steps fall with the number of machines."""
    start = np.log([0.3, 5.0, 0.6])
    best = least_squares(lambda x: scaling_errors(np.exp(x), counts), start, loss="soft_l1", f_scale=0.1)
    return np.exp(best.x).tolist()


def auto_errors(isotropy_steps: float, counts: tuned_steps.Counts) -> list[float]:
    """Return log(predicted / measured) for `auto` at its best learning rates; train the runs that are missing."""
    made = []
    for (i, name), (j, nodes) in product(enumerate(tuned_steps.FITTED), enumerate((2, 4, 8))):
        alone = counts.alone(name)
        task = Task("sgd", 0.0, CALIBRATION * alone["noise_ratio"], alone["steps"], isotropy_steps=isotropy_steps)
        method = PlanMethod(AUTO, {"local_steps": (15, 30)[(i + j) % 2]}, "exact")
        share = task.share(nodes) * task.factor(method, nodes, *apart(None, nodes, method.local_steps, False))
        measured = counts.steps(name, _designed("complete", nodes), AUTO, method.options)
        made.append(log(alone["steps"] * share / measured))
    return made


def fit_auto(counts: tuned_steps.Counts) -> float:
    """Fit how much of the cost of local steps `auto` recovers."""
    best = least_squares(lambda x: auto_errors(np.exp(x[0]), counts), [np.log(20.0)], loss="soft_l1", f_scale=0.1)
    return float(np.exp(best.x[0]))


# The choices


def networks(nodes: int) -> Iterator[Network]:
    """Yield equal hosts at several rates, and hosts at 1 Gbit/s of which one has a tenth."""
    for bandwidth in BANDWIDTHS:
        yield Network.uniform(nodes, bandwidth, "100us")
    rates = [12.5e6, *[125e6] * (nodes - 1)]
    hosts = tuple(Host(f"host{k}", (k,), send=rate, receive=rate) for k, rate in enumerate(rates))
    yield Network(hosts, (Link(None, None, 125e6, 1e-4),))


def name_of(found: Plan) -> str | None:
    """Return the method of a plan, if it is one of those that were trained."""
    topology = found.schedule.provenance.get("topology")
    for name, (algorithm, trained, options) in METHODS.items():
        along = algorithm not in ("dsgd", "choco-sgd") or topology == trained
        if (found.algorithm, dict(found.options)) == (algorithm, options) and along:
            return name
    return None


@cache
def choices(results: Results, task: str) -> list[tuple[float, float]]:
    """Hold the planner's choices against measured steps, at the predicted seconds of a step.

    Returns the measured time to the target in each cell on each network, over that of the best, and of an all-reduce.
    """
    made = []
    for cell in cells_of(task):
        measured, schedules = factors(results, cell), [design(topology, cell.nodes) for topology in SCHEDULES]
        for network in networks(cell.nodes) if measured else ():
            found = plan(
                cell.nodes,
                network=network,
                message_bytes=SIZE,
                step_seconds=STEP,
                heterogeneity=cell.heterogeneity,
                schedules=schedules,
                noise_scale=0.01,  # these runs share one small learning rate, at which more machines save no steps
            )
            of_all = [one for one in found.considered if one.schedule.nodes == cell.nodes]
            trained = [(method, one) for one in of_all if (method := name_of(one)) in measured]
            seconds = {method: one.step_seconds * measured[method] for method, one in trained}
            chosen = next(method for method, one in trained if one.checked and one.steps <= MOST_STEPS)
            made.append((seconds[chosen] / min(seconds.values()), seconds[chosen] / seconds["all-reduce"]))
    return made


# The tables


def tables(results: Results) -> Mapping[str, Table]:
    """Return the tables, by name."""
    fits = []
    for task in TASKS:
        found = errors(GOSSIP, EXACT, list(points(results, cells_of(task))))
        if found:
            kind = "fitted" if task in FITTED else "held out"
            fits.append([task, kind, str(len(found)), f"{100 * median(map(abs, found)):.0f} %"])
    rows = []
    for task in ("digits", "mnist"):
        if made := choices(results, task):
            near, worst = sum(over <= 1.05 for over, _ in made), max(over for _, over in made)
            gain = median(1 / over for _, over in made)
            rows.append([task, str(len(made)), f"{near / len(made):.0%}", f"{worst:.2f}", f"{gain:.1f}"])
    return {
        "plans-steps": Table(["data", "", "figures", "median error"], fits),
        "plans": Table(["data", "cells", "within 5 % of the best", "worst, over all-reduce", "median gain"], rows),
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Run what is missing, tell the constants, and draw the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mnist", default="", help="folder that holds the files in MNIST format")
    parser.add_argument("--text", default="", help="folder that holds text files")
    parser.add_argument("--processes", type=int, default=2, help="runs at the same time (default: 2)")
    add_results_option(parser, RESULTS)
    parser.add_argument("--draw", action="store_true", help="run nothing, make tables of what there is")
    options = parser.parse_args(arguments)
    results, failed = Results(options.results, ("step", "loss")), []
    for data, folder in (("MNIST", options.mnist), ("TEXT", options.text)):
        cells = [cell for cell in CELLS if (cell.task == "text") == (data == "TEXT")]
        planned = [run for seed in (0, 1) for cell in cells if seed in SEEDS[cell.task] for run in cell.runs(seed)]
        missing = [run for run in planned if run.key not in results.found]
        if missing and not options.draw:
            place = folder_of(folder, "reproduce NAME=plans", data)
            failed += perform_all(missing, results, place, options.processes, lambda line: print(line, flush=True))
    print(*([round(x, 3) for x in effect] for effect in fit(list(points(results, cells_of("digits"))))))
    counts = tuned_steps.Counts(folders=vars(options))
    print(fit_scaling(counts), fit_auto(counts))
    made = tables(results)
    for name, table in made.items():
        print(f"\n{name}\n\n{table.markdown}")
    if options.results == RESULTS:
        write_pages(made)
    for line in failed:
        print(f"error: {line}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    command(main)
