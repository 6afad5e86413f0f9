"""Time of one round of mixing, in units of a plain copy of the same rows, beside PyTorch's sparse product.

    python tests/benchmarks/bench_mixing.py [--nodes 64] [--values 64000000] [--device cpu] [--json]

Mixing has to read each row once and write it once, as a copy does.
"""

import warnings
from collections.abc import Sequence
from typing import Any

import torch
from timing import in_turns, options, over, show

from topokit import design
from topokit_trainer.common.mixing.rounds import plan_round
from topokit_trainer.common.ranks.world import World

GRAPHS = ("one-peer-exponential", "ring", "torus", "exponential", "complete")


def measure(graph: str, nodes: int, values: int, device: str, turns: int) -> dict[str, Any]:
    """Mix so many float32 values, rows of all nodes, in turn with copies of them."""
    x = torch.randn(nodes, max(values // nodes, 1), generator=torch.Generator().manual_seed(0)).to(device)
    out, matrix = torch.empty_like(x), design(graph, nodes).round(0)
    operator = plan_round(matrix, World()).operator
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # sparse CSR is a beta feature
        sparse = torch.from_numpy(matrix.to_dense()).float().to_sparse_csr().to(device)
    subjects = {
        "copy": lambda: out.copy_(x),
        "mixing": lambda: operator.mix_(x),
        "product": lambda: torch.mm(sparse, x, out=out),
    }
    times = in_turns(subjects, turns, device=device)
    return {
        "graph": graph,
        "nodes": nodes,
        "ms of a copy": 1e3 * float(sum(times["copy"]) / turns),
        "mixing over a copy": over(times, "mixing", "copy"),
        "torch.sparse over a copy": over(times, "product", "copy"),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=11)
    parser.add_argument("--nodes", type=int, nargs="+", default=[64])
    parser.add_argument("--values", type=int, default=64_000_000, help="more than the caches hold (%(default)s)")
    parser.add_argument("--device", default="cpu")
    given = parser.parse_args(arguments)
    cases = [(graph, nodes) for nodes in given.nodes for graph in GRAPHS]
    show([measure(*case, given.values, given.device, given.turns) for case in cases], given.json)


if __name__ == "__main__":
    main()
