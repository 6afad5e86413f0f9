"""Outer steps without tuning, and sparse ones, against one machine, DDP, plain averaging and DiLoCo.

All methods see the same number of samples on virtual nodes, with AdamW at the learning rate that is best for DDP. Only
DiLoCo is tuned: its learning rate, outer learning rate and outer momentum, for each number of nodes and of local steps,
on the seed that is reported. It needs TEXT=FOLDER and MNIST=FOLDER, loads three pretrained models by name, and takes
about two CPU hours. Runs that the results file holds are not repeated.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

from outer_tasks import perform
from results_page import Reproduction, command, parser, run, seeds_of
from training_runs import RESULTS_FOLDER, Result, Results, Run, Spread, Table

AUTO = "outer-auto"
DILOCO = "DiLoCo"
SPARSER = "sparse:0.028"  # the runs of the pretrained models send a little less than the default, 0.03125
SHORT_ROUND = 15  # the local steps of the rows that the page shows
OUTER_RATES = (0.4, 0.7, 1.0, 1.4, 2.0)
MOMENTA = (0.0, 0.3, 0.5, 0.7, 0.9)
SEARCH_ORDER = ((2, -1), (2, 1), (1, -1), (1, 1), (0, -1), (0, 1))  # axis of a setting, and direction

Cell = tuple[int, int]  # nodes and local steps
Setting = tuple[float, ...]  # learning rate, outer learning rate and outer momentum


@dataclass(frozen=True)
class Setup:
    """A task of `outer_tasks`, and what is run on it.

    batch: samples in a step of all nodes together
    rates: the learning rates that are tried for DDP
    trials: of DiLoCo in each cell. With more than one, the first cell, where all methods are compared, has twice as
        many, and one node alone also tries half the learning rate.
    seeds: how many seeds are run in each cell
    stressed: the cells in which auto also runs at three times the learning rate
    """

    name: str
    task: str
    steps: int
    batch: int
    rates: tuple[float, ...]
    cells: tuple[Cell, ...]
    trials: int
    seeds: int = 1
    stressed: tuple[Cell, ...] = ()

    @property
    def is_searched(self) -> bool:
        """Whether baselines try several settings, which costs too much with the pretrained models."""
        return self.trials > 1

    def run(self, algorithm: str, nodes: int, lr: float, seed: int = 0, **options: Any) -> Run:
        """Return one run; `options` are fields of TrainConfig."""
        return Run(
            experiment="outer",
            method=algorithm,
            algorithm=algorithm,
            topology="complete",
            nodes=nodes,
            steps=self.steps,
            every=self.steps,
            lr=lr,
            batch_size=self.batch // nodes,
            partition="iid",
            seed=seed,
            hidden=0,
            data=self.task,
            options=options,
        )

    def ddp(self, lr: float, seed: int = 0, share: int = 1) -> Run:
        """Return DDP on the batch divided by `share`. Two nodes compute what any other number would."""
        return replace(self, batch=self.batch // share).run("allreduce", 2, lr, seed)

    def best_rate(self, results: Results) -> float:
        """Return the learning rate with which DDP has the lowest loss."""
        return min(self.rates, key=lambda lr: loss(results, [self.ddp(lr)]))

    def alone(self, results: Results, nodes: int) -> list[Run]:
        """Return one of the nodes alone, at DDP's learning rate and, in a search, at half of it."""
        best = self.best_rate(results)
        rates = (best, best / 2) if self.is_searched else (best,)
        return [self.ddp(lr, share=nodes) for lr in rates] if self.batch >= 2 * nodes else []

    def untuned(self, results: Results, algorithm: str, cell: Cell, seeds: Sequence[int], **options: Any) -> list[Run]:
        """Return a method with its defaults."""
        lr = self.best_rate(results)
        return [self.run(algorithm, cell[0], lr, seed, local_steps=cell[1], **options) for seed in seeds]

    def at_three_times(self, results: Results) -> list[Run]:
        """Return DDP, and auto in the stressed cells, at three times DDP's best learning rate."""
        lr = float(f"{3 * self.best_rate(results):g}")
        autos = [self.run(AUTO, nodes, lr, local_steps=local_steps) for nodes, local_steps in self.stressed]
        return [self.ddp(lr), *autos] if autos else []

    def diloco(self, setting: Setting, cell: Cell, seed: int = 0) -> Run:
        """Return DiLoCo with one setting."""
        lr, outer_lr, momentum = setting
        return self.run("diloco", cell[0], lr, seed, local_steps=cell[1], outer_step=f"{outer_lr:g},{momentum:g}")

    def search(self, results: Results, cell: Cell) -> tuple[Setting, Run | None]:
        """Follow DiLoCo's search as far as it has been run; return the best setting, and the next trial if any.

        Each trial is an untried neighbour of the best setting so far.
        """
        losses: dict[Setting, float] = {}
        best = trial = (self.best_rate(results), 1.0, 0.5)
        while len(losses) < self.trials * (2 if self.is_searched and cell == self.cells[0] else 1):
            if self.diloco(trial, cell).key not in results.found:
                return best, self.diloco(trial, cell)
            losses[trial] = loss(results, [self.diloco(trial, cell)])
            ranked = sorted(losses, key=losses.__getitem__)
            best = ranked[0]
            around = (moved(setting, *move) for setting in ranked for move in SEARCH_ORDER)
            trial = next(setting for setting in around if setting not in losses)
        return best, None

    def tuned(self, results: Results, cell: Cell, seeds: Sequence[int]) -> list[Run]:
        """Return DiLoCo with its best setting."""
        return [self.diloco(self.search(results, cell)[0], cell, seed) for seed in seeds]


