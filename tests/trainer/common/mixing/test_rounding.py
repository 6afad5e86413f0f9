"""Rounded messages against NumPy, with and without the compiled kernels."""

from itertools import accumulate, pairwise

import numpy as np
import pytest
import torch

from topokit import design
from topokit_trainer.common.mixing import rounding
from topokit_trainer.common.mixing.rounding import Bfloat16Rounding, Int8Rounding
from topokit_trainer.common.mixing.rounds import plan_round
from topokit_trainer.common.ranks.world import World

from support.devices.kernel_cases import difficult_rows
from support.oracles.rounding import change, has_outliers, rounded, steps_of

NODES = 6
# The size, centre and spread of: a matrix, LayerNorm's weights, a tiny bias, nothing, LoRA's zeros, and extremes.
PARAMETERS = [(1100, 0, 1), (70, 1, 1e-3), (70, 0, 1e-6), (0, 0, 0), (33, 0, 0), (1, -9, 1), (5, 0, 1e30)]
SIZES = [size for size, _, _ in PARAMETERS]
PLACES = [slice(*ends) for ends in pairwise(accumulate(SIZES, initial=0))]


def models(dtype=torch.float32):
    normal = np.random.default_rng(0).normal
    return torch.tensor(np.hstack([normal(*moments, (NODES, size)) for size, *moments in PARAMETERS]), dtype=dtype)


@pytest.fixture(params=["compiled", "torch"])
def int8(request, monkeypatch):
    for name in ("CPU_SCRATCH_VALUES", "MAX_BLOCK_VALUES"):  # several blocks
        monkeypatch.setattr(rounding, name, 1024)
    if request.param == "torch":
        monkeypatch.setattr(rounding, "cpu_kernels", lambda: None)
    return Int8Rounding


def mixed(x, form, matrix):
    x = x.clone()
    form.mix_(plan_round(matrix, World()), x, None, form.encode(x))
    return x


@pytest.fixture(scope="module", params=["one-peer-exponential", "exponential", "matcha"])
def matrix(request):
    return design(request.param, NODES).round(1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_a_round_matches_its_equation_and_preserves_the_mean(int8, matrix, dtype):
    x = models(dtype)
    X = x.double().numpy()
    for name, form in {"int8": int8(x, PLACES), "bfloat16": Bfloat16Rounding()}.items():
        found = mixed(x, form, matrix).double().numpy()
        tolerance = 4 * torch.finfo(dtype).eps * np.abs(X).max(axis=0)
        assert (np.abs(found - X - change(matrix.to_dense(), X, SIZES, name)) <= tolerance).all()
        assert (np.abs((found - X).mean(axis=0)) <= tolerance).all()


def test_each_parameter_is_rounded_on_its_own_scale_and_zeros_are_exact(int8):
    x = models()
    x[:, 5] = 0
    form = int8(x, PLACES)
    error = (form.decode(form.encode(x)) - x).abs()
    for place, (_, _, spread) in zip(PLACES, PARAMETERS, strict=True):
        assert (error[:, place] <= spread / 60).all()
    assert not error[:, 5].any()


def test_no_code_overflows(int8):
    random = np.random.default_rng(0)
    scales = 10 ** random.uniform(-44, 30, (2000, 1))
    centres = random.choice([-1, 1], (2000, 1)) * 10 ** random.uniform(-1, 7, (2000, 1))
    x = torch.tensor(scales * (centres + random.normal(size=(2000, 8)))).float()
    form = int8(x, [])
    error = (form.decode(form.encode(x)) - x).abs().numpy()
    X = x.numpy()
    is_split = np.array([[has_outliers(row)] for row in X])
    limit = np.where(is_split, np.abs(X).max(axis=1, keepdims=True) / 127, 0.75 * steps_of(X))
    assert (error <= limit + 2**-126).all()


def test_groups_with_outliers_are_rounded_as_defined(int8):
    x, sizes, places = difficult_rows(3, torch.float32)
    form = int8(x, places)
    np.testing.assert_array_equal(form.decode(form.encode(x)), rounded(x.numpy(), sizes, "int8"))


@pytest.mark.parametrize(
    "outliers",
    [[-1e4], [100], [-1e4] * 128, [-1e4] * 250, [-1e9, 1e9], [-1e4, -1e3, 30], [torch.finfo().min]],
    ids=["one", "mild", "half", "most", "both signs", "three sizes", "the least float"],
)
def test_outliers_do_not_stop_their_neighbours_from_mixing(outliers):
    x = models()[:, :256].clone()
    x[:, : len(outliers)] = torch.tensor(outliers)
    mean = x.double().mean(dim=0)
    form = Int8Rounding(x, [])
    schedule = design("one-peer-exponential", NODES)
    for number in range(20):
        x = mixed(x, form, schedule.round(number))
    assert (x - mean).abs().max() < 0.2  # from about 3


@pytest.mark.parametrize("value", [np.nan, -np.nan, np.inf, -np.inf])
def test_a_value_that_is_not_finite_shows_in_the_message(int8, value):
    x = models()
    x[1, 700] = value
    x[2] = value
    form = int8(x, PLACES)
    messages = form.encode(x)
    for seen in (form.columns_to_check(messages), form.decode(messages)):
        assert seen.isfinite().all(dim=1).tolist() == [True, False, False, True, True, True]


@pytest.mark.parametrize("topology", ["one-peer-exponential", "ring"])
def test_nodes_come_to_agree_within_about_one_step(topology):
    x = models()[:, :256].clone()
    mean = x.mean(dim=0, keepdim=True).numpy()
    form = Int8Rounding(x, [])
    schedule = design(topology, NODES)
    for number in range(50):
        x = mixed(x, form, schedule.round(number))
    assert np.abs(x.numpy() - mean).max() < 1.2 * steps_of(mean).item()


def test_an_empty_shard_has_an_empty_message(int8):
    x = torch.zeros(NODES, 0)
    form = int8(x, [slice(0, 0)])
    assert form.encode(x).shape == mixed(x, form, design("ring", NODES).round(0)).shape == (NODES, 0)
