"""Optimal weights with DSDP 5.8, an interior-point solver that exploits sparse data of low rank.

The variables are the weights w of the edges and the spectral gap g. With the Laplacian L(w) and J = 11^T/n, DSDP
maximizes g subject to L(w) + J - g I >= 0 and (2 - g) I - L(w) >= 0. A weight thus has a matrix of rank one with three
stored entries in each block, and only the constant J is dense. For "fmmc", a diagonal block keeps W nonnegative.

DSDP gets a feasible start, a bound on the objective, and a new Schur matrix in every step. On most graphs that were
tried, these settings are faster than its defaults.
"""

import re
import resource
import signal
import subprocess
from functools import partial
from itertools import combinations_with_replacement
from pathlib import Path
from tempfile import TemporaryDirectory

import networkx as nx
import numpy as np

PROGRAM = "dsdp5"
MISSING = f"DSDP is skipped: run `conda create -n dsdp -c conda-forge dsdp`, and put its {PROGRAM} on PATH."
SCALE = 1e4  # DSDP's tolerance is relative only if the objective is well above 1
SETTINGS = ("-r0", "0", "-zbar", str(SCALE), "-reuse", "0")


def sdpa_text(graph: nx.Graph, objective: str) -> str:
    """Write the program in the sparse SDPA format: minimize c x subject to x_1 F_1 + ... + x_m F_m - F_0 >= 0."""
    nodes = len(graph)
    edges = graph.number_of_edges()
    gap = edges + 1  # the number of the last variable
    sizes = [nodes, nodes]
    entries = []  # matrix, block, row, column, value; rows and columns count from 1
    for row, column in combinations_with_replacement(range(1, nodes + 1), 2):
        entries.append((0, 1, row, column, -1 / nodes))
    for node in range(1, nodes + 1):
        entries.append((0, 2, node, node, -2))
        entries.append((gap, 1, node, node, -1))
        entries.append((gap, 2, node, node, -1))
    ends = [(min(edge) + 1, max(edge) + 1) for edge in graph.edges]
    for weight, (first, second) in enumerate(ends, start=1):
        for block, sign in ((1, 1), (2, -1)):
            entries.append((weight, block, first, first, sign))
            entries.append((weight, block, first, second, -sign))
            entries.append((weight, block, second, second, sign))
    if objective == "fmmc":
        sizes.append(-(nodes + edges))  # a negative size marks a diagonal block
        for node in range(1, nodes + 1):
            entries.append((0, 3, node, node, -1))
        for weight, (first, second) in enumerate(ends, start=1):
            entries.append((weight, 3, first, first, -1))
            entries.append((weight, 3, second, second, -1))
            entries.append((weight, 3, nodes + weight, nodes + weight, 1))
    costs = [0] * edges + [-SCALE]
    lines = [[gap], [len(sizes)], sizes, costs, *sorted(entries)]
    return "".join(" ".join(map(str, line)) + "\n" for line in lines)


def feasible_start(graph: nx.Graph) -> list[float]:
    """Give the maximum-degree weights, and a gap below 0, which satisfy all constraints strictly."""
    max_degree = max(degree for _, degree in graph.degree)
    weights = [1 / (1 + max_degree)] * graph.number_of_edges()
    return [*weights, -0.01]


def mixing_matrix(graph: nx.Graph, weights: np.ndarray) -> np.ndarray:
    """Give I - L(w) for weights in the order of the graph's edges."""
    incidence = nx.incidence_matrix(graph, nodelist=range(len(graph)), oriented=True).toarray()
    return np.eye(len(graph)) - (incidence * weights) @ incidence.T


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _run(folder: Path, limit: float, *options: str) -> tuple[str, float]:
    """Run DSDP on the files in a folder, and give its output and its CPU seconds. A `limit` of 0 means none."""
    command = [PROGRAM, "problem.dat-s", "-y0", "start", *SETTINGS, *options]
    before = _children_cpu_seconds()
    limit_cpu = partial(signal.setitimer, signal.ITIMER_PROF, limit)
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, preexec_fn=limit_cpu)
    if done.returncode == -signal.SIGPROF:
        raise TimeoutError(f"DSDP needs more than {limit:g} s of CPU time")
    done.check_returncode()
    return done.stdout, _children_cpu_seconds() - before


def solve(graph: nx.Graph, objective: str, limit: float, width: float) -> tuple[np.ndarray, dict[str, float]]:
    """Give DSDP's mixing matrix and its times, which leave out starting the process, and reading and writing files.

    DSDP reports only the elapsed time. Its CPU time is that of a run that saves nothing, less that of a run without
    iterations. A third run saves the weights.
    """
    tolerance = ("-gaptol", str(width))
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "problem.dat-s").write_text(sdpa_text(graph, objective))
        start = [str(-value) for value in feasible_start(graph)]  # DSDP's y is -x
        (folder / "start").write_text(" ".join(start) + "\n")
        _, starting_cpu = _run(folder, 0, "-maxit", "0")
        output, total_cpu = _run(folder, starting_cpu + limit, *tolerance)
        _run(folder, 0, *tolerance, "-save", "solution")
        variables = np.loadtxt(folder / "solution", max_rows=1)
    seconds = float(re.findall(r"Preparation and Solve Time: +(\S+)", output)[0])
    return mixing_matrix(graph, variables[:-1]), {"seconds": seconds, "cpu": total_cpu - starting_cpu}