def moved(setting: Setting, axis: int, direction: int) -> Setting:
    """Return the next setting along an axis, or the same at its end. The learning rate is halved or doubled."""
    if axis == 0:
        return (setting[0] * 2.0**direction, *setting[1:])
    values = OUTER_RATES if axis == 1 else MOMENTA
    place = min(max(values.index(setting[axis]) + direction, 0), len(values) - 1)
    return (*setting[:axis], values[place], *setting[axis + 1 :])


def loss(results: Results, runs: Sequence[Run]) -> float:
    """Return the mean validation loss of some runs; infinity if one is missing."""
    done = results.of(runs)
    return Spread.of(done, "loss").mean if runs and len(done) == len(runs) else inf


WIDE = tuple((nodes, local_steps) for nodes in (8, 2) for local_steps in (15, 30, 100))
GPT = Setup("GPT", "gpt", 600, 32, (1e-3, 2e-3, 4e-3, 8e-3), WIDE, trials=2, stressed=((8, 15), (2, 100)))
SHORT_LORA = Setup("LoRA, short", "lora", 120, 4, (2e-3, 4e-3, 8e-3), ((2, 15), (4, 30)), trials=1, stressed=((2, 15),))
LONG_LORA = Setup("LoRA, long", "lora", 300, 4, (4e-3,), ((2, 15),), trials=1)
CNN = Setup(
    "CNN",
    "cnn",
    600,
    64,
    (3e-3, 5e-3, 1e-2, 2e-2),
    WIDE,
    trials=2,
    seeds=3,
    stressed=((8, 15), (8, 100), (2, 15), (2, 100)),
)
ENCODER = Setup("encoder", "encoder", 120, 8, (1e-4, 2e-4, 4e-4), ((4, 15),), trials=1)
VISION = Setup("vision", "vision", 120, 16, (1e-4, 2e-4, 4e-4), ((4, 15),), trials=1)
SETUPS = (GPT, SHORT_LORA, LONG_LORA, CNN, ENCODER, VISION)


def methods(results: Results, seeds: Sequence[int], setup: Setup) -> dict[str, list[Run]]:
    """Return the runs of all methods in the first cell of a setup. Those of the GPT's headline have all seeds."""
    untuned = partial(setup.untuned, results, cell=setup.cells[0])
    several = seeds if setup == GPT else seeds[: setup.seeds]
    few = seeds[: setup.seeds]
    runs = {DILOCO: setup.tuned(results, setup.cells[0], several), "`auto`": untuned(AUTO, seeds=several)}
    if setup in (GPT, CNN):
        runs["`auto`, `int:4`"] = untuned(AUTO, seeds=few, outer_compressor="int:4")
        runs["`sparse-isoloco`"] = untuned("sparse-isoloco", seeds=several)
        runs["`sparseloco`"] = untuned("sparseloco", seeds=few)
    else:
        runs[f"`sparse-isoloco`, `{SPARSER}`"] = untuned("sparse-isoloco", seeds=few, outer_compressor=SPARSER)
    if setup in (GPT, CNN, SHORT_LORA):
        runs["`isoloco`"] = untuned("isoloco", seeds=few)
    return runs


def stages(results: Results, seeds: Sequence[int], setups: Sequence[Setup] = SETUPS) -> Iterator[list[Run]]:
    """Yield lists of runs; each list may depend on the results of those before it."""
    for setup in setups:
        own = seeds[: setup.seeds]
        yield [setup.ddp(lr) for lr in setup.rates]
        yield [setup.ddp(setup.best_rate(results), seed) for seed in own]
        yield [one for cell in setup.cells for m in ("average", AUTO) for one in setup.untuned(results, m, cell, own)]
        for _ in range(2 * setup.trials):
            yield [trial for cell in setup.cells if (trial := setup.search(results, cell)[1])]
        yield [one for cell in setup.cells for one in setup.tuned(results, cell, own)]
        yield [one for nodes in dict(setup.cells) for one in setup.alone(results, nodes)]
        yield setup.at_three_times(results)
        yield [one for runs in methods(results, seeds, setup).values() for one in runs]


