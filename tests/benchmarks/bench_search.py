"""Learned graphs beside what one would otherwise use, by their SLEMs with the best constant weights.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_search.py
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_search.py --sizes 64,3 64,4 --annealing 10 --search 10
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_search.py --corpus
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_search.py --corpus "8 nodes, 9 edges"

======== ==========================================================================================================
random   the best of 1,000 random regular graphs of networkx
named    the best undirected static topology within the degree; circulant graphs with the best offsets that are found
annealed double-edge swaps with all eigenvalues of every graph, cooled linearly to 0 from a random regular graph
learned  `topokit.learned.learn`; no regular graph is below its bound
======== ==========================================================================================================

It takes 20 minutes, or 2 with ``--learned-only``.

``--corpus`` instead compares the gaps and the CPU time of `learn` with those of the commit `RELEASE`, on 44 limits or
on the named ones. It takes 13 minutes, and needs git. It exits with 1 if the mean gap falls, a gap falls by more than
1 %, or a known optimum is lost.
"""

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import networkx as nx
import numpy as np
from threadpoolctl import threadpool_limits

from topokit import design
from topokit.learned import Limits, learn
from topokit.registry import TOPOLOGIES

SIZES = ("50,7", "56,10", "64,4", "64,8", "256,4", "1024,4", "1024,8")
TEMPERATURE = 0.0005  # that suits large graphs, too
STARTS = 20  # of the search for offsets
ROOT = Path(__file__).resolve().parents[2]
RELEASE = "bda09d5e"
# The least and the most nodes of a group of cases, and the goal for its ratio of CPU time.
GOALS = ((5, 10, 0.2), (11, 64, 0.5))
ROUNDING = 1e-9


class Case(NamedTuple):
    """The arguments of one search, and the gap of a famous graph within its limits; see test_best_known.py."""

    nodes: int
    limits: dict
    objective: str = "laplacian"
    optimum: float | None = None


def gap_of(degree: int, second: float, smallest: float) -> float:
    """Return the gap of a regular graph from the second largest and the smallest eigenvalue of its adjacency matrix."""
    return 1 - (second - smallest) / (2 * degree - second - smallest)


def king_moves(side: int) -> list[tuple[int, int]]:
    """Return the pairs of a square grid that are neighbours in a row, a column or a diagonal."""
    grid = nx.strong_product(nx.path_graph(side), nx.path_graph(side))
    return list(nx.convert_node_labels_to_integers(grid, ordering="sorted").edges)


