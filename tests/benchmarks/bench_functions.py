"""A random topology as one function, beside the loops that one would write by hand.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_functions.py
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_functions.py analyze --forms graph --nodes 1000
    OMP_NUM_THREADS=1 python tests/benchmarks/bench_functions.py --tensors

The function draws a ring in a random order, and returns a graph, a dense matrix or a sparse one. A ratio is topokit's
CPU time over that of the loop, and over that of the function's own calls within topokit. The loop for `analyze` and
`compare` only brackets the gap, from as many rounds as topokit draws. It takes about two minutes.

`--tensors` instead compares `round @ x` with PyTorch's dense and sparse products, whose matrices are built beforehand.
"""

import argparse
import io
import json
import time
import timeit
from collections.abc import Sequence
from functools import partial
from operator import matmul

import networkx as nx
import numpy as np
import torch
from matplotlib.figure import Figure
from scipy import sparse

import topokit
from topokit.convergence.sampled_contraction import estimate_contraction
from topokit.schedule.export import render
from topokit_trainer import TrainConfig, train

EXPORTED_ROUNDS = 500
PLOTTED_ROUNDS = 100
STEPS = 1000
DIMENSION = 50
TENSOR_CASES = [  # topology, nodes, columns
    ("ring", 8, 100),
    ("ring", 16, 10_000),
    ("one-peer-exponential", 8, 3_000_001),
    ("exponential", 32, 100_000),
    ("ring", 50, 1000),
    ("torus", 400, 1000),
    ("complete", 64, 10_000),
]


def graph(nodes, t, seed):
    return nx.cycle_graph(np.random.default_rng([seed, t]).permutation(nodes).tolist())


def ring_entries(nodes, t, seed):
    order = np.random.default_rng([seed, t]).permutation(nodes)
    return np.tile(order, 3), np.concatenate((order, np.roll(order, 1), np.roll(order, -1)))


def dense(nodes, t, seed):
    W = np.zeros((nodes, nodes))
    W[ring_entries(nodes, t, seed)] = 1 / 3
    return W


def csr(nodes, t, seed):
    return sparse.csr_array((np.full(3 * nodes, 1 / 3), ring_entries(nodes, t, seed)), shape=(nodes, nodes))


FORMS = {"graph": graph, "dense": dense, "sparse": csr}


def round_by_hand(function, nodes, t):
    """Return the matrix of a round. A graph gets Metropolis-Hastings weights."""
    result = function(nodes, t, 0)
    if not isinstance(result, nx.Graph):
        return result
    u, v = np.array(result.edges).T
    degree = np.bincount(np.r_[u, v], minlength=nodes)
    weights = np.tile(1 / (1 + np.maximum(degree[u], degree[v])), 2)
    own_weights = 1 - np.bincount(np.r_[u, v], weights, nodes)
    own = np.arange(nodes)
    return sparse.csr_array((np.r_[weights, own_weights], (np.r_[u, v, own], np.r_[v, u, own])), shape=(nodes, nodes))


def gaps_by_hand(function, nodes, rounds):
    """Return the gap that is fitted to all rounds, and the one that is fitted to a half and measured on the other."""
    halves = []
    for half in np.split(np.arange(rounds), 2):
        stack = sparse.vstack([sparse.csr_array(round_by_hand(function, nodes, t)) for t in half])
        halves.append((stack.T @ stack).toarray() / len(half) - 1 / nodes)
    fitted = np.linalg.eigvalsh((halves[0] + halves[1]) / 2)[-1]
    vector = np.linalg.eigh(halves[0])[1][:, -1]
    return 1 - fitted**0.5, 1 - (vector @ halves[1] @ vector) ** 0.5


def plot_by_hand(function, nodes, sampled_rounds):
    """Plot one run and the worst case, as topokit does."""
    gap, _ = gaps_by_hand(function, nodes, sampled_rounds)
    values = np.random.default_rng(0).standard_normal((nodes, 16))
    errors = []
    for t in range(PLOTTED_ROUNDS):
        errors.append(np.linalg.norm(values - values.mean(axis=0)))
        values = round_by_hand(function, nodes, t) @ values
    figure = Figure()
    figure.subplots().semilogy(np.column_stack((errors, errors[0] * (1 - gap) ** np.arange(PLOTTED_ROUNDS))))
    return figure


def permutations_by_hand(function, nodes):
    """Remove one largest matching of senders and receivers after another, which is optimal for regular graphs."""
    rounds = []
    for t in range(EXPORTED_ROUNDS):
        W = sparse.csr_array(round_by_hand(function, nodes, t))
        rest = W - sparse.diags_array(W.diagonal())
        permutations = []
        while rest.nnz:
            senders = sparse.csgraph.maximum_bipartite_matching(rest, "column")
            receivers = np.flatnonzero(senders >= 0)
            pairs = (receivers, senders[receivers])
            weights = rest[pairs]
            permutations.append({"pairs": np.column_stack(pairs[::-1]).tolist(), "weights": weights.tolist()})
            rest = rest - sparse.csr_array((weights, pairs), shape=W.shape)
        rounds.append({"self": W.diagonal().tolist(), "permutations": permutations})
    return json.dumps(rounds)


