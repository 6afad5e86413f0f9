"""Seconds of a training step with compressed gossip, against D-SGD and DDP, on hosts with limited links.

Hosts are network namespaces of this machine (root is needed), one rank each, on a ring. All subjects train the same
perceptron by the trainer itself, with little to compute (small batches), and take turns::

    python tests/benchmarks/bench_compression.py
    python tests/benchmarks/bench_compression.py --rates 50 --hosts 4 --only choco-sign --json

The hosts share the processors of this machine: see docs/benchmarks.md for what that does to the figures.
"""

from collections.abc import Sequence
from functools import partial
from math import isqrt
from typing import Any

import torch
from timing import emulated_hosts, options, show, time_training
from torch import nn
from torch.utils.data import TensorDataset

from topokit_trainer import Data, TrainConfig

FEATURES, CLASSES, BATCH = 784, 10, 8
SIGN = {"compressor": "sign", "consensus_step": "0.1"}
TOP_K = {"compressor": "top-k:0.01+sign", "consensus_step": "0.02"}
# Consensus steps are small enough for each compressor; seconds do not depend on them. SPARQ-SGD's threshold has its
# nodes silent in some rounds at the beginning of a run; SQuARM-SGD's has them always speak.
SUBJECTS: dict[str, dict[str, Any]] = {
    "dsgd": {"algorithm": "dsgd"},
    "ddp": {"algorithm": "allreduce"},
    "dsgd-5": {"algorithm": "dsgd", "local_steps": 5},
    "choco-bf16": {"algorithm": "choco-sgd", "compressor": "bf16", "consensus_step": "1.0"},
    "choco-qsgd": {"algorithm": "choco-sgd", "compressor": "qsgd:15", "consensus_step": "0.3"},
    "choco-sign": {"algorithm": "choco-sgd", **SIGN},
    "choco-top-k": {"algorithm": "choco-sgd", **TOP_K},
    "sparq": {"algorithm": "sparq-sgd", "local_steps": 5, "trigger": "constant:300", **SIGN},
    "squarm": {"algorithm": "squarm-sgd", "local_steps": 5, "trigger": "constant:1", "momentum": 0.9, **TOP_K},
    "power-gossip": {"algorithm": "power-gossip"},
}


def mlp(parameters: int) -> nn.Module:
    """Give an MLP with two hidden layers of equal width and about so many parameters."""
    linear = FEATURES + CLASSES + 2
    width = max(1, (isqrt(linear**2 + 4 * parameters) - linear) // 2)
    return nn.Sequential(
        nn.Linear(FEATURES, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES)
    )


def make(parameters: int, nodes: int) -> dict[str, Any]:
    """Give the model, and normally distributed inputs with labels that a linear map of them gives."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(nodes * BATCH * 8, FEATURES, generator=generator)
    y = (x @ torch.randn(FEATURES, CLASSES, generator=generator)).argmax(dim=1)
    data = Data(TensorDataset(x, y), TensorDataset(x[:CLASSES], y[:CLASSES]))
    return {"model": partial(mlp, parameters), "data": data}


def configs(names: Sequence[str]) -> dict[str, TrainConfig]:
    common: dict[str, Any] = {"lr": 0.01, "batch_size": BATCH, "device": "cpu", "gradients": "loop"}
    return {name: TrainConfig(checkpoint_every=0, **common, **SUBJECTS[name]) for name in names}


def compare(rate: float, hosts: int, names: Sequence[str], parameters: int, turns: int) -> list[dict[str, Any]]:
    """Time subjects on hosts whose links have some rate, in Mbit/s."""
    with emulated_hosts([rate] * hosts) as up:
        made = partial(make, parameters, hosts)
        found = up.run(time_training, configs(["dsgd", *names]), "ring", turns, made, timeout=3600.0)[0]
    return [
        {
            "Mbit/s": rate,
            "subject": name,
            "s a step": one["seconds"],
            "times faster than D-SGD": found["dsgd"]["seconds"] / one["seconds"],
            # A host sends on both links of the ring, in an all-reduce on the one to the next host.
            "kB on a link": one["bytes"] / 1e3 / (1 if name == "ddp" else 2),
        }
        for name, one in found.items()
    ]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = options(__doc__, turns=5)
    parser.add_argument("--rates", type=float, nargs="+", default=[50.0, 10_000.0], help="Mbit/s of the links")
    parser.add_argument("--hosts", type=int, default=8, help="number of hosts, at least 3 (%(default)s)")
    parser.add_argument("--parameters", type=int, default=5_000_000, help="of the model (%(default)s)")
    parser.add_argument("--only", nargs="+", choices=list(SUBJECTS)[1:], default=list(SUBJECTS)[1:])
    given = parser.parse_args(arguments)
    for rate in given.rates:
        show(compare(rate, given.hosts, given.only, given.parameters, given.turns), given.json)


if __name__ == "__main__":
    main()
