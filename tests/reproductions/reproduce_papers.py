"""The main comparisons of five papers, on a small version of Fashion-MNIST.

The settings are in docs/examples/papers/fashion-mnist/, where each method is named "REGIME: METHOD". This script
trains the runs that the results file lacks: all learning rates on the first seed, the best rate on the other seeds, and
one run of twice the length. It then writes the tables and figures of docs/papers.md.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure
from paper_runs import PaperResults, has_longer_run, methods, planned, searches, settings_of
from results_page import command, documented
from training_runs import DOCS, FIGURES, RESULTS_FOLDER, Spread, Table

from topokit.pictures.figures import PLAIN_LINE_STYLE, add_legend, given_or_new_axes
from topokit.pictures.style import figure_style, save_figure
from topokit_trainer.runner.record.plots import plot_runs
from topokit_trainer.runner.record.runs import Record, Runs
from topokit_trainer.runner.sweeps.execution import resolved_config
from topokit_trainer.runner.sweeps.planning import MethodSweep

PAGE = DOCS / "papers.md"
RESULTS = RESULTS_FOLDER / "papers.jsonl"
ACCURACY = "node_accuracy_mean"
SAME_ACCURACY = 0.5  # the averaged model gets a column if it differs from the nodes' models by more points
# The x-axis of each paper's figure is its budget.
PAPERS = {"teleportation": "step", "acid": "step", "exponential": "step", "learned": "step", "squarm": "bytes"}
PAPERS["stragglers"] = "predicted"
EXPERIMENTS = (*PAPERS, "learned-128")  # each has a settings file and a table


def regimes(paper: str) -> dict[str, dict[str, MethodSweep]]:
    """Return a paper's methods, by regime and name."""
    found: dict[str, dict[str, MethodSweep]] = {}
    for method in methods(paper):
        regime, name = method.label.split(": ")
        found.setdefault(regime, {})[name] = method
    return found


def final(runs: Sequence[dict], key: str = ACCURACY, scale: float = 100) -> Spread:
    """Return the final values of a metric over the seeds; accuracies are in percent."""
    return Spread([scale * (run["curves"][key][-1] if key in run["curves"] else run["final"][key]) for run in runs])


def table(results: PaperResults, paper: str) -> Table:
    by_regime = regimes(paper)
    names = list(dict.fromkeys(name for named in by_regime.values() for name in named))
    columns = {}
    for regime, named in by_regime.items():
        columns[regime] = {name: _accuracy(results, method) for name, method in named.items()}
        runs = {name: results.chosen(method) for name, method in named.items()}
        averaged = {name: final(seeds, "accuracy").mean for name, seeds in runs.items()}
        if any(abs(averaged[name] - final(runs[name]).mean) > SAME_ACCURACY for name in named):
            columns[f"{regime}, averaged"] = {name: f"{mean:.1f}" for name, mean in averaged.items()}
    rows = []
    for name in names:
        cells = [column.get(name, "") for column in columns.values()]  # a control runs in only one regime
        megabytes = _megabytes(results, [named[name] for named in by_regime.values() if name in named])
        rows.append([name, *cells, megabytes])
    return Table(["method", *columns, "MB"], rows)


def _accuracy(results: PaperResults, method: MethodSweep) -> str:
    text = final(results.chosen(method)).text(1)
    if has_longer_run(method):
        longer = results.find(results.longer(method))
        text += f" ({final([longer]).text(1)})"
    if searches(method):
        return f"{text}, k={results.best_trial(method)['active']}"
    return text


def _megabytes(results: PaperResults, row: Sequence[MethodSweep]) -> str:
    """Return the megabytes in each regime, or one number if they are the same."""
    means = [final(results.chosen(method), "bytes_sent_per_node", 1e-6).mean for method in row]
    return " / ".join(dict.fromkeys(f"{mean:.{0 if mean > 10 else 1}f}" for mean in means))


def records(results: PaperResults, named: dict[str, MethodSweep]) -> list[Record]:
    """Return the runs with the best settings, in the form that `plot_runs` draws."""
    found = []
    for name, method in named.items():
        # Line styles follow a run's name and schedule, so use those that are the same in all panels.
        schedule = planned(results.trials(method)[0]).schedule
        for single in results.seeds(method):
            curves = results.find(single)["curves"]
            rows = [dict(zip(curves, values, strict=True)) for values in zip(*curves.values(), strict=True)]
            found.append(Record(name, resolved_config(planned(single)), schedule, rows, method=name))
    return found


def figure(results: PaperResults, paper: str) -> Figure:
    panels = regimes(paper)
    with given_or_new_axes(None, 7.2, 2.6, len(panels), len(panels)) as every:
        for axes, (regime, named) in zip(every, panels.items(), strict=True):
            runs = Runs(records(results, named))
            plot_runs(runs, ACCURACY, PAPERS[paper], ax=axes)
            axes.set_title(regime)
            legend = axes.get_legend()
            legend.remove()
        _share_accuracy(every)
        lines = _share_styles(every)
        add_legend(every[0], lines, own=True, title=legend.get_title().get_text())
    return every[0].figure


def _share_styles(every: Sequence) -> dict:
    """Give all panels the styles of the one with the most methods, and return its lines by their labels."""
    fullest = max(every, key=lambda axes: len(axes.lines))
    lines = {line.get_label(): line for line in fullest.lines}
    for axes in every:
        for line, band in zip(axes.lines, axes.collections, strict=True):
            line.update_from(lines[line.get_label()])
            line.set(transform=axes.transData, clip_box=axes.bbox)  # update_from also copied the other panel's
            line.set(**PLAIN_LINE_STYLE)  # a bold line would hide those that tie with it
            band.set_facecolor(line.get_color())
    return lines


def _share_accuracy(every: Sequence) -> None:
    """Give the panels one y-axis, which is labelled once."""
    limits = [limit for axes in every for limit in axes.get_ylim()]
    top = max(limits) + 0.04 * (max(limits) - min(limits))  # a flat curve's own margin has no room for its markers
    for axes in every:
        axes.set(ylim=(min(limits), top), ylabel="nodes' accuracy" if axes is every[0] else "")
        axes.tick_params(labelleft=axes is every[0])


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=EXPERIMENTS, help="run one settings file instead of all")
    parser.add_argument(
        "--results", type=Path, default=RESULTS, help="file for the runs; with another file, the manual is not changed"
    )
    options = parser.parse_args(arguments)
    results = PaperResults(options.results)
    for paper in [options.only] if options.only else EXPERIMENTS:
        for method in methods(paper):
            for single in results.missing(method):
                run = settings_of(single)
                print(f"{method.label}, lr {run['lr']:g}, seed {run['seed']}, {run['steps']} steps", flush=True)
                results.compute(single)
        made = table(results, paper)
        print(f"\n{made.markdown}\n")
        if options.results.resolve() != RESULTS.resolve():
            continue
        PAGE.write_text(documented({paper: made}, PAGE)[PAGE])
        if paper in PAPERS:
            with figure_style():
                save_figure(figure(results, paper), FIGURES / f"paper-{paper}.png")
    return 0


if __name__ == "__main__":
    command(main)
