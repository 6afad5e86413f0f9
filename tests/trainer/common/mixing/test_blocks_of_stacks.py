"""Operations that go through a stack block by block, so that they do not copy all of it."""

import numpy as np
import pytest
import torch

from topokit.matrix import MixingMatrix
from topokit_trainer.common.mixing import consensus
from topokit_trainer.common.mixing.rounds import plan_round
from topokit_trainer.common.ranks.world import World


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(consensus, "BLOCK_VALUES", 1500)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_means_and_norms_match_numpy(dtype):
    stack = torch.randn(5, 700).to(dtype)
    values = stack.double().numpy()
    (mean,) = consensus.node_mean([stack], torch.full((5,), 0.2, dtype=torch.float64), World())
    np.testing.assert_allclose(mean, values.mean(0), atol=1e-14)
    np.testing.assert_allclose(consensus.row_norms([stack])[0], np.linalg.norm(values, axis=1), rtol=1e-5)


def test_rows_that_do_not_sum_to_one_are_mixed_with_received_rows():
    matrix = np.random.default_rng(0).random((5, 5))
    x = torch.randn(5, 700, dtype=torch.float64)
    expected = matrix @ x.numpy()
    plan_round(MixingMatrix.from_matrix(matrix), World(rank=0, size=2)).mix_(x[:3], x[3:])
    np.testing.assert_allclose(x[:3], expected[:3], atol=1e-13)
