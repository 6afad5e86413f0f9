"""An optimizer that undoes the rounds is reported, and the reference's advice for other unusual steps works."""

from functools import partial

import pytest
import torch
from torch.optim import SGD, Adam, SparseAdam

from support.gossip.untrained_state import noting_warnings
from support.gossip.workers import run_all
from support.mixer.unusual_steps import (
    AUTO,
    DualAdagrad,
    MasterSgd,
    OwnAdam,
    Proximal,
    at_rest,
    clamped,
    embedding,
    regression,
)
from support.processes.ranks import error_of

pytestmark = [pytest.mark.dist, pytest.mark.integration]

LIKE_MADGRAD = partial(DualAdagrad, key="x0", momentum=0.9)
AVERAGE = {"schedule": "tree-packing", "outer": "average", "every": 5}
# name: a part of the error or of the only warning, and the call
REFUSED = {
    "dual averaging": ("has undone a round", regression, DualAdagrad, {}, 130),
    "with momentum": ("DualAdagrad computes", regression, LIKE_MADGRAD, {}, 20),
    "with outer steps": ("DualAdagrad computes", regression, LIKE_MADGRAD, AVERAGE, 20),
    "master copies": ("master_weights=", at_rest, MasterSgd),
}
CASES = {
    "sound": (None, regression, OwnAdam, {}, 130),
    "sound in bfloat16": (None, regression, OwnAdam, AUTO | {"every": 2}, 70, torch.bfloat16),
    "proximal": (None, regression, Proximal, {}, 20),
    "only seems undone": ("has undone a round", at_rest, Proximal),
    "clamped again": (None, clamped),
    "rare rows": (None, embedding, SparseAdam, 5000, AVERAGE),
    "dense Adam": (None, embedding, Adam, 5000, AVERAGE),
    "rare rows with DDP": (None, embedding, SparseAdam, 5000),
    "SGD": (None, embedding, SGD, 5000, AVERAGE),
    "SGD with DDP": (None, embedding, SGD, 5000),
}


@pytest.fixture(scope="module")
def found():
    calls = {name: (noting_warnings, *call) for name, (_, *call) in CASES.items()}
    return run_all(2, calls | {name: (error_of, *call) for name, (_, *call) in REFUSED.items()})


@pytest.mark.parametrize("name", REFUSED)
def test_an_optimizer_that_undoes_the_rounds_stops_both_ranks(found, name):
    assert [REFUSED[name][0] in error for error in found[name]] == [True, True]


@pytest.mark.parametrize("name", CASES)
def test_the_warning(found, name):
    expected = CASES[name][0]
    for _, told in found[name]:
        assert len(told) == bool(expected), told
        assert all(expected in warning for warning in told)


def test_weights_that_are_clamped_again_reach_the_optimum(found):
    assert all(distance < 0.05 for distance, _ in found["clamped again"])


def test_rare_rows_fall_behind_ddp_only_with_a_sparse_adaptive_optimizer(found):
    moved = {name: found[name][0][0] for name in CASES}
    assert moved["rare rows"] == pytest.approx(moved["rare rows with DDP"] / 2, rel=0.02)
    assert moved["dense Adam"] > moved["rare rows with DDP"]
    assert moved["SGD"] == pytest.approx(moved["SGD with DDP"], rel=1e-5)
