"""`make demo`: design, analyse and plot schedules, and train with them.

Each step is an ordinary command, which is explained and printed before it runs.
"""

from __future__ import annotations

import shlex
import sys
import time
from contextlib import chdir
from pathlib import Path

import typer

from topokit_cli.main import main
from topokit_cli.output import out

# The edges of an irregular graph: two triangles, a bridge between them, and a tail.
LAB = "source,target\na,b\nb,c\nc,a\nc,d\nd,e\ne,f\nf,d\nf,g\ng,h\n"
TASK = "--partition dirichlet --lr 0.3"
RUNS = ("lab", "learned", "active", "best")

# Each explanation is followed by its commands.
DESIGN = {
    "Weights. lab.csv lists the links between eight machines. The spectral gap is the fraction of their disagreement "
    "that a round of gossip removes. Compare three ways to weight the links, and save the best.": [
        "compare lab.csv --weights metropolis,laplacian,sdp",
        "design lab.csv --weights sdp -o lab.json",
    ],
    "A learned topology. If you can choose the links, a search finds a larger gap, still with three peers at most.": [
        "design learned:degree=3 -n 8 -o learned.json",
    ],
    "Exact averaging. Changing peers in every round can give the exact mean. Find the best schedule, and prove it.": [
        "design -n 8 -o best.json",
        "analyze best.json --require exact",
    ],
    "A counterexample. The one-peer exponential graph is exact on 8 nodes, but not on 6.": [
        "analyze one-peer-exponential -n 6",
    ],
    "Spectra. Plot the eigenvalues of the three saved schedules, and the rounds of the exact one.": [
        "plot lab.json learned.json best.json --spectra -o spectra.png",
        "plot best.json -o rounds.png",
    ],
}


def _training(steps: int, processes: int) -> dict[str, list[str]]:
    """Return the parts of the demo that train, in the form of `DESIGN`."""
    # One thread: the model is so small that more threads would mostly wait for each other.
    options = f"--steps {steps} {TASK} --eval-every 20 --threads 1 --overwrite"
    return {
        "Active nodes. TELEPORTATION trains on only some nodes in each step. Measure how many are best for "
        "classifying digits, when each node sees mostly a few of the ten classes.": [
            f"active-nodes ring -n 8 -T {steps} --search {TASK} -o active.json",
        ],
        "Training. Run the same task with each saved schedule. One process simulates all eight nodes.": [
            *(f"--quiet train {run}.json {options} --out {run}" for run in RUNS),
            f"compare-runs {' '.join(RUNS)} --plot training.png",
        ],
        "Real processes. Repeat the last run with torch.distributed. The accuracy should be the same.": [
            f"train best.json --processes {processes} {options} --out processes",
        ],
    }


def _run_parts(parts: dict[str, list[str]]) -> int:
    """Explain and run each part, until a command fails."""
    for number, (explanation, commands) in enumerate(parts.items(), start=1):
        out.text("\n")
        out.answer(f"[{number}/{len(parts)}] {explanation}")
        for command in commands:
            typer.secho(f"\n$ topokit {command}", fg="cyan")  # on one line, so that it can be copied
            if status := main(shlex.split(command)):
                return status
    return 0


def run_demo(folder: Path, steps: int = 200, processes: int = 4) -> int:
    """Run the demo and write its files to `folder`. Return the status of the first failing command, or 0."""
    started = time.perf_counter()
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "lab.csv").write_text(LAB, encoding="utf-8")
    out.text(f"These commands run in {folder}/, where you can repeat them.")
    with chdir(folder):
        if status := _run_parts(DESIGN | _training(steps, processes)):
            return status
    out.text(
        f"\nDone in {time.perf_counter() - started:.0f} s. In {folder}/, look at spectra.png (eigenvalues and gaps), "
        "rounds.png (who sends to whom) and training.png (learning curves)."
    )
    return 0


if __name__ == "__main__":
    raise SystemExit(run_demo(Path(*sys.argv[1:] or ["demo"])))
