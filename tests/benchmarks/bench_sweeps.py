"""A sweep beside a script that runs `train` through joblib, and its cost as the runs grow. It needs two quiet cores.

python tests/benchmarks/bench_sweeps.py [--only jobs tune turn growth] [--steps 400] [--runs 300] [--turns 1]

Each subject is a new process, so its time includes its imports. At full size, one turn takes about 15 minutes.

jobs    the command with --jobs 2 --out, over the script, which writes no files
tune    the same with --lr tune, over the script on a grid of six rates; "loss" is the worst ratio of their test losses
turn    the command with --out, in turn, over `sweep` in turn without files
growth  ten times as many short runs in turn, over --runs of them; "memory" is the peak's growth in kB per further run
"""

import argparse
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from statistics import fmean, median
from typing import NamedTuple

TOPOLOGIES = ["torus", "one-peer-exponential"]
SEEDS = [0, 1, 2]
RATES = [0.01, 0.03, 0.1, 0.3]
GRID = [0.003, 0.01, 0.03, 0.1, 0.3, 1.0]
TASK = {"nodes": 16, "partition": "dirichlet", "momentum": 0.9, "batch_size": 16}
SHORT_TASK = {"nodes": 4, "problem": "quadratic", "lr": 0.005, "steps": 10}
TARGETS = {"jobs": 1.05, "tune": 0.5, "turn": 1.1, "growth": 10}


class Measurement(NamedTuple):
    seconds: float
    peak_kb: int  # without that of the workers
    output: str


def measure(words):
    """Run ``python WORDS`` in an empty folder."""
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryFile("w+") as output:
        start = time.perf_counter()
        process = subprocess.Popen([sys.executable, *words], cwd=folder, stdout=output)
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - start
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            sys.exit(f"python {' '.join(words)[:200]} has failed")
        output.seek(0)
        return Measurement(seconds, usage.ru_maxrss, output.read())


def command(topologies, **options):
    words = ["-m", "topokit_cli", "--quiet", "train", *topologies, "--out", "runs", "--json"]
    for name, value in options.items():
        words += [f"--{name.replace('_', '-')}", ",".join(map(str, value)) if isinstance(value, list) else str(value)]
    return measure(words)


def script(name, rates, steps):
    """Measure one of the two functions below."""
    return measure([os.path.abspath(__file__), "--script", name, json.dumps([rates, steps])])


def train_one(topology, lr, seed, steps):
    from topokit_trainer import train

    final = train(topology, lr=lr, seed=seed, steps=steps, validate=True, **TASK).final
    return {"method": topology, "lr": lr, "loss": final["loss"], "validation_loss": final.get("validation_loss")}


def by_hand(rates, steps):
    import joblib

    grid = itertools.product(TOPOLOGIES, rates, SEEDS, [steps])
    print(json.dumps(joblib.Parallel(n_jobs=2)(joblib.delayed(train_one)(*run) for run in grid)))


def in_python(rates, steps):
    from topokit_trainer import sweep

    # The command evaluates every 50 steps, whereas `sweep` would do so more often, for its curves.
    sweep(TOPOLOGIES, lr=rates, seed=SEEDS, steps=steps, eval_every=50, **TASK)


def mean_of(rows, metric):
    return fmean(float("inf") if row[metric] is None else row[metric] for row in rows)


def worst_loss_ratio(tuned, grid):
    """Compare the mean test losses at the tuned rates with those at the grid's best, by the validation loss."""
    ratios = []
    for topology in TOPOLOGIES:
        by_rate = [[row for row in grid if (row["method"], row["lr"]) == (topology, lr)] for lr in GRID]
        best = min(by_rate, key=lambda rows: mean_of(rows, "validation_loss"))
        chosen = [row for row in tuned if row["method"] == topology and row["chosen"]]
        ratios.append(mean_of(chosen, "loss") / mean_of(best, "loss"))
    return max(ratios)


def compare(name, steps, runs):
    """Return the subject, its reference, and further figures."""
    task = {"seed": SEEDS, "steps": steps, **TASK}
    if name == "jobs":
        return command(TOPOLOGIES, lr=RATES, jobs=2, **task), script("by_hand", RATES, steps), {}
    if name == "turn":
        return command(TOPOLOGIES, lr=RATES, **task), script("in_python", RATES, steps), {}
    if name == "tune":
        tuned = command(TOPOLOGIES, lr="tune", jobs=2, **task)
        grid = script("by_hand", GRID, steps)
        rows = json.loads(tuned.output)
        return tuned, grid, {"runs": len(rows), "loss": worst_loss_ratio(rows, json.loads(grid.output))}
    many, few = (command(["ring"], seed=list(range(size)), **SHORT_TASK) for size in (10 * runs, runs))
    return many, few, {"memory": (many.peak_kb - few.peak_kb) / (9 * runs)}


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=list(TARGETS), default=list(TARGETS))
    parser.add_argument("--steps", type=int, default=400, help="of each run (%(default)s)")
    parser.add_argument("--runs", type=int, default=300, help="the smaller number of short runs (%(default)s)")
    parser.add_argument("--turns", type=int, default=1, help="medians are over so many (%(default)s)")
    parser.add_argument("--script", nargs=2, help=argparse.SUPPRESS)
    parsed = parser.parse_args(arguments)
    if parsed.script:
        name, values = parsed.script
        {"by_hand": by_hand, "in_python": in_python}[name](*json.loads(values))
        return
    for name in parsed.only:
        turns = [compare(name, parsed.steps, parsed.runs) for _ in range(parsed.turns)]
        ratio = median(subject.seconds / reference.seconds for subject, reference, _ in turns)
        subject, reference, further = turns[-1]
        words = [f"{name:6}  ratio {ratio:.2f}", f"target {TARGETS[name]}"]
        words.append(f"seconds {subject.seconds:.1f} and {reference.seconds:.1f}")
        print(*words, *(f"{key} {value:.3g}" for key, value in further.items()), sep=", ", flush=True)


if __name__ == "__main__":
    main()
