"""CPU seconds of the analysis of a directed graph with hubs, as ratios to a reference in the same run.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_directed.py [NODES]

The gap is timed against SciPy's shift-invert, and the command against the same links read as undirected, with 10,000
nodes. The effective neighbours are timed against Smith's doubling in NumPy, with a tenth of the nodes. The command is
also timed on one-way rings with short shortcuts and 6,000 nodes. It takes about two minutes.
"""

import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import networkx as nx
import numpy as np
from scipy.sparse.linalg import eigs

import topokit
from topokit.convergence.neighbours import effective_neighbours

# Their number, and how many nodes ahead they may lead.
SHORTCUTS = ((60, 20), (300, 100), (600, 10), (2000, 30), (6000, 5), (6000, 50))


def ring_with_hubs(nodes, seed=1):
    rng = np.random.default_rng(seed)
    popularity = 1 / np.arange(1, nodes + 1) ** 0.8
    sources = rng.integers(nodes, size=2 * nodes).tolist()
    targets = rng.choice(nodes, 2 * nodes, p=popularity / popularity.sum()).tolist()
    graph = nx.cycle_graph(nodes, nx.DiGraph)
    graph.add_edges_from((u, v) for u, v in zip(sources, targets, strict=True) if u != v)
    return graph


def ring_with_shortcuts(nodes, shortcuts, reach, seed=1):
    """Return a one-way ring with random links that lead at most `reach` nodes ahead."""
    rng = np.random.default_rng(seed)
    sources = rng.integers(nodes, size=shortcuts)
    targets = (sources + rng.integers(2, reach + 1, size=shortcuts)) % nodes
    graph = nx.cycle_graph(nodes, nx.DiGraph)
    graph.add_edges_from(zip(sources.tolist(), targets.tolist(), strict=True))
    return graph


def gap_by_shift_invert(schedule):
    """Return the distance of the eigenvalue nearest to 1 from the unit circle, which is the gap of these graphs."""
    values = eigs(schedule.round(0).to_csr().tocsc(), k=2, sigma=1 + 1e-9, return_eigenvectors=False)
    return 1 - np.abs(values).min()


def neighbours_by_doubling(schedule, decay=0.99):
    A = decay**0.5 * (np.asarray(schedule) - 1 / schedule.nodes)
    X = A @ A.T / decay
    for _ in range(12):
        X, A = X + A @ X @ A.T, A @ A
    return schedule.nodes / (1 + (1 - decay) * X.trace())


def timed(function, schedule):
    start = time.process_time()
    value = function(schedule)
    return time.process_time() - start, value


def command_seconds(*arguments):
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([sys.executable, "-m", "topokit_cli", *arguments], check=True, capture_output=True)
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before


def measure_functions(nodes):
    """Yield the name, and the seconds and the value of topokit and of the reference."""
    large = topokit.design(ring_with_hubs(nodes))
    yield "spectral gap", timed(topokit.spectral_gap, large), timed(gap_by_shift_invert, large)
    small = topokit.design(ring_with_hubs(nodes // 10))
    ours = timed(lambda schedule: effective_neighbours(schedule).value, small)
    yield "effective neighbours", ours, timed(neighbours_by_doubling, small)


def measure_command(graph):
    """Return the seconds of `topokit analyze` for the directed and the undirected graph."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "links.csv")
        file.write_text("source,target\n" + "".join(f"n{u},n{v}\n" for u, v in graph.edges))
        return command_seconds("analyze", file, "--directed"), command_seconds("analyze", file, "--undirected")


if __name__ == "__main__":
    nodes = int(sys.argv[1]) if sys.argv[1:] else 10_000
    for name, (ours, value), (reference, expected) in measure_functions(nodes):
        print(f"{name:21} {ours:6.2f} s / {reference:6.2f} s = {ours / reference:.2f}  ({value:.6g}, {expected:.6g})")
    graphs = {"hubs": ring_with_hubs(nodes)}
    for shortcuts, reach in SHORTCUTS:
        graphs[f"{shortcuts} links <= {reach}"] = ring_with_shortcuts(nodes * 3 // 5, shortcuts, reach)
    for name, graph in graphs.items():
        ours, reference = measure_command(graph)
        print(f"analyze, {name:18} {ours:6.2f} s / {reference:6.2f} s = {ours / reference:.2f}")
