"""Outer steps by gossip against DiLoCo and IsoLoCo: a small GPT on text, at equal tokens, on virtual nodes.

For every number of nodes and of local steps, each method gets the same number of trials to choose its learning rate,
outer learning rate and outer momentum, on a seed of its own. gossip-isoloco takes what isoloco has chosen.

``make reproduce NAME=outer TEXT=FOLDER`` runs what the results file does not hold yet, and draws the tables and the
picture of docs/reproductions.md from it. ``OPTIONS=--large`` runs the larger model instead, on the text that is given
then.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import log2
from typing import TYPE_CHECKING, Any

from results_page import Reproduction, command, parser, run, seeds_of
from training_runs import RESULTS_FOLDER, Results, Run, Spread, Table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

EXACT = "gossip-isoloco"
TUNED = ("diloco", "isoloco", "isotropic")
METHODS = (*TUNED, EXACT)
OTHERS = ("allreduce", "gossip-diloco", "noloco", "gasloc")  # in the first cell
VARIANTS: dict[str, dict[str, Any]] = {  # of gossip-isoloco in the first cell, with its settings
    "int:4": {"outer_compressor": "int:4"},
    "top-k:0.1+int:4": {"outer_compressor": "top-k:0.1+int:4"},
    "3 fragments, overlap 3": {"fragments": 3, "outer_overlap": 3},
    "3 fragments, overlap 9": {"fragments": 3, "outer_overlap": 9},
}
DATA = {"iid": "i.i.d.", "sorted": "by genre"}
TUNED_ON = 7  # the seed
AXES = (
    (5e-4, 8e-4, 1.2e-3, 1.8e-3, 2.7e-3, 4e-3, 6e-3, 9e-3, 0.013, 0.02, 0.03, 0.045),  # learning rate
    (0.3, 0.4, 0.55, 0.75, 1.0, 1.3, 1.7, 2.2, 2.9, 3.8),  # outer learning rate
    (0.0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95),  # outer momentum
)
MOVES = ((0, 1), (0, -1), (1, 1), (1, -1), (2, -1), (2, 1))  # axis and direction

Cell = tuple[int, int]  # nodes and local steps
Setting = tuple[float, ...]


@dataclass(frozen=True)
class Grid:
    """What is compared, on text or, for quick tests, on digits; all nodes share one batch."""

    cells: tuple[Cell, ...]
    steps: int = 600
    batch: int = 64
    width: int = 32
    data: str = "text:32"
    trials: int = 8
    first: Setting = (6e-3, 1.0, 0.7)
    others: tuple[str, ...] = OTHERS
    variants: tuple[str, ...] = tuple(VARIANTS)

    def run(self, method: str, setting: Setting, cell: Cell, partition: str = "iid", seed: int = TUNED_ON) -> Run:
        """One method with one setting."""
        algorithm, _, variant = method.partition(", ")
        options = {"optimizer": "adamw", "clip": 1.0, "average_only": True}
        if self.data != "digits":
            options["gradients"] = "compiled"
        if algorithm != "allreduce":
            options |= {"local_steps": cell[1], "outer_step": f"{setting[1]:g},{setting[2]:g}"}
        if algorithm == EXACT:  # all rounds together send less than one model in float32
            options["outer_compressor"] = f"int:{min(8, int(32 / log2(cell[0]) - 0.3))},128"
        return Run(
            experiment="outer",
            method=method,
            algorithm=algorithm,
            topology="one-peer-exponential",
            nodes=cell[0],
            steps=self.steps,
            every=self.steps,
            lr=setting[0],
            batch_size=self.batch // cell[0],
            partition=partition,
            seed=seed,
            hidden=self.width,
            data=self.data,
            options=options | VARIANTS.get(variant, {}),
        )

    def search(self, results: Results, method: str, cell: Cell) -> tuple[Setting, Run | None]:
        """Follow a coordinate search as far as it has been run; give the best setting, and the next trial if any.

        It begins at the best setting of half as many nodes, or of the first cell. A move that gains is made again.
        """
        method = "isoloco" if method.startswith(EXACT) else method
        before = half if (half := (cell[0] // 2, cell[1])) in self.cells else self.cells[0]
        best, missing = (self.first, None) if cell == before else self.search(results, method, before)
        losses: dict[Setting, float] = {}
        trial, move = best, 0
        while missing is None and len(losses) < self.trials:
            if (one := self.run(method, trial, cell)).key not in results.found:
                return best, one
            losses[trial] = results.found[one.key].last("loss")
            ranked = sorted(losses, key=losses.__getitem__)
            best = ranked[0]
            around = ((moved(s, *MOVES[k % 6]), k) for s in ranked for k in range(move, move + 6))
            trial, move = next((s, k) for s, k in around if s not in losses)
        return best, missing

    def plan(self, results: Results, seeds: Sequence[int], method: str, cell: Cell, data: str = "iid") -> list[Run]:
        """A method at its best setting, once that is known."""
        best, missing = self.search(results, method, cell)
        return [] if missing else [self.run(method, best, cell, data, seed) for seed in seeds]

    @property
    def further(self) -> list[str]:
        """What runs in the first cell alone."""
        return [*(f"{EXACT}, {variant}" for variant in self.variants), *self.others]


def moved(setting: Setting, axis: int, direction: int) -> Setting:
    """The next setting along an axis; at its end, the same."""
    place = min(max(AXES[axis].index(setting[axis]) + direction, 0), len(AXES[axis]) - 1)
    return (*setting[:axis], AXES[axis][place], *setting[axis + 1 :])


FULL = Grid(tuple((nodes, local) for nodes in (8, 16, 32, 64) for local in (30, 100)))
LARGE = Grid(((8, 30),), steps=300, batch=32, width=288, trials=6, first=(1.2e-3, 1.0, 0.7), others=(), variants=())


def compared(results: Results, seeds: Sequence[int], grid: Grid) -> dict[tuple[str, ...], list[Spread]]:
    """The losses of the averaged model by cell and data: DiLoCo's best run of all, then the seeds of each method.

    DiLoCo stalls with some seeds at the setting that it has chosen, which is not to count against it.
    """
    made = {}
    for cell in grid.cells:
        rivals = [
            one.last("loss")
            for one in results.found.values()
            if (one.run["method"], one.run["hidden"]) == ("diloco", grid.width)
            and (one.run["nodes"], one.run["options"]["local_steps"]) == cell
        ]
        for partition, words in DATA.items():
            found = [results.of(grid.plan(results, seeds, method, cell, partition)) for method in METHODS]
            if all(0 < len(done) == len(seeds) for done in found):
                made[str(cell[0]), str(cell[1]), words] = [
                    Spread([min(rivals)]),
                    *(Spread.of(d, "loss") for d in found),
                ]
    return made


def above(spreads: Sequence[Spread]) -> list[float]:
    """How many per cent each mean loss is above the first."""
    return [100 * (spread.mean / spreads[0].mean - 1) for spread in spreads[1:]]


def first_cell(results: Results, seeds: Sequence[int], grid: Grid) -> Table:
    """Loss and traffic of all methods in the first cell."""
    found = {m: results.of(grid.plan(results, seeds, m, grid.cells[0])) for m in (*METHODS, *grid.further)}
    rows = [
        [method, Spread.of(done, "loss").text(3), f"{done[0].last('bytes_sent_per_node') / 1e6:.1f}"]
        for method, done in found.items()
        if done
    ]
    return Table(["method", "validation loss", "MB sent by a node"], rows)


def tables(results: Results, seeds: Sequence[int], grid: Grid = FULL) -> dict[str, Table]:
    """The tables, by name."""
    tuned = [(m, cell) for cell in grid.cells for m in TUNED] + [(m, grid.cells[0]) for m in grid.others]
    choice = [[m, *(f"{x:g}" for x in (*cell, *grid.search(results, m, cell)[0]))] for m, cell in tuned]
    rows = [
        [*words, spreads[0].text(3), *(f"{more:+.1f}" for more in above(spreads))]
        for words, spreads in compared(results, seeds, grid).items()
    ]
    made = {
        "outer-tuning": Table(["method", "nodes", "local steps", "lr", "outer lr", "outer momentum"], choice),
        "outer": Table(["nodes", "local steps", "data", "DiLoCo's best run", *METHODS], rows),
        "outer-variants": first_cell(results, seeds, grid),
        "outer-large": first_cell(results, [TUNED_ON], LARGE),
    }
    return {name: table for name, table in made.items() if table.rows}


def figures(results: Results, seeds: Sequence[int], grid: Grid = FULL) -> dict[str, Figure]:
    """The picture, by file name: how much more than DiLoCo's each loss is."""
    from matplotlib.figure import Figure

    found = compared(results, seeds, grid)
    figure = Figure(figsize=(7, 1.5 + 0.25 * len(found)))
    axes = figure.add_subplot()
    for method, marker, more in zip(METHODS, "^osx", zip(*map(above, found.values()), strict=True), strict=False):
        axes.plot(more, range(len(found)), marker, label=method)
    axes.axvline(0, color="0.6", lw=1)
    axes.set_yticks(range(len(found)), [f"{w[0]} nodes, {w[1]} steps, {w[2]}" for w in found])
    axes.invert_yaxis()
    axes.set_xlabel("validation loss above DiLoCo's best run (%)")
    axes.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=2)
    return {"outer-steps.png": figure}


