"""The optimal weights of sequences, beside a descent that one would write by hand.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_periods.py
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_periods.py matchings-1000 --without-baseline

The baseline is L-BFGS on a Schatten norm of the product minus J, whose power rises from 4 to 16,384, with at most 150
steps for each. It has no limits on the weights, so only `fdla` can match its gap. A gap is 1 - ||product - J||, and a
ratio is the CPU time over the baseline's. It takes half a minute, and exits with 1 if a ratio is above 0.5, or the gap
of `fdla` is more than 0.1 % below the baseline's.
"""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial

import networkx as nx
import numpy as np
from scipy import optimize, sparse

from topokit.weights.optimal import period_weights

MAX_RATIO = 0.5
MAX_GAP_LOSS = 1e-3

Rounds = list[np.ndarray]  # the edges of each round


def random_matchings(nodes: int) -> Rounds:
    rng = np.random.default_rng(0)
    return [rng.permutation(nodes).reshape(-1, 2) for _ in range(6)]


def split_at_random(graph: nx.Graph, period: int) -> Rounds:
    edges = np.array(graph.edges)
    rounds = np.random.default_rng(0).integers(period, size=len(edges))
    return [edges[rounds == t] for t in range(period)]


CASES: dict[str, Callable[[], Rounds]] = {
    **{f"matchings-{nodes}": partial(random_matchings, nodes) for nodes in (30, 100, 300, 1000)},
    "karate": lambda: split_at_random(nx.karate_club_graph(), 6),
    "small-world-100": lambda: split_at_random(nx.connected_watts_strogatz_graph(100, 4, 0.15, seed=1), 4),
    "cubic-100": lambda: [np.array(nx.random_regular_graph(3, 100, seed=seed).edges) for seed in range(3)],
}


def baseline_norm(rounds: Rounds) -> float:
    """Return the norm that the baseline reaches."""
    nodes = 1 + max(edges.max() for edges in rounds)
    identity = sparse.eye_array(nodes, format="csr")
    incidences = [identity[edges[:, 0]] - identity[edges[:, 1]] for edges in rounds]
    transposes = [incidence.T.tocsr() for incidence in incidences]
    ends = np.cumsum([len(edges) for edges in rounds])
    parts = [slice(end - len(edges), end) for edges, end in zip(rounds, ends, strict=True)]
    norms = []

    def log_schatten_norm(weights: np.ndarray, power: int) -> tuple[float, np.ndarray]:
        error = np.eye(nodes) - 1 / nodes
        inputs = []
        for incidence, transpose, part in zip(incidences, transposes, parts, strict=True):
            inputs.append(incidence @ error)
            error = error - transpose @ (weights[part, None] * inputs[-1])
        squares, vectors = np.linalg.eigh(error.T @ error)
        norms.append(np.sqrt(squares[-1]))
        relative = squares.clip(0) / squares[-1]
        total = np.sum(relative ** (power / 2))
        adjoint = error @ (vectors * relative ** (power / 2 - 1)) @ vectors.T / (total * squares[-1])
        gradient = np.empty_like(weights)
        for t in reversed(range(len(rounds))):
            outputs = incidences[t] @ adjoint
            gradient[parts[t]] = -np.vecdot(outputs, inputs[t])
            adjoint = adjoint - transposes[t] @ (weights[parts[t], None] * outputs)
        return 2 * (np.log(norms[-1]) + np.log(total) / power), 2 * gradient

    weights = np.concatenate([np.full(len(edges), 1 / (1 + np.bincount(edges.ravel()).max())) for edges in rounds])
    options = {"maxiter": 150, "maxcor": 30}
    for power in 4 ** np.arange(1, 8):
        weights = optimize.minimize(log_schatten_norm, weights, (power,), "L-BFGS-B", jac=True, options=options).x
    return float(min(norms))


def topokit_norm(rounds: Rounds, *, nonnegative: bool) -> float:
    return period_weights(rounds, nonnegative=nonnegative).norm


def gap_and_seconds(method: Callable[[Rounds], float], rounds: Rounds) -> tuple[float, float]:
    begin = time.process_time()
    norm = method(rounds)
    return 1 - norm, time.process_time() - begin


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=[name for name in CASES if name != "matchings-1000"])
    parser.add_argument("--without-baseline", action="store_true", help="time only fdla")
    options = parser.parse_args(arguments)
    period_weights(random_matchings(20))  # loads the modules
    misses = []
    print("| rounds | method | gap | CPU seconds | ratio |")
    print(f"|{'---|' * 5}")
    for name in options.cases:
        rounds = CASES[name]()
        methods = {"fdla": partial(topokit_norm, nonnegative=False)}
        if not options.without_baseline:
            methods |= {"fmmc": partial(topokit_norm, nonnegative=True), "baseline": baseline_norm}
        results = {method: gap_and_seconds(function, rounds) for method, function in methods.items()}
        baseline_gap, baseline_seconds = results.get("baseline", (0.0, np.nan))
        for method, (gap, seconds) in results.items():
            ratio = seconds / baseline_seconds
            print(f"| {name} | {method} | {gap:.5f} | {seconds:.2f} | {ratio:.2f} |", flush=True)
            if method != "baseline" and ratio > MAX_RATIO:
                misses.append(f"{name}: {method} takes {ratio:.2f} of the baseline's time")
        if results["fdla"][0] < (1 - MAX_GAP_LOSS) * baseline_gap:
            misses.append(f"{name}: the gap of fdla is below the baseline's")
    if misses:
        sys.exit("\n".join(misses))


if __name__ == "__main__":
    main()
