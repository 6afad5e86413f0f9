"""Seconds to optimal weights beside what one would otherwise use, with one thread.

    python tests/benchmarks/bench_weights.py
    python tests/benchmarks/bench_weights.py karate random-64 grid-8 --time-limit 30 --methods topokit mixingmatrix

Without graphs, it first times `--weights sdp` on sparse graphs, which `--methods sdp` does alone in a few minutes.
Every method runs in a process of its own; peers are ended at the limit of CPU time. The SLEM is computed here from the
matrix. "width" is (SLEM - bound)/(1 - SLEM) with topokit's bound, "broken" the most by which weights leave the rules.
The peers are installed from PyPI into an environment of their own, .venv-peers, unless --peers names a Python that has
them. The program for CLARABEL and SCS is as one finds it in papers: -s I <= I - A diag(w) A^T - J <= s I.
DSDP runs if dsdp5 is on PATH; see dsdp_peer.py. "cpu" is in seconds, and "ratio" is that time divided by topokit's.
"""

import argparse
import csv
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, redirect_stdout, suppress
from functools import partial
from itertools import product
from multiprocessing import get_context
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
    "geometric": lambda nodes: _largest_component(nx.random_geometric_graph(nodes, 1.8 / nodes**0.5, seed=1)),
    "small-world": lambda nodes: nx.connected_watts_strogatz_graph(nodes, 4, 0.1, seed=1),
    "scale-free": lambda nodes: nx.barabasi_albert_graph(nodes, 2, seed=1),
    "random": lambda nodes: nx.random_regular_graph(4, nodes, seed=1),
    "erdos-renyi": lambda nodes: nx.gnp_random_graph(nodes, 7 / nodes, seed=2),
    "dense": lambda nodes: nx.gnp_random_graph(nodes, {50: 0.5, 200: 0.3}.get(nodes, 0.2), seed=1),
    "random-tree": lambda nodes: nx.random_labeled_tree(nodes, seed=1),
    "barbell": lambda nodes: nx.barbell_graph(nodes // 4, nodes // 2),
    "caveman": lambda nodes: nx.connected_caveman_graph(nodes // 10, 10),
    "two-sites": lambda nodes: nx.planted_partition_graph(2, nodes // 2, 0.3, 0.05, seed=1),
}
CORPUS_SIZES = ("small", "medium", "large")
# The solvers were tuned without the last three rows.
CORPUS = (
    ("random-50", "random-200", "random-1000"),
    ("grid-7", "grid-14", "grid-32"),
    ("scale-free-50", "scale-free-200", "scale-free-1000"),
    ("tree-50", "tree-200", "tree-1000"),
    ("geometric-50", "geometric-200", "geometric-1000"),
    ("dense-50", "dense-200", "dense-500"),
    ("small-world-50", "small-world-200", "small-world-1000"),
    ("random-tree-50", "random-tree-200", "random-tree-1000"),
    ("two-sites-50", "two-sites-200", "two-sites-500"),
)
COLUMNS = ("seconds", "cpu", "ratio", "GB", "slem", "width", "broken")
STARTING = 60.0  # the limit in seconds for runs that are known to be short
MAX_REPEATED_SECONDS = 0.5  # a shorter run is done three times, and the median counts
WALL_SECONDS_PER_CPU_SECOND = 20  # keeps a solver's own time limit from ending it first on a busy machine


def _topokit(graph: nx.Graph, objective: str, limit: float | None, **options: Any) -> tuple[Any, float]:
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


def _read_mesh(path: Path) -> nx.Graph:
    """Give the largest component of a table or a node-link file, whose links have a source and a target."""
    with path.open() as file:
        links = json.load(file)["edges"] if path.suffix == ".json" else csv.DictReader(file)
        return _largest_component(nx.Graph((link["source"], link["target"]) for link in links))


def _largest_component(graph: nx.Graph) -> nx.Graph:
    component = max(nx.connected_components(graph), key=len)
    return nx.convert_node_labels_to_integers(graph.subgraph(component), ordering="sorted")


def build(name: str) -> nx.Graph:
    """Give "karate", one of `FAMILIES` with its size, such as "ring-8", or the graph of a file, without weights."""
    kind, _, size = name.rpartition("-")
    if name == "karate":
        made = nx.karate_club_graph()
    elif name.endswith((".csv", ".json")):
        made = _read_mesh(Path(name))
    else:
        made = FAMILIES[kind](int(size))
    graph = nx.empty_graph(len(made))
    graph.add_edges_from(made.edges)
    return graph


def judge(graph: nx.Graph, objective: str, W: np.ndarray) -> tuple[float, float]:
    """Give the SLEM of a matrix, and the most by which it breaks a rule."""
    outside = nx.to_numpy_array(graph, nodelist=range(len(graph)), weight=None) + np.eye(len(graph)) == 0
    broken = [np.abs(W - W.T).max(), np.abs(W.sum(axis=1) - 1).max(), np.abs(W[outside]).max(initial=0)]
    broken += [-W.min()] if objective == "fmmc" else []
    return float(np.abs(np.linalg.eigvalsh((W + W.T) / 2 - 1 / len(W))).max()), float(max(broken))


def steady_distance(W: np.ndarray) -> float:
    """Give `topokit.steady_distance` of a symmetric matrix from its eigenvalues, without sampling."""
    values = np.linalg.eigvalsh(W - 1 / len(W))
    memory = 0.9
    noise = (1 - memory**2) * np.sum(values**2 / (1 - (memory * values) ** 2)) / (len(W) - 1)
    bias = np.max(((1 - memory) * values / (1 - memory * values)) ** 2)
    return float(noise**0.75 * bias**0.25)


def _time_once(graph: nx.Graph, objective: str, method: str, limit: float, width: float) -> tuple[Any, dict[str, Any]]:
    """Give a method's matrix, and its times and bound. A peer's process ends after `limit` seconds of CPU time."""
    if method == "DSDP":
        return dsdp_peer.solve(graph, objective, limit, width)
    start = time.perf_counter()
    cpu_start = time.process_time()
    if method != "topokit":
        signal.setitimer(signal.ITIMER_PROF, limit)
    try:
        if method in ("topokit", "release"):
            W, lower = _topokit(graph, objective, None, width=width)  # a time limit would change the choice of solver
        else:
            W, lower = METHODS[method](graph, objective, WALL_SECONDS_PER_CPU_SECOND * limit)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
    cpu = time.process_time() - cpu_start
    seconds = time.perf_counter() - start
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return np.asarray(W), {"seconds": seconds, "cpu": cpu, "GB": peak / 1e9, "lower": lower}


def _work(graph: nx.Graph, objective: str, method: str, limit: float, width: float) -> dict[str, Any]:
    """Do one job in this process; the clock starts after a tiny one, when all is imported."""
    _time_once(nx.wheel_graph(7), objective, method, STARTING, width)
    W, first = _time_once(graph, objective, method, limit, width)
    runs = [first]
    if first["cpu"] < MAX_REPEATED_SECONDS:
        runs += [_time_once(graph, objective, method, STARTING, width)[1] for _ in range(2)]
    median = sorted(runs, key=lambda run: run["cpu"])[len(runs) // 2]
    slem, broken = judge(graph, objective, W)
    used_edges = int(np.count_nonzero(np.triu(W, 1)))
    quality = {"slem": slem, "broken": broken, "distance": steady_distance(W), "used_edges": used_edges}
    return median | {"runs": len(runs)} | quality


def _print_result(nodes: int, edges: list[list[int]], *job: Any) -> None:
    graph = nx.empty_graph(nodes)
    graph.add_edges_from(edges)
    try:
        with redirect_stdout(sys.stderr):
            result = _work(graph, *job)
    except TimeoutError:
        signal.raise_signal(signal.SIGPROF)
    except Exception as error:
        result = {"remark": f"{type(error).__name__}: {error}"}
    print(json.dumps(result), flush=True)


def _serve_jobs(method: str) -> None:
    """Answer each line of the input with a result. Each job is a forked process, so the imports are done only once."""
    with suppress(ImportError), redirect_stdout(sys.stderr):  # each job reports what is missing
        _time_once(nx.wheel_graph(7), "fdla", method, STARTING, WIDTH)
    for line in sys.stdin:
        nodes, edges, objective, limit, width = json.loads(line)
        job = get_context("fork").Process(target=_print_result, args=(nodes, edges, objective, method, limit, width))
        job.start()
        job.join()
        if job.exitcode == -signal.SIGPROF:
            print(json.dumps({"cpu_above": limit, "remark": f"not within {limit:.3g} s"}), flush=True)
        elif job.exitcode:
            print(json.dumps({"remark": "died, probably for lack of memory"}), flush=True)


def _start_server(python: str, method: str) -> subprocess.Popen[str]:
    environment = os.environ | ONE_THREAD
    if method in OWN:
        environment["PYTHONPATH"] = str(ROOT)
    command = [python, __file__, "--serve", method]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)


def _bench_case(
    servers: dict[str, Any], name: str, objective: str, width: float, limit: float, max_ratio: float
) -> Iterator[dict[str, Any]]:
    """Measure the methods one after the other. They get the edges, because another networkx may draw another graph."""
    graph = build(name)
    case = {"graph": Path(name).stem, "nodes": len(graph), "edges": graph.size(), "weights": objective}
    lower = None
    topokit_cpu = None
    for method, server in servers.items():
        cpu_limit = limit
        if topokit_cpu and method.startswith(("cvxpy", "release")):
            cpu_limit = min(limit, max_ratio * topokit_cpu)
        print(json.dumps([len(graph), list(graph.edges), objective, cpu_limit, width]), file=server.stdin, flush=True)
        row = case | {"method": method, "tolerance": width} | json.loads(server.stdout.readline())
        lower = row.get("lower") or lower
        if lower is not None and row.get("slem", 1) < 1:
            row["width"] = (row["slem"] - lower) / (1 - row["slem"])
        if method == "topokit":
            topokit_cpu = row.get("cpu")
        elif topokit_cpu and "cpu" in row:
            row["ratio"] = row["cpu"] / topokit_cpu
        yield row


def bench(
    graphs: Sequence[str],
    methods: Sequence[str] = tuple(METHODS),
    *,
    objectives: Sequence[str] = OBJECTIVES,
    width: float = WIDTH,
    limit: float = 60.0,
    max_ratio: float = np.inf,
    python: str = sys.executable,
    release: str = sys.executable,
) -> Iterator[dict[str, Any]]:
    """Measure all methods on all graphs; `python` is the interpreter of the peers, and `release` that of a release."""
    interpreters = dict.fromkeys(OWN, sys.executable) | {"release": release}
    with ExitStack() as stack:
        servers = {
            method: stack.enter_context(_start_server(interpreters.get(method, python), method)) for method in methods
        }
        for name, objective in product(graphs, objectives):
            yield from _bench_case(servers, name, objective, width, limit, max_ratio)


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


def draw(results: Path) -> None:
    """Draw the manual's figure of the time over the size, from the results of one family of graphs."""
    from topokit.pictures.style import figure_style, line_styles, new_figure, save_figure

    rows = [json.loads(line) for line in results.read_text().splitlines()]
    methods = list(dict.fromkeys(row["method"] for row in rows))
    with figure_style():
        figure = new_figure(6, 3.4)
        axes = figure.subplots()
        for method, style in zip(methods, line_styles(len(methods)), strict=True):
            finished = [row for row in rows if row["method"] == method and "cpu" in row]
            axes.loglog([row["nodes"] for row in finished], [row["cpu"] for row in finished], label=method, **style)
        for limit in {row["cpu_above"] for row in rows if "cpu_above" in row}:
            axes.axhline(limit, color="grey", linestyle=":", label="time limit")
        sizes = sorted({row["nodes"] for row in rows})
        axes.set_xticks(sizes, map(str, sizes))
        axes.set_xticks([], minor=True)
        axes.set(xlabel="nodes of a random 4-regular graph", ylabel="CPU seconds")
        axes.legend(loc="lower right")
    save_figure(figure, ROOT / "docs" / "figures" / "solver-times.png", dpi=150)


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
    parser.add_argument("--methods", nargs="+", choices=(*ALL_METHODS, "release"), default=ALL_METHODS)
    parser.add_argument("--weights", nargs="+", choices=OBJECTIVES, default=OBJECTIVES)
    parser.add_argument("--width", type=float, default=WIDTH, help="the accuracy of topokit, the release and DSDP")
    parser.add_argument("--release", help="a Python with the topokit that the method 'release' runs", metavar="PYTHON")
    parser.add_argument("--time-limit", type=float, default=60.0, metavar="SECONDS")
    parser.add_argument(
        "--max-ratio", type=float, default=np.inf, help="end cvxpy and the release at this multiple of topokit's time"
    )
    parser.add_argument("--corpus", nargs="+", choices=CORPUS_SIZES, default=(), help="add these graphs of the corpus")
    parser.add_argument("--peers", help="a Python that has the peers", metavar="PYTHON")
    parser.add_argument("--large", action="store_true", help="also 2,000 nodes without self-loops, and a long path")
    parser.add_argument("--results", type=Path, help="append the rows to this file, as JSON lines", metavar="FILE")
    parser.add_argument("--draw", type=Path, help="only draw the manual's figure from these results", metavar="FILE")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        _serve_jobs(options.serve)
        return
    if options.draw:
        draw(options.draw)
        return
    if "release" in options.methods and not options.release:
        parser.error("the method 'release' needs --release")
    if "DSDP" in options.methods and not shutil.which(dsdp_peer.PROGRAM):
        print(dsdp_peer.MISSING)
        options.methods = [method for method in options.methods if method != "DSDP"]
    python = options.peers or (_peers_python() if set(options.methods) - {*OWN, "release"} else sys.executable)
    options.graphs += [family[CORPUS_SIZES.index(size)] for size in options.corpus for family in CORPUS]
    tables = [(options.graphs, options.methods)]
    if not options.graphs:
        tables = [
            (SPARSE_GRAPHS, [method for method in options.methods if method == "sdp"]),
            (GRAPHS, [method for method in options.methods if method != "sdp"]),
        ]
    settings = {"objectives": options.weights, "width": options.width, "limit": options.time_limit}
    for graphs, methods in tables:
        for row in bench(
            graphs, methods, python=python, release=options.release, max_ratio=options.max_ratio, **settings
        ):
            figures = (f"{key} {row[key]:.3g}" for key in COLUMNS if key in row)
            print(f"{row['graph']:16} {row['weights']} {row['method']:18}", *figures, row.get("remark", ""), flush=True)
            if options.results:
                with options.results.open("a") as file:
                    print(json.dumps(row), file=file)
    if options.large:
        large()


if __name__ == "__main__":
    main()
