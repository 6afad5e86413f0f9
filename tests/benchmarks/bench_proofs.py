"""CPU seconds to decide exact averaging of 10,000 nodes in exact arithmetic; building the schedules is not timed.

OMP_NUM_THREADS=1 python tests/benchmarks/bench_proofs.py [PART OF A NAME]
"""

import sys
import time

import numpy as np

from topokit.convergence.averaging import prove_exact_averaging
from topokit.kinds import Cyclic
from topokit.topologies.base_k import base_graph
from topokit.topologies.exponential import one_peer_exponential, one_peer_hypercube
from topokit.topologies.null_cascade import null_cascade
from topokit.topologies.two_copies import ceca_1p, ceca_2p


def renumbered(schedule: Cyclic) -> Cyclic:
    """Permute the nodes at random, which hides that rounds are invariant under a shift."""
    nodes, copies = schedule.nodes, schedule.copies
    row = (np.arange(copies)[:, None] * nodes + np.random.default_rng(0).permutation(nodes)).ravel()
    rounds = [W.between(W.nodes, row[W.target], row[W.source]) for W in schedule.rounds]
    return Cyclic(rounds, copies=copies, mixing=schedule.mixing)


CASES = {
    "one-peer-exponential of 8192": lambda: Cyclic(one_peer_exponential(8192)),
    "one-peer-exponential of 10000": lambda: Cyclic(one_peer_exponential(10000)),
    "one-peer-hypercube of 8192": lambda: Cyclic(one_peer_hypercube(8192)),
    "base-2 of 9999": lambda: Cyclic(base_graph(9999, 1)),
    "base-2 of 9999, renumbered": lambda: renumbered(Cyclic(base_graph(9999, 1))),
    "base-5 of 10000": lambda: Cyclic(base_graph(10000, 4)),
    "ceca-1p of 10000": lambda: ceca_1p(10000),
    "ceca-2p of 10000, renumbered": lambda: renumbered(ceca_2p(10000)),
    "null-cascade of 9999": lambda: Cyclic(null_cascade(9999, 2)),
}


def measure(name: str) -> tuple[str, float]:
    """Give the status of a proof, and its seconds."""
    schedule = CASES[name]()
    start = time.process_time()
    proof = prove_exact_averaging(schedule.rounds, copies=schedule.copies)
    return proof.status, time.process_time() - start


if __name__ == "__main__":
    for name in CASES:
        if "".join(sys.argv[1:]) in name:
            status, seconds = measure(name)
            print(f"{name:34} {status:8} {seconds:8.2f} s", flush=True)