CORPUS = {
    "5 nodes, degree 2": Case(5, {"max_degree": 2}),
    "5 nodes, degree 3": Case(5, {"max_degree": 3}),
    "5 nodes, 6 edges": Case(5, {"edges": 6}),
    "6 nodes, degree 3": Case(6, {"max_degree": 3}),
    "6 nodes, degree 4": Case(6, {"max_degree": 4}),
    "6 nodes, 7 edges": Case(6, {"edges": 7}),
    "6 nodes, 8 edges, fmmc": Case(6, {"edges": 8}, "fmmc"),
    "7 nodes, degree 3": Case(7, {"max_degree": 3}),
    "7 nodes, degree 4": Case(7, {"max_degree": 4}),
    "7 nodes, 10 edges": Case(7, {"edges": 10}),
    "7 nodes, 11 edges, Metropolis": Case(7, {"edges": 11}, "metropolis-hastings"),
    "8 nodes, degree 3": Case(8, {"max_degree": 3}),
    "8 nodes, degree 4": Case(8, {"max_degree": 4}),
    "8 nodes, 9 edges": Case(8, {"edges": 9}),
    "8 nodes, degree 3, 2 hosts": Case(8, {"max_degree": 3, "hosts": [0] * 4 + [1] * 4, "host_edges": 2}),
    "9 nodes, degree 3": Case(9, {"max_degree": 3}),
    "9 nodes, degree 4": Case(9, {"max_degree": 4}),
    "9 nodes, 14 edges": Case(9, {"edges": 14}),
    "9 nodes, 12 edges of a grid": Case(9, {"edges": 12, "allowed": king_moves(3)}),
    "10 nodes, degree 3": Case(10, {"max_degree": 3}, optimum=gap_of(3, 1, -2)),  # Petersen
    "10 nodes, degree 4": Case(10, {"max_degree": 4}),
    "10 nodes, 13 edges": Case(10, {"edges": 13}),
    "10 nodes, 22 edges": Case(10, {"edges": 22}),
    "11 nodes, degree 3": Case(11, {"max_degree": 3}),
    "11 nodes, degree 4": Case(11, {"max_degree": 4}),
    "11 nodes, 18 edges": Case(11, {"edges": 18}),
    "12 nodes, degree 3": Case(12, {"max_degree": 3}),
    "12 nodes, 20 edges": Case(12, {"edges": 20}),
    "13 nodes, degree 6": Case(13, {"max_degree": 6}),
    "14 nodes, degree 3": Case(14, {"max_degree": 3}, optimum=gap_of(3, math.sqrt(2), -3)),  # Heawood
    "16 nodes, degree 3": Case(16, {"max_degree": 3}),
    "16 nodes, degree 4": Case(16, {"max_degree": 4}),
    "16 nodes, degree 5": Case(16, {"max_degree": 5}, optimum=gap_of(5, 1, -3)),  # Clebsch
    "16 nodes, 28 edges": Case(16, {"edges": 28}),
    "16 nodes, degree 3 on a grid": Case(16, {"max_degree": 3, "allowed": king_moves(4)}),
    "16 nodes, degree 4, 4 hosts": Case(16, {"max_degree": 4, "hosts": sorted([0, 1, 2, 3] * 4), "host_edges": 6}),
    "20 nodes, degree 4": Case(20, {"max_degree": 4}),
    "20 nodes, 30 edges": Case(20, {"edges": 30}),
    "25 nodes, degree 3": Case(25, {"max_degree": 3}),
    "30 nodes, degree 3": Case(30, {"max_degree": 3}, optimum=gap_of(3, 2, -3)),  # Tutte-Coxeter
    "32 nodes, degree 4": Case(32, {"max_degree": 4}),
    "40 nodes, 70 edges": Case(40, {"edges": 70}),
    "50 nodes, degree 7": Case(50, {"max_degree": 7}, optimum=gap_of(7, 2, -3)),  # Hoffman-Singleton
    "64 nodes, degree 4": Case(64, {"max_degree": 4}),
}


def measure(name: str) -> dict:
    """Run one search of the corpus, and return its graph, its gap and its CPU time."""
    case = CORPUS[name]
    limits = Limits(case.nodes, **case.limits)
    begin = time.process_time()
    found = learn(limits, case.objective)
    seconds = time.process_time() - begin
    return {"edges": found.edges.tolist(), "gap": 1 - found.value, "seconds": seconds}


def slem(nodes: int, edges: np.ndarray) -> float:
    """Compute (mu_n - mu_2)/(mu_n + mu_2) by all eigenvalues of the Laplacian; 1 if the graph is not connected."""
    L = np.zeros((nodes, nodes))
    u, v = edges.T
    L[u, v] = L[v, u] = -1
    np.fill_diagonal(L, -L.sum(axis=1))
    return _slem(L)


def _slem(L: np.ndarray) -> float:
    mu = np.linalg.eigvalsh(L)
    return float((mu[-1] - mu[1]) / (mu[-1] + mu[1])) if mu[1] > 1e-9 else 1.0


def random_regular(nodes: int, degree: int, count: int) -> float:
    """Return the least SLEM of so many random regular graphs."""
    graphs = (nx.random_regular_graph(degree, nodes, seed=seed) for seed in range(count))
    return min(slem(nodes, np.array(graph.edges)) for graph in graphs)


