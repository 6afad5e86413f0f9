"""Training on given links: the recommended rounds and their settings against MATCHA, simple rules and all links.

``make reproduce NAME=links`` trains the runs that results/links.jsonl lacks, and writes the tables into
docs/links.md or, where that has no marks for them, tests/reproductions/results. Delete that file to repeat all runs,
which takes over an hour. It needs Fashion-MNIST's files, as `topokit train --data fashion-mnist` does.

It then does the same for the cost of the distance (link_costs.py) and the seconds to a target loss (link_seconds.py).
"""

import argparse
from collections.abc import Iterator
from dataclasses import replace
from math import inf, log, nan
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import link_costs
import link_seconds
from link_runs import (
    ADVISED,
    ALL_LINKS,
    ALL_REDUCE,
    REFUSED,
    REMEDIES,
    RESULTS,
    SETTINGS,
    SIMPLE_RULES,
    equal,
    first_run,
    perform,
)
from reproduce_ways import Runs, scaled
from results_page import documented
from training_runs import DOCS, Results, Run, Spread, Table

PAGE = DOCS / "links.md"
SEEDS, HALVINGS = 3, 2
UNTRAINED = log(10)  # a run with a higher loss has diverged
SKEWED = [name for name, setting in SETTINGS.items() if setting.shares is not equal]
BASELINES = {"MATCHA": ("matcha",), "simple rule": SIMPLE_RULES, "all links": ALL_LINKS}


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


def remedies(name: str) -> list[str]:
    return [remedy for remedy in REMEDIES if remedy != "quasi-global" or "momentum" in SETTINGS[name].options]


def best_of(runs: Runs, start: Run, methods: tuple[str, ...]) -> Outcome:
    """Choose the best schedule at the rate of `start`, and then its best remedy, each at its own rate."""

    def loss(run: Run) -> float:
        return runs.loss(run, 1).mean

    def allowed(method: str, remedies: list[str]) -> Iterator[Run]:
        tried = (replace(start, topology=method, algorithm=remedy) for remedy in remedies)
        return (run for run in tried if REFUSED not in runs.of(run, 1)[0].notes)

    method = min((next(allowed(method, ["corrected", "plain"])) for method in methods), key=loss).topology
    first, *others = sorted((tuned(runs, run) for run in allowed(method, remedies(start.experiment))), key=loss)
    best = outcome(runs, first)
    for run in others:
        if loss(run) < best.loss.mean:  # the other seeds of the first did worse
            best = min(best, outcome(runs, run), key=lambda each: each.loss.mean)
    return best


def outcomes(runs: Runs, name: str) -> dict[str, Outcome]:
    """Return the outcome of each column. Our designs have their advised settings, and each baseline its best remedy."""
    start = tuned(runs, first_run(name, "peers 1", ADVISED))
    chosen = {ALL_REDUCE: replace(start, topology=ALL_REDUCE, algorithm="plain"), "one peer": start}
    chosen |= {f"one peer, {one}": replace(start, algorithm=one) for one in remedies(name) if one != "corrected"}
    chosen |= {"one peer, blind": replace(start, topology="blind 1"), "two peers": replace(start, topology="peers 2")}
    found = {column: outcome(runs, run) for column, run in chosen.items()}
    tried = (each for each in found.values() if each.run.topology == "peers 1")
    found["one peer, best"] = min(tried, key=lambda each: runs.loss(each.run, 1).mean)
    baselines = BASELINES | ({"Soft-DSGD": ("soft-dsgd",)} if SETTINGS[name].lossy else {})
    found |= {column: best_of(runs, start, methods) for column, methods in baselines.items()}
    return found | {"all links, plain": outcome(runs, replace(found["all links"].run, algorithm="plain"))}


def extra_losses(runs: Runs) -> dict[str, dict[str, float]]:
    """Return for each setting and column by how many percent its loss lies above the all-reduce's."""
    found = {name: outcomes(runs, name) for name in SETTINGS}
    return {
        name: {column: 100 * (each.loss.mean / row[ALL_REDUCE].loss.mean - 1) for column, each in row.items()}
        for name, row in found.items()
    }


def tables(runs: Runs) -> dict[str, Table]:
    """Return the manual's table of extra losses, and one with all figures."""
    columns = {"plain": "one peer, plain", "advised": "one peer", "quasi-global": "one peer, quasi-global"}
    columns |= {"blind": "one peer, blind", "two peers": "two peers"} | dict(zip(BASELINES, BASELINES, strict=True))
    losses, details = [], []
    for name, extra in extra_losses(runs).items():
        found = outcomes(runs, name)
        cells = (
            f"{extra[column]:z.0f}".replace("inf", "diverges") if column in extra else "" for column in columns.values()
        )
        losses.append([name, str(found[ALL_REDUCE].run.nodes), *cells])
        for column, (run, loss, averaged, sent) in found.items():
            figures = (f"{figure:.4g}" for figure in (run.lr, loss.mean, loss.deviation, averaged, sent / 1e6))
            details.append([name, column, run.topology, run.algorithm, *figures])
    head = ["setting", "column", "schedule", "settings", "lr", "loss", "deviation", "averaged model", "MB per node"]
    return {"links": Table(["setting", "nodes", *columns], losses), "links-all": Table(head, details)}


def summary(runs: Runs) -> dict[str, Table]:
    """Return the table of the means over the settings in which the labels differ."""
    extra, found = extra_losses(runs), [outcomes(runs, name) for name in SKEWED]
    labels = {
        "MATCHA": ("MATCHA", "best of three"),
        "simple rule": ("simple rule", "best of three"),
        "all links": ("all links", "best of three"),
        "one peer, plain": ("topokit, one peer", "plain"),
        "one peer": ("**topokit, one peer**", "advised"),
        "one peer, best": ("topokit, one peer", "best of three"),
        "two peers": ("**topokit, two peers**", "advised"),
    }
    rows = []
    for column, words in labels.items():
        sent = mean(row[column].bytes / row["one peer, plain"].bytes for row in found)
        rows.append([*words, f"{mean(extra[name][column] for name in SKEWED):.1f} %", f"{sent:.1f}"])
    return {"links-summary": Table(["schedule", "settings", "extra loss", "bytes"], rows)}


def pages(runs: Runs) -> dict[Path, str]:
    """Return the files that show the results, with their text."""
    return documented(tables(runs) | summary(runs), PAGE)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--networks", type=Path, help="the folder of the links files that link_seconds.py names")
    parser.add_argument("--mnist", type=Path, help="the folder of MNIST's files")
    options = parser.parse_args()
    runs = Runs(Results(RESULTS), perform)
    for path, text in pages(runs).items():
        path.write_text(text)
    print(tables(runs)["links"].markdown)
    link_costs.main(options.mnist)
    link_seconds.main(options.networks, options.mnist)
