"""A published benchmark: LeNet-5 on Fashion-MNIST, on a ring of 16 nodes with different labels.

``make reproduce NAME=ring`` trains the runs that results/ring.jsonl lacks, and writes the table into
results/README.md. Delete that file to repeat all runs, which takes about nine hours of one core. An interrupted run
resumes from its checkpoint. It needs Fashion-MNIST's files, as `topokit train --data fashion-mnist` does.

Each row's learning rate is chosen on the first seed, in runs of a tenth of the steps that never see the test set: it is
doubled or halved until neither raises the mean accuracy of the nodes' models on validation data. If a full
run then diverges, the row is repeated at half the rate.
"""

import argparse
from collections.abc import Iterator
from functools import partial
from math import isfinite
from pathlib import Path

from results_page import command, documented
from ring_runs import METHODS, MODEL_BYTES, VALIDATION, perform, run_of
from training_runs import RESULTS_FOLDER, Result, Results, Run, Spread, Table, perform_all

RESULTS = RESULTS_FOLDER / "ring.jsonl"
PAGE = RESULTS_FOLDER / "README.md"
SEEDS, ALPHAS = (0, 1, 2), (0.1, 0.01)
ROWS = (("advised", 0.01), ("advised", 0.1), *((method, 0.01) for method in METHODS if method != "advised"))
SCORE = "node_accuracy_mean"
# Table 1 of Ghaderyan and Werner, arXiv 2611.16871: the messages per node and step, and the accuracies for ALPHAS.
QUOTED = {
    "QG-DSGDm": (2, "89.7 ± 0.2", "76.5 ± 3.6"),
    "DPA-1G": (2, "89.3 ± 0.7", "85.6 ± 2.5"),
    "DPA": (4, "90.1 ± 0.3", "84.7 ± 4.0"),
}
LABELS = {
    "QG-DSGDm": "QG-DSGDm",
    "uncorrected ring": "ring",
    "uncorrected pairs": "alternating neighbours, weight 1/2",
    "uncorrected": "design",
    "corrected ring": "ring with drift correction",
    "blind": "design without label counts, with drift correction",
    "advised": "**design with drift correction**",
    "all-reduce": "all-reduce",
}


def tuning(results: Results, method: str, alpha: float) -> tuple[float, list[Run]]:
    """Return the best rate so far, and the runs that are missing to show that it beats twice and half that rate."""

    def trial(lr: float) -> Run:
        return run_of(method, alpha, SEEDS[0], lr, VALIDATION)

    def accuracy(lr: float) -> float:
        return results.found[trial(lr).key].columns[SCORE][-1] or 0.0  # a run that diverged has none

    lr = METHODS[method].lr
    while True:
        rates = (lr, lr / 2, lr * 2)
        if missing := [trial(rate) for rate in rates if trial(rate).key not in results.found]:
            return lr, missing
        if (best := max(rates, key=accuracy)) == lr:
            return lr, []
        lr = best


def full_runs(results: Results, method: str, alpha: float) -> list[Run]:
    """Return a run for each seed, at the tuned rate. That is halved for as long as a stored run has diverged."""
    lr = tuning(results, method, alpha)[0]
    while True:
        runs = [run_of(method, alpha, seed, lr) for seed in SEEDS]
        if all(isfinite(result.last("train_loss")) for result in results.of(runs)):
            return runs
        lr /= 2


def stages(results: Results) -> Iterator[list[Run]]:
    """Yield the runs to train next. Each list depends on the results of the earlier ones."""
    while missing := [run for row in ROWS for run in tuning(results, *row)[1]]:
        yield missing
    while missing := [run for row in ROWS for run in full_runs(results, *row) if run.key not in results.found]:
        yield missing


def finished(results: Results, method: str, alpha: float) -> list[Result]:
    """Return the runs of a cell, or none if a seed is missing."""
    done = results.of(full_runs(results, method, alpha))
    return done if len(done) == len(SEEDS) else []


def table(results: Results) -> Table:
    rows = []
    for k, alpha in enumerate(ALPHAS):
        rows += [[str(alpha), f"{name} (quoted)", str(sent), scores[k]] for name, (sent, *scores) in QUOTED.items()]
        for method, label in LABELS.items():
            if done := finished(results, method, alpha):
                messages = Spread.of(done, "bytes_sent_per_node").mean / (done[0].run["steps"] * MODEL_BYTES)
                rows.append([str(alpha), label, f"{messages:.2g}", Spread.of(done, SCORE, 100).text(1)])
    return Table(["α", "method", "messages per node and step", "accuracy, %"], rows)


def pages(results: Results) -> dict[Path, str]:
    """Return the files that show the results, with their text."""
    return documented({"ring": table(results)}, PAGE)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data-path", type=Path, help="the folder of Fashion-MNIST's files")
    parser.add_argument("--processes", type=int, default=2, help="runs at the same time (default: 2)")
    options = parser.parse_args()
    results = Results(RESULTS)
    for runs in stages(results):
        if perform_all(runs, results, options.data_path, options.processes, partial(print, flush=True), perform):
            return 1
    for path, text in pages(results).items():
        path.write_text(text)
    print(table(results).markdown)
    return 0


if __name__ == "__main__":
    command(main)
