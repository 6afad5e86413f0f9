"""Ranks on a GPU: one NCCL rank, and several gloo ranks that share one device."""

from dataclasses import replace

import numpy as np
import pytest

from topokit.designer import design
from topokit_trainer import TrainConfig, Trainer

from support.cases.own_schedules import own_schedules
from support.devices.gpus import GPUS
from support.processes.ranks import run_ranks
from support.runner.workers import final_parameters, tokens_of_all, train_all

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

CONFIG = TrainConfig(steps=50, batch_size=8, dtype="float64", momentum=0.9, lr=0.05, device="cuda", checkpoint_every=0)
RUNS = [
    (design(name, 4), replace(CONFIG, order=order))
    for name in ("ring", "one-peer-exponential")
    for order in ("atc", "awc")
] + [
    (schedule, replace(CONFIG, algorithm=name))
    for name, schedule in own_schedules(4, active=2).items()
    if name != "teleportation"  # whose models are on one rank or another
]

RANKS = {  # the numbers of ranks and of devices, and the backend
    "four that share a device": (4, 1, "auto"),
    "two that share a device": (2, 1, "auto"),
    "one with NCCL": (1, 1, "nccl"),
    "a device each": (4, 4, "nccl") if GPUS >= 4 else (2, 2, "nccl"),
}


@pytest.mark.dist
@pytest.mark.parametrize("name", RANKS)
def test_ranks_train_as_virtual_nodes_do(name):
    size, gpus, backend = RANKS[name]
    ranks = run_ranks(train_all, size, [(s, replace(config, backend=backend)) for s, config in RUNS], gpus=gpus)
    for number, (schedule, config) in enumerate(RUNS):
        alone = Trainer(schedule, replace(config, device="cpu"))
        alone.run()
        together, expected = np.concatenate([rank[number][0] for rank in ranks]), final_parameters(alone)
        assert np.abs(together - expected).max() <= 1e-9 * np.abs(expected).max()


@pytest.mark.dist
@pytest.mark.parametrize("size", [8, 2])
def test_tokens_travel_between_ranks_of_one_device(size):
    schedule = own_schedules(8, active=4)["teleportation"]
    alone = Trainer(schedule, replace(CONFIG, device="cpu"))
    alone.run()
    ranks = run_ranks(tokens_of_all, size, [(schedule, CONFIG)], {}, gpus=1)
    together = {token: row for rank in ranks for token, row in rank[0][0].items()}
    assert sorted(together) == [0, 1, 2, 3]
    for token, expected in enumerate(final_parameters(alone)):
        assert np.abs(together[token] - expected).max() <= 1e-9 * np.abs(expected).max()
