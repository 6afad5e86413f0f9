"""Outer steps on inputs whose channels have different units."""

from statistics import mean

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from topokit_trainer import train

UNITS = torch.tensor([0.5, 0.5, 1, 1, 20, 400])[:, None]
SEEDS = range(32)  # another rounding changes the accuracy of one run by about four points


def sensor_windows():
    generator = torch.Generator().manual_seed(2)
    truth = torch.randn(6, 5, generator=generator)
    levels = torch.randn(20_000, 6, generator=generator)
    windows = (levels[..., None] + 0.1 * torch.randn(20_000, 6, 8, generator=generator)) * UNITS
    labels = (levels @ truth).argmax(1)
    return TensorDataset(windows[2000:], labels[2000:]), TensorDataset(windows[:2000], labels[:2000])


def classifier():
    return nn.Sequential(nn.Conv1d(6, 16, 3), nn.BatchNorm1d(16), nn.ReLU(), nn.Flatten(), nn.Linear(96, 5))


def mean_accuracy(**method):
    task = {"model": classifier, "data": sensor_windows, "optimizer": "adam", "lr": 0.01, "batch_size": 32}
    length = {"steps": 450, "local_steps": 15, "eval_every": 450}
    runs = [train("tree-packing", nodes=4, seed=seed, device="cpu", **task, **length, **method) for seed in SEEDS]
    return mean(run.final["accuracy"] for run in runs)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_auto_with_four_bits_is_within_five_points_of_plain_averaging():
    plain = mean_accuracy(algorithm="local-sgd")
    auto = mean_accuracy(algorithm="outer-auto", outer_compressor="int:4")
    print(f"plain averaging: {plain:.3f}, auto: {auto:.3f}")
    assert auto > plain - 0.05