def circulant_offsets(nodes: int, degree: int) -> tuple[int, ...]:
    """Search for the best offsets: one after the other is replaced by the best, from random starts."""
    half, rng = (nodes - 1) // 2, np.random.default_rng(0)
    k = np.arange(1, nodes // 2 + 1)
    adds = 2 - 2 * np.cos(2 * np.pi * np.outer(np.arange(half + 1), k) / nodes)  # row s: by the offset s, to mu_k
    opposite = degree % 2 * (1 - np.cos(np.pi * k))
    best, found = 1.0, ()
    for _ in range(STARTS):
        offsets, value, since = (1 + rng.choice(half, degree // 2, replace=False)).tolist(), 1.0, 0
        while since < len(offsets):
            mu = opposite + adds[offsets[1:]].sum(axis=0) + adds
            low, high = mu.min(axis=1), mu.max(axis=1)
            values = np.where(low > 1e-9, (high - low) / (high + low + 1e-300), 1.0)
            values[[0, *offsets[1:]]] = 1.0
            offsets = [*offsets[1:], int(values.argmin())]
            since = 0 if values.min() < value - 1e-12 else since + 1
            value = float(values.min())
        if value < best:
            best, found = value, (*sorted(offsets), *[nodes // 2] * (degree % 2))
    return found


def best_named(nodes: int, degree: int) -> float:
    """Return the least SLEM of the undirected static topologies within a degree."""
    parameters = {"circulant": {"offsets": circulant_offsets(nodes, degree) or None}, "ring-lattice": {"degree": 2}}
    best = 1.0
    for name, entry in TOPOLOGIES.items():
        given = parameters.get(name, {})
        static = entry.kind == "static" and not entry.directed and name != "random-regular"
        if static and entry.obstacle(nodes, **given) is None:
            if entry.promise is not None and (entry.promise(nodes, **given).degree or 0) > degree:
                continue  # not built: some would be complete graphs
            W = design(name, nodes, **given).round(0)
            if W.in_degree.max() <= degree:
                best = min(best, slem(nodes, np.stack((W.source, W.target), axis=1)[W.source < W.target]))
    return best


def anneal(nodes: int, degree: int, seconds: float) -> float:
    """Replace edges (a, b), (c, d) by (a, d), (c, b), and return the least SLEM that is met."""
    pairs = [list(edge) for edge in nx.random_regular_graph(degree, nodes, seed=0).edges]
    rng, start, now = np.random.default_rng(0), time.perf_counter(), 0.0
    L = nx.laplacian_matrix(nx.Graph(pairs), nodelist=range(nodes)).toarray().astype(float)
    value = best = _slem(L)
    while now < seconds:
        now = time.perf_counter() - start
        i, j = rng.integers(len(pairs), size=2)
        (a, b), (c, d) = pairs[i], pairs[j][:: int(rng.choice([-1, 1]))]
        if len({a, b, c, d}) < 4 or L[a, d] or L[c, b]:
            continue
        trial = L.copy()
        trial[[a, b, c, d], [b, a, d, c]] = 0
        trial[[a, d, c, b], [d, a, b, c]] = -1
        proposed = _slem(trial)
        heat = TEMPERATURE * max(1 - now / seconds, 1e-9)
        if proposed < 1 and rng.random() < math.exp(min(0.0, (value - proposed) / heat)):
            pairs[i], pairs[j], L, value = [a, d], [c, b], trial, proposed
            best = min(best, value)
    return best


def measure_in_process(code: Path, name: str) -> dict:
    """Run `measure` in a new process, with the topokit of the folder `code`."""
    script = "import json, sys, bench_search; print(json.dumps(bench_search.measure(sys.argv[1])))"
    variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(code), str(Path(__file__).resolve().parent)])}
    return json.loads(subprocess.check_output([sys.executable, "-c", script, name], cwd=code, env=variables))


def known_optimum(case: Case) -> float | None:
    """Return the largest gap within the limits, by enumeration up to seven nodes, or None if it is not known."""
    if case.nodes > 7 or case.objective != "laplacian":
        return case.optimum
    limits = Limits(case.nodes, **case.limits)
    graphs = [np.array(graph.edges) for graph in nx.graph_atlas_g() if len(graph) == case.nodes and graph.size()]
    return max(1 - slem(case.nodes, edges) for edges in graphs if limits.broken(edges) is None)


def losses_of_quality(released: dict[str, dict], current: dict[str, dict]) -> list[str]:
    """Describe each way in which the current results are worse than the released ones."""
    losses = []
    if np.mean([current[name]["gap"] - released[name]["gap"] for name in current]) < -ROUNDING:
        losses.append("the mean gap falls")
    for name in current:
        before, now = released[name]["gap"], current[name]["gap"]
        if now < 0.99 * before:
            losses.append(f"{name}: the gap falls by more than 1 %")
        optimum = known_optimum(CORPUS[name])
        if optimum is not None and now < optimum - ROUNDING <= before:
            losses.append(f"{name}: the optimum is lost")
    return losses


def print_ratios(released: dict[str, dict], current: dict[str, dict]) -> None:
    """Print the ratio of CPU time for each group of cases."""
    for least, most, goal in GOALS:
        names = [name for name in current if least <= CORPUS[name].nodes <= most]
        if not names:
            continue
        before = np.array([released[name]["seconds"] for name in names])
        now = np.array([current[name]["seconds"] for name in names])
        print(
            f"{least} to {most} nodes: {now.sum() / before.sum():.2f} of the CPU time (goal {goal}); "
            f"median {np.median(now / before):.2f}, largest {max(now / before):.2f}"
        )


def compare_with_release(names: Sequence[str]) -> list[str]:
    """Run cases with the released and the current code in turns, print a table, and return the losses of quality."""
    released, current = {}, {}
    print("| limits | released gap | gap | same graph | released seconds | seconds | ratio |")
    print(f"|{'---|' * 7}")
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder) / "code.zip"
        subprocess.run(["git", "-C", ROOT, "archive", "-o", archive, RELEASE, "topokit"], check=True)
        shutil.unpack_archive(archive, folder)
        for name in names:
            old = released[name] = measure_in_process(Path(folder), name)
            new = current[name] = measure_in_process(ROOT, name)
            gaps = f"{old['gap']:.6f} | {new['gap']:.6f} | {old['edges'] == new['edges']}"
            seconds = f"{old['seconds']:.2f} | {new['seconds']:.2f} | {new['seconds'] / old['seconds']:.2f}"
            print(f"| {name} | {gaps} | {seconds} |", flush=True)
    print_ratios(released, current)
    return losses_of_quality(released, current)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes", nargs="+", default=SIZES, metavar="N,DEGREE")
    parser.add_argument("--count", type=int, default=1000, help="random regular graphs")
    parser.add_argument("--annealing", type=float, default=60.0, metavar="SECONDS")
    parser.add_argument("--search", type=float, default=20.0, metavar="SECONDS")
    parser.add_argument("--learned-only", action="store_true", help="skip the baselines, which take minutes")
    parser.add_argument("--corpus", nargs="*", choices=CORPUS, metavar="CASE", help="compare with the release")
    options = parser.parse_args(arguments)
    if options.corpus is not None:
        if losses := compare_with_release(options.corpus or list(CORPUS)):
            sys.exit("\n".join(losses))
        return
    print(f"| n | degree | best of {options.count:,} random | best named | annealed | learned | bound |")
    print(f"|{'---|' * 7}")
    for size in options.sizes:
        n, degree = map(int, size.split(","))
        with threadpool_limits(limits=1):
            found = learn(Limits(n, max_degree=degree), time_limit=options.search)
            others = ["-"] * 3
            if not options.learned_only:
                random = random_regular(n, degree, options.count)
                others = [
                    f"{value:.4f}" for value in (random, best_named(n, degree), anneal(n, degree, options.annealing))
                ]
        assert np.bincount(found.edges.ravel()).max() <= degree
        assert abs(slem(n, found.edges) - found.value) < 1e-9
        values = " | ".join([*others, f"{found.value:.4f}", f"{found.bound:.4f}"])
        print(f"| {n} | {degree} | {values} |", flush=True)


if __name__ == "__main__":
    main()
