"""Training on given links: the recommended rounds against other gossip, local steps and the exact mean.

``make reproduce NAME=links`` trains the runs that results/links.jsonl lacks, and writes a table and a figure for
results/README.md, and all details into CSV files beside it. Delete that file to repeat all runs,
which takes about four hours. It needs Fashion-MNIST's files, as `topokit train --data fashion-mnist` does.

Validation images choose every rate and setting. The tables and the figure show the losses on other images.

It then does the same for the cost of the distance (link_costs.py) and the seconds to a target loss (link_seconds.py).
"""

import argparse
from dataclasses import replace
from math import log
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import link_costs
import link_seconds
import networkx as nx
import torch
from link_runs import (
    ADVISED,
    ALL_REDUCE,
    DESIGN,
    EXACT_MEAN,
    FLOAT32,
    FOUR_PEERS,
    HALVES,
    LOCAL_STEPS,
    MATCHA,
    MESSAGES,
    REFUSED,
    RESULTS,
    SETTINGS,
    STEPS,
    equal,
    exact_mean,
    graph_of,
    perform,
    run_of,
    run_with_means,
)
from matplotlib.figure import Figure
from reproduce_ways import Runs, scaled
from results_page import documented
from training_runs import FIGURES, RESULTS_FOLDER, Results, Run, Spread, Table

from topokit.pictures.style import figure_style, save_figure

PAGE = RESULTS_FOLDER / "README.md"
SEEDS, HALVINGS = 3, 2
UNTRAINED = log(10)  # a run with a higher loss has diverged
SKEWED = [name for name, setting in SETTINGS.items() if setting.shares is not equal]
ROUNDS = {"one round": 1, "two rounds": 2, "four rounds": MESSAGES}
EXACT_MEANS = ("exact mean, float32", "exact mean, int8")
RIVALS = ("four peers at once", "MATCHA", "simple rule", LOCAL_STEPS)  # each with four messages per step
COMPARED = (*ROUNDS, *RIVALS, *EXACT_MEANS)
KINDS = ("SGD", "AdamW", "lossy links")  # the first two have reliable links
RULES, WEIGHTS = ("random-pairs", "colouring"), (0.7, 0.5, 0.85)
CLOSE = 1.03  # the ratio of two losses that one seed cannot tell apart
SHORT = STEPS // 10


class Outcome(NamedTuple):
    """The means over the seeds of one method, at its best rate. `loss` and `averaged` are test losses."""

    run: Run
    loss: Spread
    averaged: float
    bytes: float


def validation_loss(runs: Runs, run: Run, seeds: int = 1) -> float:
    """Return the loss on which all choices rest."""
    return runs.loss(run, seeds).mean


def lowest(runs: Runs, tried: list[Run]) -> Run:
    return min(tried, key=lambda run: validation_loss(runs, run))


def tuned(runs: Runs, run: Run) -> Run:
    """Tune the rate on the first seed, until it beats both twice and half that rate, unless low rates diverge too."""
    for k in range(HALVINGS + 1):
        if validation_loss(runs, lower := scaled(run, 0.5**k)) < UNTRAINED:
            return runs.tuned(lower)
    return run


def stable(runs: Runs, run: Run) -> Run:
    """Lower the rate if a seed diverges. If that does not help, keep it."""
    for lower in (scaled(run, 0.5**k) for k in range(HALVINGS + 1)):
        if all(runs.of(lower, seeds)[-1].last("loss") < UNTRAINED for seeds in range(1, SEEDS + 1)):
            return lower
    return run


def best_of(runs: Runs, tried: list[Run]) -> Run:
    """Choose among tuned runs by the first seed, unless the other seeds of its winner do clearly worse."""
    first, *rest = sorted(tried, key=lambda run: validation_loss(runs, run))
    best = stable(runs, first)
    for run in rest:
        if CLOSE * validation_loss(runs, run) < validation_loss(runs, best, SEEDS):
            best = min(best, stable(runs, run), key=lambda each: validation_loss(runs, each, SEEDS))
    return best


