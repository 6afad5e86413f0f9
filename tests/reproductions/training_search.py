"""The number of active nodes that one parallel search finds, against all numbers tried one by one."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from matplotlib.figure import Figure
from training_runs import Results, Run, Spread, Table

from topokit.pictures.style import COLOURS
from topokit.topologies.teleportation import search_plan

EXPERIMENT = "search"
NODES = 32
SETTING = {"steps": 500, "every": 100, "lr": 0.1, "hidden": 16, "batch_size": 8, "partition": "dirichlet"}


def plan(seeds: Sequence[int]) -> list[Run]:
    """Each seed's search (candidates side by side; k = n is a run of its own, also of the sweep), then the sweep."""
    return [
        Run(
            experiment=EXPERIMENT,
            method="search" if len(team) > 1 else f"k={team[0]}",
            algorithm="teleportation",
            topology="teleportation",
            parameters={"active": team, "inner": "ring"},
            nodes=NODES,
            seed=seed,
            **SETTING,
        )
        for seed in seeds
        for team in [list(search_plan(NODES)), *([k] for k in range(1, NODES + 1))]
    ]


@dataclass(frozen=True)
class Losses:
    """Final losses of the averaged models by number of active nodes: in the search, and one by one."""

    searched: dict[int, float]
    swept: dict[int, float]

    @property
    def found(self) -> int:
        return min(self.searched, key=self.searched.get)

    @property
    def best(self) -> int:
        return min(self.swept, key=self.swept.get)

    @property
    def factor(self) -> float:
        return max(self.found / self.best, self.best / self.found)


def losses(results: Results, seeds: Sequence[int]) -> dict[int, Losses]:
    """By seed, for the seeds whose search and sweep are complete."""
    found = {}
    for seed, done in results.by(plan(seeds), "seed").items():
        if len(done) <= NODES:
            continue
        swept = {one.run["parameters"]["active"][0]: one.last("loss") for one in done if not one.teams}
        teams = {team: columns["loss"][-1] for one in done for team, columns in one.teams.items()}
        searched = {int(team.removeprefix("k=")): inf if last is None else last for team, last in teams.items()}
        # The search is two runs: the candidates side by side, then k = n, which the sweep does as well.
        found[seed] = Losses(searched | {NODES: swept[NODES]}, swept)
    return found


def mean_losses(found: Sequence[Losses]) -> Losses:
    """The means over the seeds."""

    def mean(parts: Sequence[dict[int, float]]) -> dict[int, float]:
        return {k: Spread([part[k] for part in parts]).mean for k in sorted(parts[0])}

    return Losses(mean([one.searched for one in found]), mean([one.swept for one in found]))


def tables(results: Results, seeds: Sequence[int]) -> dict[str, Table]:
    found = losses(results, seeds)
    named = {f"seed {seed}": one for seed, one in found.items()}
    if len(found) > 1:
        named["mean of the seeds"] = mean_losses(list(found.values()))
    rows = []
    for name, one in named.items():
        search = [str(one.found), f"{one.searched[one.found]:.4f}", f"{one.swept[one.found]:.4f}"]
        rows.append([name, *search, str(one.best), f"{one.swept[one.best]:.4f}", f"{one.factor:.2f}"])
    head = ["", "k found", "its loss in the search", "its loss alone", "best k alone", "its loss", "factor"]
    return {EXPERIMENT: Table(head, rows)}


def figure(results: Results, seeds: Sequence[int]) -> Figure:
    drawn = Figure(figsize=(7, 4.5))
    axes, found = drawn.subplots(), losses(results, seeds)
    mean = mean_losses(list(found.values()))
    for name, label, marker, colour in (
        ("swept", "every k by itself", ".", COLOURS[0]),
        ("searched", "candidates of the search", "s", COLOURS[1]),
    ):
        for one in found.values():
            axes.plot(*zip(*getattr(one, name).items(), strict=True), marker, color=colour, alpha=0.4)
        axes.plot(*zip(*getattr(mean, name).items(), strict=True), color=colour, label=label)
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    axes.set(title="Test loss by the number of active nodes", xlabel="active nodes k", ylabel="loss")
    ticks = sorted(mean.searched)
    axes.set_xticks(ticks, [str(k) for k in ticks])
    axes.legend()
    return drawn
