"""Ranks on a GPU: one NCCL rank, and several gloo ranks that share one device."""

from dataclasses import replace

import numpy as np
import pytest

from topokit.designer import design
from topokit_trainer import TrainConfig, Trainer
from topokit_trainer.runner.catalog import ALGORITHMS

from support.cases.own_schedules import NEEDED, own_schedules
from support.devices.gpus import GPUS
from support.processes.ranks import run_ranks
from support.runner.async_workers import train_here
from support.runner.workers import final_parameters, tokens_of_all, train_all

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

CONFIG = TrainConfig(steps=6, batch_size=8, dtype="float64", momentum=0.9, lr=0.05, device="cuda", checkpoint_every=0)
LOCAL_STEPS = {name: {"local_steps": 2} for name, facts in ALGORITHMS.items() if "local_steps" in facts.options}
RUNS = [
    (design(name, 4), replace(CONFIG, order=order))
    for name in ("ring", "one-peer-exponential")
    for order in ("atc", "awc")
] + [
    (schedule, replace(CONFIG, algorithm=name, **NEEDED.get(name, {}), **LOCAL_STEPS.get(name, {})))
    for name, schedule in own_schedules(4, active=2).items()
    if name != "teleportation"  # whose models are on one rank or another
]

RANKS = {  # the numbers of ranks and of devices, and the backend
    "two that share a device": (2, 1, "auto"),
    "one with NCCL": (1, 1, "nccl"),
    "a device each": (4, 4, "nccl") if GPUS >= 4 else (2, 2, "nccl"),
}


@pytest.fixture(scope="module")
def on_the_cpu():
    trainers = [Trainer(schedule, replace(config, device="cpu")) for schedule, config in RUNS]
    for trainer in trainers:
        trainer.run()
    return [final_parameters(trainer) for trainer in trainers]


@pytest.mark.dist
@pytest.mark.timeout(400)
@pytest.mark.parametrize("name", RANKS)
def test_ranks_train_as_virtual_nodes_do(name, on_the_cpu):
    size, gpus, backend = RANKS[name]
    ranks = run_ranks(
        train_all, size, [(s, replace(config, backend=backend)) for s, config in RUNS], gpus=gpus, timeout=350
    )
    for number, ((_, config), expected) in enumerate(zip(RUNS, on_the_cpu, strict=True)):
        together = np.concatenate([rank[number][0] for rank in ranks])
        is_isotropic = "iso" in config.algorithm or "auto" in config.algorithm  # a GPU computes that in another way
        tolerance = 1e-3 if is_isotropic else 1e-9
        assert np.abs(together - expected).max() <= tolerance * np.abs(expected).max(), config.algorithm


@pytest.mark.dist
@pytest.mark.parametrize("size", [4, 2])
def test_tokens_travel_between_ranks_of_one_device(size):
    schedule = own_schedules(8, active=4)["teleportation"]
    alone = Trainer(schedule, replace(CONFIG, device="cpu"))
    alone.run()
    ranks = run_ranks(tokens_of_all, size, [(schedule, CONFIG)], {}, gpus=1)
    together = {token: row for rank in ranks for token, row in rank[0][0].items()}
    assert sorted(together) == [0, 1, 2, 3]
    for token, expected in enumerate(final_parameters(alone)):
        assert np.abs(together[token] - expected).max() <= 1e-9 * np.abs(expected).max()


@pytest.mark.dist
@pytest.mark.parametrize("algorithm", ["async-gossip", "ad-psgd"])
def test_asynchronous_gossip_on_a_real_clock_learns(algorithm, tmp_path):
    config = replace(CONFIG, algorithm=algorithm, steps=30, gradients="loop", out=tmp_path)
    first, _ = run_ranks(train_here, 2, design("pairwise", 2), config, gpus=2)
    assert first["metrics"][-1]["loss"] < 0.8 * first["metrics"][0]["loss"]