def tuned_if_close(runs: Runs, run: Run, tried: list[Run]) -> list[Run]:
    """Tune a further setting only if it comes close to all that were tried."""
    if all(validation_loss(runs, run) < CLOSE * validation_loss(runs, other) for other in tried):
        return [tuned(runs, run)]
    return []


def is_refused(runs: Runs, run: Run) -> bool:
    return REFUSED in runs.of(run, 1)[0].notes


def with_best_remedy(runs: Runs, corrected: Run, others: tuple[str, ...] = ()) -> Run:
    """Tune the correction, quasi-global momentum, and plain steps if they come close. `others` are more schedules."""
    tried = [] if is_refused(runs, corrected) else [tuned(runs, corrected)]
    plain = replace(tried[0] if tried else corrected, algorithm="plain")
    if "momentum" in SETTINGS[corrected.experiment].options:
        shared = [replace(corrected, algorithm="quasi-global", topology=one) for one in (corrected.topology, *others)]
        tried.append(tuned(runs, lowest(runs, shared)))
    return best_of(runs, tried + tuned_if_close(runs, plain, tried))


def best_simple_rule(runs: Runs, start: Run) -> Run:
    """Choose the rule, its weight and the rate in turn, until the rate stays.

    One pass is not enough, because the better rule may diverge at the first rate.
    """
    run = start
    tried_rates = set()
    while run.lr not in tried_rates:
        tried_rates.add(run.lr)
        by_rule = [replace(run, topology=f"{rule} {WEIGHTS[0]}") for rule in RULES]
        best_rule = lowest(runs, by_rule).topology.split()[0]
        by_weight = [replace(run, topology=f"{best_rule} {weight}") for weight in WEIGHTS]
        run = tuned(runs, lowest(runs, by_weight))
    # Quasi-global momentum may prefer the other rule, and is more stable with the weight 1/2.
    others = (f"{best_rule} 0.5", *(f"{rule} {WEIGHTS[0]}" for rule in RULES))
    return with_best_remedy(runs, run, others)


def best_exact_mean(runs: Runs, name: str, dtype: str, all_reduce_rate: float) -> Run:
    """Choose the settings of the exact mean in every step."""
    plain = run_with_means(name, EXACT_MEAN, "plain", dtype, all_reduce_rate)
    setting = SETTINGS[name]
    if setting.lossy or "momentum" not in setting.options:
        return with_best_remedy(runs, replace(plain, algorithm="corrected"))
    if dtype == FLOAT32:
        return stable(runs, plain)  # with SGD, this is the all-reduce, which is tuned already
    return stable(runs, tuned(runs, plain))  # the nodes do not drift apart, so there is nothing to remedy


def best_local_steps(runs: Runs, name: str, lr: float) -> Run:
    """Tune plain steps, the correction and outer-auto. Outer momentum and int8 are tuned if they come close."""
    plain = tuned(runs, run_with_means(name, LOCAL_STEPS, "plain", FLOAT32, lr))
    tried = [plain]
    if SETTINGS[name].lossy:  # the correction and the outer steps need the true mean
        tried.append(tuned(runs, replace(plain, algorithm="quasi-global")))
    else:
        tried.append(tuned(runs, replace(plain, algorithm="corrected", lr=lr)))
        tried.append(tuned(runs, replace(plain, algorithm="outer-auto", lr=lr)))
        # An outer momentum of 1/2 doubles the steps.
        tried += tuned_if_close(runs, replace(scaled(plain, 0.5), algorithm="outer momentum"), tried)
    tried += tuned_if_close(runs, run_with_means(name, LOCAL_STEPS, "plain", "int8", plain.lr), tried)
    return best_of(runs, tried)


