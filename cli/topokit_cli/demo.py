"""`make demo`: design, analyse and plot schedules, and train with them.

Each step is an ordinary command, which is explained and printed before it runs.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import time
from contextlib import chdir
from pathlib import Path

import typer

import topokit
from topokit_cli.main import main
from topokit_cli.printing.output import out
from topokit_cli.printing.terminal import width, wrapped

# The edges of an irregular graph: two triangles, a bridge between them, and a tail.
LAB = "source,target\na,b\nb,c\nc,a\nc,d\nd,e\ne,f\nf,d\nf,g\ng,h\n"
NODES = 32
STEPS = 100
TASK = "--partition sorted --batch-size 16 --momentum 0.9 --lr-schedule cosine"
LR = 0.2  # at or near the best rate of every run
PROBLEM = "--problem quadratic:sigma=3,zeta=3 --target-distance 0.1 --lr 0.003,0.01,0.03"

Parts = dict[str, list[str]]  # each explanation, with its commands


def _design(nodes: int) -> Parts:
    """Return the parts of the demo that design and analyse schedules."""
    return {
        f"Design for training. Rank all schedules for {nodes} nodes with two peers each, and save the best.": [
            f"design -n {nodes} --max-degree 2 --for training -o best.json",
        ],
        "Weights. lab.csv lists the links between eight machines. The spectral gap is the fraction of their "
        "disagreement that a round of gossip removes. Compare three ways to weight the links, and save the best.": [
            "--quiet compare lab.csv --weights metropolis,laplacian,sdp",
            "design lab.csv --weights sdp -o lab.json",
        ],
        f"A learned topology. If you can choose the links, search for a large gap: here for {nodes} nodes with three "
        "peers each.": [
            f"design learned:degree=3 -n {nodes} -o learned.json",
        ],
        "Exact averaging. Changing peers in every round can give the exact mean. Find the schedule that needs the "
        "fewest messages, and prove that it is exact.": [
            f"design -n {nodes} -o exact.json",
            "analyze exact.json --require exact",
        ],
        f"A counterexample. The one-peer exponential graph is exact on {nodes} nodes, but not on 6.": [
            "analyze one-peer-exponential -n 6",
        ],
        "Spectra. Plot the eigenvalues of a ring and of the last two designs, and the rounds of the exact one.": [
            f"plot ring learned.json exact.json -n {nodes} --spectra -o spectra.png",
            "plot exact.json -o rounds.png",
        ],
    }


def _training(nodes: int, steps: int, processes: int) -> Parts:
    """Return the parts of the demo that train."""
    # One thread: the model is so small that more threads would mostly wait for each other.
    options = f"--steps {steps} {TASK} --lr {LR} --eval-every 10 --checkpoint-every 0 --threads 1 --overwrite"
    return {
        "A convex problem. Count the steps to the optimum of a quadratic, each schedule at its best learning rate.": [
            f"--quiet train ring best.json -n {nodes} {PROBLEM} --steps {2 * steps} --threads 1",
        ],
        f"Training. One process simulates {nodes} nodes that classify digits. The data is sorted by class, which is "
        "hard for a ring: its neighbours see the same digits. Each node either keeps its momentum local, or mixes "
        "it with its peers, which doubles the bytes.": [
            f"--quiet train ring learned.json best.json -n {nodes} --momentum-mixing local,mixed {options} "
            "--out runs --plot training.png",
        ],
        "Real processes. Repeat the last run with torch.distributed. The accuracy should be about the same.": [
            f"train best.json --processes {processes} --momentum-mixing mixed {options} --out processes",
        ],
        "Active nodes. TELEPORTATION trains on a smaller ring, whose nodes it draws at random in each step. Measure "
        "how many nodes are best for the quadratic, and save that schedule.": [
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


def _accuracy(run: Path) -> str:
    """Return the final test accuracy of a run, in percent."""
    last = (run / "metrics.jsonl").read_text(encoding="utf-8").splitlines()[-1]
    return f"{json.loads(last)['accuracy']:.0%}"


def _findings(folder: Path, nodes: int) -> list[str]:
    """Return what the demo has shown, from the files that it wrote."""
    ring = topokit.spectral_gap("ring", nodes)
    learned = topokit.spectral_gap(folder / "learned.json")
    rounds = topokit.as_schedule(folder / "exact.json").period
    accuracy = {
        name: _accuracy(folder / "runs" / f"{name}-momentum-mixing=mixed-seed0") for name in ("ring", "learned")
    }
    return [
        f"The learned graph has a spectral gap of {learned:.2g}, and the ring one of {ring:.2g}.",
        f"Changing peers gives the exact mean of {nodes} nodes in {rounds} rounds, with a proof.",
        f"With mixed momentum, the learned graph has {accuracy['learned']} accuracy, and the ring {accuracy['ring']}.",
    ]


def run_demo(folder: Path, steps: int = STEPS, processes: int = 4, nodes: int = NODES) -> int:
    """Run the demo and write its files to `folder`. Return the status of the first failing command, or 0."""
    if not sys.stdout.isatty():
        # A file gets a terminal's short answers, without escape codes. The ranks inherit these variables.
        os.environ.update(TTY_COMPATIBLE="1", TERM="dumb")
    started = time.perf_counter()
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "lab.csv").write_text(LAB, encoding="utf-8")
    out.text(f"These commands run in {folder}/, where you can repeat them.")
    with chdir(folder):
        if status := _run_parts(_design(nodes) | _training(nodes, steps, processes)):
            return status
    out.text(
        f"\nDone in {time.perf_counter() - started:.0f} s. In {folder}/, look at spectra.png (eigenvalues and gaps), "
        "rounds.png (who sends to whom) and training.png (learning curves).\n"
    )
    for line in _findings(folder, nodes):
        out.answer(line)
    return 0


if __name__ == "__main__":
    raise SystemExit(run_demo(Path(*sys.argv[1:] or ["demo"])))
