"""How much virtual nodes cost: a step of 64 nodes against one model on the same total batch.

    python tests/benchmarks/bench_virtual.py [--nodes 64] [--device cpu] [--json]

Both do the whole step: fetch the batch, forward, backward, optimizer; the nodes also mix, one round of a one-peer
exponential graph.
"""

from collections.abc import Callable, Sequence
from itertools import count
from typing import Any

import torch
from timing import in_turns, options, over, show
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from topokit.designer import design
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.runner.local.models import cnn


def mlp() -> nn.Module:
    """99,126 parameters on 8 x 8 images."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(64, 300), nn.ReLU(), nn.Linear(300, 256), nn.ReLU(), nn.Linear(256, 10)
    )


MODELS: dict[str, Callable[[], nn.Module]] = {"mlp": mlp, "cnn": lambda: cnn((1, 8, 8), 10)}


def measure(model: str, nodes: int, batch: int, device: str, turns: int) -> dict[str, Any]:
    """Time steps of all nodes, and of one model on as many samples."""
    torch.manual_seed(0)
    samples = nodes * batch
    x, y = torch.randn(8 * samples, 1, 8, 8), torch.randint(0, 10, (8 * samples,))  # eight batches an epoch
    config = TrainConfig(lr=0.01, batch_size=batch, device=device, checkpoint_every=0)
    data = TensorDataset(x, y)
    trainer = Trainer(design("one-peer-exponential", nodes), config, model=MODELS[model], data=(data, data))
    one = MODELS[model]().to(device)
    optimizer, steps = torch.optim.SGD(one.parameters(), lr=0.01), count()
    x, y = x.to(device), y.to(device)

    def step_of_one() -> None:
        index = (torch.arange(samples) + next(steps)) % len(x)
        optimizer.zero_grad()
        functional.cross_entropy(one(x[index]), y[index]).backward()
        optimizer.step()

    subjects = {"nodes": lambda: trainer.algorithm.step(trainer.nodes, next(steps)), "one": step_of_one}
    times = in_turns(subjects, turns, steps=3, device=device)
    return {
        "model": model,
        "nodes": nodes,
        "batch": batch,
        "engine": trainer.progress.engine,
        "samples a second": samples / float(sum(times["nodes"]) / turns),
        "time over one model": over(times, "nodes", "one"),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=15)
    parser.add_argument("--nodes", type=int, nargs="+", default=[64])
    parser.add_argument("--batches", type=int, nargs="+", default=[8, 32, 128])
    parser.add_argument("--device", default="cpu")
    given = parser.parse_args(arguments)
    cases = [(model, nodes, batch) for model in MODELS for nodes in given.nodes for batch in given.batches]
    show([measure(*case, given.device, given.turns) for case in cases], given.json)


if __name__ == "__main__":
    main()
