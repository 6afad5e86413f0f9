"""How well the gap, the effective neighbours and the steady distance predict the losses of `topology_runs`."""

from dataclasses import dataclass, replace
from functools import cached_property
from statistics import mean

from reproduce_ways import Runs
from scipy.stats import spearmanr
from topology_runs import (
    FITTED,
    FOR_LABELS,
    HELD_OUT,
    SEEDS,
    TOPOLOGIES,
    cached_schedule,
    counts_of,
    recommended,
    schedule_of,
    tuned_loss,
)
from training_runs import Run, Table

from topokit import recommend, spectral_gap
from topokit.convergence.neighbours import effective_neighbours
from topokit.pictures.style import COLOURS, figure_style, new_figure
from topokit.request.ranking import Candidate, max_peers_per_round
from topokit.skew import steady_distance

LIMITS = (1, 2, 4)  # peers


def name_of(candidate: Candidate) -> str:
    return candidate.label.replace(" ", ":")


@dataclass
class Setting:
    """The losses and the measures of all topologies in one setting."""

    name: str
    first: Run
    runs: Runs

    def loss(self, topology: str, column: str = "loss") -> float:
        return tuned_loss(self.runs, self.first, topology, column).mean

    def measured(self, measure) -> list[float]:
        """Apply a measure to all topologies, without their failures."""
        return [measure(cached_schedule(topology, self.first.nodes)) for topology in TOPOLOGIES]

    def distances(self, counts=None) -> list[float]:
        return [steady_distance(schedule_of(replace(self.first, topology=name)), counts) for name in TOPOLOGIES]

    def correlation(self, values, column: str = "loss") -> float:
        """Return Spearman's correlation with the losses. Rounding errors must not break ties."""
        return spearmanr([round(value, 9) for value in values], [self.loss(name, column) for name in TOPOLOGIES])[0]

    def above_best(self, topology: str, peers: int) -> str:
        """Return the percent by which a topology's loss exceeds the lowest among all with at most so many peers."""
        rivals = [
            name for name, most in zip(TOPOLOGIES, self.measured(max_peers_per_round), strict=True) if most <= peers
        ]
        return f"{100 * (self.loss(topology) / min(map(self.loss, [topology, *rivals])) - 1):.1f}"

    @cached_property
    def summary(self) -> dict[str, str]:
        above = [self.above_best(name_of(recommended(self.first, peers)), peers) for peers in LIMITS]
        neighbours = [found.value for found in self.measured(effective_neighbours)]
        return {
            "setting": self.name,
            "nodes": str(self.first.nodes),
            "gap": f"{-self.correlation(self.measured(spectral_gap)):.2f}",
            "effective neighbours": f"{-self.correlation(neighbours):.2f}",
            "distance": f"{self.correlation(self.distances()):.2f}",
            "above the best, %": " / ".join(above),
        }

    def details(self) -> dict[str, str]:
        fastest = name_of(recommend(self.first.nodes, max_degree=4).best)
        return self.summary | {
            "distance and averaged model": f"{self.correlation(self.distances(), 'averaged'):.2f}",
            "fastest agreement above the best of 4 peers, %": self.above_best(fastest, 4),
            **dict(
                zip(
                    ("distance with labels", "with labels above the best of 2 peers, %"),
                    self._with_labels(),
                    strict=True,
                )
            ),
        }

    def _with_labels(self) -> tuple[str, str]:
        if self.first.method == "problem":
            return "", ""
        by_seed = [self.distances(counts_of(replace(self.first, seed=seed))) for seed in range(SEEDS)]
        return f"{self.correlation(map(mean, zip(*by_seed, strict=True))):.2f}", self.above_best(FOR_LABELS, 2)


def held_out(runs: Runs) -> list[Setting]:
    return [Setting(name, first, runs) for name, first in HELD_OUT.items()]


def table_of(rows: list[dict[str, str]]) -> Table:
    return Table(list(rows[0]), [list(row.values()) for row in rows])


def training_tables(runs: Runs) -> dict[str, Table]:
    """Return the manual's table, and a longer one that includes the settings on which the measure was chosen."""
    tested = held_out(runs)
    fitted = [Setting(f"{name} (fitted)", first, runs) for name, first in FITTED.items()]
    return {
        "training": table_of([setting.summary for setting in tested]),
        "topology-measures": table_of([setting.details() for setting in fitted + tested]),
    }


def gain_on_digits(runs: Runs) -> float:
    """Return the share of the loss that designing for training saves, with at most three peers."""
    setting = Setting("", FITTED["sorted digits"], runs)
    fastest = recommend(setting.first.nodes, max_degree=3).best
    return 1 - setting.loss(name_of(recommended(setting.first, 3))) / setting.loss(name_of(fastest))


def loss_figure(runs: Runs):
    """Plot the loss against both measures, in the setting with the most nodes."""
    setting = max(held_out(runs), key=lambda each: each.first.nodes)
    losses = [setting.loss(name) for name in TOPOLOGIES]
    with figure_style():
        figure = new_figure(7.2, 3.2)
        left, right = figure.subplots(1, 2, sharey=True)
        for axes, values in ((left, setting.measured(spectral_gap)), (right, setting.distances())):
            axes.plot(values, losses, "o", color=COLOURS[0], markersize=5)
            for name in ("star", "ring", "euclid", "epidemic:peers=4"):
                point = values[TOPOLOGIES.index(name)], setting.loss(name)
                axes.plot(*point, "o", color=COLOURS[1], markersize=5)
                offset = (22, -12) if "epidemic" in name else (0, 6)
                axes.annotate(name, point, offset, textcoords="offset points", ha="center", size=8, color=COLOURS[1])
            axes.margins(0.1)
        left.set(xlabel="spectral gap", ylabel="test loss of the nodes' models", yscale="log")
        left.set_yticks([0.6, 0.8, 1, 1.3, 1.6], ["0.6", "0.8", "1", "1.3", "1.6"])
        left.minorticks_off()
        right.set(xlabel="steady distance", xscale="log")
        right.set_xticks([0.03, 0.1, 0.3, 1], ["0.03", "0.1", "0.3", "1"])
        figure.suptitle(f"{len(TOPOLOGIES)} topologies on {setting.first.nodes} nodes, {setting.name} data", size=10)
    return figure