def tuning(results: Results, grid: Grid, methods: Sequence[str], cell: Cell) -> Iterator[list[Run]]:
    """One trial of each method after the other."""
    for _ in range(grid.trials):
        yield [trial for method in methods if (trial := grid.search(results, method, cell)[1])]


def stages(results: Results, seeds: Sequence[int], grid: Grid = FULL) -> Iterator[list[Run]]:
    """One cell after the other, its trials and then its seeds; at last the further methods."""
    for cell in grid.cells:
        yield from tuning(results, grid, TUNED, cell)
        yield [one for data in DATA for m in METHODS for one in grid.plan(results, seeds, m, cell, data)]
    yield from tuning(results, grid, grid.others, grid.cells[0])
    yield [one for method in grid.further for one in grid.plan(results, seeds, method, grid.cells[0])]


def large_stages(results: Results, seeds: Sequence[int]) -> Iterator[list[Run]]:
    """The larger model has one seed: the best trial of a method is its result."""
    yield from tuning(results, LARGE, TUNED, LARGE.cells[0])
    yield LARGE.plan(results, [TUNED_ON], EXACT, LARGE.cells[0])


REPRODUCTION = Reproduction(
    "reproduce NAME=outer",
    RESULTS_FOLDER / "outer-results.jsonl",
    stages,
    lambda results: seeds_of(results, TUNED_ON),
    tables,
    figures,
    data="TEXT",
)


def main(arguments: Sequence[str] | None = None) -> int:
    made = parser(REPRODUCTION, __doc__)
    made.add_argument("--cells", type=int, default=len(FULL.cells), help="how many cells of the table (default: all)")
    made.add_argument("--large", action="store_true", help="run the model of 2 million parameters instead")
    options = made.parse_args(arguments)
    small = partial(stages, grid=replace(FULL, cells=FULL.cells[: options.cells]))
    return run(replace(REPRODUCTION, stages=large_stages if options.large else small), options)


if __name__ == "__main__":
    command(main)
