"""Training on given links: the recommended rounds against MATCHA, simple rules and all links.

``make reproduce NAME=links`` trains the runs that results/links.jsonl lacks, and writes the tables into README,
docs/links.md or, where those have no marks for them, tests/reproductions/results. Delete that file to repeat all runs,
which takes about 20 minutes. It needs Fashion-MNIST's files, as `topokit train --data fashion-mnist` does.

It then does the same for the seconds to a target loss, which link_seconds.py describes. To repeat those races, pass
``OPTIONS="--networks FOLDER"``.
"""

import argparse
from dataclasses import replace
from math import inf
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

import link_seconds
from link_runs import ALL_LINKS, RESULTS, SETTINGS, SIMPLE_RULES, first_run, perform
from reproduce_ways import Runs, scaled
from results_page import documented
from training_runs import DOCS, Results, Spread, Table

PAGE = DOCS / "links.md"
README = DOCS.parent / "README.md"
SEEDS = 3
COLUMNS = {
    "MATCHA": ("matcha",),
    "simple rule": SIMPLE_RULES,
    "one peer": ("peers 1",),
    "two peers": ("peers 2",),
    "all links": ALL_LINKS,
}


class Outcome(NamedTuple):
    """The means over the seeds of one method, at its best rate."""

    method: str
    lr: float
    loss: Spread
    averaged: float
    bytes: float


def outcome(runs: Runs, name: str, method: str) -> Outcome:
    """Tune the rate on the first seed, until it beats both twice and half that rate. No seed may diverge."""
    start = runs.tuned(first_run(name, "peers 1"))
    run = runs.tuned(replace(start, topology=method))
    while runs.loss(run, SEEDS).mean == inf:
        run = scaled(run, 0.5)
    loss, averaged, sent = (runs.loss(run, SEEDS, column) for column in ("loss", "averaged", "bytes"))
    return Outcome(method, run.lr, loss, averaged.mean, sent.mean)


def best_outcomes(runs: Runs, name: str) -> dict[str, Outcome]:
    """Return for each column the method with the lowest loss in training."""
    found = {column: [outcome(runs, name, method) for method in methods] for column, methods in COLUMNS.items()}
    return {column: min(outcomes, key=lambda each: each.loss.mean) for column, outcomes in found.items()}


def ratios(runs: Runs, ours: str, other: str) -> dict[str, float]:
    """Return the ratio of two columns' losses in each setting."""
    best = {name: best_outcomes(runs, name) for name in SETTINGS}
    return {name: row[ours].loss.mean / row[other].loss.mean for name, row in best.items()}


def tables(runs: Runs) -> dict[str, Table]:
    """Return the manual's table of the nodes' losses, and one with all methods and figures."""
    losses, details = [], []
    for name, setting in SETTINGS.items():
        best = best_outcomes(runs, name)
        more_bytes = best["all links"].bytes / best["one peer"].bytes
        cells = [f"{each.loss.mean:#.3g}" for each in best.values()]
        losses.append([name, str(first_run(name, "").nodes), *cells, f"{more_bytes:.1f}"])
        methods = [method for group in COLUMNS.values() for method in group] + ["soft-dsgd"] * setting.lossy
        for each in (outcome(runs, name, method) for method in methods):
            figures = each.lr, each.loss.mean, each.loss.deviation, each.averaged, each.bytes / 1e6
            details.append([name, each.method, *(f"{figure:.4g}" for figure in figures)])
    return {
        "links": Table(["setting", "nodes", *COLUMNS, "times the bytes"], losses),
        "links-all": Table(["setting", "method", "lr", "loss", "deviation", "averaged model", "MB per node"], details),
    }


def summary(runs: Runs) -> dict[str, Table]:
    """Return README's table of ratios to MATCHA. It takes medians, because the quadratic's ratios dominate a mean."""
    best = [best_outcomes(runs, name) for name in SETTINGS]
    figures = (lambda each: each.loss.mean, lambda each: each.averaged, lambda each: each.bytes)
    labels = {"one peer": "**topokit, one peer**", "two peers": "**topokit, two peers**"}
    rows = []
    for column in ("MATCHA", "all links", "one peer", "two peers"):
        medians = (median(figure(row[column]) / figure(row["MATCHA"]) for row in best) for figure in figures)
        rows.append([labels.get(column, column), *(f"{value:.2f}" for value in medians)])
    return {"links-summary": Table(["schedule", "nodes' loss", "averaged model's loss", "bytes"], rows)}


def pages(runs: Runs) -> dict[Path, str]:
    """Return the files that show the results, with their text."""
    return documented(tables(runs), PAGE) | documented(summary(runs), README)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--networks", type=Path, help="the folder of the links files that link_seconds.py names")
    networks = parser.parse_args().networks
    runs = Runs(Results(RESULTS), perform)
    for path, text in pages(runs).items():
        path.write_text(text)
    for ours, other in (("one peer", "MATCHA"), ("one peer", "simple rule"), ("two peers", "all links")):
        changes = [ratio - 1 for ratio in ratios(runs, ours, other).values()]
        print(
            f"{ours} against {other}: {mean(changes):+.1%} on average, from {min(changes):+.1%} to {max(changes):+.1%}"
        )
    link_seconds.main(networks)
