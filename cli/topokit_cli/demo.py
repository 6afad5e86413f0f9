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
from topokit_cli.printing.terminal import width, wrapped

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"  # `make demo` runs in a clone
LINKS, LABELS = "sensors.gml", "sensor-labels.csv"
NODES = 32
STEPS = 100
TASK = "--batch-size 16 --momentum 0.9 --lr-schedule cosine"
RACE = "rounds-race"  # the folder that `design` writes beside rounds.json
LR = 0.2  # one rate for all runs keeps the demo short
PROBLEM = "--problem quadratic:sigma=3,zeta=3 --target-distance 0.1 --lr 0.003,0.01,0.03"

Parts = dict[str, list[str]]  # each explanation, with its commands


def _own_links(training: str, processes: int) -> Parts:
    """Return the parts of the demo that follow README's path on a given graph."""
    return {
        f"Design. {LINKS} says which of 30 sensors can reach each other. Search for rounds with one peer each. "
        "--for training ranks schedules by the steady distance: how far apart the models stay while gradient steps "
        "move them apart and rounds pull them together.": [
            f"--quiet design {LINKS} --for training --max-degree 1 --label-counts {LABELS} -o rounds.json",
        ],
        "Analyse and plot. The spectral gap is the fraction of the nodes' differences that gossip removes per round "
        "in the long run, if the nodes do not train.": [
            f"--quiet analyze rounds.json --for training --label-counts {LABELS}",
            "plot rounds.json -o rounds.png",
        ],
        "Train. The design comes with settings, and with a race against its rivals. One process simulates the "
        "sensors, which classify digits, and each see mostly a few classes. MATCHA draws random links. The all-reduce "
        "shows what the sensors could reach if all of them were linked.": [
            f"--quiet train {RACE}/race.toml {training} --seed 0 --eval-every 10 --plot training.png",
        ],
        "Real processes. Repeat the first run with torch.distributed.": [
            f"--quiet train rounds.json --correct-drift --processes {processes} --partition {RACE}/shares.csv "
            f"{training} --out processes --overwrite",
        ],
        "Another goal. --for agreement is for values that do not change while they are averaged, and counts the "
        "rounds until the nodes agree. Compare three ways to weight all links. The optimal weights agree soonest, "
        "but their steady distance is the worst.": [
            f"--quiet compare {LINKS} --weights metropolis,laplacian,sdp --for agreement",
        ],
    }


def _any_links(training: str, nodes: int, steps: int) -> Parts:
    """Return the parts of the demo in which any two nodes can communicate."""
    return {
        f"A learned topology. If you can choose the links, search for a large gap: here for {nodes} nodes with three "
        "peers each.": [
            f"design learned:degree=3 -n {nodes} -o learned.json",
        ],
        "Exact averaging. Changing peers in every round can give the exact mean, which counts as a gap of 1. Prove "
        f"this for the one-peer exponential graph on {nodes} nodes, refute it on 6, and plot three spectra.": [
            f"analyze one-peer-exponential -n {nodes} --require exact",
            "analyze one-peer-exponential -n 6",
            f"plot ring learned.json one-peer-exponential -n {nodes} --spectra -o spectra.png",
        ],
        "Momentum. Train on the exponential graph with data that is sorted by class. Each node either keeps its "
        "momentum local, or mixes it with its peers, which doubles the bytes.": [
            f"--quiet train one-peer-exponential -n {nodes} --partition sorted --momentum-mixing local,mixed "
            f"{training}",
        ],
        "Active nodes. TELEPORTATION trains on a smaller ring, whose nodes it draws at random in each step. Measure "
        "how many nodes reach the optimum of a quadratic soonest, and save that schedule.": [
            f"active-nodes ring -n {nodes} -T {steps} --search {PROBLEM} -o active.json",
        ],
    }


def _show_command(command: str) -> None:
    """Print a command so that it fits the terminal, and can be copied."""
    indented = wrapped(f"  topokit {command}", width())
    typer.secho(f"\n$ {indented.lstrip()}", fg="cyan")


def _run_parts(parts: Parts) -> int:
    """Explain and run each part, until a command fails."""
    for number, (explanation, commands) in enumerate(parts.items(), start=1):
        out.text("\n")
        out.answer(f"[{number}/{len(parts)}] {explanation}")
        for command in commands:
            _show_command(command)
            if status := main(shlex.split(command)):
                return status
    return 0


def _findings(folder: Path, nodes: int) -> list[str]:
    """Return what the demo has shown, from the files that it wrote."""
    last = (folder / "processes" / "metrics.jsonl").read_text(encoding="utf-8").splitlines()[-1]
    ring = topokit.spectral_gap("ring", nodes)
    learned = topokit.spectral_gap(folder / "learned.json")
    return [
        f"With one peer per round, the worst sensor reaches {json.loads(last)['node_accuracy_worst']:.0%} accuracy.",
        f"The learned graph has a spectral gap of {learned:.2g}, and the ring one of {ring:.2g}.",
    ]


def run_demo(folder: Path, steps: int = STEPS, processes: int = 3, nodes: int = NODES) -> int:
    """Run the demo and write its files to `folder`. Return the status of the first failing command, or 0."""
    if not sys.stdout.isatty():
        # A file gets a terminal's short answers, without escape codes. The ranks inherit these variables.
        os.environ.update(TTY_COMPATIBLE="1", TERM="dumb")
    started = time.perf_counter()
    folder.mkdir(parents=True, exist_ok=True)
    for name in (LINKS, LABELS):
        shutil.copy(EXAMPLES / name, folder)
    # One thread: the model is so small that more threads would mostly wait for each other.
    training = f"--steps {steps} {TASK} --lr {LR} --checkpoint-every 0 --threads 1"
    out.text(f"These commands run in {folder}/, where you can repeat them.")
    with chdir(folder):
        if status := _run_parts(_own_links(training, processes) | _any_links(training, nodes, steps)):
            return status
    out.text(
        f"\nDone in {time.perf_counter() - started:.0f} s. In {folder}/, look at rounds.png (who sends to whom), "
        "training.png (learning curves) and spectra.png (eigenvalues and gaps).\n"
    )
    for line in _findings(folder, nodes):
        out.answer(line)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_demo(Path(*sys.argv[1:] or ["demo"])))
