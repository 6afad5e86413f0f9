"""`make demo`: design and compare a ring and a one-peer exponential graph, and train on both.

Eight nodes with non-i.i.d. data learn to classify digits in one process: on each topology, and with an exact
all-reduce. The one-peer run is then repeated as 4 processes with 2 nodes each. Each step is an ordinary command, which
is printed before it runs.
"""

from __future__ import annotations

import shlex
import sys
import time
from pathlib import Path

from topokit_cli.main import main
from topokit_cli.output import out

# One thread: the model is so small that more threads would mostly wait for each other.
TRAINING = (
    "--partition dirichlet --alpha 0.1 --momentum 0.9 --lr 0.05 --batch-size 16 --eval-every 20 --threads 1 --overwrite"
)
RUNS = {"ring": "ring.json", "one-peer": "one-peer.json", "all-reduce": "ring.json --algorithm allreduce"}


def run_demo(folder: Path, steps: int = 300, processes: int = 4) -> int:
    """Run the demo and write its files to `folder`. Return the status of the first failing command, or 0."""
    started = time.perf_counter()
    folder.mkdir(parents=True, exist_ok=True)
    both = f"{folder}/ring.json {folder}/one-peer.json"
    training = f"{TRAINING} --steps {steps}"
    commands = [
        f"design --nodes 8 --topology ring -o {folder}/ring.json",
        f"design --nodes 8 --topology one-peer-exponential -o {folder}/one-peer.json",
        f"plot {both} -o {folder}/rounds.png",
        f"--quiet compare {both} --label ring --label one-peer "
        f"--columns max_degree,contraction,exact,worst,messages_to --plot {folder}/consensus.png",
        *(f"--quiet train {folder}/{settings} --out {folder}/{run} {training}" for run, settings in RUNS.items()),
        f"compare-runs {' '.join(f'{folder}/{run}' for run in RUNS)} --plot {folder}/training.png",
        f"--quiet train {folder}/one-peer.json --processes {processes} --out {folder}/{processes}-processes {training}",
    ]
    for command in commands:
        out.text(f"\n$ topokit {command}")
        sys.stdout.flush()
        status = main(shlex.split(command))
        if status:
            return status
    out.text(
        f"\nDone in {time.perf_counter() - started:.0f} s. In {folder}/, look at rounds.png (who sends to whom), "
        "consensus.png (how fast nodes agree) and training.png."
    )
    return 0


if __name__ == "__main__":
    raise SystemExit(run_demo(Path(*sys.argv[1:] or ["demo"])))