def train_by_hand(function, nodes):
    rng = np.random.default_rng(0)
    curvature = rng.random((nodes, 1))
    gradient_at_zero = rng.standard_normal((nodes, DIMENSION))
    x = np.zeros((nodes, DIMENSION))
    for t in range(STEPS):
        x = round_by_hand(function, nodes, t) @ (x - 0.001 * (curvature * x + gradient_at_zero))


def mix(round_of, nodes):
    x = np.ones((nodes, 1000), dtype=np.float32)
    for t in range(EXPORTED_ROUNDS):
        x = (round_of(t) @ x).astype(np.float32, copy=False)


def as_png(figure):
    figure.savefig(io.BytesIO(), format="png")


# For each task: topokit, and the loop. Both take the function and the nodes; the loop also takes the sampled rounds.
TASKS = {
    "analyze": (lambda f, n: str(topokit.analyze(f, n)), gaps_by_hand),
    "compare": (lambda f, n: str(topokit.compare([f, "ring"], n)), gaps_by_hand),
    "plot": (
        lambda f, n: as_png(topokit.plot_consensus(f, n, rounds=PLOTTED_ROUNDS)),
        lambda f, n, rounds: as_png(plot_by_hand(f, n, rounds)),
    ),
    "permutations": (
        lambda f, n: render(topokit.design(f, n), "permutations", range(EXPORTED_ROUNDS)),
        lambda f, n, _: permutations_by_hand(f, n),
    ),
    "train": (
        lambda f, n: train(f, TrainConfig(problem="quadratic", lr=0.001, steps=STEPS), nodes=n),
        lambda f, n, _: train_by_hand(f, n),
    ),
    "mix": (
        lambda f, n: mix(topokit.design(f, n).round, n),
        lambda f, n, _: mix(lambda t: round_by_hand(f, n, t), n),
    ),
}


def seconds_of(function, *arguments):
    begin = time.process_time()
    function(*arguments)
    return time.process_time() - begin


def measure(task, function, nodes, sampled_rounds):
    """Return the CPU seconds of topokit, of the function's calls within it, and of the loop."""
    calls = []

    def timed(nodes, t, seed):
        begin = time.process_time()
        result = function(nodes, t, seed)
        calls.append(time.process_time() - begin)
        return result

    ours, by_hand = TASKS[task]
    return seconds_of(ours, timed, nodes), sum(calls), seconds_of(by_hand, function, nodes, sampled_rounds)


def fastest_seconds(function):
    """Return the CPU seconds of one call, from the fastest of five runs of about 20 ms."""
    calls = 1 + int(0.02 / max(seconds_of(function), 1e-5))
    return min(timeit.repeat(function, timer=time.process_time, number=calls, repeat=5)) / calls


def print_tensor_products():
    print("| topology | nodes | columns | type | microseconds | over dense | over sparse |")
    print(f"|{'---|' * 7}")
    for name, nodes, columns in TENSOR_CASES:
        W = topokit.design(name, nodes).round(0)
        for dtype in (torch.float32, torch.float64):
            x = torch.rand(nodes, columns, dtype=dtype)
            matrix = torch.tensor(W.to_dense(), dtype=dtype)
            products = [partial(matmul, each, x) for each in (W, matrix, matrix.to_sparse())]
            ours, as_dense, as_sparse = map(fastest_seconds, products)
            figures = f"{ours * 1e6:.0f} | {ours / as_dense:.2f} | {ours / as_sparse:.2f}"
            print(f"| {name} | {nodes} | {columns} | {dtype} | {figures} |", flush=True)


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tasks", nargs="*", default=list(TASKS))
    parser.add_argument("--forms", nargs="+", default=list(FORMS), choices=FORMS)
    parser.add_argument("--nodes", nargs="+", type=int, default=[50, 500])
    parser.add_argument("--tensors", action="store_true")
    options = parser.parse_args(arguments)
    if options.tensors:
        print_tensor_products()
        return
    for task in options.tasks:
        measure(task, dense, 4, 2)  # loads the modules
    print("| task | nodes | form | CPU seconds | over the loop | over the calls |")
    print(f"|{'---|' * 6}")
    for nodes in options.nodes:
        sampled_rounds = estimate_contraction(topokit.design(csr, nodes).rule).rounds
        for task in options.tasks:
            for form in options.forms:
                ours, calls, loop = measure(task, FORMS[form], nodes, sampled_rounds)
                figures = f"{ours:.2f} | {ours / loop:.2f} | {ours / calls:.1f}"
                print(f"| {task} | {nodes} | {form} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