def designs(runs: Runs, name: str) -> dict[str, Run]:
    """Return the tuned runs of the all-reduce, and of the designs with their advised settings."""

    def best(method: str, remedy: str, rounds: int, lr: float, steps: int = STEPS) -> Run:
        return stable(runs, tuned(runs, run_of(name, method, remedy, rounds, lr, steps)))

    lr = SETTINGS[name].lr
    chosen = {ALL_REDUCE: best(ALL_REDUCE, "plain", 1, lr)}
    for column, rounds in reversed(ROUNDS.items()):
        chosen[column] = best(DESIGN, ADVISED, rounds, lr)
        lr = chosen[column].lr
    remedy = "plain" if is_refused(runs, run_of(name, HALVES, ADVISED, 1, lr)) else ADVISED
    chosen["halves"] = best(HALVES, remedy, 1, lr)
    chosen["one round, short"] = best(DESIGN, ADVISED, 1, lr, SHORT)
    chosen["halves, short"] = best(HALVES, remedy, 1, lr, SHORT)
    return chosen


def choices(runs: Runs, name: str) -> dict[str, Run]:
    """Return the tuned run of each column. If the labels differ, those include the rivals."""
    chosen = designs(runs, name)
    if name not in SKEWED:
        return chosen
    start = replace(chosen["four rounds"], algorithm="corrected")
    return chosen | {
        "four peers at once": with_best_remedy(runs, run_of(name, FOUR_PEERS, "corrected", 1, start.lr)),
        "MATCHA": with_best_remedy(runs, replace(start, topology=MATCHA)),
        "simple rule": best_simple_rule(runs, start),
        LOCAL_STEPS: best_local_steps(runs, name, chosen["one round"].lr),
        "exact mean, float32": best_exact_mean(runs, name, FLOAT32, chosen[ALL_REDUCE].lr),
        "exact mean, int8": best_exact_mean(runs, name, "int8", chosen[ALL_REDUCE].lr),
    }


def outcome(runs: Runs, run: Run) -> Outcome:
    """Read the test losses of a chosen run. A stored run that has only validation losses is trained again."""
    for seed, result in enumerate(runs.of(run, SEEDS)):
        if "test" not in result.columns:
            runs.results.add(runs.perform(replace(run, seed=seed)))
    loss, averaged, sent = (runs.loss(run, SEEDS, column) for column in ("test", "test averaged", "bytes"))
    return Outcome(run, loss, averaged.mean, sent.mean)


def outcomes(runs: Runs, name: str) -> dict[str, Outcome]:
    return {column: outcome(runs, run) for column, run in choices(runs, name).items()}


def extra_loss(row: dict[str, Outcome], column: str) -> float:
    """Return by how many percent a loss lies above the all-reduce's. A lower loss counts as 0."""
    return max(0.0, 100 * (row[column].loss.mean / row[ALL_REDUCE].loss.mean - 1))


def kind_of(name: str) -> str:
    """Return the column of `KINDS` to which a setting belongs."""
    if SETTINGS[name].lossy:
        return "lossy links"
    if "momentum" in SETTINGS[name].options:
        return "SGD"
    return "AdamW"


def rounds_per_step(row: dict[str, Outcome], column: str) -> int:
    return row[column].run.options["rounds_per_step"]


def summary(rows: dict[str, dict[str, Outcome]]) -> Table:
    """Return the mean extra losses on all graphs and on each kind, and the bytes relative to one round's."""
    by_kind = [[row for name, row in rows.items() if kind_of(name) == kind] for kind in KINDS]
    groups = [list(rows.values()), *by_kind]
    lines = []
    for column in COMPARED:
        label = f"design, {column}" if column in ROUNDS else column
        rounds = sorted({rounds_per_step(row, column) for row in rows.values()})
        rounds_text = f"{rounds[0]} to {rounds[-1]}" if len(rounds) > 1 else str(rounds[0])
        extra = [f"{mean(extra_loss(row, column) for row in group):.1f} %" for group in groups]
        sent = mean(row[column].bytes / row["one round"].bytes for row in rows.values())
        lines.append([label, rounds_text, *extra, f"{sent:.2f}"])
    return Table(["schedule", "rounds per step", "all graphs", *KINDS, "relative bytes"], lines)


