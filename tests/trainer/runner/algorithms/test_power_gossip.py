"""PowerGossip: directions that both ends of a link share, and models of several matrices."""

import numpy as np
import pytest
import torch
from torch import nn

from topokit import design
from topokit_trainer import Trainer
from topokit_trainer.runner.algorithms.power_gossip import HalfStepPlan, ProjectionBlocks

from support.cases.algorithms import case_of
from support.cases.problems import CLASSES, blobs, image_blobs, linear, settings
from support.oracles.equations import ByHand, power_gossip
from support.runner.workers import final_parameters

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
def test_blocks_are_an_orthonormal_basis_of_the_differences(dtype):
    lengths, rank, rows = [5, 40, 7, 33], 3, 5
    generator, blocks = torch.Generator().manual_seed(0), ProjectionBlocks(rank, lengths)
    first, second, old = (torch.randn(rows, blocks.width, generator=generator, dtype=torch.float64) for _ in range(3))
    old = blocks.basis_of_difference(torch.zeros_like(old), old, old).to(dtype)
    second[1] = first[1]  # nothing to go by: the old block stays
    one = (second[2] - first[2])[blocks.columns[1]].view(rank, 40)[0]
    second[2, blocks.columns[1]] = first[2, blocks.columns[1]] + torch.cat([one, 2 * one, -one])  # one direction only
    first[3:] *= 1e-30
    second[3:] *= 1e-30
    first, second = first.to(dtype), second.to(dtype)
    found = blocks.basis_of_difference(first, second, old)
    accuracy = 1e-11 if dtype == torch.float64 else 1e-4
    for row in range(rows):
        alone = blocks.basis_of_difference(*(x[row : row + 1].clone() for x in (first, second, old)))
        assert torch.equal(alone[0], found[row])
        for columns, length in zip(blocks.columns, lengths, strict=True):
            basis = found[row, columns].view(rank, length).double().numpy()
            given = (second.double() - first.double())[row, columns].view(rank, length).numpy()
            assert np.abs(basis @ basis.T - np.eye(rank)).max() < accuracy
            assert np.abs(given - given @ basis.T @ basis).max() <= accuracy * np.abs(given).max()
    assert torch.allclose(found[1], old[1], rtol=0, atol=1e-6)


def test_both_ends_of_a_link_have_the_same_directions_to_the_last_bit():
    trainer = case_of("power-gossip", schedule=design("path", 2), power_iterations=3)
    trainer.run()
    for name in ("right", "left", "half steps"):
        (both,) = trainer.nodes.states[name].tensors
        assert torch.equal(both[0], both[1])
        assert both.any()


def images():
    return nn.Sequential(nn.Conv2d(1, 6, 3), nn.Flatten(), nn.Linear(6 * 36, CLASSES))


def test_each_matrix_has_directions_of_its_own_and_filters_are_rows():
    config = settings(algorithm="power-gossip", steps=6, lr=0.0, perturb=1.0)
    trainer = Trainer(design("ring", 4), config, model=images, data=image_blobs())
    run = ByHand(trainer)
    trainer.run()
    assert np.abs(final_parameters(trainer) - power_gossip(run)).max() < 1e-12
    per_link = 3 * (6 + 9) + 3 * (3 + 216) + 6 * (6 + 3)  # three half steps on each side; biases
    assert trainer.nodes.counts.bytes == 8 * 8 * per_link


def test_parameters_of_several_optimizer_groups_are_treated_alike():
    found = []
    for several in (False, True):

        def optimizer(model, several=several):
            groups = [{"params": [p]} for p in model.parameters()] if several else model.parameters()
            return torch.optim.SGD(groups, lr=0.05, momentum=0.9)

        config = settings(algorithm="power-gossip")
        trainer = Trainer(design("star", 4), config, model=linear, data=blobs(), optimizer=optimizer)
        trainer.run()
        assert len(trainer.nodes.stacks.stacks) == 1 + several
        found.append(final_parameters(trainer))
    assert np.abs(found[0] - found[1]).max() < 1e-10


def test_batched_products_match_those_of_single_nodes(monkeypatch):
    """As on a GPU."""
    found = []
    for _ in range(2):
        trainer = case_of("power-gossip, rank 1")
        trainer.run()
        found.append(final_parameters(trainer))
        monkeypatch.setattr(
            HalfStepPlan, "_node_batches", lambda half, models: [(slice(0, len(models)), slice(0, len(half.ends)))]
        )
    assert np.abs(found[0] - found[1]).max() < 1e-12


def test_faster_products_of_less_precision_are_not_used():
    found = []
    for precision in ("highest", "medium"):
        torch.set_float32_matmul_precision(precision)
        try:
            trainer = case_of("power-gossip", dtype="float32", lr=0.0, steps=3)
            trainer.run()
        finally:
            torch.set_float32_matmul_precision("highest")
        found.append(final_parameters(trainer))
    assert np.abs(found[0] - found[1]).max() < 1e-6


def test_a_diverging_run_does_not_crash():
    assert case_of("power-gossip", low_rank=2, lr=1e200).run().final["loss"] is None
