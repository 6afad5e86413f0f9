"""Seconds and memory of ``topokit design --for training``, including the start of Python.

The graphs are random geometric ones with a mean degree of about 10, and their nodes have Dirichlet labels.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_ranking.py
"""

import json
import os
import subprocess
import sys
import time
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import networkx as nx
import numpy as np

RADII = {100: 0.195, 1000: 0.058}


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


def on_links(nodes, folder, *options):
    graphs = (nx.random_geometric_graph(nodes, RADII[nodes], seed=seed) for seed in count())
    nx.write_edgelist(next(filter(nx.is_connected, graphs)), folder / "links.csv", delimiter=",", data=False)
    np.save(folder / "counts.npy", (500 * np.random.default_rng(0).dirichlet([0.1] * 10, nodes)).astype(int))
    found, cost = timed(folder / "links.csv", "--label-counts", folder / "counts.npy", *options)
    one_peer = {row["name"]: row["steady_distance"] for row in found["ranking"] if row["max_degree"] == 1}
    simple = min(one_peer["edge-colouring"], one_peer["random-pairs"])
    is_cut = any("time limit" in row["why"] for row in found["ranking"])
    return f"{cost}, {one_peer['learned-rounds'] / simple:.2f} of the simple rules' distance{', cut short' * is_cut}"


if __name__ == "__main__":
    for nodes in RADII:
        print(f"{nodes:5} nodes, any links:         {timed('--nodes', nodes)[1]}", flush=True)
        with TemporaryDirectory() as folder:
            print(f"{nodes:5} nodes, a graph, one peer: {on_links(nodes, Path(folder), '--max-degree', 1)}", flush=True)
            print(f"{nodes:5} nodes, a graph, no limit: {on_links(nodes, Path(folder))}", flush=True)
