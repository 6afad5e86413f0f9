"""Seconds to optimal weights beside what one would otherwise use, with one thread.

    python tests/benchmarks/bench_weights.py
    python tests/benchmarks/bench_weights.py karate random-64 grid-8 --time-limit 30 --methods topokit mixingmatrix

Without graphs, it first times `--weights sdp` on sparse graphs, which `--methods sdp` does alone in a few minutes.
Every method runs in a process of its own, which is ended after the time limit. The SLEM is computed here from the
matrix. "width" is (SLEM - bound)/(1 - SLEM) with topokit's bound, "broken" the most by which weights leave the rules.
The peers are installed from PyPI into an environment of their own, .venv-peers, unless --peers names a Python that has
them. The program for CLARABEL and SCS is as one finds it in papers: -s I <= I - A diag(w) A^T - J <= s I.
DSDP runs if dsdp5 is on PATH; see dsdp_peer.py. "cpu" is in seconds, and "ratio" is that time divided by topokit's.
"""

import argparse
import json
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import dsdp_peer
import networkx as nx
import numpy as np

# The processes of the peers run this file, too: nothing of topokit may be imported at its head.

ROOT = Path(__file__).parents[2]
PEERS = ("mixingmatrix", "cvxpy", "clarabel", "scs", "networkx")
OBJECTIVES = ("fdla", "fmmc")
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "RAYON_NUM_THREADS": "1"}
OWN = ("topokit", "sdp", "DSDP")  # these need no Python package of a peer
WIDTH = 1e-3
GRAPHS = ("karate", "random-64", "random-1024", "grid-32")
SPARSE_GRAPHS = (
    *("ring-100", "tree-100", "grid-10", "geometric-100", "small-world-100", "scale-free-100", "random-100"),
    *("erdos-renyi-100", "ring-400", "path-400", "tree-400", "grid-20"),
)
FAMILIES = {
    "ring": nx.cycle_graph,
    "path": nx.path_graph,
    "tree": lambda nodes: nx.full_rary_tree(2, nodes),
    "grid": lambda side: nx.convert_node_labels_to_integers(nx.grid_2d_graph(side, side), ordering="sorted"),
    "geometric": lambda nodes: nx.random_geometric_graph(nodes, 1.8 / nodes**0.5, seed=1),
    "small-world": lambda nodes: nx.connected_watts_strogatz_graph(nodes, 4, 0.1, seed=1),
    "scale-free": lambda nodes: nx.barabasi_albert_graph(nodes, 2, seed=1),
    "random": lambda nodes: nx.random_regular_graph(4, nodes, seed=1),
    "erdos-renyi": lambda nodes: nx.gnp_random_graph(nodes, 7 / nodes, seed=2),
}
COLUMNS = ("seconds", "cpu", "ratio", "GB", "slem", "width", "broken")
STARTING = 60.0  # seconds to start, import, and hand over the result


def _topokit(graph: nx.Graph, objective: str, limit: float, **options: Any) -> tuple[Any, float]:
    from topokit.weights.optimal import optimal_weights

    found = optimal_weights(graph, objective, time_limit=limit, **options)
    return found.matrix.to_dense(), found.lower


def _with_cvxpy(graph: nx.Graph, objective: str, solver: str) -> tuple[Any, None]:
    import cvxpy as cp

    nodes = len(graph)
    A = nx.incidence_matrix(graph, nodelist=range(nodes), oriented=True).toarray()
    w, s = cp.Variable(A.shape[1]), cp.Variable()
    W, J = np.eye(nodes) - A @ cp.diag(w) @ A.T, np.full((nodes, nodes), 1 / nodes)
    limits = [W - J << s * np.eye(nodes), W - J >> -s * np.eye(nodes)]
    limits += [w >= 0, cp.diag(W) >= 0] if objective == "fmmc" else []
    cp.Problem(cp.Minimize(s), limits).solve(solver=solver)
    return W.value, None


def _mixingmatrix(graph: nx.Graph, objective: str, limit: float) -> tuple[Any, None]:
    import mixingmatrix

    # Its choice where cvxpy is not installed beside it; below 60 nodes it would call cvxpy.
    found = mixingmatrix.solve(graph, method="admm", time_limit=limit, allow_negative=objective == "fdla")
    order = np.argsort(found.nodes)
    return found.weights.toarray()[np.ix_(order, order)], None


METHODS = {
    "topokit": partial(_topokit, width=WIDTH),
    "sdp": partial(_topokit, method="sdp"),
    "cvxpy + CLARABEL": lambda graph, objective, _: _with_cvxpy(graph, objective, "CLARABEL"),
    "cvxpy + SCS": lambda graph, objective, _: _with_cvxpy(graph, objective, "SCS"),
    "mixingmatrix": _mixingmatrix,
}
ALL_METHODS = (*METHODS, "DSDP")  # DSDP is a program, and is timed differently


def build(name: str) -> nx.Graph:
    """Give "karate", or one of `FAMILIES` with its size, such as "ring-8", without weights."""
    kind, _, size = name.rpartition("-")
    made = nx.karate_club_graph() if name == "karate" else FAMILIES[kind](int(size))
    graph = nx.empty_graph(len(made))
    graph.add_edges_from(made.edges)
    return graph


def judge(graph: nx.Graph, objective: str, W: np.ndarray) -> tuple[float, float]:
    """Give the SLEM of a matrix, and the most by which it breaks a rule."""
    outside = nx.to_numpy_array(graph, nodelist=range(len(graph)), weight=None) + np.eye(len(graph)) == 0
    broken = [np.abs(W - W.T).max(), np.abs(W.sum(axis=1) - 1).max(), np.abs(W[outside]).max(initial=0)]
    broken += [-W.min()] if objective == "fmmc" else []
    return float(np.abs(np.linalg.eigvalsh((W + W.T) / 2 - 1 / len(W))).max()), float(max(broken))


