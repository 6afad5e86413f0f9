"""`make demo`: design, analyse and plot schedules, and train with them.

Each step is an ordinary command, which is explained and printed before it runs.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import sys
import time
from contextlib import chdir
from pathlib import Path

import typer

import topokit
from topokit_cli.main import main
from topokit_cli.printing.output import out
from topokit_cli.printing.terminal import terminal_width, wrap_text

EXAMPLES_FOLDER = Path(__file__).parents[2] / "docs" / "examples"  # `make demo` runs in a clone
LINKS_FILE, LABELS_FILE = "sensors.gml", "sensor-labels.csv"
NODES = 32
STEPS = 100
TASK_OPTIONS = "--batch-size 16 --momentum 0.9 --lr-schedule cosine"
RACE_FOLDER = "rounds-race"  # the folder that `design` writes beside rounds.json
LR = 0.2  # one rate for all runs keeps the demo short
PROBLEM_OPTIONS = "--problem quadratic:sigma=3,zeta=3 --target-distance 0.1 --lr 0.003,0.01,0.03"
# Without --consensus-step, a trial of several seconds finds about this value.
SQUARM_OPTIONS = "--local-steps 5 --trigger constant:1000 --consensus-step 0.3"

DemoParts = dict[str, list[str]]  # each explanation, with its commands


def _first_example_parts(training: str, nodes: int, processes: int) -> DemoParts:
    """Return the parts of the demo that design, analyse, plot and train, as README's first example does."""
    return {
        f"Design. Search for a graph of {nodes} nodes with three peers each, and a large spectral gap. The gap is the "
        "fraction of the nodes' differences that each round of gossip removes at least.": [
            f"design learned:degree=3 -n {nodes} -o learned.json",
        ],
        "Analyse the graph, and plot its eigenvalues beside those of a ring and a grid.": [
            "--quiet analyze learned.json",
            f"plot ring grid learned.json -n {nodes} --spectra -o spectra.png",
        ],
        "Train. The nodes classify digits, in processes that communicate through torch.distributed.": [
            f"--quiet train learned.json --processes {processes} {training} --out learned --overwrite",
        ],
    }


def _method_parts(training: str, nodes: int, steps: int) -> DemoParts:
    """Return the parts of the demo that follow README's table of methods."""
    return {
        "Weights. Compare Metropolis-Hastings, Laplacian and SDP-optimal weights on one graph.": [
            "--quiet compare grid -n 20 --weights metropolis,laplacian,sdp",
        ],
        "Exact averaging. Changing peers in every round can give the exact mean, which counts as a gap of 1. Prove "
        f"this for the one-peer exponential graph on {nodes} nodes, and refute it on 6.": [
            f"--quiet analyze one-peer-exponential -n {nodes} --require exact",
            "--quiet analyze one-peer-exponential -n 6",
        ],
        "Momentum. Train on the exponential graph with data that is sorted by class. Each node either keeps its "
        "momentum local, or mixes it with its peers, which doubles the bytes. One process simulates all nodes.": [
            f"--quiet train one-peer-exponential -n {nodes} --partition sorted --momentum-mixing local,mixed "
            f"{training} --eval-every 10 --plot training.png",
        ],
        "Active nodes. TELEPORTATION trains on a smaller ring, whose nodes it draws at random in each step. Choose "
        "their number by topokit's rule, which is not the paper's. Then measure it on a quadratic.": [
            f"active-nodes ring -n {nodes} -T {steps} -o active.json",
            f"active-nodes ring -n {nodes} -T {steps} --search {PROBLEM_OPTIONS}",
        ],
        "SQuARM-SGD sends compressed changes every five steps, and skips the small ones. With A2CiD2, random pairs "
        "of neighbours average without waiting for the others.": [
            f"--quiet train ring -n 8 --algorithm squarm-sgd {SQUARM_OPTIONS} {training}",
            f"--quiet train ring -n 8 --algorithm async-gossip --acid {training}",
        ],
    }


def _own_links_parts(training: str) -> DemoParts:
    """Return the part of the demo that designs for a given graph."""
    return {
        f"Your own links. {LINKS_FILE} says which of 30 sensors can reach each other, and each sensor sees mostly a "
        "few classes. Search for rounds with one peer each that keep the models close, and train with four rounds per "
        "step. Among the baselines, MATCHA draws random links, and the all-reduce assumes that all are linked.": [
            f"--quiet design {LINKS_FILE} --for training --max-degree 1 --rounds-per-step 4 "
            f"--label-counts {LABELS_FILE} -o rounds.json",
            "plot rounds.json -o rounds.png",
            f"--quiet train rounds.json --correct-drift --rounds-per-step 4 --message-dtype int8 "
            f"--label-counts {LABELS_FILE} {training} --out sensors --overwrite",
        ],
    }


def _show_command(command: str) -> None:
    """Print a command so that it fits the terminal, and can be copied."""
    indented = wrap_text(f"  topokit {command}", terminal_width())
    typer.secho(f"\n$ {indented.lstrip()}", fg="cyan")


def _run_parts(parts: DemoParts) -> int:
    """Explain and run each part, until a command fails."""
    for number, (explanation, commands) in enumerate(parts.items(), start=1):
        out.text("\n")
        out.answer(f"[{number}/{len(parts)}] {explanation}")
        for command in commands:
            _show_command(command)
            status = main(shlex.split(command))
            if status:
                return status
    return 0


def _summary_lines(folder: Path, nodes: int) -> list[str]:
    """Return what the demo has shown, from the files that it wrote."""
    last_line = (folder / "sensors" / "metrics.jsonl").read_text(encoding="utf-8").splitlines()[-1]
    ring_gap = topokit.spectral_gap("ring", nodes)
    learned_gap = topokit.spectral_gap(folder / "learned.json")
    worst_accuracy = json.loads(last_line)["node_accuracy_worst"]
    return [
        f"The learned graph has a spectral gap of {learned_gap:.2g}, and the ring one of {ring_gap:.2g}.",
        f"With one peer per round, the worst sensor reaches {worst_accuracy:.0%} accuracy.",
    ]


def run_demo(folder: Path, steps: int = STEPS, processes: int = 2, nodes: int = NODES) -> int:
    """Run the demo and write its files to `folder`. Return the status of the first failing command, or 0."""
    if not sys.stdout.isatty():
        # A file gets a terminal's short answers, without escape codes. The ranks inherit these variables.
        os.environ.update(TTY_COMPATIBLE="1", TERM="dumb")
    started = time.perf_counter()
    folder.mkdir(parents=True, exist_ok=True)
    for name in (LINKS_FILE, LABELS_FILE):
        shutil.copy(EXAMPLES_FOLDER / name, folder)
    # One thread: the model is so small that more threads would mostly wait for each other.
    training = f"--steps {steps} {TASK_OPTIONS} --lr {LR} --checkpoint-every 0 --threads 1"
    parts = (
        _first_example_parts(training, nodes, processes)
        | _method_parts(training, nodes, steps)
        | _own_links_parts(training)
    )
    out.text(f"These commands run in {folder}/, where you can repeat them.")
    with chdir(folder):
        status = _run_parts(parts)
        if status:
            return status
    out.text(
        f"\nDone in {time.perf_counter() - started:.0f} s. In {folder}/, look at spectra.png (eigenvalues and gaps), "
        "training.png (learning curves) and rounds.png (who sends to whom). To train the sensors' baselines too, "
        f"run there:\n  topokit train {RACE_FOLDER}/race.toml\n"
    )
    for line in _summary_lines(folder, nodes):
        out.answer(line)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_demo(Path(*sys.argv[1:] or ["demo"])))
