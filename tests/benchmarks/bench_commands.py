"""CPU seconds of `compare`, the plots and the HTML report on directed graphs, sequences and lossy graphs.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_commands.py [--nodes 100 1000] [--commands compare html] [--limit 60]

Each time is that of the whole command, and is divided by its time on the undirected graph without losses. All four
inputs have the same links: a ring in a random order, and one more random link for each node.
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path

import numpy as np

COMMANDS = {
    "compare": ["compare"],
    "graph": ["plot", "--what", "graph", "-o", "figure.png"],
    "weights": ["plot", "--what", "weights", "-o", "figure.png"],
    "spectrum": ["plot", "--what", "spectrum", "-o", "figure.png"],
    "consensus": ["plot", "--what", "consensus", "-o", "figure.png"],
    "html": ["analyze", "--html", "page.html"],
}
INPUTS = {
    "undirected": ["links.csv"],
    "directed": ["links.csv", "--directed"],
    "sequence": ["rounds.csv"],
    "lossy": ["losses.csv"],
}
PERIOD = 5
MAX_LOSS = 0.4


def write_inputs(folder: Path, nodes: int) -> None:
    """Write the links alone, with the round of each, and with the loss rate of each."""
    random = np.random.default_rng(nodes)
    order = random.permutation(nodes)
    ring = np.column_stack((order, np.roll(order, 1)))
    far_ends = (np.arange(nodes) + random.integers(1, nodes, nodes)) % nodes
    links = np.concatenate((ring, np.column_stack((np.arange(nodes), far_ends))))
    _, first = np.unique(np.sort(links), axis=0, return_index=True)
    links = links[first]
    rounds = random.integers(PERIOD, size=len(links))
    losses = random.uniform(0, MAX_LOSS, len(links))
    for name, header, table in (
        ("links.csv", "source,target", links),
        ("rounds.csv", "round,source,target", np.column_stack((rounds, links))),
        ("losses.csv", "source,target,loss", np.column_stack((links, losses))),
    ):
        np.savetxt(folder / name, table, "%g", ",", header=header, comments="")


def cpu_seconds(arguments: Sequence[str], folder: Path, limit: int) -> float | str:
    """Return the CPU seconds of a command, which are infinite beyond the `limit`, or its error message."""
    command = [sys.executable, "-m", "topokit_cli", "--quiet", *arguments]
    with subprocess.Popen(
        command,
        cwd=folder,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CPU, (limit, limit)),
    ) as run:
        errors = run.stderr.read()
        _, status, usage = os.wait4(run.pid, 0)
    if os.WIFSIGNALED(status):
        return inf
    if status:
        return errors.strip().splitlines()[-1]
    return usage.ru_utime + usage.ru_stime


def measure(nodes: int, commands: Sequence[str], limit: int) -> Iterator[tuple[str, dict[str, float | str]]]:
    """Yield each command with its CPU seconds on each input."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_inputs(folder, nodes)
        for command in commands:
            yield (
                command,
                {kind: cpu_seconds([*COMMANDS[command], *file], folder, limit) for kind, file in INPUTS.items()},
            )


def describe(seconds: float | str, baseline: float | str, limit: int) -> str:
    """Format a result of `cpu_seconds`, with its ratio to the baseline."""
    if isinstance(seconds, str):
        return seconds
    if seconds == inf:
        return f"over {limit} s"
    if isinstance(baseline, str) or baseline == inf:
        return f"{seconds:.1f} s"
    return f"{seconds:.1f} s ({seconds / baseline:.1f}x)"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[100, 1000, 10_000])
    parser.add_argument("--commands", nargs="+", choices=COMMANDS, default=list(COMMANDS))
    parser.add_argument("--limit", type=int, default=60, help="CPU seconds after which a command is stopped")
    options = parser.parse_args()
    for nodes in options.nodes:
        for command, times in measure(nodes, options.commands, options.limit):
            cells = [f"{kind} {describe(each, times['undirected'], options.limit)}" for kind, each in times.items()]
            print(f"{nodes:>6} {command:<10}", ", ".join(cells), flush=True)