def _work(name: str, objective: str, method: str, limit: float) -> dict[str, Any]:
    """Do one job in this process; the clock starts with the second, tiny one, when all is imported."""
    graph = build(name)
    if method == "DSDP":
        W, times = dsdp_peer.solve(graph, objective, limit, WIDTH)
        slem, broken = judge(graph, objective, W)
        return times | {"slem": slem, "broken": broken}
    METHODS[method](build("random-6"), objective, limit)
    start = time.perf_counter()
    cpu_start = time.process_time()
    W, lower = METHODS[method](graph, objective, limit)
    cpu = time.process_time() - cpu_start
    seconds = time.perf_counter() - start
    slem, broken = judge(graph, objective, np.asarray(W))
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return {"seconds": seconds, "cpu": cpu, "GB": peak / 1e9, "slem": slem, "broken": broken, "lower": lower}


def bench(
    graphs: Sequence[str], methods: Sequence[str] = tuple(METHODS), *, limit: float = 60.0, python: str = sys.executable
) -> Iterator[dict[str, Any]]:
    """Measure all methods on all graphs; `python` is the interpreter of the peers."""
    for name in graphs:
        for objective in OBJECTIVES:
            lower = None
            topokit_cpu = None
            for method in methods:
                own = method in OWN
                job = json.dumps([name, objective, method, limit])
                row = {"graph": name, "weights": objective, "method": method}
                try:
                    done = subprocess.run(
                        [sys.executable if own else python, __file__, "--job", job],
                        capture_output=True,
                        text=True,
                        env=os.environ | ONE_THREAD | ({"PYTHONPATH": str(ROOT)} if own else {}),
                        timeout=limit + STARTING,
                    )
                    row |= json.loads(done.stdout.rpartition("\n")[2] or "null") or {
                        "remark": done.stderr.strip().rpartition("\n")[2] or "died, probably for lack of memory"
                    }
                except subprocess.TimeoutExpired:
                    row["remark"] = f"not within {limit:g} s"
                lower = row.get("lower") or lower
                if lower is not None and row.get("slem", 1) < 1:
                    row["width"] = (row["slem"] - lower) / (1 - row["slem"])
                if method == "topokit":
                    topokit_cpu = row.get("cpu")
                elif topokit_cpu and "cpu" in row:
                    row["ratio"] = row["cpu"] / topokit_cpu
                yield row


def large() -> None:
    """Time two requests beyond the reach of dense matrices and of the peers."""
    from topokit import analyze, design

    start = time.perf_counter()
    options = {"self_loops": False, "time_limit": 5}
    found = design("random-regular", 2000, weights="fmmc", weight_options=options).provenance["optimality"]
    seconds = time.perf_counter() - start
    print(f"random-2000 fmmc without self-loops, limit 5 s: {seconds:.1f} s, bound {found['lower']:.3f}")
    path = design("path", 5000)
    start = time.perf_counter()
    report = analyze(path).to_dict()
    seconds = time.perf_counter() - start
    failure = report["spectrum"]["failure"]
    neighbours = report["effective_neighbours"]["value"]
    print(f"path-5000 report: {seconds:.1f} s, failure {failure}, effective neighbours {neighbours:.1f}")


def _peers_python(folder: Path = ROOT / ".venv-peers") -> str:
    """Give the Python of an environment with the peers, made if it is not there."""
    python, ready = folder / "bin" / "python", folder / "ready"
    if not ready.exists():
        subprocess.run([sys.executable, "-m", "venv", str(folder)], check=True)
        subprocess.run([str(python), "-m", "pip", "install", "--quiet", *PEERS], check=True)
        ready.touch()
    return str(python)


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("graphs", nargs="*")
    parser.add_argument("--methods", nargs="+", choices=ALL_METHODS, default=ALL_METHODS)
    parser.add_argument("--time-limit", type=float, default=60.0, metavar="SECONDS")
    parser.add_argument("--peers", help="a Python that has the peers", metavar="PYTHON")
    parser.add_argument("--large", action="store_true", help="also 2,000 nodes without self-loops, and a long path")
    parser.add_argument("--results", type=Path, help="append the rows to this file, as JSON lines", metavar="FILE")
    parser.add_argument("--job", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        print("\n" + json.dumps(_work(*json.loads(options.job))), end="")
        return
    if "DSDP" in options.methods and not shutil.which(dsdp_peer.PROGRAM):
        print(dsdp_peer.MISSING)
        options.methods = [method for method in options.methods if method != "DSDP"]
    python = options.peers or (_peers_python() if set(options.methods) - set(OWN) else sys.executable)
    tables = [(options.graphs, options.methods)]
    if not options.graphs:
        tables = [
            (SPARSE_GRAPHS, [method for method in options.methods if method == "sdp"]),
            (GRAPHS, [method for method in options.methods if method != "sdp"]),
        ]
    for graphs, methods in tables:
        for row in bench(graphs, methods, limit=options.time_limit, python=python):
            figures = (f"{key} {row[key]:.3g}" for key in COLUMNS if key in row)
            print(f"{row['graph']:16} {row['weights']} {row['method']:18}", *figures, row.get("remark", ""), flush=True)
            if options.results:
                with options.results.open("a") as file:
                    print(json.dumps(row), file=file)
    if options.large:
        large()


if __name__ == "__main__":
    main()
