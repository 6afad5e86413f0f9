"""Training on given links: the recommended rounds against four peers at once, MATCHA and simple rules.

``make reproduce NAME=links`` trains the runs that results/links.jsonl lacks, and writes a table and a figure for
docs/results.md, and all details into tests/reproductions/results. Delete that file to repeat all runs,
which takes two hours. It needs Fashion-MNIST's files, as `topokit train --data fashion-mnist` does.

It then does the same for the cost of the distance (link_costs.py) and the seconds to a target loss (link_seconds.py).
"""

import argparse
from dataclasses import replace
from functools import cache
from math import inf, log, nan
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
    FOUR_PEERS,
    HALVES,
    MATCHA,
    MESSAGES,
    REFUSED,
    RESULTS,
    SETTINGS,
    STEPS,
    equal,
    graph_of,
    perform,
    run_of,
)
from matplotlib.figure import Figure
from reproduce_ways import Runs, scaled
from results_page import documented
from training_runs import DOCS, FIGURES, Results, Run, Spread, Table

from topokit.pictures.style import save_figure, styled

PAGE = DOCS / "results.md"
SEEDS, HALVINGS = 3, 2
UNTRAINED = log(10)  # a run with a higher loss has diverged
SKEWED = [name for name, setting in SETTINGS.items() if setting.shares is not equal]
ROUNDS = {"one round": 1, "two rounds": 2, "four rounds": MESSAGES}
RIVALS = ("four peers at once", "MATCHA", "simple rule")
SHORT = STEPS // 10


class Outcome(NamedTuple):
    """The means over the seeds of one method, at its best rate."""

    run: Run
    loss: Spread
    averaged: float
    bytes: float


def tuned(runs: Runs, run: Run) -> Run:
    """Tune the rate on the first seed, until it beats both twice and half that rate, unless low rates diverge too."""
    for k in range(HALVINGS + 1):
        if runs.loss(lower := scaled(run, 0.5**k), 1).mean < UNTRAINED:
            return runs.tuned(lower)
    return run


def outcome(runs: Runs, start: Run) -> Outcome:
    """Train all seeds at the tuned rate, or at a lower one if a seed diverges. If none helps, the loss is inf."""
    run = tuned(runs, start)
    for lower in (scaled(run, 0.5**k) for k in range(HALVINGS + 1)):
        if all(runs.of(lower, seeds)[-1].last("loss") < UNTRAINED for seeds in range(1, SEEDS + 1)):
            loss, averaged, sent = (runs.loss(lower, SEEDS, column) for column in ("loss", "averaged", "bytes"))
            return Outcome(lower, loss, averaged.mean, sent.mean)
    return Outcome(run, Spread([inf]), inf, nan)


def lowest(runs: Runs, tried: list[Run]) -> Run:
    return min(tried, key=lambda run: runs.loss(run, 1).mean)


def with_best_remedy(runs: Runs, corrected: Run, others: tuple[str, ...] = ()) -> Outcome:
    """Tune the correction, quasi-global momentum, and plain steps if they come close. `others` are more schedules."""
    tried = [] if REFUSED in runs.of(corrected, 1)[0].notes else [tuned(runs, corrected)]
    plain = replace(tried[0] if tried else corrected, algorithm="plain")
    if "momentum" in SETTINGS[corrected.experiment].options:
        shared = [replace(corrected, algorithm="quasi-global", topology=one) for one in (corrected.topology, *others)]
        tried.append(tuned(runs, lowest(runs, shared)))
    if all(runs.loss(plain, 1).mean < 1.03 * runs.loss(run, 1).mean for run in tried):
        tried.append(tuned(runs, plain))
    first, *rest = sorted(tried, key=lambda run: runs.loss(run, 1).mean)
    best = outcome(runs, first)
    for run in rest:
        if 1.03 * runs.loss(run, 1).mean < best.loss.mean:  # the other seeds of the first did clearly worse
            best = min(best, outcome(runs, run), key=lambda each: each.loss.mean)
    return best


def best_simple_rule(runs: Runs, start: Run) -> Outcome:
    """Choose the rule, and then its weight. Quasi-global momentum also gets the weight 1/2, which is more stable."""

    def best(methods: list[str]) -> Run:
        return lowest(runs, [replace(start, topology=method) for method in methods])

    rule = best(["random-pairs 0.7", "colouring 0.7"]).topology.split()[0]
    return with_best_remedy(runs, best([f"{rule} {weight}" for weight in (0.7, 0.5, 0.85)]), (f"{rule} 0.5",))


