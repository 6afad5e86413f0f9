"""One of 8 ranks ten times slower, asleep or computing: what it costs the others, with asynchronous gossip and D-SGD.

    OMP_NUM_THREADS=1 python tests/benchmarks/bench_stragglers.py [--steps 100] [--turns 3] [--json]

Real processes on this machine, one node each, a ring, a small convolutional network on the digits. Figures are the
gradients per second of the seven others over those of a run without a straggler. Runs with and without one take turns,
the ratio is taken within a turn, and its median over the turns is shown: machines are noisy.

Run it on a machine that is otherwise idle.
"""

import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))

from timing import options, show

from topokit.designer import design
from topokit_trainer import TrainConfig
from topokit_trainer.runner.record.telemetry import read_metrics

from support.processes.ranks import mortal_ranks
from support.runner.async_workers import snapshots, train_here

RANKS, SLOW, SPEED = 8, 3, 0.1
LIMIT = 0.9  # of their pace that the others keep
ALGORITHMS: dict[str, tuple[str, dict[str, Any]]] = {
    "asynchronous gossip": ("pairwise", {"algorithm": "async-gossip"}),
    "A2CiD2": ("pairwise", {"algorithm": "async-gossip", "acid": True}),
    "AD-PSGD": ("pairwise", {"algorithm": "ad-psgd"}),
    "asynchronous DiLoCo": ("pairwise", {"algorithm": "async-diloco", "local_steps": 10}),
    "DiLoCo by gossip, in rounds": ("ring", {"algorithm": "gossip-diloco", "local_steps": 10}),
    "D-SGD, in rounds": ("ring", {"algorithm": "dsgd"}),
}


def rate_of_others(algorithm: str, by: str, slowed: bool, steps: int) -> float:
    """Gradients per second of the ranks that are not the slow one, in the mean."""
    topology, own = ALGORITHMS[algorithm]
    with tempfile.TemporaryDirectory() as folder:
        config = TrainConfig(
            model="cnn",
            device="cpu",
            gradients="loop",
            steps=steps,
            eval_every=steps,
            checkpoint_every=0,
            speeds=f"1,{SLOW}:{SPEED}" if slowed else "1",
            slow_by=by,
            out=Path(folder, "run"),
            **own,
        )
        with mortal_ranks(train_here, RANKS, design(topology, RANKS), config, timeout=300) as ranks:
            for result in ranks.results(*range(RANKS)):
                assert result["error"] is None, result["error"]
        if topology == "ring":  # in rounds, all keep step
            return steps / read_metrics(config.out)[-1]["seconds"]
        found = snapshots(config.out, steps)
        return mean(found[rank]["count"] / found[rank]["seconds"] for rank in range(RANKS) if rank != SLOW)


def measure(algorithm: str, by: str, steps: int, turns: int) -> dict[str, Any]:
    """The pace of the others beside a slow rank, over their pace without."""
    pairs = [[rate_of_others(algorithm, by, slowed, steps) for slowed in (False, True)] for _ in range(turns)]
    ratio = median(slowed / even for even, slowed in pairs)
    return {"algorithm": algorithm, "slow by": by, "without": median(even for even, _ in pairs), "ratio": ratio}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=3)
    parser.add_argument("--steps", type=int, default=100)
    given = parser.parse_args(arguments)
    show([measure(name, by, given.steps, given.turns) for name in ALGORITHMS for by in ("sleep", "burn")], given.json)


if __name__ == "__main__":
    main()
