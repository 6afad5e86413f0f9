"""CPU seconds of ``topokit design`` on directed, changing and lossy links, beside those on plain undirected links.

    python tests/benchmarks/bench_design.py
    python tests/benchmarks/bench_design.py --nodes 300 --tasks sdp fdla --limit 120

All links come from one random geometric graph with a mean degree of about 8. The directed graph has a third of them in
one direction only, the sequence deals them out to four rounds, and the lossy graph loses up to 40 % on each. The task
"learn" has no given links, so it learns a graph, a sequence of three rounds, or a graph whose links fail.

Each command runs in a process of its own with one thread, and is ended at the limit of CPU time. The numbers in
parentheses are ratios to the undirected graph. "refused" means that the command ends with an error message.
"""

import argparse
import math
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

import networkx as nx
import numpy as np

KINDS = ("undirected", "directed", "sequence", "lossy")
TASKS = {
    "default": "",
    "sdp": "--weights sdp",
    "fdla": "--weights fdla",
    "fmmc": "--weights fmmc",
    "agreement": "--for agreement",
    "training": "--for training",
    "one-peer": "--for training --max-degree 1",
    "exact-mean": "--for exact-mean",
    "add-edges": "--add-edges 3",
    "learn": "--learn --max-degree 3",
}
LEARN_OPTIONS = {
    "undirected": "--workers 1",
    "directed": "--workers 1 --directed",
    "sequence": "--period 3",
    "lossy": "--workers 1 --link-failures 0.2",
}
MEAN_DEGREE = 8
ROUNDS = 4
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "RAYON_NUM_THREADS": "1"}


def random_links(nodes: int, rng: np.random.Generator) -> tuple[nx.Graph, nx.DiGraph]:
    """Return a geometric graph, and a strongly connected one in which some of its links are one-way."""
    while True:
        graph = nx.random_geometric_graph(nodes, math.sqrt(MEAN_DEGREE / math.pi / nodes), seed=rng)
        directed = graph.to_directed()
        directed.remove_edges_from(rng.permutation(edge).tolist() for edge in graph.edges if rng.random() < 1 / 3)
        if nx.is_strongly_connected(directed):
            return graph, directed


def write_tables(folder: Path, nodes: int, seed: int) -> None:
    """Write a table of links for each kind."""
    rng = np.random.default_rng(seed)
    graph, directed = random_links(nodes, rng)
    tables = {
        "undirected": ["source,target", *(f"{u},{v}" for u, v in graph.edges)],
        "directed": ["source,target", *(f"{u},{v}" for u, v in directed.edges)],
        "sequence": ["source,target,round", *(f"{u},{v},{rng.integers(ROUNDS)}" for u, v in graph.edges)],
        "lossy": ["source,target,loss", *(f"{u},{v},{rng.uniform(0.01, 0.4):.2f}" for u, v in graph.edges)],
    }
    for kind, rows in tables.items():
        (folder / f"{kind}.csv").write_text("\n".join(rows) + "\n")


def arguments_of(task: str, kind: str, nodes: int) -> list[str]:
    """Return the arguments of the command."""
    if task == "learn":
        links = f"--nodes {nodes} {LEARN_OPTIONS[kind]}"
    else:
        links = f"{kind}.csv --directed" if kind == "directed" else f"{kind}.csv"
    return f"design {links} {TASKS[task]}".split()


def cpu_seconds(arguments: list[str], folder: Path, limit: int) -> float | None:
    """Run a command. Return infinity if it reaches the limit, and None if it is refused."""
    before = os.times()
    process = subprocess.run(
        [sys.executable, "-m", "topokit_cli", *arguments],
        cwd=folder,
        env=os.environ | ONE_THREAD,
        capture_output=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CPU, (limit, limit)),
    )
    after = os.times()
    if process.returncode < 0:
        return math.inf
    if process.returncode > 0:
        return None
    return after.children_user + after.children_system - before.children_user - before.children_system


def describe(seconds: float | None, reference: float | None, limit: int) -> str:
    """Return the seconds, with their ratio to the reference if both are known."""
    if seconds is None:
        return "refused"
    if math.isinf(seconds):
        return f"> {limit}"
    if reference is None or math.isinf(reference):
        return f"{seconds:.1f}"
    return f"{seconds:.1f} ({seconds / reference:.1f})"


def main(argv: list[str] | None = None) -> None:
    """Print a row for each size and task."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[30, 300])
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--kinds", nargs="+", choices=KINDS[1:], default=KINDS[1:])
    parser.add_argument("--limit", type=int, default=120, help="CPU seconds for each command (%(default)s)")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args(argv)
    print("nodes  task      ", *(f"{kind:>14}" for kind in (KINDS[0], *options.kinds)))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for nodes in options.nodes:
            write_tables(folder, nodes, options.seed)
            for task in options.tasks:
                reference = cpu_seconds(arguments_of(task, "undirected", nodes), folder, options.limit)
                cells = [describe(reference, None, options.limit)]
                for kind in options.kinds:
                    seconds = cpu_seconds(arguments_of(task, kind, nodes), folder, options.limit)
                    cells.append(describe(seconds, reference, options.limit))
                print(f"{nodes:>5}  {task:<10}", *(f"{cell:>14}" for cell in cells), flush=True)


if __name__ == "__main__":
    main()