def number(value: float) -> str:
    return f"{value:.3f}" if value < inf else ""


def percent_above(value: float, reference: float) -> str:
    return f"{100 * (value / reference - 1):+.1f} %" if max(value, reference) < inf else ""


def untuned_rows(results: Results, seeds: Sequence[int], setup: Setup) -> Iterator[list[str]]:
    own = seeds[: setup.seeds]
    ddp = loss(results, [setup.ddp(setup.best_rate(results), seed) for seed in own])
    for cell in setup.cells:
        alone = min((loss(results, [one]) for one in setup.alone(results, cell[0])), default=inf)
        average = loss(results, setup.untuned(results, "average", cell, own))
        auto = loss(results, setup.untuned(results, AUTO, cell, own))
        diloco = loss(results, setup.tuned(results, cell, own))
        losses = map(number, (alone, ddp, average, diloco, auto))
        yield [setup.name, *map(str, cell), *losses, percent_above(auto, average), percent_above(auto, diloco)]


def method_rows(results: Results, seeds: Sequence[int], setup: Setup) -> Iterator[list[str]]:
    """Yield each method's loss, and compare it with DiLoCo on the same seeds."""
    runs = methods(results, seeds, setup)
    dense = results.of(runs[DILOCO])
    nodes, local_steps = setup.cells[0]
    for name, own in runs.items():
        if dense and (done := results.of(own)):
            fewer = dense[0].last("bytes_sent_per_node") / done[0].last("bytes_sent_per_node")
            above = percent_above(loss(results, own), loss(results, runs[DILOCO][: len(own)]))
            where = [setup.name, str(nodes), str(setup.steps // local_steps)]
            yield [*where, Spread.of(done, "loss").text(3), name, str(len(done)), above, f"{fewer:.1f}"]


def stress_rows(results: Results, setup: Setup) -> Iterator[list[str]]:
    done = results.of(setup.at_three_times(results))
    if len(done) > 1:
        ddp, *autos = (one.last("loss") for one in done)
        yield [setup.name, number(done[0].columns["loss"][0] or inf), number(ddp), number(max(autos)) or "diverged"]


def tables(results: Results, seeds: Sequence[int], setups: Sequence[Setup] = SETUPS) -> dict[str, Table]:
    """Return the tables, by name."""
    baselines = ["one node", "DDP", "averaging", DILOCO]
    tuning = [
        [setup.name, *(f"{x:g}" for x in (*cell, *setup.search(results, cell)[0]))]
        for setup in setups
        for cell in setup.cells
    ]
    head = ["task", "nodes", "local steps", *baselines, "`auto`", "vs. averaging", "vs. DiLoCo"]
    untuned = [row for setup in setups for row in untuned_rows(results, seeds, setup)]
    comparison = ["method", "seeds", "loss vs. DiLoCo", "times fewer bytes"]
    compared = [row for setup in setups for row in method_rows(results, seeds, setup)]
    on_the_gpt = [row[-len(comparison) :] for row in compared if row[0] == GPT.name]
    return {
        "outer": Table(head, [row for row in untuned if row[2] == str(SHORT_ROUND)]),
        "outer-long-rounds": Table(head, [row for row in untuned if row[2] != str(SHORT_ROUND)]),
        "outer-stress": Table(
            ["task", "before training", "DDP", "`auto`, at worst"],
            [row for setup in setups for row in stress_rows(results, setup)],
        ),
        "outer-sparse": Table(comparison, [row for row in on_the_gpt if row[0] not in (DILOCO, "`auto`")]),
        "outer-methods": Table(["task", "nodes", "rounds", "validation loss", *comparison], compared),
        "outer-tuning": Table(["task", "nodes", "local steps", "lr", "outer lr", "outer momentum"], tuning),
    }


def perform_on_either(one: Run, text: Path, mnist: Path | None = None) -> Result:
    """Do a run with the folder that its task reads."""
    return perform(one, mnist if one.data in (CNN.task, VISION.task) else text)


REPRODUCTION = Reproduction(
    "reproduce NAME=outer",
    RESULTS_FOLDER / "outer-results.jsonl",
    stages,
    seeds_of,
    tables,
    figures=lambda results, seeds: {},
    data="TEXT",
    perform=perform_on_either,
)


def main(arguments: Sequence[str] | None = None) -> int:
    made = parser(REPRODUCTION, __doc__)
    made.add_argument("--mnist", type=Path, help="folder that holds the files in MNIST format")
    options = made.parse_args(arguments)
    return run(replace(REPRODUCTION, perform=partial(perform_on_either, mnist=options.mnist)), options)


if __name__ == "__main__":
    command(main)
