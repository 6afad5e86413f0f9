"""How much virtual nodes cost: a step of 64 nodes against one model on the same total batch.

    python tests/benchmarks/bench_virtual.py [--nodes 64] [--device cpu] [--json]

Both do the whole step: fetch the batch, forward, backward, optimizer; the nodes also mix, one round of a one-peer
exponential graph.

A quadratic problem on a ring is timed against a NumPy loop, with gradient noise and without. Its curve is a whole run
with 100 evaluations, against one that evaluates only at the ends.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np
import torch
from timing import Seconds, in_turns, options, over, show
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

    subjects = {"ours": lambda: trainer.algorithm.step(trainer.nodes, next(steps)), "reference": step_of_one}
    times = in_turns(subjects, turns, steps=3, device=device)
    return compared(f"{model}, batch {batch}, {trainer.progress.engine}", nodes, "one model", times)


def measure_quadratic(nodes: int, sigma: float, turns: int) -> dict[str, Any]:
    """Time steps of the training loop, and the same steps in NumPy with a sparse matrix."""
    ring = design("ring", nodes)
    config = TrainConfig(problem=f"quadratic:sigma={sigma},zeta=3", lr=0.001, steps=10**9, eval_every=10**9)
    rng = np.random.default_rng(0)
    matrix = ring.round(0).to_csr()
    curvature = 100 * (np.arange(1, nodes + 1)[:, None] / nodes) ** 2
    x, shifts = rng.standard_normal((2, nodes, 50))

    def by_hand() -> None:
        nonlocal x
        gradients = curvature * x + shifts
        if sigma:
            gradients += sigma / 50**0.5 * rng.standard_normal(x.shape)
        x = matrix @ (x - config.lr * gradients)

    times = in_turns({"ours": Trainer(ring, config)._step, "reference": by_hand}, turns, steps=50)
    return compared(f"quadratic, sigma {sigma}", nodes, "NumPy", times)


def measure_curve(nodes: int, steps: int, turns: int) -> dict[str, Any]:
    """Time whole runs on a quadratic, with and without a curve of 100 points."""
    ring = design("ring", nodes)
    plain = TrainConfig(problem="quadratic:sigma=3,zeta=3", lr=0.001, steps=steps, eval_every=steps)
    curve = replace(plain, eval_every=max(1, steps // 100))
    subjects = {"ours": lambda: Trainer(ring, curve).run(), "reference": lambda: Trainer(ring, plain).run()}
    return compared(f"curve of {steps} steps", nodes, "no curve", in_turns(subjects, -(-turns // 5)))


def compared(case: str, nodes: int, reference: str, times: Seconds) -> dict[str, Any]:
    """Return a row of the table."""
    ratio = over(times, "ours", "reference")
    return {"case": case, "nodes": nodes, "ms": 1e3 * np.median(times["ours"]), "against": reference, "ratio": ratio}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=15)
    parser.add_argument("--nodes", type=int, nargs="*", default=[64])
    parser.add_argument("--batches", type=int, nargs="+", default=[8, 32, 128])
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--many", type=int, nargs="*", default=[300, 1000], help="nodes of the small problems")
    parser.add_argument("--steps", type=int, default=2000, help="length of the run with a curve")
    given = parser.parse_args(arguments)
    cases = [(model, nodes, batch) for model in MODELS for nodes in given.nodes for batch in given.batches]
    rows = [measure(*case, given.device, given.turns) for case in cases]
    for nodes in given.many if given.device == "cpu" else ():
        rows += [measure_quadratic(nodes, sigma, given.turns) for sigma in (3, 0)]
        rows.append(measure_curve(nodes, given.steps, given.turns))
    show(rows, given.json)


if __name__ == "__main__":
    main()
