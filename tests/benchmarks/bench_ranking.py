"""Seconds and memory of ``topokit design --for training``, including the start of Python.

The graphs are random geometric ones with a mean degree of about 10, and their nodes have Dirichlet labels.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_ranking.py

With ``--exact-mean``, it instead compares the rounds of ``--for exact-mean`` with those of a tree and with their lower
bound, and writes them to exact-rounds.csv. It also compares its CPU time on large graphs with that of `analyze`. That
takes three minutes.

With ``--start``, it compares the CPU time of a small `analyze` and `train` with that of the libraries that they need.
That also takes two minutes.
"""

import csv
import json
import os
import subprocess
import sys
import time
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import networkx as nx
import numpy as np

from topokit import analyze, recommend
from topokit.errors import GraphError
from topokit.request import Request
from topokit.request.on_links import learn_rounds_for_request

sys.path.insert(0, str(Path(__file__).parents[1]))
sys.path.insert(0, str(Path(__file__).parents[1] / "reproductions"))
from support.cases.exact_mean import EXACT_ROUNDS_FILE, benchmark_graphs, geometric

PAGE = Path(__file__).parents[1] / "reproductions" / "results" / "README.md"
RADII = {100: 0.195, 1000: 0.058}
ONE_SGD_STEP = """
import torch
weight = torch.zeros(1, requires_grad=True)
weight.sum().backward()
torch.optim.SGD([weight], lr=0.1).step()
"""
# Each command, with a program that does only what the command cannot avoid.
STARTS = {
    "analyze torus -n 25": "import networkx, scipy.sparse.linalg, typer",
    "train ring -n 8 --steps 1": ONE_SGD_STEP,
}


def timed(*words):
    """Return the JSON of a design, and its seconds and memory in words."""
    command = [
        sys.executable,
        "-m",
        "topokit_cli",
        "--quiet",
        "design",
        *map(str, words),
        "--for",
        "training",
        "--json",
    ]
    start = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        found = json.load(process.stdout)
        usage = os.wait4(process.pid, 0)[2]
    return found, f"{time.perf_counter() - start:5.1f} s {usage.ru_maxrss / 1e6:5.2f} GB"


def sensors(nodes):
    return geometric(nodes, RADII[nodes], seed=0)


def ratio(first, second, turns=3):
    """Compare the least CPU time of two functions, with that of their processes, in several turns."""
    seconds = np.zeros((turns, 2))
    for turn, k in np.ndindex(seconds.shape):
        start = sum(os.times()[:4])
        (first, second)[k]()
        seconds[turn, k] = sum(os.times()[:4]) - start
    one, other = seconds.min(axis=0)
    return f"{one:.2f} s / {other:.2f} s = {one / other:.2f}"


def print_ratios():
    graph, goal = sensors(100), {"goal": "training", "max_degree": 1}
    search = partial(learn_rounds_for_request, Request.of(graph, **goal), 1, 60)
    print(f"a ranking on a graph of 100 nodes / its search: {ratio(partial(recommend, graph, **goal), search)}")
    command = [sys.executable, "-m", "topokit_cli", "design", "-n", "64", "--for", "training"]
    both = (partial(subprocess.run, command + more, capture_output=True, check=True) for more in (["--json"], []))
    print(f"design -n 64 with --json / without: {ratio(*both)}")


def run_python(*arguments):
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, check=True)


def start_ratio(command, turns):
    """Compare a command with its entry of `STARTS`, each in a new process."""
    run_command = partial(run_python, "-m", "topokit_cli", *command.split())
    run_command()  # caches the bytecode and the compiled kernels
    return ratio(run_command, partial(run_python, "-c", STARTS[command]), turns)


def on_links(nodes, folder, *options):
    nx.write_edgelist(sensors(nodes), folder / "links.csv", delimiter=",", data=False)
    np.save(folder / "counts.npy", (500 * np.random.default_rng(0).dirichlet([0.1] * 10, nodes)).astype(int))
    found, cost = timed(folder / "links.csv", "--label-counts", folder / "counts.npy", *options)
    one_peer = {row["name"]: row["steady_distance"] for row in found["ranking"] if row["max_degree"] == 1}
    simple = min(one_peer["edge-colouring"], one_peer["random-pairs"])
    is_cut = any("time limit" in row["why"] for row in found["ranking"])
    return f"{cost}, {one_peer['learned-rounds'] / simple:.2f} of the simple rules' distance{', cut short' * is_cut}"


