"""The main comparisons of five papers, on Fashion-MNIST with LeNet.

The settings are in docs/examples/papers/fashion-mnist/. This script trains the runs that the results file lacks: all
learning rates on the first seed, and then the best rate on the other seeds. It then writes the tables and figures of
docs/papers.md.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from matplotlib.figure import Figure
from paper_runs import PaperResults, methods, planned
from results_page import command, documented
from training_runs import DOCS, FIGURES, RESULTS_FOLDER, Spread, Table

from topokit.network import Network
from topokit.pictures.figures import add_legend, canvas
from topokit.pictures.style import save_figure, styled
from topokit_cli.several_runs import settled
from topokit_trainer.runner.record.plots import plot_runs
from topokit_trainer.runner.record.runs import Record, Runs

PAGE = DOCS / "papers.md"
RESULTS = RESULTS_FOLDER / "papers.jsonl"
ACCURACY = "node_accuracy_mean"
BANDWIDTH, LATENCY, STEP_TIME = "100Mbit/s", "1ms", "10ms"


@dataclass(frozen=True)
class Panel:
    """One panel of a paper's figure. With `nodes`, it shows only the runs with that many nodes."""

    against: str
    metric: str = ACCURACY
    nodes: int | None = None


PAPERS = {
    "teleportation": [Panel("step", nodes=25), Panel("step", nodes=100), Panel("predicted", nodes=100)],
    "acid": [Panel("step"), Panel("bytes"), Panel("step", "consensus_distance")],  # asynchronous: no predicted seconds
    "exponential": [Panel("step"), Panel("predicted")],
    "learned": [Panel("step"), Panel("predicted")],
    "squarm": [Panel("bytes"), Panel("predicted")],
}


def final(runs: Sequence[dict], key: str, scale: float = 100) -> Spread:
    """Return the final values of a metric over the seeds; accuracies are in percent."""
    return Spread([scale * (run["curves"][key][-1] if key in run["curves"] else run["final"][key]) for run in runs])


def table(results: PaperResults, paper: str) -> Table:
    rows = []
    for method in methods(paper):
        runs = results.chosen(method)
        accuracies = [final(runs, key).text(1) for key in (ACCURACY, "accuracy")]
        megabytes = final(runs, "bytes_sent_per_node", 1e-6).mean
        rows.append(
            [
                method.label,
                f"{results.best_rate(method):g}",
                *accuracies,
                f"{megabytes:,.{0 if megabytes > 10 else 2}f}",
            ]
        )
    return Table(["method", "lr", "nodes' models", "averaged model", "MB per node"], rows)


def records(results: PaperResults, paper: str) -> list[Record]:
    """Return the runs at the best learning rates, in the form that `plot_runs` draws."""
    found = []
    for method in methods(paper):
        for stored in results.chosen(method):
            run = planned(method, stored["settings"]["lr"], stored["settings"]["seed"])
            curves = stored["curves"]
            rows = [dict(zip(curves, values, strict=True)) for values in zip(*curves.values(), strict=True)]
            label = method.label.removesuffix(f", {run.schedule.nodes} nodes")
            found.append(Record(run.name, settled(run), run.schedule, rows, method=label))
    return found


def figure(results: PaperResults, paper: str) -> Figure:
    panels, runs = PAPERS[paper], records(results, paper)
    with canvas(None, 7.2, 2.6, len(panels), len(panels)) as every:
        for axes, panel in zip(every, panels, strict=True):
            shown = [run for run in runs if panel.nodes in (None, run.schedule.nodes)]
            network = Network.uniform(shown[0].schedule.nodes, BANDWIDTH, LATENCY)
            plot_runs(Runs(shown), panel.metric, panel.against, network=network, step_time=STEP_TIME, ax=axes)
            axes.set_title(f"{panel.nodes} nodes" if panel.nodes else "")
            legend = axes.get_legend()
            legend.remove()
        _share_accuracy([axes for axes, panel in zip(every, panels, strict=True) if panel.metric == ACCURACY])
        lines = dict(zip(Runs(shown).methods, legend.legend_handles, strict=True))
        add_legend(every[0], lines, own=True, title=legend.get_title().get_text())
    return every[0].figure


def _share_accuracy(every: Sequence) -> None:
    """Give the panels one y-axis, which is labelled once."""
    limits = [limit for axes in every for limit in axes.get_ylim()]
    for axes in every:
        axes.set(ylim=(min(limits), max(limits)), ylabel="nodes' accuracy" if axes is every[0] else "")
        axes.tick_params(labelleft=axes is every[0])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=PAPERS, help="run one paper instead of all five")
    parser.add_argument(
        "--results", type=Path, default=RESULTS, help="file for the runs; with another file, the manual is not changed"
    )
    options = parser.parse_args(arguments)
    results = PaperResults(options.results)
    for paper in [options.only] if options.only else PAPERS:
        for method in methods(paper):
            for lr, seed in results.missing(method):
                print(f"{paper}: {method.label}, lr {lr:g}, seed {seed}", flush=True)
                results.compute(method, lr, seed)
        made = table(results, paper)
        print(f"\n{made.markdown}\n")
        if options.results.resolve() == RESULTS.resolve():
            PAGE.write_text(documented({paper: made}, PAGE)[PAGE])
            with styled():
                save_figure(figure(results, paper), FIGURES / f"paper-{paper}.png")
    return 0


if __name__ == "__main__":
    command(main)