def designs(runs: Runs, name: str) -> dict[str, Outcome]:
    """Return the outcomes of the all-reduce, and of the designs with their advised settings."""
    lr = SETTINGS[name].lr
    found = {ALL_REDUCE: outcome(runs, run_of(name, ALL_REDUCE, "plain", 1, lr))}
    for column, rounds in reversed(ROUNDS.items()):
        found[column] = outcome(runs, run_of(name, DESIGN, ADVISED, rounds, lr))
        lr = found[column].run.lr
    remedy = "plain" if REFUSED in runs.of(run_of(name, HALVES, ADVISED, 1, lr), 1)[0].notes else ADVISED
    found["halves"] = outcome(runs, run_of(name, HALVES, remedy, 1, lr))
    found["one round, short"] = outcome(runs, run_of(name, DESIGN, ADVISED, 1, lr, SHORT))
    found["halves, short"] = outcome(runs, run_of(name, HALVES, remedy, 1, lr, SHORT))
    return found


def outcomes(runs: Runs, name: str) -> dict[str, Outcome]:
    """Return the outcome of each column. If the labels differ, those include the rivals."""
    found = designs(runs, name)
    if name not in SKEWED:
        return found
    start = replace(found["four rounds"].run, algorithm="corrected")
    return found | {
        "four peers at once": with_best_remedy(runs, run_of(name, FOUR_PEERS, "corrected", 1, start.lr)),
        "MATCHA": with_best_remedy(runs, replace(start, topology=MATCHA)),
        "simple rule": best_simple_rule(runs, start),
    }


def extra_loss(row: dict[str, Outcome], column: str) -> float:
    """Return by how many percent a loss lies above the all-reduce's. A lower loss counts as 0."""
    return max(0.0, 100 * (row[column].loss.mean / row[ALL_REDUCE].loss.mean - 1))


def broadcast_rounds(graph: nx.Graph, root: int) -> int:
    """Count the rounds of pairs that reach all nodes, if each round reaches as many as it can."""
    reached, rounds = {root}, 0
    while len(reached) < len(graph):
        border = nx.Graph(sorted(nx.edge_boundary(graph, reached)))
        reached |= set(nx.bipartite.maximum_matching(border, reached & set(border)))
        rounds += 1
    return rounds


@cache
def tree_rounds(name: str) -> int:
    """Count the rounds of an exact mean with one peer: a reversed broadcast and a broadcast, which share one round."""
    return 2 * min(broadcast_rounds(graph_of(name), root) for root in graph_of(name)) - 1


def summary(rows: list[dict[str, Outcome]]) -> Table:
    lines = []
    for column in (*ROUNDS, *RIVALS):
        extra = [extra_loss(row, column) for row in rows]
        sent = mean(row[column].bytes / row["one round"].bytes for row in rows)
        label = f"design, {column}" if column in ROUNDS else column
        lines.append([label, f"{mean(extra):.1f} %", f"{max(extra):.1f} %", f"{sent:.2f}"])
    return Table(["schedule", "mean extra loss", "worst graph", "bytes"], lines)


def tables(runs: Runs) -> dict[str, Table]:
    """Return the manual's table, the extra losses on each graph, and all figures."""
    found = {name: outcomes(runs, name) for name in SETTINGS}
    graphs, details = [], []
    for name, row in found.items():
        sizes = len(graph_of(name)), nx.diameter(graph_of(name)), tree_rounds(name)
        extra = (f"{extra_loss(row, column):.1f}" if column in row else "" for column in (*ROUNDS, *RIVALS))
        graphs.append([name, *map(str, sizes), *extra])
        for column, (run, loss, averaged, sent) in row.items():
            figures = (f"{figure:.4g}" for figure in (run.lr, loss.mean, loss.deviation, averaged, sent / 1e6))
            details.append([name, column, run.topology, run.algorithm, *figures])
    head = ["setting", "column", "schedule", "settings", "lr", "loss", "deviation", "averaged model", "MB per node"]
    return {
        "links-summary": summary([found[name] for name in SKEWED]),
        "links-graphs": Table(["setting", "nodes", "diameter", "rounds along a tree", *ROUNDS, *RIVALS], graphs),
        "links-all": Table(head, details),
    }


def figure(runs: Runs) -> Figure:
    rows, rounds = [outcomes(runs, name) for name in SKEWED], list(ROUNDS.values())
    made = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = made.subplots()
    extra = [[extra_loss(row, column) for row in rows] for column in ROUNDS]
    axes.plot(
        rounds, list(map(mean, extra)), "o-", linewidth=2.5, zorder=3, label=f"design, mean of {len(rows)} graphs"
    )
    axes.plot(rounds, extra, color="0.8", linewidth=0.8)[0].set_label("design, each graph")
    for rival, marker in zip(RIVALS, "s^D", strict=True):
        at = 1 if rival == "four peers at once" else MESSAGES
        axes.plot(at, mean(extra_loss(row, rival) for row in rows), marker, zorder=4, label=f"{rival}, mean")
    axes.set(xlabel="rounds per step", ylabel="test loss above the all-reduce's [%]", xticks=rounds, ylim=(0, None))
    axes.legend(frameon=True, framealpha=1)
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
    with styled():
        save_figure(figure(runs), FIGURES / "rounds-per-step.png")
    print(tables(runs)["links-graphs"].markdown)
    link_costs.main(options.mnist)
    link_seconds.main(options.networks, options.mnist)