def exact_rounds(graph, peers):
    ranking = recommend(graph, goal="exact-mean", max_degree=peers)
    by_messages = recommend(graph, goal="exact-mean", max_degree=peers, fewest="messages")
    tree = next(candidate for candidate in by_messages.candidates if candidate.name == "tree-mean")
    return {
        "bound": ranking.lower_bound.rounds,
        "best": ranking.best.name,
        "rounds": ranking.best.rounds,
        "messages": int(ranking.best.score),
        "tree rounds": tree.rounds,
        "tree messages": int(tree.score),
    }


def print_exact_rounds():
    from results_page import write_pages  # imports PyTorch, which would count in the memory of child processes

    rows = []
    for (kind, graphs), peers in product(benchmark_graphs().items(), (1, 2, None)):
        results = [
            {"set": kind, "graph": name, "peers": peers or "all", **exact_rounds(graph, peers)}
            for name, graph in graphs.items()
        ]
        best, tree = (np.mean([row[key] / row["bound"] for row in results]) for key in ("rounds", "tree rounds"))
        print(f"{kind}, peers {peers or 'all'}: {best:.2f} times the lower bound, and the tree {tree:.2f}", flush=True)
        rows += results
    with EXACT_ROUNDS_FILE.open("w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, rows[0], lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    write_pages(ratio_tables(), PAGE)


def ratio_tables():
    """Return the table of the stored rounds over their lower bound, with the tree's in parentheses."""
    from training_runs import Table

    stored = list(csv.DictReader(EXACT_ROUNDS_FILE.read_text(encoding="utf-8").splitlines()))
    rows = []
    for kind, word in (("clusters", "cluster"), ("sparse", "sparse")):
        cells = []
        for peers in ("1", "all"):
            graphs = [row for row in stored if kind in row["set"] and row["peers"] == peers]
            best = np.mean([int(row["rounds"]) / int(row["bound"]) for row in graphs])
            tree = np.mean([int(row["tree rounds"]) / int(row["bound"]) for row in graphs])
            cells.append(f"{best:.2f} ({tree:.2f})")
        rows.append([f"{len(graphs)} {word} graphs", *cells])
    return {"exact-ratios": Table(["mean over", "one peer", "all peers"], rows)}


def print_exact_seconds(nodes, radius):
    graphs = {
        "geometric": geometric(nodes, radius, seed=0),
        "3-regular": nx.random_regular_graph(3, nodes, seed=0),
        "grid": nx.grid_2d_graph(nodes // 40, 40),
        "ring": nx.cycle_graph(nodes),
        "star": nx.star_graph(nodes - 1),
    }
    for name, graph in graphs.items():
        start = time.process_time()
        try:
            result = recommend(graph, goal="exact-mean", max_degree=1).best.why
        except GraphError:
            result = "refused"
        designed = time.process_time()
        line = f"{name:9} of {nodes} nodes: {designed - start:5.2f} s, {result}"
        if nodes in RADII:
            analyze(graph).to_dict()
            line += f"; {(designed - start) / (time.process_time() - designed):.1f} times the time of analyze"
        print(line, flush=True)


def print_training():
    print_ratios()
    for nodes in RADII:
        print(f"{nodes:5} nodes, any links:         {timed('--nodes', nodes)[1]}", flush=True)
        with TemporaryDirectory() as folder:
            print(f"{nodes:5} nodes, a graph, one peer: {on_links(nodes, Path(folder), '--max-degree', 1)}", flush=True)
            print(f"{nodes:5} nodes, a graph, no limit: {on_links(nodes, Path(folder))}", flush=True)


if __name__ == "__main__":
    if "--exact-mean" in sys.argv:
        print_exact_rounds()
        print_exact_seconds(1000, RADII[1000])
        print_exact_seconds(5000, 0.028)
    elif "--start" in sys.argv:
        for command in STARTS:
            print(f"{command} / its libraries: {start_ratio(command, turns=5)}", flush=True)
    else:
        print_training()