def tables(runs: Runs) -> dict[str, Table]:
    """Return the manual's table, the extra losses on each graph, and all figures."""
    rows = {name: outcomes(runs, name) for name in SETTINGS}
    graphs, details = [], []
    for name, row in rows.items():
        sizes = len(graph_of(name)), nx.diameter(graph_of(name)), exact_mean(name).period
        extra = (f"{extra_loss(row, column):.1f}" if column in row else "" for column in COMPARED)
        graphs.append([name, *map(str, sizes), *extra])
        for column, (run, loss, averaged, sent) in row.items():
            figures = run.lr, validation_loss(runs, run, SEEDS), loss.mean, loss.deviation, averaged, sent / 1e6
            settings = run.algorithm
            if column == LOCAL_STEPS and run.options["message_dtype"] != FLOAT32:
                settings += ", int8"
            details.append([name, column, run.topology, settings, *(f"{figure:.4g}" for figure in figures)])
    losses = ["validation loss", "test loss", "deviation", "averaged model"]
    return {
        "links-summary": summary({name: rows[name] for name in SKEWED}),
        "links-graphs": Table(["setting", "nodes", "diameter", "rounds of the exact mean", *COMPARED], graphs),
        "links-all": Table(["setting", "column", "schedule", "settings", "lr", *losses, "MB per node"], details),
    }


def figure(runs: Runs) -> Figure:
    rows = {name: outcomes(runs, name) for name in SKEWED}
    made = Figure(figsize=(6.4, 4.0), layout="constrained")
    axes = made.subplots()

    rounds = list(ROUNDS.values())
    extra = [[extra_loss(row, column) for row in rows.values()] for column in ROUNDS]
    label = f"design, mean of {len(rows)} graphs"
    axes.plot(rounds, list(map(mean, extra)), "o-", linewidth=2.5, zorder=3, label=label)
    axes.plot(rounds, extra, color="0.8", linewidth=0.8)[0].set_label("design, each graph")
    for rival, marker in zip(RIVALS, "s^Dv", strict=True):
        rival_rounds = mean(rounds_per_step(row, rival) for row in rows.values())
        rival_extra = mean(extra_loss(row, rival) for row in rows.values())
        axes.plot(rival_rounds, rival_extra, marker, zorder=4, label=f"{rival}, mean")

    # Each graph needs its own number of rounds for an exact mean.
    column = "exact mean, float32"
    points = {name: (rounds_per_step(row, column), extra_loss(row, column)) for name, row in rows.items()}
    label = "exact mean, each graph"
    axes.plot(*zip(*points.values(), strict=True), "x", color="black", clip_on=False, zorder=4, label=label)
    for name, point in points.items():
        if SETTINGS[name].lossy:
            axes.annotate("lossy links", point, xytext=(7, 0), textcoords="offset points", va="center")

    axes.set(xlabel="rounds per step", ylabel="test loss above the all-reduce's [%]", xscale="log", ylim=(0, None))
    ticks = [1, 2, 4, 8, 16]
    axes.set_xticks(ticks, labels=map(str, ticks))
    axes.minorticks_off()
    made.legend(loc="outside lower center", ncols=3, fontsize="small")  # inside, it would hide points
    return made


def pages(runs: Runs) -> dict[Path, str]:
    """Return the files that show the results, with their text."""
    return documented(tables(runs), PAGE)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--networks", type=Path, help="the folder of the links files that link_seconds.py names")
    parser.add_argument("--mnist", type=Path, help="the folder of MNIST's files")
    options = parser.parse_args()
    torch.set_flush_denormal(True)  # the momentum of unused weights would slow the steps
    runs = Runs(Results(RESULTS), perform)
    for path, text in pages(runs).items():
        path.write_text(text)
    with figure_style():
        save_figure(figure(runs), FIGURES / "rounds-per-step.png")
    print(tables(runs)["links-graphs"].markdown)
    link_costs.main(options.mnist)
    link_seconds.main(options.networks, options.mnist)
