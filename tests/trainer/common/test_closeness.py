"""Rounding is no change of the weights, in any dtype, but a small load is one."""

import pytest
import torch

from topokit_trainer.common.parameters.closeness import BlockSums, equal_up_to_rounding

DTYPES = (torch.float64, torch.float32, torch.float16, torch.bfloat16)


def normal(seed, scale, dtype):
    return (scale * torch.randn(500, 300, generator=torch.Generator().manual_seed(seed))).to(dtype)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("scale", [1e-6, 0.02, 30])
def test_adding_and_subtracting_a_step_counts_as_rounding(dtype, scale):
    weights = normal(0, scale, dtype)
    step = normal(1, 0.002, dtype)
    back = weights + step - step
    assert BlockSums.of(weights).match(back)
    assert equal_up_to_rounding(weights, back)


@pytest.mark.parametrize("dtype", DTYPES)
def test_one_new_row_and_two_swapped_rows_are_changes(dtype):
    weights = normal(0, 0.02, dtype)
    new = weights.clone()
    new[-1] = normal(1, 0.02, dtype)[0]
    for changed in (new, weights[[1, 0, *range(2, 500)]], weights[:400]):
        assert not BlockSums.of(weights).match(changed)
        assert not equal_up_to_rounding(weights, changed)


def test_one_small_step_in_float32_is_a_change():
    weights = normal(0, 0.02, torch.float32)
    stepped = weights + 1e-5 * normal(1, 1, torch.float32).sign()
    assert not BlockSums.of(weights).match(stepped)
    assert not equal_up_to_rounding(weights, stepped)


@pytest.mark.parametrize("weights", [torch.zeros(0, 3), torch.tensor(torch.nan), torch.ones(3, dtype=torch.complex64)])
def test_unusual_tensors_match_themselves(weights):
    assert BlockSums.of(weights).match(weights.clone())
