"""TELEPORTATION against D-SGD as nodes are added, on data split by Dirichlet draws, at the best of a few step sizes."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import product
from math import inf
from typing import Any

from matplotlib.figure import Figure
from training_runs import Result, Results, Run, Spread, Table

from topokit.pictures.style import MUTED, line_styles

EXPERIMENT = "teleportation"
TARGET = 0.85
TELEPORTATION = {"algorithm": "teleportation", "topology": "teleportation"}
METHODS: dict[str, dict[str, Any]] = {
    "ring, D-SGD": {"algorithm": "dsgd", "topology": "ring"},
    "exponential, D-SGD": {"algorithm": "dsgd", "topology": "exponential"},
    "TELEPORTATION, 4 on a ring": TELEPORTATION | {"parameters": {"active": [4], "inner": "ring"}},
    "TELEPORTATION, 8 on a ring": TELEPORTATION | {"parameters": {"active": [8], "inner": "ring"}},
    "TELEPORTATION, 8 on an exponential graph": TELEPORTATION | {"parameters": {"active": [8], "inner": "exponential"}},
}
SIZES, RATES, STEPS = (8, 16, 32, 64, 128, 256), (0.3, 0.1, 0.03), 500
SETTING = {"steps": STEPS, "every": 20, "hidden": 16, "batch_size": 8, "test_every": 4, "partition": "dirichlet"}


def plan(seeds: Sequence[int], sizes: Sequence[int] = SIZES, methods: Iterable[str] = METHODS) -> list[Run]:
    return [
        Run(experiment=EXPERIMENT, method=name, nodes=nodes, lr=lr, seed=seed, **METHODS[name], **SETTING)
        for seed, nodes, name, lr in product(seeds, sizes, methods, RATES)
    ]


@dataclass(frozen=True)
class Cell:
    """One method at one number of nodes.

    `steps` counts iterations until the models of the nodes (the tokens) have the target accuracy on average, at the
    step size where that is soonest; a seed that does not get there counts as all its iterations, and `missed` counts
    such seeds. The accuracies are those after all iterations, at the step size that is best for each.
    """

    steps: Spread
    missed: int
    steps_rate: float
    nodes: Spread
    nodes_rate: float
    averaged: Spread
    averaged_rate: float


def cell(by_rate: dict[float, list[Result]]) -> Cell:
    """Sum up the runs of one method at one number of nodes, by step size."""

    def steps(done: Sequence[Result]) -> tuple[Spread, int]:
        first = [r.first_step("node_accuracy_mean", lambda value: value >= TARGET) for r in done]
        return Spread([min(step, STEPS) for step in first]), first.count(inf)

    def best(column: str) -> tuple[Spread, float]:
        spreads = {rate: Spread.of(done, column, 100) for rate, done in by_rate.items()}
        rate = max(spreads, key=lambda rate: spreads[rate].mean)
        return spreads[rate], rate

    soonest = min(by_rate, key=lambda rate: (steps(by_rate[rate])[0].mean, steps(by_rate[rate])[1]))
    return Cell(*steps(by_rate[soonest]), soonest, *best("node_accuracy_mean"), *best("accuracy"))


def cells(results: Results, seeds: Sequence[int]) -> dict[tuple[str, int], Cell]:
    """All that has been run, by method and number of nodes."""
    found = {(name, nodes): results.by(plan(seeds, [nodes], [name]), "lr") for name, nodes in product(METHODS, SIZES)}
    return {key: cell(by_rate) for key, by_rate in found.items() if by_rate}


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    """Iterations to the target, and accuracies of the nodes' models and of their mean."""
    found = cells(results, seeds)
    sizes = sorted({nodes for _, nodes in found})

    def told(one: Cell) -> str:
        if one.missed == len(one.steps.values):
            return f"not in {STEPS}"
        few = f", {one.missed} not in {STEPS}" if one.missed else ""
        return f"{one.steps.text(0)}{few} ({one.steps_rate:g})"

    def laid_out(text: Callable[[Cell], str]) -> Table:
        names = dict.fromkeys(name for name, _ in found)
        rows = [[name, *(text(found[name, n]) if (name, n) in found else "" for n in sizes)] for name in names]
        return Table(["method", *(f"n = {n}" for n in sizes)], rows)

    return {
        "teleportation-steps": laid_out(told),
        "teleportation-nodes": laid_out(lambda one: f"{one.nodes.text(1)} ({one.nodes_rate:g})"),
        "teleportation-averaged": laid_out(lambda one: f"{one.averaged.text(1)} ({one.averaged_rate:g})"),
    }


def figure(results: Results, seeds: Sequence[int]) -> Figure:
    found = cells(results, seeds)
    drawn = Figure(figsize=(9.5, 4))
    left, right = drawn.subplots(1, 2)
    for name, style in zip(METHODS, line_styles(len(METHODS)), strict=True):
        mine = {nodes: one for (of, nodes), one in found.items() if of == name}
        for axes, what in ((left, "steps"), (right, "nodes")):
            spreads = [getattr(one, what) for one in mine.values()]
            deviations = [spread.deviation for spread in spreads]
            axes.errorbar(list(mine), [spread.mean for spread in spreads], deviations, label=name, capsize=2, **style)
    left.axhline(STEPS, color=MUTED, linewidth=1, linestyle=":")
    left.set(title=f"Iterations to {100 * TARGET:.0f} % (dotted: not reached)", ylabel="iterations")
    right.set(title=f"Accuracy of the nodes' models after {STEPS} iterations", ylabel="test accuracy, %")
    for axes in (left, right):
        axes.set_xscale("log", base=2)
        axes.set_xticks(SIZES, [str(n) for n in SIZES])
        axes.set_xlabel("nodes")
    right.legend(loc="lower left", fontsize=8)
    return drawn
