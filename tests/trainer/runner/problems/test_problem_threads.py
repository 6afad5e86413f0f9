"""The default number of threads: a problem leaves the cores to NumPy, and a model keeps to its share."""

import os

import pytest
import torch
from torch import nn

from topokit_trainer import TrainConfig, train


@pytest.mark.parametrize(("threads", "used"), [(None, 1), (2, 2)])
def test_pytorch_uses_one_thread_by_default_and_only_during_the_run(threads, used):
    before = torch.get_num_threads()
    seen = []
    torch.set_num_threads(3)
    try:
        config = TrainConfig(problem="quadratic", steps=1, threads=threads)
        train("ring", config, nodes=4, on_step=lambda step: seen.append(torch.get_num_threads()))
        assert (seen, torch.get_num_threads()) == ([used], 3)
    finally:
        torch.set_num_threads(before)


@pytest.mark.parametrize(
    ("variables", "threads", "used"), [({}, None, 1), ({}, 2, 2), ({"OMP_NUM_THREADS": "3"}, None, 3)]
)
def test_a_model_gets_the_cpus_of_its_slurm_task_unless_the_user_has_chosen(monkeypatch, variables, threads, used):
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
        monkeypatch.delenv(name, raising=False)
    for name, value in {"SLURM_CPUS_PER_TASK": "1", **variables}.items():
        monkeypatch.setenv(name, value)
    before = torch.get_num_threads()
    seen = []
    torch.set_num_threads(3)
    try:
        config = TrainConfig(steps=1, threads=threads, gradients="loop")
        train("ring", config, nodes=3, on_step=lambda step: seen.append(torch.get_num_threads()))
        assert (seen, torch.get_num_threads()) == ([used], 3)
    finally:
        torch.set_num_threads(before)


@pytest.mark.parametrize(
    ("policy", "width", "threads", "used"),
    [("PASSIVE", 8, None, 1), ("PASSIVE", 20_000, None, 2), ("PASSIVE", 8, 2, 2), ("ACTIVE", 8, None, 2)],
)
def test_small_steps_wake_no_sleeping_thread(monkeypatch, policy, width, threads, used):
    monkeypatch.setattr("topokit_trainer.runner.ranks.threads.usable_cores", lambda: 2)
    for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("OMP_WAIT_POLICY", policy)
    before = torch.get_num_threads()
    seen = []
    torch.set_num_threads(2)
    try:
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.Linear(width, 10))
        config = TrainConfig(steps=1, threads=threads, gradients="loop")
        train("ring", config, nodes=3, model=lambda: model, on_step=lambda step: seen.append(torch.get_num_threads()))
        assert (seen, torch.get_num_threads()) == ([used], 2)
    finally:
        torch.set_num_threads(before)
