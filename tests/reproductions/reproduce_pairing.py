"""Asynchronous gossip and A²CiD² on 16 real ranks: even turns against Poisson credits.

The baseline is the code of topokit 0.13.0, from git's history. All runs take 30 minutes on two otherwise idle cores.
This script does the runs that the results file lacks, and writes the tables of results/README.md.
"""

import argparse
import os
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).parents[1]))

import numpy as np
from pairing_runs import CURVATURES, Run, perform
from results_file import ResultsFile, add_results_option

# Every rank imports this file, so the functions below import what is slow to load.

RESULTS = Path(__file__).parent / "results" / "pairing.jsonl"
PAGE = RESULTS.with_name("README.md")
BASELINE_COMMIT = "53790fec"
FOUR_SLOW = (0, 4, 8, 12)


def with_seeds(run):
    return [replace(run, seed=seed) for seed in range(3)]


def both_protocols(task, poisson_lr, turns_lr, **settings):
    return [Run("Poisson", task, poisson_lr, **settings), Run("turns", task, turns_lr, **settings)]


QUADRATIC = [
    *both_protocols("quadratic", 1, 1, steps=300),
    *both_protocols("quadratic", 1, 1, steps=300, acid=True),
    Run("turns", "quadratic", 1, steps=300, slow=FOUR_SLOW),
    Run("turns", "quadratic", 1, steps=300, slow=FOUR_SLOW, acid=True),
    Run("turns", "quadratic", 1, steps=300, slow=(0, 1, 2)),
    Run("turns", "quadratic", 1, steps=300, slow=(0, 1, 2), graph="hubs", rates="optimal"),
]
GAINS = [
    Run("Poisson", "skewed", 0.11, rate=2),
    Run("turns", "skewed", 0.11),
    *both_protocols("skewed", 0.08, 0.11, acid=True),
    *both_protocols("skewed", 0.057, 0.11, acid=True, slow=FOUR_SLOW),
]
CONTROLS = [
    *both_protocols("i.i.d.", 0.11, 0.11, acid=True),
    *both_protocols("skewed", 0.02, 0.028, acid=True, optimizer="AdamW"),
    *both_protocols("skewed", 0.08, 0.11, graph="complete"),  # where A²CiD² changes nothing
    *both_protocols("skewed", 0.08, 0.11, acid=True, graph="hubs"),
]
TRAINING_ROWS = [*map(with_seeds, GAINS), *([run] for run in CONTROLS)]
RUNS = [*QUADRATIC, *(run for row in TRAINING_ROWS for run in row)]


def read_results(path):
    """Return the stored result of each run."""
    results = {}
    for result in ResultsFile(path).records:
        settings = result["run"]
        results[Run(**settings | {"slow": tuple(settings["slow"])})] = result
    return results


def perform_missing(protocol, path):
    file = ResultsFile(path)
    for run in RUNS:
        if run.protocol == protocol and run not in read_results(path):
            print(run, flush=True)
            file.append({"run": asdict(run)} | perform(run))


def perform_baseline(path):
    """Run this script again, with the baseline's packages."""
    from support.released.commits import code_of, import_paths

    with TemporaryDirectory() as folder:
        paths = import_paths(code_of(BASELINE_COMMIT, Path(folder)))
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
        command = [sys.executable, Path(__file__).resolve(), "--as-baseline", "--results", path.resolve()]
        subprocess.run(command, env=environment, cwd=folder, check=True)


def describe(run):
    words = {
        run.graph: True,
        "optimal rates": run.rates == "optimal",
        f"rate {run.rate}": run.rate != 1,
        "A²CiD²": run.acid,
        "i.i.d.": run.task == "i.i.d.",
        "AdamW": run.optimizer == "AdamW",
        f"slow ranks {' '.join(map(str, run.slow))}": run.slow,
    }
    return [", ".join(word for word, applies in words.items() if applies), run.protocol]


def describe_averagings(results):
    """Return a node's averagings per step of the fastest rank, and the range of the edges' shares of their rates."""
    per_step = np.mean([np.mean(result["averagings"]) / max(result["steps"]) for result in results])
    edges = [share for result in results for share in result.get("edges", [])]
    return [f"{per_step:.2f}", f"{min(edges):.2f} to {max(edges):.2f}" if edges else ""]


def tables(results):
    from training_runs import Spread, Table

    training = []
    for runs in TRAINING_ROWS:
        seeds = [results[run] for run in runs]
        accuracy = Spread([100 * result["accuracy"] for result in seeds]).text(1)
        loss = Spread([result["loss"] for result in seeds]).text(3)
        training.append([*describe(runs[0]), f"{runs[0].lr:g}", accuracy, loss, *describe_averagings(seeds)])
    quadratic = []
    for run in QUADRATIC:
        losses = [f"{loss:.3g}" for loss in results[run]["losses"]]
        quadratic.append([*describe(run), *losses, *describe_averagings([results[run]])])
    return {
        "pairing": Table(["run", "protocol", "learning rate", "accuracy", "loss", "averagings", "edges"], training),
        "pairing-quadratic": Table(["run", "protocol", *map(str, CURVATURES), "averagings", "edges"], quadratic),
    }


def main():
    from results_page import write_pages

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_results_option(parser, RESULTS)
    parser.add_argument("--as-baseline", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_baseline:
        perform_missing("Poisson", options.results)
        return
    perform_missing("turns", options.results)
    if set(RUNS) - read_results(options.results).keys():
        perform_baseline(options.results)
    made = tables(read_results(options.results))
    for table in made.values():
        print(f"\n{table.markdown}")
    if options.results == RESULTS:
        write_pages(made, PAGE)


if __name__ == "__main__":
    main()
