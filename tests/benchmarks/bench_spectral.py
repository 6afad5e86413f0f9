"""CPU seconds and gaps of large mixing matrices, beside SciPy's eigvalsh and eigsh; building the matrix is not timed.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_spectral.py [NODES ...]

It first times `analyze` on two long sequences of arrays, which should each take at most 10 s and 1 GB.
"""

import resource
import sys
import time
from collections.abc import Iterator

import numpy as np
from scipy import sparse
from scipy.sparse.linalg import LinearOperator, eigsh

from topokit import analyze
from topokit.spectral import spectrum

MOST = {"eigvalsh": 4000, "eigsh": 20_000}  # nodes that the peers are tried with
SEQUENCES = ((10_000, 10), (1000, 100))  # rounds and nodes


def _metropolis_hastings(nodes: int, A: sparse.csr_array) -> sparse.csr_array:
    degree = np.diff(A.indptr)
    A.data = 1 / (1 + np.maximum(np.repeat(degree, degree), degree[A.indices]))
    return sparse.csr_array(A + sparse.diags_array(1 - A @ np.ones(nodes)))


def random_regular(nodes: int) -> sparse.csr_array:
    """Metropolis-Hastings weights of two random cycles through all nodes: of degree 4, but for a few."""
    A, rng = sparse.csr_array((nodes, nodes)), np.random.default_rng(0)
    for _ in range(2):
        cycle = rng.permutation(nodes)
        step = sparse.csr_array((np.ones(nodes), (cycle, np.roll(cycle, 1))), shape=(nodes, nodes))
        A = A + step + step.T
    return _metropolis_hastings(nodes, sparse.csr_array(A))


def grid(nodes: int) -> sparse.csr_array:
    """Metropolis-Hastings weights of a square grid."""
    side = int(nodes**0.5)
    path = sparse.diags_array([1.0, 1.0], offsets=[-1, 1], shape=(side, side))
    return _metropolis_hastings(side**2, sparse.csr_array(sparse.kronsum(path, path, format="csr")))


def measure(nodes: int) -> Iterator[tuple[str, str, float, float]]:
    """Yield graph, method, seconds and spectral gap."""
    for build in (random_regular, grid):
        W = build(nodes)
        n = W.shape[0]
        centred = LinearOperator(W.shape, matvec=lambda x, W=W: W @ x - x.mean(), dtype=np.float64)
        methods = {
            "topokit": lambda W=W: spectrum(W).gap,
            "eigvalsh": lambda W=W, n=n: 1 - np.abs(np.linalg.eigvalsh(W.toarray() - 1 / n)).max(),
            "eigsh": lambda centred=centred: 1 - np.abs(eigsh(centred, 1, return_eigenvectors=False)).max(),
        }
        for method, run in methods.items():
            if nodes <= MOST.get(method, nodes):
                start = time.process_time()
                gap = float(run())
                yield build.__name__, method, time.process_time() - start, gap


def failing_links(rounds: int, nodes: int) -> list[np.ndarray]:
    """Metropolis-Hastings weights of a graph of degree 4 that loses 30 % of its links in each round."""
    links, rng = np.triu(random_regular(nodes).toarray() > 0, 1), np.random.default_rng(0)
    sequence = []
    for _ in range(rounds):
        up = links & (rng.random(links.shape) >= 0.3)
        up = up | up.T
        weights = up / (1 + np.maximum.outer(up.sum(1), up.sum(1)))
        sequence.append(weights + np.diag(1 - weights.sum(1)))
    return sequence


def measure_sequence(rounds: int, nodes: int) -> tuple[float, float]:
    """Return the seconds of a whole analysis, and the spectral gap."""
    sequence = failing_links(rounds, nodes)
    start = time.process_time()
    gap = analyze(sequence).spectral_gap
    return time.process_time() - start, gap


if __name__ == "__main__":
    for rounds, nodes in SEQUENCES:
        seconds, gap = measure_sequence(rounds, nodes)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)
        print(
            f"{rounds:6,} rounds  {nodes:9,} analyze   {seconds:8.2f} s  gap {gap:.6g}, peak {peak:.0f} MiB", flush=True
        )
    for nodes in map(int, sys.argv[1:] or ["2000", "1000000"]):
        for graph, method, seconds, gap in measure(nodes):
            print(f"{graph:14} {nodes:9,} {method:9} {seconds:8.2f} s  gap {gap:.6g}", flush=True)
