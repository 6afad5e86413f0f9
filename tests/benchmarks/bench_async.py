"""How fast the simulated clock is: seconds for 100,000 events of 64 nodes, with a model of 102,727 parameters.

    python tests/benchmarks/bench_async.py [--nodes 64] [--events 100000] [--json]

The nodes are on a ring. An event is a gradient of a node, on 16 samples of 784 values, or an averaging of a pair.
"""

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from timing import options, show
from torch.utils.data import TensorDataset

from topokit.designer import design
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.runner.local.models import mlp

LIMIT = 300.0  # seconds for 100,000 events
BATCH = 16
VARIANTS: dict[str, dict[str, Any]] = {
    "gossip": {"algorithm": "async-gossip"},
    "acid": {"algorithm": "async-gossip", "acid": True, "momentum": 0.9, "weight_decay": 5e-4},
    "ad-psgd": {"algorithm": "ad-psgd", "momentum": 0.9, "weight_decay": 5e-4},
}


def measure(variant: str, nodes: int, events: int) -> dict[str, Any]:
    """Time as many units as have so many events, after one that warms up."""
    generator = torch.Generator().manual_seed(0)
    samples = nodes * BATCH * 8  # eight batches an epoch
    images = torch.randn(samples, 1, 28, 28, generator=generator)
    data = TensorDataset(images, torch.randint(0, 10, (samples,), generator=generator))
    config = TrainConfig(lr=0.01, batch_size=BATCH, device="cpu", checkpoint_every=0, **VARIANTS[variant])
    model = partial(mlp, (1, 28, 28), 10, hidden=113)
    trainer = Trainer(design("pairwise", nodes), config, model=model, data=(data, data))
    trainer.algorithm.step(trainer.nodes, 0)
    done, step, start = 0, 1, time.perf_counter()
    while done < events:
        trainer.algorithm.step(trainer.nodes, step)
        done += len(trainer.algorithm.clocks.events(step).times)
        step += 1
    seconds = time.perf_counter() - start
    return {"variant": variant, "events": done, "seconds": seconds, "s for 100,000": 1e5 * seconds / done}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=1)
    parser.add_argument("--nodes", type=int, default=64)
    parser.add_argument("--events", type=int, default=100_000)
    given = parser.parse_args(arguments)
    show([measure(variant, given.nodes, given.events) for variant in VARIANTS], given.json)


if __name__ == "__main__":
    main()
