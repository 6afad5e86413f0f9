"""With ``--node-weights samples``, the averaged model's BatchNorm statistics are those of all samples."""

import pytest
import torch

from topokit import design

from support.devices.gpus import needs_emulator
from support.processes.ranks import run_ranks
from support.runner.uneven_sites import POOLED_MEAN, running_mean, running_mean_on_ranks, trainer_on_sites


@pytest.mark.parametrize(
    ("topology", "algorithm"),
    [("ring", "dsgd"), ("ring", "allreduce"), ("tree-push-pull", "push-pull"), ("pairwise", "async-gossip")],
)
def test_the_running_mean_is_that_of_all_samples(topology, algorithm):
    assert running_mean(design(topology, 3), algorithm=algorithm) == pytest.approx(POOLED_MEAN)


def test_nodes_count_equally_by_default():
    assert running_mean(design("ring", 3), node_weights="equal") == pytest.approx(2)


def test_snapshots_are_weighted_among_the_nodes_that_have_one():
    evaluator = trainer_on_sites(design("ring", 3)).evaluator
    buffers = evaluator.average_buffers({"0.running_mean": torch.tensor([[0.0], [2.0]])}, [0, 2])
    assert buffers["0.running_mean"].item() == pytest.approx(2 * 28 / 32)


@pytest.mark.parametrize(("momentum", "rates"), [(0.1, [0.03, 0.06, 0.21]), (0.9, [1 / 7, 2 / 7, 1])])
def test_a_moving_model_updates_its_statistics_in_proportion_to_the_holders_samples(momentum, rates):
    schedule = design("teleportation", 3, active=1)
    expected = 0
    for step in range(12):
        [[holder]] = schedule.rule.holders(step)
        expected += rates[holder] * (holder + 1 - expected)
    assert running_mean(schedule, momentum, steps=12) == pytest.approx(expected)


@pytest.mark.integration
@pytest.mark.dist
@pytest.mark.parametrize("gpus", [0, pytest.param(2, marks=[pytest.mark.gpu, needs_emulator])])
def test_ranks_weigh_their_nodes(gpus):
    means = run_ranks(running_mean_on_ranks, 2, "cuda" if gpus else "cpu", gpus=gpus)
    assert means == pytest.approx([POOLED_MEAN] * 2)
